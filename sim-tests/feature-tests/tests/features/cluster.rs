//! The simulated cluster of a run: its random draws, its waits, and a view of what its regions store.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::ops::Range;
use std::time::Duration;

use bytes::Bytes;
use polyfs_master::operator::Order;
use polyfs_master::state::MasterState;
use polyfs_master::status::{ClusterStatus, NodeState};
use polyfs_raft::machines;
use polyfs_region::erasure::sealed;
use polyfs_region::orphan;
use polyfs_runtime_sim::{Machine, World};
use polyfs_schema::erasure::Block;
use polyfs_schema::ids::{GroupId, NodeId, VolumeId};
use polyfs_schema::kv::{KvError, KvRead};
use polyfs_schema::messages::HealthReason;
use polyfs_schema::place::Ino;
use polyfs_schema::records::key::{self, Kind};
use polyfs_schema::request::ChunkName;
use polyfs_schema::status::Verdict;
use polyfs_sim_tests::cluster::testbed::Testbed;
use rand::{Rng as _, SeedableRng as _};
use rand_chacha::ChaCha8Rng;

use super::admin::Admin;
use super::disk_cache::DiskCache;
use super::feature::Feature;
use super::journal::Journal;
use super::pending::PendingCalls;

const POLL_MS: usize = 300;
/// Covers the 30 s after which a retired replica is replaced.
const SETTLE_SECONDS: u64 = 120;

pub(super) struct Cluster {
    pub(super) bed: Testbed,
    pub(super) admin: Admin,
    pub(super) journal: Journal,
    pub(super) disk_cache: DiskCache,
    pub(super) calls: PendingCalls,
    /// The run has given a mount cause to log lost writes.
    pub(super) may_lose_writes: Cell<bool>,
    /// The run has given a mount cause to log that it is fenced.
    pub(super) has_fenced: Cell<bool>,
    /// `recover` may have left blocks with too few shards, whose reads must not wait for the mount's timeout.
    pub(super) may_lack_shards: Cell<bool>,
    pub(super) idle_guests: RefCell<Vec<Machine>>,
    features: BTreeSet<Feature>,
}

impl Cluster {
    pub(super) fn new(bed: Testbed, features: BTreeSet<Feature>, journal: Journal) -> Self {
        let admin = Admin::start(&bed);
        admin
            .replicates
            .set(features.contains(&Feature::Replicated));
        Self {
            admin,
            idle_guests: bed.guests()[1..].to_vec().into(),
            disk_cache: DiskCache::default(),
            calls: PendingCalls::default(),
            may_lose_writes: false.into(),
            has_fenced: false.into(),
            may_lack_shards: false.into(),
            bed,
            journal,
            features,
        }
    }

    pub(super) fn has(&self, feature: Feature) -> bool {
        self.features.contains(&feature)
    }

    pub(super) fn world(&self) -> &World {
        self.bed.world()
    }

    pub(super) fn within(&self, range: Range<usize>) -> usize {
        let drawn = self.world().random() % range.len() as u64;
        range.start + usize::try_from(drawn).expect("it is below a usize")
    }

    pub(super) fn one_in(&self, odds: usize) -> bool {
        self.within(0..odds) == 0
    }

    pub(super) fn pick<T>(&self, items: impl IntoIterator<Item = T>) -> Option<T> {
        let mut items = Vec::from_iter(items);
        (!items.is_empty()).then(|| items.swap_remove(self.within(0..items.len())))
    }

    pub(super) fn shuffle<T>(&self, items: &mut [T]) {
        for end in (1..items.len()).rev() {
            items.swap(end, self.within(0..end + 1));
        }
    }

    /// Random bytes, of a random length in this range.
    pub(super) fn bytes(&self, length: Range<usize>) -> Bytes {
        let mut bytes = vec![0; self.within(length)];
        ChaCha8Rng::seed_from_u64(self.world().random()).fill_bytes(&mut bytes);
        bytes.into()
    }

    pub(super) async fn sleep_ms(&self, millis: usize) {
        let span = Duration::from_millis(millis as u64);
        self.world().sleep(span).await;
    }

    /// Whether a condition comes true in time.
    pub(super) async fn soon(&self, seconds: u64, is_true: impl Fn() -> bool) -> bool {
        let deadline = self.world().now() + Duration::from_secs(seconds);
        while !is_true() && self.world().now() < deadline {
            self.sleep_ms(POLL_MS).await;
        }
        is_true()
    }

    /// The master's next status.
    pub(super) async fn status(&self) -> ClusterStatus {
        drop(self.bed.take_status());
        for _ in 0..200 {
            self.sleep_ms(POLL_MS).await;
            if let Some(status) = self.bed.take_status() {
                return status;
            }
        }
        panic!("no master is elected");
    }

    /// The most advanced state of the master group on any running node.
    fn latest_state(&self) -> Option<MasterState> {
        let nodes = self.bed.nodes();
        let replicas = nodes.values().filter_map(|it| it.replica(GroupId::MASTER));
        let latest = replicas.max_by_key(|it| it.state().applied_entry())?;
        latest.state().read(machines::master_state).ok()
    }

    /// The master's state, once there is a master.
    pub(super) async fn master_state(&self) -> MasterState {
        loop {
            self.status().await;
            if let Some(state) = self.latest_state() {
                return state;
            }
        }
    }

    pub(super) fn node_id(&self, machine: usize) -> NodeId {
        self.bed.nodes()[&machine].identity().node
    }

    /// Waits until the running nodes are the members, and every region has as many replicas as they allow.
    /// As an operator would, it ends drains, and removes the nodes whose machines have rejoined with an empty disk.
    pub(super) async fn settle(&self) -> ClusterStatus {
        let deadline = self.world().now() + Duration::from_secs(SETTLE_SECONDS);
        loop {
            let status = self.status().await;
            let running: BTreeSet<_> = (self.bed.nodes().values())
                .map(|it| it.identity().node)
                .collect();
            let machines = self.bed.machines().iter().filter(|it| it.is_running());
            let are_up = running.len() == machines.count();
            for line in &status.nodes {
                let (node, force) = (line.id, true);
                if line.state == NodeState::Draining {
                    self.admin.order(Order::Undrain { node }).await;
                } else if are_up && !running.contains(&node) {
                    self.admin.order(Order::Remove { node, force }).await;
                }
            }
            let is_settled = are_up
                && status.nodes.len() == running.len()
                && status.nodes.iter().all(|it| it.state == NodeState::Alive)
                && status.moves.is_empty()
                && status.regions.unavailable == 0
                && (status.regions.under_replicated == 0 || running.len() < 3);
            if is_settled {
                return status;
            }
            assert!(
                self.world().now() < deadline,
                "the cluster does not settle: {status:?}"
            );
        }
    }

    /// Collects from the leader of each region.
    pub(super) fn collect<T>(
        &self,
        read: impl Fn(&dyn KvRead) -> Result<Vec<T>, KvError>,
    ) -> Vec<T> {
        let mut all = Vec::new();
        for group in self.bed.nodes().values().flat_map(|it| it.groups()) {
            let replica = group.replica();
            if replica.is_leader() && replica.group() != GroupId::MASTER {
                all.extend(replica.state().read(&read).unwrap_or_default());
            }
        }
        all
    }

    pub(super) fn sealed_blocks(&self) -> Vec<(ChunkName, Block)> {
        let mut blocks = self.collect(|state| sealed::blocks(state, None, 10_000));
        blocks.retain(|(_, block)| block.layout.is_some());
        blocks
    }

    pub(super) fn has_sealed_blocks(&self, volume: VolumeId) -> bool {
        self.sealed_blocks()
            .iter()
            .any(|it| it.0.volume() == volume)
    }

    /// Whether a leader has prepared for early replies, which it does when it can give the first.
    pub(super) fn replies_early(&self) -> bool {
        let skips = self.collect(|state| Ok(Vec::from_iter(state.get(&key::skips())?)));
        !skips.is_empty()
    }

    pub(super) fn open_tails(&self) -> usize {
        let (from, to) = key::all_of(Kind::OpenTail);
        self.collect(|state| state.scan(&from, &to, usize::MAX))
            .len()
    }

    pub(super) fn has_open_tail(&self, ino: Ino) -> bool {
        let tails = self.collect(|state| Ok(Vec::from_iter(state.get(&key::open_tail(ino))?)));
        !tails.is_empty()
    }

    /// The sum of all regions' applied log indexes.
    pub(super) fn entries(&self) -> u64 {
        let groups = self.bed.nodes().into_values().flat_map(|it| it.groups());
        let replicas = groups.map(|it| {
            let replica = it.replica();
            let counts = replica.is_leader() && replica.group() != GroupId::MASTER;
            u64::from(counts) * replica.state().applied_entry().1
        });
        replicas.sum()
    }

    /// The files with a sealed chunk.
    pub(super) fn sealed_inodes(&self) -> BTreeSet<Ino> {
        self.sealed_blocks().iter().map(|it| it.0.ino).collect()
    }

    /// Whether a region keeps this deleted file for a session.
    pub(super) fn is_orphan(&self, ino: Ino) -> bool {
        let orphans = self.collect(|state| orphan::list(state, usize::MAX));
        orphans.iter().any(|it| it.0 == ino)
    }

    /// Whether the leaders have nothing left to seal.
    pub(super) fn is_all_sealed(&self) -> bool {
        let state = self.latest_state();
        let may_seal = |id: VolumeId| {
            state
                .as_ref()
                .is_none_or(|it| super::pools::may_seal(it, id))
        };
        let candidates = self.collect(|it| Ok(sealed::candidates(it, None, 10_000, &may_seal)?.0));
        candidates.is_empty()
    }

    /// Describes all records of file data and all shards.
    pub(super) fn stored_data(&self) -> Vec<String> {
        let mut stored = Vec::new();
        for kind in [Kind::Chunk, Kind::OldChunk, Kind::Block] {
            let (from, to) = key::all_of(kind);
            let records = self.collect(|state| state.scan(&from, &to, usize::MAX));
            let names = records.iter().map(|it| key::chunk_name(&it.0));
            stored.extend(names.map(|name| format!("{kind:?} {name:?}")));
        }
        for (number, node) in self.bed.nodes() {
            let shards = node.shards().list().expect("the disk is intact");
            stored.extend(shards.iter().map(|it| format!("{it:?} on node {number}")));
        }
        stored
    }
}

/// Whether nothing is left to repair. Clones with conflicting policies stay degraded until one of them is copied.
pub(super) fn is_repaired(status: &ClusterStatus) -> bool {
    let is_conflict = |it: &HealthReason| matches!(it, HealthReason::BorrowedData { .. });
    let mut reasons = status.reasons();
    // This notice accompanies any verdict, and lasts as long as the policies do.
    reasons.retain(|it| !matches!(it, HealthReason::SealingOverridden { .. }));
    match status.health {
        Verdict::Ok => true,
        Verdict::Degraded => !reasons.is_empty() && reasons.iter().all(is_conflict),
        Verdict::Unavailable => false,
    }
}
