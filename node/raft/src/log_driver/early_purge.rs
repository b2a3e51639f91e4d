//! Purges a group's entries before openraft does, when waiting for it would deadlock.
//!
//! openraft purges only what a snapshot covers, and builds a snapshot only after all pending applies. An apply that waits
//! for space in the log would therefore block the purge that frees it.

use polyfs_net::runtime::Runtime;
use polyfs_schema::ids::GroupId;
use polyfs_store::wal::{LogError, Standing};

use super::SharedLog;
use crate::types::{LogId, term_of};

impl<R: Runtime> SharedLog<R> {
    /// Purges a group's entries through `checkpointed` if applying those through `committed` waits for space in the log.
    ///
    /// # Errors
    /// When the log has failed.
    pub fn purge_if_apply_waits(
        &self,
        group: GroupId,
        checkpointed: LogId,
        committed: LogId,
    ) -> Result<(), LogError> {
        let (mut log_state, index) = (self.log_state(), checkpointed.index());
        let staged = log_state.staged_entries.get(&group);
        let first_staged = staged.and_then(|staged| staged.first_key_value());
        let waits = log_state.is_out_of_space
            && first_staged.is_some_and(|(first, _)| *first <= committed.index());
        let standing = log_state
            .index
            .standing(group, index, term_of(checkpointed));
        if waits && matches!(standing, Standing::Durable) && log_state.purge(group, checkpointed)? {
            log_state.purged_early.insert(group, index);
            self.inner.work.notify();
        }
        Ok(())
    }

    /// The index through which a group is purged, if openraft has not purged that far yet.
    #[must_use]
    pub fn purged_early(&self, group: GroupId) -> Option<u64> {
        self.log_state().purged_early.get(&group).copied()
    }

    /// Purges a group's entries at openraft's request.
    pub(crate) fn purge(&self, group: GroupId, upto: LogId) -> Result<(), LogError> {
        let mut log_state = self.log_state();
        if log_state.purged_early.get(&group) <= Some(&upto.index()) {
            log_state.purged_early.remove(&group);
        }
        log_state.purge(group, upto)?;
        self.inner.work.notify();
        Ok(())
    }

    /// A new openraft instance reads how far the group is purged.
    pub(crate) fn forget_early_purge(&self, group: GroupId) {
        self.log_state().purged_early.remove(&group);
    }
}
