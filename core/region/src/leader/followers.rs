//! Holds the polls of the mounts that follow a mount log, and sends each [`News`] once there is some.
//!
//! A query gets its response at once, and leaves a subscription that ends with its news. No request stays open, so the
//! region can become quiescent. Nothing is replicated: a mount repeats its queries when the leader changes.

use alloc::vec::Vec;
use core::time::Duration;

use polyfs_collections::{SortedMap, SortedSet};
use polyfs_schema::feed::{
    CLOSE_QUESTIONS_MAX, FeedQuery, FeedQueryKind, FeedReply, News, PAGE_RECORDS, Writer,
};
use polyfs_schema::ids::{SessionId, VolumeId};
use polyfs_schema::kv::{KvError, KvRead};
use polyfs_schema::level::Level;
use polyfs_schema::place::{Ino, Place};
use polyfs_schema::request::{LeaseKind, LeaseSerial, Recall, RecallKind, Space};
use polyfs_schema::time::{Instant, Timestamp};

use super::closes::Closes;
use super::env::Env;
use super::port::Output;
use crate::feed::log;
use crate::session;

/// The subscriptions are checked this long after an entry, and later for each of them, which bounds the leader's work.
const CHECK_DELAY: Duration = Duration::from_millis(20);
const DELAY_PER_READER: Duration = Duration::from_micros(100);
/// At this many subscriptions of one kind, all end. The mounts that still exist repeat theirs.
const SUBSCRIPTIONS_MAX: usize = 1 << 17;

/// A mount that has read a log to its end.
#[derive(Debug)]
struct Reader {
    /// Up to here, the log has no news for it.
    checked: Timestamp,
    /// The records of its own since its query. It reads them a page at a time, so that the log never drops them first.
    own: usize,
}

impl Reader {
    fn has_news(
        &mut self,
        state: &dyn KvRead,
        (volume, session): (VolumeId, SessionId),
    ) -> Result<bool, KvError> {
        let Some(head) = log::active(state, volume)? else {
            return Ok(true);
        };
        if head.last == self.checked {
            return Ok(false);
        }
        let FeedReply::Records { records, is_last } =
            log::page(state, volume, &head, self.checked)?
        else {
            return Ok(true);
        };
        self.checked = head.last;
        self.own += records.len();
        let is_own = records.iter().all(|(_, it)| it.session == Some(session));
        Ok(!is_own || !is_last || self.own >= PAGE_RECORDS)
    }
}

/// The subscriptions in one region.
#[derive(Debug, Default)]
pub(super) struct Followers {
    readers: SortedMap<(VolumeId, SessionId), Reader>,
    /// A writer, its file, and a mount that awaits the close.
    closes: SortedSet<(SessionId, Ino, SessionId)>,
    check_at: Option<Instant>,
}

impl Followers {
    /// A query has arrived. Its response covers at least the present state.
    pub(super) fn subscribe(
        &mut self,
        env: &mut Env,
        state: &dyn KvRead,
        answers: &Closes,
        session: SessionId,
        query: &FeedQuery,
    ) -> Result<(), KvError> {
        if !query.volume.is_mount_log()
            || session == SessionId::CLUSTER
            || env.level < Level::MOUNT_LOGS
            || env.descriptor.space != Space::Meta
        {
            return Ok(());
        }
        if self.readers.len().max(self.closes.len()) >= SUBSCRIPTIONS_MAX {
            let Self {
                readers, closes, ..
            } = core::mem::take(self);
            let sessions = readers.keys().map(|it| it.1);
            let sessions: SortedSet<_> = sessions.chain(closes.iter().map(|it| it.2)).collect();
            for session in sessions {
                send(env, session, News::Unknown);
            }
        }
        match &query.kind {
            FeedQueryKind::Records(after) => {
                let checked = log::active(state, query.volume)?.map_or(*after, |it| it.last);
                let reader = Reader { checked, own: 0 };
                self.readers.insert((query.volume, session), reader);
            }
            FeedQueryKind::Closed(questions) => {
                let open = questions.iter().take(CLOSE_QUESTIONS_MAX);
                let open = open.filter(|it| !answers.has_answer(it));
                let awaited = open.map(|(writer, _)| (writer.session, writer.ino, session));
                self.closes.extend(awaited);
            }
            FeedQueryKind::Start | FeedQueryKind::Changes(_) | FeedQueryKind::Links(_) => {}
        }
        Ok(())
    }

    /// A writer has reported its close, or returned its lease.
    pub(super) fn on_closed(&mut self, env: &mut Env, Writer { ino, session }: Writer) {
        self.end_closes(env, session, ino..=ino);
    }

    fn end_closes(
        &mut self,
        env: &mut Env,
        writer: SessionId,
        files: core::ops::RangeInclusive<Ino>,
    ) {
        let first = (writer, *files.start(), SessionId(0));
        let last = (writer, *files.end(), SessionId(u64::MAX));
        for awaited in Vec::from_iter(self.closes.range(first..=last).copied()) {
            self.closes.remove(&awaited);
            send(env, awaited.2, News::Closed(awaited.1));
        }
    }

    /// Any entry may have extended a log, or ended a writer's session.
    pub(super) fn on_applied(&mut self, now: Instant) {
        if !self.readers.is_empty() || !self.closes.is_empty() {
            let readers = u32::try_from(self.readers.len()).expect("they are bounded");
            self.check_at
                .get_or_insert(now + CHECK_DELAY + DELAY_PER_READER * readers);
        }
    }

    pub(super) const fn timeout(&self) -> Option<Instant> {
        self.check_at
    }

    /// Sends the news that is due.
    pub(super) fn tick(&mut self, env: &mut Env, state: &dyn KvRead) -> Result<(), KvError> {
        if self.check_at.take_if(|at| *at <= env.now.mono).is_none() {
            return Ok(());
        }
        let mut due = Vec::new();
        for (key, reader) in self.readers.iter_mut() {
            due.extend(reader.has_news(state, *key)?.then_some(*key));
        }
        for key in due {
            self.readers.remove(&key);
            let region = Place(env.descriptor.places.start);
            send(env, key.1, News::Records(region));
        }
        let mut next = self.closes.first().map(|it| it.0);
        while let Some(writer) = next {
            if session::is_over(state, writer)? {
                self.end_closes(env, writer, Ino(0)..=Ino(u64::MAX));
            }
            let mut later = self.closes.range((writer, Ino(u64::MAX), SessionId(0))..);
            next = later.find(|it| it.0 > writer).map(|it| it.0);
        }
        Ok(())
    }
}

fn send(env: &mut Env, session: SessionId, news: News) {
    let (ino, round) = news.to_recall();
    let recall = Recall {
        group: env.config.group,
        ino,
        serial: LeaseSerial::taken_up(env.config.term),
        round,
        want: RecallKind::News,
        counted: LeaseKind::Shared,
    };
    env.emit(Output::Recall { session, recall });
}
