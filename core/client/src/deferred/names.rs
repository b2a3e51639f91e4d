//! Answers calls on directory entries. Each function checks everything before it changes anything.

use alloc::vec::Vec;

use bytes::Bytes;
use polyfs_schema::attr::{Attr, FileKind, Name, NewInode};
use polyfs_schema::deferred::Change;
use polyfs_schema::error::FsError;
use polyfs_schema::limits::{LINKS_MAX, SYMLINK_BYTES_MAX};
use polyfs_schema::place::{Ino, Salt};
use polyfs_schema::request::{MetaQuery, RequestBody, Seen};
use polyfs_schema::time::Timestamp;
use polyfs_schema::vfs::{RenameMode, Reply};

use super::inodes::Inode;
use super::leases::LeasedDir;
use super::ownership;
use super::state::{Deferral, Miss};
use crate::content::state::context::ContentContext;
use crate::content::state::deferred_files;
use crate::port::CallId;
use crate::requests::pending::Owner;
use crate::requests::send;

/// A directory and a name in it.
pub(super) type Path<'a> = (Ino, &'a Name);

fn is_valid(name: &[u8]) -> bool {
    !matches!(name, b"" | b"." | b"..") && !name.contains(&b'/') && !name.contains(&0)
}

/// An entry, if a lease or a view covers it; `Some(None)` if the name does not exist.
pub(super) fn known(
    layer: &Deferral,
    cx: &ContentContext<'_>,
    (dir, name): Path<'_>,
) -> Option<Option<Seen>> {
    let leased = layer.leases.dir(dir).and_then(|dir| dir.name(name));
    leased.or_else(|| cx.metadata.views.name(dir, name, cx.env.now.mono))
}

pub(super) fn lookup(
    layer: &Deferral,
    cx: &ContentContext<'_>,
    path: Path<'_>,
) -> Result<Reply, Miss> {
    match known(layer, cx, path).filter(|_| is_valid(path.1)) {
        Some(Some(seen)) => layer
            .attr(seen.ino)
            .cloned()
            .map(Reply::Attr)
            .ok_or(Miss::Ordinary),
        Some(None) if layer.leases.dir(path.0).is_some() => Err(Miss::Error(FsError::NotFound)),
        Some(None) | None => Err(Miss::Ordinary),
    }
}

/// Prepares a change of an entry. Returns the directory's attributes and the entry's target.
fn resolve(
    layer: &mut Deferral,
    cx: &mut ContentContext<'_>,
    id: CallId,
    (dir, name): Path<'_>,
) -> Result<(Attr, Option<Seen>), Miss> {
    if !is_valid(name) {
        return Err(Miss::Ordinary);
    }
    layer.check_space(cx)?;
    let attr = ownership::lease(layer, cx, id, dir)?;
    if let Some(seen) = known(layer, cx, (dir, name)) {
        return Ok((attr, seen));
    }
    let leased = layer.leases.dir_mut(dir).ok_or(Miss::Ordinary)?;
    if leased.lookups.insert(name.clone()) {
        let query = MetaQuery::Lookup {
            dir,
            salt: attr.salt,
            name: name.clone(),
            lease: None,
        };
        let owner = Owner::Deferred(leased.lease.grant);
        send::submit(
            &mut cx.request_context(),
            owner,
            RequestBody::MetaQuery(query),
            Bytes::new(),
        );
    }
    Err(Miss::Retry)
}

/// Ensures that a lease covers a file, which lives in the bucket of the directory that it was created in.
pub(super) fn cover(
    layer: &mut Deferral,
    cx: &mut ContentContext<'_>,
    id: CallId,
    ino: Ino,
) -> Result<(), Miss> {
    if layer.leases.covers(ino) {
        return Ok(());
    }
    let attr = cx.metadata.views.attr(ino, cx.env.now.mono);
    let home = attr
        .map(|attr| attr.parent)
        .filter(|dir| dir.bucket() == ino.bucket());
    ownership::lease(layer, cx, id, home.ok_or(Miss::Ordinary)?).map(drop)
}

/// Changes an entry from `old` to `new`.
fn set_entry(
    layer: &mut Deferral,
    cx: &mut ContentContext<'_>,
    (dir, name): Path<'_>,
    [old, new]: [Option<Seen>; 2],
    time: Timestamp,
) {
    cx.metadata.hints.note_name(dir, name, new);
    if let Some(leased) = layer.leases.dir_mut(dir) {
        leased.set_name(name, new);
    }
    if let Some(Inode { attr, .. }) = layer.inodes.get_mut(dir) {
        attr.size = (attr.size + u64::from(new.is_some())).saturating_sub(u64::from(old.is_some()));
        (attr.mtime, attr.ctime) = (time, attr.ctime.max(time).capped_at(time));
    }
}

/// Changes an inode's link count and ctime. An inode without links is disowned, since the region may free it.
fn add_links(
    layer: &mut Deferral,
    cx: &mut ContentContext<'_>,
    ino: Ino,
    delta: i32,
    time: Timestamp,
) {
    ownership::seal(layer, cx, ino);
    if let Some(inode) = layer.inodes.get_mut(ino) {
        inode.attr.nlink = inode.attr.nlink.saturating_add_signed(delta);
        inode.touch(time);
        if inode.attr.nlink == 0 {
            ownership::disown(layer, cx, ino);
        }
    }
}

pub(super) fn make(
    layer: &mut Deferral,
    cx: &mut ContentContext<'_>,
    id: CallId,
    (dir, name): Path<'_>,
    new: &NewInode,
) -> Result<Attr, Miss> {
    let (context, kind) = (cx.env.context(id), new.kind);
    let is_dir = kind == FileKind::Directory;
    let may_be_refused = new.is_privileged() || new.target.len() > SYMLINK_BYTES_MAX;
    if context.temporary || may_be_refused {
        return Err(Miss::Ordinary);
    }
    let (parent, None) = resolve(layer, cx, id, (dir, name))? else {
        return Err(Miss::Error(FsError::Exists));
    };
    let (ino, new_salt) = if is_dir {
        let spare = ownership::take_spare(layer, cx, dir)?;
        let leased = LeasedDir::new(spare, Some(Vec::new()), cx.env.now.mono);
        layer.leases.held.insert(spare.dir.bucket(), leased);
        (spare.dir, Salt(cx.env.rng.next()))
    } else {
        let leased = layer
            .leases
            .dir_mut(dir)
            .filter(|it| it.next < it.lease.end)
            .ok_or(Miss::Ordinary)?;
        leased.next += 1;
        (
            leased.lease.ino(parent.salt, name, leased.next - 1),
            Salt::default(),
        )
    };
    let mut new = new.clone();
    if kind != FileKind::Symlink {
        new.mode &= !(context.umask & 0o777);
    }
    let time = layer.stamp(cx);
    let inode = Inode::new((ino, new_salt), &new, &parent, time);
    let attr = inode.attr.clone();
    cx.metadata.hints.learn(&attr);
    layer.inodes.insert(inode);
    if is_dir {
        add_links(layer, cx, dir, 1, time);
    }
    set_entry(
        layer,
        cx,
        (dir, name),
        [None, Some(Seen { ino, kind })],
        time,
    );
    let (salt, name) = (parent.salt, name.clone());
    ownership::enqueue(
        layer,
        cx,
        time,
        Change::Make {
            dir,
            salt,
            name,
            new,
            ino,
            new_salt,
        },
    );
    Ok(attr)
}

/// unlink(2) or rmdir(2), if the entry's target `is_expected`.
pub(super) fn remove(
    layer: &mut Deferral,
    cx: &mut ContentContext<'_>,
    id: CallId,
    (dir, name): Path<'_>,
    is_expected: impl Fn(Seen) -> bool,
) -> Result<Reply, Miss> {
    let (parent, Some(victim)) = resolve(layer, cx, id, (dir, name))? else {
        return Err(Miss::Error(FsError::NotFound));
    };
    let is_dir = victim.kind == FileKind::Directory;
    if !is_expected(victim) {
        return Err(Miss::Ordinary);
    }
    if is_dir && ownership::lease(layer, cx, id, victim.ino)?.size > 0 {
        return Err(Miss::Error(FsError::NotEmpty));
    }
    cover(layer, cx, id, victim.ino)?;
    let time = layer.stamp(cx);
    if is_dir {
        ownership::disown(layer, cx, victim.ino);
    }
    add_links(layer, cx, if is_dir { dir } else { victim.ino }, -1, time);
    set_entry(layer, cx, (dir, name), [Some(victim), None], time);
    let (salt, name) = (parent.salt, name.clone());
    ownership::enqueue(
        layer,
        cx,
        time,
        Change::Remove {
            dir,
            salt,
            name,
            victim,
        },
    );
    Ok(Reply::Done)
}

pub(super) fn rename(
    layer: &mut Deferral,
    cx: &mut ContentContext<'_>,
    id: CallId,
    [from, to]: [Path<'_>; 2],
    mode: RenameMode,
) -> Result<Reply, Miss> {
    let (parent, Some(source)) = resolve(layer, cx, id, from)? else {
        return Err(Miss::Ordinary);
    };
    let (to_parent, target) = resolve(layer, cx, id, to)?;
    if mode == RenameMode::NoReplace && target.is_some() {
        return Err(Miss::Error(FsError::Exists));
    }
    let is_dir = source.kind == FileKind::Directory;
    let is_unusual = parent.volume != to_parent.volume
        || (is_dir && from.0 != to.0)
        || target
            .is_some_and(|it| is_dir || it.kind == FileKind::Directory || it.ino == source.ino);
    if is_unusual || deferred_files::needs_barrier(cx.files, source.ino) {
        return Err(Miss::Ordinary);
    }
    if is_dir {
        ownership::lease(layer, cx, id, source.ino)?;
    }
    for seen in target.into_iter().chain([source]) {
        cover(layer, cx, id, seen.ino)?;
    }
    let time = layer.stamp(cx);
    add_links(layer, cx, source.ino, 0, time);
    if let Some(target) = target {
        add_links(layer, cx, target.ino, -1, time);
    }
    set_entry(layer, cx, from, [Some(source), None], time);
    set_entry(layer, cx, to, [target, Some(source)], time);
    let change = Change::Rename {
        dir: from.0,
        salt: parent.salt,
        name: from.1.clone(),
        source,
        to_dir: to.0,
        to_salt: to_parent.salt,
        to_name: to.1.clone(),
        target,
    };
    ownership::enqueue(layer, cx, time, change);
    Ok(Reply::Done)
}

pub(super) fn link(
    layer: &mut Deferral,
    cx: &mut ContentContext<'_>,
    id: CallId,
    ino: Ino,
    (dir, name): Path<'_>,
) -> Result<Reply, Miss> {
    let (parent, None) = resolve(layer, cx, id, (dir, name))? else {
        return Err(Miss::Ordinary);
    };
    cover(layer, cx, id, ino)?;
    let Attr {
        kind,
        nlink,
        volume,
        ..
    } = ownership::own(layer, cx, ino)?.attr;
    let is_refused = kind == FileKind::Directory || nlink >= LINKS_MAX || volume != parent.volume;
    if is_refused || deferred_files::needs_barrier(cx.files, ino) {
        return Err(Miss::Ordinary);
    }
    let (time, target) = (layer.stamp(cx), Seen { ino, kind });
    add_links(layer, cx, ino, 1, time);
    set_entry(layer, cx, (dir, name), [None, Some(target)], time);
    let (salt, name) = (parent.salt, name.clone());
    ownership::enqueue(
        layer,
        cx,
        time,
        Change::Link {
            dir,
            salt,
            name,
            target,
        },
    );
    Ok(Reply::Attr(layer.attr(ino).expect("it has a link").clone()))
}
