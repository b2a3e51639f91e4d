//! Collects the attributes of a directory that spans regions, from views or from all regions in parallel (P4).
//!
//! The result is not a snapshot: each part is read at some time during the call.

use alloc::vec::Vec;

use bytes::Bytes;
use polyfs_schema::attr::Attr;
use polyfs_schema::error::FsError;
use polyfs_schema::place::{Place, Places};
use polyfs_schema::request::{Answer, MetaQuery, MetaReply, RequestBody};
use polyfs_schema::vfs::Reply;

use super::runner;
use crate::ids::TaskId;
use crate::parts::Parts;
use crate::requests::pending::Owner;
use crate::requests::send;
use crate::routing::Route;
use crate::tasks::Gathering;

/// Finishes a task with these attributes once all parts of the directory are known.
pub(super) fn start(parts: &mut Parts, id: TaskId, attr: Attr) {
    let cells = attr.ino.bucket().places();
    let gathering = Gathering {
        attr,
        parts: Vec::new(),
        asked: 0,
    };
    gather_more(parts, id, gathering, cells);
}

fn gather_more(parts: &mut Parts, id: TaskId, mut gathering: Gathering, cells: Places) {
    let (dir, now) = (gathering.attr.ino, parts.env.now.mono);
    for cells in parts.regions.parts(cells) {
        let part = parts.metadata.views.part(dir, cells, now);
        if let Some(part) = part.filter(|_| parts.session.is_valid(now)) {
            parts.metadata.hints.learn_reply(&MetaReply::Part(part));
            gathering.parts.push(part);
            continue;
        }
        gathering.asked += 1;
        let body = RequestBody::MetaQuery(MetaQuery::Part { dir });
        let owner = Owner::Part(id, cells, parts.tasks.call(id));
        send::submit_at(
            &mut parts.request_context(),
            owner,
            Place(cells.start),
            body,
            Bytes::new(),
        );
    }
    if gathering.asked > 0 {
        parts.tasks.gathering.insert(id, gathering);
    } else {
        runner::finish(
            parts,
            id,
            Ok(Reply::Attr(gathering.attr.over(&gathering.parts))),
        );
    }
}

/// Handles one region's part. After a split it covers only the first of `cells`.
pub(super) fn on_response(
    parts: &mut Parts,
    id: TaskId,
    cells: Places,
    answer: &Answer,
    route: Option<&Route>,
) {
    let Some(mut gathering) = parts.tasks.gathering.remove(&id) else {
        return;
    };
    let start = match (answer, route) {
        (Answer::Meta(Ok(MetaReply::Part(part))), Some(route)) => {
            gathering.parts.push(*part);
            route.places.end
        }
        // The directory has been removed, so it was empty.
        (Answer::Meta(Err(FsError::NotFound)), Some(route)) => route.places.end,
        _ => return runner::finish(parts, id, Err(FsError::Io)),
    };
    gathering.asked -= 1;
    gather_more(parts, id, gathering, Places { start, ..cells });
}
