//! The interface through which a mount calls its client.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use futures::future::BoxFuture;
use parking_lot::Mutex;
use polyfs_client::SuspendError;
use polyfs_client::diagnosis::{IoCause, Wait};
use polyfs_client::kernel_cache::{AttrReply, AttrRequest, FileVersion};
use polyfs_client::port::{CallId, Input, Signal};
use polyfs_client::programs::Program;
use polyfs_schema::attr::Attr;
use polyfs_schema::feed::{FeedQuery, FeedReply};
use polyfs_schema::ids::{SessionId, VolumeId};
use polyfs_schema::level::Level;
use polyfs_schema::master_rpc::{MasterReply, MasterRequest};
use polyfs_schema::place::Ino;
use polyfs_schema::snapshot::SnapshotName;
use polyfs_schema::task::MountId;
use polyfs_schema::time::{Instant, Now, Timestamp};
use polyfs_schema::vfs::{Call, CallContext, Handle, Outcome};
use polyfs_schema::volume::{VolumeSettings, VolumeStats};

use crate::Inner;
use crate::journal::CrashJournal;
use crate::losses::Losses;
use crate::statfs::Statfs;
use crate::writer::{self, OnFenced, OnSession};

/// Receives the outcome of a call.
pub type Done = Box<dyn FnOnce(Outcome) + Send>;

/// Takes the result of [`ClientHandle::suspend`].
pub type Suspended = Box<dyn FnOnce(Result<Vec<u8>, SuspendError>) + Send>;

/// The handle through which a mount calls its client. It is cheap to clone, and independent of the runtime's type.
#[derive(Clone)]
pub struct ClientHandle(pub(crate) Arc<dyn Calls>, pub(crate) Option<Arc<Program>>);

/// What is known of the process behind a call.
pub(crate) type Origin = (CallContext, Option<Arc<Program>>);

/// The driver, without its runtime's type.
pub(crate) trait Calls: Send + Sync {
    fn call(&self, origin: Origin, call: Call, id: &OnceLock<CallId>, done: Done) -> CallId;
    fn feed(&self, input: Input);
    /// Changes the client under its lock, then carries out its output.
    fn update(&self, change: &mut dyn FnMut(&mut Inner, Now));
    fn inner(&self) -> &Mutex<Inner>;
    fn losses(&self) -> &Losses;
    fn statfs(&self) -> &Statfs;
    fn interrupt(&self, call: CallId, signal: Signal);
    fn level(&self) -> Level;
    fn now(&self) -> Now;
    fn keeps_pages(&self, handle: Handle) -> bool;
    fn attr_reply(&self, request: AttrRequest, attr: &Attr) -> AttrReply;
    fn holds_mtime(&self, ino: Ino) -> bool;
    fn file_version(&self, ino: Ino) -> Option<FileVersion>;
    fn cached_size(&self, ino: Ino) -> Option<u64>;
    fn write_losses(&self) -> u64;
    fn set_sync_on_close(&self, enabled: bool);
    fn keep_attr(&self, attr: &Attr) -> Duration;
    fn on_drop_attr(&self, callback: Box<dyn Fn(Ino) + Send + Sync>);
    fn on_invalidate(&self, callback: Box<dyn Fn(Ino) + Send + Sync>);
    fn on_lost(&self, callback: Box<dyn Fn(Ino) + Send + Sync>);
    fn unmount(&self, done: Box<dyn FnOnce() + Send>);
    fn spawn(&self, task: BoxFuture<'static, ()>);
    fn sleep(&self, span: Duration) -> BoxFuture<'_, ()>;
    fn ask_master(&self, request: MasterRequest) -> BoxFuture<'_, Option<MasterReply>>;
    fn ask_feed(
        &self,
        session: SessionId,
        queries: Vec<FeedQuery>,
    ) -> BoxFuture<'_, Vec<Option<FeedReply>>>;
    fn stay_subscribed(&self, session: SessionId, log: VolumeId) -> BoxFuture<'_, ()>;
    /// Starts a [`polyfs_client::Client::snapshot_reader`] on the same connections.
    fn start_reader(&self, snapshot: &SnapshotName) -> ClientHandle;
}

impl ClientHandle {
    /// Makes a call; `done` is called once, on any thread, possibly before this returns.
    pub fn call(&self, call: Call, done: Done) -> CallId {
        self.call_with(CallContext::default(), call, done)
    }

    /// [`Self::call`] for a process with this umask and privilege.
    pub fn call_with(&self, context: CallContext, call: Call, done: Done) -> CallId {
        self.call_tracked(context, call, &OnceLock::new(), done)
    }

    /// As [`Self::call_with`], and stores the call's ID in the empty `id` before `done` can run.
    pub fn call_tracked(
        &self,
        context: CallContext,
        call: Call,
        id: &OnceLock<CallId>,
        done: Done,
    ) -> CallId {
        self.0.call((context, self.1.clone()), call, id, done)
    }

    /// See [`polyfs_client::Client::wait_of`].
    #[must_use]
    pub fn wait_of(&self, call: CallId, ino: Option<Ino>) -> Option<Wait> {
        self.0.inner().lock().client.wait_of(call, ino)
    }

    /// See [`polyfs_client::Client::io_cause`].
    #[must_use]
    pub fn io_cause(&self, call: CallId, ino: Option<Ino>) -> IoCause {
        self.0.inner().lock().client.io_cause(call, ino)
    }

    /// An inode's attributes as this mount last received them, if it still has them. They may be outdated.
    #[must_use]
    pub fn cached_attr(&self, ino: Ino) -> Option<Attr> {
        self.0.inner().lock().client.cached_attr(ino)
    }

    /// See [`polyfs_client::Client::spans_regions`].
    #[must_use]
    pub fn spans_regions(&self, dir: Ino) -> bool {
        self.0.inner().lock().client.spans_regions(dir)
    }

    /// Cancels a waiting call whose caller has exited or was interrupted.
    pub fn cancel(&self, call: CallId) {
        self.0.feed(Input::Cancel { id: call });
    }

    /// Reports that a waiting call's caller has a signal pending. Repeat it while the call waits: most calls end only
    /// once they have been stuck for a while.
    pub fn interrupt(&self, call: CallId, signal: Signal) {
        self.0.interrupt(call, signal);
    }

    /// The quota and usage behind the latest [`Call::StatFs`]; `None` if that showed the whole cluster.
    #[must_use]
    pub fn volume_stats(&self) -> Option<VolumeStats> {
        self.0.statfs().last()
    }

    /// The bytes that could still be written as of the latest [`Call::StatFs`], if need be with fewer replicas. `None` below
    /// feature level 11, where its free space is this figure.
    #[must_use]
    pub fn writable_bytes(&self) -> Option<u64> {
        self.0.statfs().writable_bytes()
    }

    /// Calls `then` on the executor after `delay`. It must not block.
    pub fn after(&self, delay: Duration, then: Box<dyn FnOnce() + Send>) {
        let (this, due) = (self.clone(), self.now() + delay);
        self.0.spawn(Box::pin(async move {
            this.0.sleep(due.since(this.now())).await;
            then();
        }));
    }

    /// The runtime's monotonic clock.
    #[must_use]
    pub fn now(&self) -> Instant {
        self.0.now().mono
    }

    /// The runtime's wall clock.
    #[must_use]
    pub fn wall_time(&self) -> Timestamp {
        self.0.now().wall
    }

    /// The feature level that the cluster is known to have reached.
    #[must_use]
    pub fn level(&self) -> Level {
        self.0.level()
    }

    /// Sets how long calls and the unmount may go without progress. `None` waits forever.
    pub fn set_timeout(&self, timeout: Option<Duration>) {
        self.0.inner().lock().client.set_timeout(timeout);
    }

    /// Takes the timeout from the volume's settings, as they change, until [`Self::set_timeout`] is called.
    pub fn follow_volume_timeout(&self) {
        self.0.inner().lock().client.follow_volume_timeout();
    }

    /// See [`polyfs_client::Client::report_timeout`].
    pub fn report_timeout(&self) {
        self.0
            .update(&mut |inner, now| inner.client.report_timeout(now));
    }

    /// Whether the timeout is the volume's.
    #[must_use]
    pub fn follows_volume_timeout(&self) -> bool {
        self.0.inner().lock().client.follows_volume_timeout()
    }

    /// See [`Self::set_timeout`].
    #[must_use]
    pub fn timeout(&self) -> Option<Duration> {
        self.0.inner().lock().client.timeout()
    }

    /// The volume's settings, as the master last reported them.
    #[must_use]
    pub fn volume_settings(&self) -> VolumeSettings {
        self.0.inner().lock().client.volume_settings()
    }

    /// See [`polyfs_client::Client::set_mount_id`].
    pub fn set_mount_id(&self, mount: MountId) {
        self.0.inner().lock().client.set_mount_id(mount);
    }

    /// Sets the prefix of the paths in log messages.
    pub fn set_mount_point(&self, path: &[u8]) {
        *self.0.losses().mount_point.lock() = path.to_vec();
    }

    /// The paths of files with buffered writes, relative to the mount point.
    #[must_use]
    pub fn unsaved_paths(&self) -> Vec<Vec<u8>> {
        self.0.inner().lock().client.unsaved_paths()
    }

    /// Whether any write or deferred change has yet to be committed.
    #[must_use]
    pub fn has_unsaved(&self) -> bool {
        self.0.inner().lock().client.has_unsaved()
    }

    /// For how long write-back has made no progress.
    #[must_use]
    pub fn stalled_for(&self) -> Duration {
        let last = self.0.inner().lock().client.last_saved();
        self.now().since(last)
    }

    /// The paths of files that have lost writes since [`Self::unmount`] was called, relative to the mount point.
    #[must_use]
    pub fn lost_at_unmount(&self) -> Vec<Vec<u8>> {
        self.0.losses().at_unmount()
    }

    /// Sets a callback for files whose buffered writes are saved after other mounts may have read them. It must not block.
    pub fn on_late(&self, callback: Box<dyn Fn(Ino) + Send + Sync>) {
        *self.0.losses().on_late.lock() = Some(Arc::from(callback));
    }

    /// Whether the kernel may keep its cached pages of the file that this handle has just opened.
    #[must_use]
    pub fn keeps_pages(&self, handle: Handle) -> bool {
        self.0.keeps_pages(handle)
    }

    /// How the kernel must get a regular file's attributes. For [`AttrReply::Unstored`] this has sent the invalidation.
    #[must_use]
    pub fn attr_reply(&self, request: AttrRequest, attr: &Attr) -> AttrReply {
        self.0.attr_reply(request, attr)
    }

    /// Whether [`Self::attr_reply`] may hide the file's latest write from the kernel.
    #[must_use]
    pub fn holds_mtime(&self, ino: Ino) -> bool {
        self.0.holds_mtime(ino)
    }

    /// What this mount knows of a file in use.
    #[must_use]
    pub fn file_version(&self, ino: Ino) -> Option<FileVersion> {
        self.0.file_version(ino)
    }

    /// The size of a file in use as this mount last knew it, buffered writes included.
    #[must_use]
    pub fn cached_size(&self, ino: Ino) -> Option<u64> {
        self.0.cached_size(ino)
    }

    /// The path by which this mount last reached an inode, relative to the mount point.
    #[must_use]
    pub fn last_path(&self, ino: Ino) -> Vec<u8> {
        self.0.inner().lock().client.last_path(ino)
    }

    /// Counts of the metadata changes that this mount has deferred.
    #[must_use]
    pub fn deferred_stats(&self) -> polyfs_client::DeferredStats {
        self.0.inner().lock().client.deferred_stats()
    }

    /// Whether the mount only renews its session.
    #[must_use]
    pub fn is_dormant(&self) -> bool {
        self.0.inner().lock().client.is_dormant()
    }

    /// How often this mount has had to discard buffered writes.
    #[must_use]
    pub fn write_losses(&self) -> u64 {
        self.0.write_losses()
    }

    /// For how long write-back has been stuck. Zero if none is under way.
    #[must_use]
    pub fn write_back_stall(&self) -> Duration {
        self.0.inner().lock().client.write_back_stall()
    }

    /// The mount's latest session, even if it has ended.
    #[must_use]
    pub fn latest_session(&self) -> Option<SessionId> {
        self.0.inner().lock().client.latest_session()
    }

    /// Defers metadata changes from the next call on, whatever the volume's setting.
    pub fn force_deferred_metadata(&self, enabled: bool) {
        let client = &mut self.0.inner().lock().client;
        client.force_deferred_metadata(enabled);
    }

    /// Makes close(2) of every descriptor that writes wait until its file is durable.
    pub fn set_sync_on_close(&self, enabled: bool) {
        self.0.set_sync_on_close(enabled);
    }

    /// How long from now the kernel may cache these attributes.
    #[must_use]
    pub fn keep_attr(&self, attr: &Attr) -> Duration {
        self.0.keep_attr(attr)
    }

    /// Sets the callback that invalidates an inode's attributes in the kernel. It runs under a lock and must not block.
    /// Without it, the kernel must cache no attributes.
    pub fn on_drop_attr(&self, callback: Box<dyn Fn(Ino) + Send + Sync>) {
        self.0.on_drop_attr(callback);
    }

    /// Reports that the kernel has invalidated an inode.
    pub fn invalidated(&self, ino: Ino) {
        self.0.feed(Input::Invalidated { ino });
    }

    /// As [`Self::invalidated`], if the kernel now holds no page of the inode at all.
    pub fn purged(&self, ino: Ino) {
        self.0.update(&mut |inner, now| {
            inner.client.confirm_no_pages(ino);
            inner.client.handle_input(now, Input::Invalidated { ino });
        });
    }

    /// Sets the callback that invalidates an inode in the kernel. It must not block, and [`Self::invalidated`] must
    /// follow each call.
    pub fn on_invalidate(&self, callback: Box<dyn Fn(Ino) + Send + Sync>) {
        self.0.on_invalidate(callback);
    }

    /// Sets the callback for inodes whose uncommitted changes are lost (P8). It must not block.
    pub fn on_lost(&self, callback: Box<dyn Fn(Ino) + Send + Sync>) {
        self.0.on_lost(callback);
    }

    /// Flushes all writes and returns all leases, then calls `done`.
    pub fn unmount(&self, done: Box<dyn FnOnce() + Send>) {
        self.0.unmount(done);
    }

    /// Prepares a handover ([`polyfs_client::Client::suspend`]). `done` gets the record for [`crate::import_through`], or an error within `limit`.
    pub fn suspend(&self, limit: Duration, done: Suspended) {
        let (mut done, mut started) = (Some(done), Ok(()));
        self.0.update(&mut |inner, now| {
            started = inner.client.suspend(now, limit);
            if started.is_ok() {
                inner.suspended = done.take();
            }
        });
        if let (Err(error), Some(done)) = (started, done) {
            done(Err(error));
        }
    }

    /// Starts an imported client, or cancels a handover. Only one of the clients that share a record may ever resume.
    pub fn resume(&self) {
        self.0.update(&mut |inner, now| inner.client.resume(now));
    }

    /// Records in `journal` what a crash of this process would lose. See [`polyfs_client::Client::use_keeper`].
    pub fn use_journal(&self, journal: Arc<dyn CrashJournal>) {
        self.0.inner().lock().journal = Some(journal);
        self.0.update(&mut |inner, _| inner.client.use_keeper());
    }

    /// Sets a callback for the mount's latest session and each later one, which [`crate::reopen_through`] needs after a crash.
    /// It runs under a lock and must not block.
    pub fn on_session(&self, callback: OnSession) {
        let inner = &mut *self.0.inner().lock();
        inner.writer.set_on_session(callback);
        inner.writer.poll(&inner.client);
    }

    /// Whether this mount has lost its exclusive volume, or was replaced as a whole (P22), so that all changes fail for good.
    #[must_use]
    pub fn is_fenced(&self) -> bool {
        writer::is_fenced(&self.0.inner().lock().client)
    }

    /// Sets a callback for when [`Self::is_fenced`] holds, which may be at once. It runs under a lock and must not block.
    pub fn on_fenced(&self, callback: OnFenced) {
        let inner = &mut *self.0.inner().lock();
        inner.writer.set_on_fenced(callback);
        inner.writer.poll(&inner.client);
    }

    /// Records that a crashed predecessor lost writes to these files. The next fsync of each fails.
    pub fn mark_lost(&self, files: &[Ino]) {
        self.0.update(&mut |inner, _| {
            for ino in files {
                inner.client.mark_lost(*ino);
            }
        });
    }

    /// See [`Client::inherit_unconfirmed`](polyfs_client::Client::inherit_unconfirmed).
    pub fn inherit_unconfirmed(&self, all: &[polyfs_client::Unconfirmed]) {
        self.0
            .update(&mut |inner, _| inner.client.inherit_unconfirmed(all));
    }

    /// As [`Self::mark_lost`], for one file and another cause.
    pub fn mark_lost_to(&self, ino: Ino, cause: IoCause) {
        self.0
            .update(&mut |inner, _| inner.client.mark_lost_to(ino, cause));
    }

    /// Numbers new handles above `floor`.
    pub fn start_handles_at(&self, floor: u64) {
        self.0.inner().lock().client.start_handles_at(floor);
    }
}
