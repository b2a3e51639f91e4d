//! The change log and writing marks of one region.

use polyfs_schema::feed::{
    FeedOp, FeedQuery, FeedQueryKind, FeedReply, LOG_BYTES_MAX, Link, LoggedChange, News,
    PAGE_RECORDS, RETENTION,
};
use polyfs_schema::footprint::Access;
use polyfs_schema::level::Level;
use polyfs_schema::records::key::Kind;
use polyfs_schema::request::{Recall, RecallKind};

use super::*;
use crate::entry::{self, Entry, Fragment};
use crate::feed::{log, marks};

const VOLUME: VolumeId = VolumeId(1);
const FILE: Ino = Ino(7);
const WRITER: SessionId = SessionId(5);
const REPORTED: [LoggedChange; 1] = [LoggedChange::Content(FILE)];

fn new_inode(kind: FileKind, volume: VolumeId) -> Inode {
    let new = NewInode {
        kind,
        mode: 0o644,
        uid: 0,
        gid: 0,
        rdev: 0,
        target: Bytes::new(),
    };
    Inode::new(&new, Salt(0), Ino(1), volume, Timestamp::default())
}

/// A region with one file that has a chunk, and a leader whose entries commit at once.
struct Watched {
    state: MemKv,
    leader: Leader,
    now: Now,
    position: Timestamp,
    /// If set, it takes the deletions of marks instead of the log.
    delayed: Option<Vec<Command>>,
    recalls: Vec<(SessionId, Recall)>,
}

impl Watched {
    fn new() -> Self {
        let mut state = bootstrapped(Space::Meta, Places::ALL);
        crate::raise_level(&mut state, Level::BASE).unwrap();
        inode::put(
            &mut state,
            FILE,
            &Inode {
                mapped: 1,
                ..new_inode(FileKind::Regular, VOLUME)
            },
        )
        .unwrap();
        Self {
            leader: lead(&state),
            state,
            now: now(0),
            position: Timestamp::default(),
            delayed: None,
            recalls: Vec::new(),
        }
    }

    fn started() -> Self {
        let mut region = Self::new();
        region.start();
        region
    }

    fn input(&mut self, input: Input) -> Option<Answer> {
        self.leader
            .handle_input(self.now, &self.state, input)
            .unwrap();
        let mut response = None;
        while let Some(output) = self.leader.poll_output() {
            if let Output::Answer { answer, .. } = output {
                response = Some(answer);
            } else if let Output::Recall { session, recall } = output {
                self.recalls.push((session, recall));
            } else if let Output::ReadIndex { token } = output {
                response = self.input(Input::ReadReady { token }).or(response);
            } else if let Output::Propose { token, command, .. } = output {
                if let (CommandBody::Meta(MetaOp::Feed(FeedOp::Unmark(_))), Some(delayed)) =
                    (&command.body, &mut self.delayed)
                {
                    delayed.push(command);
                    continue;
                }
                let applied = crate::apply(&mut self.state, &command, &Bytes::new()).unwrap();
                response = self.input(Input::Applied { token, applied }).or(response);
            }
        }
        response
    }

    fn request(&mut self, session: SessionId, body: RequestBody) -> MetaReply {
        let Input::Request {
            asker,
            mut request,
            payload,
        } = request_of(body)
        else {
            panic!("not a request")
        };
        (request.header.session, request.header.slot) = (session, None);
        let answer = self.input(Input::Request {
            asker,
            request,
            payload,
        });
        let Some(Answer::Meta(Ok(reply))) = answer else {
            panic!("{answer:?}")
        };
        reply
    }

    fn query(&mut self, place: Place, kind: FeedQueryKind) -> FeedReply {
        let body = RequestBody::MetaQuery(MetaQuery::Feed(FeedQuery {
            volume: VOLUME,
            place,
            kind,
        }));
        assert_eq!(
            polyfs_schema::security::policy::requirement(&body).0,
            Access::Cluster
        );
        let MetaReply::Feed(reply) = self.request(SessionId::CLUSTER, body) else {
            panic!("another reply")
        };
        reply
    }

    fn start(&mut self) {
        let FeedReply::Started { last, next: None } = self.query(Place(0), FeedQueryKind::Start)
        else {
            panic!("not started")
        };
        self.position = last;
    }

    /// `None` at a gap.
    fn read(&mut self) -> Option<Vec<LoggedChange>> {
        let FeedReply::Changes { changes, .. } =
            self.query(Place(0), FeedQueryKind::Changes(self.position))
        else {
            return None;
        };
        self.position = changes.last().map_or(self.position, |(time, _)| *time);
        Some(changes.into_iter().map(|(_, change)| change).collect())
    }

    fn open(&mut self) -> LeaseSerial {
        let open = MetaQuery::Open {
            ino: FILE,
            lease: LeaseKind::Exclusive,
            patient: true,
            held: None,
        };
        let MetaReply::Inode {
            grant: Some(grant), ..
        } = self.request(WRITER, RequestBody::MetaQuery(open))
        else {
            panic!("no lease")
        };
        grant.serial
    }

    fn open_and_release(&mut self) {
        let serial = self.open();
        self.request(
            WRITER,
            RequestBody::LeaseDone(LeaseDone::Released(FILE, serial)),
        );
    }

    /// Lets time pass, in ten ticks.
    fn wait(&mut self, seconds: u64) {
        let step = Duration::from_secs(seconds) / 10;
        for _ in 0..10 {
            self.now = Now {
                mono: self.now.mono + step,
                wall: self.now.wall + step,
            };
            self.input(Input::Tick);
        }
    }

    fn append(&mut self, change: &LoggedChange) {
        log::append(&mut self.state, VOLUME, self.now.wall, change).unwrap();
    }

    fn count(&self, kind: Kind) -> usize {
        self.state
            .pairs()
            .keys()
            .filter(|key| key[0] == kind as u8)
            .count()
    }

    /// The file is reported at once, and again when no write can be in flight any more.
    fn assert_abandoned(&mut self) {
        for seconds in [5, 80] {
            self.wait(seconds);
            assert_eq!(self.read().unwrap(), REPORTED, "the file was not reported");
        }
        assert_eq!(self.count(Kind::Writing), 0);
    }
}

#[test]
fn a_dead_writer_is_reported_even_if_its_lease_is_older_than_the_log() {
    let mut region = Watched::new();
    region.open();
    assert_eq!(region.count(Kind::Writing), 0);
    region.start();
    region.wait(100);
    assert_eq!(region.read().unwrap(), []);
    region.input(Input::SessionOver { session: WRITER });
    region.assert_abandoned();
}

#[test]
fn a_writer_that_dies_with_its_leader_is_reported() {
    let mut region = Watched::started();
    region.open();
    region.leader = lead(&region.state);
    region.assert_abandoned();
}

#[test]
fn a_released_lease_leaves_no_record() {
    let mut region = Watched::started();
    region.open_and_release();
    assert_eq!(region.count(Kind::Writing), 1);
    region.wait(5);
    assert_eq!(region.count(Kind::Writing) + region.count(Kind::Change), 0);
}

#[test]
fn a_delayed_deletion_spares_the_mark_of_a_new_lease() {
    let mut region = Watched::started();
    region.delayed = Some(Vec::new());
    region.open_and_release();
    region.wait(5);
    region.open();
    let deletion = region.delayed.take().unwrap().remove(0);
    crate::apply(&mut region.state, &deletion, &Bytes::new()).unwrap();
    assert_eq!(
        marks::list(&region.state, None, 9).unwrap().len(),
        1,
        "the lease has no mark"
    );
}

#[test]
fn a_busy_file_takes_one_record() {
    let mut region = Watched::started();
    for _ in 0..3 {
        region.append(&REPORTED[0]);
        assert_eq!(region.read().unwrap(), REPORTED);
    }
    assert_eq!(region.count(Kind::Change), 1);
}

/// A new leader abandons the mark of a lease that was released just before.
#[test]
fn an_abandoned_mark_keeps_the_record_that_names_the_writer() {
    let mut region = Watched::started();
    region.open_and_release();
    let now = region.now.wall;
    log::append_by(&mut region.state, VOLUME, now, &REPORTED[0], WRITER).unwrap();
    region.leader = lead(&region.state);
    region.wait(100);
    let FeedReply::Records { records, .. } =
        region.query(Place(0), FeedQueryKind::Records(region.position))
    else {
        panic!("a gap")
    };
    let sessions = Vec::from_iter(records.iter().map(|(_, it)| it.session));
    assert_eq!(sessions, [Some(WRITER), None], "the writer is unknown");
}

#[test]
fn a_full_log_drops_its_oldest_records_and_reports_a_gap() {
    let mut region = Watched::started();
    let name = vec![b'x'; usize::try_from(LOG_BYTES_MAX / 64).unwrap()];
    let change = LoggedChange::Linked(Link {
        dir: Ino(1),
        name,
        child: FILE,
        kind: FileKind::Regular,
    });
    (0..63).for_each(|_| region.append(&change));
    assert_eq!(region.read().unwrap().len(), 1);
    region.append(&change);
    assert_eq!(region.read().unwrap().len(), 1);
    (0..2).for_each(|_| region.append(&change));
    assert_eq!(region.count(Kind::Change), 63);
    assert!(region.read().is_none(), "no gap was reported");
}

#[test]
fn a_log_stays_on_only_while_it_is_read() {
    let mut region = Watched::started();
    region.append(&REPORTED[0]);
    for _ in 0..3 {
        region.wait(RETENTION.as_secs() / 2);
        assert!(region.read().is_some());
    }
    assert_eq!(region.count(Kind::Change), 0);
    region.append(&REPORTED[0]);
    region.wait(RETENTION.as_secs() + 10);
    region.append(&REPORTED[0]);
    assert_eq!(region.count(Kind::LogHead) + region.count(Kind::Change), 0);
    assert_eq!(region.read(), None);
    // Another consumer's log does not continue the old one.
    region.query(Place(0), FeedQueryKind::Start);
    assert_eq!(region.read(), None);
}

#[test]
fn pages_list_each_entry_of_the_volume_once() {
    let mut region = Watched::new();
    let mut expected = BTreeSet::new();
    for number in 0..1200 {
        // Two volumes share each bucket.
        let (dir, volume) = (
            Ino::new(Place::new(Bucket(number / 2), 0), number + 100),
            VolumeId(number % 2),
        );
        let fragment = Fragment::of(&new_inode(FileKind::Directory, volume));
        entry::put_fragment(&mut region.state, Places::ALL, dir, &fragment).unwrap();
        for file in 0..if number == 9 { 5000_u32 } else { 1 } {
            let entry = Entry {
                name: file.to_be_bytes().into(),
                child: FILE,
                kind: FileKind::Regular,
            };
            entry::insert(&mut region.state, dir, Salt(0), &entry).unwrap();
            expected.extend((volume == VOLUME).then_some((dir, entry.name)));
        }
    }
    let mut from = Some(Vec::new());
    while let Some(key) = from {
        let place = key::place_of(&key).unwrap_or(Place(0));
        let FeedReply::Links { links, next, .. } = region.query(place, FeedQueryKind::Links(key))
        else {
            panic!("no page")
        };
        assert!(
            links
                .into_iter()
                .all(|it| expected.remove(&(it.dir, it.name)))
        );
        from = next;
    }
    assert_eq!(expected, BTreeSet::new());
}

#[test]
fn a_log_outlasts_a_wrong_clock_and_then_expires_in_time() {
    let mut region = Watched::started();
    let chmod = |region: &mut Watched, mode| {
        let set = polyfs_schema::attr::SetAttr {
            mode: Some(mode),
            ..Default::default()
        };
        region.request(
            WRITER,
            RequestBody::MetaOp(MetaOp::SetAttr { ino: FILE, set }),
        );
        region.wait(100);
        region.read().map(|it| it.len())
    };
    region.wait(7200);
    let real = region.now.wall;
    region.now.wall = real + RETENTION * 52;
    assert_eq!(chmod(&mut region, 0o600), Some(1), "the log has expired");
    region.now.wall = real;
    assert_eq!(chmod(&mut region, 0o640), Some(1), "a change was missed");
    for kept in [2, 2, 0] {
        region.wait(RETENTION.as_secs() / 2);
        assert!(region.read().is_some());
        assert_eq!(region.count(Kind::Change), kept);
    }
    region.wait(RETENTION.as_secs() + 10);
    assert_eq!(region.count(Kind::LogHead), 0);
}

const FOLLOWER: SessionId = SessionId(77);

impl Watched {
    fn followed() -> Self {
        let mut region = Self::new();
        crate::raise_level(&mut region.state, Level::MOUNT_LOGS).unwrap();
        region.leader = lead(&region.state);
        let FeedReply::Started { last, .. } = region.follow(FeedQueryKind::Start) else {
            panic!("not started")
        };
        region.follow(FeedQueryKind::Records(last));
        region
    }

    fn follow(&mut self, kind: FeedQueryKind) -> FeedReply {
        let (volume, place) = (VOLUME.mount_log(), Place(0));
        let body = RequestBody::MetaQuery(MetaQuery::Feed(FeedQuery {
            volume,
            place,
            kind,
        }));
        let MetaReply::Feed(reply) = self.request(FOLLOWER, body) else {
            panic!("another reply")
        };
        reply
    }

    /// Logs changes by a session. Returns the follower's news of the next second.
    fn news_after(&mut self, session: SessionId, changes: usize) -> Vec<News> {
        let change = LoggedChange::Attributes(FILE, FileKind::Regular);
        for _ in 0..changes {
            log::append_by(&mut self.state, VOLUME, self.now.wall, &change, session).unwrap();
        }
        self.leader.parts.followers.on_applied(self.now.mono);
        self.wait(1);
        let news = core::mem::take(&mut self.recalls).into_iter();
        news.filter(|(to, it)| (*to, it.want) == (FOLLOWER, RecallKind::News))
            .map(|(_, it)| News::of_recall(it.ino, it.round))
            .collect()
    }
}

#[test]
fn a_follower_gets_news_once_and_of_its_own_changes_only_by_the_page() {
    let news = [News::Records(Place(0))];
    let mut region = Watched::followed();
    assert_eq!(region.news_after(FOLLOWER, 10), []);
    assert_eq!(region.news_after(WRITER, 1), news);
    assert_eq!(region.news_after(WRITER, 1), []);
    assert_eq!(region.leader.parts.followers.timeout(), None);
    assert_eq!(Watched::followed().news_after(FOLLOWER, PAGE_RECORDS), news);
}

#[test]
fn a_mount_log_costs_a_writer_no_mark_and_its_close_is_news() {
    let mut region = Watched::followed();
    let serial = region.open();
    assert_eq!(region.count(Kind::Writing), 0);
    let writer = polyfs_schema::feed::Writer {
        ino: FILE,
        session: WRITER,
    };
    let question = FeedQueryKind::Closed(vec![(writer, 5)]);
    assert_eq!(region.follow(question.clone()), FeedReply::Closed(vec![]));
    assert_eq!(region.news_after(WRITER, 0), []);
    let closed = RequestBody::LeaseDone(LeaseDone::Closed(FILE, serial, 5));
    region.request(WRITER, closed);
    assert_eq!(region.news_after(WRITER, 0), [News::Closed(FILE)]);
    assert_eq!(region.follow(question), FeedReply::Closed(vec![writer]));
}

#[test]
fn a_passive_query_recalls_nothing_from_a_writer() {
    for is_passive in [true, false] {
        let mut region = Watched::followed();
        region.open();
        let mut input = request_of(RequestBody::MetaQuery(MetaQuery::GetAttr { ino: FILE }));
        if let Input::Request { request, .. } = &mut input {
            (request.header.session, request.header.slot) = (FOLLOWER, None);
            if is_passive {
                request.header.aside = Aside::passive();
            }
        }
        assert_eq!(region.input(input).is_some(), is_passive);
        assert_eq!(region.recalls.is_empty(), is_passive);
    }
}
