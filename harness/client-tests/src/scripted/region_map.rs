//! What a mount asks of the master after failed requests.

use std::time::Duration;

use polyfs_schema::ids::{GroupId, NodeId};
use polyfs_schema::level::Level;
use polyfs_schema::limits::{CHUNK_BYTES, CLIENT_RETRY};
use polyfs_schema::master_rpc::RegionLine;
use polyfs_schema::request::Space;

use super::cluster::Cluster;
use super::content::{create, start_sync, sync, write};
use super::harness::{BUFFER_BYTES, Net};

fn mounted(cluster: Cluster) -> Net {
    let mut net = Net::with(1, 1, cluster, BUFFER_BYTES);
    net.clients[0].minimise_idle_traffic();
    net.clients[0].set_level(Level::IDLE_MOUNTS);
    net
}

#[test]
fn the_replicas_name_the_successor_of_a_dead_leader() {
    for (dead, successor) in [(1, 2), (1, 3), (2, 1), (2, 3), (3, 1), (3, 2)] {
        let mut net = mounted(Cluster::new());
        let file = create(&mut net, 0);
        net.dead = Some(NodeId(dead));
        for line in &mut net.cluster.lines {
            if line.leader == net.dead {
                line.leader = Some(NodeId(successor));
            }
        }
        write(&mut net, 0, file, 0, &[7; 9000]);
        let fsync = start_sync(&mut net, file.0);
        let has_ended = |net: &Net| net.outcomes.contains_key(&(0, fsync));
        assert!(net.run_until(Duration::from_secs(3), has_ended));
        assert!(net.outcomes[&(0, fsync)].is_ok());
        assert_eq!(net.cluster.whole_maps, 1);
    }
}

#[test]
fn a_silent_leader_of_several_data_regions_delays_only_the_first() {
    let set_data_leaders = |lines: &mut [RegionLine], node| {
        for line in lines.iter_mut().filter(|it| it.space == Space::Data) {
            line.leader = Some(NodeId(node));
        }
    };
    let mut cluster = Cluster::new();
    set_data_leaders(&mut cluster.map_for_clients, 1);
    let mut net = mounted(cluster);
    net.clients[0].use_reliable_transport();
    let file = create(&mut net, 0);
    set_data_leaders(&mut net.cluster.lines, 3);
    net.dead = Some(NodeId(1));
    let count_delayed = |net: &mut Net| {
        let mut delayed = 0;
        for chunk in 0..8 {
            write(net, 0, file, chunk * 16 * CHUNK_BYTES + 9000, &[7; 100]);
            let began = net.now;
            sync(net, 0, file.0);
            delayed += usize::from(net.now.since(began) >= CLIENT_RETRY);
        }
        delayed
    };
    assert_eq!(count_delayed(&mut net), 1);
    net.routes.clear();
    assert_eq!(count_delayed(&mut net), 0);
    let data_routes = net.routes.range((GroupId(3), NodeId(0))..).copied();
    assert_eq!(
        Vec::from_iter(data_routes),
        [3, 4].map(|group| (GroupId(group), NodeId(3)))
    );
}

#[test]
fn a_long_outage_fetches_the_whole_map_once_a_minute() {
    let mut net = mounted(Cluster::new());
    let file = create(&mut net, 0);
    write(&mut net, 0, file, 0, &[7; 9000]);
    net.nodes_unreachable = true;
    start_sync(&mut net, file.0);
    for (seconds, whole_maps) in [(4, 1), (6, 2), (50, 2), (15, 3)] {
        net.pass(Duration::from_secs(seconds));
        assert_eq!(net.cluster.whole_maps, whole_maps, "after {:?}", net.now);
    }
}
