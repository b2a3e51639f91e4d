//! Rebuilds replicas that a full disk has blocked, once their node's share of the data fits again (P10).
//!
//! The deletes that would free a blocked replica's space are queued behind the writes that it cannot store, and a snapshot needs
//! space beside the old state. If no other node can take the replica, the only way forward is to discard it. The ordinary repair
//! then places a new one in the space that it leaves.
//!
//! A stale replica is better than none, so it is kept while a new one would not fit, or while its group lacks a healthy quorum
//! without it.

use alloc::vec::Vec;
use core::time::Duration;

use polyfs_collections::SortedMap;
use polyfs_schema::ids::{GroupId, NodeId, ReplicaId};
use polyfs_schema::request::Space;
use polyfs_schema::status::Vitals;
use polyfs_schema::time::Instant;

use super::survey::{GroupSurvey, ReplicaSurvey, Survey};
use super::{Directive, Output, SpaceShortage};
use crate::entry::Entry;

/// A node's data must have fitted this long before a replica is discarded, since other regions' deletes may yet unblock it.
/// This is also the pause between two rounds on a node.
const FITS_FOR: Duration = Duration::from_secs(10);
/// A region is rebuilt on the same node at most this often, in case its size understates the space that it takes.
const REBUILD_INTERVAL: Duration = Duration::from_secs(5 * 60);
/// The voters that remain must have sent a heartbeat this recently.
pub(super) const SILENCE_MAX: Duration = Duration::from_secs(2);

/// A replica that replaces a lost one may leave its node nearly full, down to the usual margin divided by this.
pub(super) const REBUILD_MARGIN_PART: u64 = 8;

/// The shortages that nodes report, and the rebuilds that this master has begun.
#[derive(Clone)]
pub(super) struct Shortages {
    /// From each node's last heartbeat.
    reports: SortedMap<NodeId, SpaceShortage>,
    rebuilds: Rebuilds,
}

/// What one pass hands to the next.
#[derive(Clone)]
pub(super) struct Rebuilds {
    /// The nodes with a shortage whose data fits: since when, or since their last round.
    fitting: SortedMap<NodeId, Instant>,
    /// The recently discarded replicas.
    discarded: SortedMap<(GroupId, NodeId), (ReplicaId, Instant)>,
}

impl Shortages {
    pub(super) const NONE: Self = Self {
        reports: SortedMap::new(),
        rebuilds: Rebuilds {
            fitting: SortedMap::new(),
            discarded: SortedMap::new(),
        },
    };

    pub(super) fn record(&mut self, node: NodeId, shortage: SpaceShortage) {
        self.reports.insert(node, shortage);
    }

    /// Forgets a node's report, because another heartbeat begins.
    pub(super) fn clear(&mut self, node: NodeId) {
        self.reports.remove(&node);
    }

    pub(super) fn is_blocked(&self, node: NodeId, replica: ReplicaId) -> bool {
        let report = self.reports.get(&node);
        report.is_some_and(|report| report.blocked.contains(&replica))
    }

    /// Whether this master has told a node to destroy this replica, which therefore does not return once it is missing.
    pub(super) fn was_discarded(&self, group: GroupId, held: &ReplicaSurvey<'_>) -> bool {
        let last = self.rebuilds.discarded.get(&(group, held.node));
        last.is_some_and(|(replica, _)| *replica == held.replica)
    }

    /// Decides which replicas to discard in this pass. Pass the state to [`Self::commit`].
    pub(super) fn plan(&self, survey: &Survey<'_>) -> (Vec<Output>, Rebuilds) {
        let (now, mut outputs) = (survey.now, Vec::new());
        let (mut fitting, mut discarded) = (SortedMap::new(), self.rebuilds.discarded.clone());
        discarded.retain(|_, (_, at)| now.since(*at) < REBUILD_INTERVAL);
        let mut layout = None;
        for (node, shortage) in &self.reports {
            let site = survey.site(*node);
            let Some(site) = site.filter(|site| data_fits(survey, *site, shortage)) else {
                continue;
            };
            let since = self.rebuilds.fitting.get(node).copied().unwrap_or(now);
            fitting.insert(*node, since);
            let free = survey.nodes[site].vitals.map_or(0, Vitals::free_bytes);
            if now.since(since) < FITS_FOR {
                continue;
            }
            let layout = layout.get_or_insert_with(|| survey.layout());
            // A node deletes a difference that does not fit, so it is full only for a moment in each attempt.
            let mut allowed = if free == 0 {
                survey.settings.moves_per_node
            } else {
                1
            };
            for (index, info) in survey.groups.iter().enumerate() {
                let mut here = info.replicas.iter().filter(|held| held.site == site);
                let Some(held) = here.find(|held| held.is_blocked && allowed > 0) else {
                    continue;
                };
                // The same replica is named again if the directive was lost.
                let last = discarded.get(&(info.id, *node));
                if last.is_some_and(|(replica, _)| *replica != held.replica)
                    || free > info.bytes()
                    || !can_discard(survey, info, held)
                    || layout.has_target(index, Some(site))
                {
                    continue;
                }
                outputs.push(discard(info, held));
                discarded.insert((info.id, *node), (held.replica, now));
                fitting.insert(*node, now);
                allowed -= 1;
            }
        }
        (outputs, Rebuilds { fitting, discarded })
    }

    pub(super) fn commit(&mut self, rebuilds: Rebuilds) {
        self.rebuilds = rebuilds;
    }
}

fn is_data_region(info: &GroupSurvey<'_>) -> bool {
    matches!(info.group.region, Some((Space::Data, _)))
}

/// Whether a node could hold its data regions at their current sizes, and those that await a replica.
fn data_fits(survey: &Survey<'_>, site: usize, shortage: &SpaceShortage) -> bool {
    let node = &survey.nodes[site];
    let Some(vitals) = node.vitals.filter(|_| node.is_alive() && node.is_usable) else {
        return false;
    };
    let is_due_here = |info: &&GroupSurvey<'_>| {
        let mut here = info.replicas.iter().filter(|held| held.site == site);
        let may_come = info.staying() < info.target_replicas && survey.is_in_tier(info.goal, site);
        let is_lost = info.goal.pool.is_some() && !info.replicas.iter().any(ReplicaSurvey::serves);
        is_data_region(info) && !is_lost && (here.any(|held| held.stays) || may_come)
    };
    let mut regions = survey.groups.iter().filter(is_due_here);
    let needed = regions.try_fold(
        vitals.headroom_bytes() / REBUILD_MARGIN_PART,
        |sum, info| Some(sum.saturating_add(info.weight?.bytes)),
    );
    needed.is_some_and(|bytes| bytes <= shortage.limit_bytes)
}

/// P10: whether the group is in no other change, and a healthy quorum has everything that this replica has.
fn can_discard(survey: &Survey<'_>, info: &GroupSurvey<'_>, held: &ReplicaSurvey<'_>) -> bool {
    let Some((leader, member)) = info.leader.zip(held.member) else {
        return false;
    };
    let is_changing =
        leader.report.joint || info.moving.is_some() || held.votes() && info.has_unplaced_member();
    let is_healthy = |other: &&ReplicaSurvey<'_>| {
        other.votes()
            && other.is_caught_up
            && other.fault.is_none()
            && !other.is_blocked
            && other.member.is_some_and(|it| it.matched >= member.matched)
            && other.is_alive()
            && survey.controller.silence(survey.now, other.node) <= SILENCE_MAX
    };
    let has_quorum = info.replicas.iter().filter(is_healthy).count() * 2 > leader.voter_count();
    is_data_region(info) && !is_changing && held.replica != leader.replica && has_quorum
}

/// A voter stays a member until its successor has caught up, like any lost one. A learner can simply be removed.
fn discard(info: &GroupSurvey<'_>, held: &ReplicaSurvey<'_>) -> Output {
    let (group, replica) = (info.id, held.replica);
    match held.votes() {
        true => Output::Direct(held.node, Directive::DestroyReplica { group, replica }),
        false => Output::Propose(Entry::Unplace {
            group,
            replica,
            version: info.group.version,
        }),
    }
}
