//! The snapshots that a mount may show, and a client for each one in use.

use std::sync::{Arc, Weak};
use std::time::Duration;

use futures::channel::oneshot;
use parking_lot::Mutex;
use polyfs_client::diagnosis::{IoCause, Resource};
use polyfs_schema::admin::{Answer, Request};
use polyfs_schema::error::FsError;
use polyfs_schema::ids::SessionId;
use polyfs_schema::master_rpc::{MasterReply, MasterRequest};
use polyfs_schema::snapshot::{Era, SnapshotName, SnapshotReply, SnapshotRequest};
use polyfs_schema::time::Instant;
use polyfs_schema::vfs::{Call, Outcome};
use polyfs_schema::volume::{Setting, VolumeReply, VolumeRequest};

use crate::handle::ClientHandle;

/// Each reader has a session and caches of its own.
const READERS_MAX: usize = 16;
const IDLE_MAX: Duration = Duration::from_secs(20);
/// How often a reader checks that its snapshot is still shown.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
const RETRY_PAUSE: Duration = Duration::from_millis(200);

pub(super) async fn call(client: &ClientHandle, call: Call) -> Outcome {
    let (sender, outcome) = oneshot::channel();
    let id = client.call(call, Box::new(move |it| drop(sender.send(it))));
    match outcome.await {
        Ok(Err(FsError::Io)) => Err(io_error(client.io_cause(id, None))),
        Ok(outcome) => outcome,
        Err(oneshot::Canceled) => Err(io_error(IoCause::Unmounting)),
    }
}

/// Logs the cause of an EIO, and returns that error.
pub(super) fn io_error(cause: IoCause) -> FsError {
    tracing::warn!(cause = cause.code(), "cannot read .snapshots: {cause}");
    FsError::Io
}

/// The client of one snapshot. Dropping it closes its session.
pub(super) struct Reader {
    pub(super) client: ClientHandle,
    pub(super) era: Era,
    session: Arc<()>,
}

impl Drop for Reader {
    fn drop(&mut self) {
        let session = Arc::clone(&self.session);
        self.client.unmount(Box::new(move || drop(session)));
    }
}

pub(super) struct Readers {
    mount: ClientHandle,
    /// With the time of the last use, least recent first.
    open: Mutex<Vec<(Arc<Reader>, Instant)>>,
    /// Each reader holds a reference until its session is closed.
    sessions: Arc<()>,
}

impl Readers {
    pub(super) fn new(mount: ClientHandle) -> Arc<Self> {
        Arc::new(Self {
            mount,
            open: Mutex::default(),
            sessions: Arc::default(),
        })
    }

    /// All snapshots, oldest first, or the one with this name. Returns `NotFound` if the volume has no `.snapshots`.
    pub(super) async fn list(&self, name: Option<&str>) -> Result<Vec<SnapshotName>, FsError> {
        let request = |session| {
            let name = name.map(String::from);
            Request::Snapshot(SnapshotRequest::Browse { session, name })
        };
        match self.ask_master(request).await? {
            Answer::Snapshot(SnapshotReply::Names(names)) => names.ok_or(FsError::NotFound),
            _ => Err(io_error(IoCause::UnexpectedResponse)),
        }
    }

    /// Whether only root may enter `.snapshots`.
    pub(super) async fn is_restricted(&self) -> Result<bool, FsError> {
        let known = self.mount.volume_settings();
        if known.shows_snapshots() {
            return Ok(known.has(Setting::RootSnapshotDir));
        }
        // The mount has just started, or the directory has just been turned on.
        let request = |session| Request::Volume(VolumeRequest::Settings(Some(session)));
        match self.ask_master(request).await? {
            Answer::Volume(VolumeReply::Settings(all)) => {
                let current = all.into_values().next();
                Ok(current.is_none_or(|it| it.has(Setting::RootSnapshotDir)))
            }
            _ => Err(io_error(IoCause::UnexpectedResponse)),
        }
    }

    /// Repeats a request until the mount's timeout. Returns `NotFound` if this mount cannot have a `.snapshots`.
    async fn ask_master(&self, request: impl Fn(SessionId) -> Request) -> Result<Answer, FsError> {
        let (mount, started) = (&self.mount, self.mount.now());
        let is_snapshot = mount.0.inner().lock().client.snapshot().is_some();
        if is_snapshot {
            return Err(FsError::NotFound);
        }
        loop {
            let session = mount.0.inner().lock().client.session_id();
            if let Some(session) = session {
                let request = MasterRequest::Operator(request(session));
                if let Some(MasterReply::Operator(
                    answer @ (Answer::Snapshot(_) | Answer::Volume(_)),
                )) = mount.0.ask_master(request).await
                {
                    return Ok(answer);
                }
            } else {
                // This fails at once if the mount was fenced or its token revoked.
                call(mount, Call::StatFs).await?;
            }
            let waited = mount.now().since(started);
            // The client notices a pause at its next tick.
            mount.0.sleep(RETRY_PAUSE).await;
            let paused = mount.0.inner().lock().client.paused_since(started);
            if mount
                .timeout()
                .is_some_and(|limit| waited.saturating_sub(paused) >= limit)
            {
                return Err(io_error(IoCause::TimedOut(Resource::Master.into())));
            }
        }
    }

    /// Returns `Stale` if the snapshot is no longer shown.
    pub(super) async fn of_era(self: &Arc<Self>, era: Era) -> Result<Arc<Reader>, FsError> {
        let known = reuse(&mut self.open.lock(), era, self.mount.now());
        if let Some(reader) = known {
            return Ok(reader);
        }
        let all = match self.list(None).await {
            Err(FsError::NotFound) => Vec::new(),
            listed => listed?,
        };
        let found = all.iter().find(|it| it.id.era == era);
        Ok(self.of(found.ok_or(FsError::Stale)?))
    }

    /// The reader of a snapshot that the master has just listed.
    pub(super) fn of(self: &Arc<Self>, snapshot: &SnapshotName) -> Arc<Reader> {
        let (mut open, now) = (self.open.lock(), self.mount.now());
        if let Some(reader) = reuse(&mut open, snapshot.id.era, now) {
            return reader;
        }
        if open.len() >= READERS_MAX {
            open.remove(0);
        }
        let reader = Arc::new(Reader {
            client: self.mount.0.start_reader(snapshot),
            era: snapshot.id.era,
            session: Arc::clone(&self.sessions),
        });
        open.push((Arc::clone(&reader), now));
        let watch = Arc::clone(self).watch(Arc::downgrade(&reader), snapshot.clone());
        self.mount.0.spawn(Box::pin(watch));
        reader
    }

    /// Closes a reader once it is idle, or its snapshot is no longer shown.
    async fn watch(self: Arc<Self>, reader: Weak<Reader>, snapshot: SnapshotName) {
        let is_watched = |it: &Arc<Reader>| Arc::downgrade(it).ptr_eq(&reader);
        loop {
            self.mount.0.sleep(CHECK_INTERVAL).await;
            let now = self.mount.now();
            let is_used = self
                .open
                .lock()
                .iter()
                .any(|(it, used)| is_watched(it) && now.since(*used) < IDLE_MAX);
            if !is_used {
                break;
            }
            let listed = self.list(Some(&snapshot.name)).await;
            if !listed.is_ok_and(|it| it.contains(&snapshot)) {
                break;
            }
        }
        self.open.lock().retain(|(it, _)| !is_watched(it));
    }

    /// Starts closing all sessions. Returns whether none is left.
    pub(super) fn close(&self) -> bool {
        self.open.lock().clear();
        Arc::strong_count(&self.sessions) == 1
    }
}

fn reuse(open: &mut Vec<(Arc<Reader>, Instant)>, era: Era, now: Instant) -> Option<Arc<Reader>> {
    let index = open.iter().position(|(it, _)| it.era == era)?;
    let (reader, _) = open.remove(index);
    open.push((Arc::clone(&reader), now));
    Some(reader)
}
