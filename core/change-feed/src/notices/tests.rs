//! A follower against a volume in one region.

use super::*;

const VOLUME: VolumeId = VolumeId(1);
const ROOT: Ino = Ino(1);
const OWN: SessionId = SessionId(7);
const OTHER: SessionId = SessionId(8);

fn link(dir: Ino, name: &str, child: u64) -> Link {
    Link {
        dir,
        name: name.into(),
        child: Ino(child),
        kind: if child < 10 {
            FileKind::Directory
        } else {
            FileKind::Regular
        },
    }
}

#[derive(Default)]
struct Region {
    links: Vec<Link>,
    log: Vec<ChangeRecord>,
    /// The records before this one are trimmed.
    since: usize,
    open: Vec<Ino>,
}

fn stamp(count: usize) -> Timestamp {
    Timestamp {
        seconds: count.try_into().unwrap(),
        nanos: 0,
    }
}

impl Region {
    fn log(&mut self, session: SessionId, changes: impl IntoIterator<Item = LoggedChange>) {
        for change in changes {
            if let LoggedChange::Linked(link) = &change {
                self.links.push(link.clone());
            } else if let LoggedChange::Unlinked(link) | LoggedChange::Displaced(link) = &change {
                self.links.retain(|it| it != link);
            }
            self.log.push(ChangeRecord::new(change, Some(session)));
        }
    }

    fn reply(&self, query: &FeedQuery) -> FeedReply {
        match &query.kind {
            FeedQueryKind::Start => FeedReply::Started {
                last: stamp(self.log.len()),
                next: None,
            },
            FeedQueryKind::Links(_) => FeedReply::Links {
                links: self.links.clone(),
                root: None,
                next: None,
            },
            FeedQueryKind::Records(after) if *after >= stamp(self.since) => {
                let all = (1..).map(stamp).zip(self.log.iter().cloned());
                let records = Vec::from_iter(all.filter(|it| it.0 > *after).take(4096));
                let is_last = records.len() < 4096;
                FeedReply::Records { records, is_last }
            }
            FeedQueryKind::Closed(asked) => {
                let closed = asked.iter().filter(|it| !self.open.contains(&it.0.ino));
                FeedReply::Closed(closed.map(|it| it.0).collect())
            }
            FeedQueryKind::Records(_) | FeedQueryKind::Changes(_) => FeedReply::Gap,
        }
    }

    /// One round, in a kernel that caches only the root.
    fn round(&self, follower: &mut Follower) -> Vec<Notice> {
        while let Some(query) = follower.requests().pop() {
            follower.on_reply(&query, self.reply(&query));
            follower.on_reply(&query, self.reply(&query));
        }
        follower.take_notices(&|ino| ino == ROOT, &|session| session == OWN)
    }
}

fn started(links: &[Link]) -> (Region, Follower) {
    let region = Region {
        links: links.to_vec(),
        ..Region::default()
    };
    let mut follower = Follower::new(VOLUME, ROOT, Positions::new());
    assert_eq!(region.round(&mut follower), []);
    (region, follower)
}

#[test]
fn a_replacement_is_a_move_and_then_a_change_under_the_final_name() {
    use LoggedChange::{Content, Displaced, Linked, Unlinked};
    let [old, new, temporary] = [("a", 10), ("a", 11), ("a~", 11)].map(|it| link(ROOT, it.0, it.1));
    for is_removed_first in [false, true] {
        let (mut region, mut follower) = started(core::slice::from_ref(&old));
        let mut rename = vec![Displaced(old.clone()), Linked(new.clone())];
        rename.insert(
            if is_removed_first { 0 } else { 2 },
            Unlinked(temporary.clone()),
        );
        region.log(OTHER, [Linked(temporary.clone()), Content(Ino(11))]);
        region.log(OTHER, rename);
        let mut notices = region.round(&mut follower);
        notices.retain(|it| *it != Notice::Displaced(old.clone()));
        let moved = Notice::Moved(temporary.clone(), new.clone());
        let modified = Notice::Touched(Ino(11), Touch::Modified);
        assert_eq!(
            notices,
            [Notice::Created(temporary.clone()), moved, modified]
        );
        assert_eq!(
            Vec::from_iter(follower.names().all()),
            core::slice::from_ref(&new)
        );
    }
}

#[test]
fn own_changes_and_those_in_uncached_directories_are_left_out() {
    let (mut region, mut follower) = started(&[link(ROOT, "d", 2), link(Ino(2), "f", 10)]);
    region.log(OWN, [LoggedChange::Linked(link(ROOT, "own", 11))]);
    region.log(
        OTHER,
        [
            LoggedChange::Linked(link(Ino(2), "g", 12)),
            LoggedChange::Content(Ino(10)),
        ],
    );
    assert_eq!(region.round(&mut follower), []);
    region.log(OTHER, [LoggedChange::Content(Ino(11))]);
    assert_eq!(
        region.round(&mut follower),
        [Notice::Touched(Ino(11), Touch::Modified)]
    );
    assert_eq!(follower.names().path(ROOT, Ino(2)), Some(vec!["d".into()]));
    assert_eq!(follower.names().path(Ino(2), ROOT), None);
}

#[test]
fn a_close_comes_once_and_only_after_the_writer_has_closed() {
    let (mut region, mut follower) = started(&[link(ROOT, "f", 10)]);
    region.open.push(Ino(10));
    region.log(OTHER, [LoggedChange::Content(Ino(10))]);
    assert_eq!(region.round(&mut follower).len(), 1);
    assert_eq!(region.round(&mut follower), []);
    region.open.clear();
    assert_eq!(
        region.round(&mut follower),
        [Notice::Touched(Ino(10), Touch::Closed)]
    );
    assert_eq!(region.round(&mut follower), []);
}

#[test]
fn a_gap_is_bridged_by_comparing_names_and_touching_all_that_is_cached() {
    let [kept, deleted, created] =
        [("k", 10), ("d", 11), ("c", 12)].map(|it| link(ROOT, it.0, it.1));
    let (mut region, mut follower) = started(&[kept, deleted.clone()]);
    let saved = follower.positions().unwrap().clone();
    region.log(
        OTHER,
        [
            LoggedChange::Unlinked(deleted.clone()),
            LoggedChange::Linked(created.clone()),
        ],
    );
    region.since = 1;
    let expected = [
        Notice::Deleted(deleted),
        Notice::Created(created),
        Notice::Touched(ROOT, Touch::Attributes),
        Notice::Touched(Ino(10), Touch::Modified),
        Notice::Touched(Ino(12), Touch::Modified),
    ];
    assert_eq!(region.round(&mut follower), expected);
    // A successor knows no earlier names.
    assert_eq!(
        region.round(&mut Follower::new(VOLUME, ROOT, saved)),
        expected[2..]
    );
}

#[test]
fn a_successor_resumes_a_burst_in_bounded_rounds() {
    let (mut region, follower) = started(&[]);
    let mut follower = Follower::new(VOLUME, ROOT, follower.positions().unwrap().clone());
    let create =
        |number: u64| LoggedChange::Linked(link(ROOT, &alloc::format!("{number}"), number));
    region.log(OTHER, (10..30_010).map(create));
    let mut created = 0;
    while !follower.is_current() {
        let notices = region.round(&mut follower);
        assert!(notices.len() < 3 * CHANGES_MAX);
        created += notices
            .iter()
            .filter(|it| matches!(it, Notice::Created(_)))
            .count();
    }
    assert_eq!(created, 30_000);
    assert!(follower.open.len() <= OPEN_MAX);
}
