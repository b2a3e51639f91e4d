//! Checks that a history is linearizable: that its calls have an order that respects real time, and in which a local
//! filesystem would have given the same replies (Wing and Gong 1993, with Lowe's memoisation of states, 2017).
//!
//! This module searches; the reference filesystem defines the correct replies.
//!
//! A call with an unknown outcome may take effect at any time, so most histories have far too many orders. Of the
//! orders that differ only in unobserved positions of such calls, the search tries one: that in which each call is as
//! late as possible, just before it is observed. It also tries only the calls that may affect a pending one.

#[cfg(test)]
mod every_order;
mod idle;
mod placed;
mod seen_writes;
mod settled;
pub mod smallest;

use std::collections::{BTreeSet, HashSet};
use std::hash::{BuildHasher, Hash};

use polyfs_schema::vfs::Call;

use crate::history::{Event, History, Kind};
use crate::reference::{Places, Tree};
use idle::Idle;
use placed::Placed;
use settled::Settled;

/// The result of a check.
#[derive(Debug, PartialEq, Eq)]
pub enum Verdict {
    /// A valid order exists.
    Linearizable,
    /// No valid order exists. Events are numbered as in [`History::in_order`], and those that ended before the dead end
    /// are not listed.
    Violated {
        /// The longest order found has this many events.
        longest: usize,
        /// The calls that were pending at the dead end, each with the reference's reply there.
        stuck: Vec<(usize, String)>,
    },
    /// The search exceeded its limit of states. The fields are as for a violation.
    TooHard {
        /// The longest order found has this many events.
        longest: usize,
        /// The calls that were pending at the end of the longest order.
        stuck: Vec<(usize, String)>,
    },
}

/// The most states that a search tries.
const STATES_MAX: usize = 1_000_000;
/// The same for a search that another will follow. One that never backtracks needs less than one for each event.
const QUICK_STATES_PER_EVENT: usize = 2;

struct Search<'a> {
    events: &'a [Event],
    settled: Settled,
    /// Calls with unknown outcomes that are tried first instead of last.
    early: &'a BTreeSet<usize>,
    tried: HashSet<u64, std::hash::RandomState>,
    longest: usize,
    /// The state at the end of the longest order, and the events that could not follow it.
    stuck: Option<(Tree, Vec<usize>)>,
}

/// Checks a history that began in the state `start`.
#[must_use]
pub fn check(start: &Tree, history: &History) -> Verdict {
    let history = history.in_order();
    let events = history.events();
    // Only the order of the search differs, so each gives the same verdict if it ends.
    let (none, seen) = (BTreeSet::new(), seen_writes::of(events));
    if !seen.is_empty() {
        for early in [&none, &seen] {
            match search(start, events, early, QUICK_STATES_PER_EVENT * events.len()) {
                Verdict::TooHard { .. } => {}
                verdict => return verdict,
            }
        }
    }
    search(start, events, &none, STATES_MAX)
}

fn search(start: &Tree, events: &[Event], early: &BTreeSet<usize>, states_max: usize) -> Verdict {
    let mut search = Search {
        events,
        settled: Settled::of(events),
        early,
        tried: HashSet::default(),
        longest: 0,
        stuck: None,
    };
    let mut stack = vec![Frame::new(start.clone(), events)];
    while let Some(frame) = stack.last_mut() {
        if frame.placed.is_complete(events) {
            return Verdict::Linearizable;
        }
        if search.tried.len() > states_max {
            return Verdict::TooHard {
                longest: search.longest,
                stuck: search.explain(),
            };
        }
        match search.next(frame) {
            Some(next) => stack.push(next),
            None => drop(stack.pop()),
        }
    }
    Verdict::Violated {
        longest: search.longest,
        stuck: search.explain(),
    }
}

/// A prefix of an order: the events already placed, and the candidates for the next.
struct Frame {
    tree: Tree,
    placed: Placed,
    candidates: Vec<usize>,
    /// Whether calls with unknown outcomes have been added to the candidates, as a last resort.
    has_unknown: bool,
    idle: Idle,
}

impl Frame {
    fn new(tree: Tree, events: &[Event]) -> Self {
        let mut frame = Self {
            tree,
            placed: Placed::nothing(events),
            candidates: Vec::new(),
            has_unknown: false,
            idle: Idle::default(),
        };
        frame.find_candidates(events);
        frame.place_what_changes_nothing(events);
        frame
    }

    fn find_candidates(&mut self, events: &[Event]) {
        self.candidates = self.placed.candidates(events).known;
        // Tried from the back: the call that ended first is the likeliest to come first.
        self.candidates.sort_by_key(|number| {
            std::cmp::Reverse(events[*number].ended.as_ref().map(|(end, _)| *end))
        });
    }

    /// Adds the calls with unknown outcomes that may affect a candidate, directly or through another such call.
    fn find_unknown(&mut self, events: &[Event]) {
        self.has_unknown = true;
        let open = self.placed.candidates(events);
        if open.unknown.is_empty() {
            return;
        }
        let places = Places::of(&self.tree);
        let mut matters = BTreeSet::new();
        for number in open.known {
            let concerns = places.concerns(&events[number]);
            matters.extend(concerns.looks_at);
            matters.extend(concerns.changes);
        }
        let concerns = |number| (number, places.concerns(&events[number]));
        let mut rest: Vec<_> = open.unknown.into_iter().map(concerns).collect();
        loop {
            let (found, others): (Vec<_>, Vec<_>) = rest
                .into_iter()
                .partition(|(_, concerns)| !concerns.changes.is_disjoint(&matters));
            if found.is_empty() {
                return;
            }
            // Tried from the back: direct effects first, and among those the latest call.
            let numbers = found.iter().map(|(number, _)| *number);
            self.candidates.splice(0..0, numbers);
            for (_, concerns) in found {
                matters.extend(concerns.looks_at);
                matters.extend(concerns.changes);
            }
            rest = others;
        }
    }

    /// Whether an event is a loss that can be postponed. A crashed mount leaves one for each of its files, and they all
    /// overlap. So each is tried only when it must come next, or when another call may be about to observe it.
    fn can_wait(&self, number: usize, events: &[Event]) -> bool {
        let (Kind::Lost, Call::Sync { ino, .. }) = (events[number].kind, &events[number].call)
        else {
            return false;
        };
        let open = self.placed.candidates(events);
        let end = |number: &&usize| events[**number].ended.as_ref().map(|(end, _)| *end);
        if open.known.iter().min_by_key(end) == Some(&number) {
            return false;
        }
        let places = Places::of(&self.tree);
        let others = open.known.iter().chain(&open.unknown);
        !others
            .map(|other| &events[*other])
            .any(|other| other.kind != Kind::Lost && places.may_see(other, *ino))
    }

    fn with(&self, number: usize, tree: Tree, events: &[Event]) -> Self {
        let mut next = Self {
            tree,
            placed: self.placed.clone(),
            candidates: Vec::new(),
            has_unknown: false,
            idle: self.idle.clone(),
        };
        next.placed.insert(number, events);
        next.idle.place(number, (&self.tree, &next.tree), events);
        next.find_candidates(events);
        next.place_what_changes_nothing(events);
        next
    }

    /// Greedily places eligible read-only calls that match: any order that has one later stays valid with it here. This
    /// is not true of a call that merely has no effect now, like truncating an empty file.
    fn place_what_changes_nothing(&mut self, events: &[Event]) {
        let fits = |frame: &Self, number: &usize| {
            let event = &events[*number];
            asks_only(event)
                && frame
                    .tree
                    .after(event)
                    .is_some_and(|after| after == frame.tree)
        };
        while let Some(number) = self
            .candidates
            .iter()
            .rev()
            .find(|number| fits(self, number))
            .copied()
        {
            self.placed.insert(number, events);
            self.idle.place(number, (&self.tree, &self.tree), events);
            self.find_candidates(events);
        }
    }
}

/// Whether a call is read-only or failed.
fn asks_only(event: &Event) -> bool {
    match &event.ended {
        Some((_, Err(_))) => true,
        Some((_, Ok(_))) => {
            only_asks(&event.call) && matches!(event.kind, Kind::Call | Kind::Named)
        }
        None => false,
    }
}

/// Whether a call is read-only, whatever its outcome.
const fn only_asks(call: &Call) -> bool {
    matches!(
        call,
        Call::Lookup { .. }
            | Call::GetAttr { .. }
            | Call::Revalidate { .. }
            | Call::ReadLink { .. }
            | Call::OpenDir { .. }
            | Call::Read { .. }
            | Call::Sync { .. }
            | Call::ReadDir { .. }
            | Call::ReleaseDir { .. }
            | Call::StatFs
            | Call::GetXattr { .. }
            | Call::ListXattr { .. }
            | Call::TestLock { .. }
            | Call::Seek { .. }
    )
}

impl Search<'_> {
    fn next(&mut self, frame: &mut Frame) -> Option<Frame> {
        loop {
            let Some(number) = frame.candidates.pop() else {
                if frame.has_unknown {
                    return None;
                }
                frame.find_unknown(self.events);
                continue;
            };
            let event = &self.events[number];
            if !self.settled.admits(&frame.tree, event) || frame.can_wait(number, self.events) {
                continue;
            }
            let Some(mut tree) = frame.tree.after(event) else {
                continue;
            };
            // Skip a call with an unknown outcome that no other call would observe.
            if event.ended.is_none() && tree == frame.tree
                || frame.idle.is_stood_for(number, &tree, self.events)
            {
                continue;
            }
            tree.keep_hashes();
            let mut next = frame.with(number, tree, self.events);
            let state = (&next.tree, &next.placed, &next.idle);
            let state = self.tried.hasher().hash_one(state);
            if self.tried.insert(state) {
                self.remember(&next);
                if !self.early.is_empty() {
                    let unknown = next.placed.candidates(self.events).unknown.into_iter();
                    let early = unknown.filter(|number| self.early.contains(number));
                    next.candidates.extend(early.rev());
                }
                return Some(next);
            }
        }
    }

    fn remember(&mut self, frame: &Frame) {
        let length = frame.placed.count();
        if length > self.longest {
            self.longest = length;
            self.stuck = Some((frame.tree.clone(), frame.candidates.clone()));
        }
    }

    fn explain(&self) -> Vec<(usize, String)> {
        let Some((tree, open)) = &self.stuck else {
            return Vec::new();
        };
        let told = |number: &usize| {
            let event = &self.events[*number];
            let outcome = event.ended.as_ref().map(|(_, outcome)| outcome);
            (*number, tree.expects(event.client, &event.call, outcome))
        };
        open.iter().map(told).collect()
    }
}

const _: fn() = || {
    fn hashes<T: Hash>() {}
    hashes::<Tree>();
};

#[cfg(test)]
mod tests {
    use super::*;
    use bytes::Bytes;
    use polyfs_schema::attr::{Attr, FileKind, NewInode, SetAttr};
    use polyfs_schema::error::FsError;
    use polyfs_schema::ids::{Fence, VolumeId};
    use polyfs_schema::place::{Cookie, Ino, NameHash, Salt};
    use polyfs_schema::time::Timestamp;
    use polyfs_schema::vfs::{DirEntry, Handle, OpenFlags, Outcome, RenameMode, Reply};

    use crate::history::ClientId;

    const ROOT: Ino = Ino(1);
    const A: ClientId = ClientId(1);
    const B: ClientId = ClientId(2);

    fn attr(ino: u64, size: u64) -> Attr {
        let time = Timestamp::default();
        Attr {
            ino: Ino(ino),
            kind: FileKind::Regular,
            mode: 0o644,
            nlink: 1,
            uid: 0,
            gid: 0,
            rdev: 0,
            size,
            allocated: 0,
            atime: time,
            mtime: time,
            ctime: time,
            btime: time,
            change: 0,
            fence: Fence(0),
            volume: VolumeId(1),
            salt: Salt(0),
            parent: ROOT,
        }
    }

    fn create(name: &[u8], exclusive: bool) -> Call {
        let new = NewInode {
            kind: FileKind::Regular,
            mode: 0o644,
            uid: 0,
            gid: 0,
            rdev: 0,
            target: Bytes::new(),
        };
        let flags = OpenFlags {
            read: true,
            write: true,
            exclusive,
            ..OpenFlags::default()
        };
        Call::Create {
            dir: ROOT,
            name: name.to_vec(),
            new,
            flags,
        }
    }

    fn write(ino: u64, data: &'static [u8]) -> Call {
        Call::Write {
            ino: Ino(ino),
            handle: Handle(1),
            offset: Some(0),
            data: Bytes::from_static(data),
            mapped: false,
        }
    }

    fn read(ino: u64) -> Call {
        Call::Read {
            ino: Ino(ino),
            handle: Handle(1),
            offset: 0,
            size: 10,
        }
    }

    fn data(bytes: &'static [u8]) -> Outcome {
        Ok(Reply::Data(Bytes::from_static(bytes)))
    }

    fn judge(build: impl FnOnce(&mut History)) -> Verdict {
        let mut history = History::default();
        let made = history.invoke(A, create(b"f", true));
        history.end(made, Ok(Reply::Created(attr(7, 0), Handle(1))));
        build(&mut history);
        check(&Tree::new(ROOT, 0o755, 0, 0), &history)
    }

    #[test]
    fn only_unknown_writes_that_a_later_read_returns_are_tried_early() {
        let mut history = History::default();
        history.invoke(A, write(7, b"returned"));
        history.invoke(A, write(7, b"vanished"));
        history.invoke(A, write(8, b"returned"));
        let seen = history.invoke(B, read(7));
        history.end(seen, data(b"..returned"));
        assert_eq!(seen_writes::of(history.events()), BTreeSet::from([0]));
    }

    #[test]
    fn a_sequential_history_is_linearizable() {
        let verdict = judge(|history| {
            let wrote = history.invoke(A, write(7, b"new"));
            history.end(wrote, Ok(Reply::Written(3)));
            let seen = history.invoke(B, read(7));
            history.end(seen, data(b"new"));
        });
        assert_eq!(verdict, Verdict::Linearizable);
    }

    /// Truncating an empty file has no effect at first, but must not be placed before a concurrent write.
    #[test]
    fn a_call_without_effect_now_is_not_placed_greedily() {
        let verdict = judge(|history| {
            let cut = history.invoke(
                A,
                Call::SetAttr {
                    ino: Ino(7),
                    set: SetAttr::default(),
                    size: Some(0),
                    handle: None,
                },
            );
            let wrote = history.invoke(B, write(7, b"new"));
            history.end(wrote, Ok(Reply::Written(3)));
            history.end(cut, Ok(Reply::Attr(attr(7, 0))));
            let seen = history.invoke(B, read(7));
            history.end(seen, data(b""));
        });
        assert_eq!(verdict, Verdict::Linearizable);
    }

    #[test]
    fn a_stale_read_is_found() {
        let verdict = judge(|history| {
            let wrote = history.invoke(A, write(7, b"new"));
            history.end(wrote, Ok(Reply::Written(3)));
            let seen = history.invoke(B, read(7));
            history.end(seen, data(b""));
        });
        assert!(matches!(verdict, Verdict::Violated { .. }));
    }

    #[test]
    fn a_concurrent_write_may_be_seen_but_never_disappears_again() {
        let seen_then = |first: &'static [u8], second: &'static [u8]| {
            judge(|history| {
                history.invoke(A, write(7, b"new"));
                for bytes in [first, second] {
                    let seen = history.invoke(B, read(7));
                    history.end(seen, data(bytes));
                }
            })
        };
        assert_eq!(seen_then(b"", b""), Verdict::Linearizable);
        assert_eq!(seen_then(b"", b"new"), Verdict::Linearizable);
        assert!(matches!(seen_then(b"new", b""), Verdict::Violated { .. }));
    }

    /// Whether a listing may return these names for one file, which is concurrently renamed from "f" to "g" if `moved`.
    fn may_list(names: &[&[u8]], moved: bool, cut: bool) -> bool {
        let verdict = judge(|history| {
            // The file has the place of its first name.
            let fits = |salt: &Salt| NameHash::of(*salt, b"f").place(ROOT) == Ino(7).place();
            let root = Attr {
                salt: (0..).map(Salt).find(fits).expect("one in 256 does"),
                kind: FileKind::Directory,
                mode: 0o755,
                nlink: 2,
                ..attr(1, 1)
            };
            let seen = history.invoke(B, Call::GetAttr { ino: ROOT });
            history.end(seen, Ok(Reply::Attr(root)));
            let (handle, cookie) = (Handle(0), Cookie::START);
            let listed = history.invoke(
                B,
                Call::ReadDir {
                    ino: ROOT,
                    handle,
                    cookie,
                    limit: 9,
                    plus: false,
                },
            );
            if moved {
                let (name, to_name, mode) = (b"f".to_vec(), b"g".to_vec(), RenameMode::Replace);
                let rename = Call::Rename {
                    dir: ROOT,
                    name,
                    to_dir: ROOT,
                    to_name,
                    mode,
                    victim: None,
                };
                let renamed = history.invoke(A, rename);
                history.end(renamed, Ok(Reply::Done));
            }
            let entry = |name: &&[u8]| DirEntry {
                cookie: Cookie(name[0].into()),
                name: name.to_vec(),
                ino: Ino(7),
                kind: FileKind::Regular,
                attr: None,
            };
            history.end(
                listed,
                Ok(Reply::Entries(names.iter().map(entry).collect())),
            );
            if cut {
                history.cut_everywhere();
            }
        });
        verdict == Verdict::Linearizable
    }

    #[test]
    fn only_a_split_directory_is_listed_non_atomically() {
        for cut in [false, true] {
            assert!(may_list(&[b"f"], false, cut) && may_list(&[b"g"], true, cut));
            assert_eq!(may_list(&[b"f", b"g"], true, cut), cut);
            assert!(!may_list(&[b"f", b"f"], false, cut) && !may_list(&[b"g", b"f"], true, cut));
            assert_eq!(may_list(&[], true, cut), cut);
            assert!(!may_list(&[], false, cut), "it was there all the time");
            assert!(!may_list(&[b"f", b"g"], false, cut), "it never was");
        }
    }

    #[test]
    fn reading_data_that_was_never_written_is_a_violation() {
        let verdict = judge(|history| {
            let seen = history.invoke(B, read(7));
            history.end(seen, data(b"phantom"));
        });
        assert!(matches!(verdict, Verdict::Violated { .. }));
    }

    #[test]
    fn an_exclusive_create_succeeds_once() {
        let both = |second: Outcome| {
            judge(|history| {
                let one = history.invoke(A, create(b"x", true));
                let two = history.invoke(B, create(b"x", true));
                history.end(one, Ok(Reply::Created(attr(8, 0), Handle(2))));
                history.end(two, second);
            })
        };
        assert_eq!(both(Err(FsError::Exists)), Verdict::Linearizable);
        let twice = both(Ok(Reply::Created(attr(9, 0), Handle(2))));
        assert!(matches!(twice, Verdict::Violated { .. }));
    }

    /// Appended data never changes, so the final read reveals an order that a blind search would not find in time.
    #[test]
    fn concurrent_appends_are_ordered_by_the_final_read() {
        let record = |number: u64| Bytes::from(number.to_le_bytes().to_vec());
        let order = [7, 2, 9, 4, 11, 0, 5, 10, 1, 8, 3, 6];
        let judge_read = |shown: Vec<u8>| {
            judge(|history| {
                let append = |number: &u64| Call::Write {
                    ino: Ino(7),
                    handle: Handle(1),
                    offset: None,
                    data: record(*number),
                    mapped: false,
                };
                let mut under_way = Vec::new();
                for number in 0..12 {
                    under_way.push(history.invoke(ClientId(number), append(&number.into())));
                }
                for call in under_way {
                    history.end(call, Ok(Reply::Written(8)));
                }
                let seen = history.invoke(
                    B,
                    Call::Read {
                        ino: Ino(7),
                        handle: Handle(1),
                        offset: 0,
                        size: 4096,
                    },
                );
                history.end(seen, Ok(Reply::Data(shown.into())));
            })
        };
        let whole: Vec<u8> = order.into_iter().flat_map(record).collect();
        assert_eq!(judge_read(whole.clone()), Verdict::Linearizable);
        let lost = judge_read(whole[..88].to_vec());
        assert!(matches!(lost, Verdict::Violated { .. }), "{lost:?}");
    }

    /// Two mounts crash repeatedly in the middle of a call, and the violation at the end is unrelated.
    #[test]
    fn calls_with_unknown_outcomes_are_tried_only_where_relevant() {
        let verdict = judge(|history| {
            for number in 0..40 {
                let (name, other) = (vec![b'a', number], vec![b'b', number]);
                history.invoke(A, create(&name, true));
                let (dir, to_dir, mode) = (ROOT, ROOT, RenameMode::Replace);
                history.invoke(
                    B,
                    Call::Rename {
                        dir,
                        name,
                        to_dir,
                        to_name: other,
                        mode,
                        victim: None,
                    },
                );
                let wrote = history.invoke(A, write(7, b"new"));
                history.end(wrote, Ok(Reply::Written(3)));
            }
            let seen = history.invoke(B, read(7));
            history.end(seen, data(b"old"));
        });
        assert!(matches!(verdict, Verdict::Violated { .. }), "{verdict:?}");
    }

    #[test]
    fn a_violation_shrinks_to_a_small_counterexample() {
        let mut history = History::default();
        let made = history.invoke(A, create(b"f", true));
        history.end(made, Ok(Reply::Created(attr(7, 0), Handle(1))));
        let step = |history: &mut History, call: Call, outcome: Outcome| {
            let event = history.invoke(B, call);
            history.end(event, outcome);
        };
        for _ in 0..20 {
            step(&mut history, read(7), data(b""));
        }
        step(&mut history, write(7, b"new"), Ok(Reply::Written(3)));
        step(&mut history, read(7), data(b"new"));
        step(&mut history, read(7), data(b"old"));
        step(&mut history, read(7), data(b"new"));
        let small = smallest::of(&Tree::new(ROOT, 0o755, 0, 0), &history);
        let calls: Vec<&Call> = small.events().iter().map(|event| &event.call).collect();
        assert_eq!(calls, [&create(b"f", true), &write(7, b"new"), &read(7)]);
    }

    #[test]
    fn files_are_checked_one_by_one() {
        let mut history = History::default();
        for (name, ino, handle) in [(b"f", 7, 1), (b"g", 8, 2)] {
            let made = history.invoke(A, create(name, true));
            history.end(made, Ok(Reply::Created(attr(ino, 0), Handle(handle))));
            let wrote = history.invoke(A, write(ino, b"new"));
            history.end(wrote, Ok(Reply::Written(3)));
        }
        let parts = history.by_file();
        let lengths: Vec<usize> = parts.iter().map(|part| part.events().len()).collect();
        assert_eq!(lengths, [3, 3]);
    }

    #[test]
    fn an_unknown_create_may_have_inherited_a_group_that_is_not_passed_on_any_more() {
        let verdict = judge(|history| {
            let chmod = |history: &mut History, mode| {
                let (gid, kind) = (20, FileKind::Directory);
                let set = SetAttr {
                    mode: Some(mode),
                    gid: Some(gid),
                    ..SetAttr::default()
                };
                let (ino, size, handle) = (ROOT, None, None);
                let call = Call::SetAttr {
                    ino,
                    set,
                    size,
                    handle,
                };
                let changed = history.invoke(B, call);
                let root = Attr {
                    kind,
                    mode,
                    gid,
                    nlink: 2,
                    ..attr(1, 1)
                };
                history.end(changed, Ok(Reply::Attr(root)));
            };
            chmod(history, 0o2755);
            history.invoke(A, create(b"x", true));
            chmod(history, 0o755);
            let (dir, name) = (ROOT, b"x".to_vec());
            let seen = history.invoke(B, Call::Lookup { dir, name });
            history.end(
                seen,
                Ok(Reply::Attr(Attr {
                    gid: 20,
                    ..attr(31, 0)
                })),
            );
        });
        assert_eq!(verdict, Verdict::Linearizable);
    }

    #[test]
    fn the_inode_of_an_unknown_create_is_recognised_when_seen() {
        let verdict = judge(|history| {
            history.invoke(A, create(b"x", true));
            let seen = history.invoke(
                B,
                Call::Lookup {
                    dir: ROOT,
                    name: b"x".to_vec(),
                },
            );
            history.end(seen, Ok(Reply::Attr(attr(31, 0))));
            let again = history.invoke(
                B,
                Call::Lookup {
                    dir: ROOT,
                    name: b"x".to_vec(),
                },
            );
            history.end(again, Ok(Reply::Attr(attr(31, 0))));
        });
        assert_eq!(verdict, Verdict::Linearizable);
    }
}
