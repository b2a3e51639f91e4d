//! When a mount may use its cached views, step by step.

use alloc::vec;
use alloc::vec::Vec;
use core::time::Duration;

use bytes::Bytes;
use polyfs_schema::attr::{Attr, FileKind, NewInode, SetAttr};
use polyfs_schema::ids::{Epoch, Fence, GroupId, NodeId, Renewal, ReplicaId, SessionId, VolumeId};
use polyfs_schema::limits::ATTR_KEPT;
use polyfs_schema::master_rpc::{MasterReply, MasterRequest, RegionLine, ReplicaPlace};
use polyfs_schema::place::{Ino, Place, Places, Salt};
use polyfs_schema::request::{
    self, Answer, Grant, Leadership, LeaseDone, LeaseKind, LeaseSerial, MetaOp, MetaQuery,
    MetaReply, NameView, Refusal, Request, RequestBody, Seen, Space,
};
use polyfs_schema::time::{Instant, Now, Timestamp};
use polyfs_schema::vfs::{Call, OpenFlags};

use super::views::{ViewKey, Views};
use crate::port::{CallId, Input, MessageId, Output};
use crate::routing::Route;
use crate::{Client, ClientConfig};

const GROUP: GroupId = GroupId(3);

fn at(ms: u64) -> Instant {
    Instant(0) + Duration::from_millis(ms)
}

fn dir() -> Ino {
    Ino::new(Place(5), 1)
}

fn attr(mode: u16) -> Attr {
    Attr {
        ino: dir(),
        kind: FileKind::Directory,
        mode,
        nlink: 2,
        uid: 0,
        gid: 0,
        rdev: 0,
        size: 0,
        allocated: 0,
        atime: Timestamp::default(),
        mtime: Timestamp::default(),
        ctime: Timestamp::default(),
        btime: Timestamp::default(),
        change: 1,
        fence: Fence(0),
        volume: VolumeId(1),
        salt: Salt(7),
        parent: dir(),
    }
}

/// The route of a response to a message that was sent at `sent`.
fn route(message: u64, sent: Instant) -> Route {
    Route {
        node: NodeId(1),
        group: GROUP,
        message: MessageId(message),
        epoch: Epoch(1),
        sent,
        places: Places::ALL,
        payload: Bytes::new(),
    }
}

/// A grant of the directory's mode, and of the absence of the name "n".
fn grant(term: u64, number: u64, mode: u16) -> request::Views {
    let name = NameView {
        dir: dir(),
        name: b"n".to_vec(),
        seen: None,
    };
    request::Views {
        parts: Vec::new(),
        serial: LeaseSerial { term, number },
        names: vec![name],
        attrs: vec![attr(mode)],
    }
}

fn leadership(term: u64) -> Leadership {
    Leadership { group: GROUP, term }
}

fn mode(views: &Views, now: Instant) -> Option<u16> {
    let name = views.name(dir(), &b"n".to_vec(), now);
    let attr = views.attr(dir(), now).map(|attr| attr.mode);
    assert_eq!(name.is_some(), attr.is_some());
    attr
}

#[test]
fn a_view_is_used_until_its_term_is_over_and_never_again() {
    let mut views = Views::default();
    views.granted(&route(1, at(0)), grant(4, 1, 7), at(1));
    assert_eq!(mode(&views, at(1900)), Some(7));
    views.confirmed(leadership(4), Epoch(1), at(500), at(501));
    assert_eq!(mode(&views, at(2400)), Some(7));
    assert_eq!(mode(&views, at(2500)), None);
    // P8: a late confirmation does not cover changes made since the view expired.
    views.confirmed(leadership(4), Epoch(1), at(2300), at(2600));
    assert_eq!(mode(&views, at(2600)), None);
    views.granted(&route(2, at(2600)), grant(4, 9, 8), at(2601));
    assert_eq!(mode(&views, at(2602)), Some(8));
}

/// The leader dropped the view at the end of the term, and has confirmed the mount again since.
#[test]
fn a_grant_that_took_longer_than_a_term_is_not_cached() {
    let mut views = Views::default();
    views.confirmed(leadership(4), Epoch(1), at(2500), at(2501));
    views.granted(&route(1, at(0)), grant(4, 1, 7), at(2502));
    assert_eq!(mode(&views, at(2502)), None);
}

#[test]
fn a_recall_invalidates_the_view_and_grants_in_flight() {
    let mut views = Views::default();
    views.granted(&route(1, at(0)), grant(4, 1, 7), at(1));
    let serial = LeaseSerial { term: 4, number: 3 };
    assert!(views.recall(GROUP, dir(), serial));
    assert_eq!(mode(&views, at(2)), None);
    views.granted(&route(2, at(0)), grant(4, 3, 7), at(3));
    assert_eq!(mode(&views, at(3)), None);
    views.granted(&route(3, at(3)), grant(4, 4, 8), at(4));
    assert_eq!(mode(&views, at(4)), Some(8));
    // A deposed leader's recall is ignored.
    let deposed = LeaseSerial { term: 3, number: 9 };
    assert!(!views.recall(GROUP, dir(), deposed));
    assert_eq!(mode(&views, at(4)), Some(8));
}

/// P8: an assertion to a later leader promises that no view of an earlier one is in use.
#[test]
fn a_later_leadership_ends_all_views_of_earlier_ones() {
    let mut views = Views::default();
    views.granted(&route(1, at(0)), grant(4, 1, 7), at(1));
    views.led(leadership(5));
    assert_eq!(mode(&views, at(2)), None);
    views.granted(&route(2, at(0)), grant(4, 2, 7), at(3));
    views.confirmed(leadership(4), Epoch(1), at(1), at(3));
    assert_eq!(mode(&views, at(3)), None);
}

/// A mount gets no recall for its own change, so responses that were in flight during it may be stale.
#[test]
fn responses_from_before_a_local_change_are_not_cached() {
    let mut views = Views::default();
    let concerns = [ViewKey::Name(dir(), b"n".to_vec()), ViewKey::Attr(dir())];
    views.granted(&route(1, at(0)), grant(4, 1, 7), at(1));
    views.begin_mutation(&concerns);
    assert_eq!(mode(&views, at(2)), None);
    views.granted(&route(2, at(1)), grant(4, 2, 7), at(2));
    assert_eq!(mode(&views, at(2)), None, "it may be from before or after");
    // The change was message 3, and its response has the new state.
    views.end_mutation(&concerns);
    views.granted(&route(3, at(1)), grant(4, 4, 8), at(3));
    views.changed(&concerns, MessageId(5));
    assert_eq!(mode(&views, at(3)), Some(8));
    views.granted(&route(4, at(1)), grant(4, 3, 7), at(4));
    assert_eq!(mode(&views, at(4)), Some(8));
}

/// P8: recalls are repeated and may be late. They must not reset which responses are rejected as stale.
#[test]
fn a_repeated_recall_admits_no_response_from_before_a_local_change() {
    let mut views = Views::default();
    let concerns = [ViewKey::Name(dir(), b"n".to_vec()), ViewKey::Attr(dir())];
    let serial = LeaseSerial { term: 4, number: 3 };
    assert!(views.recall(GROUP, dir(), serial));
    // Message 2 is a query whose response, grant 5, is slow. Meanwhile this mount sends a change, message 3.
    views.begin_mutation(&concerns);
    views.end_mutation(&concerns);
    views.changed(&concerns, MessageId(3));
    assert!(views.recall(GROUP, dir(), serial));
    views.granted(&route(2, at(1)), grant(4, 5, 7), at(4));
    assert_eq!(mode(&views, at(4)), None);
    views.granted(&route(4, at(4)), grant(4, 6, 8), at(5));
    assert_eq!(mode(&views, at(5)), Some(8));
}

/// An abandoned change may still be applied, and must then recall later views. So these belong to a new generation,
/// which the leader treats like another client.
#[test]
fn invalidating_all_views_starts_a_new_generation() {
    let mut views = Views::default();
    views.granted(&route(1, at(0)), grant(4, 1, 7), at(1));
    assert_eq!(views.aside(&[]).generation, 1);
    views.invalidate_all(MessageId(6));
    assert_eq!(views.aside(&[]).generation, 2);
    views.granted(&route(6, at(1)), grant(4, 2, 7), at(2));
    assert_eq!(mode(&views, at(2)), None, "asked before");
    views.granted(&route(7, at(2)), grant(4, 3, 8), at(3));
    assert_eq!(mode(&views, at(3)), Some(8));
}

/// A split may have moved places to another region.
#[test]
fn a_later_epoch_ends_all_views_of_the_region() {
    let mut views = Views::default();
    views.granted(&route(1, at(0)), grant(4, 1, 7), at(1));
    views.confirmed(leadership(4), Epoch(2), at(1), at(2));
    assert_eq!(mode(&views, at(2)), None);
    views.granted(&route(2, at(1)), grant(4, 2, 7), at(3));
    assert_eq!(mode(&views, at(3)), None, "that was of the earlier epoch");
}

/// P8: a view of an empty directory proves that every name is absent.
#[test]
fn all_names_in_an_empty_directory_are_absent_until_it_is_recalled() {
    let mut views = Views::default();
    let other = b"other".to_vec();
    let absent = |views: &Views, ms| views.absent(dir(), &other, GROUP, at(ms));
    let filled = |size| {
        let mut grant = grant(4, 1, 7);
        grant.attrs[0].size = size;
        grant
    };
    views.granted(&route(1, at(0)), filled(1), at(1));
    assert!(!absent(&views, 1), "something is there");
    views.granted(&route(2, at(1)), filled(0), at(1));
    assert!(absent(&views, 2));
    assert!(
        !views.absent(dir(), &other, GroupId(4), at(2)),
        "not of that region"
    );
    // The mount caches the names that it creates, so all others stay known to be absent.
    let made = [ViewKey::Name(dir(), other.clone()), ViewKey::Attr(dir())];
    views.begin_mutation(&made);
    assert!(!absent(&views, 2), "the change is in flight");
    views.end_mutation(&made);
    views.changed(&made, MessageId(3));
    assert!(!absent(&views, 2), "its response had no view");
    views.granted(&route(4, at(2)), filled(1), at(2));
    assert!(views.absent(dir(), &b"third".to_vec(), GROUP, at(3)));
    assert!(
        !views.absent(dir(), &b"third".to_vec(), GROUP, at(2002)),
        "out of term"
    );
    let serial = LeaseSerial { term: 4, number: 3 };
    assert!(views.recall(GROUP, dir(), serial));
    assert!(!views.absent(dir(), &b"third".to_vec(), GROUP, at(3)));
}

/// P8: the mount can list such a directory from its cache, until one name becomes uncertain.
#[test]
fn a_directory_of_which_all_names_are_known_is_listed() {
    let mut views = Views::default();
    let names = |views: &Views, ms| {
        let listing = views.listing(dir(), GROUP, at(ms))?;
        Some(listing.into_iter().map(|(name, _)| name.clone()).collect())
    };
    let [first, second] = [b"first".to_vec(), b"second".to_vec()];
    views.granted(&route(1, at(0)), grant(4, 1, 7), at(1));
    assert_eq!(names(&views, 2), Some(vec![]));
    let made = ViewKey::Name(dir(), first.clone());
    views.begin_mutation(core::slice::from_ref(&made));
    assert_eq!(names(&views, 2), None, "it is being made");
    views.end_mutation(core::slice::from_ref(&made));
    let mut shows_it = grant(4, 2, 7);
    shows_it.attrs[0].size = 1;
    shows_it.names[0].name = first.clone();
    shows_it.names[0].seen = Some(Seen {
        ino: Ino::new(Place(6), 1),
        kind: FileKind::Fifo,
    });
    views.granted(&route(2, at(2)), shows_it, at(3));
    views.changed(&[made], MessageId(2));
    assert_eq!(names(&views, 4), Some(vec![first.clone()]));
    views.changed(&[ViewKey::Name(dir(), second)], MessageId(3));
    assert_eq!(names(&views, 4), None, "its outcome is unknown");
    views.recall(GROUP, dir(), LeaseSerial { term: 4, number: 9 });
    assert_eq!(names(&views, 4), None);
}

/// P11: the kernel caches attributes briefly, and drops them before the mount reports that the view is gone.
#[test]
fn the_end_of_a_view_drops_the_attributes_in_the_kernel() {
    let ends: [fn(&mut Views); 5] = [
        |views| {
            let serial = LeaseSerial { term: 4, number: 3 };
            assert!(views.recall(GROUP, dir(), serial));
        },
        |views| views.begin_mutation(&[ViewKey::Attr(dir())]),
        |views| views.led(leadership(5)),
        |views| views.confirmed(leadership(4), Epoch(2), at(1), at(2)),
        |views| views.invalidate_all(MessageId(6)),
    ];
    for end in ends {
        let mut views = Views::default();
        views.granted(&route(1, at(0)), grant(4, 1, 7), at(1));
        assert_eq!(views.keep(&attr(8), &[], at(1)), Duration::ZERO, "no view");
        assert_eq!(views.keep(&attr(7), &[], at(1)), ATTR_KEPT);
        assert_eq!(views.outdated(), None);
        end(&mut views);
        assert_eq!(views.outdated(), Some(dir()));
        assert_eq!(views.outdated(), None, "once");
        assert_eq!(views.keep(&attr(7), &[], at(2)), Duration::ZERO);
    }
}

/// The kernel counts the timeout from when it processes the reply.
#[test]
fn a_view_that_ends_soon_is_not_kept() {
    let mut views = Views::default();
    views.granted(&route(1, at(0)), grant(4, 1, 7), at(1));
    assert_eq!(mode(&views, at(1900)), Some(7));
    assert_eq!(views.keep(&attr(7), &[], at(1900)), Duration::ZERO);
}

/// A client whose requests the test answers in place of the master and the regions.
struct Mount {
    client: Client,
    now: Instant,
    sent: Vec<(MessageId, Request)>,
    /// The inodes whose attributes the kernel had to drop.
    dropped: Vec<Ino>,
}

impl Mount {
    fn new() -> Self {
        let config = ClientConfig {
            volume: "v".into(),
            read_only: false,
            write_back_bytes_max: 1 << 20,
        };
        let mut mount = Self {
            client: Client::new(config, 1, Now::default()),
            now: at(0),
            sent: Vec::new(),
            dropped: Vec::new(),
        };
        mount.drain();
        mount
    }

    fn give(&mut self, input: Input) {
        let mono = self.now;
        let wall = Timestamp::default();
        self.client.handle_input(Now { mono, wall }, input);
        self.drain();
    }

    fn drain(&mut self) {
        let mut replies = Vec::new();
        while let Some(output) = self.client.poll_output() {
            match output {
                Output::Send {
                    message, request, ..
                } => self.sent.push((message, request)),
                Output::SendMaster { message, request } => {
                    let reply = match request {
                        MasterRequest::OpenSession { .. } => MasterReply::Opened {
                            session: SessionId(1),
                            renewal: Renewal(1),
                            root: dir(),
                        },
                        MasterRequest::Map => MasterReply::Map {
                            version: 0,
                            lines: vec![line()],
                        },
                        MasterRequest::Renew { .. }
                        | MasterRequest::CloseSession { .. }
                        | MasterRequest::Stats
                        | MasterRequest::Status
                        | MasterRequest::TypedStatus
                        | MasterRequest::MountHealth(_)
                        | MasterRequest::Task(_)
                        | MasterRequest::Join(_)
                        | MasterRequest::JoinCopyOnly(_)
                        | MasterRequest::JoinWitness(_)
                        | MasterRequest::OpenWriter(_)
                        | MasterRequest::RenewWithSettings { .. }
                        | MasterRequest::SetPatient { .. }
                        | MasterRequest::MapSince { .. }
                        | MasterRequest::Operator(_) => MasterReply::Renewed {
                            renewal: Renewal(1),
                            map: 0,
                            low_on_space: false,
                        },
                    };
                    replies.push(Input::MasterAnswer { message, reply });
                }
                Output::DropAttr { ino } => self.dropped.push(ino),
                Output::Reply { .. }
                | Output::RenewLeases { .. }
                | Output::Invalidate { .. }
                | Output::Lost { .. }
                | Output::LocksLost { .. }
                | Output::Mounted { .. }
                | Output::Refused { .. }
                | Output::Gone => {}
            }
        }
        for reply in replies {
            self.give(reply);
        }
    }

    /// Responds to the latest request.
    fn answer(&mut self, answer: Answer) {
        let (message, _) = self.sent.last().expect("something was asked");
        let message = *message;
        let payload = Bytes::new();
        self.give(Input::Answer {
            message,
            answer,
            payload,
        });
    }

    fn make(&mut self, name: &[u8]) {
        let new = NewInode {
            kind: FileKind::Symlink,
            mode: 0o777,
            uid: 0,
            gid: 0,
            rdev: 0,
            target: Bytes::new(),
        };
        let call = Call::Make {
            dir: dir(),
            name: name.to_vec(),
            new,
        };
        let id = CallId(self.sent.len() as u64);
        self.give(Input::Call { id, call });
    }
}

fn line() -> RegionLine {
    RegionLine {
        group: GROUP,
        space: Space::Meta,
        places: Places::ALL,
        epoch: Epoch(1),
        replicas: vec![ReplicaPlace {
            replica: ReplicaId(1),
            node: NodeId(1),
        }],
        leader: Some(NodeId(1)),
    }
}

/// P8: a change with an unknown outcome may be applied later, and must then recall its own sender's views too.
#[test]
fn an_abandoned_change_raises_the_generation() {
    let mut mount = Mount::new();
    mount.make(b"n");
    let salt = Answer::Meta(Ok(MetaReply::Inode {
        attr: attr(7),
        grant: None,
    }));
    mount.answer(salt);
    let (_, asked) = mount.sent.last().expect("it is made");
    assert!(matches!(
        asked.body,
        RequestBody::MetaOp(MetaOp::Make { .. })
    ));
    assert_eq!(asked.header.aside.generation, 1);
    assert_eq!(asked.header.aside.inos, [dir()]);
    // A refusal of the only copy sent proves that the change had no effect.
    mount.answer(Answer::Refused(Refusal::Changed));
    let (_, asked) = mount.sent.last().expect("it is tried again");
    assert_eq!(asked.header.aside.generation, 1);
    // Longer gaps would count as pauses of the mount.
    for millis in (1000..=40_000).step_by(50) {
        mount.now = at(millis);
        mount.give(Input::Tick);
    }
    mount.make(b"m");
    let (_, asked) = mount.sent.last().expect("the next is asked for");
    assert_eq!(asked.header.aside.generation, 2);
}

/// A tree walk keeps each directory open while it opens the entries. Each would otherwise cost a query for the
/// directory.
#[test]
fn attributes_of_an_open_directory_are_kept() {
    let mut mount = Mount::new();
    let look = Call::GetAttr { ino: dir() };
    let open = Call::OpenDir { ino: dir() };
    for (id, call) in [(1, look), (2, open)] {
        let id = CallId(id);
        mount.give(Input::Call { id, call });
    }
    let shown = Answer::Meta(Ok(MetaReply::Inode {
        attr: attr(7),
        grant: None,
    }));
    mount.answer(Answer::Viewed(shown.into(), grant(4, 1, 7)));
    let (mono, wall) = (mount.now, Timestamp::default());
    let kept = mount.client.keep_attr(Now { mono, wall }, &attr(7));
    assert_eq!(kept, ATTR_KEPT);
}

/// fstat(2) follows open(2), which follows the path walk that has just returned the same attributes.
#[test]
fn attributes_outlast_an_open_under_a_lease() {
    let file = Attr {
        ino: Ino::new(Place(5), 2),
        kind: FileKind::Regular,
        nlink: 1,
        ..attr(7)
    };
    for leased in [true, false] {
        let mut mount = Mount::new();
        let ino = file.ino;
        let call = Call::GetAttr { ino };
        let id = CallId(1);
        mount.give(Input::Call { id, call });
        let shown = |grant| {
            let attr = file.clone();
            Answer::Meta(Ok(MetaReply::Inode { attr, grant }))
        };
        let views = request::Views {
            parts: Vec::new(),
            names: vec![],
            attrs: vec![file.clone()],
            ..grant(4, 1, 7)
        };
        mount.answer(Answer::Viewed(shown(None).into(), views));
        let (mono, wall) = (mount.now, Timestamp::default());
        let kept = mount.client.keep_attr(Now { mono, wall }, &file);
        assert_eq!(kept, ATTR_KEPT);
        let call = Call::Open {
            ino,
            flags: OpenFlags {
                read: true,
                ..OpenFlags::default()
            },
        };
        let id = CallId(2);
        mount.give(Input::Call { id, call });
        let lease = Grant {
            kind: LeaseKind::Shared,
            serial: LeaseSerial { term: 4, number: 2 },
            attr: file.clone(),
            content: 1,
            inline: Some(Bytes::new()),
            map: vec![],
            map_complete: true,
            cut: None,
        };
        mount.answer(shown(leased.then_some(lease)));
        let dropped = if leased { vec![] } else { vec![ino] };
        assert_eq!(mount.dropped, dropped, "leased: {leased}");
    }
}

/// P8: otherwise the next writer, perhaps this machine's next mount, would wait for the lease term to end.
#[test]
fn unmount_releases_all_views() {
    let mut mount = Mount::new();
    let call = Call::GetAttr { ino: dir() };
    mount.give(Input::Call {
        id: CallId(1),
        call,
    });
    let shown = Answer::Meta(Ok(MetaReply::Inode {
        attr: attr(7),
        grant: None,
    }));
    mount.answer(Answer::Viewed(shown.into(), grant(4, 1, 7)));
    mount.now = at(5);
    mount.give(Input::Unmount);
    let (_, asked) = mount.sent.last().expect("it says so");
    let RequestBody::LeaseDone(LeaseDone::ForgotAll(ino, serial, generation)) = asked.body else {
        panic!("{asked:?}");
    };
    assert_eq!((ino.place(), serial.term, generation), (Place(0), 4, 1));
}

/// Another mount may have uncommitted writes, whose commit would undo the change. A mount that has a view of the
/// attributes, or the file's lease, knows that there are none.
#[test]
fn setattr_waits_for_the_writes_of_other_mounts() {
    let mut mount = Mount::new();
    let set = |id| Input::Call {
        id: CallId(id),
        call: Call::SetAttr {
            ino: dir(),
            set: SetAttr::default(),
            size: None,
            handle: None,
        },
    };
    mount.give(set(1));
    let asked = |mount: &Mount| mount.sent.last().expect("it asks").1.body.clone();
    let first = asked(&mount);
    assert!(matches!(
        first,
        RequestBody::MetaQuery(MetaQuery::GetAttr { .. })
    ));
    let shown = Answer::Meta(Ok(MetaReply::Inode {
        attr: attr(7),
        grant: None,
    }));
    mount.answer(Answer::Viewed(shown.clone().into(), grant(4, 1, 7)));
    let second = asked(&mount);
    assert!(matches!(
        second,
        RequestBody::MetaOp(MetaOp::SetAttr { .. })
    ));
    mount.answer(Answer::Viewed(shown.into(), grant(4, 2, 7)));
    let before = mount.sent.len();
    mount.give(set(2));
    assert_eq!(mount.sent.len(), before + 1);
    assert!(matches!(
        asked(&mount),
        RequestBody::MetaOp(MetaOp::SetAttr { .. })
    ));
}
