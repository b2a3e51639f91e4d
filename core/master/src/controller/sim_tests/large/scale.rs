//! Thousands of nodes with 30 or 300 replicas each. The cluster starts filled, because growing it takes too many passes.

use polyfs_schema::place::PLACES;

use super::*;
use crate::state::{Group as StoredGroup, Replica};

/// The distances from a region's first node to its replicas: three zones, and 18 partners for each node.
const COPYSETS: [[u64; 3]; 3] = [[0, 1, 3], [0, 14, 39], [0, 57, 125]];
const REGIONS_PER_NODE: u64 = 10;
const REGION_BYTES: u64 = 700 << 20;

fn grow_with_equal_disks(cluster: &mut Cluster, nodes: u64) {
    cluster.grow_to(nodes);
    for (id, node) in &mut cluster.state.nodes {
        node.address = format!("10.100.{}.{}:7701", id.0 / 256, id.0 % 256);
    }
    cluster
        .nodes
        .values_mut()
        .for_each(|node| node.capacity = TIB);
}

/// A cluster with evenly placed data regions. `nodes` is a multiple of [`ZONES`].
pub(super) fn filled(nodes: u64, regions: u64) -> Cluster {
    let mut cluster = Cluster::new();
    cluster.set("moves_per_node", "32");
    cluster.set("dead_after", "6s");
    cluster.grow_to(ZONES);
    cluster.settle();
    grow_with_equal_disks(&mut cluster, nodes);
    let state = &mut cluster.state;
    state
        .groups
        .retain(|_, it| !matches!(it.region, Some((Space::Data, _))));
    cluster.groups.retain(|id, _| state.groups.contains_key(id));
    for node in cluster.nodes.values_mut() {
        node.held.retain(|_, id| state.groups.contains_key(id));
    }
    let place = |nth: u64| u32::try_from(u64::from(PLACES) * nth / regions).unwrap();
    for nth in 0..regions {
        state.header.last_group.0 += 1;
        let (id, leader) = (
            state.header.last_group,
            ReplicaId(state.header.last_replica.0 + 1),
        );
        let mut replicas = BTreeMap::new();
        for distance in COPYSETS[usize::try_from(nth / nodes % 3).unwrap()] {
            state.header.last_replica.0 += 1;
            let (replica, node) = (
                state.header.last_replica,
                NodeId(1 + (nth + distance) % nodes),
            );
            cluster
                .nodes
                .get_mut(&node)
                .unwrap()
                .held
                .insert(replica, id);
            replicas.insert(
                replica,
                Replica {
                    node,
                    role: Role::Voter,
                },
            );
        }
        let region = Some((
            Space::Data,
            Places {
                start: place(nth),
                end: place(nth + 1),
            },
        ));
        let mut content = Content::new(region, Epoch(1));
        content.bytes = REGION_BYTES;
        let members = replicas.keys().map(|it| (*it, Role::Voter)).collect();
        cluster.groups.insert(
            id,
            Group {
                members,
                leader,
                term: 1,
                content,
            },
        );
        state.groups.insert(
            id,
            StoredGroup {
                region,
                epoch: Epoch(1),
                replicas,
                version: 1,
                split: Vec::new(),
            },
        );
    }
    cluster
}

#[test]
fn the_last_tenth_of_the_regions_is_left_to_metadata() {
    let mut cluster = filled(100, 89_995);
    let mut counts_after_growth = |space| {
        let is_of = |group: &StoredGroup, space| group.region.is_some_and(|it| it.0 == space);
        let groups = cluster.state.groups.iter();
        for (id, _) in groups.filter(|(_, it)| is_of(it, space)).take(2) {
            // The size at which a region splits grows with the data of a node.
            of(&mut cluster.groups, *id).content.bytes = 64 << 30;
        }
        for _ in 0..6 {
            cluster.step(&mut Effort::default());
        }
        let groups = cluster.state.groups.values();
        [Space::Meta, Space::Data].map(|space| groups.clone().filter(|it| is_of(it, space)).count())
    };
    assert_eq!(counts_after_growth(Space::Data), [2, 89_998]);
    let [metadata, data] = counts_after_growth(Space::Meta);
    assert!(metadata > 2 && data == 89_998, "{metadata} and {data}");
}

/// A fiftieth of the nodes join, the master fails over, and as many nodes die. `rest` checks the invariants.
fn join_and_die(nodes: u64) {
    let mut cluster = filled(nodes - nodes / 50, nodes * REGIONS_PER_NODE);
    cluster.rest("filled");
    grow_with_equal_disks(&mut cluster, nodes);
    cluster.rest("a fiftieth joined");
    cluster.controller = Controller::new(cluster.now);
    cluster.rest("the master failed over");
    (0..nodes / 50).for_each(|nth| cluster.kill(NodeId(3 + nth * 4 * ZONES)));
    cluster.now.mono = cluster.now.mono + cluster.state.chosen().dead_after;
    cluster.rest("a fiftieth died");
}

#[test]
#[ignore = "minutes; cargo xtask nightly scale runs it"]
fn ten_thousand_nodes_stay_balanced_across_zones() {
    let nodes: u64 =
        std::env::var("POLYFS_NODES").map_or(10_000, |it| it.parse().expect("a number"));
    assert!(
        nodes.is_multiple_of(500),
        "POLYFS_NODES must be a multiple of 500"
    );
    join_and_die(nodes);
}

#[test]
#[ignore = "a measurement; cargo xtask nightly scale runs it"]
fn messages_stay_small_as_the_cluster_grows() {
    for nodes in [1000, 10_000] {
        println!(
            "costs at {nodes} nodes, {nodes} mounts and {} regions",
            nodes * REGIONS_PER_NODE
        );
        costs::measure(&mut filled(nodes, nodes * REGIONS_PER_NODE));
    }
}

#[test]
#[ignore = "a measurement; cargo xtask nightly scale runs it"]
fn the_masters_work_follows_change() {
    for (nodes, replicas) in [(10_000, 30), (1000, 300)] {
        println!("load of {nodes} nodes with {replicas} replicas and a mount each");
        load::measure(filled(nodes, nodes * replicas / 3));
    }
}

#[test]
fn a_repair_ends_with_delta_heartbeats_and_detached_passes() {
    load::measure(filled(100, 1200));
}
