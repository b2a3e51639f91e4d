//! A node misses changes of every feature, and returns after the logs are purged: it must catch up by difference.

use std::rc::Rc;
use std::time::Duration;

use super::actions;
use super::cluster::Cluster;
use super::feature::Feature;
use super::scripted::check_reaching;
use super::workload::Workload;

/// The most actions that the node misses.
const MISSED_MAX: usize = 8;

pub(super) async fn catch_up(workload: &mut Workload) {
    let cluster = Rc::clone(&workload.cluster);
    let bed = &cluster.bed;
    cluster.settle().await;
    let spare = bed
        .nodes()
        .into_keys()
        .filter(|it| bed.can_spare(&[*it].into()));
    let Some(absent) = cluster.pick(spare) else {
        return;
    };
    tracing::info!("node {absent} leaves");
    bed.power_off(absent);
    let missed = actions::draw(&cluster, true).into_iter();
    for action in missed.filter(|it| it.tolerates_faults).take(MISSED_MAX) {
        tracing::info!("meanwhile: {}", action.name);
        (action.run)(workload).await;
    }
    bed.purge_logs();
    cluster.sleep_ms(2_000).await;
    bed.restart_stopped();
    if receives_soon(&cluster, absent).await {
        cluster.journal.mark("difference received");
        if cluster.one_in(2) {
            let victim = cluster.pick(bed.nodes().into_keys()).unwrap_or(absent);
            tracing::info!("the power of node {victim} fails");
            bed.power_off(victim);
            cluster.journal.mark("power cut during a difference");
            cluster.sleep_ms(cluster.within(1..2_000)).await;
            bed.restart_stopped();
        }
    }
    cluster.sleep_ms(2_000).await;
    cluster.settle().await;
}

/// Whether a node begins to receive the state of a region that it already has.
async fn receives_soon(cluster: &Cluster, number: usize) -> bool {
    let deadline = cluster.world().now() + Duration::from_secs(5);
    while cluster.world().now() < deadline {
        let groups = cluster.bed.nodes().get(&number).map(|it| it.groups());
        let mut replicas = groups.iter().flatten().map(|it| it.replica());
        if replicas.any(|it| it.received_bytes() > 0 && it.state().descriptor().is_some()) {
            return true;
        }
        cluster.sleep_ms(2).await;
    }
    false
}

#[test]
fn a_node_catches_up_with_snapshots_and_clones() {
    const FEATURES: &[Feature] = &[Feature::Snapshots, Feature::Clones, Feature::Splits];
    check_reaching(FEATURES, 3, &["difference received"], |workload| {
        Box::pin(async {
            workload.create_volume("data", false, false).await;
            for _ in 0..2 {
                catch_up(workload).await;
            }
            workload.verify_all().await;
            workload.unmount_all().await;
        })
    });
}
