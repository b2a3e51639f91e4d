//! A mount whose session has ended keeps exactly the locks that no other mount has taken meanwhile (P21).

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use polyfs_schema::error::FsError;
use polyfs_schema::kv::KvRead as _;
use polyfs_schema::level::{Level, Levels};
use polyfs_schema::limits::{LOCK_CALLS_ASKED, SLOTS_PER_SESSION};
use polyfs_schema::records::key::{self, Kind};
use polyfs_schema::request::{MetaOp, RequestBody};
use polyfs_schema::vfs::{Call, LockKind, LockOwner, Outcome};

use crate::calls::{self, File, create, created, data, fsync, release};
use crate::cluster::{Cluster, Config, META, ROOT};
use crate::rng::Rng;

const OWNER: LockOwner = LockOwner(1);
const MOUNTS: usize = 3;
const FILES: usize = 3;
const BYTES: usize = 3;

fn start(mounts: usize) -> Cluster {
    Cluster::new(Config {
        mounts,
        ..Config::two_mounts(Level::BASE)
    })
}

fn open(cluster: &mut Cluster, mount: usize, number: usize) -> File {
    created(cluster.call_on(mount, create(ROOT, &format!("file {number}"))))
}

const fn lock((ino, _): File, byte: u64, kind: LockKind) -> Call {
    let lock = calls::range(byte, byte, kind);
    calls::set_lock(ino, OWNER, lock, false)
}

const fn unlock((ino, _): File, byte: u64) -> Call {
    calls::unlock(ino, OWNER, byte, byte)
}

fn write(file: File, text: &'static str) -> Call {
    calls::write(file, Some(0), Bytes::from(text))
}

fn read(cluster: &mut Cluster, mount: usize, file: File) -> Outcome {
    cluster.call_on(mount, calls::read(file, 0, 99))
}

fn resume(cluster: &mut Cluster, mount: usize) {
    cluster.faults.crashed.remove(&mount);
    cluster.pass_millis(5000);
}

/// One mount's use of one file.
struct User {
    file: File,
    locks: BTreeMap<u64, LockKind>,
    /// While it was absent, another mount has taken a conflicting lock or changed the file.
    is_overtaken: bool,
}

impl User {
    fn conflicts(&self, byte: u64, kind: LockKind) -> bool {
        let held = self.locks.get(&byte);
        held.is_some_and(|held| [*held, kind].contains(&LockKind::Exclusive))
    }
}

/// Mounts lock, write, leave and return at random, while regions split and change their leaders.
struct Checker {
    cluster: Cluster,
    rng: Rng,
    /// By mount and file.
    users: BTreeMap<(usize, usize), User>,
    splits: BTreeSet<usize>,
    /// How often locks were kept, and lost.
    outcomes: [usize; 2],
}

impl Checker {
    fn new(seed: u64) -> Self {
        let level = [Level::BASE, Levels::BUILD.newest][usize::from(seed % 2 == 1)];
        let mut checker = Self {
            cluster: Cluster::new(Config {
                mounts: MOUNTS,
                ..Config::two_mounts(level)
            }),
            rng: Rng::new(seed),
            users: BTreeMap::new(),
            splits: BTreeSet::new(),
            outcomes: [0; 2],
        };
        for index in 0..MOUNTS * FILES {
            checker.reopen(index / FILES, index % FILES);
        }
        checker
    }

    fn reopen(&mut self, mount: usize, number: usize) {
        let user = User {
            file: open(&mut self.cluster, mount, number),
            locks: BTreeMap::new(),
            is_overtaken: false,
        };
        self.users.insert((mount, number), user);
    }

    fn step(&mut self) {
        let mount = self.rng.below(MOUNTS);
        let number = self.rng.below(FILES);
        let (byte, file) = (
            self.rng.below(BYTES) as u64,
            self.users[&(mount, number)].file,
        );
        let choice = self.rng.below(40);
        if self.cluster.faults.crashed.contains(&mount) {
            if choice < 6 {
                self.come_back(mount);
            }
            return;
        }
        match choice {
            0..10 => self.lock(mount, number, byte, LockKind::Exclusive),
            10..18 => self.lock(mount, number, byte, LockKind::Shared),
            18..34 => {
                self.cluster.call_on(mount, unlock(file, byte)).unwrap();
                let user = self.users.get_mut(&(mount, number)).unwrap();
                user.locks.remove(&byte);
            }
            34 => self.change(mount, number),
            35 if self.splits.insert(number) => {
                self.cluster.split(&[file.0.place()]);
                self.cluster.publish_map();
            }
            35..37 => {}
            _ => self.cluster.pause_beyond_session(mount),
        }
    }

    fn lock(&mut self, mount: usize, number: usize, byte: u64, kind: LockKind) {
        let call = lock(self.users[&(mount, number)].file, byte, kind);
        let outcome = self.cluster.call_on(mount, call).map(drop);
        let absent = &self.cluster.faults.crashed;
        let is_rival = |(other, of): &(usize, usize)| *other != mount && *of == number;
        let is_held = self.users.iter().any(|(key, user)| {
            is_rival(key) && !absent.contains(&key.0) && user.conflicts(byte, kind)
        });
        if is_held {
            return assert_eq!(outcome, Err(FsError::WouldBlock), "mutual exclusion");
        }
        assert_eq!(outcome, Ok(()), "an absent mount's lock is in the way");
        for (_, user) in self.users.iter_mut().filter(|(key, _)| is_rival(key)) {
            user.is_overtaken |= user.conflicts(byte, kind);
        }
        let user = self.users.get_mut(&(mount, number)).unwrap();
        user.locks.insert(byte, kind);
    }

    fn change(&mut self, mount: usize, number: usize) {
        let file = self.users[&(mount, number)].file;
        self.cluster.call_on(mount, write(file, "new")).unwrap();
        self.cluster.call_on(mount, fsync(file.0, None)).unwrap();
        // The mtime follows within a second.
        self.cluster.pass_millis(1500);
        for absent in &self.cluster.faults.crashed {
            let user = self.users.get_mut(&(*absent, number)).unwrap();
            user.is_overtaken |= !user.locks.is_empty();
        }
    }

    fn come_back(&mut self, mount: usize) {
        // The next session ends too, at any point of the reclaim.
        while self.rng.below(3) == 0 {
            self.cluster.faults.crashed.remove(&mount);
            self.cluster.pass_millis(self.rng.below(4) as u64);
            self.cluster.pause_beyond_session(mount);
        }
        resume(&mut self.cluster, mount);
        for number in 0..FILES {
            let user = &self.users[&(mount, number)];
            let (file, is_overtaken) = (user.file, user.is_overtaken);
            self.outcomes[usize::from(is_overtaken)] += usize::from(!user.locks.is_empty());
            let outcome = read(&mut self.cluster, mount, file).map(drop);
            if is_overtaken {
                assert_eq!(outcome, Err(FsError::Io), "mutual exclusion");
                let (ino, handle, owner) = (file.0, file.1, Some(OWNER));
                let _ = self
                    .cluster
                    .call_on(mount, Call::Release { ino, handle, owner });
                self.reopen(mount, number);
            } else {
                assert_eq!(outcome, Ok(()), "an unwanted lock was lost");
            }
        }
    }
}

#[test]
fn locks_exclude_each_other_across_absences() {
    let mut outcomes = [0; 2];
    polyfs_seeds::Sweep::new(0..400, 40).run(|seed| {
        let mut checker = Checker::new(seed);
        // After ten minutes, a delegation would end an absent mount's claims.
        let end = checker.cluster.now.mono + Duration::from_secs(300);
        while checker.cluster.now.mono < end {
            checker.step();
        }
        outcomes = [0, 1].map(|index| outcomes[index] + checker.outcomes[index]);
    });
    assert!(!outcomes.contains(&0), "kept and lost: {outcomes:?}");
}

#[test]
fn a_delegation_to_another_mount_is_delayed_and_then_counts_as_a_conflict() {
    for (seconds, is_kept) in [(0, true), (600, false)] {
        let mut cluster = start(2);
        let [own, other] = [0, 1].map(|mount| open(&mut cluster, mount, 0));
        cluster.call(lock(own, 0, LockKind::Exclusive)).unwrap();
        cluster.pause_beyond_session(0);
        cluster.pass(Duration::from_secs(seconds));
        let bytes = (0..LOCK_CALLS_ASKED).map(|_| 1);
        for byte in bytes.chain((!is_kept).then_some(0)) {
            let taken = cluster.call_on(1, lock(other, byte, LockKind::Exclusive));
            taken.and(cluster.call_on(1, unlock(other, byte))).unwrap();
        }
        let (ino, handle, owner) = (other.0, other.1, Some(OWNER));
        cluster
            .call_on(1, Call::Release { ino, handle, owner })
            .unwrap();
        resume(&mut cluster, 0);
        let outcome = read(&mut cluster, 0, own);
        assert_eq!(outcome.is_ok(), is_kept, "mutual exclusion: {outcome:?}");
    }
}

/// Data is at risk only if the lock that guarded it was released, and another mount may hold one.
#[test]
fn unsynced_writes_are_saved_with_their_locks_after_any_absence() {
    for (calls, releases, is_kept) in [(1, false, true), (9, true, true), (1, true, false)] {
        let mut cluster = start(2);
        let [own, other] = [0, 1].map(|mount| open(&mut cluster, mount, 0));
        cluster.call(write(own, "saved")).unwrap();
        cluster.call(fsync(own.0, None)).unwrap();
        for byte in 0..=calls {
            cluster.call(lock(own, byte, LockKind::Exclusive)).unwrap();
        }
        cluster.call(write(own, "dirty")).unwrap();
        if releases {
            cluster.call(unlock(own, 0)).unwrap();
        }
        cluster.pause_beyond_session(0);
        assert_eq!(data(read(&mut cluster, 1, other)), "saved");
        cluster.pass(Duration::from_secs(700));
        resume(&mut cluster, 0);
        assert_eq!(cluster.call(fsync(own.0, Some(own.1))).is_ok(), is_kept);
        let expected = if is_kept { "dirty" } else { "saved" };
        assert_eq!(data(read(&mut cluster, 1, other)), expected);
        let refused = cluster.call_on(1, lock(other, 1, LockKind::Shared));
        assert_eq!(refused, Err(FsError::WouldBlock));
    }
}

#[test]
fn a_reclaim_of_more_files_than_slots_outlives_its_session() {
    let mut cluster = start(1);
    let numbers = 0..usize::from(SLOTS_PER_SESSION) + 9;
    let files = Vec::from_iter(numbers.map(|number| open(&mut cluster, 0, number)));
    for file in &files {
        cluster.call(lock(*file, 0, LockKind::Exclusive)).unwrap();
    }
    cluster.pause_beyond_session(0);
    cluster.faults.drops =
        Some(|it| matches!(it, RequestBody::MetaOp(MetaOp::ReclaimLocks { .. })));
    resume(&mut cluster, 0);
    cluster.pause_beyond_session(0);
    cluster.faults.drops = None;
    resume(&mut cluster, 0);
    cluster.reload(0);
    cluster.pause_beyond_session(0);
    resume(&mut cluster, 0);
    for file in files {
        read(&mut cluster, 0, file).unwrap();
    }
}

#[test]
fn a_file_that_is_deleted_takes_its_log_along() {
    let mut cluster = start(2);
    let [own, other] = [0, 1].map(|mount| open(&mut cluster, mount, 0));
    cluster.call(lock(own, 0, LockKind::Exclusive)).unwrap();
    cluster.pause_beyond_session(0);
    let key = key::of_inode(Kind::Courtesy, own.0);
    let has_log = |it: &mut Cluster| it.region(META).state.get(&key).unwrap().is_some();
    assert!(has_log(&mut cluster));
    cluster.call_on(1, release(other)).unwrap();
    cluster.call_on(1, calls::unlink(ROOT, "file 0")).unwrap();
    cluster.pass_millis(2000);
    assert!(!has_log(&mut cluster));
}

#[test]
fn a_lock_is_lost_if_another_mount_has_deleted_its_file() {
    let mut cluster = start(2);
    let [own, guarded] = [0, 1].map(|number| open(&mut cluster, 0, number));
    cluster.call(lock(own, 0, LockKind::Exclusive)).unwrap();
    cluster.call(write(guarded, "dirty")).unwrap();
    cluster.pause_beyond_session(0);
    cluster.call_on(1, calls::unlink(ROOT, "file 0")).unwrap();
    cluster.pass_millis(2000);
    resume(&mut cluster, 0);
    assert_eq!(
        cluster.call(fsync(guarded.0, Some(guarded.1))),
        Err(FsError::Io)
    );
}

#[test]
fn a_lock_that_is_released_during_its_reclaim_still_counts_as_lost() {
    let mut cluster = start(2);
    let [own, guarded] = [0, 1].map(|number| open(&mut cluster, 0, number));
    let other = open(&mut cluster, 1, 0);
    cluster.call(lock(own, 0, LockKind::Exclusive)).unwrap();
    cluster.call(write(guarded, "dirty")).unwrap();
    cluster.pause_beyond_session(0);
    cluster
        .call_on(1, lock(other, 0, LockKind::Shared))
        .unwrap();
    cluster.faults.drops = Some(|_| true);
    resume(&mut cluster, 0);
    let released = cluster.start(unlock(own, 0));
    cluster.faults.drops = None;
    cluster.finish(released).unwrap();
    assert_eq!(
        cluster.call(fsync(guarded.0, Some(guarded.1))),
        Err(FsError::Io)
    );
}

#[test]
fn a_mapped_store_that_arrives_after_the_unlock_does_not_survive_a_takeover() {
    let mut cluster = start(2);
    let [own, other] = [0, 1].map(|mount| open(&mut cluster, mount, 0));
    let store = |text: &'static str| Call::Write {
        ino: own.0,
        handle: own.1,
        offset: Some(0),
        data: Bytes::from(text),
        mapped: true,
    };
    cluster.call(write(own, "first")).unwrap();
    read(&mut cluster, 0, own).unwrap();
    cluster.call(lock(own, 0, LockKind::Exclusive)).unwrap();
    cluster.call(store("saved")).unwrap();
    cluster.call(fsync(own.0, None)).unwrap();
    cluster.call(unlock(own, 0)).unwrap();
    cluster.call(store("dirty")).unwrap();
    cluster.pause_beyond_session(0);
    cluster
        .call_on(1, lock(other, 0, LockKind::Exclusive))
        .unwrap();
    assert_eq!(data(read(&mut cluster, 1, other)), "saved");
    resume(&mut cluster, 0);
    assert_eq!(cluster.call(fsync(own.0, Some(own.1))), Err(FsError::Io));
    assert_eq!(data(read(&mut cluster, 1, other)), "saved");
}
