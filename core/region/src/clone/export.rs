//! Responds to the queries of clones, in bounded pages.

use alloc::boxed::Box;
use alloc::vec::Vec;
use core::ops::Range;

use polyfs_schema::attr::FileKind;
use polyfs_schema::clone::{
    Base, CloneQuery, CloneReply, EntryImage, InodeImage, Layout, Listing, Origin,
};
use polyfs_schema::codec;
use polyfs_schema::kv::{KvError, KvRead};
use polyfs_schema::limits::CHUNK_BYTES;
use polyfs_schema::place::{Cookie, Ino, Places};
use polyfs_schema::records::key::{self, Kind};
use polyfs_schema::records::{BlockRun, Blocks};
use polyfs_schema::request::{MetaReply, Run};
use polyfs_schema::snapshot::VolumeEra;
use polyfs_schema::stored::Stored as _;

use super::bases;
use crate::snapshot::old_records::SnapshotView;
use crate::{entry, inline, inode, runs, xattr};

/// The most entries in a page, which becomes one log entry.
const ENTRIES_MAX: usize = 256;
/// A page ends with the entry that takes it past this size.
const PAGE_BYTES: usize = 64 << 10;
/// The most runs, bases and bitmaps in a page, each.
const RUNS_MAX: usize = 512;

/// The reply to a query whose place is in `places`; `None` if its subject does not exist.
pub(crate) fn respond(
    state: &dyn KvRead,
    places: Places,
    query: &CloneQuery,
) -> Result<Option<MetaReply>, KvError> {
    let reply = match *query {
        CloneQuery::Bases { ino, from } => {
            let page = bases::list(state, ino, from, RUNS_MAX)?;
            let is_last = page.len() < RUNS_MAX;
            Some(CloneReply::Bases(page, is_last))
        }
        CloneQuery::Borrows {
            volume,
            borrower,
            snapshot,
            chunk,
        } => {
            let find = |state: &dyn KvRead| {
                bases::current_origin(state, volume, borrower.ino, chunk.number)
            };
            let origin = match borrower.at {
                Some(era) => find(&SnapshotView::new(state, VolumeEra { volume, era }))?,
                None => find(state)?,
            };
            let matches =
                origin.is_some_and(|it| it.snapshot == snapshot && it.chunk(chunk.number) == chunk);
            return Ok(matches.then_some(MetaReply::Done));
        }
        CloneQuery::Directory {
            snapshot,
            dir,
            from,
        } => listing(state, places, snapshot, dir, from)?.map(CloneReply::Directory),
        CloneQuery::Inode {
            snapshot,
            ino,
            from,
        } => image(state, snapshot, ino, from)?.map(CloneReply::Inode),
    };
    Ok(reply.map(MetaReply::Clone))
}

fn listing(
    state: &dyn KvRead,
    places: Places,
    snapshot: VolumeEra,
    dir: Ino,
    from: Cookie,
) -> Result<Option<Listing>, KvError> {
    let Some(fragment) = entry::fragment(state, places, dir)? else {
        return Ok(None);
    };
    let mut page = Listing {
        image: if from == Cookie::START {
            image(state, snapshot, dir, 0)?
        } else {
            None
        },
        times: (fragment.ctime, fragment.mtime),
        entries: Vec::new(),
        next: (places.end < dir.bucket().places().end)
            .then(|| Cookie(u64::from(places.end & 0xff) << 55)),
    };
    let (after, mut bytes) = (Cookie(from.0.saturating_sub(1)), 0);
    for (cookie, entry::Entry { name, child, kind }) in
        entry::list(state, places, dir, after, ENTRIES_MAX + 1)?
    {
        if page.entries.len() == ENTRIES_MAX || bytes > PAGE_BYTES {
            page.next = Some(cookie);
            break;
        }
        let is_local_file = kind != FileKind::Directory && places.contains(child.place());
        let image = if is_local_file {
            image(state, snapshot, child, 0)?
        } else {
            None
        };
        let image = image.filter(|it| it.inode.nlink == 1);
        let entry = EntryImage {
            cookie,
            name,
            kind,
            child,
            image,
        };
        bytes += codec::encode(&entry).len();
        page.entries.push(entry);
    }
    Ok(Some(page))
}

fn image(
    state: &dyn KvRead,
    snapshot: VolumeEra,
    ino: Ino,
    from: u64,
) -> Result<Option<Box<InodeImage>>, KvError> {
    let Some(mut inode) = inode::get(state, ino)? else {
        return Ok(None);
    };
    let blocks = core::mem::take(&mut inode.blocks);
    let inline = inline::get(state, ino)?.unwrap_or_default();
    let mut xattrs = Vec::new();
    for name in xattr::names(state, ino)? {
        xattrs.extend(xattr::get(state, ino, &name)?.map(|value| (name, value)));
    }
    let mut layout = Layout::default();
    if let Blocks::Sparse(_) = blocks {
        add_bitmaps(state, ino, from, &mut layout)?;
    }
    if inode.mapped > 0 {
        // Inline data takes precedence over chunk 0.
        let content = u64::from(!inline.is_empty())..inode.size.div_ceil(CHUNK_BYTES);
        add_runs(state, (snapshot, ino), from, &content, &mut layout)?;
    }
    Ok(Some(Box::new(InodeImage {
        inode,
        blocks,
        inline: inline.into(),
        xattrs,
        layout,
    })))
}

fn add_bitmaps(
    state: &dyn KvRead,
    ino: Ino,
    from: u64,
    layout: &mut Layout,
) -> Result<(), KvError> {
    let (_, end) = key::prefix(&key::of_inode(Kind::Blocks, ino));
    for (key, value) in state.scan(&key::blocks(ino, from), &end, RUNS_MAX)? {
        let bitmap = BlockRun::from_stored(&value)?;
        layout
            .bitmaps
            .extend(key::number(&key, 1).map(|last| (last, bitmap)));
    }
    layout.next = layout.bitmaps.get(RUNS_MAX - 1).map(|(last, _)| last + 1);
    Ok(())
}

/// Chunks that the source itself borrows keep their origin, so a read never follows a chain of clones.
fn add_runs(
    state: &dyn KvRead,
    (snapshot, ino): (VolumeEra, Ino),
    from: u64,
    content: &Range<u64>,
    layout: &mut Layout,
) -> Result<(), KvError> {
    let map = runs::list(state, ino, from, u64::MAX, RUNS_MAX)?;
    let inherited = match map.iter().any(Run::is_borrowed) {
        true => bases::list(state, ino, from, RUNS_MAX)?,
        false => Vec::new(),
    };
    let ends = [
        layout.next,
        map.get(RUNS_MAX - 1).map(|run| run.first + run.count),
        inherited.get(RUNS_MAX - 1).map(|base| base.end),
    ];
    layout.next = ends.into_iter().flatten().min();
    for run in map {
        let (low, high) = (
            run.first.max(from),
            (run.first + run.count).min(layout.next.unwrap_or(u64::MAX)),
        );
        layout
            .preallocated
            .extend([(low, high.min(content.start)), (low.max(content.end), high)]);
        let (first, end) = (low.max(content.start), high.min(content.end));
        if run.is_borrowed() {
            let overlapping = inherited
                .iter()
                .filter(|base| base.first < end && first < base.end);
            layout.bases.extend(overlapping.map(|base| Base {
                first: first.max(base.first),
                end: end.min(base.end),
                ..*base
            }));
        } else {
            let origin = Origin {
                snapshot,
                ino,
                version: run.version,
                written: run.written,
            };
            layout.bases.push(Base { first, end, origin });
        }
    }
    layout.bases.retain(|base| base.first < base.end);
    layout.preallocated.retain(|(first, end)| first < end);
    Ok(())
}
