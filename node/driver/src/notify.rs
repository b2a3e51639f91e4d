//! What a mount needs to raise events for other mounts' changes: whether it should, and the volume's change logs.

use polyfs_client::Client;
use polyfs_schema::feed::{FeedQuery, FeedReply};
use polyfs_schema::ids::SessionId;
use polyfs_schema::volume::Setting;

use crate::ClientHandle;

/// See [`watch`].
pub type OnNotify = Box<dyn Fn(bool) + Send + Sync>;

/// Takes the result of [`ask_feed`].
pub type FeedReplies = Box<dyn FnOnce(Vec<Option<FeedReply>>) + Send>;

#[derive(Default)]
pub(crate) struct NotifyWatch {
    is_forced: bool,
    /// With the value that it last got.
    callback: Option<(OnNotify, bool)>,
}

impl NotifyWatch {
    pub(crate) fn poll(&mut self, client: &Client) {
        let is_wanted = self.is_forced || client.volume_settings().has(Setting::Notify);
        if let Some((callback, reported)) = &mut self.callback
            && std::mem::replace(reported, is_wanted) != is_wanted
        {
            callback(is_wanted);
        }
    }
}

/// Turns a mount's notifications on, whatever the volume's option. Call it before mounting.
pub fn force(client: &ClientHandle) {
    client.0.inner().lock().notify.is_forced = true;
}

/// Sets a callback for when notifications are turned on, which may be at once, or off again. It runs under a lock and must
/// not block.
pub fn watch(client: &ClientHandle, callback: OnNotify) {
    let inner = &mut *client.0.inner().lock();
    inner.notify.callback = Some((callback, false));
    inner.notify.poll(&inner.client);
}

/// Sends each query once. `done` gets their replies, or `None` for those that must be repeated.
pub fn ask_feed(client: &ClientHandle, queries: Vec<FeedQuery>, done: FeedReplies) {
    let (this, session) = (
        client.clone(),
        client.latest_session().unwrap_or(SessionId::CLUSTER),
    );
    client.0.spawn(Box::pin(async move {
        done(this.0.ask_feed(session, queries).await);
    }));
}
