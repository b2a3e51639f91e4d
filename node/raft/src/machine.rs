//! The interface between a group's log and its state machine.

use std::sync::Arc;
use std::time::Duration;

use polyfs_master::state::MasterState;
use polyfs_region::split::Pieces;
use polyfs_schema::kv::{Kv, KvError, KvRead};
use polyfs_schema::request::Leadership;
use polyfs_schema::split::Split;
use polyfs_schema::time::Now;

use crate::leading::Leading;
use crate::types::{GroupApplied, GroupCommand, LogId};

/// What a group's entries do: a pure function of state and entry.
pub trait Machine: Send + Sync + 'static {
    /// Applies one command.
    ///
    /// # Errors
    /// Only if the store fails, which stops the replica. A rejected command is a response, not an error.
    fn apply(&self, kv: &mut dyn Kv, command: &GroupCommand) -> Result<GroupApplied, KvError>;

    /// [`Self::apply`] for the entry `id`, on the state after the entry `previous`. A machine may cache under these IDs.
    ///
    /// # Errors
    /// As [`Self::apply`].
    fn apply_after(
        &self,
        kv: &mut dyn Kv,
        command: &GroupCommand,
        previous: Option<LogId>,
        id: LogId,
    ) -> Result<GroupApplied, KvError> {
        let _ = (previous, id);
        self.apply(kv, command)
    }

    /// Reads what [`Self::apply`] would, from a state whose changes are discarded. Returns whether the next command may
    /// follow.
    fn dry_run(&self, kv: &mut dyn Kv, command: &GroupCommand) -> bool {
        let _ = (kv, command);
        false
    }

    /// The master's state after the entry `applied`, if this machine has it decoded.
    fn master_state_at(&self, applied: LogId) -> Option<Arc<MasterState>> {
        let _ = applied;
        None
    }

    /// Applies a split whose members are the group's; `None` when it changes nothing.
    ///
    /// # Errors
    /// As [`Self::apply`].
    fn split(&self, kv: &mut dyn Kv, split: &Split) -> Result<Option<Pieces>, KvError> {
        let _ = (kv, split);
        Ok(None)
    }

    /// Creates the leader's own state machine, if the group has one. The group has had no leader for `vacancy`.
    ///
    /// # Errors
    /// When the state can't be read.
    fn lead(
        &self,
        leadership: Leadership,
        vacancy: Duration,
        seed: u64,
        now: Now,
        state: &dyn KvRead,
    ) -> Result<Option<Box<dyn Leading>>, KvError> {
        let _ = (leadership, vacancy, seed, now, state);
        Ok(None)
    }
}
