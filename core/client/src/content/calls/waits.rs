//! Explains the delay of calls that wait for a file.

use polyfs_collections::SortedMap;
use polyfs_schema::place::Ino;

use super::queued::ContentCall;
use crate::content::state::cache::{Barrier, ContentCache};
use crate::content::state::context::ContentContext;
use crate::diagnosis::{Resource, Wait};
use crate::ids::TaskId;
use crate::port::CallId;
use crate::requests::pending::Owner;
use crate::requests::waits::behind;

/// The file that each queued call and each sync waits for.
pub(crate) fn files_of_calls(files: &ContentCache) -> SortedMap<CallId, Ino> {
    let mut calls = SortedMap::new();
    for (ino, file) in &files.by_ino {
        calls.extend(file.queue.iter().map(|call| (call.id(), *ino)));
        calls.extend(file.back.syncs.iter().map(|sync| (sync.id, *ino)));
    }
    calls
}

/// The wait of a call without a request of its own. `None` if it does not wait for this file.
pub(crate) fn of_call(cx: &mut ContentContext<'_>, ino: Ino, id: CallId) -> Option<Wait> {
    let file = cx.files.by_ino.get(&ino)?;
    let resource = match file.queue.iter().find(|call| call.id() == id) {
        Some(call) if !file.allows(call.needs().max(file.min_lease()), cx.env.now.mono) => {
            Resource::Lease
        }
        Some(ContentCall::Write { .. }) if cx.files.stalled.contains(&ino) => Resource::Buffer,
        Some(_) if file.is_dirty() => Resource::WriteBack,
        Some(_) if file.lease.recall.is_some() => Resource::Lease,
        Some(_) if file.lacks_bases() => Resource::Metadata,
        Some(_) => Resource::EarlierCall,
        None if file.back.syncs.iter().any(|sync| sync.id == id) => Resource::WriteBack,
        None => {
            let is_reading = cx.files.reads.values().any(|read| read.call.id() == id);
            return is_reading.then(|| Resource::DiskCache.into());
        }
    };
    // The write-back of any file frees buffer space.
    let selects = |owner| match resource == Resource::Buffer {
        true => matches!(owner, Owner::Job(..) | Owner::Batch(..)),
        false => serves(owner, ino),
    };
    Some(behind(&cx.request_context(), resource, &selects))
}

/// The wait of a task that has a barrier.
pub(crate) fn of_task(cx: &mut ContentContext<'_>, task: TaskId) -> Option<Wait> {
    let file = next_file(cx.files.barriers.waiting.get(&task)?);
    Some(for_write_back(cx, file))
}

pub(super) fn of_barrier(cx: &mut ContentContext<'_>, barrier: &Barrier) -> Wait {
    for_write_back(cx, next_file(barrier))
}

fn next_file(barrier: &Barrier) -> Option<Ino> {
    barrier.targets.last().map(|(ino, _)| *ino)
}

fn for_write_back(cx: &mut ContentContext<'_>, file: Option<Ino>) -> Wait {
    let selects = |owner| file.is_some_and(|ino| serves(owner, ino));
    behind(&cx.request_context(), Resource::WriteBack, &selects)
}

fn serves(owner: Owner, file: Ino) -> bool {
    matches!(
        owner,
        Owner::Acquire(ino)
        | Owner::Map(ino)
        | Owner::Bases(ino)
        | Owner::Job(ino, _)
        | Owner::Batch(ino, _)
        | Owner::Read { ino, .. } if ino == file
    )
}
