//! Turns a volume's change logs into the events that a mount raises in its kernel (docs/design/caching.md#notifications).
//!
//! The logs are the queue: a [`Follower`] reads more only when its driver has dealt with the previous notices.

mod closes;
mod index;
mod names;
mod pairing;
mod scan;
#[cfg(test)]
mod tests;

use alloc::vec;
use alloc::vec::Vec;

use polyfs_collections::{CompactSort as _, SortedMap, SortedSet};
use polyfs_schema::attr::FileKind;
use polyfs_schema::feed::{
    ChangeRecord, FeedQuery, FeedQueryKind, FeedReply, Link, LoggedChange, News, Writer,
};
use polyfs_schema::ids::{SessionId, VolumeId};
use polyfs_schema::place::{Ino, Place};
use polyfs_schema::records::key;
use polyfs_schema::stamp::time_of;
use polyfs_schema::time::Timestamp;

use self::closes::{Closes, Questions};
use self::index::Index;
pub use self::names::Names;
use self::scan::Scan;

/// A round ends at about this many changes, even if the logs have more.
const CHANGES_MAX: usize = 4000;
/// The halves of a rename can be logged in two regions. A round takes further news, so often at most, to find both.
const REREADS_MAX: u32 = 2;

/// For the first place of each region, the stamp of the last change that was read there.
pub type Positions = SortedMap<Place, Timestamp>;

/// The session and stamp of a record after which a close is due.
type Write = (SessionId, Timestamp);

/// What a follower must know of its mount.
pub trait Kernel {
    /// Whether the kernel has the inode. It has every inode that a program watches.
    fn holds(&self, ino: Ino) -> bool;
    /// The directories that the kernel has got since the last call, the root included.
    fn take_directories(&self) -> Vec<Ino>;
    /// Whether the session is the mount's, whose changes have raised their events already.
    fn is_own(&self, session: SessionId) -> bool;
}

/// What happened to an inode that still has a name.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Touch {
    /// It has a new name. If that is its only one, it may have been written before it was logged.
    Filled,
    /// Its content has changed, or may have.
    Modified,
    /// Its attributes have changed. For a directory this also stands for changes that are no longer known.
    Attributes,
    /// The mount that wrote it has closed it.
    Closed,
    /// As [`Self::Closed`], after [`Self::Filled`] alone.
    ClosedIfNew,
}

/// A change by another mount.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Notice {
    /// An entry was added.
    Created(Link),
    /// An entry was removed.
    Deleted(Link),
    /// The first entry was renamed to the second.
    Moved(Link, Link),
    /// An entry was removed, and its name given to another inode.
    Displaced(Link),
    /// An inode has changed. [`Names`] has its entries in the directories that the kernel holds.
    Touched(Ino, FileKind, Touch),
}

#[derive(Debug)]
enum Stage {
    /// Starts the logs from this place on.
    Starting(Place),
    /// No round is running.
    Idle,
    /// Asks which files are closed. It precedes the reading, so that a close follows its file's last change.
    Asking(Questions),
    /// Has yet to read these regions.
    Reading(SortedSet<Place>),
    /// Reads a page of the held directories, whose entries all get an event.
    Refreshing,
    /// Finds the names and paths that the notices need.
    Searching,
    /// The round is over, and its notices have not been taken.
    Done,
}

/// Follows one volume for one mount. Its driver calls [`Self::begin_round`], serves [`Self::requests`] and
/// [`Self::orphans`] until there are none, and calls [`Self::take_notices`]. While [`Self::is_idle`], it waits for news.
#[derive(Debug)]
pub struct Follower {
    /// The volume, or its mount log.
    log: VolumeId,
    /// The root of the mount.
    root: Ino,
    stage: Stage,
    read: Positions,
    /// The regions whose logs may have grown.
    unread: SortedSet<Place>,
    /// Each with a key that sorts by time and keeps the order of each log, and with its stamp.
    changes: Vec<(Timestamp, Timestamp, ChangeRecord)>,
    last_keys: Positions,
    rereads: u32,
    /// The last round has left records in a log.
    has_backlog: bool,
    index: Index,
    /// Changes were missed, so every entry of a held directory gets an event.
    needs_refresh: bool,
    refresh: Scan,
    closes: Closes,
    notices: Vec<Notice>,
    touched: SortedMap<(Ino, Touch), (FileKind, Option<Write>)>,
}

impl Follower {
    /// Resumes at `positions`, or starts at the present if there are none. Only a [mount log](VolumeId::mount_log) has news.
    #[must_use]
    pub fn new(log: VolumeId, root: Ino, positions: Positions) -> Self {
        Self {
            log,
            root,
            stage: match positions.contains_key(&Place(0)) {
                true => Stage::Idle,
                false => Stage::Starting(Place(0)),
            },
            unread: positions.keys().copied().collect(),
            read: positions,
            changes: Vec::new(),
            last_keys: Positions::new(),
            rereads: 0,
            has_backlog: false,
            index: Index::default(),
            needs_refresh: false,
            refresh: Scan::default(),
            closes: Closes::default(),
            notices: Vec::new(),
            touched: SortedMap::new(),
        }
    }

    /// The log that it follows.
    #[must_use]
    pub const fn log(&self) -> VolumeId {
        self.log
    }

    /// Continues in the volume's other log, whose stamps come from the same clocks. Call it between rounds.
    pub fn switch_log(&mut self, log: VolumeId) {
        self.log = log;
        self.on_news(News::Unknown);
    }

    /// Reports that the kernel holds directories that [`Kernel::take_directories`] does not return.
    pub const fn expect_unknown_directories(&mut self) {
        self.index.has_unknown_dirs = true;
    }

    /// The names that the latest notices need.
    #[must_use]
    pub const fn names(&self) -> &Names {
        &self.index.names
    }

    /// Bounds the memory for names. Call it when no notice waits to be raised.
    pub fn trim(&mut self, kernel: &dyn Kernel) {
        self.index.trim(kernel);
    }

    /// Where another follower must resume once the notices that were taken have been raised. It is `None` during a
    /// round, and while a refresh is due, which that follower would not know.
    #[must_use]
    pub fn positions(&self) -> Option<&Positions> {
        (matches!(self.stage, Stage::Idle) && !self.is_refreshing()).then_some(&self.read)
    }

    fn is_refreshing(&self) -> bool {
        self.needs_refresh || self.refresh.next().is_some()
    }

    /// Whether the last round reached the end of the logs, and of a refresh.
    #[must_use]
    pub fn is_current(&self) -> bool {
        !self.has_backlog && !self.is_refreshing()
    }

    /// Whether only news can give another round something to do.
    #[must_use]
    pub fn is_idle(&self) -> bool {
        self.positions().is_some() && self.unread.is_empty() && !self.closes.is_due()
    }

    /// Reports that events were missed. Once the logs are read, every entry of a held directory gets one.
    pub const fn refresh(&mut self) {
        self.needs_refresh = true;
    }

    /// Takes a leader's news, at any time.
    pub fn on_news(&mut self, news: News) {
        match news {
            News::Records(place) if self.read.contains_key(&place) => _ = self.unread.insert(place),
            News::Closed(ino) => self.closes.ask_again(ino),
            News::Records(_) | News::Unknown => {
                self.unread.extend(self.read.keys().copied());
                self.closes.ask_all_again();
            }
        }
    }

    /// Begins a round, unless one is running.
    pub fn begin_round(&mut self, kernel: &dyn Kernel) {
        if matches!(self.stage, Stage::Idle) {
            self.has_backlog = false;
            self.stage = Stage::Asking(self.closes.take_questions(&self.read));
            self.advance(kernel);
        }
    }

    /// The requests that await a reply. They may be sent in parallel, and repeated.
    #[must_use]
    pub fn requests(&self) -> Vec<FeedQuery> {
        let query = |place, kind| FeedQuery {
            volume: self.log,
            place,
            kind,
        };
        let page = |from: &Vec<u8>| FeedQuery {
            volume: self.log.logged_volume(),
            place: key::place_of(from).unwrap_or(Place(0)),
            kind: FeedQueryKind::Links(from.clone()),
        };
        match &self.stage {
            Stage::Starting(place) => vec![query(*place, FeedQueryKind::Start)],
            Stage::Asking(questions) => {
                let ask = |(place, of): (&Place, &Vec<_>)| {
                    let next = of[closes::next_request(of)..].to_vec();
                    query(*place, FeedQueryKind::Closed(next))
                };
                questions.iter().map(ask).collect()
            }
            Stage::Reading(regions) => {
                let read = |place: &Place| query(*place, FeedQueryKind::Records(self.read[place]));
                regions.iter().map(read).collect()
            }
            Stage::Refreshing => Vec::from_iter(self.refresh.next().map(page)),
            Stage::Searching if self.index.orphans().next().is_none() => {
                Vec::from_iter(self.index.next_page().map(page))
            }
            Stage::Searching | Stage::Idle | Stage::Done => Vec::new(),
        }
    }

    /// The directories that await [`Self::on_parents`].
    #[must_use]
    pub fn orphans(&self) -> Vec<Ino> {
        self.index.orphans().collect()
    }

    /// Takes directories with their parents, or with `None` if they no longer exist.
    pub fn on_parents(&mut self, parents: &[(Ino, Option<Ino>)], kernel: &dyn Kernel) {
        for (dir, parent) in parents {
            self.index.on_parent(*dir, *parent);
        }
        self.advance(kernel);
    }

    /// Takes the reply to a request. Duplicates are ignored.
    pub fn on_reply(&mut self, request: &FeedQuery, reply: FeedReply, kernel: &dyn Kernel) {
        if !self.requests().contains(request) {
            return;
        }
        let place = request.place;
        match (&mut self.stage, reply) {
            (Stage::Starting(_), FeedReply::Started { last, next }) => {
                self.read.insert(place, last);
                self.unread.insert(place);
                self.stage = next.map_or(Stage::Asking(Questions::new()), Stage::Starting);
            }
            (Stage::Asking(questions), FeedReply::Closed(closed)) => {
                let asked = questions.get_mut(&place).expect("it has a request");
                asked.truncate(closes::next_request(asked));
                if asked.is_empty() {
                    questions.remove(&place);
                }
                for Writer { ino, .. } in closed {
                    if let Some(how) = self.closes.remove(ino) {
                        self.touched.insert((ino, how), (FileKind::Regular, None));
                        self.unread.insert(place);
                    }
                }
            }
            (Stage::Reading(_), FeedReply::Records { records, is_last }) => {
                self.on_records(place, records, is_last);
            }
            (Stage::Refreshing, FeedReply::Links { links, next, .. }) => {
                self.refresh.advance(next);
                self.add_refresh(&links, kernel);
                self.begin_search(kernel);
            }
            (Stage::Searching, FeedReply::Links { links, next, .. }) => {
                self.index.on_page(&links, next, kernel);
            }
            (_, _) => self.restart(),
        }
        self.advance(kernel);
    }

    /// Leaves each stage that awaits nothing.
    fn advance(&mut self, kernel: &dyn Kernel) {
        if matches!(&self.stage, Stage::Asking(questions) if questions.is_empty()) {
            self.stage = Stage::Reading(core::mem::take(&mut self.unread));
        }
        if matches!(&self.stage, Stage::Reading(regions) if regions.is_empty()) {
            self.rereads += 1;
            let may_be_half = self.read.len() > 1 && (1..CHANGES_MAX).contains(&self.changes.len());
            if may_be_half && self.rereads <= REREADS_MAX && !self.unread.is_empty() {
                self.stage = Stage::Reading(core::mem::take(&mut self.unread));
                return;
            }
            self.end_reading(kernel);
        }
        if matches!(self.stage, Stage::Searching)
            && self.index.next_page().is_none()
            && self.index.orphans().next().is_none()
            && self.index.find_paths(self.root, &self.directories(kernel))
        {
            self.stage = Stage::Done;
        }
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
                self.closes.ask_all_again();
            }
            self.changes.push((key, stamp, record));
        }
        if is_last || self.changes.len() >= CHANGES_MAX {
            regions.remove(&place);
            self.unread.extend((!is_last).then_some(place));
            self.has_backlog |= !is_last;
        }
    }

    /// A log has a gap.
    fn restart(&mut self) {
        self.index.reset();
        *self = Self {
            needs_refresh: true,
            index: core::mem::take(&mut self.index),
            closes: core::mem::take(&mut self.closes),
            touched: core::mem::take(&mut self.touched),
            ..Self::new(self.log, self.root, Positions::new())
        };
    }

    /// Keeps the changes of other mounts that may concern an inode in the kernel's cache.
    fn end_reading(&mut self, kernel: &dyn Kernel) {
        let mut changes = core::mem::take(&mut self.changes);
        changes.compact_sort_by_key(|(key, ..)| *key);
        (self.last_keys, self.rereads) = (Positions::new(), 0);
        for (.., record) in &changes {
            if let LoggedChange::Linked(link) = &record.change {
                self.index.on_linked(link);
            } else if let LoggedChange::Unlinked(link) | LoggedChange::Displaced(link) =
                &record.change
            {
                self.index.names.remove(link);
            }
        }
        changes.retain(|(.., record)| !record.session.is_some_and(|it| kernel.is_own(it)));
        let writer = |(_, stamp, record): &(_, Timestamp, ChangeRecord)| {
            record.session.map(|session| (session, *stamp))
        };
        let is_relevant = |link: &Link| kernel.holds(link.dir) || kernel.holds(link.child);
        for (index, notice) in pairing::name_changes(changes.iter().map(|it| &it.2.change)) {
            if let Notice::Created(link) = &notice
                && link.kind == FileKind::Regular
                && kernel.holds(link.dir)
            {
                let filled = (link.kind, writer(&changes[index]));
                self.touched.insert((link.child, Touch::Filled), filled);
            }
            let is_wanted = match &notice {
                Notice::Moved(from, to) => is_relevant(from) || kernel.holds(to.dir),
                Notice::Created(link) => kernel.holds(link.dir),
                Notice::Deleted(link) => is_relevant(link),
                Notice::Displaced(link) => kernel.holds(link.child),
                Notice::Touched(..) => false,
            };
            self.notices.extend(is_wanted.then_some(notice));
        }
        for change in &changes {
            if let LoggedChange::Content(ino) = change.2.change {
                let modified = self.touched.entry((ino, Touch::Modified));
                let modified = modified.or_insert((FileKind::Regular, None));
                modified.1 = writer(change).or(modified.1);
            } else if let LoggedChange::Attributes(ino, kind) = change.2.change {
                self.touched.insert((ino, Touch::Attributes), (kind, None));
            }
        }
        if core::mem::take(&mut self.needs_refresh) {
            self.refresh = self.index.held(kernel);
            let root = (self.root, Touch::Attributes);
            self.touched.insert(root, (FileKind::Directory, None));
        }
        match self.refresh.next() {
            Some(_) => self.stage = Stage::Refreshing,
            None => self.begin_search(kernel),
        }
    }

    fn add_refresh(&mut self, links: &[Link], kernel: &dyn Kernel) {
        for link in links {
            if kernel.holds(link.dir) || kernel.holds(link.child) {
                let how = match link.kind == FileKind::Regular {
                    true => Touch::Modified,
                    false => Touch::Attributes,
                };
                let touch = self.touched.entry((link.child, how));
                touch.or_insert((link.kind, None));
            }
        }
    }

    fn begin_search(&mut self, kernel: &dyn Kernel) {
        let inos = self.touched.keys().map(|it| it.0);
        let inos = inos.filter(|it| *it != self.root).collect();
        self.index.find(&inos, kernel);
        self.stage = Stage::Searching;
    }

    /// The directories whose paths the notices need.
    fn directories(&self, kernel: &dyn Kernel) -> SortedSet<Ino> {
        let (mut dirs, mut moved) = (SortedSet::new(), Vec::new());
        for notice in &self.notices {
            match notice {
                Notice::Created(link) | Notice::Deleted(link) => _ = dirs.insert(link.dir),
                Notice::Moved(from, to) => {
                    dirs.extend([from.dir, to.dir]);
                    if from.kind == FileKind::Directory && kernel.holds(from.child) {
                        moved.extend([from.dir, from.child]);
                    }
                }
                Notice::Displaced(_) | Notice::Touched(..) => {}
            }
        }
        for (&(ino, _), (kind, _)) in self.touched.iter() {
            dirs.extend(self.index.names.of(ino).map(|it| it.dir));
            dirs.extend((*kind == FileKind::Directory).then_some(ino));
        }
        dirs.retain(|dir| kernel.holds(*dir));
        dirs.extend(moved);
        dirs
    }

    /// Ends a round. It returns the changes that concern an inode in the kernel's cache, except those of the mount's own
    /// sessions: first those of names, in order.
    pub fn take_notices(&mut self, kernel: &dyn Kernel) -> Vec<Notice> {
        if !matches!(self.stage, Stage::Done) {
            return Vec::new();
        }
        self.stage = Stage::Idle;
        let (mut notices, touched) = (
            core::mem::take(&mut self.notices),
            core::mem::take(&mut self.touched),
        );
        for (&(ino, how), &(kind, writer)) in touched.iter() {
            let is_covered = how == Touch::Filled && touched.contains_key(&(ino, Touch::Modified));
            let is_in_held_dir = || self.names().of(ino).any(|it| kernel.holds(it.dir));
            if !is_in_held_dir() && !kernel.holds(ino) {
                continue;
            }
            notices.extend((!is_covered).then_some(Notice::Touched(ino, kind, how)));
            if let Some((session, stamp)) = writer {
                let close = match how == Touch::Filled {
                    true => Touch::ClosedIfNew,
                    false => Touch::Closed,
                };
                self.closes.add(Writer { ino, session }, stamp, close);
            }
        }
        notices
    }
}
