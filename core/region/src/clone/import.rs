//! Applies the steps that build a clone's tree, until the clone is closed to imports.
//!
//! A step may arrive late, also from a former master. If it were accepted, it could bring back a file that a mount has deleted.

use alloc::vec::Vec;

use polyfs_schema::acl::AclKind;
use polyfs_schema::attr::FileKind;
use polyfs_schema::clone::{EntryImage, Import, ImportSeal, InodeImage, Layout, NewDirectory};
use polyfs_schema::error::FsError;
use polyfs_schema::ids::VolumeId;
use polyfs_schema::kv::{Kv, KvError, KvRead};
use polyfs_schema::limits::{CHUNK_BYTES, FILE_BYTES_MAX};
use polyfs_schema::place::{Ino, Places};
use polyfs_schema::records::key;
use polyfs_schema::request::MetaReply;
use polyfs_schema::volume::{BORROWED_CHANGE, chunk_version};

use crate::entry::{self, Entry, Fragment};
use crate::inode::{self, Inode};
use crate::numbers;
use crate::{fences, record, runs};

/// The change number of an imported inode and of its preallocated chunks. 1 names a reserved chunk.
const FIRST_CHANGE: u64 = 2;

type Imported = Result<Result<MetaReply, FsError>, KvError>;

fn closed_imports(state: &dyn KvRead) -> Result<ImportSeal, KvError> {
    Ok(record::read(state, "import seal", &key::import_seal())?.unwrap_or_default())
}

/// Closes more volumes to imports. A delayed request reopens none.
pub(crate) fn close(state: &mut dyn Kv, new: &ImportSeal) -> Result<(), KvError> {
    let old = closed_imports(state)?;
    let open = old
        .open
        .union(&new.open)
        .copied()
        .filter(|id| old.admits(*id) && new.admits(*id));
    let merged = ImportSeal {
        last: old.last.max(new.last),
        open: open.collect(),
    };
    record::write(state, &key::import_seal(), &merged)
}

/// Applies one step. It fails with EROFS once the volume is closed to imports.
pub(crate) fn apply(
    state: &mut dyn Kv,
    places: Places,
    volume: VolumeId,
    import: &Import,
) -> Imported {
    if !closed_imports(state)?.admits(volume) {
        return Ok(Err(FsError::ReadOnly));
    }
    match import {
        Import::Directory(new) => directory(state, places, volume, new),
        Import::Entries(dir, all) => entries(state, places, volume, *dir, all),
        Import::Layout(ino, layout) => {
            match inode::get(state, *ino)?.filter(|it| it.volume == volume) {
                Some(inode) => {
                    put_with_layout(state, *ino, inode, layout).map(|()| Ok(MetaReply::Done))
                }
                None => Ok(Err(FsError::NotFound)),
            }
        }
    }
}

fn directory(state: &mut dyn Kv, places: Places, volume: VolumeId, new: &NewDirectory) -> Imported {
    let existing = entry::fragment(state, places, new.ino)?;
    if places.overlap(new.ino.bucket().places()).is_none()
        || new.image.inode.kind != FileKind::Directory
        || existing.as_ref().is_some_and(|it| it.volume != volume)
    {
        return Ok(Err(FsError::Invalid));
    }
    if places.contains(new.ino.place()) && inode::get(state, new.ino)?.is_none() {
        create(state, volume, new.ino, new.parent, &new.image)?;
    }
    let default_acl = new
        .image
        .xattrs
        .iter()
        .find(|(name, _)| name[..] == *AclKind::Default.xattr());
    let mut fragment = existing.unwrap_or_else(|| Fragment {
        volume,
        ctime: new.times.0,
        mtime: new.times.1,
        default_acl: default_acl.map(|(_, value)| value.clone()),
        ..Fragment::of(&new.image.inode)
    });
    (fragment.ctime, fragment.mtime) = new.times.max((fragment.ctime, fragment.mtime));
    entry::put_fragment(state, places, new.ino, &fragment)?;
    Ok(Ok(MetaReply::Done))
}

fn entries(
    state: &mut dyn Kv,
    places: Places,
    volume: VolumeId,
    dir: Ino,
    all: &[EntryImage],
) -> Imported {
    let Some(mut fragment) = entry::fragment(state, places, dir)?.filter(|it| it.volume == volume)
    else {
        return Ok(Err(FsError::NotFound));
    };
    let mut children = Vec::new();
    for new in all
        .iter()
        .take_while(|it| places.contains(it.cookie.place(dir)))
    {
        let key = key::entry(dir, new.cookie);
        if let Some(existing) = record::read::<Entry>(state, "entry", &key)? {
            children.push(existing.child);
            continue;
        }
        let mut child = new.child;
        if let Some(image) = &new.image {
            let Some(ino) = numbers::next(state, new.cookie.place(dir))? else {
                break;
            };
            numbers::claim(state, ino)?;
            create(state, volume, ino, dir, image)?;
            child = ino;
        }
        record::write(
            state,
            &key,
            &Entry {
                name: new.name.clone(),
                child,
                kind: new.kind,
            },
        )?;
        fragment.entries += 1;
        children.push(child);
    }
    if children.is_empty() {
        return Ok(Err(FsError::NoSpace));
    }
    entry::put_fragment(state, places, dir, &fragment)?;
    Ok(Ok(MetaReply::Reserved(children)))
}

fn create(
    state: &mut dyn Kv,
    volume: VolumeId,
    ino: Ino,
    parent: Ino,
    image: &InodeImage,
) -> Result<(), KvError> {
    let Inode { size, mapped, .. } = image.inode;
    // The origin's last chunk may hold bytes beyond the size. A pending truncation hides them, and makes a mount copy
    // that chunk before the file grows.
    let has_tail = mapped > 0 && image.inline.is_empty() && !size.is_multiple_of(CHUNK_BYTES);
    let inode = Inode {
        volume,
        parent,
        mapped: 0,
        change: FIRST_CHANGE,
        content: FIRST_CHANGE,
        fence: fences::last(state)?,
        cut: has_tail.then_some(size),
        blocks: image.blocks,
        ..image.inode.clone()
    };
    if !image.inline.is_empty() {
        crate::inline::put(state, ino, &image.inline)?;
    }
    for (name, value) in &image.xattrs {
        state.put(&key::xattr(ino, name), value)?;
    }
    put_with_layout(state, ino, inode, &image.layout)
}

fn put_with_layout(
    state: &mut dyn Kv,
    ino: Ino,
    mut inode: Inode,
    layout: &Layout,
) -> Result<(), KvError> {
    let borrowed = layout
        .bases
        .iter()
        .map(|base| (base.first, base.end, Some(base)));
    let preallocated = layout
        .preallocated
        .iter()
        .map(|(first, end)| (*first, *end, None));
    for (first, end, base) in borrowed.chain(preallocated) {
        if first >= end || end > FILE_BYTES_MAX.div_ceil(CHUNK_BYTES) {
            continue;
        }
        if let Some(base) = base {
            record::write(state, &key::base(ino, end - 1), base)?;
        }
        let version = chunk_version(inode.volume, base.map_or(FIRST_CHANGE, |_| BORROWED_CHANGE));
        let before = runs::rewrite(state, ino, first, end, |_| Some((version, false)))?;
        inode.mapped += end - first - before.iter().map(|run| run.count).sum::<u64>();
    }
    for (last, bitmap) in &layout.bitmaps {
        record::write(state, &key::blocks(ino, *last), bitmap)?;
    }
    inode::put(state, ino, &inode)
}
