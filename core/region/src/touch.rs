//! Which inodes' views a change concerns: those of which stat, or a look into a directory, shows something else after it
//! (P8).
//!
//! Owns that list, for operations and for steps. Who has such a view, and that they must forget it first, is the leader's
//! business; that an entry changes no other inode than its leader had in mind is checked when it is applied.

use alloc::vec::Vec;

use polyfs_schema::footprint::StepKey;
use polyfs_schema::kv::{KvError, KvRead};
use polyfs_schema::place::Ino;
use polyfs_schema::request::MetaOp;
use polyfs_schema::txn::Step;

use super::entry;

/// The inodes that an operation changes, by what the region holds now. For one on names that is a guess, since the name
/// may be another inode's when the operation is applied.
///
/// # Errors
/// As [`KvError`].
pub(super) fn by_op(state: &dyn KvRead, op: &MetaOp) -> Result<Vec<Ino>, KvError> {
    let footprint = op.footprint();
    let mut inos: Vec<Ino> = footprint.recalls().collect();
    for at in footprint.entries.iter().filter(|_| footprint.unlinks) {
        let found = entry::find(state, at.dir, at.salt, at.name)?;
        inos.extend(found.map(|(_, entry)| entry.child));
    }
    inos.sort_unstable();
    inos.dedup();
    Ok(inos)
}

/// The inodes that steps change; of those they make nobody knows yet.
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

/// Those of the inodes that steps change whose views nobody has seen to.
pub(super) fn seen(steps: &[Step], unseen: &[Ino]) -> Vec<Ino> {
    let mut inos = by_steps(steps);
    inos.retain(|ino| !unseen.contains(ino));
    inos
}
