//! Learns from responses and recalls which of this mount's files other mounts change too (P22).

use core::time::Duration;

use bytes::Bytes;
use polyfs_schema::attr::Attr;
use polyfs_schema::limits::REQUEST_DEADLINE;
use polyfs_schema::place::Ino;
use polyfs_schema::request::{MetaQuery, MetaReply, Recall, RecallKind, RequestBody};
use polyfs_schema::time::Instant;
use polyfs_schema::volume::Setting;

use crate::content::state::fenced_files;
use crate::parts::Parts;
use crate::programs::facts::nanos_of;
use crate::programs::state::Skew;
use crate::requests::pending::Owner;
use crate::requests::send;

/// The recall of a directory lease costs at most this many queries.
const WATCHED_MAX: usize = 32;

/// Records what a region's response to a request shows about listed files.
pub(crate) fn on_response(
    parts: &mut Parts,
    body: &RequestBody,
    submitted: Instant,
    reply: &MetaReply,
) {
    if !parts.programs.is_enabled {
        return;
    }
    let (programs, now) = (&mut parts.programs, parts.env.now);
    if let MetaReply::Made {
        attr,
        existed: false,
        ..
    } = reply
        && now.mono.since(submitted) < REQUEST_DEADLINE
    {
        let (theirs, ours) = (nanos_of(attr.btime), nanos_of(now.wall));
        let span = Duration::from_nanos;
        programs.skew = Skew {
            ahead: span(theirs.saturating_sub(ours)),
            behind: span(ours.saturating_sub(theirs)).saturating_sub(REQUEST_DEADLINE),
        };
    }
    let is_change = matches!(body, RequestBody::MetaOp(_));
    if let MetaReply::Batch(batch) = reply {
        programs.files.note_result(&programs.machine, &batch.attr);
    } else if let MetaReply::Content { attr, .. } | MetaReply::Inode { attr, .. } = reply
        && is_change
    {
        programs.files.note_result(&programs.machine, attr);
    } else if let MetaReply::Granted(grant)
    | MetaReply::Inode {
        grant: Some(grant), ..
    } = reply
    {
        if observe(parts, &grant.attr) {
            let programs = &mut parts.programs;
            (programs.files).set_lent(&programs.machine, grant.attr.ino, false);
        }
    } else if let MetaReply::Inode { attr, .. } = reply {
        observe(parts, attr);
    }
}

/// Returns false if the attributes may show a change during an absence, or an own one whose response is outstanding.
pub(crate) fn observe(parts: &mut Parts, attr: &Attr) -> bool {
    let programs = &mut parts.programs;
    let is_settled = programs.check.is_none()
        && programs.files.get(attr.ino).is_some_and(|file| {
            !file.is_older_than(attr)
                || !(fenced_files::has_job(&parts.files, attr.ino)
                    || parts.requests.is_changing(attr.ino))
        });
    if is_settled {
        programs.files.observe(&programs.machine, attr, true);
    }
    is_settled
}

/// A recall that reaches a present mount shows that another mount is about to change the inode.
pub(crate) fn on_recall(parts: &mut Parts, recall: &Recall) {
    let (programs, ino) = (&mut parts.programs, recall.ino);
    if !programs.is_enabled || programs.check.is_some() {
        return;
    }
    let is_view = recall.want == RecallKind::View;
    if recall.want == RecallKind::Release || (is_view && !parts.requests.is_changing(ino)) {
        programs.files.set_lent(&programs.machine, ino, true);
        (programs.files).share_dir(&programs.machine, ino, parts.env.now.wall);
    } else if recall.want == RecallKind::Directory
        && !parts.env.volume_settings.has(Setting::Exclusive)
    {
        watch_files(parts, ino);
    }
}

/// Files that were written under a directory lease have no lease of their own, and their views end with their leader. So
/// this fetches their attributes: each response either shows the other mount's write, or grants a view that it must recall.
fn watch_files(parts: &mut Parts, dir: Ino) {
    for ino in parts.programs.files.latest_in(dir.bucket(), WATCHED_MAX) {
        let body = RequestBody::MetaQuery(MetaQuery::GetAttr { ino });
        send::submit(
            &mut parts.request_context(),
            Owner::Detached,
            body,
            Bytes::new(),
        );
    }
}
