//! What a mount asks of the master after failed requests.

use std::collections::BTreeSet;
use std::time::Duration;

use polyfs_schema::ids::NodeId;
use polyfs_schema::limits::{CHUNK_BYTES, CLIENT_RETRY};
use polyfs_schema::master_rpc::MasterRequest;
use polyfs_schema::request::{RequestBody, Space};

use super::script::{create, start_sync, sync, write};
use crate::cluster::{Cluster, Config};

fn mounted() -> Cluster {
    let mut net = Cluster::seeded(1, 1);
    net.clients[0].minimise_idle_traffic();
    net
}

fn whole_maps(net: &Cluster) -> usize {
    let requests = net.trace.master_requests.iter();
    requests.filter(|it| it.1 == MasterRequest::Map).count()
}

#[test]
fn the_replicas_name_the_successor_of_a_dead_leader() {
    for (dead, successor) in [(1, 2), (1, 3), (2, 1), (2, 3), (3, 1), (3, 2)] {
        let mut net = mounted();
        let file = create(&mut net, 0);
        net.faults.dead = Some(NodeId(dead));
        net.move_leaders(|_, it| if it.0 == dead { NodeId(successor) } else { it });
        write(&mut net, 0, file, 0, &[7; 39_000]);
        let fsync = start_sync(&mut net, file.0);
        let has_ended = |net: &Cluster| net.has_finished(fsync);
        assert!(net.run_until(Duration::from_secs(3), has_ended));
        assert!(net.outcome(fsync).unwrap().is_ok());
        assert_eq!(whole_maps(&net), 1);
    }
}

#[test]
fn a_silent_leader_of_several_data_regions_delays_only_the_first() {
    let data_to = |node| {
        move |space, it| {
            if space == Space::Data {
                NodeId(node)
            } else {
                it
            }
        }
    };
    let mut net = Cluster::new(Config::seeded(0, 1));
    net.move_leaders(data_to(1));
    net.publish_map();
    net.mount(None);
    net.clients[0].minimise_idle_traffic();
    net.clients[0].use_reliable_transport();
    let file = create(&mut net, 0);
    net.move_leaders(data_to(3));
    net.faults.dead = Some(NodeId(1));
    let count_delayed = |net: &mut Cluster| {
        let mut delayed = 0;
        for chunk in 0..8 {
            write(net, 0, file, chunk * 16 * CHUNK_BYTES + 9000, &[7; 100]);
            let began = net.now.mono;
            sync(net, 0, file.0);
            delayed += usize::from(net.now.mono.since(began) >= CLIENT_RETRY);
        }
        delayed
    };
    assert_eq!(count_delayed(&mut net), 1);
    net.trace.clear();
    assert_eq!(count_delayed(&mut net), 0);
    let requests = net.trace.sent.iter().chain(&net.trace.dropped);
    let writes = requests.filter(|it| matches!(it.body, RequestBody::DataOp(_)));
    let routes = BTreeSet::from_iter(writes.map(|it| (it.group, it.node)));
    assert_eq!(Vec::from_iter(routes.iter().map(|it| it.1)), [NodeId(3); 2]);
}

#[test]
fn a_long_outage_fetches_the_whole_map_once_a_minute() {
    let mut net = mounted();
    let file = create(&mut net, 0);
    write(&mut net, 0, file, 0, &[7; 39_000]);
    net.faults.nodes_unreachable = true;
    start_sync(&mut net, file.0);
    for (seconds, expected) in [(4, 1), (6, 2), (50, 2), (15, 3)] {
        net.pass(Duration::from_secs(seconds));
        assert_eq!(whole_maps(&net), expected, "after {:?}", net.now.mono);
    }
}
