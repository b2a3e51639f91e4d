//! What a mount needs to raise events for other mounts' changes: whether it should, the volume's logs, and their news.

use polyfs_client::Client;
use polyfs_net::wire::Message;
use polyfs_schema::feed::{FeedQuery, FeedReply, News};
use polyfs_schema::ids::{SessionId, VolumeId};
use polyfs_schema::level::Level;
use polyfs_schema::request::RecallKind;
use polyfs_schema::volume::{Setting, VolumeSettings};

use crate::ClientHandle;

/// How a mount learns of other mounts' changes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Following {
    /// It raises no events for them.
    Off,
    /// It polls the volume's log, since the cluster is below level 11.
    Polls,
    /// It reads the mount log when it has news.
    AwaitsNews,
}

/// What [`watch`] reports.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Update {
    /// The first value, or a new one.
    Following(Following),
    /// Queries must be repeated.
    News(News),
}

/// See [`watch`].
pub type OnUpdate = Box<dyn Fn(Update) + Send + Sync>;

/// Takes the result of [`ask_feed`].
pub type FeedReplies = Box<dyn FnOnce(Vec<Option<FeedReply>>) + Send>;

#[derive(Default)]
pub(crate) struct NotifyWatch {
    is_forced: bool,
    /// As the master last reported them. Unlike the client's, they outlast an outage.
    pub(crate) settings: Option<VolumeSettings>,
    pub(crate) level: Option<Level>,
    callback: Option<OnUpdate>,
    reported: Option<Following>,
    /// The leaders' subscriptions are this session's.
    session: Option<SessionId>,
}

impl NotifyWatch {
    /// `None` until the volume's settings are known.
    fn following(&self, is_read_only: bool) -> Option<Following> {
        let level = self.level?;
        if is_read_only {
            return Some(Following::Off);
        }
        let settings = self.settings?;
        // No other mount can change an exclusive volume.
        let is_on =
            (self.is_forced || settings.notifies(level)) && !settings.has(Setting::Exclusive);
        Some(match (is_on, level >= Level::MOUNT_LOGS) {
            (false, _) => Following::Off,
            (true, false) => Following::Polls,
            (true, true) => Following::AwaitsNews,
        })
    }

    pub(crate) fn poll(&mut self, client: &Client) {
        let Some(callback) = &self.callback else {
            return;
        };
        if let Some(following) = self.following(client.is_read_only())
            && self.reported.replace(following) != Some(following)
        {
            callback(Update::Following(following));
        }
        let session = client.latest_session();
        if std::mem::replace(&mut self.session, session) != session {
            self.on_news(News::Unknown);
        }
    }

    /// A node has sent a message to the mount's session.
    pub(crate) fn on_message(&self, message: &Message) {
        match message {
            Message::Recall { recall, .. } if recall.want == RecallKind::News => {
                self.on_news(News::of_recall(recall.ino, recall.round));
            }
            Message::LeaderChanged { .. } => self.on_news(News::Unknown),
            _ => {}
        }
    }

    fn on_news(&self, news: News) {
        if let Some(callback) = &self.callback {
            callback(Update::News(news));
        }
    }
}

/// Turns a mount's notifications on, whatever the volume's option. Call it before mounting.
pub fn force(client: &ClientHandle) {
    client.0.inner().lock().notify.is_forced = true;
}

/// Sets a callback for updates, which may begin at once. It runs under a lock and must not block.
pub fn watch(client: &ClientHandle, callback: OnUpdate) {
    let inner = &mut *client.0.inner().lock();
    inner.notify.callback = Some(callback);
    (inner.notify.reported, inner.notify.session) = (None, inner.client.latest_session());
    inner.notify.poll(&inner.client);
}

/// Sends each query once. `done` gets their replies, or `None` for those that must be repeated.
pub fn ask_feed(client: &ClientHandle, queries: Vec<FeedQuery>, done: FeedReplies) {
    let (this, session) = (client.clone(), session(client));
    client.0.spawn(Box::pin(async move {
        done(this.0.ask_feed(session, queries).await);
    }));
}

/// Makes sure that the news of a mount log arrive for another minute, also from new leaders. Usually it sends nothing.
pub fn stay_subscribed(client: &ClientHandle, log: VolumeId) {
    let (this, session) = (client.clone(), session(client));
    client.0.spawn(Box::pin(async move {
        this.0.stay_subscribed(session, log).await;
    }));
}

fn session(client: &ClientHandle) -> SessionId {
    client.latest_session().unwrap_or(SessionId::CLUSTER)
}
