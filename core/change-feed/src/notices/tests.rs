//! A follower against a volume in one region.

use alloc::format;
use core::cell::{Cell, RefCell};

use polyfs_schema::place::{Bucket, Cookie};

use super::*;

const VOLUME: VolumeId = VolumeId(1);
const ROOT: Ino = dir(0);
const OWN: SessionId = SessionId(7);
const OTHER: SessionId = SessionId(8);
const PAGE: usize = 1000;

const fn dir(bucket: u32) -> Ino {
    Ino::new(Place::new(Bucket(bucket), 0), 1)
}

fn link(dir: Ino, name: &str, child: u64) -> Link {
    Link {
        dir,
        name: name.into(),
        child: Ino(child),
        kind: FileKind::Regular,
    }
}

fn subdir(parent: Ino, name: &str, child: Ino) -> Link {
    Link {
        kind: FileKind::Directory,
        ..link(parent, name, child.0)
    }
}

fn touched(child: u64, how: Touch) -> Notice {
    Notice::Touched(Ino(child), FileKind::Regular, how)
}

fn stamp(count: usize) -> Timestamp {
    Timestamp {
        seconds: count.try_into().unwrap(),
        nanos: 0,
    }
}

/// The region, and the kernel of the following mount.
#[derive(Default)]
struct World {
    links: SortedMap<Vec<u8>, Link>,
    log: Vec<ChangeRecord>,
    /// The records before this one are trimmed.
    since: usize,
    open: SortedSet<Ino>,
    held: SortedSet<Ino>,
    new_dirs: RefCell<Vec<Ino>>,
    /// Requests, and the entries or questions in them.
    work: Cell<usize>,
}

impl Kernel for World {
    fn holds(&self, ino: Ino) -> bool {
        self.held.contains(&ino)
    }

    fn take_directories(&self) -> Vec<Ino> {
        self.new_dirs.take()
    }

    fn is_own(&self, session: SessionId) -> bool {
        session == OWN
    }
}

fn key_of(link: &Link) -> Vec<u8> {
    [key::entry(link.dir, Cookie(3)), link.name.clone()].concat()
}

impl World {
    fn started(links: impl IntoIterator<Item = Link>) -> (Self, Follower) {
        let mut world = Self::default();
        (world.links).extend(links.into_iter().map(|it| (key_of(&it), it)));
        world.hold(ROOT);
        let mut follower = Follower::new(VOLUME.mount_log(), ROOT, Positions::new());
        assert_eq!(world.round(&mut follower), []);
        (world, follower)
    }

    fn hold(&mut self, dir: Ino) {
        self.held.insert(dir);
        self.new_dirs.get_mut().push(dir);
    }

    fn log(&mut self, session: SessionId, changes: impl IntoIterator<Item = LoggedChange>) {
        for change in changes {
            if let LoggedChange::Linked(link) = &change {
                self.links.insert(key_of(link), link.clone());
            } else if let LoggedChange::Unlinked(link) | LoggedChange::Displaced(link) = &change {
                self.links.remove(&key_of(link));
            }
            self.log.push(ChangeRecord::new(change, Some(session)));
        }
    }

    fn reply(&self, query: &FeedQuery) -> FeedReply {
        self.work.update(|it| it + 1);
        match &query.kind {
            FeedQueryKind::Start => FeedReply::Started {
                last: stamp(self.log.len()),
                next: None,
            },
            FeedQueryKind::Links(from) => {
                let mut rest = self.links.range(from.clone()..);
                let links = Vec::from_iter(rest.by_ref().take(PAGE).map(|it| it.1.clone()));
                self.work.update(|it| it + links.len());
                let (root, next) = (None, rest.next().map(|it| it.0.clone()));
                FeedReply::Links { links, root, next }
            }
            FeedQueryKind::Records(after) if *after >= stamp(self.since) => {
                let all = (1..).map(stamp).zip(&self.log).filter(|it| it.0 > *after);
                let records = Vec::from_iter(all.take(PAGE).map(|it| (it.0, it.1.clone())));
                let is_last = records.len() < PAGE;
                FeedReply::Records { records, is_last }
            }
            FeedQueryKind::Closed(asked) => {
                self.work.update(|it| it + asked.len());
                let closed = asked.iter().filter(|it| !self.open.contains(&it.0.ino));
                FeedReply::Closed(closed.map(|it| it.0).collect())
            }
            FeedQueryKind::Records(_) | FeedQueryKind::Changes(_) => FeedReply::Gap,
        }
    }

    fn round(&self, follower: &mut Follower) -> Vec<Notice> {
        follower.trim(self);
        follower.begin_round(self);
        loop {
            for dir in follower.orphans() {
                let parent = self.links.values().find(|it| it.child == dir);
                follower.on_parents(&[(dir, parent.map(|it| it.dir))], self);
            }
            let Some(query) = follower.requests().pop() else {
                return follower.take_notices(self);
            };
            follower.on_reply(&query, self.reply(&query), self);
        }
    }

    /// The first round after news of the log.
    fn read(&self, follower: &mut Follower) -> Vec<Notice> {
        follower.on_news(News::Records(Place(0)));
        self.round(follower)
    }

    /// All rounds after it.
    fn drain(&self, follower: &mut Follower) -> Vec<Notice> {
        let mut notices = self.read(follower);
        while !follower.is_idle() {
            let more = self.round(follower);
            assert!(more.len() < 4 * CHANGES_MAX);
            notices.extend(more);
        }
        notices
    }
}

#[test]
fn an_idle_follower_sends_nothing_and_has_loaded_no_names() {
    let (world, mut follower) =
        World::started((10..5000).map(|it| link(ROOT, &format!("{it}"), it)));
    assert_eq!(world.work.get(), 2);
    assert!(follower.is_idle() && world.round(&mut follower).is_empty());
    assert_eq!((world.work.get(), follower.names().len()), (2, 0));
}

#[test]
fn a_replacement_is_a_move_and_then_a_change_under_the_final_name() {
    use LoggedChange::{Content, Displaced, Linked, Unlinked};
    let [old, new, temporary] = [("a", 10), ("a", 11), ("a~", 11)].map(|it| link(ROOT, it.0, it.1));
    for is_removed_first in [false, true] {
        let (mut world, mut follower) = World::started([old.clone()]);
        let mut rename = vec![Displaced(old.clone()), Linked(new.clone())];
        rename.insert(
            if is_removed_first { 0 } else { 2 },
            Unlinked(temporary.clone()),
        );
        world.log(OTHER, [Linked(temporary.clone()), Content(Ino(11))]);
        world.log(OTHER, rename);
        let expected = [
            Notice::Created(temporary.clone()),
            Notice::Moved(temporary.clone(), new.clone()),
            touched(11, Touch::Modified),
        ];
        assert_eq!(world.read(&mut follower), expected);
        let names = Vec::from_iter(follower.names().of(Ino(11)));
        assert_eq!(names, core::slice::from_ref(&new));
    }
}

#[test]
fn own_changes_and_those_in_other_directories_are_left_out_until_the_kernel_holds_them() {
    let tree = [subdir(ROOT, "a", dir(2)), subdir(dir(2), "b", dir(3))];
    let (mut world, mut follower) = World::started(tree.into_iter().chain([link(dir(3), "f", 10)]));
    world.log(OWN, [LoggedChange::Linked(link(ROOT, "own", 11))]);
    world.log(OTHER, [LoggedChange::Linked(link(dir(3), "g", 12))]);
    world.log(OTHER, [LoggedChange::Content(Ino(10))]);
    assert_eq!(world.read(&mut follower), []);
    // A watch pins its directory, but not the parent.
    world.hold(dir(3));
    world.log(OTHER, [10, 11].map(|it| LoggedChange::Content(Ino(it))));
    let expected = [10, 11].map(|it| touched(it, Touch::Modified));
    assert_eq!(world.read(&mut follower), expected);
    let path = follower.names().path(ROOT, dir(3));
    assert_eq!(path, Ok(vec!["a".into(), "b".into()]));
}

#[test]
fn a_successor_finds_the_directories_that_the_kernel_got_earlier() {
    let (mut world, follower) = World::started([subdir(ROOT, "a", dir(2)), link(dir(2), "f", 10)]);
    world.held.insert(dir(2));
    let positions = follower.positions().unwrap().clone();
    let mut follower = Follower::new(VOLUME.mount_log(), ROOT, positions);
    follower.expect_unknown_directories();
    world.log(OTHER, [LoggedChange::Content(Ino(10))]);
    assert_eq!(world.round(&mut follower), [touched(10, Touch::Modified)]);
}

#[test]
fn a_large_directory_is_listed_once_and_its_names_are_not_kept() {
    let files = 10..50_010;
    let (mut world, mut follower) =
        World::started(files.map(|it| link(ROOT, &format!("{it}"), it)));
    for (file, work_max) in [(77, 51_000), (40_000, 2 * PAGE), (40_000, 10)] {
        world.log(OTHER, [LoggedChange::Content(Ino(file))]);
        world.work.set(0);
        assert!((world.drain(&mut follower)).contains(&touched(file, Touch::Modified)));
        assert!(world.work.get() < work_max, "{:?}", world.work);
    }
    assert_eq!(follower.names().len(), 2);
}

#[test]
fn a_burst_takes_bounded_rounds_and_its_files_are_found_again() {
    let (mut world, mut follower) = World::started([]);
    let create = |number: u64| LoggedChange::Linked(link(ROOT, &format!("{number}"), number));
    for first in [10, 10_010, 20_010] {
        world.log(OTHER, (first..first + 10_000).map(create));
        let notices = world.drain(&mut follower);
        let created = notices.iter().filter(|it| matches!(it, Notice::Created(_)));
        assert_eq!(created.count(), 10_000);
    }
    assert!(follower.names().len() < index::NAMES_MAX + 2 * CHANGES_MAX);
    for file in [10, 15_000, 25_000] {
        world.log(OTHER, [LoggedChange::Content(Ino(file))]);
        assert!((world.drain(&mut follower)).contains(&touched(file, Touch::Modified)));
    }
}

#[test]
fn each_open_file_is_asked_about_once_and_again_at_its_news() {
    let files = 10..3010;
    let (mut world, mut follower) =
        World::started(files.clone().map(|it| link(ROOT, &format!("{it}"), it)));
    world.open.extend(files.clone().map(Ino));
    world.log(OTHER, files.map(|it| LoggedChange::Content(Ino(it))));
    assert_eq!(world.drain(&mut follower).len(), 3000);
    assert!(world.work.replace(0) < 2 * 3000 + 50);
    world.open.remove(&Ino(77));
    assert_eq!(world.round(&mut follower), []);
    follower.on_news(News::Closed(Ino(77)));
    assert_eq!(world.round(&mut follower), [touched(77, Touch::Closed)]);
    assert!(follower.is_idle() && world.work.get() == 3);
}

#[test]
fn many_links_to_one_file_give_one_touch_in_each_round() {
    let (mut world, mut follower) = World::started([]);
    let links = (0..3000).map(|it| LoggedChange::Linked(link(ROOT, &format!("{it}"), 10)));
    world.log(OTHER, links);
    let notices = world.drain(&mut follower);
    let touches = [Touch::Filled, Touch::ClosedIfNew].map(|how| touched(10, how));
    assert_eq!(notices[3000..], touches);
}

#[test]
fn a_gap_is_bridged_by_touching_the_entries_of_held_directories() {
    let tree = [
        link(ROOT, "k", 10),
        subdir(ROOT, "a", dir(2)),
        link(dir(2), "f", 11),
    ];
    let (mut world, mut follower) = World::started(tree);
    world.log(OTHER, [LoggedChange::Linked(link(ROOT, "c", 12))]);
    world.since = 1;
    let expected = [
        Notice::Touched(ROOT, FileKind::Directory, Touch::Attributes),
        touched(10, Touch::Modified),
        touched(12, Touch::Modified),
        Notice::Touched(dir(2), FileKind::Directory, Touch::Attributes),
    ];
    assert_eq!(world.drain(&mut follower), expected);
}
