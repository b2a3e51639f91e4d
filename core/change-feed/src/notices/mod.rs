//! Turns a volume's change logs into the events that a mount raises in its kernel (docs/design/notifications.md).
//!
//! The logs are the queue: a [`Follower`] reads more only when its driver has dealt with the previous notices.

mod names;
mod pairing;
#[cfg(test)]
mod tests;

use alloc::vec;
use alloc::vec::Vec;

use polyfs_collections::{CompactSort as _, SortedMap, SortedSet};
use polyfs_schema::attr::FileKind;
use polyfs_schema::feed::{
    CLOSE_QUESTIONS_MAX, ChangeRecord, FeedQuery, FeedQueryKind, FeedReply, Link, LoggedChange,
    Writer,
};
use polyfs_schema::ids::{SessionId, VolumeId};
use polyfs_schema::place::{Ino, Place};
use polyfs_schema::records::key;
use polyfs_schema::stamp::time_of;
use polyfs_schema::time::Timestamp;

pub use self::names::{NAMES_MAX, Names};

/// A round ends at about this many changes, even if the logs have more.
const CHANGES_MAX: usize = 10_000;
/// The halves of a rename can be logged in two regions. A round reads the logs again, so often at most, to find both.
const REREADS_MAX: u32 = 2;
/// The most files whose close is awaited.
const OPEN_MAX: usize = 16 << 10;

/// For the first place of each region, the stamp of the last change that was read there.
pub type Positions = SortedMap<Place, Timestamp>;

/// What happened to an inode that still has a name.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub enum Touch {
    /// It is a new file, which may have been written before it was logged.
    Filled,
    /// Its content has changed, or may have.
    Modified,
    /// Its attributes have changed. For a directory this also stands for changes that are no longer known.
    Attributes,
    /// The mount that wrote it has closed it.
    Closed,
}

/// A change by another mount.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Notice {
    /// An entry was added.
    Created(Link),
    /// An entry was removed.
    Deleted(Link),
    /// The first entry was renamed to the second.
    Moved(Link, Link),
    /// An entry was removed, and its name given to another inode.
    Displaced(Link),
    /// An inode has changed. [`Names`] has its current names.
    Touched(Ino, Touch),
}

#[derive(Debug)]
enum Stage {
    /// Starts the logs from this place on.
    Starting(Place),
    /// Loads the names from this key on.
    Indexing(Vec<u8>),
    /// Asks these regions which files are closed. It precedes the reading, so that a close follows its file's last change.
    Asking(SortedMap<Place, Vec<(Writer, u64)>>),
    /// Has yet to read these regions.
    Reading(SortedSet<Place>),
    /// The round is over, and its notices have not been taken.
    Done,
}

/// Follows one volume for one mount. Its driver sends [`Self::requests`] until there are none, calls
/// [`Self::take_notices`], pauses, and repeats.
#[derive(Debug)]
pub struct Follower {
    volume: VolumeId,
    /// The root of the mount.
    root: Ino,
    stage: Stage,
    read: Positions,
    /// Each with a key that sorts by time and keeps the order of each log, and with its stamp.
    changes: Vec<(Timestamp, Timestamp, ChangeRecord)>,
    last_keys: Positions,
    rereads: u32,
    has_new_names: bool,
    names: Names,
    /// The names from before a gap in the logs.
    former: Option<Names>,
    /// Changes were missed, so every cached inode gets an event.
    needs_refresh: bool,
    is_current: bool,
    /// The changed files that are not known to be closed, each with its writer and the number of the question.
    open: SortedMap<Ino, (SessionId, u64)>,
    last_asked: Ino,
    closed: Vec<Ino>,
}

impl Follower {
    /// Resumes at `positions`, or starts at the present if there are none.
    #[must_use]
    pub fn new(volume: VolumeId, root: Ino, positions: Positions) -> Self {
        Self {
            volume,
            root,
            stage: match positions.contains_key(&Place(0)) {
                true => Stage::Indexing(Vec::new()),
                false => Stage::Starting(Place(0)),
            },
            read: positions,
            changes: Vec::new(),
            last_keys: Positions::new(),
            rereads: 0,
            has_new_names: false,
            names: Names::default(),
            former: None,
            needs_refresh: false,
            is_current: false,
            open: SortedMap::new(),
            last_asked: Ino(0),
            closed: Vec::new(),
        }
    }

    /// The volume's names after the notices that were taken.
    #[must_use]
    pub const fn names(&self) -> &Names {
        &self.names
    }

    /// Where another follower must resume once the notices that were taken have been raised. It is `None` during a
    /// round, and while a refresh is due, which that follower would not know.
    #[must_use]
    pub fn positions(&self) -> Option<&Positions> {
        let is_settled = !matches!(self.stage, Stage::Starting(_)) && self.changes.is_empty();
        (is_settled && !self.needs_refresh).then_some(&self.read)
    }

    /// Whether the last round reached the end of all logs.
    #[must_use]
    pub const fn is_current(&self) -> bool {
        self.is_current
    }

    /// Reports that events were missed. Once the logs are read, every cached inode gets one.
    pub const fn refresh(&mut self) {
        self.needs_refresh = true;
    }

    /// The requests that await a reply. They may be sent in parallel, and repeated.
    #[must_use]
    pub fn requests(&self) -> Vec<FeedQuery> {
        let query = |place, kind| FeedQuery {
            volume: self.volume,
            place,
            kind,
        };
        match &self.stage {
            Stage::Starting(place) => vec![query(*place, FeedQueryKind::Start)],
            Stage::Indexing(from) => {
                let place = key::place_of(from).unwrap_or(Place(0));
                vec![query(place, FeedQueryKind::Links(from.clone()))]
            }
            Stage::Asking(questions) => {
                let ask = |(place, of): (&Place, &Vec<_>)| {
                    query(*place, FeedQueryKind::Closed(of.clone()))
                };
                questions.iter().map(ask).collect()
            }
            Stage::Reading(regions) => {
                let read = |place: &Place| query(*place, FeedQueryKind::Records(self.read[place]));
                regions.iter().map(read).collect()
            }
            Stage::Done => Vec::new(),
        }
    }

    /// Takes the reply to a request. Duplicates are ignored.
    pub fn on_reply(&mut self, request: &FeedQuery, reply: FeedReply) {
        if !self.requests().contains(request) {
            return;
        }
        match (&mut self.stage, reply) {
            (Stage::Starting(_), FeedReply::Started { last, next }) => {
                self.read.insert(request.place, last);
                self.stage = next.map_or(Stage::Indexing(Vec::new()), Stage::Starting);
            }
            (Stage::Indexing(_), FeedReply::Links { links, next, .. }) => {
                links.iter().for_each(|link| self.names.insert(link));
                self.stage = next.map_or_else(|| self.reading(), Stage::Indexing);
            }
            (Stage::Asking(questions), FeedReply::Closed(closed)) => {
                questions.remove(&request.place);
                let is_done = questions.is_empty();
                let awaited = closed
                    .iter()
                    .filter(|it| self.open.remove(&it.ino).is_some());
                self.closed.extend(awaited.map(|it| it.ino));
                if is_done {
                    self.stage = self.reading();
                }
            }
            (Stage::Reading(_), FeedReply::Records { records, is_last }) => {
                self.on_records(request.place, records, is_last);
            }
            (_, _) => self.restart(),
        }
    }

    fn reading(&self) -> Stage {
        Stage::Reading(self.read.keys().copied().collect())
    }

    fn on_records(&mut self, place: Place, records: Vec<(Timestamp, ChangeRecord)>, is_last: bool) {
        let Stage::Reading(regions) = &mut self.stage else {
            return;
        };
        for (stamp, record) in records {
            let last = self.last_keys.get(&place);
            let key = last.map_or(time_of(stamp), |it| it.next().max(time_of(stamp)));
            self.read.insert(place, stamp);
            self.last_keys.insert(place, key);
            if let LoggedChange::Split(children) = &record.change {
                self.read.extend(children.iter().map(|it| (*it, stamp)));
                self.last_keys.extend(children.iter().map(|it| (*it, key)));
                regions.extend(children);
            }
            self.has_new_names |= matches!(
                record.change,
                LoggedChange::Linked(_) | LoggedChange::Unlinked(_)
            );
            self.changes.push((key, stamp, record));
        }
        self.is_current = self.changes.len() < CHANGES_MAX;
        if is_last || !self.is_current {
            regions.remove(&place);
        }
        if regions.is_empty() {
            let may_be_half = core::mem::take(&mut self.has_new_names) && self.read.len() > 1;
            self.rereads += 1;
            self.stage = match may_be_half && self.is_current && self.rereads <= REREADS_MAX {
                true => self.reading(),
                false => Stage::Done,
            };
        }
    }

    /// A log has a gap. The names are loaded again, and compared with the present ones.
    fn restart(&mut self) {
        let names = core::mem::take(&mut self.names);
        *self = Self {
            former: self.former.take().or(Some(names)),
            needs_refresh: true,
            open: core::mem::take(&mut self.open),
            ..Self::new(self.volume, self.root, Positions::new())
        };
    }

    /// Ends a round, and begins the next. It returns the changes that concern an inode in the kernel's cache, except
    /// those of the mount's own sessions: first those of names, in order.
    pub fn take_notices(
        &mut self,
        is_cached: &dyn Fn(Ino) -> bool,
        is_own: &dyn Fn(SessionId) -> bool,
    ) -> Vec<Notice> {
        let mut changes = core::mem::take(&mut self.changes);
        changes.compact_sort_by_key(|(key, ..)| *key);
        (self.last_keys, self.rereads) = (Positions::new(), 0);
        for (.., record) in &changes {
            match &record.change {
                LoggedChange::Linked(link) => self.names.insert(link),
                LoggedChange::Unlinked(link) | LoggedChange::Displaced(link) => {
                    self.names.remove(link)
                }
                LoggedChange::Content(_)
                | LoggedChange::Attributes(..)
                | LoggedChange::Split(_) => {}
            }
        }
        changes.retain(|(.., record)| !record.session.is_some_and(is_own));
        let is_relevant = |link: &Link| is_cached(link.dir) || is_cached(link.child);
        let (mut notices, mut touched) = (Vec::new(), SortedSet::new());
        for (index, notice) in pairing::name_changes(changes.iter().map(|it| &it.2.change)) {
            let is_wanted = match &notice {
                Notice::Moved(from, to) => is_relevant(from) || is_cached(to.dir),
                Notice::Created(link) | Notice::Deleted(link) | Notice::Displaced(link) => {
                    is_relevant(link)
                }
                Notice::Touched(..) => false,
            };
            // A further name for a file is not written.
            if let Notice::Created(link) = &notice
                && link.kind == FileKind::Regular
                && self.names.of(link.child).count() == 1
            {
                self.touch(
                    &mut touched,
                    (link.child, Touch::Filled),
                    &changes[index],
                    is_cached,
                );
            }
            notices.extend(is_wanted.then_some(notice));
        }
        for change in &changes {
            if let LoggedChange::Content(ino) = change.2.change {
                self.touch(&mut touched, (ino, Touch::Modified), change, is_cached);
            } else if let LoggedChange::Attributes(ino, _) = change.2.change {
                self.touch(&mut touched, (ino, Touch::Attributes), change, is_cached);
            }
        }
        if self.is_current && core::mem::take(&mut self.needs_refresh) {
            self.add_refresh(&mut notices, &mut touched, is_cached);
        }
        touched.extend(self.closed.drain(..).map(|ino| (ino, Touch::Closed)));
        let is_covered = |(ino, how): &&(Ino, Touch)| {
            *how == Touch::Filled && touched.contains(&(*ino, Touch::Modified))
        };
        let touches = touched.iter().filter(|it| !is_covered(it));
        notices.extend(touches.map(|(ino, how)| Notice::Touched(*ino, *how)));
        self.stage = self.asking().unwrap_or_else(|| self.reading());
        notices
    }

    /// Adds an event for an inode if the kernel may watch it, and awaits its close if it was written.
    fn touch(
        &mut self,
        touched: &mut SortedSet<(Ino, Touch)>,
        (ino, how): (Ino, Touch),
        (_, stamp, record): &(Timestamp, Timestamp, ChangeRecord),
        is_cached: &dyn Fn(Ino) -> bool,
    ) {
        if !is_cached(ino) && !self.names.of(ino).any(|it| is_cached(it.dir)) {
            return;
        }
        touched.insert((ino, how));
        if let Some(session) = record.session.filter(|_| how != Touch::Attributes) {
            if self.open.len() >= OPEN_MAX {
                self.open.pop_first();
            }
            // Mounts that have read the same record ask the same question, and share the answer.
            let question = stamp.seconds.cast_unsigned() << 30 ^ u64::from(stamp.nanos);
            self.open.insert(ino, (session, question));
        }
    }

    fn add_refresh(
        &mut self,
        notices: &mut Vec<Notice>,
        touched: &mut SortedSet<(Ino, Touch)>,
        is_cached: &dyn Fn(Ino) -> bool,
    ) {
        let is_relevant = |link: &Link| is_cached(link.dir) || is_cached(link.child);
        let is_complete = |it: &Names| !it.is_incomplete() && !self.names.is_incomplete();
        if let Some(former) = self.former.take().filter(is_complete) {
            let deleted = former.all().filter(|it| !self.names.contains(it));
            notices.extend(deleted.filter(is_relevant).map(Notice::Deleted));
            let created = self.names.all().filter(|it| !former.contains(it));
            notices.extend(created.filter(is_relevant).map(Notice::Created));
        }
        touched.insert((self.root, Touch::Attributes));
        touched.extend(self.names.all().filter(is_relevant).map(|link| {
            let is_file = link.kind == FileKind::Regular;
            (
                link.child,
                if is_file {
                    Touch::Modified
                } else {
                    Touch::Attributes
                },
            )
        }));
    }

    /// The next questions about open files, which take turns.
    fn asking(&mut self) -> Option<Stage> {
        let later = self.open.range(Ino(self.last_asked.0 + 1)..);
        let all = later.chain(self.open.range(..=self.last_asked));
        let mut questions = SortedMap::<Place, Vec<_>>::new();
        for (&ino, &(session, question)) in all.take(CLOSE_QUESTIONS_MAX) {
            let (region, _) = self.read.range(..=ino.place()).next_back()?;
            let writer = Writer { ino, session };
            questions
                .entry(*region)
                .or_default()
                .push((writer, question));
            self.last_asked = ino;
        }
        (!questions.is_empty()).then_some(Stage::Asking(questions))
    }
}
