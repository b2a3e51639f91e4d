//! Finds the part of the client in which a call waits.

use alloc::vec::Vec;

use polyfs_schema::place::Ino;

use crate::diagnosis::{Resource, Wait};
use crate::parts::Parts;
use crate::port::CallId;
use crate::{content, requests};

/// The waits of the calls that were already running at the previous call of this function.
pub(crate) fn of_old_calls(parts: &mut Parts) -> Vec<(CallId, Wait)> {
    let (now, running) = (parts.env.now.mono, parts.env.deadlines.running());
    let old = parts.requests.troubles.old_calls(now, running);
    if old.is_empty() {
        return Vec::new();
    }
    let files = content::calls::waits::files_of_calls(&parts.files);
    let wait = |id| Some((id, find(parts, id, files.get(&id).copied())?));
    old.into_iter().filter_map(wait).collect()
}

/// Changes nothing. Returns `None` once the call has ended.
pub(crate) fn find(parts: &mut Parts, id: CallId, ino: Option<Ino>) -> Option<Wait> {
    if let Some(wait) = requests::waits::of_call(&parts.request_context(), id) {
        return Some(wait);
    }
    if parts.deferral.is_holding(id) {
        return Some(requests::waits::behind_deferral(&parts.request_context()));
    }
    if let Some((task, state)) = parts.tasks.replying_to(id) {
        let resource = state.op.sleeps_for();
        let barrier = content::calls::waits::of_task(&mut parts.content_context(), task);
        return barrier.or(Some(resource.into()));
    }
    ino.and_then(|ino| content::calls::waits::of_call(&mut parts.content_context(), ino, id))
        .or_else(|| {
            parts
                .interrupts
                .pending(id)
                .map(|_| Resource::EarlierCall.into())
        })
}
