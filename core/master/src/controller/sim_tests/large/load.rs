//! Drives the master's state machines as a node does, and measures the steps on the thread that also runs consensus.
//!
//! CPU time is only printed. With debug assertions, each entry checks the whole state: see docs/design/scale.md.

use polyfs_region::mem::MemKv;
use polyfs_schema::codec;
use polyfs_schema::heartbeat::Heartbeat;
use polyfs_schema::heartbeat_extras::HeartbeatExtras;
use polyfs_schema::time::Timestamp;

use super::*;
use crate::heartbeat_deltas::DeltaEncoder;
use crate::peers::PeerIndex;
use crate::sessions::{self, Sessions};
use crate::state::{Group as StoredGroup, StateVersions};

const MASTER: NodeId = NodeId(1);
const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(500);
/// Each mount renews its session in one of this many rounds of heartbeats.
const ROUNDS_PER_RENEWAL: usize = 4;
/// This many heartbeats are measured as one step, because reading the clock costs more than most of them.
const BATCH: usize = 20;

/// The CPU time of one kind of step.
#[derive(Default)]
struct Meter {
    count: usize,
    total: Duration,
    longest: Duration,
}

impl Meter {
    /// The clock advances with the scheduler's ticks, so a single step is exact to a few milliseconds.
    fn measure<T>(&mut self, step: impl FnOnce() -> T) -> T {
        let clock = || {
            let stat: procfs::process::Schedstat =
                procfs::FromRead::from_file("/proc/thread-self/schedstat").expect("Linux");
            Duration::from_nanos(stat.sum_exec_runtime)
        };
        let start = clock();
        let result = step();
        let took = clock() - start;
        self.count += 1;
        (self.total, self.longest) = (self.total + took, self.longest.max(took));
        result
    }
}

/// The work of one phase.
#[derive(Default)]
struct Work {
    rounds: u32,
    heartbeats: usize,
    heartbeat_bytes: usize,
    reported_replicas: usize,
    receiving: Meter,
    renewing: Meter,
    polling: Meter,
    applying: Meter,
    /// On another thread.
    deciding: Meter,
}

struct Master {
    cluster: Cluster,
    versions: StateVersions,
    peers: PeerIndex,
    sessions: Sessions,
    /// Each node's encoder, and the version of its peer map.
    senders: BTreeMap<NodeId, (DeltaEncoder, u64)>,
    /// It runs while the next round of heartbeats arrives.
    pass: Option<Pass>,
    work: Work,
}

impl Master {
    /// A new master, with one mount on each node.
    fn new(mut cluster: Cluster) -> Self {
        let mounts = (1..=cluster.nodes.len() as u64).map(open_session);
        cluster.state.apply_all(cluster.now.wall, mounts.collect());
        cluster.controller = Controller::new(cluster.now).with_detached_passes();
        let (state, version) = (&cluster.state, cluster.state.header.map_version);
        let sender = |id: &NodeId| (*id, (DeltaEncoder::default(), version));
        Self {
            versions: StateVersions::new(state.clone()),
            peers: PeerIndex::default(),
            sessions: Sessions::new(1, state.sessions.keys().copied(), cluster.now),
            senders: cluster.nodes.keys().map(sender).collect(),
            pass: None,
            work: Work::default(),
            cluster,
        }
    }

    /// Runs rounds until `is_over`, and prints their work.
    fn phase(&mut self, name: &str, is_over: impl Fn(&Self) -> bool) -> Work {
        while !is_over(self) {
            assert!(self.work.rounds < 400, "{name}: {:?}", self.unrepaired());
            self.cluster.now.mono = self.cluster.now.mono + HEARTBEAT_INTERVAL;
            self.receive_heartbeats();
            self.renew_sessions();
            self.poll();
            self.work.rounds += 1;
        }
        let work = core::mem::take(&mut self.work);
        let time = HEARTBEAT_INTERVAL * work.rounds;
        let bytes = work.heartbeat_bytes / work.heartbeats;
        println!("  {name}: {time:?}, {bytes} bytes per heartbeat");
        for (step, meter) in [
            ("heartbeats", &work.receiving),
            ("renewals", &work.renewing),
            ("controller polls", &work.polling),
            ("entries", &work.applying),
            ("passes, on another thread", &work.deciding),
        ] {
            let share = 100.0 * meter.total.div_duration_f64(time);
            let Meter { count, longest, .. } = meter;
            println!("    {step}: {share:.1}% of a core, {count} steps, longest {longest:.0?}");
        }
        work
    }

    fn receive_heartbeats(&mut self) {
        let (state, now) = (self.versions.latest(), self.cluster.now);
        let encode = |(vitals, report): (Vitals, NodeReport)| {
            let term = |it: &ReplicaReport| (it.replica, self.cluster.groups[&it.group].term);
            let mut extras = HeartbeatExtras {
                terms: Some(report.replicas.iter().map(term).collect()),
                ..HeartbeatExtras::default()
            };
            let (encoder, knows) = self.senders.get_mut(&report.node).expect("a node");
            let mut heartbeat = Heartbeat {
                report,
                vitals,
                knows: core::mem::replace(knows, state.header.map_version),
            };
            encoder.encode(MASTER, &mut heartbeat, &mut extras);
            encoder.record_accepted();
            self.work.reported_replicas += heartbeat.report.replicas.len();
            codec::encode(&(heartbeat, extras.terms, extras.sequence, extras.is_delta))
        };
        let messages = Vec::from_iter(self.cluster.heartbeats().into_iter().map(encode));
        self.work.heartbeats += messages.len();
        self.work.heartbeat_bytes += messages.iter().map(Vec::len).sum::<usize>();
        let mut receive = |bytes: &Vec<u8>| {
            let (heartbeat, mut extras): (Heartbeat, _);
            extras = HeartbeatExtras::default();
            (heartbeat, extras.terms, extras.sequence, extras.is_delta) =
                codec::decode("heartbeat", bytes).unwrap();
            let (controller, peers) = (&mut self.cluster.controller, &mut self.peers);
            let heard =
                controller.handle_heartbeat(now, (MASTER, &state), peers, heartbeat, extras);
            core::hint::black_box(codec::encode(&heard.expect("no heartbeat is lost")));
        };
        for batch in messages.chunks(BATCH) {
            (self.work.receiving).measure(|| batch.iter().for_each(&mut receive));
        }
    }

    fn renew_sessions(&mut self) {
        let mounts = self.cluster.state.sessions.keys().copied();
        let due = mounts.skip(self.work.rounds as usize % ROUNDS_PER_RENEWAL);
        self.work.renewing.measure(|| {
            for session in due.step_by(ROUNDS_PER_RENEWAL) {
                let input = sessions::Input::Renew { session, token: 0 };
                self.sessions.handle_input(self.cluster.now, input);
                while self.sessions.poll_output().is_some() {}
            }
        });
    }

    fn poll(&mut self) {
        let (now, state, work) = (self.cluster.now, self.versions.latest(), &mut self.work);
        let controller = &mut self.cluster.controller;
        let decisions = self
            .pass
            .take()
            .map(|it| work.deciding.measure(|| it.run()));
        let outputs = work.polling.measure(|| {
            if let Some(decisions) = decisions {
                controller.finish_pass(now.mono, decisions);
            }
            self.pass = controller.begin_pass(now, &state);
            Vec::from_iter(core::iter::from_fn(|| controller.poll_output()))
        });
        drop(state);
        let entries = Vec::from_iter(outputs.iter().filter_map(|output| match output {
            Output::Propose(entry) => Some(entry.clone()),
            Output::Direct(..) => None,
        }));
        self.cluster.carry_out(outputs, &mut Effort::default());
        for entry in Entry::pack(Timestamp::default(), &entries) {
            self.apply(entry);
        }
    }

    fn apply(&mut self, entry: Entry) {
        self.work.applying.measure(|| {
            let (_, writes) = self.versions.apply(entry).unwrap();
            writes.store(&mut MemKv::default()).unwrap();
        });
    }

    /// The first group with a replica on a failed node.
    fn unrepaired(&self) -> Option<(&GroupId, &StoredGroup)> {
        let Cluster { state, nodes, .. } = &self.cluster;
        let mut groups = state.groups.iter();
        groups.find(|(_, group)| group.replicas.values().any(|it| nodes[&it.node].is_down))
    }
}

fn open_session(nonce: u64) -> Entry {
    Entry::CreateSession {
        volume: "default".into(),
        read_only: false,
        nonce,
    }
}

/// A master takes over and rests. A fiftieth of the nodes then die, and their replicas are replaced.
pub(super) fn measure(mut cluster: Cluster) {
    cluster.rest("filled");
    let nodes = cluster.nodes.len() as u64;
    let mut master = Master::new(cluster);
    master.phase("complete heartbeats", |it| it.work.rounds == 1);
    let rest = master.phase("at rest", |it| it.work.rounds == 12);
    assert_eq!((rest.reported_replicas, rest.applying.count), (0, 0));
    assert!(rest.heartbeat_bytes < 64 * rest.heartbeats);

    (0..nodes / 50).for_each(|nth| master.cluster.kill(NodeId(3 + nth * 4 * ZONES)));
    master.phase("a fiftieth died", |it| it.unrepaired().is_none());

    // The first of these finds the state shared with a reader, such as a pass.
    master.pass = None;
    let reader = master.versions.latest();
    (1..=20).for_each(|nth| master.apply(open_session(nodes + nth)));
    let Meter { total, longest, .. } = master.work.applying;
    println!("  20 new sessions beside a reader: {total:.0?}, longest {longest:.0?}");
    assert_eq!(reader.sessions.len() as u64, nodes);
    assert_eq!(master.versions.copies, 1);
}
