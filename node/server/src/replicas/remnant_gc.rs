//! Deletes the remnants that no replica on this node will take as its base (P5).
//!
//! Only the master's map shows which those are, so a node that is cut off keeps them.

use std::sync::Arc;
use std::time::Duration;

use polyfs_net::runtime::Runtime;
use polyfs_schema::catch_up::Remnant;
use polyfs_schema::command::Descriptor;
use polyfs_schema::ids::{GroupId, NodeId};
use polyfs_schema::master_rpc::{MasterReply, MasterRequest, RegionLine};

use super::pool_regions;
use crate::context::Context;
use crate::groups::Groups;
use crate::master_client::MasterClient;

/// Each check fetches the whole region map, but only while the node has a remnant.
const INTERVAL: Duration = Duration::from_secs(15);

/// Deletes obsolete remnants.
pub(crate) struct RemnantGc<R: Runtime> {
    context: Arc<Context<R>>,
    groups: Arc<Groups<R>>,
    master_client: Arc<MasterClient<R>>,
}

impl<R: Runtime> RemnantGc<R> {
    pub(crate) fn new(
        context: &Arc<Context<R>>,
        groups: &Arc<Groups<R>>,
        master_client: &Arc<MasterClient<R>>,
    ) -> Self {
        Self {
            context: Arc::clone(context),
            groups: Arc::clone(groups),
            master_client: Arc::clone(master_client),
        }
    }

    /// Runs until the node stops.
    pub(crate) async fn run(self) {
        while !self.context.is_stopped() {
            self.context.runtime().rest(INTERVAL).await;
            let (state, remnants) = (self.context.state(), self.context.state().remnants());
            if remnants.is_empty() {
                continue;
            }
            let obsolete = self.select_obsolete(remnants).await;
            if let Err(error) = state.release_remnants(&|it| obsolete.contains(it)).await {
                self.context.health().node_failed(&error);
            }
        }
    }

    async fn select_obsolete(&self, remnants: Vec<Remnant>) -> Vec<Remnant> {
        let map = self.master_client.ask_master(MasterRequest::Map).await;
        let Some(MasterReply::Map { lines, .. }) = map else {
            return Vec::new();
        };
        let (node, mut obsolete) = (self.context.identity().node, Vec::new());
        let held = |group| self.groups.replica(group)?.state().descriptor();
        for remnant in remnants {
            let is_replaced = is_replaced(&remnant.region, &lines, node, &held);
            let is_obsolete = match (is_replaced, remnant.region.places.pool()) {
                (None, Some(pool)) => pool_regions::is_dropped(&self.master_client, pool).await,
                _ => is_replaced == Some(true),
            };
            if is_obsolete {
                tracing::info!(group = %remnant.group, places = ?remnant.region.places, "deleting the remnant of a split region");
                obsolete.push(remnant);
            }
        }
        obsolete
    }
}

/// Whether each region in the range has its state on this node, or is led by its members elsewhere. `None` if the map has
/// none there. `held` gives the region of a local replica that is not empty.
fn is_replaced(
    remnant: &Descriptor,
    lines: &[RegionLine],
    node: NodeId,
    held: &dyn Fn(GroupId) -> Option<Descriptor>,
) -> Option<bool> {
    let in_space = lines.iter().filter(|it| it.space == remnant.space);
    let verdicts = in_space.filter_map(|line| {
        let part = line.places.overlap(remnant.places)?;
        let is_member = line
            .replicas
            .iter()
            .any(|it| it.node == node && !it.replica.is_witness());
        // The map may predate the split, and then names the parent, which no longer covers the part.
        let is_here = held(line.group).is_some_and(|it| it.places.covers(part));
        Some(is_here || !is_member && line.leader.is_some())
    });
    verdicts.min()
}

#[cfg(test)]
mod tests {
    use polyfs_schema::ids::{Epoch, ReplicaId};
    use polyfs_schema::master_rpc::ReplicaPlace;
    use polyfs_schema::place::Places;
    use polyfs_schema::request::Space;

    use super::*;

    fn region(start: u32, end: u32) -> Descriptor {
        Descriptor {
            space: Space::Data,
            places: Places { start, end },
            epoch: Epoch(2),
        }
    }

    fn line(group: u64, (start, end): (u32, u32), node: u64) -> RegionLine {
        let (replica, node) = (ReplicaId(group), NodeId(node));
        RegionLine {
            group: GroupId(group),
            space: Space::Data,
            places: Places { start, end },
            epoch: Epoch(2),
            replicas: vec![ReplicaPlace { replica, node }],
            leader: Some(node),
        }
    }

    #[test]
    fn a_remnant_stays_while_any_part_of_it_is_due_here_or_has_no_leader() {
        let held = |group: GroupId| {
            [region(0, 10), region(10, 20)]
                .into_iter()
                .nth(group.0.try_into().ok()?)
        };
        let (parent, arrived) = (line(0, (0, 10), 1), line(1, (10, 20), 1));
        let (due, moved) = (line(2, (20, 30), 1), line(2, (20, 30), 2));
        let leaderless = RegionLine {
            leader: None,
            ..moved.clone()
        };
        let metadata = RegionLine {
            space: Space::Meta,
            ..due.clone()
        };
        for (lines, expected) in [
            (vec![&parent, &arrived, &moved, &metadata], Some(true)),
            (vec![&parent, &arrived, &due], Some(false)),
            (vec![&parent, &arrived, &leaderless], Some(false)),
            (vec![&line(0, (0, 30), 1)], Some(false)),
            (vec![&metadata], None),
        ] {
            let lines = Vec::from_iter(lines.into_iter().cloned());
            let found = is_replaced(&region(10, 30), &lines, NodeId(1), &held);
            assert_eq!(found, expected, "{lines:?}");
        }
    }
}
