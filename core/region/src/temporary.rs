//! Creates temporary files (O_TMPFILE). From then on they are orphans.

use alloc::vec::Vec;

use polyfs_schema::attr::{FileKind, NewInode};
use polyfs_schema::command::Applied;
use polyfs_schema::error::FsError;
use polyfs_schema::ids::SessionId;
use polyfs_schema::kv::{Kv, KvError};
use polyfs_schema::place::{Ino, Salt};
use polyfs_schema::request::{Answer, MetaReply, Seen};

use super::clock::EntryContext;
use super::plan::{self, Named};
use super::{inode, intent, orphan, step};

/// Creates a temporary file: an orphan that only `session` has open, so a crash of its mount frees it.
pub(super) fn create(
    state: &mut dyn Kv,
    cx: EntryContext,
    session: SessionId,
    (dir, salt): (Ino, Salt),
    new: &NewInode,
    umask: u16,
    linkable: bool,
) -> Result<Applied, KvError> {
    let answer = |result| Ok(Applied::Answer(Answer::Meta(result)));
    let (name, kind) = (&Vec::new(), new.kind);
    if kind != FileKind::Regular || !new.target.is_empty() {
        return answer(Err(FsError::Invalid));
    }
    let at = Named { dir, salt, name };
    // Whatever would delay a new entry may also change what the file inherits.
    if let Some(txn) =
        intent::blocks_step(state, cx.places, &at.insert(Seen { ino: dir, kind }), None)?
    {
        return Ok(Applied::Blocked(txn));
    }
    let (ino, steps) = match plan::create(state, cx.places, at, new, umask, None, cx.time)? {
        Ok((attr, steps)) => (attr.ino, steps),
        Err(error) => return answer(Err(error)),
    };
    for step in &steps {
        step::effect(state, cx, step)?;
    }
    let mut inode = inode::expect(state, ino)?;
    inode.nlink = 0;
    if linkable {
        inode.parent = ino;
    }
    inode::put(state, ino, &inode)?;
    orphan::put(state, ino, &alloc::vec![session])?;
    answer(Ok(MetaReply::Made {
        attr: inode.attr(ino, None),
        existed: false,
        grant: None,
    }))
}
