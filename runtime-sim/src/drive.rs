//! The test's handle on a machine's disk: what shall go wrong, and what has.

use std::ops::Range;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use parking_lot::Mutex;
use polyfs_memory_disk::{
    Chance, Device, DiskOperation, DiskStats, Fails, Image, Media, MemoryDir, Moment,
    PowerLossHook, Usage,
};
use polyfs_net::runtime::Lane;

use crate::{chance, context};

/// How the disk delays the blocking work of each lane.
#[derive(Default)]
struct Lanes {
    delays: [Range<Duration>; 3],
    stalled_until: u64,
    paused: [bool; 3],
    /// The tasks that wait for a paused lane or a slow operation.
    waiting: Vec<Waker>,
}

/// A machine's disk, as the test holds it. Outlives the machine's boots. Clones are the same disk.
#[derive(Clone)]
pub struct Drive(Arc<Device>, Arc<Mutex<Lanes>>);

fn slot(lane: Lane) -> usize {
    match lane {
        Lane::Log => 0,
        Lane::Checkpoint => 1,
        Lane::Read => 2,
    }
}

impl Drive {
    pub(crate) fn new(machine: u64) -> Self {
        let chance = Chance::Simulated {
            bits: chance::bits,
            record: context::record,
        };
        Self(Device::new(Media::new(machine, chance)), Arc::default())
    }

    /// What else happens when the power fails by itself ([`Drive::power_fails_after`]).
    pub(crate) fn on_power_loss(&self, hook: PowerLossHook) {
        *self.0.on_power_loss.lock() = Some(hook);
    }

    /// Begins the next boot and hands out its directory.
    pub(crate) fn boot(&self) -> MemoryDir {
        self.0.boot(context::disk_cipher())
    }

    pub(crate) fn cut_power(&self) {
        self.0.media.lock().cut_power();
    }

    pub(crate) fn end_boot(&self) {
        self.0.media.lock().end_boot();
    }

    /// The power fails at the write or sync that comes after `operations` more of them, in the middle of it: a write
    /// may be lost, torn or whole, and its caller is told [`polyfs_store::disk::DiskError::PowerLost`]. The machine crashes
    /// with it.
    pub fn power_fails_after(&self, operations: u64) {
        self.0.media.lock().faults.power_fails_after = Some(operations);
    }

    /// The power fails in the middle of the next sync of a file whose name begins like this and that has something to sync:
    /// of most of it a part is left. The machine crashes with it.
    pub fn power_fails_in_sync_of(&self, prefix: &str) {
        self.0.media.lock().faults.power_fails_in_sync_of = Some(prefix.to_owned());
    }

    /// Lets reads fail.
    pub fn fail_reads(&self, fails: Fails) {
        self.0.media.lock().faults.read = fails;
    }

    /// Lets writes fail; a part of them may get through.
    pub fn fail_writes(&self, fails: Fails) {
        self.0.media.lock().faults.write = fails;
    }

    /// Lets syncs fail. What such a sync covered is durable, still to be synced, or lost for good while the machine
    /// still reads it back: each change has its own outcome.
    pub fn fail_syncs(&self, fails: Fails) {
        self.0.media.lock().faults.sync = fails;
    }

    /// Lets the next write to a file whose name begins like this, and that has another place for it, land there without an
    /// error. `None`: it goes where it should.
    pub fn misdirect_next_write_to(&self, prefix: Option<&str>) {
        self.0.media.lock().faults.misdirect = prefix.map(str::to_owned);
    }

    /// Sets the disk's size in bytes; beyond it writes answer `Full`. 1 TiB unless set.
    pub fn set_capacity(&self, bytes: u64) {
        self.0.media.lock().faults.capacity = Some(bytes);
    }

    /// Lets the disk be so small that, with what is on it, this much is left.
    pub fn leave_free(&self, bytes: u64) {
        let mut media = self.0.media.lock();
        media.faults.capacity = Some(media.used() + bytes);
    }

    /// Flips a bit of the byte at `offset` of a file, on the disk and in the cache. Nothing happens where nothing but
    /// zeros was ever written.
    ///
    /// # Panics
    /// When there is no such file.
    pub fn rot(&self, name: &str, offset: u64) {
        self.0.media.lock().rot(name, offset);
    }

    /// Flips a bit somewhere in a file whose name begins with `prefix`, and tells where; `None` if nothing is written
    /// there.
    pub fn rot_somewhere(&self, prefix: &str) -> Option<(String, u64)> {
        let places = self.0.media.lock().written_pages(prefix);
        let (name, page) = places.get(chance::index(places.len()))?.clone();
        let offset = page * 4096 + chance::below(4096);
        self.rot(&name, offset);
        Some((name, offset))
    }

    /// The disk answers nothing for this long, from now: blocking work given to any lane waits (P2: a leader with a
    /// stalled disk must step down).
    pub fn stall(&self, span: Duration) {
        let until = context::true_now() + u64::try_from(span.as_nanos()).expect("stalls are short");
        self.1.lock().stalled_until = until;
    }

    /// Blocking work on a lane neither starts nor completes until [`Drive::resume_lanes`].
    pub fn pause_lane(&self, lane: Lane) {
        self.1.lock().paused[slot(lane)] = true;
    }

    /// Resumes all paused lanes.
    pub fn resume_lanes(&self) {
        self.1.lock().paused = [false; 3];
        self.wake_paused();
    }

    /// Adds a latency to one kind of operation, also to those in progress. `Duration::MAX` makes them hang, and zero
    /// ends the fault. Only blocking work waits: an operation on the executor still takes no time.
    pub fn set_latency(&self, operation: DiskOperation, latency: Duration) {
        self.0.media.lock().faults.latencies.set(operation, latency);
        self.wake_paused();
    }

    /// The operations since the previous call.
    pub(crate) fn take_usage(&self) -> Usage {
        std::mem::take(&mut self.0.usage.lock())
    }

    /// The time that these operations take at the current latencies.
    pub(crate) fn latency_of(&self, usage: Usage) -> Duration {
        self.0.media.lock().faults.latencies.total(usage)
    }

    /// Ready once these operations no longer take `latency`.
    pub(crate) fn poll_changed(
        &self,
        usage: Usage,
        latency: Duration,
        task: &Context<'_>,
    ) -> Poll<()> {
        if self.latency_of(usage) != latency {
            return Poll::Ready(());
        }
        self.1.lock().waiting.push(task.waker().clone());
        Poll::Pending
    }

    fn wake_paused(&self) {
        let tasks = std::mem::take(&mut self.1.lock().waiting);
        for task in tasks {
            task.wake();
        }
    }

    /// Ready unless the lane is paused.
    pub(crate) fn poll_lane(&self, lane: Lane, task: &Context<'_>) -> Poll<()> {
        if !self.1.lock().paused[slot(lane)] {
            return Poll::Ready(());
        }
        self.1.lock().waiting.push(task.waker().clone());
        Poll::Pending
    }

    /// How long blocking work takes on a lane. Nothing unless set; what is not zero is a millisecond at least.
    pub fn set_delay(&self, lane: Lane, range: Range<Duration>) {
        self.1.lock().delays[slot(lane)] = range;
    }

    /// What a power cut would find now.
    #[must_use]
    pub fn moment(&self) -> Moment {
        self.0.media.lock().moment()
    }

    /// From now on each write and sync leaves behind what a power cut in the middle of it would have found: one run then
    /// tells what becomes of many ([`Moment::cut`]).
    pub fn remember_moments(&self) {
        self.0.media.lock().moments = Some(Vec::new());
    }

    /// How many moments it remembers so far: what ends now, ended before the next of that number.
    #[must_use]
    pub fn moments(&self) -> usize {
        self.0.media.lock().moments.as_ref().map_or(0, Vec::len)
    }

    /// The moments remembered, in order. No more are.
    #[must_use]
    pub fn take_moments(&self) -> Vec<Moment> {
        self.0.media.lock().moments.take().unwrap_or_default()
    }

    /// Puts in place of what is on the disk what a power cut has left on another.
    ///
    /// # Panics
    /// When the machine runs.
    pub fn insert(&self, image: &Image) {
        self.0.media.lock().insert(image);
    }

    /// What it has been through.
    #[must_use]
    pub fn stats(&self) -> DiskStats {
        self.0.media.lock().stats
    }

    /// How long the next piece of work on a lane takes.
    pub(crate) fn delay(&self, lane: Lane) -> Duration {
        let range = self.1.lock().delays[slot(lane)].clone();
        chance::span(&range)
    }

    /// Until when (true nanoseconds) the disk answers nothing; in the past if it answers.
    pub(crate) fn stalled_until(&self) -> u64 {
        self.1.lock().stalled_until
    }
}
