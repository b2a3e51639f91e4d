//! Applies the entry that raises the feature level.
//!
//! The heartbeats that the raise was decided on must still be valid. A node's supported levels change only at a restart, and
//! each restart is an entry: before the raise it invalidates the raise, and after it an old node is refused.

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
