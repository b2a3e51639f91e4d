//! A call that shows a directory which is cut shows it over all its parts (P4).
//!
//! Owns their gathering: from views, else from all regions at once. Deliberately does not make them one moment's: each part
//! is as it was at some time during the call.

use alloc::vec::Vec;
use bytes::Bytes;

use super::TaskId;
use crate::attr::{Attr, DirPart};
use crate::client::Client;
use crate::client::questions::{Owner, Route};
use crate::error::FsError;
use crate::place::{Place, Places};
use crate::request::{Answer, MetaQuery, MetaReply, RequestBody};
use crate::vfs::Reply;

/// What a call has of a directory so far.
#[derive(Debug)]
pub(super) struct Gathering {
    attr: Attr,
    parts: Vec<DirPart>,
    /// Questions under way.
    asked: usize,
}

impl Client {
    /// A machine ends with these attributes, once the parts of their directory are there.
    pub(super) fn gather(&mut self, id: TaskId, attr: Attr) {
        let cells = attr.ino.bucket().places();
        let gathering = Gathering {
            attr,
            parts: Vec::new(),
            asked: 0,
        };
        self.gather_more(id, gathering, cells);
    }

    fn gather_more(&mut self, id: TaskId, mut gathering: Gathering, cells: Places) {
        let (dir, now) = (gathering.attr.ino, self.now.mono);
        for cells in self.regions.parts(cells) {
            let part = self.views.part(dir, cells, now);
            if let Some(part) = part.filter(|_| self.session.is_good(now)) {
                self.caches.learn_reply(&MetaReply::Part(part));
                gathering.parts.push(part);
                continue;
            }
            gathering.asked += 1;
            let body = RequestBody::MetaQuery(MetaQuery::Part { dir });
            self.ask_at(
                Owner::Part(id, cells),
                Place(cells.start),
                body,
                Bytes::new(),
            );
        }
        if gathering.asked > 0 {
            self.tasks.gathering.insert(id, gathering);
        } else {
            self.task_done(id, Ok(Reply::Attr(gathering.attr.over(&gathering.parts))));
        }
    }

    /// The region of the first of these cells has answered: for fewer of them, if it was split meanwhile.
    pub(in super::super) fn part_answer(
        &mut self,
        id: TaskId,
        cells: Places,
        answer: &Answer,
        route: Option<&Route>,
    ) {
        let Some(mut gathering) = self.tasks.gathering.remove(&id) else {
            return;
        };
        let start = match (answer, route) {
            (Answer::Meta(Ok(MetaReply::Part(part))), Some(route)) => {
                gathering.parts.push(*part);
                route.places.end
            }
            // It has been removed since: it was empty.
            (Answer::Meta(Err(FsError::NotFound)), Some(route)) => route.places.end,
            _ => return self.task_done(id, Err(FsError::Io)),
        };
        gathering.asked -= 1;
        self.gather_more(id, gathering, Places { start, ..cells });
    }
}
