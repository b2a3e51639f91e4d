//! Determines the inodes whose views a change invalidates: those whose attributes or entries differ afterwards (P8).
//!
//! The leader recalls those views first. Apply then checks that the entry changes no inode that the leader did not expect.

use alloc::vec::Vec;

use polyfs_schema::footprint::StepKey;
use polyfs_schema::kv::{KvError, KvRead};
use polyfs_schema::place::Ino;
use polyfs_schema::request::MetaOp;
use polyfs_schema::txn::Step;

use super::entry;

/// The inodes that an operation changes, given the current state. For a namespace operation this is a guess, because a name
/// may refer to another inode by the time it is applied.
///
/// # Errors
/// If the state cannot be accessed or is corrupt.
pub(super) fn by_op(state: &dyn KvRead, op: &MetaOp) -> Result<Vec<Ino>, KvError> {
    let mut inos: Vec<Ino> = op.footprint().recalls().collect();
    inos.extend(victim(state, op)?);
    inos.sort_unstable();
    inos.dedup();
    Ok(inos)
}

/// The inode whose name an unlink or rmdir removes, given the current state.
pub(super) fn victim(state: &dyn KvRead, op: &MetaOp) -> Result<Option<Ino>, KvError> {
    let footprint = op.footprint();
    let Some(at) = footprint.entries.first().filter(|_| footprint.unlinks) else {
        return Ok(None);
    };
    let found = entry::find(state, at.dir, at.salt, at.name)?;
    Ok(found.map(|(_, entry)| entry.child))
}

/// The inodes that steps change, except new ones, of which no client has a view.
pub(super) fn by_steps(steps: &[Step]) -> Vec<Ino> {
    let mut inos: Vec<Ino> = steps
        .iter()
        .filter(|step| !matches!(step, Step::Refuse { .. } | Step::InVolume { .. }))
        .map(Step::key)
        .filter(|key| !matches!(key, StepKey::NewInode(_) | StepKey::NewXattrs(_)))
        .filter_map(StepKey::ino)
        .collect();
    inos.sort_unstable();
    inos.dedup();
    inos
}

/// The inodes that steps change and whose views were not `recalled`.
pub(super) fn unrecalled(steps: &[Step], recalled: &[Ino]) -> Vec<Ino> {
    let mut inos = by_steps(steps);
    inos.retain(|ino| !recalled.contains(ino));
    inos
}
