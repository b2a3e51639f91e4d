//! Follows a mount's standing with an exclusive volume: its latest session, and whether it was fenced (P16).

use polyfs_client::Client;
use polyfs_schema::ids::SessionId;
use polyfs_schema::writer::WriterRefusal;

/// See [`crate::ClientHandle::on_session`].
pub type OnSession = Box<dyn Fn(SessionId) + Send + Sync>;

/// See [`crate::ClientHandle::on_fenced`].
pub type OnFenced = Box<dyn FnOnce() + Send>;

/// The callbacks of one client.
#[derive(Default)]
pub(crate) struct WriterWatch {
    on_session: Option<OnSession>,
    /// The session that `on_session` last received.
    reported: Option<SessionId>,
    on_fenced: Option<OnFenced>,
}

impl WriterWatch {
    pub(crate) fn set_on_session(&mut self, callback: OnSession) {
        (self.on_session, self.reported) = (Some(callback), None);
    }

    pub(crate) fn set_on_fenced(&mut self, callback: OnFenced) {
        self.on_fenced = Some(callback);
    }

    /// Calls the callbacks that are due.
    pub(crate) fn poll(&mut self, client: &Client) {
        if let (Some(callback), Some(session)) = (&self.on_session, client.latest_session())
            && self.reported.replace(session) != Some(session)
        {
            callback(session);
        }
        if let Some(callback) = self.on_fenced.take_if(|_| is_fenced(client)) {
            callback();
        }
    }
}

pub(crate) fn is_fenced(client: &Client) -> bool {
    client.writer_refusal() == Some(&WriterRefusal::Fenced) || client.is_fenced()
}
