//! Applies the entry that raises the feature level.
//!
//! The heartbeats that the raise was decided on must still be valid. A node's supported levels change only at a restart, and
//! each restart is an entry: before the raise it invalidates the raise, and after it an old node is refused.

use alloc::collections::BTreeMap;

use polyfs_schema::ids::{BootNumber, NodeId};
use polyfs_schema::level::Level;
use polyfs_schema::messages::{Action, Cause};

use super::{MasterState, Node};
use crate::entry::Reply;
use crate::events::Topic;

impl MasterState {
    pub(super) fn raise(&mut self, to: Level, known_by: &BTreeMap<NodeId, BootNumber>) -> Reply {
        if to <= self.level {
            return Reply::Done;
        }
        let knows = |(id, node): (&NodeId, &Node)| known_by.get(id) >= Some(&node.boot);
        if !self.nodes.iter().all(knows) {
            return Reply::NotFound;
        }
        let from = self.level;
        self.record_event(
            Topic::Node,
            &Action::LevelRaised { from, to },
            &Cause::LevelSupported,
        );
        if from < Level::CLOSED_SNAPSHOT_DIRS && to >= Level::CLOSED_SNAPSHOT_DIRS {
            self.catalog.close_snapshot_dirs();
        }
        if from < Level::ENCRYPTED_METADATA && to >= Level::ENCRYPTED_METADATA {
            self.keep_plain_metadata();
        }
        self.level = to;
        Reply::Done
    }
}

#[cfg(test)]
mod tests {
    use polyfs_schema::ids::VolumeId;
    use polyfs_schema::volume::declaration::Declaration;
    use polyfs_schema::volume::{Setting, VolumeChange, VolumeEntry, VolumeSettings};

    use super::*;
    use crate::entry::Entry;
    use crate::state::tests::bootstrapped;

    #[test]
    fn the_raise_restricts_a_snapshot_dir_that_no_declaration_opens() {
        let (id, off) = (VolumeId::DEFAULT, VolumeSettings::default());
        let on = off.with(Setting::SnapshotDir, true);
        let closed = on.with(Setting::RootSnapshotDir, true);
        for (before, declared, after) in [
            (off, ("snapshot-dir", "on"), off),
            (on, ("size", "1"), closed),
            (on, ("snapshot-dir", "root"), closed),
            (on, ("snapshot-dir", "On"), on),
            (on, ("snapshot_dir", ""), on),
        ] {
            let mut state = bootstrapped();
            state.level = Level::BASE;
            state.catalog.configure(id, before);
            let options = [(declared.0.into(), declared.1.into())].into();
            (state.catalog.declarations).insert(id, Declaration::new(0, options));
            let boots = state.nodes.iter().map(|(id, it)| (*id, it.boot)).collect();
            state.raise(Level::CLOSED_SNAPSHOT_DIRS, &boots);
            let (revision, change) = (0, VolumeChange::Configure(before));
            state.apply(Entry::Volume(VolumeEntry::Change {
                id,
                revision,
                change,
            }));
            assert_eq!(state.catalog.settings(id), after, "{declared:?}");

            state.catalog.configure(id, on);
            state.raise(Level(Level::CLOSED_SNAPSHOT_DIRS.0 + 1), &boots);
            assert_eq!(state.catalog.settings(id), on, "a later choice stays");
        }
    }
}
