//! The migration of a cluster from before feature level 10, and the rules by which its log is replayed.
//!
//! All replicas must apply an entry as the release that proposed it did, or they would diverge. So these rules never change.

use polyfs_schema::level::Level;

use crate::entry::Entry;
use crate::state::MasterState;

/// A rule of apply that older levels lack.
#[derive(Clone, Copy)]
pub(crate) enum Rule {
    /// The entries of tokens take effect.
    Tokens,
    /// The setting `exclusive` admits only one writer.
    ExclusiveVolumes,
    /// Events and revocations from a clock that was far ahead are corrected.
    ClockCorrection,
    /// Snapshots can retain their volume, and removed volumes do not count against the limit.
    Claims,
    /// A copy of a volume can replace the original.
    VolumeCopies,
    /// A copy continues the history of its original, and the removal of its snapshots is no event.
    CopyHistory,
    /// A volume that is not removed can get another name.
    VolumeRenames,
    /// A session can be without a timeout.
    PatientSessions,
    /// A pool keeps following its owner, or the restore of that volume.
    RestoredPolicies,
}

impl Rule {
    /// Whether an entry that is applied at `level` follows the rule.
    pub(crate) fn holds_at(self, level: Level) -> bool {
        let since = match self {
            Self::Tokens => 4,
            Self::ExclusiveVolumes => 8,
            Self::ClockCorrection | Self::Claims | Self::VolumeCopies => 9,
            Self::CopyHistory
            | Self::VolumeRenames
            | Self::PatientSessions
            | Self::RestoredPolicies => 10,
        };
        level >= Level(since)
    }
}

/// The entry that raises a cluster to level 10, if it is below that. It waits for no node or mount: those of older releases
/// are refused in any case.
#[must_use]
pub fn migration(state: &MasterState) -> Option<Entry> {
    (state.level < Level::BASE).then(|| Entry::Raise {
        to: Level::BASE,
        known_by: state.nodes.iter().map(|(id, it)| (*id, it.boot)).collect(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::tests::bootstrapped;

    #[test]
    fn the_migration_needs_no_heartbeat_and_stops_at_level_10() {
        for level in 1..10 {
            let mut state = bootstrapped();
            state.level = Level(level);
            state.apply(migration(&state).unwrap());
            assert_eq!((state.level, migration(&state)), (Level(10), None));
        }
    }
}
