//! Keeps a token from storing anything that gives rights on the hosts which mount its volume: set-ID programs, devices and
//! file capabilities.
//!
//! A token's requests can overtake each other between this check and the log. So a refusal depends only on the request and on
//! facts that no token can bring about: the kind of an inode, and privileges that another mount has stored.

use polyfs_schema::acl::AclKind;
use polyfs_schema::attr::{FileKind, SetAttr, has_set_id, without_set_id};
use polyfs_schema::deferred::{Change, DeferredOp, TimedChange};
use polyfs_schema::kv::{KvError, KvRead};
use polyfs_schema::op_batch::FollowUp;
use polyfs_schema::place::Ino;
use polyfs_schema::request::{LeaseKind, MetaOp, MetaQuery, RequestBody};

use super::{entry, inode, intent, record, xattr};

/// Whether a request would store privileges, widen them, or change the content of a program that has them.
#[expect(clippy::wildcard_enum_match_arm, reason = "no other request can")]
pub(super) fn are_needed(state: &dyn KvRead, body: &RequestBody) -> Result<bool, KvError> {
    match body {
        RequestBody::MetaQuery(MetaQuery::Open {
            ino,
            lease: LeaseKind::Exclusive,
            ..
        }) => is_privileged(state, *ino),
        RequestBody::MetaOp(op) => are_needed_for(state, op),
        _ => Ok(false),
    }
}

#[expect(clippy::wildcard_enum_match_arm, reason = "no other operation can")]
fn are_needed_for(state: &dyn KvRead, op: &MetaOp) -> Result<bool, KvError> {
    Ok(match op {
        MetaOp::Make { new, .. }
        | MetaOp::MakeWithUmask { new, .. }
        | MetaOp::MakeTemporary { new, .. } => new.is_privileged(),
        MetaOp::SetAttr { ino, set } => sets_privileges(state, *ino, set, &[])?,
        MetaOp::SetXattr { ino, name, .. } => {
            name == xattr::CAPABILITY
                || AclKind::of_xattr(name).is_some()
                    // An ACL can let the group execute the file, which activates a set-group-ID bit.
                    && inode::get(state, *ino)?
                        .is_some_and(|it| it.kind.is_device() || has_set_id(it.kind, it.mode))
        }
        MetaOp::Batch(batch) => match &batch.follow_up {
            Some(FollowUp::Create { new, .. }) => new.is_privileged(),
            Some(FollowUp::SetAttr(set)) => set.is_privileged(FileKind::Regular),
            None => false,
        },
        MetaOp::Deferred(DeferredOp::Apply { changes, .. }) => {
            for (index, it) in changes.iter().enumerate() {
                let is_needed = match &it.change {
                    Change::Make { new, .. } => new.is_privileged(),
                    Change::SetAttr { ino, set } => {
                        sets_privileges(state, *ino, set, &changes[..index])?
                    }
                    _ => false,
                };
                if is_needed {
                    return Ok(true);
                }
            }
            false
        }
        _ => false,
    })
}

/// `earlier` are the preceding changes of the same batch.
fn sets_privileges(
    state: &dyn KvRead,
    ino: Ino,
    set: &SetAttr,
    earlier: &[TimedChange],
) -> Result<bool, KvError> {
    if let Some(inode) = inode::get(state, ino)? {
        return Ok(set.is_privileged(inode.kind));
    }
    // Another region checks its own inodes, and only a directory has an intent before it exists.
    if !set.is_privileged(FileKind::Regular)
        || !record::descriptor(state)?.places.contains(ino.place())
        || intent::volume_of_pending(state, ino)?.is_some()
    {
        return Ok(false);
    }
    Ok(!earlier.iter().any(|it| {
        matches!(&it.change, Change::Make { ino: made, new, .. }
            if *made == ino && new.kind == FileKind::Directory)
    }))
}

/// Whether an inode is a program with set-ID bits or capabilities.
pub(super) fn is_privileged(state: &dyn KvRead, ino: Ino) -> Result<bool, KvError> {
    let Some(inode) = inode::get(state, ino)? else {
        return Ok(false);
    };
    Ok(without_set_id(inode.kind, inode.mode) != inode.mode
        || xattr::get(state, ino, xattr::CAPABILITY)?.is_some())
}

/// Removes the optional privileges from a request: a write clears set-ID bits even if root made it, and a lookup gets no lease
/// for writing a privileged program.
#[expect(clippy::wildcard_enum_match_arm, reason = "no other request has any")]
pub(super) fn strip(state: &dyn KvRead, body: &mut RequestBody) -> Result<(), KvError> {
    match body {
        RequestBody::InEra(_, body) => strip(state, body)?,
        RequestBody::MetaOp(MetaOp::TrackedContent { effects, .. }) => effects.keeps_set_id = false,
        RequestBody::MetaOp(MetaOp::Batch(batch)) => batch.effects.keeps_set_id = false,
        RequestBody::MetaOp(MetaOp::Deferred(DeferredOp::Apply { changes, .. })) => {
            for it in changes {
                if let Change::Content { effects, .. } = &mut it.change {
                    effects.keeps_set_id = false;
                }
            }
        }
        RequestBody::MetaQuery(MetaQuery::Lookup {
            dir,
            salt,
            name,
            lease,
        })
        | RequestBody::MetaOp(
            MetaOp::Make {
                dir,
                salt,
                name,
                lease,
                ..
            }
            | MetaOp::MakeWithUmask {
                dir,
                salt,
                name,
                lease,
                ..
            },
        ) if *lease == Some(LeaseKind::Exclusive) => {
            if let Some((_, found)) = entry::find(state, *dir, *salt, name)?
                && is_privileged(state, found.child)?
            {
                *lease = None;
            }
        }
        _ => {}
    }
    Ok(())
}
