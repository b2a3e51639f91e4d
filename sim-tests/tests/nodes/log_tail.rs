//! A single node whose log has silently lost its tail (P10).

use polyfs_raft::store::{Store, StoreOpenError};
use polyfs_store::disk::Dir as _;

use crate::nodes::rollback::{check, snapshot, wait, write};
use crate::nodes::support::cluster::{Cluster, store_config};
use crate::nodes::support::{data_dir, once};

/// Before the next checkpoint only the watermark file reveals the loss; after it the state does too.
#[test]
fn a_zeroed_end_stops_the_node_until_the_loss_is_accepted() {
    for is_checkpointed in [false, true] {
        once(async move || {
            let mut cluster = Cluster::bootstrap(1).await;
            write(&cluster, 1, "early", 2).await;
            wait(3).await;
            let shorter = cluster.dirs[&1].image("log-0001");
            // Votes are lost as well.
            for _ in 0..2 * u8::from(is_checkpointed) {
                cluster.kill(1).await;
                cluster.start(1).await;
                wait(3).await;
            }
            write(&cluster, 1, "late", 1).await;
            wait(3 * u64::from(is_checkpointed)).await;
            let dir = snapshot(&cluster.dirs[&1]);
            cluster.kill(1).await;
            dir.put_image("log-0001", shorter);
            if is_checkpointed {
                dir.remove("watermark").unwrap();
            }
            let host = cluster.fabric.host("tool");
            for _ in 0..3 {
                let error = Store::open(&host, data_dir(&dir), store_config())
                    .await
                    .err();
                assert!(
                    matches!(error, Some(StoreOpenError::LogTailLost { .. })),
                    "the loss is silent: {error:?}"
                );
            }
            for was_lost in [true, false] {
                let accepted = Store::accept_log_loss(&host, data_dir(&dir), store_config());
                assert_eq!(accepted.await.unwrap(), was_lost);
            }
            cluster.dirs.insert(1, dir);
            cluster.start(1).await;
            write(&cluster, 1, "after", 1).await;
            cluster.kill(1).await;
            cluster.start(1).await;
            check(&cluster, 1, "early", 2).await;
            check(&cluster, 1, "after", 1).await;
        });
    }
}

#[test]
fn a_truncated_segment_stops_the_node() {
    once(async || {
        let mut cluster = Cluster::bootstrap(1).await;
        write(&cluster, 1, "file", 2).await;
        wait(3).await;
        cluster.kill(1).await;
        let dir = &cluster.dirs[&1];
        dir.put_image("log-0001", dir.image("log-0001")[..40_960].to_vec());
        let host = cluster.fabric.host("tool");
        let error = Store::open(&host, data_dir(dir), store_config())
            .await
            .err()
            .unwrap();
        assert!(
            error.to_string().contains("log-0001 is truncated"),
            "{error}"
        );
        assert!(
            Store::accept_log_loss(&host, data_dir(dir), store_config())
                .await
                .unwrap()
        );
        cluster.start(1).await;
        check(&cluster, 1, "file", 2).await;
    });
}

#[test]
fn power_cuts_raise_no_alarm() {
    once(async || {
        let mut cluster = Cluster::bootstrap(1).await;
        for operations in 0..24 {
            let mount = cluster.mount(1).await;
            mount
                .write(mount.root, &format!("kept{operations}"), b"synced")
                .await;
            cluster.dirs[&1].cut_power_after(operations);
            let name = format!("cut{operations}");
            let interrupted = mount.try_write(mount.root, &name, &[1; 20_000]);
            futures::future::select(Box::pin(interrupted), Box::pin(wait(2))).await;
            cluster.kill(1).await;
            cluster.start(1).await;
        }
        let mount = cluster.mount(1).await;
        assert_eq!(mount.read(mount.root, "kept23").await, "synced");
    });
}
