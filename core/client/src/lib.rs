//! The client: turns a mount's calls into requests to regions, and caches what leases allow.
//!
//! It knows no socket, thread, kernel or clock: a driver moves its messages, and the FUSE adapter its calls. Each layer
//! imports only those below it, and reports upwards through return values or a queue.
//!
//! | layer | responsibility |
//! |---|---|
//! | `handover`, `events`, `unmount`, `session_loss`, `takeover`, `era_notices` | inputs, timers, and sequences that involve every part |
//! | `calls` | a call from its arrival to its reply |
//! | `deferred` | changes that are answered under directory leases and committed later |
//! | `content` | open files, leases, reads and write-back |
//! | `tasks`, `ops`, `interrupts` | the state of running calls |
//! | `requests` | slots, flow control, retries and timeouts; the changes that had early replies |
//! | `metadata`, `locks` | cached names and attributes; held and delegated locks |
//! | `programs` | what each caller has written and locked |
//! | `session`, `routing` | the session with the master; the region map |
//! | `env`, `era` | time, randomness, settings and output; the era that requests carry |
#![no_std]
#![warn(missing_docs)]
#![warn(clippy::wildcard_enum_match_arm)]

extern crate alloc;
#[cfg(test)]
extern crate std;

mod attendance;
mod calls;
mod content;
mod deadlines;
mod deferred;
pub mod diagnosis;
mod env;
mod era;
mod era_notices;
mod events;
mod handover;
mod ids;
mod interrupts;
pub mod kernel_cache;
mod links;
pub mod lock_conflicts;
pub mod lock_layout;
mod locks;
mod metadata;
mod notices;
mod ops;
mod parts;
pub mod port;
pub mod programs;
mod requests;
mod rng;
mod routing;
mod session;
mod session_loss;
pub mod snapshot_numbers;
pub mod stale;
mod takeover;
mod tasks;
mod timers;
mod unmount;

use alloc::sync::Arc;
use alloc::vec::Vec;
use core::time::Duration;

use polyfs_schema::attr::Attr;
use polyfs_schema::ids::{GroupId, NodeId, SessionId};
use polyfs_schema::level::Level;
use polyfs_schema::mount_health::Trouble;
use polyfs_schema::place::Ino;
use polyfs_schema::snapshot::SnapshotName;
use polyfs_schema::task::MountId;
use polyfs_schema::time::{Instant, Now};
use polyfs_schema::vfs::{CallContext, Handle, LockOwner, LockRange};
use polyfs_schema::volume::VolumeSettings;
use polyfs_schema::writer::WriterRefusal;

use self::calls::signals;
use self::content::leases::{leaders, pages};
use self::content::reads::disk_results;
pub use self::content::state::cache::DEFERRED_QUEUE;
use self::deferred::rescue;
pub use self::deferred::rescue::QueueUpdate;
pub use self::deferred::state::DeferredStats;
use self::diagnosis::{IoCause, Wait};
pub use self::env::ClientConfig;
use self::env::Env;
use self::handover::Handover;
pub use self::handover::{ImportError, SuspendError};
use self::kernel_cache::{AttrReply, AttrRequest, FileVersion};
pub use self::links::LinkSample;
use self::metadata::kernel_attrs::LATE;
pub use self::notices::{LossCause, Notice};
use self::parts::Parts;
use self::port::{CallId, Input, Output, Signal};
use self::programs::{Fact, FenceCause, Host, Program, ProgramId};
pub use self::requests::uncommitted::Unconfirmed;
pub use self::takeover::tracking::needs_program;
use crate::disk_cache::{CacheRequest, LookupId};
pub use polyfs_schema::disk_cache;

/// A mount's state machine. After each input the driver drains the outputs and rearms its timer.
#[derive(Debug)]
pub struct Client {
    parts: Parts,
    handover: Handover,
}

impl Client {
    /// Creates a client, which requests a session at once. `seed` determines all its random choices.
    #[must_use]
    pub fn new(config: ClientConfig, seed: u64, now: Now) -> Self {
        let mut parts = Parts::new(Env::new(config, seed, now));
        parts.session.drive(&mut parts.env);
        Self {
            parts,
            handover: Handover::default(),
        }
    }

    /// Creates the successor of a crashed client whose [latest session](Self::latest_session) was `previous`. It is the same
    /// mount to an exclusive volume. If that mount was fenced, it emits [`Output::Refused`] and then fails all calls.
    #[must_use]
    pub fn after_crash(config: ClientConfig, previous: SessionId, seed: u64, now: Now) -> Self {
        let mut client = Self::new(config, seed, now);
        client.parts.session.follow(previous);
        client
    }

    /// Creates a read-only client of a snapshot. If there is none of that name, [`Output::Refused`] names `VOLUME@NAME`.
    #[must_use]
    pub fn at_snapshot(mut config: ClientConfig, name: &str, seed: u64, now: Now) -> Self {
        config.read_only = true;
        let mut client = Self::new(config, seed, now);
        client.parts.env.era = era::MountEra::import((None, Some(name.into())));
        client.parts.locks.delegations.keep_private(&[]);
        client
    }

    /// Creates a client for one snapshot in this mount's `.snapshots`. It takes calls at once. It does not hold the snapshot,
    /// so regions return `Stale` after a removal.
    #[must_use]
    pub fn snapshot_reader(&self, snapshot: &SnapshotName, seed: u64, now: Now) -> Self {
        let mut reader =
            Self::at_snapshot(self.parts.env.config.clone(), &snapshot.name, seed, now);
        reader.parts.env.era.resolve(snapshot.id);
        reader.parts.session.accompany(&self.parts.session);
        reader.parts.regions.replace(self.parts.regions.export());
        reader.set_timeout(self.timeout());
        reader
    }

    /// The name of the snapshot that it reads.
    #[must_use]
    pub fn snapshot(&self) -> Option<&str> {
        self.parts.env.era.snapshot()
    }

    /// Sets how long later calls, and an unmount, may go without progress before they fail. `None` waits forever.
    pub fn set_timeout(&mut self, timeout: Option<Duration>) {
        let timeout = timeout.unwrap_or(Duration::MAX);
        self.parts.env.deadlines.set_timeout(timeout);
        self.parts.env.follows_volume_timeout = false;
    }

    /// Takes the timeout from the volume's settings, as they change, until [`Self::set_timeout`] is called.
    pub const fn follow_volume_timeout(&mut self) {
        self.parts.env.follows_volume_timeout = true;
        self.set_volume_settings(self.volume_settings());
    }

    /// Tells the master at once, and not at the next renewal, if the mount has no timeout. Until it knows, it would not retain
    /// the session through an absence (P21). The driver follows it with `Input::Tick`.
    pub fn report_timeout(&mut self, now: Now) {
        self.advance(now);
        self.parts.env.timers.set(now.mono, timers::Wake::Session);
    }

    /// Whether the timeout is the volume's.
    #[must_use]
    pub const fn follows_volume_timeout(&self) -> bool {
        self.parts.env.follows_volume_timeout
    }

    /// See [`Self::set_timeout`].
    #[must_use]
    pub fn timeout(&self) -> Option<Duration> {
        Some(self.parts.env.deadlines.timeout()).filter(|timeout| *timeout < Duration::MAX)
    }

    /// For how long the mount was paused since that time, as of its last input. Pauses do not count towards timeouts.
    #[must_use]
    pub fn paused_since(&self, since: Instant) -> Duration {
        self.parts.env.deadlines.paused_since(since)
    }

    /// Names the mount for the claims of its containers, so that it fences those that are replaced. Call it before any call.
    pub const fn set_mount_id(&mut self, mount: MountId) {
        self.parts.session.set_mount_id(mount);
    }

    /// Reports a feature level that the cluster has reached. The client's level never falls.
    pub fn set_level(&mut self, level: Level) {
        self.parts.env.level = self.parts.env.level.max(level);
    }

    /// The feature level that the cluster is known to have reached.
    #[must_use]
    pub const fn level(&self) -> Level {
        self.parts.env.level
    }

    /// Reports the volume's current settings. The driver follows it with an input: the renewal that carried them, if any.
    pub const fn set_volume_settings(&mut self, settings: VolumeSettings) {
        self.parts.env.volume_settings = settings;
        if self.parts.env.follows_volume_timeout {
            let timeout = match settings.timeout().limit() {
                Some(limit) => limit,
                None => Duration::MAX,
            };
            self.parts.env.deadlines.set_timeout(timeout);
        }
    }

    /// Defers metadata changes from the next call on, whatever the volume's setting.
    pub const fn force_deferred_metadata(&mut self, enabled: bool) {
        self.parts.env.forces_deferral = enabled;
    }

    /// The volume's settings as last reported.
    #[must_use]
    pub const fn volume_settings(&self) -> VolumeSettings {
        self.parts.env.volume_settings
    }

    /// Makes close(2) of every descriptor that writes wait until its file is durable, on deferred and exclusive volumes too.
    pub const fn set_sync_on_close(&mut self, enabled: bool) {
        self.parts.files.set_sync_on_close(enabled);
    }

    /// Sets after how many lock calls on an open file the client requests a delegation. The default is
    /// [`LOCK_CALLS_ASKED`](polyfs_schema::limits::LOCK_CALLS_ASKED).
    pub const fn delegate_locks_from(&mut self, call: u32) {
        self.parts.locks.delegations.set_threshold(call);
    }

    /// Places every new directory in a random region. By default, only those in the volume's root leave their parent's.
    pub const fn scatter_directories(&mut self, enabled: bool) {
        self.parts.metadata.hints.scatters_dirs = enabled;
    }

    /// Declares that the driver loses no message silently: each [`Output::Send`] ends in a response or in
    /// [`Input::Undelivered`]. The client then never repeats a read or write of file data on a live connection.
    pub const fn use_reliable_transport(&mut self) {
        self.parts.requests.use_reliable_transport();
    }

    /// Makes the client request changes of the region map instead of the whole map, and stop its lease frames
    /// while it is unused. The driver must call [`Self::on_leader_change`].
    pub const fn minimise_idle_traffic(&mut self) {
        self.parts.env.minimises_idle_traffic = true;
    }

    /// A node has announced a leader change, or the connection to it has closed. The driver follows it with `Input::Tick`.
    pub fn on_leader_change(&mut self, now: Now, node: NodeId) {
        self.advance(now);
        leaders::on_announcement(&mut self.parts.content_context(), node);
    }

    /// Whether the client only renews its session. Its timers may then be late by tens of milliseconds.
    #[must_use]
    pub fn is_dormant(&self) -> bool {
        let parts = &self.parts;
        parts.env.minimises_idle_traffic
            && parts.session.live().is_some()
            && parts.requests.is_idle()
            && leaders::needs_no_frames(&parts.files)
    }

    /// Whether it refuses all changes.
    #[must_use]
    pub const fn is_read_only(&self) -> bool {
        self.parts.env.config.read_only
    }

    /// The nodes with a replica of a region, according to the client's map.
    #[must_use]
    pub fn replica_nodes(&self, group: GroupId) -> Vec<NodeId> {
        self.parts.regions.replicas(group).collect()
    }

    /// Names the nodes on this machine, whose replicas serve reads instead of a remote leader.
    pub fn set_local_nodes(&mut self, nodes: Vec<NodeId>) {
        self.parts.requests.local_replicas.set_nodes(nodes);
    }

    /// Makes reads try a disk cache first. The driver serves [`Self::poll_cache_request`] from now on.
    pub const fn use_disk_cache(&mut self, cluster: polyfs_schema::ids::ClusterId) {
        self.parts.files.disk.enable(cluster);
    }

    /// The next request to the disk cache.
    pub fn poll_cache_request(&mut self) -> Option<CacheRequest> {
        self.parts.files.disk.poll_request()
    }

    /// Ends a lookup with the result of [`CacheRange::decode`](crate::disk_cache::CacheRange::decode). The driver follows it
    /// with `Input::Tick`.
    pub fn on_cache_lookup(&mut self, now: Now, id: LookupId, data: Option<bytes::Bytes>) {
        self.advance(now);
        disk_results::on_result(&mut self.parts.content_context(), id, data);
    }

    /// Takes a measurement of a connection. A driver reports several per second.
    pub fn observe_link(&mut self, now: Now, sample: LinkSample) {
        self.parts.env.links.observe(now.mono, sample);
    }

    /// Takes the part of a connection's [`LinkSample::transferred`] that came from the node.
    pub fn observe_download(&mut self, now: Now, node: NodeId, received: u64) {
        (self.parts.env.links).observe_download(now.mono, node, received);
    }

    /// Describes the process behind the [`Input::Call`] with this ID, which must follow.
    pub fn set_context(&mut self, id: CallId, context: CallContext) {
        if context != CallContext::default() {
            self.parts.env.contexts.insert(id, context);
        }
    }

    /// Names the program behind the [`Input::Call`] with this ID, which must follow. See [`needs_program`].
    pub fn set_program(&mut self, id: CallId, program: Arc<Program>) {
        self.parts.programs.next = Some((id, program));
    }

    /// Connects the client to its machine, with the facts that its predecessors have stored there. No call may precede this.
    pub fn set_host(&mut self, now: Now, host: Arc<dyn Host>, facts: Vec<(Fact, u64)>) {
        self.advance(now);
        takeover::restore(&mut self.parts, host, facts);
    }

    /// Fences a program and its descendants (P22). The driver follows it with `Input::Tick`.
    pub fn fence(&mut self, id: ProgramId, cause: FenceCause) {
        takeover::fence(&mut self.parts, id, cause);
    }

    /// Lifts a fence of [`ProgramId::of_container`] for the container's later runs.
    pub fn unfence(&mut self, id: ProgramId) {
        takeover::unfence(&mut self.parts, id);
    }

    /// Whether all programs are fenced, because the replaced one was [invisible](ProgramId::INVISIBLE).
    #[must_use]
    pub fn is_fenced(&self) -> bool {
        self.parts.programs.is_mount_fenced()
    }

    /// Sets the clock. The time by which the next tick is overdue does not count towards any timeout.
    fn advance(&mut self, now: Now) {
        let due = self.poll_timeout().map_or(now.mono, |(at, _)| at);
        let env = &mut self.parts.env;
        let late = now.mono.since(due.max(env.now.mono));
        env.now = now;
        if late >= deadlines::PAUSE_MIN {
            env.deadlines.note_pause(now.mono, late);
            self.parts.requests.postpone_deadlines(env, late);
        }
    }

    /// Handles one input.
    pub fn handle_input(&mut self, now: Now, input: Input) {
        self.advance(now);
        self.parts.metadata.hints.set_clock(now.wall);
        self.parts.requests.troubles.note_input(now.mono);
        if matches!(input, Input::Answer { .. } | Input::LeasesRenewed { .. }) {
            self.parts.requests.troubles.note_contact(now.mono);
        }
        self.handover.handle(&mut self.parts, input);
    }

    /// The caller has a signal pending. The driver repeats this while the call waits, and follows it with `Input::Tick`.
    pub fn interrupt(&mut self, now: Now, id: CallId, signal: Signal) {
        self.advance(now);
        signals::interrupt(&mut self.parts, id, signal);
    }

    /// The next action for the driver.
    pub fn poll_output(&mut self) -> Option<Output> {
        if let Some(ino) = self.parts.metadata.views.outdated() {
            return Some(Output::DropAttr { ino });
        }
        let mut output = self.parts.env.out.pop_front()?;
        if let Output::Reply { id, outcome } = &mut output {
            takeover::tracking::on_reply(&mut self.parts, *id, outcome);
        }
        if let Output::Reply {
            id: era::FLUSH_CALL,
            outcome,
        } = &output
        {
            era_notices::on_flushed(&mut self.parts, outcome.is_ok());
            return self.poll_output();
        }
        Some(output)
    }

    /// The next notice. Each [`Output::Lost`] has one.
    pub fn poll_notice(&mut self) -> Option<Notice> {
        self.parts.env.notices.pop_front()
    }

    /// When the next `Tick` is due, and why.
    #[must_use]
    pub fn poll_timeout(&self) -> Option<(Instant, &'static str)> {
        self.handover.next_timeout(&self.parts)
    }

    /// How long the kernel may cache attributes that it is about to receive. [`Output::DropAttr`] ends that early.
    #[must_use]
    pub fn keep_attr(&mut self, now: Now, attr: &Attr) -> Duration {
        if let Some(own) = self.parts.deferral.attr(attr.ino) {
            let is_current = own == attr && self.parts.session.is_valid(now.mono + LATE);
            return self
                .parts
                .metadata
                .views
                .keep_if(is_current, attr.ino, now.mono);
        }
        pages::keep_attr(&mut self.parts.content_context(), now, attr)
    }

    /// Whether a directory's entries may lie in several regions. Its attributes then need not show every change.
    #[must_use]
    pub fn spans_regions(&self, dir: Ino) -> bool {
        self.parts.regions.spans_regions(dir)
    }

    /// Whether the kernel may keep its cached pages of a file that is being opened.
    #[must_use]
    pub fn keeps_pages(&self, now: Now, handle: Handle) -> bool {
        pages::keeps_pages(&self.parts.files, now, handle)
    }

    /// How the kernel must get a regular file's attributes, so that it keeps its pages across the mount's own writes.
    #[must_use]
    pub fn attr_reply(&mut self, now: Now, request: AttrRequest, attr: &Attr) -> AttrReply {
        pages::attr_reply(&mut self.parts.files, now.mono, request, attr)
    }

    /// Whether [`Self::attr_reply`] may hide the file's latest write from the kernel.
    #[must_use]
    pub fn holds_mtime(&self, ino: Ino) -> bool {
        pages::holds_mtime(&self.parts.files, ino)
    }

    /// What this mount knows of a file in use.
    #[must_use]
    pub fn file_version(&self, now: Now, ino: Ino) -> Option<FileVersion> {
        let deferred = self.parts.deferral.uncommitted_attr(ino);
        pages::version(&self.parts.files, &self.parts.env, now.mono, ino, deferred)
    }

    /// Reports that the kernel holds no page of a file, even if calls ran during the invalidation. The driver follows it
    /// with [`Input::Invalidated`].
    pub fn confirm_no_pages(&mut self, ino: Ino) {
        pages::confirm_empty(&mut self.parts.files, ino);
    }

    /// The size of a file in use as this mount last knew it, buffered writes included.
    #[must_use]
    pub fn cached_size(&self, ino: Ino) -> Option<u64> {
        let own = self.parts.deferral.attr(ino).map(|attr| attr.size);
        own.or_else(|| self.parts.files.cached_size(ino))
    }

    /// An inode's attributes as this mount last received them, if it still has them. They may be outdated.
    #[must_use]
    pub fn cached_attr(&self, ino: Ino) -> Option<Attr> {
        let view = self.parts.metadata.views.attr(ino, self.parts.env.now.mono);
        let view = self.parts.deferral.attr(ino).or(view);
        view.or_else(|| self.parts.files.cached_attr(ino)).cloned()
    }

    /// How often this mount has had to discard buffered writes.
    #[must_use]
    pub const fn write_losses(&self) -> u64 {
        self.parts.files.write_losses()
    }

    /// Counters of deferred metadata changes.
    #[must_use]
    pub fn deferred_stats(&self) -> DeferredStats {
        self.parts.deferral.stats()
    }

    /// The paths of files with buffered writes or uncommitted changes, relative to the mount point.
    #[must_use]
    pub fn unsaved_paths(&self) -> Vec<Vec<u8>> {
        let changed = self.parts.requests.uncommitted.changed();
        (self.parts.files).unsaved_paths(&self.parts.metadata, changed)
    }

    /// Whether any write or change has yet to be committed.
    #[must_use]
    pub fn has_unsaved(&self) -> bool {
        self.parts.deferral.owed_progress().is_some()
            || !self.parts.requests.uncommitted.is_empty()
            || !self.unsaved_paths().is_empty()
    }

    /// When write-back, or the queue of deferred changes, last made progress.
    #[must_use]
    pub fn last_saved(&self) -> Instant {
        let early = self.parts.requests.uncommitted.owed_progress();
        let deferred = self.parts.deferral.owed_progress().max(early);
        let files = self.parts.files.owed_progress().max(deferred);
        files
            .unwrap_or_default()
            .max(self.parts.files.last_commit())
    }

    /// The path in the volume by which this mount last reached an inode.
    #[must_use]
    pub fn last_path(&self, ino: Ino) -> Vec<u8> {
        self.parts.metadata.hints.paths.of(ino)
    }

    /// What a running call on the inode `ino` waits for. It scans the open requests, and changes nothing.
    pub fn wait_of(&mut self, id: CallId, ino: Option<Ino>) -> Option<Wait> {
        calls::waits::find(&mut self.parts, id, ino)
    }

    /// The requests that are stuck on the cluster or that it has recently failed, as of the last input. The driver must tick
    /// every second unless the client [is dormant](Self::is_dormant): a longer gap counts as a pause of the process.
    pub fn troubles(&mut self) -> Vec<Trouble> {
        let calls = calls::waits::of_old_calls(&mut self.parts);
        requests::troubles::list(&mut self.parts.request_context(), &calls)
    }

    /// For how long write-back has been stuck. Zero if none is under way.
    pub fn write_back_stall(&mut self) -> Duration {
        requests::troubles::write_back_stall(&self.parts.request_context())
    }

    /// The name of the mounted volume.
    #[must_use]
    pub fn volume(&self) -> &str {
        &self.parts.env.config.volume
    }

    /// Why a call on the inode `ino` has just failed with EIO.
    #[must_use]
    pub fn io_cause(&self, id: CallId, ino: Option<Ino>) -> IoCause {
        self.parts.env.causes.of(id, ino)
    }

    /// The locks that this mount's programs hold.
    pub fn held_locks(&self) -> impl Iterator<Item = (Ino, LockOwner, LockRange)> {
        self.parts.locks.held()
    }

    /// The open session.
    #[must_use]
    pub fn session_id(&self) -> Option<SessionId> {
        self.parts.session.live().map(|live| live.id)
    }

    /// The mount's latest session, even if it has ended.
    #[must_use]
    pub const fn latest_session(&self) -> Option<SessionId> {
        self.parts.session.latest()
    }

    /// Why an exclusive volume has refused this client. It explains an [`Output::Refused`].
    #[must_use]
    pub const fn writer_refusal(&self) -> Option<&WriterRefusal> {
        self.parts.session.refusal()
    }

    /// Begins a handover: finishes running calls, writes back, and returns delegations and the leases of closed files.
    /// Blocked lock calls end with `Interrupted`, to be repeated later. [`Self::poll_suspended`] has the result within `limit`.
    ///
    /// # Errors
    /// If an unmount or another handover has begun.
    pub fn suspend(&mut self, now: Now, limit: Duration) -> Result<(), SuspendError> {
        self.advance(now);
        self.handover.suspend(&mut self.parts, limit)
    }

    /// The record for [`Self::import`]. From then on the client only renews its session and leases, and queues all other
    /// input until [`Self::resume`]. After an error it is running as before.
    pub const fn poll_suspended(&mut self) -> Option<Result<Vec<u8>, SuspendError>> {
        self.handover.take_result()
    }

    /// Creates the successor of a suspended client, and returns it with the root inode. It has no output until
    /// [`Self::resume`], so it can be dropped without harm.
    ///
    /// # Errors
    /// If the record is unreadable or does not match `config`.
    pub fn import(
        config: ClientConfig,
        seed: u64,
        now: Now,
        record: &[u8],
    ) -> Result<(Self, Ino), ImportError> {
        let mut parts = Parts::new(Env::new(config, seed, now));
        let (handover, root) = Handover::import(&mut parts, record)?;
        for ino in parts.files.failed_files() {
            parts.env.causes.set_for_file(ino, IoCause::PreviousWorker);
        }
        Ok((Self { parts, handover }, root))
    }

    /// Creates a client that commits a crashed client's deferred queue, from the records of its [`QueueUpdate`]s. It takes no
    /// calls: follow [`Self::use_keeper`] and [`Self::resume`] with [`Input::Unmount`]. A loss shows in [`Self::poll_unsaved`].
    ///
    /// # Errors
    /// If a record is unreadable.
    pub fn rescuer(
        config: ClientConfig,
        seed: u64,
        now: Now,
        records: &[Vec<u8>],
    ) -> Result<Self, ImportError> {
        let mut parts = Parts::new(Env::new(config, seed, now));
        let handover = Handover::rescue(&mut parts, records)?;
        let mut client = Self { parts, handover };
        client.set_timeout(None);
        Ok(client)
    }

    /// Starts an imported client, or cancels a handover. Only one of the clients that share a record may ever resume.
    pub fn resume(&mut self, now: Now) {
        self.advance(now);
        self.handover.resume(&mut self.parts);
    }

    /// Numbers new handles above `floor`, so that they differ from those of a crashed predecessor.
    pub fn start_handles_at(&mut self, floor: u64) {
        self.parts.files.start_handles_at(floor);
    }

    /// Records that a crashed predecessor lost writes to a file. Its next fsync fails.
    pub fn mark_lost(&mut self, ino: Ino) {
        self.mark_lost_to(ino, IoCause::PreviousWorker);
    }

    /// As [`Self::mark_lost`], for another cause.
    pub fn mark_lost_to(&mut self, ino: Ino, cause: IoCause) {
        self.parts.env.causes.set_for_file(ino, cause);
        self.parts.files.mark_lost(ino);
    }

    /// Enables [`Self::poll_unsaved`].
    pub fn track_unsaved(&mut self) {
        self.parts.files.track_unsaved();
    }

    /// The next file that now has (`true`), or no longer has, buffered writes or a loss that no fsync has reported.
    /// The driver must record these before it passes on any reply.
    pub fn poll_unsaved(&mut self) -> Option<(Ino, bool)> {
        let parts = &mut self.parts;
        (parts.files).poll_unsaved(|ino| !parts.env.has_keeper || parts.deferral.has_buffer(ino))
    }

    /// Declares that the mount outlives this process, before the first call. It enables [`Self::poll_queue_update`] and
    /// [`Self::poll_unsaved`], and makes close(2) wait for the writes that are not in the deferred queue.
    pub fn use_keeper(&mut self) {
        self.parts.env.has_keeper = true;
        self.parts.deferral.start_log();
        self.track_unsaved();
    }

    /// All early replies that a successor would have to confirm, if they have changed. The driver must store them before it
    /// passes on any reply.
    pub fn poll_unconfirmed(&mut self) -> Option<&[Unconfirmed]> {
        self.parts.requests.uncommitted.poll_unconfirmed()
    }

    /// Takes over the last [`Self::poll_unconfirmed`] of a crashed predecessor. Syncs wait for their commit, or report their loss.
    pub fn inherit_unconfirmed(&mut self, all: &[Unconfirmed]) {
        let now = self.parts.env.now.mono;
        self.parts.requests.uncommitted.inherit(now, all);
        requests::confirmations::drive(&mut self.parts.request_context());
    }

    /// The next record of the deferred queue. The driver must store it before it executes any output.
    pub fn poll_queue_update(&mut self) -> Option<QueueUpdate> {
        let (layer, cx) = self.parts.deferred_context();
        cx.env.has_keeper.then(|| rescue::poll(layer, &cx))?
    }
}
