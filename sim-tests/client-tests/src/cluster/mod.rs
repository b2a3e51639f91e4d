//! The fixture: real clients and region leaders, a scripted master, and a network in simulated time.
//!
//! A leader commits each proposal at once, unless [`Config::sync`] is set. Methods without a mount act on mount 0.

mod inspect;
mod master;
mod mounts;
mod network;
mod regions;
mod trace;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use polyfs_client::Client;
use polyfs_client::port::{CallId, Input};
use polyfs_region::leader::port as leader;
use polyfs_schema::error::FsError;
use polyfs_schema::ids::{Fence, GroupId, NodeId, SessionId, VolumeId};
use polyfs_schema::level::{Level, Levels};
use polyfs_schema::place::{Bucket, Ino, Place, Places, Salt};
use polyfs_schema::request::{Answer, RecallKind, RequestBody};
use polyfs_schema::security::Rights;
use polyfs_schema::snapshot::{SnapshotError, VolumeEra};
use polyfs_schema::time::{Instant, Now, Timestamp};
use polyfs_schema::vfs::{Call, Outcome};
use polyfs_schema::volume::VolumeSettings;

use self::master::Master;
use self::mounts::Journal;
use self::network::Network;
pub(crate) use self::network::Packet;
pub(crate) use self::regions::Follower;
use self::regions::{Region, Requester};
pub(crate) use self::trace::Sent;
use self::trace::Trace;

pub(crate) const VOLUME: VolumeId = VolumeId::DEFAULT;
/// The volume's root directory, and its salt.
pub(crate) const ROOT: Ino = Ino::new(Place::new(Bucket(1), 0), 1);
pub(crate) const SALT: Salt = Salt(7);
pub(crate) const LEADER: NodeId = NodeId(1);
pub(crate) const FOLLOWER: NodeId = NodeId(2);
/// The first metadata region. The children of splits get the next numbers.
pub(crate) const META: GroupId = GroupId(1);
const DATA: GroupId = GroupId(100);
pub(crate) const MILLISECOND: Duration = Duration::from_millis(1);
/// A test that waits longer than this hangs.
const WAIT_MAX: Duration = Duration::from_secs(100);

#[derive(Clone, Copy)]
pub(crate) struct Config {
    pub level: Level,
    pub mounts: usize,
    pub settings: VolumeSettings,
    pub write_back_bytes_max: usize,
    /// The latency towards a region.
    pub request_latency: Duration,
    /// The latency towards a mount.
    pub response_latency: Duration,
    /// The time from a proposal to its commit. Receipts take none.
    pub sync: Duration,
    /// Each region has a second replica that serves reads, and the transport reports every lost message.
    pub has_follower: bool,
    /// Draws the latency of each message. Three nodes then lead two metadata regions and two data regions.
    pub seed: Option<u64>,
}

impl Config {
    /// One mount, and no latency.
    pub(crate) fn at(level: Level) -> Self {
        Self {
            level,
            mounts: 1,
            settings: VolumeSettings::default(),
            write_back_bytes_max: 1 << 20,
            request_latency: Duration::ZERO,
            response_latency: Duration::ZERO,
            sync: Duration::ZERO,
            has_follower: false,
            seed: None,
        }
    }

    /// Messages take 1 to 3 ms, and overtake each other.
    pub(crate) fn seeded(mounts: usize, seed: u64) -> Self {
        Self {
            mounts,
            write_back_bytes_max: 3 << 20,
            seed: Some(seed),
            ..Self::at(Levels::BUILD.newest)
        }
    }

    /// Two mounts, and a round trip of a millisecond.
    pub(crate) fn two_mounts(level: Level) -> Self {
        Self {
            mounts: 2,
            write_back_bytes_max: 8 << 20,
            request_latency: MILLISECOND,
            ..Self::at(level)
        }
    }
}

/// The partition and the unreachable nodes and master concern only the mounts of the [`Config`].
#[derive(Default)]
pub(crate) struct Faults {
    /// No message passes between a mount and a node.
    pub partitioned: bool,
    /// No request reaches a node, but lease frames and responses pass.
    pub nodes_unreachable: bool,
    pub master_unreachable: bool,
    /// No request or lease frame reaches this node.
    pub dead: Option<NodeId>,
    /// The response to every data operation of a mount, which is not applied.
    pub data_response: Option<Answer>,
    /// Every grant has this fence instead of its own.
    pub forged_fence: Option<Fence>,
    /// The requests of mount 0 that match are lost.
    pub drops: Option<fn(&RequestBody) -> bool>,
    /// Recalls of this kind are lost.
    pub lost_recalls: Option<RecallKind>,
    /// No lease frame reaches this region.
    pub lost_frames: Option<GroupId>,
    /// The response to every data operation, although it is applied.
    pub write_error: Option<FsError>,
    /// Copies cannot read chunks with this number.
    pub unreadable_chunk: Option<u64>,
    /// These mounts receive no input.
    pub crashed: BTreeSet<usize>,
    pub follower: Follower,
    /// How many seconds the wall clocks of the leaders, and of the mounts, are ahead.
    pub clock_offsets: (i64, i64),
}

pub(crate) struct Cluster {
    pub now: Now,
    pub clients: Vec<Client>,
    pub master: Master,
    pub network: Network,
    pub faults: Faults,
    pub trace: Trace,
    /// The rights of the mounts' token, if they have one.
    pub rights: Option<Rights>,
    /// That of mount 0, if it has a keeper.
    pub journal: Option<Journal>,
    /// The write-back of a mapped page, which the kernel of mount 0 sends when it must drop its pages.
    pub dirty_page: Option<Call>,
    config: Config,
    regions: BTreeMap<GroupId, Region>,
    /// Indexed by the ID under which a leader knows a request.
    requesters: Vec<Requester>,
    outcomes: BTreeMap<CallId, Outcome>,
    calls: u64,
}

/// What can be due. Simultaneous events happen in this order.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Event {
    Delivery,
    Commit(GroupId),
    LeaderTimer(GroupId),
    MountTimer(usize),
    MasterTimer,
}

impl Cluster {
    pub(crate) fn at(level: Level) -> Self {
        Self::new(Config::at(level))
    }

    pub(crate) fn seeded(mounts: usize, seed: u64) -> Self {
        Self::new(Config::seeded(mounts, seed))
    }

    pub(crate) fn new(config: Config) -> Self {
        let now = Now {
            mono: Instant(5_000_000_000),
            wall: Timestamp {
                seconds: 1000,
                nanos: 0,
            },
        };
        let mut cluster = Self {
            now,
            clients: Vec::new(),
            master: Master::default(),
            network: Network::new(&config),
            faults: Faults::default(),
            trace: Trace::default(),
            rights: None,
            journal: None,
            dirty_page: None,
            config,
            regions: regions::bootstrap(config.level, now),
            requesters: Vec::new(),
            outcomes: BTreeMap::new(),
            calls: 0,
        };
        if config.seed.is_some() {
            cluster.spread_regions();
        }
        cluster.publish_map();
        for _ in 0..config.mounts {
            cluster.mount(None);
        }
        cluster
    }

    pub(crate) fn pass(&mut self, span: Duration) {
        let end = self.now.mono + span;
        while self.step(end) {}
        self.advance_to(end);
    }

    pub(crate) fn pass_millis(&mut self, millis: u64) {
        self.pass(Duration::from_millis(millis));
    }

    /// Lets time pass while no process runs.
    pub(crate) fn skip(&mut self, span: Duration) {
        self.advance_to(self.now.mono + span);
    }

    /// Lets time pass until `is_done`, for `span` at most. Returns whether it holds.
    pub(crate) fn run_until(&mut self, span: Duration, is_done: impl Fn(&Self) -> bool) -> bool {
        let end = self.now.mono + span;
        while !is_done(self) {
            if !self.step(end) {
                self.advance_to(end);
                return false;
            }
        }
        true
    }

    /// Lets time pass until `poll` has a result.
    #[track_caller]
    pub(crate) fn until<T>(&mut self, mut poll: impl FnMut(&mut Self) -> Option<T>) -> T {
        let end = self.now.mono + WAIT_MAX;
        loop {
            if let Some(result) = poll(self) {
                return result;
            }
            assert!(self.step(end), "no result after {WAIT_MAX:?}");
        }
    }

    /// Delivers the held packets, and holds no more.
    pub(crate) fn release_held(&mut self) {
        self.network.release(self.now.mono);
        self.deliver_due();
    }

    pub(crate) fn begin_snapshot(&mut self, name: &str) {
        self.master.begin_snapshot(name, self.now.mono);
    }

    pub(crate) fn await_snapshot(&mut self) -> Result<VolumeEra, SnapshotError> {
        self.until(|it| it.master.snapshot_result.take())
    }

    pub(crate) fn snapshot(&mut self, name: &str) -> VolumeEra {
        self.begin_snapshot(name);
        self.await_snapshot().unwrap()
    }

    /// Ends a mount's session at the master and in every region, without notifying the mount.
    pub(crate) fn end_session(&mut self, mount: usize) {
        let session = self.master.end_sessions_of(mount);
        self.end_in_regions(session);
    }

    /// A region logs the end only when the session's leases have run out, so the master repeats its notice.
    pub(crate) fn end_in_regions(&mut self, session: SessionId) {
        for group in Vec::from_iter(self.regions.keys().copied()) {
            for repeat in 0..50 {
                let notice = Packet::ToLeader(group, leader::Input::SessionOver { session });
                self.network
                    .send(self.now.mono + repeat * 100 * MILLISECOND, notice);
            }
        }
    }

    /// Ends the first session of mount 0, and waits until it has another. No requests are lost after that.
    pub(crate) fn expire_session(&mut self) {
        let session = SessionId(1);
        self.master.ended.insert(session);
        for _ in 0..4 {
            self.drive_leader(META, leader::Input::SessionOver { session });
            self.pass_millis(1000);
        }
        self.faults.drops = None;
    }

    /// Pauses a mount until every metadata region has recorded the end of its session. It stays paused.
    pub(crate) fn pause_beyond_session(&mut self, mount: usize) {
        self.faults.crashed.insert(mount);
        let session = self.master.end_sessions_of(mount);
        for _ in 0..4 {
            for group in self.meta_groups(Places::ALL) {
                self.drive_leader(group, leader::Input::SessionOver { session });
            }
            self.pass_millis(2500);
        }
    }

    /// Handles the next event, unless it is after `end`.
    fn step(&mut self, end: Instant) -> bool {
        let leaders = self.regions.iter().filter_map(|(group, region)| {
            Some((region.leader.poll_timeout()?.0, Event::LeaderTimer(*group)))
        });
        let mounts = (0..self.clients.len())
            .filter(|mount| !self.faults.crashed.contains(mount))
            .filter_map(|it| Some((self.clients[it].poll_timeout()?.0, Event::MountTimer(it))));
        let delivery = self.network.next_due().map(|at| (at, Event::Delivery));
        let master = self.master.timeout().map(|at| (at, Event::MasterTimer));
        let commits = (self.regions.iter())
            .filter_map(|(group, region)| Some((region.next_commit()?, Event::Commit(*group))));
        let timers = leaders.chain(mounts).chain(master);
        let next = timers.chain(delivery).chain(commits).min();
        let Some((at, event)) = next.filter(|(at, _)| *at <= end) else {
            return false;
        };
        self.advance_to(at.max(self.now.mono));
        match event {
            Event::Delivery => {}
            Event::Commit(group) => self.commit_next(group),
            Event::LeaderTimer(group) => self.drive_leader(group, leader::Input::Tick),
            Event::MountTimer(mount) => self.drive_client(mount, Input::Tick),
            Event::MasterTimer => {
                for (session, notice) in self.master.tick(self.now) {
                    self.notify(session, Input::Era { session, notice });
                }
            }
        }
        self.deliver_due();
        true
    }

    fn now_offset_by(&self, seconds: i64) -> Now {
        let mut now = self.now;
        now.wall.seconds += seconds;
        now
    }

    fn advance_to(&mut self, mono: Instant) {
        let wall = self.now.wall + mono.since(self.now.mono);
        self.now = Now { mono, wall };
    }

    fn deliver_due(&mut self) {
        while let Some(packet) = self.network.pop_due(self.now.mono) {
            match packet {
                Packet::ToMount(mount, input) => self.drive_client(mount, input),
                Packet::ToLeader(_, leader::Input::Request { asker, request, .. })
                    if let RequestBody::DataOp(_) = request.body
                        && let Some(answer) = self.faults.data_response.clone() =>
                {
                    self.respond(asker, answer, Bytes::new());
                }
                Packet::ToLeader(group, input) => self.drive_leader(group, input),
            }
        }
    }

    fn send(&mut self, packet: Packet) {
        self.network.send(self.now.mono, packet);
    }

    fn notify(&mut self, session: SessionId, input: Input) {
        let mount = self.master.mount_of(session);
        if !self.is_partitioned(mount) {
            self.send(Packet::ToMount(mount, input));
        }
    }

    const fn is_partitioned(&self, mount: usize) -> bool {
        self.faults.partitioned && mount < self.config.mounts
    }
}
