//! Holds the status to its word. A machine that it calls dispensable is stopped, and no call may fail. If calls keep
//! failing, it must say that the cluster is unavailable.

use std::rc::Rc;
use std::time::Duration;

use polyfs_access::status::ClusterView;
use polyfs_runtime_sim::{LinkSettings, Survivors};
use polyfs_schema::error::FsError;
use polyfs_schema::messages::HealthReason;
use polyfs_schema::status::Verdict;

use super::cluster::Cluster;
use super::feature::Feature;
use super::model::{CHUNK, Edit};
use super::scratch::Scratch;
use super::scripted::check_reaching;
use super::workload::{SEALABLE, Workload};

/// The documented time until the health reflects a failure or a new backlog, with a heartbeat and a pass.
const NOTICE_MS: usize = 7_500;
const WAIT_MAX: Duration = Duration::from_secs(150);
/// In bytes per second. The backlog takes longer over such a link than a call may.
const SLOW_LINK: u64 = 80_000;
const BACKLOG_CHUNKS: usize = 4;

/// The nodes of each physical machine. If they share machines, there are three.
pub(super) fn hosts(cluster: &Cluster) -> Vec<Vec<usize>> {
    let nodes = cluster.bed.machines().len();
    let count = if cluster.has(Feature::SharedMachines) {
        3
    } else {
        nodes
    };
    // The first nodes share one, since they hold the first replicas.
    let of = |host| {
        (0..nodes)
            .filter(|node| node * count / nodes == host)
            .collect()
    };
    (0..count).map(of).collect()
}

/// Restarts the nodes with the boot IDs of their machines, so that the master has to correct its placement.
pub(super) async fn share_machines(cluster: &Cluster) {
    for (id, host) in (1..).zip(hosts(cluster)) {
        for node in &host {
            (cluster.world().network()).set_machine_id(&cluster.bed.machines()[*node], id);
        }
        stop(cluster, &host);
    }
    cluster.bed.restart_stopped();
    cluster.sleep_ms(NOTICE_MS).await;
    cluster.settle().await;
}

fn stop(cluster: &Cluster, host: &[usize]) {
    tracing::info!("stopping the machine of the nodes {host:?}");
    host.iter().for_each(|node| cluster.bed.power_off(*node));
}

fn start(cluster: &Cluster, host: &[usize]) {
    host.iter()
        .for_each(|node| cluster.bed.machines()[*node].restart());
}

/// Stops a machine as soon as the status allows it. With `trusts_health`, `ok` allows it too.
async fn stop_when_allowed(cluster: &Cluster, host: &[usize], trusts_health: bool) {
    let deadline = cluster.world().now() + WAIT_MAX;
    loop {
        let (view, tolerance) = cluster.admin.status().await;
        let id = |node| Some(cluster.bed.nodes().get(node)?.identity().node);
        let ids: Option<Vec<_>> = host.iter().map(id).collect();
        let is_ok = matches!(&view, ClusterView::Cluster(it) if it.health == Verdict::Ok);
        if ids.is_some_and(|it| is_ok && trusts_health || tolerance.check(&it).is_ok()) {
            cluster
                .journal
                .mark_if(host.len() > 1, "machine with several nodes stopped");
            return stop(cluster, host);
        }
        let lags = |it: &HealthReason| matches!(it, HealthReason::NodeLagging { .. });
        cluster.journal.mark_if(
            view.reasons().iter().any(lags),
            "stop delayed by a lagging node",
        );
        assert!(
            cluster.world().now() < deadline,
            "{host:?} may never stop: {view:?}, {tolerance:?}"
        );
        cluster.sleep_ms(500).await;
    }
}

/// Edits and reads a volume. The master must respond too.
async fn work(workload: &mut Workload) {
    let cluster = Rc::clone(&workload.cluster);
    let volume = workload.pick_volume();
    cluster.sleep_ms(cluster.within(0..1_500)).await;
    let edits = workload.draw_edit(volume);
    workload.save(volume, edits).await;
    workload.verify(volume).await;
}

/// Restarts up to three machines in turn, with or without their disks.
pub(super) async fn roll(workload: &mut Workload) {
    let replaces = workload.cluster.one_in(3);
    restart_in_turn(workload, replaces).await;
}

async fn restart_in_turn(workload: &mut Workload, replaces: bool) {
    let cluster = Rc::clone(&workload.cluster);
    let mut hosts = hosts(&cluster);
    cluster.shuffle(&mut hosts);
    for (turn, host) in hosts.iter().take(3).enumerate() {
        stop_when_allowed(&cluster, host, turn == 0).await;
        work(workload).await;
        if replaces {
            host.iter().for_each(|node| cluster.bed.erase_disk(*node));
        }
        start(&cluster, host);
    }
    stop_when_allowed(&cluster, &[], false).await;
    cluster.settle().await;
    cluster.journal.mark(if replaces {
        "machines replaced in turn"
    } else {
        "machines restarted in turn"
    });
}

/// A machine misses large writes and returns behind a slow link. Then another one stops, sometimes against advice.
pub(super) async fn stop_beside_slow_link(workload: &mut Workload) {
    let is_allowed = !workload.cluster.one_in(3);
    stop_during_catch_up(workload, is_allowed).await;
}

async fn stop_during_catch_up(workload: &mut Workload, waits: bool) {
    let cluster = Rc::clone(&workload.cluster);
    let (mut hosts, scratch) = (hosts(&cluster), Scratch::create(&cluster).await);
    cluster.shuffle(&mut hosts);
    stop_when_allowed(&cluster, &hosts[0], false).await;
    let mut edits = vec![Edit::Create("/backlog".into())];
    edits.extend((0..BACKLOG_CHUNKS).map(|_| Edit::Append(cluster.bytes(CHUNK..CHUNK + 1))));
    let saved = scratch.mount.save("/backlog", 0, &edits).await;
    saved.expect("a call failed after an allowed stop");
    cluster.sleep_ms(NOTICE_MS).await;
    limit_links_to(&cluster, &hosts[0], Some(SLOW_LINK));
    start(&cluster, &hosts[0]);
    if waits {
        stop_when_allowed(&cluster, &hosts[1], true).await;
    } else {
        // Both the fsync and the close must time out before the node has caught up.
        let timeout = Duration::from_secs(15);
        scratch.mount.set_timeout(Some(timeout)).await;
        cluster.sleep_ms(3_000).await;
        cluster.may_lose_writes.set(true);
        stop(&cluster, &hosts[1]);
    }
    let edit = [Edit::Write(0, cluster.bytes(1..3_000))];
    match scratch.mount.save("/backlog", 0, &edit).await {
        Ok(_) => {}
        Err(FsError::Io) if !waits => check_unavailable(&cluster, &scratch, &edit).await,
        Err(error) => panic!("a call failed after an allowed stop: {error:?}"),
    }
    limit_links_to(&cluster, &hosts[0], None);
    start(&cluster, &hosts[1]);
    cluster.settle().await;
    scratch.remove(&cluster).await;
}

/// After EIO, the cluster is unavailable, unless the call succeeds by now. A new master counts a stall from its first
/// report of that group, so the verdict may come during the repeated call.
async fn check_unavailable(cluster: &Cluster, scratch: &Scratch, edit: &[Edit]) {
    match cluster.admin.status().await.0 {
        ClusterView::Cluster(status) if status.health != Verdict::Unavailable => {
            scratch
                .mount
                .set_timeout(Some(Duration::from_secs(5)))
                .await;
            let saved = scratch.mount.save("/backlog", 0, edit).await;
            let is_reported = matches!(cluster.admin.status().await.0,
                ClusterView::Cluster(it) if it.health == Verdict::Unavailable);
            assert!(
                saved.is_ok() || is_reported && status.health == Verdict::Degraded,
                "lasting EIO in an available cluster: {status:?}"
            );
        }
        _ => cluster.journal.mark("EIO reported as unavailable"),
    }
}

fn limit_links_to(cluster: &Cluster, host: &[usize], bytes_per_second: Option<u64>) {
    let machines = cluster.bed.machines();
    for from in (0..machines.len()).filter(|it| !host.contains(it)) {
        for to in host {
            let settings = LinkSettings {
                bytes_per_second,
                ..LinkSettings::default()
            };
            (cluster.world().network()).set_link(&machines[from], &machines[*to], settings);
        }
    }
}

#[test]
fn machines_with_two_nodes_are_replaced_in_turn() {
    let marks = ["machine with several nodes stopped"];
    check_reaching(&[Feature::SharedMachines], 5, &marks, |workload| {
        Box::pin(async {
            workload.create_volume("default", false, false).await;
            restart_in_turn(workload, true).await;
            workload.unmount_all().await;
        })
    });
}

#[test]
fn a_stop_waits_for_a_slow_node() {
    check_reaching(&[], 3, &["stop delayed by a lagging node"], |workload| {
        Box::pin(stop_during_catch_up(workload, true))
    });
}

#[test]
fn a_quorum_that_needs_a_slow_node_is_unavailable() {
    check_reaching(&[], 3, &["EIO reported as unavailable"], |workload| {
        Box::pin(stop_during_catch_up(workload, false))
    });
}

#[test]
fn shards_that_a_rollback_has_lost_are_rebuilt_at_once() {
    check_reaching(&[Feature::Sealing], 4, &[], |workload| {
        Box::pin(async {
            let cluster = Rc::clone(&workload.cluster);
            let volume = workload.create_volume("data", false, false).await;
            let follows = |node: &usize| {
                let groups = cluster.bed.nodes()[node].groups();
                !groups.is_empty() && groups.iter().all(|it| !it.replica().is_leader())
            };
            let node = (0..4).find(follows).expect("one node leads all groups");
            let image = cluster.bed.machines()[node]
                .disk()
                .moment()
                .cut(Survivors::Nothing);
            let edits = workload.draw_file(volume, SEALABLE);
            workload.save(volume, edits).await;
            workload.unmount_all().await;
            assert!(
                cluster
                    .soon(30, || !cluster.sealed_blocks().is_empty())
                    .await
            );
            cluster.sleep_ms(3_000).await;
            cluster.bed.roll_back(node, &image);
            cluster.sleep_ms(2 * NOTICE_MS).await;
            let shards = cluster.bed.nodes()[&node].shards().list();
            let is_rebuilt = shards.is_ok_and(|it| !it.is_empty());
            assert!(is_rebuilt, "the lost shard went unnoticed");
            cluster.settle().await;
        })
    });
}
