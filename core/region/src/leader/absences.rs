//! Demands the end of a retained session that is in another client's way (P21).
//!
//! Demands are hints for the master, and are repeated with the requests that cause them. Safety does not depend on them.

use alloc::vec::Vec;

use polyfs_schema::ids::SessionId;
use polyfs_schema::kv::{KvError, KvRead};
use polyfs_schema::place::Ino;
use polyfs_schema::request::{Header, MetaOp};
use polyfs_schema::vfs::{LockOwner, LockRange};

use super::env::Env;
use crate::{lock, slot};

/// Whether a lock operation must be retried, because only absent mounts keep it from succeeding. If so, demands their sessions.
pub(super) fn delay_operation(
    env: &Env,
    state: &dyn KvRead,
    header: &Header,
    op: &MetaOp,
) -> Result<bool, KvError> {
    let holders = if let MetaOp::SetLock {
        ino, owner, lock, ..
    } = op
    {
        conflicting(state, *ino, (header.session, *owner), *lock)?
    } else if let MetaOp::ReclaimLocks { ino, previous, .. } = op {
        let record = lock::get(state, *ino)?;
        let previous = previous.iter().copied();
        previous.filter(|it| record.is_used_by(*it)).collect()
    } else {
        return Ok(false);
    };
    // An operation that was applied under an earlier leader keeps its result (P6).
    Ok(env.demand_all(&holders) && slot::recorded(state, header.session, header.slot)?.is_none())
}

/// The sessions whose locks conflict with `wanted`. A delegation is recalled instead.
pub(super) fn conflicting(
    state: &dyn KvRead,
    ino: Ino,
    owner: (SessionId, LockOwner),
    wanted: LockRange,
) -> Result<Vec<SessionId>, KvError> {
    let record = lock::get(state, ino)?;
    let held = record.held.iter().filter(|_| record.delegated.is_none());
    let others = held.filter(|it| it.owner != owner && it.range.conflicts_with(wanted));
    Ok(others.map(|it| it.owner.0).collect())
}
