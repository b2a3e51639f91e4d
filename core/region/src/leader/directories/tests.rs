//! Directory leases, through a leader whose proposals are applied at once.

use alloc::sync::Arc;
use alloc::vec;

use bytes::Bytes;
use polyfs_schema::attr::{Attr, FileKind, SetAttr};
use polyfs_schema::command::{Command, Descriptor};
use polyfs_schema::deferred::{Change, DirLease, ReturnedLease, Stop, TimedChange};
use polyfs_schema::ids::{Epoch, Fence, GroupId, Renewal};
use polyfs_schema::level::Level;
use polyfs_schema::place::{Cookie, Place, Places, Salt};
use polyfs_schema::request::{
    Aside, ContentEffects, ContentOp, Header, LeaseDone, LeaseKind, MetaQuery, Recall, Request,
    RequestBody, Seen, SlotUse, Space,
};
use polyfs_schema::split::{Birth, Split};
use polyfs_schema::time::{Now, Timestamp};
use polyfs_schema::txn::{Step, TxnId, TxnRequest};
use polyfs_schema::volume::QuotaSource;

use super::*;
use crate::leader::port::{Asker, Input, Output};
use crate::leader::{Config, Leader};
use crate::mem::MemKv;
use crate::split;
use crate::world::new_inode;
use crate::{self as region, Root, inode};

const DIR: Ino = Ino::new(Place::new(Bucket(1), 0), 0);
const OUTSIDE: Ino = Ino::new(Place::new(Bucket(2), 0), 0);
/// A directory of another volume in the bucket of [`DIR`].
const FOREIGN: Ino = Ino::new(Place::new(Bucket(1), 0), 1 << 29);
const SALT: Salt = Salt(7);
const HOLDER: SessionId = SessionId(3);
const OTHER: SessionId = SessionId(4);
const TIME: Timestamp = Timestamp {
    seconds: 77,
    nanos: 5,
};

struct Region {
    state: MemKv,
    leader: Leader,
    now: Now,
    /// Numbers requests, their slot uses and grants.
    sequence: u64,
    generation: u64,
    answers: SortedMap<u64, Answer>,
    recalls: Vec<Recall>,
}

fn lead(state: &MemKv, term: u64, now: Now) -> Leader {
    let config = Config {
        group: GroupId(1),
        term,
        vacancy: Duration::ZERO,
        requests_max: 99,
    };
    Leader::new(config, 1, now, state).unwrap()
}

impl Region {
    fn new() -> Self {
        let (mut state, now) = (MemKv::default(), Now::default());
        let descriptor = Descriptor {
            space: Space::Meta,
            places: Places::ALL,
            epoch: Epoch(1),
        };
        for (ino, volume) in [(DIR, 1), (OUTSIDE, 1), (FOREIGN, 2)] {
            let root = Root {
                ino,
                salt: SALT,
                mode: 0o755,
                uid: 0,
                gid: 0,
                volume: VolumeId(volume),
                time: now.wall,
            };
            region::bootstrap(&mut state, &descriptor, Some(&root)).unwrap();
        }
        region::raise_level(&mut state, Level::BASE).unwrap();
        Self {
            leader: lead(&state, 1, now),
            state,
            now,
            sequence: 0,
            generation: 0,
            answers: SortedMap::new(),
            recalls: Vec::new(),
        }
    }

    /// With a lease on [`DIR`], under which the file `a` was created.
    fn leased() -> (Self, DirLease, Ino) {
        let mut region = Self::new();
        let lease = region.acquire().unwrap();
        assert_eq!(region.defer(vec![create(&lease, b"a", 0)]), (1, None));
        (region, lease, lease.ino(SALT, b"a", lease.first))
    }

    fn give(&mut self, input: Input) {
        self.leader
            .handle_input(self.now, &self.state, input)
            .unwrap();
        while let Some(output) = self.leader.poll_output() {
            if let Output::Propose { token, command, .. } = output {
                let applied = region::apply(&mut self.state, &command, &Bytes::new()).unwrap();
                self.give(Input::Applied { token, applied });
            } else if let Output::ReadIndex { token } = output {
                self.give(Input::ReadReady { token });
            } else if let Output::Answer { asker, answer, .. } = output {
                self.answers.insert(asker.0, answer);
            } else if let Output::Recall { recall, .. } = output {
                self.recalls.push(recall);
            }
        }
    }

    fn pass(&mut self, time: Duration) {
        self.now.mono = self.now.mono + time;
        self.give(Input::Tick);
    }

    fn fail_over(&mut self) {
        self.leader = lead(&self.state, 2, self.now);
    }

    fn send(&mut self, session: SessionId, body: RequestBody) -> u64 {
        self.sequence += 1;
        let sequence = self.sequence;
        let header = Header {
            group: GroupId(1),
            epoch: self.leader.env.descriptor.epoch,
            session,
            renewal: Renewal(1),
            slot: Some(SlotUse { slot: 0, sequence }),
            seen: Timestamp::default(),
            aside: Aside {
                generation: self.generation,
                inos: Vec::new(),
            },
        };
        self.give(Input::Request {
            asker: Asker(sequence),
            request: Request { header, body },
            payload: Bytes::new(),
        });
        sequence
    }

    fn call(&mut self, session: SessionId, body: RequestBody) -> Result<MetaReply, FsError> {
        let sent = self.send(session, body);
        let answer = self.answers.remove(&sent);
        let Some(Answer::Meta(result)) = answer else {
            panic!("{answer:?}")
        };
        result
    }

    fn acquire(&mut self) -> Option<DirLease> {
        match self.call(
            HOLDER,
            deferred(DeferredOp::Acquire {
                dir: DIR,
                grant: self.sequence,
            }),
        ) {
            Ok(MetaReply::Deferred(DeferredReply::Acquired { lease, .. })) => Some(lease),
            Err(FsError::WouldBlock) => None,
            other => panic!("{other:?}"),
        }
    }

    fn spare(&mut self) -> DirLease {
        let buckets = vec![
            DIR.bucket(),
            OUTSIDE.bucket(),
            Bucket(9),
            Bucket(9),
            Bucket(u32::MAX),
        ];
        match self.call(
            HOLDER,
            deferred(DeferredOp::Reserve {
                dir: DIR,
                grant: self.sequence,
                buckets,
            }),
        ) {
            Ok(MetaReply::Deferred(DeferredReply::Reserved(leases))) if leases.len() == 1 => {
                leases[0]
            }
            other => panic!("{other:?}"),
        }
    }

    fn release(&mut self, DirLease { dir, grant, .. }: DirLease, unused: Option<u32>) {
        let leases = vec![ReturnedLease { dir, grant, unused }];
        self.call(HOLDER, deferred(DeferredOp::Release { leases }))
            .unwrap();
    }

    fn defer_as(
        &mut self,
        session: SessionId,
        grant: u64,
        changes: Vec<Change>,
    ) -> (usize, Option<Stop>) {
        let changes = changes
            .into_iter()
            .map(|change| TimedChange { time: TIME, change })
            .collect();
        match self.call(session, deferred(DeferredOp::Apply { grant, changes })) {
            Ok(MetaReply::Deferred(DeferredReply::Applied { results, stop })) => {
                (results.len(), stop)
            }
            other => panic!("{other:?}"),
        }
    }

    fn defer(&mut self, changes: Vec<Change>) -> (usize, Option<Stop>) {
        self.defer_as(HOLDER, self.sequence, changes)
    }

    fn attr(&self, ino: Ino) -> Attr {
        inode::expect(&self.state, ino).unwrap().attr(ino, None)
    }

    fn was_recalled(&mut self, lease: DirLease) -> bool {
        self.recalls.drain(..).any(|it| {
            (it.ino, it.round, it.want) == (lease.dir, lease.grant, RecallKind::Directory)
        })
    }

    fn split(&mut self, at: Place) -> bool {
        let birth = Birth {
            group: GroupId(2),
            seats: Vec::new(),
        };
        split::apply(
            &mut self.state,
            &Split {
                epoch: Epoch(1),
                cuts: vec![(at, birth)],
            },
        )
        .unwrap()
        .is_some()
    }
}

const fn deferred(op: DeferredOp) -> RequestBody {
    RequestBody::MetaOp(MetaOp::Deferred(op))
}

fn plain(change: &Change) -> RequestBody {
    RequestBody::MetaOp(change.to_op())
}

fn make(dir: Ino, name: &[u8], kind: FileKind, ino: Ino) -> Change {
    let new = new_inode(kind, 0o644);
    Change::Make {
        dir,
        salt: SALT,
        name: name.to_vec(),
        new,
        ino,
        new_salt: SALT,
    }
}

fn create(lease: &DirLease, name: &[u8], index: u32) -> Change {
    make(
        lease.dir,
        name,
        FileKind::Regular,
        lease.ino(SALT, name, lease.first + index),
    )
}

const fn file(ino: Ino) -> Seen {
    Seen {
        ino,
        kind: FileKind::Regular,
    }
}

fn unlink(dir: Ino, name: &[u8], ino: Ino) -> Change {
    Change::Remove {
        dir,
        salt: SALT,
        name: name.to_vec(),
        victim: file(ino),
    }
}

fn link(dir: Ino, name: &[u8], ino: Ino) -> Change {
    Change::Link {
        dir,
        salt: SALT,
        name: name.to_vec(),
        target: file(ino),
    }
}

fn chmod(ino: Ino) -> Change {
    Change::SetAttr {
        ino,
        set: SetAttr {
            mode: Some(0o600),
            ..SetAttr::default()
        },
    }
}

fn content(ino: Ino, change: ContentOp) -> Change {
    Change::Content {
        ino,
        fence: None,
        change,
        effects: ContentEffects::default(),
    }
}

fn allocate(ino: Ino, first: u64) -> Change {
    content(
        ino,
        ContentOp::Allocate {
            first,
            count: 1,
            size: None,
        },
    )
}

fn lookup(dir: Ino, name: &[u8]) -> RequestBody {
    RequestBody::MetaQuery(MetaQuery::Lookup {
        dir,
        salt: SALT,
        name: name.to_vec(),
        lease: None,
    })
}

const fn open(ino: Ino) -> RequestBody {
    RequestBody::MetaQuery(MetaQuery::Open {
        ino,
        lease: LeaseKind::Exclusive,
        patient: true,
        held: None,
    })
}

fn prepare(step: Step) -> RequestBody {
    let txn = TxnId {
        session: OTHER,
        ..TxnId::nobody()
    };
    RequestBody::Txn(TxnRequest::Prepare {
        txn,
        steps: vec![step],
    })
}

#[test]
fn one_entry_builds_a_tree_with_the_clients_numbers_and_times() {
    let (mut region, _, old) = Region::leased();
    let sub = region.spare();
    let ino = sub.ino(SALT, b"b", sub.first + 3);
    let changes = vec![
        make(DIR, b"sub", FileKind::Directory, sub.dir),
        create(&sub, b"b", 3),
        content(
            ino,
            ContentOp::WriteInline {
                content: Bytes::from_static(b"text"),
                mtime: TIME,
            },
        ),
        chmod(ino),
        link(sub.dir, b"c", ino),
        Change::Rename {
            dir: sub.dir,
            salt: SALT,
            name: b"b".to_vec(),
            source: file(ino),
            to_dir: DIR,
            to_salt: SALT,
            to_name: b"a".to_vec(),
            target: Some(file(old)),
        },
        unlink(sub.dir, b"c", ino),
    ];
    assert_eq!(region.defer(changes.clone()), (7, None));
    region.fail_over();
    region.sequence -= 1;
    assert_eq!(region.defer(changes), (7, None), "a retry");
    let attr = region.attr(ino);
    assert_eq!(
        (attr.size, attr.mode, attr.nlink, attr.btime),
        (4, 0o600, 1, TIME)
    );
    assert_eq!(
        region.call(HOLDER, lookup(DIR, b"a")),
        Ok(MetaReply::Inode { attr, grant: None })
    );
    assert_eq!((region.attr(old).nlink, region.attr(DIR).nlink), (0, 3));
}

#[test]
fn every_access_of_another_client_waits_for_the_lease() {
    let (_, lease, ino) = Region::leased();
    let list = |dir, plus| {
        RequestBody::MetaQuery(MetaQuery::ReadDir {
            dir,
            cookie: Cookie::START,
            limit: 9,
            plus,
        })
    };
    for request in [
        lookup(DIR, b"absent"),
        lookup(OUTSIDE, b"link"),
        list(DIR, false),
        list(OUTSIDE, true),
        open(ino),
        open(lease.ino(SALT, b"queued", lease.first + 1)),
        plain(&create(&lease, b"a", 1)),
        plain(&chmod(DIR)),
        plain(&chmod(ino)),
        plain(&link(OUTSIDE, b"second", ino)),
        plain(&unlink(OUTSIDE, b"link", ino)),
        prepare(Step::DropLink { ino }),
        prepare(Step::Kill { dir: DIR }),
    ] {
        let (mut region, ..) = Region::leased();
        region
            .call(HOLDER, plain(&link(OUTSIDE, b"link", ino)))
            .unwrap();
        region.fail_over();
        let sent = region.send(OTHER, request.clone());
        assert!(
            region.was_recalled(lease) && region.answers.is_empty(),
            "{request:?}"
        );
        assert_eq!(region.defer(vec![chmod(ino)]), (1, None));
        region.release(lease, Some(0));
        assert!(
            !matches!(region.answers[&sent], Answer::Refused(_)),
            "{request:?}"
        );
        assert_eq!(region.acquire(), None, "it is contended");
    }
}

#[test]
fn an_operation_that_was_proposed_before_the_lease_has_no_effect() {
    let (mut region, _, ino) = Region::leased();
    let body = CommandBody::Meta(unlink(DIR, b"a", ino).to_op());
    let command = Command {
        session: OTHER,
        unseen: vec![DIR, ino],
        ..region.leader.env.own_command(body)
    };
    let applied = region::apply(&mut region.state, &command, &Bytes::new());
    assert!(matches!(applied, Ok(Applied::Leased(DIR, _))));
    assert_eq!(region.attr(ino).nlink, 1);
}

#[test]
fn a_lease_is_announced_only_after_views_of_its_files_are_gone() {
    let (mut region, lease, ino) = Region::leased();
    region.release(lease, Some(0));
    region.generation = 1;
    // The first query admits the session.
    for _ in 0..2 {
        region.send(OTHER, RequestBody::MetaQuery(MetaQuery::GetAttr { ino }));
    }
    region.generation = 0;
    let sent = region.send(HOLDER, deferred(DeferredOp::Acquire { dir: DIR, grant: 9 }));
    assert!(!region.answers.contains_key(&sent));
    let serial = region.recalls[0].serial;
    region.send(
        OTHER,
        RequestBody::LeaseDone(LeaseDone::Forgot(ino, serial)),
    );
    let Answer::Meta(Ok(MetaReply::Deferred(DeferredReply::Acquired { names, .. }))) =
        &region.answers[&sent]
    else {
        panic!("{:?}", region.answers);
    };
    assert_eq!(*names, Some(vec![(b"a".to_vec(), file(ino))]));
}

fn acquire_ahead(dirs: &[Ino]) -> RequestBody {
    let (dirs, grant) = (dirs.into(), 9);
    deferred(DeferredOp::AcquireAhead { dirs, grant })
}

#[test]
fn a_new_leader_announces_no_lease_while_earlier_views_may_be_in_use() {
    let single = deferred(DeferredOp::Acquire { dir: DIR, grant: 9 });
    for request in [single, acquire_ahead(&[OUTSIDE, DIR])] {
        for is_retry in [false, true] {
            let mut region = Region::new();
            if is_retry {
                region.call(HOLDER, request.clone()).unwrap();
                region.sequence -= 1;
            }
            region::session::admit(&mut region.state, OTHER).unwrap();
            region.fail_over();
            let sent = region.send(HOLDER, request.clone());
            assert!(region.answers.is_empty(), "{:?}", region.answers);
            region.pass(polyfs_schema::limits::LEASE_TERM);
            assert!(matches!(region.answers[&sent], Answer::Meta(Ok(_))));
            let lease = dir_lease::get(&region.state, DIR.bucket()).unwrap();
            assert_eq!(lease.unwrap().holder.session, HOLDER);
        }
    }
}

#[test]
fn leases_ahead_stay_in_the_volume_of_a_skipped_first_directory() {
    let mut region = Region::new();
    region.call(OTHER, acquire_ahead(&[OUTSIDE])).unwrap();
    assert_eq!(
        region.call(HOLDER, acquire_ahead(&[OUTSIDE, FOREIGN])),
        Err(FsError::WouldBlock)
    );
    region
        .call(HOLDER, acquire_ahead(&[OUTSIDE, FOREIGN, DIR]))
        .unwrap();
    let lease = dir_lease::get(&region.state, DIR.bucket()).unwrap();
    assert_eq!(lease.unwrap().dir, DIR);
}

#[test]
fn no_lease_is_granted_beside_an_intent() {
    let mut region = Region::new();
    region.send(OTHER, prepare(Step::Kill { dir: DIR }));
    let op = DeferredOp::Acquire { dir: DIR, grant: 1 };
    let applied = region::deferred::apply(&mut region.state, Places::ALL, HOLDER, &op);
    assert!(matches!(applied, Ok(Applied::Blocked(_))));
}

#[test]
fn changes_need_the_current_lease() {
    let (mut region, old, ino) = Region::leased();
    let fenced = (0, Some(Stop::Fenced));
    assert_eq!(region.defer_as(OTHER, 9, vec![chmod(ino)]), fenced);
    assert_eq!(region.defer(vec![link(OUTSIDE, b"b", ino)]), fenced);
    region.release(old, Some(0));
    assert_eq!(region.defer(vec![chmod(ino)]), fenced);
    region.acquire().unwrap();
    assert_eq!(region.defer_as(HOLDER, old.grant, vec![chmod(ino)]), fenced);
    region.release(old, None);
    assert_eq!(
        region.defer(vec![chmod(ino)]),
        (1, None),
        "a late release is ignored"
    );
}

#[test]
fn a_lease_does_not_cover_another_volume() {
    let (mut region, ..) = Region::leased();
    assert_eq!(region.defer(vec![chmod(FOREIGN)]), (0, Some(Stop::Fenced)));
    assert_eq!(
        region.call(OTHER, lookup(FOREIGN, b"a")),
        Err(FsError::NotFound)
    );
}

#[test]
fn inode_numbers_are_never_reused() {
    let (mut region, lease, ino) = Region::leased();
    for index in [0, lease.end - lease.first] {
        let changes = vec![chmod(DIR), create(&lease, b"b", index), chmod(ino)];
        assert_eq!(
            region.defer(changes),
            (1, Some(Stop::Failed(FsError::Invalid)))
        );
    }
    assert_eq!(region.attr(ino).mode, 0o644);
    region.release(lease, Some(lease.first + 5));
    let second = region.acquire().unwrap();
    assert_eq!(second.first, lease.first + 5);
    region.release(second, None);
    let third = region.acquire().unwrap();
    assert_eq!(third.first, second.end);
    region
        .call(HOLDER, plain(&create(&lease, b"b", 0)))
        .unwrap();
    region.release(third, Some(third.first));
    assert_eq!(region.acquire().unwrap().first, third.end + 1);
}

#[test]
fn the_end_of_a_session_fences_its_new_files() {
    let (mut region, _, ino) = Region::leased();
    assert_eq!(
        region.defer(vec![allocate(ino, 0), allocate(ino, 1)]),
        (1, Some(Stop::Distributed))
    );
    region.call(HOLDER, plain(&allocate(ino, 1))).unwrap();
    let sent = region.send(OTHER, lookup(DIR, b"a"));
    region.give(Input::SessionOver { session: HOLDER });
    assert!(matches!(region.answers[&sent], Answer::Meta(Ok(_))));
    let inode = inode::expect(&region.state, ino).unwrap();
    assert_eq!((inode.fence, inode.mapped), (Fence(1), 0));
}

#[test]
fn a_failover_with_a_dead_mount_does_not_fence_new_files() {
    let (mut region, _, ino) = Region::leased();
    region::session::admit(&mut region.state, OTHER).unwrap();
    region.fail_over();
    region.pass(polyfs_schema::limits::LEASE_TERM);
    assert!(matches!(
        region.call(HOLDER, open(ino)),
        Ok(MetaReply::Inode { grant: Some(_), .. })
    ));
    assert_eq!(region.attr(ino).fence, Fence(0));
}

#[test]
fn a_split_through_the_bucket_waits_for_a_recall() {
    let (mut region, lease, _) = Region::leased();
    let middle = Place::new(DIR.bucket(), 128);
    assert!(!region.split(middle));
    region.pass(Duration::from_secs(1));
    assert!(region.was_recalled(lease));
    region.release(lease, Some(0));
    assert_eq!(region.acquire(), None);
    assert!(region.split(middle));
    region.fail_over();
    assert_eq!(region.acquire(), None);
}

#[test]
fn a_split_between_leases_redirects_changes() {
    let (mut region, _, ino) = Region::leased();
    let sub = region.spare();
    assert!(region.split(sub.dir.place()));
    region.fail_over();
    assert_eq!(
        region.defer(vec![chmod(ino), chmod(sub.dir)]),
        (1, Some(Stop::Resend))
    );
    assert_eq!(
        region.defer(vec![make(DIR, b"sub", FileKind::Directory, sub.dir)]),
        (0, Some(Stop::Distributed))
    );
}

#[derive(Debug)]
struct Exhausted;

impl QuotaSource for Exhausted {
    fn allowance(&self, _: VolumeId) -> Allowance {
        Allowance::Left(Usage::default())
    }
}

#[test]
fn lack_of_space_ends_the_lease_but_keeps_its_changes() {
    for is_quota in [true, false] {
        let (mut region, lease, _) = Region::leased();
        match is_quota {
            true => region.leader.set_quotas(Arc::new(Exhausted)),
            false => region.leader.set_disk_full(true),
        }
        assert_eq!(region.defer(vec![create(&lease, b"b", 1)]), (1, None));
        assert!(region.was_recalled(lease));
        region.release(lease, Some(0));
        assert_eq!(region.acquire(), None);
    }
}
