//! A stopped node releases everything that it holds.

use std::time::Duration;

use polyfs_schema::ids::GroupId;

use crate::nodes::support::cluster::{Cluster, name};
use crate::nodes::support::{each, time};

/// The master, the router, the server and a mount all refer back to their node.
#[test]
fn a_stopped_node_is_dropped() {
    each([1, 3], async |nodes| {
        let mut cluster = Cluster::bootstrap(1).await;
        for _ in 1..nodes {
            cluster.join().await;
        }
        if nodes > 1 {
            cluster.until_ok(3).await;
        }
        let master = loop {
            match cluster.leader(GroupId::MASTER) {
                Some(master) => break master,
                None => time::sleep(Duration::from_millis(100)).await,
            }
        };
        let mount = cluster.mount(master).await;
        mount.write(mount.root, "file", &[7; 200_000]).await;
        assert_eq!(mount.read(mount.root, "file").await.len(), 200_000);
        assert_eq!(cluster.leader(GroupId::MASTER), Some(master));

        let node = cluster.nodes.remove(&master).expect("it runs");
        node.stop().await;
        drop((node, mount));
        time::sleep(Duration::from_secs(120)).await;

        let directory = cluster.open_dirs[&master].strong_count();
        // The fabric holds one.
        let runtime = cluster.fabric.machine(&name(master)).runtime_clones() - 1;
        assert_eq!((directory, runtime), (0, 0), "handles are still held");
    });
}
