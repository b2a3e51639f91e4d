//! Answers calls on an owned inode: its attributes, and the content of a new file that is written once, up to one chunk.

use alloc::vec::Vec;

use bytes::Bytes;
use polyfs_schema::acl::{Acl, AclKind};
use polyfs_schema::attr::{FileKind, MODE_SGID, MODE_SUID, SetAttr};
use polyfs_schema::deferred::Change;
use polyfs_schema::error::FsError;
use polyfs_schema::limits::CHUNK_BYTES;
use polyfs_schema::place::Ino;
use polyfs_schema::vfs::{Call, Handle, Reply};

use super::state::{Deferral, Miss};
use super::{names, ownership};
use crate::content::state::context::ContentContext;
use crate::content::state::deferred_files;
use crate::content::write_back::inline;
use crate::port::CallId;

#[expect(
    clippy::wildcard_enum_match_arm,
    reason = "all other calls take the ordinary path"
)]
pub(super) fn answer(
    layer: &mut Deferral,
    cx: &mut ContentContext<'_>,
    id: CallId,
    ino: Ino,
    call: &Call,
) -> Result<Reply, Miss> {
    if let Call::SetAttr {
        set, size: None, ..
    } = call
    {
        request_lease(layer, cx, id, ino)?;
        return set_attr(layer, cx, ino, set.clone());
    }
    let inode = layer.inodes.get(ino).ok_or(Miss::Ordinary)?;
    let (kind, mode, is_new) = (inode.attr.kind, inode.attr.mode, inode.is_new);
    let content = layer.inodes.content(ino).ok_or(Miss::Ordinary);
    let absent_acl = |name: &[u8]| {
        AclKind::of_xattr(name).filter(|acl| mode & acl.flag() == 0 && kind != FileKind::Symlink)
    };
    match call {
        Call::GetAttr { .. } => Ok(Reply::Attr(inode.attr.clone())),
        Call::Revalidate { .. } if is_new => Ok(Reply::Attr(inode.attr.clone())),
        Call::ReadLink { .. } if kind == FileKind::Symlink => {
            Ok(Reply::Data(Bytes::copy_from_slice(content?)))
        }
        Call::Open { flags, .. }
            if kind == FileKind::Regular && !flags.write && !flags.truncate =>
        {
            content?;
            Ok(Reply::Opened(deferred_files::open(cx, ino, *flags)))
        }
        Call::Read {
            handle,
            offset,
            size,
            ..
        } => {
            deferred_files::flags(cx.files, ino, *handle)
                .filter(|it| it.read || it.write)
                .ok_or(Miss::Ordinary)?;
            let rest = content?
                .get(usize::try_from(*offset).unwrap_or(usize::MAX)..)
                .unwrap_or_default();
            Ok(Reply::Data(Bytes::copy_from_slice(
                &rest[..rest.len().min(*size as usize)],
            )))
        }
        Call::Write {
            handle,
            offset,
            data,
            mapped: false,
            ..
        } => append(layer, cx, (ino, *handle), *offset, data),
        Call::ListXattr { .. } if is_new => Ok(Reply::Names(Vec::new())),
        Call::GetXattr { name, .. } if is_new || absent_acl(name).is_some() => {
            Err(Miss::Error(FsError::NoData))
        }
        // cp -a sets the permissions as an ACL without named entries.
        Call::SetXattr { name, value, .. } if absent_acl(name) == Some(AclKind::Access) => {
            let acl = Acl::parse(value)
                .filter(|acl| !acl.is_extended())
                .ok_or(Miss::Ordinary)?;
            let mode = Some((mode & 0o7000) | acl.permissions());
            set_attr(
                layer,
                cx,
                ino,
                SetAttr {
                    mode,
                    ..SetAttr::default()
                },
            )
            .map(|_| Reply::Done)
        }
        Call::RemoveXattr { name, .. } => match absent_acl(name) {
            Some(AclKind::Access) => {
                set_attr(layer, cx, ino, SetAttr::default()).map(|_| Reply::Done)
            }
            Some(AclKind::Default) => Ok(Reply::Done),
            None if is_new && kind != FileKind::Symlink => Err(Miss::Error(FsError::NoData)),
            None => Err(Miss::Ordinary),
        },
        _ => Err(Miss::Ordinary),
    }
}

/// Waits for the lease under which a closed inode's attributes can change, so that `chown -R` shares its commits.
fn request_lease(
    layer: &mut Deferral,
    cx: &mut ContentContext<'_>,
    id: CallId,
    ino: Ino,
) -> Result<(), Miss> {
    if layer.leases.covers(ino) || cx.files.is_open(cx.tasks, ino) {
        return Ok(());
    }
    layer.check_space(cx)?;
    match cx.metadata.views.attr(ino, cx.env.now.mono) {
        Some(attr) if attr.kind == FileKind::Directory => {
            ownership::lease(layer, cx, id, ino).map(drop)
        }
        Some(_) | None => names::cover(layer, cx, id, ino),
    }
}

fn set_attr(
    layer: &mut Deferral,
    cx: &mut ContentContext<'_>,
    ino: Ino,
    set: SetAttr,
) -> Result<Reply, Miss> {
    layer.check_space(cx)?;
    ownership::seal(layer, cx, ino);
    let time = layer.stamp(cx);
    let inode = ownership::own(layer, cx, ino)?;
    // The leader refuses it from a token, which would discard the queue.
    if set.is_privileged(inode.attr.kind) {
        return Err(Miss::Ordinary);
    }
    inode.set_attr(&set, time);
    let attr = inode.attr.clone();
    layer.queue.limit_mtime(ino, attr.mtime);
    ownership::enqueue(layer, cx, time, Change::SetAttr { ino, set });
    Ok(Reply::Attr(attr))
}

fn append(
    layer: &mut Deferral,
    cx: &mut ContentContext<'_>,
    (ino, handle): (Ino, Handle),
    offset: Option<u64>,
    data: &Bytes,
) -> Result<Reply, Miss> {
    let attr = &layer
        .inodes
        .get(ino)
        .filter(|inode| inode.is_writable)
        .ok_or(Miss::Ordinary)?
        .attr;
    let is_plain = deferred_files::flags(cx.files, ino, handle)
        .is_some_and(|it| it.write && !it.sync && !it.direct)
        && attr.mode & (MODE_SUID | MODE_SGID) == 0
        && offset.is_none_or(|offset| offset == attr.size)
        && (1..=CHUNK_BYTES - attr.size).contains(&(data.len() as u64));
    if !is_plain {
        return Err(Miss::Ordinary);
    }
    let inline_max = inline::bytes_max(cx, attr, 0);
    layer.check_space(cx)?;
    let time = layer.stamp(cx);
    layer
        .inodes
        .append(ino, data, (time, cx.env.now.mono), inline_max);
    cx.metadata.views.invalidate_kernel_attr(ino);
    deferred_files::set_unsaved(cx.files, ino, true);
    Ok(Reply::Written(
        u32::try_from(data.len()).expect("at most one chunk"),
    ))
}
