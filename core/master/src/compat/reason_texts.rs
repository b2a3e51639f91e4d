//! The released functions that take or return reasons as texts.

use alloc::string::String;
use alloc::vec::Vec;

use polyfs_schema::ids::NodeId;
use polyfs_schema::messages::RefusalReason;
use polyfs_schema::status::{ClusterStatus, Verdict};
use polyfs_schema::time::Instant;

use crate::controller::Controller;
use crate::entry::Entry;
use crate::operator::Order;
use crate::shards::{Holders, ShardLedger};
use crate::state::MasterState;
use crate::status::may_be_last_holder;

/// [`may_be_last_holder`], with the reasons in the status.
#[must_use]
pub fn may_hold_last_replica(status: &ClusterStatus, node: NodeId) -> bool {
    may_be_last_holder(status, &status.reasons(), node)
}

impl Controller {
    /// [`Self::check_command`] with released texts.
    ///
    /// # Errors
    /// The released text of the refusal.
    #[deprecated(note = "use `check_command`")]
    pub fn judge(
        &self,
        now: Instant,
        state: &MasterState,
        order: &Order,
    ) -> Result<(Entry, Vec<String>), String> {
        match self.check_command(now, state, order) {
            Ok((entry, warnings)) => Ok((
                entry,
                warnings.iter().map(RefusalReason::released_text).collect(),
            )),
            Err(refusal) => Err(refusal.released_text()),
        }
    }
}

impl ShardLedger {
    /// [`Self::health_reasons`] with released texts.
    #[deprecated(note = "use `health_reasons`")]
    #[must_use]
    pub fn problems(
        &self,
        now: Instant,
        state: &MasterState,
        holders: &Holders,
    ) -> Vec<(Verdict, String)> {
        let reasons = self.health_reasons(now, state, holders).into_iter();
        reasons
            .map(|(verdict, reason)| (verdict, reason.released_text()))
            .collect()
    }

    /// [`Self::removal_risks`] with released texts.
    #[deprecated(note = "use `removal_risks`")]
    #[must_use]
    pub fn lost_by_removal(
        &self,
        now: Instant,
        state: &MasterState,
        holders: &Holders,
        node: NodeId,
    ) -> Vec<String> {
        let risks = self.removal_risks(now, state, holders, node);
        risks.iter().map(RefusalReason::released_text).collect()
    }

    /// [`Self::drain_risk`] as released text.
    #[deprecated(note = "use `drain_risk`")]
    #[must_use]
    pub fn drain_warning(
        &self,
        state: &MasterState,
        holders: &Holders,
        node: NodeId,
    ) -> Option<String> {
        Some(self.drain_risk(state, holders, node)?.released_text())
    }
}
