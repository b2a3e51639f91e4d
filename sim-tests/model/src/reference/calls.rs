//! Classifies calls by their arguments and outcomes.

use polyfs_schema::error::FsError;
use polyfs_schema::place::Ino;
use polyfs_schema::vfs::{Call, Outcome, Reply};

/// Whether both errors apply to a call. Moving a directory below itself is wrong in two ways if it cannot replace the
/// target either, or if the destination is gone. Linux returns EINVAL before ENOTDIR and ENOTEMPTY, and ENOENT before
/// EINVAL, using the kernel's own cache. Only races reach a region, and for those either error is correct.
pub(super) fn either(call: &Call, expected: FsError, found: FsError) -> bool {
    matches!(call, Call::Rename { .. })
        && expected == FsError::Invalid
        && matches!(
            found,
            FsError::NotDirectory | FsError::NotEmpty | FsError::NotFound
        )
}

/// The inode number that a call allocated, according to its reply.
pub(super) fn drawn_number(outcome: &Outcome) -> Option<Ino> {
    match outcome {
        Ok(Reply::Attr(attr) | Reply::Created(attr, _)) => Some(attr.ino),
        _ => None,
    }
}

/// The inode that a call addresses, if there is exactly one.
pub(crate) fn subject(call: &Call) -> Option<Ino> {
    match call {
        Call::GetAttr { ino }
        | Call::Revalidate { ino, .. }
        | Call::SetAttr { ino, .. }
        | Call::ReadLink { ino }
        | Call::Link { ino, .. }
        | Call::Open { ino, .. }
        | Call::Read { ino, .. }
        | Call::Write { ino, .. }
        | Call::Sync { ino, .. }
        | Call::Flush { ino, .. }
        | Call::OpenDir { ino }
        | Call::ReadDir { ino, .. }
        | Call::GetXattr { ino, .. }
        | Call::ListXattr { ino }
        | Call::SetXattr { ino, .. }
        | Call::RemoveXattr { ino, .. }
        | Call::TestLock { ino, .. }
        | Call::SetLock { ino, .. }
        | Call::Unlock { ino, .. }
        | Call::Allocate { ino, .. }
        | Call::Seek { ino, .. }
        | Call::Release { ino, .. } => Some(*ino),
        Call::Lookup { dir, .. }
        | Call::Make { dir, .. }
        | Call::Unlink { dir, .. }
        | Call::RemoveDir { dir, .. }
        | Call::Rename { dir, .. }
        | Call::Create { dir, .. } => Some(*dir),
        Call::ReleaseDir { .. } | Call::StatFs => None,
    }
}
