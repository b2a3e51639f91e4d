//! Drains, exports and imports the content cache for a handover.
//!
//! Open files keep their leases: the kernel may hold dirty mapped pages, which it cannot write back while no process
//! serves it. The successor imports each lease as expired and requests it again, and the grant shows whether another mount
//! has changed the file in between.

use polyfs_schema::handover::{
    ContentRecord, FileRecord, HandleRecord, InodeRecord, LeaderRecord, LeaseRecord, PagesRecord,
};
use polyfs_schema::place::Ino;
use polyfs_schema::time::Instant;

use super::cache::{ContentCache, OpenHandle};
use super::context::ContentContext;
use super::file::{FileState, Pages};
use super::inode::Content;
use super::map::ChunkMap;
use crate::content::calls::queue;
use crate::content::leases::leader_table::LeaderState;
use crate::content::leases::lease_state::{Held, LeaseState, Stranded};
use crate::content::leases::{lease, pages};
use crate::metadata::paths::Paths;

/// Starts the write-back of all dirty data and timestamps.
pub(crate) fn write_back(cx: &mut ContentContext<'_>) {
    for ino in cx.files.used_files() {
        let file = cx.files.by_ino.get_mut(&ino);
        if let Some(file) = file.filter(|file| file.is_dirty()) {
            file.back.want_all();
            queue::advance(cx, ino);
        }
    }
}

/// Whether no file has dirty data or a waiting call. A recall may still be waiting for the kernel.
pub(crate) fn is_drained(files: &ContentCache) -> bool {
    let is_clean =
        |file: &FileState| !file.is_dirty() && file.queue.is_empty() && file.back.syncs.is_empty();
    files.prefetch.is_idle()
        && files.disk.is_idle()
        && files.by_ino.values().all(|file| is_clean(file))
}

/// Returns the leases of closed files.
pub(crate) fn release_closed(cx: &mut ContentContext<'_>) {
    for ino in cx.files.used_files() {
        if !cx.files.has_open(ino) {
            lease::release(cx, ino);
        }
    }
}

/// Requests again the leases of open files that expired during the suspension.
pub(crate) fn resume(cx: &mut ContentContext<'_>) {
    for ino in cx.files.used_files() {
        let file = cx.files.file(ino);
        if let Some(held) = file.lease.held
            && held.until <= cx.env.now.mono
            && file.opens > 0
            && file.lease.recall.is_none()
        {
            lease::acquire(cx, ino, held.kind);
        }
        queue::advance(cx, ino);
    }
}

pub(crate) fn export(files: &ContentCache, paths: &Paths) -> ContentRecord {
    let handles = files.handles.iter().map(|(handle, open)| {
        let record = HandleRecord {
            ino: open.ino,
            flags: open.flags,
            directory: open.directory,
            revoked: open.revoked,
            generation: open.generation,
            error: open.error,
            error_at_close: open.error_at_close,
        };
        (*handle, record)
    });
    let leaders = files.leaders.led.iter().map(|(group, leader)| {
        let record = LeaderRecord {
            term: leader.term,
            node: leader.node,
            epoch: leader.epoch,
            places: leader.places,
            reach: leader.reach,
        };
        (*group, record)
    });
    let in_use = files
        .by_ino
        .iter()
        .filter(|(_, file)| file.opens > 0 || file.lease.failed || file.lease.stranded.is_some());
    ContentRecord {
        last_id: files.last,
        handles: handles.collect(),
        files: in_use
            .map(|(ino, file)| (*ino, export_file(*ino, file, paths)))
            .collect(),
        leaders: leaders.collect(),
        unreported: files.unreported.clone().into_iter().collect(),
        incomplete: files.barriers.incomplete.iter().copied().collect(),
        write_losses: files.barriers.losses,
    }
}

fn export_file(ino: Ino, file: &FileState, paths: &Paths) -> FileRecord {
    let lease = |held: Held| LeaseRecord {
        kind: held.kind,
        serial: held.serial,
        node: held.node,
    };
    FileRecord {
        path: paths.of(ino),
        held: file.lease.held.map(lease),
        lapsed: file.lease.lapsed.map(lease),
        revoked: file.lease.revoked,
        failed: file.lease.failed,
        stranded: file.lease.stranded.is_some(),
        rewritten: file.rewritten,
        uses_locks: file.uses_locks,
        inode: InodeRecord {
            attr: file.content.attr.clone(),
            inline: file.content.inline.clone(),
            map: file.content.map.runs(),
            number: file.content.number,
            cut: file.content.cut,
            size: file.content.size,
            mtime: file.content.mtime,
            fence_is_new: file.content.fence_is_new,
        },
        pages: PagesRecord {
            generation: file.pages.generation,
            proven: file.pages.proven,
            stale: file.pages.stale,
            mapped: file.pages.mapped,
            overtaken: file.pages.overtaken,
            touched: file.pages.touched,
            invalidating: file.pages.dropping > 0,
        },
    }
}

/// Fills an empty cache.
pub(crate) fn import(cx: &mut ContentContext<'_>, root: Ino, record: ContentRecord) {
    let now = cx.env.now.mono;
    cx.files.last = record.last_id;
    cx.files.unreported = record.unreported.into_iter().collect();
    cx.files.barriers.incomplete = record.incomplete.into_iter().collect();
    cx.files.barriers.losses = record.write_losses;
    for (ino, file) in record.files {
        cx.metadata.hints.paths.record(ino, root, &file.path);
        let invalidating = file.pages.invalidating;
        cx.files.by_ino.insert(ino, import_file(file, now).into());
        if invalidating {
            pages::schedule_invalidation(cx.files.file(ino), now);
        }
    }
    for (handle, open) in record.handles {
        if !open.directory {
            cx.files.file(open.ino).opened(open.flags);
        }
        let open = OpenHandle {
            ino: open.ino,
            flags: open.flags,
            directory: open.directory,
            revoked: open.revoked,
            generation: open.generation,
            error: open.error,
            error_at_close: open.error_at_close,
            out_of_space: open.error.is_some_and(super::cache::is_out_of_space),
        };
        cx.files.handles.insert(handle, open);
    }
    for (group, leader) in record.leaders {
        let state = LeaderState {
            term: leader.term,
            reach: leader.reach,
            ..LeaderState::new(leader.node, now, leader.epoch, leader.places)
        };
        cx.files.leaders.led.insert(group, state);
    }
}

fn import_file(file: FileRecord, now: Instant) -> FileState {
    let expired = |lease: LeaseRecord| Held {
        kind: lease.kind,
        serial: lease.serial,
        node: lease.node,
        since: now,
        until: now,
    };
    FileState {
        lease: LeaseState {
            held: file.held.map(expired),
            lapsed: file.lapsed.map(expired),
            revoked: file.revoked,
            failed: file.failed,
            stranded: file.stranded.then(Stranded::default),
            ..LeaseState::default()
        },
        content: Content {
            map: ChunkMap::of(&file.inode.map),
            seen: file.inode.mtime,
            attr: file.inode.attr,
            inline: file.inode.inline,
            number: file.inode.number,
            cut: file.inode.cut,
            size: file.inode.size,
            mtime: file.inode.mtime,
            fence_is_new: file.inode.fence_is_new,
            ..Content::default()
        },
        pages: Pages {
            generation: file.pages.generation,
            proven: file.pages.proven,
            stale: file.pages.stale,
            mapped: file.pages.mapped,
            overtaken: file.pages.overtaken,
            touched: file.pages.touched,
            ..Pages::default()
        },
        rewritten: file.rewritten,
        uses_locks: file.uses_locks,
        // The record does not say whether a lock was released.
        last_unlocked_write: file.uses_locks.then_some(0),
        idle_since: now,
        ..FileState::default()
    }
}
