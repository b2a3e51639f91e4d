//! What raises the cluster's feature level.
//!
//! Owns the check that the reports it was decided on still hold. A node knows other levels only after a start, and each
//! start is an entry: it comes before the raise and undoes it, or after it and is refused.

use alloc::collections::BTreeMap;

use polyfs_schema::ids::{BootNumber, NodeId};
use polyfs_schema::level::Level;
use polyfs_schema::messages::{Action, Cause};
use polyfs_schema::planted;

use super::{MasterState, Node};
use crate::entry::Reply;
use crate::events::Topic;

impl MasterState {
    pub(super) fn raise(&mut self, to: Level, known_by: &BTreeMap<NodeId, BootNumber>) -> Reply {
        if to <= self.level {
            return Reply::Done;
        }
        let knows = |(id, node): (&NodeId, &Node)| known_by.get(id) >= Some(&node.boot);
        if !self.nodes.iter().all(knows) && !planted!("level_raised_on_old_reports") {
            return Reply::NotFound;
        }
        let from = self.level;
        self.record_event(
            Topic::Node,
            &Action::LevelRaised { from, to },
            &Cause::LevelSupported,
        );
        self.level = to;
        Reply::Done
    }
}
