//! Which volume an inode belongs to, and the rule that no link or rename crosses volumes.

use alloc::vec::Vec;

use polyfs_schema::ids::VolumeId;
use polyfs_schema::kv::{KvError, KvRead};
use polyfs_schema::place::Ino;
use polyfs_schema::request::MetaOp;
use polyfs_schema::txn::Step;

use crate::legacy::Rule;
use crate::{entry, inode, record};

/// The volume of an inode; `None` if this region holds neither the inode nor a part of that directory.
///
/// # Errors
/// If the state cannot be accessed or is corrupt.
pub fn volume_of(state: &dyn KvRead, ino: Ino) -> Result<Option<VolumeId>, KvError> {
    if let Some(inode) = inode::get(state, ino)? {
        return Ok(Some(inode.volume));
    }
    let places = record::descriptor(state)?.places;
    Ok(entry::fragment(state, places, ino)?.map(|fragment| fragment.volume))
}

/// The volume of an operation's first key.
pub(crate) fn volume_of_op(state: &dyn KvRead, op: &MetaOp) -> Result<Option<VolumeId>, KvError> {
    let footprint = op.footprint();
    let first = footprint.needs_lease.or(footprint.inodes().next());
    first.map_or(Ok(None), |ino| volume_of(state, ino))
}

/// Prepends a check of the other inode that a client names: a link's target, or a rename's destination directory.
/// The check has the key of the step that uses that inode, so both are prepared in one entry.
pub(crate) fn confine(
    state: &dyn KvRead,
    op: &MetaOp,
    steps: &mut Vec<Step>,
) -> Result<(), KvError> {
    let footprint = op.footprint();
    let (ino, entry) = match (&footprint.entries[..], &footprint.changes[..]) {
        ([from, to], _) if from.dir != to.dir => (to.dir, Some((to.salt, to.name.clone()))),
        ([_], [target]) => (*target, None),
        _ => return Ok(()),
    };
    if Rule::VolumeBoundaries.holds(state)?
        && let Some(volume) = volume_of_op(state, op)?
    {
        steps.insert(0, Step::InVolume { ino, entry, volume });
    }
    Ok(())
}
