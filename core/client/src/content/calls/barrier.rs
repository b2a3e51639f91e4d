//! Calls that wait until earlier writes to a set of files are durable: rename, and a sync of the whole mount.
//!
//! A rename is durable when it returns. Without a barrier, a crash would leave the new name on a file whose content never
//! arrived. A barrier ignores later writes, so a busy writer cannot starve it.

use alloc::vec::Vec;

use polyfs_schema::error::FsError;
use polyfs_schema::place::Ino;
use polyfs_schema::request::MetaReply;

use super::{queue, timeouts, waits};
use crate::content::leases::pages;
use crate::content::state::cache::Barrier;
use crate::content::state::context::ContentContext;
use crate::content::state::file::FileState;
use crate::diagnosis::IoCause;
use crate::ids::TaskId;
use crate::ops::machine::BarrierFor;
use crate::timers::Wake;

/// Starts write-back of these files, and returns the barrier to poll.
pub(crate) fn start(cx: &mut ContentContext<'_>, inos: Vec<Ino>, purpose: BarrierFor) -> Barrier {
    let (fail_on_loss, with_times, with_pages) = match purpose {
        BarrierFor::NewName { fail_on_loss } => (fail_on_loss, false, true),
        BarrierFor::MountSync { with_pages } => (false, true, with_pages),
    };
    let mut barrier = Barrier {
        with_times,
        ..Barrier::default()
    };
    for &ino in &inos {
        let file = cx.files.by_ino.get(&ino);
        if with_pages && file.is_some_and(|file| file.pages.mapped) {
            // The kernel writes dirty pages out before it drops them.
            pages::invalidate(cx.files, cx.env, ino);
            barrier.mapped.push(ino);
        } else {
            barrier.targets.extend(start_saving(cx, ino, with_times));
        }
    }
    if fail_on_loss {
        barrier.must_be_complete = inos;
    }
    barrier
}

fn is_unsaved(file: &FileState, with_times: bool) -> bool {
    file.has_bytes() || file.tail.is_open() || (with_times && file.is_dirty())
}

fn start_saving(cx: &mut ContentContext<'_>, ino: Ino, with_times: bool) -> Option<(Ino, u64)> {
    let file = cx
        .files
        .by_ino
        .get_mut(&ino)
        .filter(|file| is_unsaved(file, with_times))?;
    file.back.closed = None;
    let mut target = file.back.last_data_write;
    // A snapshot takes the size from the inode (P17).
    if with_times
        || file.tail.is_open()
        || file.job.as_ref().is_some_and(|job| job.append.is_some())
    {
        file.back.want_all();
        target = file.back.writes;
    }
    queue::sync(cx, ino, None, false);
    Some((ino, target))
}

/// Returns the result of a barrier that has ended; keeps it otherwise.
pub(crate) fn poll(
    cx: &mut ContentContext<'_>,
    task: TaskId,
    mut barrier: Barrier,
) -> Option<Result<MetaReply, FsError>> {
    let call = cx.tasks.call(task)?;
    while let Some(ino) = barrier
        .mapped
        .pop_if(|ino| !pages::is_dropping_pages(cx.files, *ino))
    {
        barrier
            .targets
            .extend(start_saving(cx, ino, barrier.with_times));
    }
    let is_saved = |(ino, target): &mut (Ino, u64)| {
        let file = cx.files.by_ino.get(ino);
        file.is_none_or(|file| {
            !is_unsaved(file, barrier.with_times) || file.back.committed >= *target
        })
    };
    while barrier.targets.pop_if(is_saved).is_some() {}
    if cx.env.deadlines.of(call) <= Some(cx.env.now.mono) {
        // Only its own files count: write-back to an unavailable region never ends.
        timeouts::refresh_progress(cx);
        let awaited = barrier
            .targets
            .iter()
            .map(|(ino, _)| ino)
            .chain(&barrier.mapped);
        let awaited = awaited.filter(|ino| cx.files.by_ino.contains_key(ino));
        let progress = awaited.map(|ino| cx.files.last_saved(*ino)).max();
        cx.env.deadlines.extend(progress.unwrap_or_default(), call);
    }
    let (now, deadline) = (cx.env.now.mono, cx.env.deadlines.of(call));
    let failed = if barrier.mapped.is_empty() && barrier.targets.is_empty() {
        cx.env.deadlines.extend(cx.files.saved, call);
        let mut files = barrier.must_be_complete.into_iter();
        let lost = files.find(|ino| cx.files.barriers.take_loss(*ino));
        if let Some(ino) = lost {
            cx.env.causes.inherit(call, ino);
        }
        lost.is_some()
    } else if let Some(deadline) = deadline.filter(|deadline| now < *deadline) {
        if barrier.wake <= now {
            barrier.wake = deadline;
            cx.env.timers.set(deadline, Wake::Session);
        }
        cx.files.barriers.waiting.insert(task, barrier);
        return None;
    } else {
        let wait = waits::of_barrier(cx, &barrier);
        cx.env.causes.set(call, IoCause::TimedOut(wait));
        true
    };
    let result = if failed {
        Err(FsError::Io)
    } else {
        Ok(MetaReply::Done)
    };
    Some(result)
}
