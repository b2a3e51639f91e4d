//! A scrub resumes after a restart, and a clone under a new master.

use std::time::Duration;

use futures::future::{Either, select};
use polyfs_access::volume::clones;
use polyfs_access::{fsck, scrub};
use polyfs_master::entry::Entry;
use polyfs_net::runtime::Lane;
use polyfs_schema::ids::{GroupId, NodeId};
use polyfs_schema::level::Levels;
use polyfs_schema::place::Cookie;

use crate::nodes::digests::operator;
use crate::nodes::rollback::{three_nodes, wait};
use crate::nodes::support::cluster::{Cluster, name};
use crate::nodes::support::{once, time};

async fn set_rate(cluster: &Cluster, rate: &str) {
    let (name, value) = ("scrub_rate".into(), rate.into());
    cluster.propose(Entry::Set { name, value }).await;
}

#[test]
fn a_scrub_keeps_to_its_rate_and_resumes_after_a_power_cut() {
    once(async || {
        let mut cluster = Cluster::bootstrap(1).await;
        let mount = cluster.mount(1).await;
        for number in 0..50 {
            mount
                .write(mount.root, &format!("f{number}"), &vec![7; 40_960])
                .await;
        }
        wait(5).await;
        set_rate(&cluster, "50kB/s").await;
        assert!(cluster.nodes[&1].scrub(true).is_running);
        wait(22).await;
        let before = cluster.nodes[&1].scrub(false);
        assert!((1_000_000..1_400_000).contains(&before.bytes), "{before:?}");
        cluster.kill(1).await;
        cluster.start(1).await;
        wait(1).await;
        let after = cluster.nodes[&1].scrub(false);
        assert!(
            after.is_running && (800_000..1_600_000).contains(&after.bytes),
            "the scrub did not resume: {after:?}"
        );
        assert_eq!(
            cluster.nodes[&1].scrub(true),
            after,
            "a request joins the pass"
        );
        set_rate(&cluster, "auto").await;
        let (access, began) = (operator(&cluster).await, time::Instant::now());
        let mut scrubs = scrub::run(&access, &[NodeId(1)], &|_| ()).await;
        let end = scrubs.remove(&NodeId(1)).flatten().unwrap();
        assert!(
            began.elapsed() < Duration::from_secs(8),
            "the rate has stayed"
        );
        assert!((2_048_000..2_150_000).contains(&end.bytes), "{end:?}");
        cluster.kill(1).await;
        cluster.start(1).await;
        wait(1).await;
        assert_eq!(
            cluster.nodes[&1].scrub(false).bytes,
            0,
            "a finished pass resumed"
        );
    });
}

/// The recorded progress in the root of the unfinished clone.
fn position(cluster: &Cluster, node: u64) -> Option<Cookie> {
    let state = cluster.state(node);
    let (id, _) = state.catalog.copying().next()?;
    let pending = &state.catalog.copy_progress(id)?.pending;
    let root = pending.iter().find(|(dir, _)| dir.target == id.root());
    root.map(|(_, from)| *from)
}

#[test]
fn a_new_master_resumes_a_clone() {
    const DIRECTORIES: u64 = 400;
    const HALF: Option<Cookie> = Some(Cookie(1 << 62));
    once(async || {
        let mut cluster = three_nodes(1, Levels::BUILD).await;
        let mount = cluster.mount(1).await;
        for number in 0..DIRECTORIES {
            mount.make_dir(&format!("d{number}")).await;
        }
        let (access, delay) = (operator(&cluster).await, Duration::from_millis(100));
        for node in 1..=3 {
            let machine = cluster.fabric.machine(&name(node));
            machine.disk().set_delay(Lane::Log, delay..delay);
        }
        let command = Box::pin(clones::create(&access, "default", None, "copy", &|_| ()));
        let halfway = Box::pin(async {
            while (1..=3).any(|node| position(&cluster, node) < HALF) {
                time::sleep(delay).await;
            }
        });
        if let Either::Left((result, _)) = select(command, halfway).await {
            panic!("the clone ended without recording progress: {result:?}");
        }
        let master = cluster.leader(GroupId::MASTER).unwrap();
        let (other, began) = (master % 3 + 1, time::Instant::now());
        cluster.kill(master).await;
        while !cluster.state(other).volumes.contains_key("copy") {
            let now = position(&cluster, other);
            assert!(now.is_none() || now >= HALF, "the copy started again");
            assert!(
                began.elapsed() < Duration::from_secs(90),
                "stuck at {now:?}"
            );
            time::sleep(delay).await;
        }
        cluster.start(master).await;
        let report = fsck::run(access.clone(), &|_| ()).await.unwrap();
        assert_eq!(
            (report.findings, report.inodes),
            (vec![], 2 * (DIRECTORIES + 1))
        );
    });
}
