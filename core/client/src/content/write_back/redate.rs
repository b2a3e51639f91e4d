//! Returns a file that a wrong clock has dated in the future to the present, before it is written (P9).
//!
//! Write-back relies on a rising mtime. So the mount first commits its own time alone, while the file is clean. The region
//! accepts that only if the file is far ahead of its clock too, and the write continues from the time in the response.

use core::time::Duration;

use polyfs_schema::place::Ino;
use polyfs_schema::request::LeaseKind;

use crate::content::calls::queued::ContentCall;
use crate::content::state::context::ContentContext;

/// Bounds the extra commits of a mount whose own clock is behind.
const RETRY: Duration = Duration::from_secs(10);

/// Whether a call must wait for a write-back, which this requests.
pub(in crate::content) fn holds_up(
    cx: &mut ContentContext<'_>,
    ino: Ino,
    call: &ContentCall,
) -> bool {
    let sets_mtime = matches!(
        call,
        ContentCall::Write { .. } | ContentCall::Allocate { .. } | ContentCall::CopyTo(_)
    );
    if !sets_mtime {
        return false;
    }
    let now = cx.env.now;
    let is_paused = now.mono < cx.files.redate_after;
    let file = cx.files.file(ino);
    let is_ahead = file.content.is_dated_ahead(now.wall);
    let is_wanted = file.is_redating || is_ahead && !is_paused;
    // Neither a recall nor the pages that the kernel hands over during an outage may wait.
    if !is_wanted || file.lease.recall.is_some() || !file.allows(LeaseKind::Exclusive, now.mono) {
        file.is_redating = false;
        return false;
    }
    if !file.is_dirty() && file.job.is_none() {
        if core::mem::take(&mut file.is_redating) {
            if is_ahead {
                cx.files.redate_after = now.mono + RETRY;
            }
            return false;
        }
        file.is_redating = true;
        file.keeps_set_id = cx.env.context(call.id()).keeps_set_id;
        (file.content.mtime, file.content.seen) = (now.wall, now.wall);
        file.back.writes += 1;
    }
    file.back.want_all();
    true
}
