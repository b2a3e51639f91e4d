//! Scrub compares the replicas of each group.

use std::cell::Cell;
use std::time::Duration;

use bytes::Bytes;
use polyfs_access::Access;
use polyfs_access::scrub::{self, Comparison};
use polyfs_net::find::Finder;
use polyfs_runtime_sim::SimRuntime;
use polyfs_schema::ids::NodeId;
use polyfs_schema::level::Levels;
use polyfs_store::state::{RegionKv as _, StateDb};

use crate::nodes::rollback::{three_nodes, wait, write};
use crate::nodes::support::cluster::{Cluster, store_config};
use crate::nodes::support::{data_dir, once, time};

pub(crate) async fn operator(cluster: &Cluster) -> Access<SimRuntime> {
    let host = cluster.fabric.host("operator");
    let finder = Finder::nodes(host.clone(), vec![cluster.nodes[&1].address()]);
    Access::outside(host, finder).await.expect("node 1 runs")
}

pub(crate) async fn compare(cluster: &Cluster) -> Comparison {
    let status = cluster.status().await.expect("there is a master");
    scrub::compare(&operator(cluster).await, &status).await
}

#[test]
fn replicas_are_equal_under_write_load() {
    once(async || {
        let cluster = three_nodes(1, Levels::BUILD).await;
        let (mount, is_done) = (cluster.mount(1).await, Cell::new(false));
        let load = async {
            for number in (0..u64::MAX).take_while(|_| !is_done.get()) {
                mount
                    .write(
                        mount.root,
                        &format!("f{number}"),
                        &vec![7; [20_000, 40_000][usize::from(number % 2 == 1)]],
                    )
                    .await;
                time::sleep(Duration::from_millis(4)).await;
            }
        };
        let comparisons = async {
            for _ in 0..5 {
                let found = compare(&cluster).await;
                assert!(found.is_clean(), "{found:?}");
                assert_eq!(found.equal, cluster.groups());
            }
            is_done.set(true);
        };
        futures::future::join(load, comparisons).await;
    });
}

#[test]
fn a_replica_with_other_content_and_valid_checksums_is_set_aside() {
    for changes_chunk in [true, false] {
        once(async move || {
            let mut cluster = three_nodes(1, Levels::BUILD).await;
            write(&cluster, 1, "file", 1).await;
            wait(3).await;
            cluster.kill(3).await;
            let dir = data_dir(&cluster.dirs[&3]);
            let db = StateDb::open(dir, store_config().state, &[]).unwrap().db;
            let view = db.view().unwrap();
            let first_chunk = |of| Some((of, view.chunk_keys(of, &[], None, 1).unwrap().pop()?));
            let (lineage, key) = view
                .lineages()
                .unwrap()
                .into_iter()
                .find_map(first_chunk)
                .unwrap();
            let mut batch = db.begin().unwrap();
            let mut state = batch.lineage(lineage).unwrap();
            match changes_chunk {
                true => state
                    .write_small(&key, 5000, &Bytes::from_static(b"!"))
                    .unwrap(),
                false => state.put(&[&key[..], b"extra"].concat(), b"!").unwrap(),
            }
            batch.commit().unwrap();
            db.prepare_checkpoint()
                .unwrap()
                .commit(|_| u64::MAX)
                .unwrap();
            drop((view, db));
            cluster.start(3).await;
            cluster.until_ok(3).await;
            let found = compare(&cluster).await;
            let aside: Vec<_> = found
                .diverged
                .values()
                .map(|it| &it.set_aside[..])
                .collect();
            assert_eq!(aside, [[NodeId(3)]], "{found:?}");
            wait(50).await;
            assert!(compare(&cluster).await.is_clean());
            assert_eq!(cluster.nodes[&3].set_aside().unwrap().len(), 1);
        });
    }
}

#[test]
fn replicas_that_were_not_compared_are_reported() {
    once(async || {
        let mut cluster = three_nodes(1, Levels::BUILD).await;
        cluster.kill(3).await;
        wait(8).await;
        let found = compare(&cluster).await;
        assert!(!found.is_clean() && found.equal.is_empty());
        assert!(
            found.unchecked.concat().contains("only 2 of 3"),
            "{found:?}"
        );
    });
}
