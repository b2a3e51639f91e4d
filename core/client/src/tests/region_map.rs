//! What a mount asks of the master after failed requests.

use core::time::Duration;

use polyfs_schema::ids::NodeId;
use polyfs_schema::level::Level;

use super::content::{create, end, start_sync, write};
use super::harness::Net;

fn mounted() -> Net {
    let mut net = Net::new(1, 1);
    net.clients[0].minimise_idle_traffic();
    net.clients[0].set_level(Level::IDLE_MOUNTS);
    net
}

#[test]
fn the_replicas_name_the_successor_of_a_dead_leader() {
    for (dead, successor) in [(1, 2), (1, 3), (2, 1), (2, 3), (3, 1), (3, 2)] {
        let mut net = mounted();
        let file = create(&mut net, 0);
        net.dead = Some(NodeId(dead));
        for line in &mut net.cluster.lines {
            if line.leader == net.dead {
                line.leader = Some(NodeId(successor));
            }
        }
        write(&mut net, 0, file, 0, &[7; 9000]);
        let fsync = start_sync(&mut net, file.0);
        assert!(end(&mut net, fsync).is_ok());
        assert_eq!(net.cluster.whole_maps, 1);
    }
}

#[test]
fn a_long_outage_fetches_the_whole_map_once_a_minute() {
    let mut net = mounted();
    let file = create(&mut net, 0);
    write(&mut net, 0, file, 0, &[7; 9000]);
    net.nodes_unreachable = true;
    start_sync(&mut net, file.0);
    for (seconds, whole_maps) in [(4, 1), (6, 2), (50, 2), (15, 3)] {
        net.pass(Duration::from_secs(seconds));
        assert_eq!(net.cluster.whole_maps, whole_maps, "after {:?}", net.now);
    }
}
