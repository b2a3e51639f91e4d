//! Gives a busy writer a minimum turn with its lease. It would otherwise pass the lease on after each write.
//!
//! A postponed recall is handled as if the network had delayed it, so no rule of the protocol depends on this.

use core::time::Duration;

use polyfs_schema::ids::NodeId;
use polyfs_schema::place::Ino;
use polyfs_schema::request::{LeaseKind, Recall, RecallKind};

use super::lease_state::Turn;
use crate::content::calls::queued::ContentCall;
use crate::content::state::cache::ContentCache;
use crate::content::state::file::FileState;
use crate::env::Env;
use crate::timers::Wake;

/// Counted from the grant. It is less than passing the lease takes on a LAN.
const MINIMUM_TURN: Duration = Duration::from_millis(4);

/// The holder is about to return or downgrade its lease.
pub(super) fn on_ended(file: &mut FileState) {
    let is_write = |call: &ContentCall| matches!(call, ContentCall::Write { .. });
    file.lease.turn = match file.queue.iter().any(is_write) {
        true => Turn::Minimum,
        false => Turn::UntilRecalled,
    };
}

/// Keeps the recall for [`take_postponed`] if it comes before the end of a minimum turn. Returns whether it did.
pub(crate) fn postpone(
    files: &mut ContentCache,
    env: &mut Env,
    node: NodeId,
    recall: &Recall,
) -> bool {
    if matches!(recall.want, RecallKind::Share | RecallKind::Release)
        && let Some(lease) = files.by_ino.get_mut(&recall.ino).map(|it| &mut it.lease)
        && matches!(lease.turn, Turn::Minimum)
        && let Some(held) = lease.held.filter(|it| it.kind == LeaseKind::Exclusive)
        && env.now.mono < held.since + MINIMUM_TURN
    {
        lease.turn = Turn::Ending(node, recall.clone());
        (env.timers).set(held.since + MINIMUM_TURN, Wake::Turn(recall.ino));
        return true;
    }
    false
}

/// The recall that has waited for the end of the turn, unless the lease was returned meanwhile.
pub(crate) fn take_postponed(files: &mut ContentCache, ino: Ino) -> Option<(NodeId, Recall)> {
    match core::mem::take(&mut files.by_ino.get_mut(&ino)?.lease.turn) {
        Turn::Ending(node, recall) => Some((node, recall)),
        Turn::UntilRecalled | Turn::Minimum => None,
    }
}
