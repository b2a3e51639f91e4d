//! Volumes inside a metadata region.

use super::kv::{KvError, KvRead};
use super::{entry, inode};
use crate::ids::VolumeId;
use crate::place::Ino;

/// The volume of an inode; `None` if this region holds neither the inode nor a part of that directory.
///
/// # Errors
/// As [`KvError`].
pub fn volume_of(state: &dyn KvRead, ino: Ino) -> Result<Option<VolumeId>, KvError> {
    if let Some(inode) = inode::get(state, ino)? {
        return Ok(Some(inode.volume));
    }
    let places = super::descriptor(state)?.places;
    Ok(entry::fragment(state, places, ino)?.map(|fragment| fragment.volume))
}
