//! The volatile state of one master. Nothing here is replicated: each master rebuilds it from heartbeats.

use std::time::Duration;

use polyfs_master::controller::{Controller, Liveness};
use polyfs_master::erasure::ShardLedger;
use polyfs_master::mirrors::MirrorLocks;
use polyfs_master::mount_reports::MountReports;
use polyfs_master::peers::PeerIndex;
use polyfs_master::session_ends::EndTracker;
use polyfs_master::state::MasterState;
use polyfs_master::status::is_low_on_space;
use polyfs_schema::time::{Instant, Now};
use polyfs_schema::vfs::FsStats;

use crate::master::cuts::Cuts;
use crate::master::volume_view::VolumeView;

/// How often the controller is polled.
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Above this many nodes, session renewals share one check of free space per [`POLL_INTERVAL`].
const SPACE_CHECK_NODES_MAX: usize = 64;

/// The volatile state of one master's term.
pub(crate) struct TermState {
    pub(crate) mirrors: MirrorLocks,
    pub(crate) controller: Controller,
    pub(crate) volumes: VolumeView,
    pub(crate) shards: ShardLedger,
    pub(crate) cuts: Cuts,
    pub(super) ends: EndTracker,
    pub(super) peers: PeerIndex,
    pub(super) mounts: MountReports,
    /// The time and result of the last check of free space.
    space_check: Option<(Instant, bool)>,
}

impl TermState {
    pub(crate) fn new(now: Now, state: &MasterState) -> Self {
        Self {
            mirrors: MirrorLocks::new(now),
            controller: Controller::new(now).with_detached_passes(),
            volumes: VolumeView::default(),
            shards: ShardLedger::default(),
            cuts: Cuts::default(),
            ends: EndTracker::default(),
            peers: PeerIndex::default(),
            mounts: MountReports::new(now.mono, state),
            space_check: None,
        }
    }

    pub(super) fn is_low_on_space(&mut self, now: Now, state: &MasterState) -> bool {
        if let Some((at, is_low)) = self.space_check
            && now.mono.since(at) < POLL_INTERVAL
            && self.controller.vitals().len() > SPACE_CHECK_NODES_MAX
        {
            return is_low;
        }
        let vitals = self.controller.tier_vitals(now.mono, state, None);
        let is_low = is_low_on_space(vitals.map(|it| it.1), state.chosen().replicas);
        self.space_check = Some((now.mono, is_low));
        is_low
    }

    /// The space for file data: what the live nodes hold, divided by the number of replicas, and what still fits.
    pub(super) fn stats(&self, now: Now, state: &MasterState) -> Option<FsStats> {
        let (mut total, mut used) = (0, 0);
        // A witness may lead metadata regions too.
        let live = self.controller.vitals().iter();
        let live =
            live.filter(|(node, _)| self.controller.liveness(now.mono, **node) == Liveness::Alive);
        let inodes = live.map(|(_, vitals)| vitals.inodes).sum();
        for (_, vitals) in self.controller.tier_vitals(now.mono, state, None) {
            total += vitals.capacity_bytes;
            used += vitals.used_bytes.min(vitals.capacity_bytes);
        }
        let copies = u64::try_from(self.controller.shared_copies(state)).ok()?;
        // A sealed block counts with its length, whatever its shards take. New data is replicated.
        let (sealed, stored) = self.shards.bytes(state);
        let bytes_free = self.controller.free_space(now.mono, state).offered_bytes;
        (total > 0).then(|| FsStats {
            // Nodes report file data plus free space, which leaves out what metadata occupies.
            bytes_total: (used.saturating_sub(stored) / copies.max(1))
                .saturating_add(bytes_free)
                .saturating_add(sealed)
                .saturating_add(self.controller.metadata_bytes(state)),
            bytes_free,
            inodes_used: inodes,
        })
    }
}
