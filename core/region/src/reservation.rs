//! The reservation of a new file's chunk 0, which a client may write before the chunk map names it (P9).
//!
//! The inode's content number records it. It ends with a claim, any content change, a takeover or the inode.

use polyfs_schema::error::FsError;
use polyfs_schema::ids::Fence;
use polyfs_schema::kv::{Kv, KvError};
use polyfs_schema::place::Ino;
use polyfs_schema::request::{Answer, CONTENT_RESERVED, MetaReply, Refusal};
use polyfs_schema::volume::reserved_run;

use super::inode::{self, Inode};
use super::{garbage, runs};
use crate::legacy::Rule;

/// Reserves chunk 0 of a regular file that this entry created.
pub(super) fn reserve(state: &mut dyn Kv, ino: Ino) -> Result<(), KvError> {
    if !Rule::Reservations.holds(state)? {
        return Ok(());
    }
    let mut inode = inode::expect(state, ino)?;
    inode.content = CONTENT_RESERVED;
    inode::put(state, ino, &inode)
}

/// Adds the reserved chunk to the chunk map, unwritten.
pub(super) fn claim(state: &mut dyn Kv, ino: Ino, fence: Fence) -> Result<Answer, KvError> {
    let Some(mut inode) = inode::get(state, ino)? else {
        return Ok(Answer::Meta(Err(FsError::NotFound)));
    };
    if fence < inode.fence {
        return Ok(Answer::Refused(Refusal::Fenced));
    }
    if inode.content != CONTENT_RESERVED {
        return Ok(Answer::Refused(Refusal::NoLease));
    }
    let version = reserved_run(inode.volume).version;
    runs::rewrite(state, ino, 0, 1, |_| Some((version, false)))?;
    (inode.mapped, inode.content) = (1, 1);
    inode::put(state, ino, &inode)?;
    Ok(Answer::Meta(Ok(MetaReply::Done)))
}

/// Turns an unclaimed reservation into garbage. The caller stores or deletes the inode.
pub(super) fn revoke(state: &mut dyn Kv, ino: Ino, inode: &mut Inode) -> Result<(), KvError> {
    if inode.content != CONTENT_RESERVED {
        return Ok(());
    }
    inode.content = 1;
    garbage::add(state, ino, &[reserved_run(inode.volume)])
}
