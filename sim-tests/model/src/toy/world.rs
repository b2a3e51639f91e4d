//! The whole toy cluster: nodes, groups, clients, the network and the faults.
//!
//! Its loop takes the next event, passes it to a state machine, and executes the outputs. Each state machine's driver
//! has its own file.

use std::fmt::Debug;
use std::time::Duration;

use bytes::Bytes;
use polyfs_collections::{SortedMap, SortedSet};
use polyfs_region::mem::MemKv;
use polyfs_schema::command::Descriptor;
use polyfs_schema::ids::{Epoch, GroupId, NodeId, VolumeId};
use polyfs_schema::limits::SESSION_TERM;
use polyfs_schema::master_rpc::{RegionLine, ReplicaPlace};
use polyfs_schema::place::{Ino, PLACES, Place, Places, Salt};
use polyfs_schema::request::{Request, Space};
use polyfs_schema::time::{Instant, Now, Timestamp};
use rand::{Rng as _, RngExt as _, SeedableRng as _};
use rand_chacha::ChaCha8Rng;

use super::client::Mount;
use super::consensus::Group;
use super::deferred::Deferral;
use super::events::{Askers, Event, Name, Own, Schedule};
use super::master::Master;
use super::replay::{Course, What};
use super::router::Router;
use super::splits::Splits;
use super::trace::{Account, Party, Tell};
use crate::generate::Mix;
use crate::history::{ClientId, History};
use crate::marks::Marks;
use crate::reference::Tree;
use crate::script::Script;

/// The configuration of a world.
#[derive(Clone, Debug)]
pub struct Config {
    /// Nodes; each has a replica of each region.
    pub nodes: u64,
    /// Regions of each kind.
    pub regions: u32,
    /// Mounts.
    pub clients: u32,
    /// The concurrent calls of each mount.
    pub threads: u32,
    /// The total number of calls.
    pub calls: u32,
    /// The largest file size, in bytes.
    pub file_bytes_max: u64,
    /// The focus of the workload.
    pub mix: Mix,
    /// The lost messages per 1000.
    pub loss_per_mille: u32,
    /// The delayed requests of mounts per 1000. They arrive after later ones, or after their mount has crashed.
    pub late_per_mille: u32,
    /// The longest ordinary delay of a message.
    pub delay_max: Duration,
    /// A mount requests a file's lock delegation from this many lock calls on.
    pub delegate_locks_from: u32,
    /// The interval between faults; `None` for no faults.
    pub fault_every: Option<Duration>,
    /// The interval between splits; `None` for no splits.
    pub split_every: Option<Duration>,
    /// Mounts pause more often, and also just when a lease is recalled from them.
    pub stormy: bool,
    /// How events are traced.
    pub tell: Tell,
}

/// An injected fault.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    /// A group elects another leader; the old one does not know yet.
    Election,
    /// A node crashes and restarts.
    Crash,
    /// A node is partitioned for a while.
    Isolate,
    /// A mount's machine pauses for longer than a lease term.
    Pause,
    /// A mount pauses just when a lease is recalled from it, so others change data that it may have cached.
    PauseRecalled,
    /// A mount's machine crashes, and a new mount replaces it.
    Die,
    /// A mount crashes just after a successful fsync, whose data must survive.
    DieSynced,
}

/// A seeded toy cluster.
pub struct World {
    pub(super) config: Config,
    pub(super) random: ChaCha8Rng,
    /// Chooses the calls. Without it they are random.
    pub(super) script: Option<Script>,
    /// In a scripted world: the mounts' requests to regions.
    pub(super) asked: Vec<(Request, Bytes)>,
    pub(super) schedule: Schedule,
    pub(super) groups: SortedMap<GroupId, Group>,
    /// The master's map.
    pub(super) lines: Vec<RegionLine>,
    pub(super) splits: Splits,
    pub(super) askers: SortedMap<(GroupId, NodeId), Askers>,
    pub(super) router: Router,
    pub(super) watcher: Option<Box<super::watcher::Watcher>>,
    pub(super) snapshots: Option<Box<super::snapshots::Snapshots>>,
    pub(super) master: Master,
    pub(super) clients: SortedMap<ClientId, Mount>,
    pub(super) history: History,
    /// The duration and history event of the slowest call.
    pub(super) slowest: (Duration, usize),
    pub(super) stalls: super::stalls::Stalls,
    /// The duration and history event of each call that returned EIO too early, on a mount that had lost nothing.
    pub(super) early_errors: Vec<(Duration, usize)>,
    marks: Marks,
    pub(super) course: Course,
    pub(super) account: Account,
    pub(super) calls_left: u32,
    /// The partitioned nodes.
    pub(super) cut_off: SortedSet<NodeId>,
    pub(super) down: SortedSet<NodeId>,
    pub(super) faults_left: bool,
    /// The paused mounts, and when each resumes.
    pub(super) paused: SortedMap<ClientId, u64>,
    pub(super) dead: SortedSet<ClientId>,
    deaths_left: u32,
    /// The next mount that completes an fsync crashes.
    pub(super) dies_synced: bool,
    /// Half of all calls walk a path that the kernel has cached, if there is one.
    pub repeats_paths: bool,
    /// Each mount hands its session to a new client after this many calls; 0 for never.
    pub(super) upgrade_every: u64,
    pub(super) disk_cache: Option<super::disk_cache::DiskCache>,
    /// The next mount that receives a lease recall pauses.
    pauses_recalled: bool,
    root: Ino,
    /// Set if the volume defers metadata.
    pub(super) deferral: Option<Deferral>,
    /// Workloads include ACLs, temporary files and whiteouts. Set it before the run.
    pub uses_extensions: bool,
    /// Workloads write and close new files in a row.
    pub unpacks: bool,
    /// Workloads include runs of synced appends.
    pub appends: bool,
    /// Workloads rewrite files with O_TRUNC, up to beyond the inline limit.
    pub rewrites: bool,
    pub(super) cluster_requests: super::snapshots::ClusterRequests,
    /// Workloads include tree walks. Set it before the run.
    pub walks_trees: bool,
}

/// The most mount crashes in one run.
const DEATHS: u32 = 2;
/// The range of a mount's pause in milliseconds: longer than a lease term, and shorter than a session term.
const PAUSE_MILLIS: core::ops::Range<u64> = 2100..6000;

/// The range of a request's delay in milliseconds: it arrives after its retry, or after its session has ended.
const LATE_MILLIS: core::ops::Range<u64> = 300..16_000;
/// The events that queued during a mount's pause reach it within this many microseconds, in any order.
const WAKE_MICROS: u64 = 1000;

/// The root's attributes, in the regions and in the reference.
const ROOT_MODE: u16 = 0o755;
const ROOT_SALT: Salt = Salt(7);

impl World {
    /// A new cluster.
    #[must_use]
    pub fn new(config: Config, seed: u64) -> Self {
        Self::under(config, seed, Course::Free)
    }

    pub(super) fn under(config: Config, seed: u64, course: Course) -> Self {
        let random = ChaCha8Rng::seed_from_u64(seed);
        let root = Ino::new(Place::new(polyfs_schema::place::Bucket(1), 0), 1);
        let nodes: Vec<NodeId> = (1..=config.nodes).map(NodeId).collect();
        let (mut groups, mut lines) = (SortedMap::new(), Vec::new());
        for space in [Space::Meta, Space::Data] {
            for part in 0..config.regions {
                let group = GroupId(lines.len() as u64 + 1);
                let places = part_of(part, config.regions);
                let founded = found(space, places, root);
                let replicas = nodes.iter().map(|node| (*node, founded.clone()));
                groups.insert(group, Group::new(group, replicas));
                let replicas = groups[&group].replicas.iter();
                let place = |(node, replica): (&NodeId, &super::consensus::Replica)| ReplicaPlace {
                    replica: replica.id,
                    node: *node,
                };
                let replicas = replicas.map(place).collect();
                lines.push(RegionLine {
                    group,
                    space,
                    places,
                    epoch: Epoch(1),
                    replicas,
                    leader: None,
                });
            }
        }
        let mut world = Self {
            calls_left: config.calls,
            config,
            random,
            script: None,
            asked: Vec::new(),
            schedule: Schedule::default(),
            groups,
            lines,
            splits: Splits::new(root, ROOT_SALT),
            askers: SortedMap::new(),
            router: Router::default(),
            watcher: None,
            snapshots: None,
            master: Master::new(root),
            clients: SortedMap::new(),
            history: History::default(),
            slowest: (Duration::ZERO, 0),
            stalls: super::stalls::Stalls::default(),
            early_errors: Vec::new(),
            marks: Marks::of(super::MARKS),
            course,
            account: Account::default(),
            cut_off: SortedSet::new(),
            down: SortedSet::new(),
            faults_left: true,
            paused: SortedMap::new(),
            dead: SortedSet::new(),
            deaths_left: DEATHS,
            dies_synced: false,
            uses_extensions: false,
            unpacks: false,
            appends: false,
            rewrites: false,
            cluster_requests: super::snapshots::ClusterRequests::default(),
            walks_trees: false,
            repeats_paths: false,
            upgrade_every: 0,
            disk_cache: None,
            deferral: None,
            pauses_recalled: false,
            root,
        };
        world.begin();
        world
    }

    /// A new cluster in which a script chooses the calls.
    #[must_use]
    pub fn scripted(config: Config, seed: u64, script: Script) -> Self {
        let calls = script.calls();
        let mut world = Self::new(Config { calls, ..config }, seed);
        world.script = Some(script);
        world
    }

    fn begin(&mut self) {
        let groups: Vec<GroupId> = self.groups.keys().copied().collect();
        for group in groups {
            self.call_it(Name::of(&Own::Election(group)));
            self.elect(group);
        }
        for client in (1..=self.config.clients).map(ClientId) {
            if self.course.wants(client) {
                self.call_it(Name::of(&Own::Mount(client)));
                self.mount(client);
            }
        }
        self.schedule
            .after(Duration::from_secs(1), Event::MasterTick);
        if let Some(planned) = self.course.planned() {
            for (at, event) in planned {
                self.schedule.at(at, event);
            }
            return;
        }
        if let Some(every) = self.config.fault_every {
            self.schedule.after(every, Event::Fault);
        }
        if let Some(every) = self.config.split_every {
            self.schedule.after(every, Event::NextSplit);
        }
    }

    /// Runs until all calls are made and the cluster is quiescent, for at most `limit` of simulated time.
    ///
    /// # Panics
    /// If calls are still in progress then.
    pub fn run(&mut self, limit: Duration) {
        let limit = nanos(limit);
        while let Some(at) = self.schedule.next_at() {
            if at > limit || self.is_at_rest() {
                break;
            }
            let event = self.next_event();
            if let Some(mark) = super::marks::of(&event) {
                self.mark(mark);
            }
            if let Some(deferral) = &mut self.deferral {
                deferral.observe(&event);
            }
            self.happen_and_tell(event);
        }
        let open: Vec<String> = self.clients.values().flat_map(Mount::open_calls).collect();
        assert!(
            open.is_empty() && self.has_made_all(),
            "{} calls were not made, these are open: {open:#?}",
            self.calls_left()
        );
    }

    /// Lets simulated time pass without new calls or faults, so that everything converges.
    pub fn settle(&mut self, span: Duration) {
        self.heal();
        let until = self.schedule.now() + nanos(span);
        while self.schedule.next_at().is_some_and(|at| at <= until) {
            let event = self.next_event();
            self.happen(event);
        }
        while let Some((group, node)) = self.lagging().first().copied() {
            let applying = self.groups.get_mut(&group).expect("a known group");
            applying.apply(node, usize::MAX);
            self.give_births(group, node);
        }
        self.record_cuts();
    }

    /// Replicas that have not applied all that is committed.
    fn lagging(&self) -> Vec<(GroupId, NodeId)> {
        let mut lagging = Vec::new();
        for (id, group) in &self.groups {
            let replicas = group.replicas.iter();
            let behind = replicas.filter(|(_, replica)| replica.applied < group.committed());
            lagging.extend(behind.map(|(node, _)| (*id, *node)));
        }
        lagging
    }

    /// Ends all faults.
    pub fn heal(&mut self) {
        self.faults_left = false;
        self.cut_off.clear();
        self.down.clear();
        self.config.loss_per_mille = 0;
        self.config.late_per_mille = 0;
        for group in self.leaderless() {
            self.elect(group);
        }
    }

    fn is_at_rest(&self) -> bool {
        self.has_made_all() && self.clients.values().all(|mount| mount.is_at_rest())
    }

    /// The history of calls.
    #[must_use]
    pub fn history(&self) -> &History {
        &self.history
    }

    /// The requests that the mounts of a scripted world sent to regions, with their payloads, in order of arrival.
    #[must_use]
    pub fn asked(&self) -> &[(Request, Bytes)] {
        &self.asked
    }

    /// The simulated duration and history event of the slowest call.
    #[must_use]
    pub const fn slowest(&self) -> (Duration, usize) {
        self.slowest
    }

    /// The simulated duration and history event of each call that returned EIO long before its deadline, on a mount
    /// that had lost nothing. A call that waits for a lease behind another on the same file shares its deadline.
    #[must_use]
    pub fn early_errors(&self) -> &[(Duration, usize)] {
        &self.early_errors
    }

    /// The trace, if one was recorded.
    #[must_use]
    pub const fn account(&self) -> &Account {
        &self.account
    }

    /// The coverage marks.
    #[must_use]
    pub const fn marks(&self) -> &Marks {
        &self.marks
    }

    /// The key space of a region.
    ///
    /// # Panics
    /// If there is no such region.
    #[must_use]
    pub fn space(&self, group: GroupId) -> Space {
        let replica = self.groups[&group].replicas.values().next();
        replica.expect("a group has a replica").descriptor().space
    }

    /// The focus of the workload.
    #[must_use]
    pub const fn mix(&self) -> Mix {
        self.config.mix
    }

    /// All nodes.
    pub fn nodes(&self) -> impl Iterator<Item = NodeId> {
        (1..=self.config.nodes).map(NodeId)
    }

    /// The root of its tree.
    #[must_use]
    pub const fn root(&self) -> Ino {
        self.root
    }

    /// The initial tree, for the checker.
    #[must_use]
    pub fn start(&self) -> Tree {
        Tree::new(self.root, ROOT_MODE, 0, 0)
    }

    /// The states of all replicas of each region.
    pub fn states(&self) -> impl Iterator<Item = (GroupId, Vec<&MemKv>)> {
        self.groups.iter().map(|(id, group)| {
            (
                *id,
                group
                    .replicas
                    .values()
                    .map(|replica| &replica.state)
                    .collect(),
            )
        })
    }

    /// The simulated clocks, which are the same on all machines.
    pub(super) fn now(&self) -> Now {
        let now = self.schedule.now();
        let seconds = i64::try_from(now / 1_000_000_000).expect("simulations are short");
        let nanos = u32::try_from(now % 1_000_000_000).expect("below a second");
        Now {
            mono: Instant(now + 1),
            wall: Timestamp {
                seconds: 1_000_000 + seconds,
                nanos,
            },
        }
    }

    pub(super) fn delay(&mut self) -> Duration {
        let max = u64::try_from(self.config.delay_max.as_micros()).expect("delays are short");
        Duration::from_micros(self.random.random_range(1..=max.max(1)))
    }

    /// Decides whether a message is lost.
    pub(super) fn is_lost(&mut self, from: Party, to: Option<Party>, what: &dyn Debug) -> bool {
        let drawn = self.random.random_range(0..1000) < self.config.loss_per_mille;
        let lost = self.goes_wrong(drawn, What::Loss, (from, to), what);
        if lost {
            self.tell_of_loss(from, to, what);
        }
        lost
    }

    /// Decides the delay of a mount's request.
    pub(super) fn request_delay(&mut self, from: Party, to: Party, what: &dyn Debug) -> Duration {
        let late = self.config.late_per_mille;
        let drawn = late > 0 && self.random.random_range(0..1000) < late;
        if self.goes_wrong(drawn, What::Late, (from, Some(to)), what) {
            self.mark("request late");
            return Duration::from_millis(self.random.random_range(LATE_MILLIS));
        }
        self.delay()
    }

    pub(super) fn reachable(&self, node: NodeId) -> bool {
        !self.down.contains(&node) && !self.cut_off.contains(&node)
    }

    fn leaderless(&self) -> Vec<GroupId> {
        let without = |group: &Group| group.leader.is_none_or(|node| !self.reachable(node));
        self.groups
            .iter()
            .filter(|(_, group)| without(group))
            .map(|(id, _)| *id)
            .collect()
    }

    /// Elects any reachable node as leader.
    pub(super) fn elect(&mut self, id: GroupId) {
        let able: Vec<NodeId> = self.groups[&id]
            .replicas
            .keys()
            .copied()
            .filter(|node| self.reachable(*node))
            .collect();
        if able.len() as u64 * 2 > self.config.nodes {
            let node = able[self.random.random_range(0..able.len())];
            self.make_leader(id, node);
        }
    }

    pub(super) fn make_leader(&mut self, id: GroupId, node: NodeId) {
        let group = self.groups.get_mut(&id).expect("a known group");
        group.elect(node);
        let others: Vec<NodeId> = group.replicas.keys().copied().collect();
        for other in others {
            // Deposed leaders learn of it late, and believe that they lead until then.
            let delay = Duration::from_millis(self.random.random_range(0..400));
            self.schedule.after(
                delay,
                Event::LearnTerm {
                    group: id,
                    node: other,
                },
            );
        }
        let delay = self.delay();
        self.schedule.after(delay, Event::Apply { group: id, node });
    }

    pub(super) fn happen(&mut self, event: Event) {
        super::watcher::observe(self, &event);
        let mount = event.at_mount();
        if mount.is_some_and(|mount| self.dead.contains(&mount)) {
            return;
        }
        if let Event::Recall { client, .. } = &event
            && std::mem::take(&mut self.pauses_recalled)
        {
            self.pause_mount(*client);
        }
        let now = self.schedule.now();
        let until = mount.and_then(|mount| self.paused.get(&mount)).copied();
        if let Some(until) = until.filter(|until| *until > now) {
            let waits = Duration::from_micros(self.random.random_range(0..WAKE_MICROS));
            return self.schedule.at(until + nanos(waits), event);
        }
        if let Some(event) = super::snapshots::intercept_event(self, event) {
            self.dispatch(event);
        }
    }

    fn dispatch(&mut self, event: Event) {
        match event {
            Event::Request {
                node,
                origin,
                request,
                payload,
            } => {
                self.request_arrives(node, origin, request, payload);
            }
            Event::LeaseFrame {
                node,
                client,
                message,
                session,
                renewal,
                assertions,
            } => {
                self.lease_frame_arrives(node, client, message, session, renewal, assertions);
            }
            Event::Proposed {
                group,
                node,
                reign,
                token,
                proposal,
            } => {
                self.proposed(group, node, reign, token, proposal);
            }
            Event::ReadIndex {
                group,
                node,
                reign,
                token,
            } => {
                self.read_index(group, node, reign, token);
            }
            Event::Apply { group, node } => self.apply(group, node),
            Event::LearnTerm { group, node } => self.learn_term(group, node),
            Event::LeaderTick { group, node } => self.leader_tick(group, node),
            Event::TxnAnswer {
                group,
                node,
                reign,
                token,
                answer,
            } => {
                self.txn_answered(group, node, reign, token, answer);
            }
            Event::QueryAnswer {
                group,
                node,
                reign,
                token,
                answer,
            } => {
                self.query_answered(group, node, reign, token, answer);
            }
            Event::RouterRetry { question } => self.router_retry(question),
            Event::Answer {
                origin,
                answer,
                payload,
                ..
            } => self.answered(origin, answer, payload),
            Event::MasterTick => self.master_tick(),
            Event::WatcherTick => {}
            Event::Fault => self.fault(),
            Event::NextSplit => self.next_split(),
            Event::LearnSplits { count } => self.learn_splits(count),
            event => self.happen_to_client(event),
        }
    }

    fn master_tick(&mut self) {
        let now = self.schedule.now();
        for client in self.master.find_over(now) {
            self.history.locks_gone(client);
        }
        self.end_sessions();
        self.schedule
            .after(Duration::from_secs(1), Event::MasterTick);
        for group in self.leaderless() {
            self.elect(group);
        }
        // A node that was down must still create its child replicas, even if its region gets no more proposals.
        if self.config.split_every.is_some() {
            for (group, node) in self.lagging() {
                let delay = self.delay();
                self.schedule.after(delay, Event::Apply { group, node });
            }
        }
    }

    fn draw_fault(&mut self) -> Fault {
        let kinds = if self.config.stormy { 13 } else { 10 };
        match self.random.random_range(0..kinds) {
            0..=2 => Fault::Election,
            3..=5 => Fault::Crash,
            6..=7 => Fault::Isolate,
            8 => Fault::Pause,
            9 if self.random.random() => Fault::Die,
            9 => Fault::DieSynced,
            _ => Fault::PauseRecalled,
        }
    }

    fn fault(&mut self) {
        if !self.faults_left {
            return;
        }
        self.step(What::Fault);
        let node = NodeId(self.random.random_range(1..=self.config.nodes));
        let fault = self.draw_fault();
        let apart = !(self.down.is_empty() && self.cut_off.is_empty());
        if apart && self.config.stormy && fault != Fault::Election {
            // No node stays unreachable for so long that calls return EIO.
            self.down.clear();
            self.cut_off.clear();
        }
        match fault {
            Fault::Election => {
                let groups: Vec<GroupId> = self.groups.keys().copied().collect();
                let group = groups[self.random.random_range(0..groups.len())];
                self.elect(group);
            }
            Fault::Crash if !apart => {
                self.down.insert(node);
                for group in self.groups.values_mut() {
                    group.crash(node);
                }
                self.askers.retain(|(_, at), _| *at != node);
            }
            Fault::Isolate if !apart => {
                self.cut_off.insert(node);
            }
            Fault::Pause => {
                if let Some(mount) = self.any_mount() {
                    self.pause_mount(mount);
                }
            }
            Fault::PauseRecalled => self.pauses_recalled = true,
            Fault::Die => {
                if let Some(mount) = self.any_mount() {
                    self.kill_mount(mount);
                }
            }
            Fault::DieSynced => self.dies_synced = true,
            Fault::Crash | Fault::Isolate => {
                self.down.clear();
                self.cut_off.clear();
            }
        }
        if let Some(every) = self.config.fault_every.filter(|_| !self.course.is_again()) {
            let spread = self.random.next_u64() % nanos(every).max(1);
            self.schedule
                .after(every / 2 + Duration::from_nanos(spread), Event::Fault);
        }
    }
}

impl World {
    /// A random live mount. A shrunk run may have none.
    fn any_mount(&mut self) -> Option<ClientId> {
        let dead = &self.dead;
        let live = self.clients.keys().filter(|mount| !dead.contains(mount));
        let live: Vec<ClientId> = live.copied().collect();
        (!live.is_empty()).then(|| live[self.random.random_range(0..live.len())])
    }

    pub(super) fn pause_mount(&mut self, mount: ClientId) {
        let span = Duration::from_millis(self.random.random_range(PAUSE_MILLIS));
        let now = self.schedule.now();
        let rested = |until: &u64| until + nanos(SESSION_TERM) <= now;
        if !self.paused.get(&mount).is_none_or(rested) {
            return;
        }
        let until = now + nanos(span);
        self.paused.insert(mount, until);
        self.stalls.paused(mount, now..until);
        self.mark("mount paused");
    }

    /// Crashes a mount. Its messages in flight still arrive, and its calls' outcomes stay unknown. False if no more
    /// mounts may crash.
    pub(super) fn kill_mount(&mut self, mount: ClientId) -> bool {
        if self.deaths_left == 0 || self.calls_left() == 0 {
            return false;
        }
        self.deaths_left -= 1;
        self.dead.insert(mount);
        self.clients
            .get_mut(&mount)
            .expect("any of the mounts")
            .die();
        self.history.died_with(mount, self.close_syncs(mount));
        self.crash_deferral(mount);
        self.mark("mount died");
        let last = self.clients.keys().next_back().map_or(0, |last| last.0);
        self.mount(ClientId(last + 1));
        true
    }

    pub(super) fn mark(&mut self, mark: &'static str) {
        if !self.deferral.as_mut().is_some_and(|it| it.takes_mark(mark)) {
            self.marks.note(mark);
        }
    }
}

fn part_of(part: u32, parts: u32) -> Places {
    let cut = |at: u32| {
        let place = u64::from(PLACES) * u64::from(at) / u64::from(parts);
        u32::try_from(place).expect("a part of all places") & !0xff
    };
    let end = if part + 1 == parts {
        PLACES
    } else {
        cut(part + 1)
    };
    Places {
        start: cut(part),
        end,
    }
}

fn found(space: Space, places: Places, root: Ino) -> MemKv {
    let mut state = MemKv::default();
    let descriptor = Descriptor {
        space,
        places,
        epoch: Epoch(1),
    };
    let root = polyfs_region::Root {
        ino: root,
        salt: ROOT_SALT,
        mode: ROOT_MODE,
        uid: 0,
        gid: 0,
        volume: VolumeId(1),
        time: Timestamp::default(),
    };
    polyfs_region::bootstrap(&mut state, &descriptor, Some(&root)).expect("memory does not fail");
    let level = polyfs_schema::level::Levels::BUILD.newest;
    polyfs_region::raise_level(&mut state, level).expect("memory does not fail");
    state
}

pub(super) fn nanos(span: Duration) -> u64 {
    u64::try_from(span.as_nanos()).expect("simulations are short")
}
