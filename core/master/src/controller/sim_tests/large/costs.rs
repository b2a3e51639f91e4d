//! Measures what the master and a waypoint spend on each kind of work, without network or disk: see docs/design/scale.md.
//!
//! CPU time and memory are only printed. Message sizes are checked.

use core::hint::black_box;

use polyfs_schema::codec;
use polyfs_schema::heartbeat::Heartbeat;
use polyfs_schema::ids::VolumeId;
use polyfs_schema::large_map;
use polyfs_schema::limits::FRAME_PAYLOAD_BYTES_MAX;
use polyfs_schema::stored::Stored;
use polyfs_schema::volume::{RegionUsage, UsageReport};
use polyfs_schema::waypoint::{Member, WaypointId};

use super::*;
use crate::peers::PeerIndex;
use crate::sessions::{self, Sessions};
use crate::state::Piece;
use crate::status::ClusterStatus;
use crate::volume::UsageLedger;
use crate::waypoint::{self, Waypoint};

/// Repeats `work`, which takes a counter and returns a size in bytes. Prints the means and returns that of the size.
fn cost(name: &str, mut work: impl FnMut(u64) -> usize) -> usize {
    let (start, mut runs, mut bytes) = (cpu(), 0_u32, 0);
    while cpu() - start < Duration::from_millis(300) {
        let batch = runs.max(1);
        bytes += (runs..runs + batch)
            .map(|run| work(run.into()))
            .sum::<usize>();
        runs += batch;
    }
    let bytes = bytes / runs as usize;
    println!("  {name}: {:.1?}, {bytes} bytes", (cpu() - start) / runs);
    bytes
}

/// Prints how much the resident memory grows during `work`.
fn memory<T>(name: &str, work: impl FnOnce() -> T) -> T {
    let resident = || {
        procfs::process::Process::myself()
            .unwrap()
            .stat()
            .unwrap()
            .rss
            * procfs::page_size()
    };
    let before = resident();
    let result = work();
    println!(
        "  memory of {name}: {} KiB",
        resident().saturating_sub(before) >> 10
    );
    result
}

pub(super) fn measure(cluster: &mut Cluster) {
    let nodes = cluster.nodes.len() as u64;
    let _state = memory("the replicated state", || cluster.state.clone());
    memory("the heartbeats", || cluster.report());
    let _waypoint = registrations(nodes);
    let _sessions = renewals(nodes);
    heartbeats(cluster);
    whole_state(cluster);
    usage_reports(&cluster.state, nodes / 10);
}

fn heartbeats(cluster: &mut Cluster) {
    let (now, state, controller) = (cluster.now, &cluster.state, &mut cluster.controller);
    let reports: Vec<NodeReport> = controller
        .heartbeats
        .iter()
        .map(|(node, (_, it))| NodeReport {
            node: *node,
            replicas: it.to_vec(),
        })
        .collect();
    let version = state.header.map_version;
    let encode = |report: &NodeReport| {
        let terms: ReplicaTerms = report.replicas.iter().map(|it| (it.replica, 1)).collect();
        let (report, vitals) = (report.clone(), controller.vitals[&report.node].clone());
        codec::encode(&(
            Heartbeat {
                report,
                vitals,
                knows: version,
            },
            terms,
        ))
    };
    let encoded: Vec<Vec<u8>> = reports.iter().map(encode).collect();
    let nth = |run: u64| usize::try_from(run * 7919).unwrap() % reports.len();
    let heartbeat = cost("heartbeat", |run| {
        let bytes = &encoded[nth(run)];
        let (beat, terms): (Heartbeat, ReplicaTerms) = codec::decode("heartbeat", bytes).unwrap();
        let node = beat.report.node;
        for input in [
            Input::Vitals(node, beat.vitals),
            Input::Terms(node, terms),
            Input::Report(beat.report),
        ] {
            controller.handle_input(now, state, input);
        }
        bytes.len()
    });
    let mut index = PeerIndex::default();
    cost("peer index, per map change", |_| {
        index = PeerIndex::default();
        assert_eq!(index.update_for(state, &reports[0], version), None);
        0
    });
    let mut changed = state.clone();
    changed.header.map_version += 1;
    index.update_for(&changed, &reports[0], version);
    let update = cost("peer update", |run| {
        codec::encode(&index.update_for(&changed, &reports[nth(run)], version)).len()
    });
    assert!(
        heartbeat < 2048 && update < 2048,
        "a heartbeat or its response grows with the cluster"
    );
}

fn whole_state(cluster: &mut Cluster) {
    let (now, state, controller) = (cluster.now.mono, &cluster.state, &mut cluster.controller);
    cost("controller pass at rest", |_| {
        controller.run_pass(now, state);
        0
    });
    let store = |state: &MasterState| state.pieces().map(|it| it.to_stored()).collect::<Vec<_>>();
    let stored = store(state);
    // A node decodes the state at its start, and after a snapshot or an election.
    cost("master state", |_| {
        let pieces = stored.iter().map(|it| Piece::from_stored(it).unwrap());
        black_box(MasterState::from_pieces(pieces).unwrap());
        stored.iter().map(Vec::len).sum()
    });
    let map = cost("region map", |_| {
        let (_, mut lines) = state.map_since(0);
        for line in &mut lines {
            line.leader = controller.leader(now, line.group).map(|(node, ..)| node);
        }
        large_map::encode(&lines).len()
    });
    assert!(
        map <= FRAME_PAYLOAD_BYTES_MAX,
        "the region map exceeds a frame"
    );
    cost("status", |_| {
        let bytes = codec::encode(&ClusterStatus::new(NodeId(1), state, controller, true, now));
        codec::decode::<ClusterStatus>("status", &bytes).expect("the status fits a frame");
        bytes.len()
    });
}

fn usage_reports(state: &MasterState, regions: u64) {
    let (mut ledger, groups) = (UsageLedger::default(), (0..regions).map(GroupId));
    ledger.set_regions(groups.clone().map(|id| (id, Epoch(1))).collect());
    let usage = RegionUsage {
        epoch: Epoch(1),
        index: 1,
        volumes: BTreeMap::new(),
    };
    let mut first = UsageReport {
        led: BTreeMap::new(),
        changed: groups.map(|id| (id, usage.clone())).collect(),
    };
    cost(
        &format!("usage report with {regions} metadata regions"),
        |_| {
            let report = core::mem::take(&mut first);
            codec::encode(&ledger.report(Instant(0), report, &state.catalog, VolumeId(1))).len()
        },
    );
}

fn renewals(mounts: u64) -> Sessions {
    let now = Now::default();
    let mut table = memory("the sessions", || {
        Sessions::new(1, (0..mounts).map(SessionId), now)
    });
    cost("session renewal", |token| {
        let session = SessionId(token % mounts);
        table.handle_input(now, sessions::Input::Renew { session, token });
        assert!(matches!(
            table.poll_output(),
            Some(sessions::Output::Renewed { .. })
        ));
        0
    });
    table
}

fn registrations(nodes: u64) -> Waypoint {
    let config = waypoint::Config {
        id: WaypointId(1),
        state_file: false,
        remembered: None,
    };
    let mut service = Waypoint::new(config, Now::default());
    let mut register = |run: u64| {
        let node = run % nodes;
        let body = waypoint::Request::Register(Member {
            cluster: ClusterId(1),
            node: NodeId(node),
            store: StoreId(node.into()),
            address: format!("10.100.{}.{}:7701", node / 256, node % 256),
            boot: BootNumber(1),
            master_term: (node == 0).then_some(1),
        });
        let now = Now {
            mono: Instant(run),
            ..Now::default()
        };
        service.handle_input(now, waypoint::Input::Request { from: run, body });
        let Some(waypoint::Output::Reply { reply, .. }) = service.poll_output() else {
            panic!("every request gets a response")
        };
        codec::encode(&reply).len()
    };
    memory("a waypoint", || {
        (0..nodes).map(&mut register).sum::<usize>()
    });
    assert!(
        cost("registration", register) < 2048,
        "a waypoint's response grows with the cluster"
    );
    service
}
