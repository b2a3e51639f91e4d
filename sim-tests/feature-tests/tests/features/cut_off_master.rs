//! Nodes stop for a moment, so that the master loses its quorum but keeps its term.

use std::net::IpAddr;
use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;

use futures::future::{join, select};
use polyfs_runtime_sim::Machine;
use polyfs_schema::ids::GroupId;

use super::cluster::Cluster;
use super::mount::Mode;
use super::scripted::check;
use super::workload::{SMALL, Workload};

/// Longer than an election timeout, and shorter than the gap after which a master discards its volatile state.
const PAUSE_MS: usize = 2_400;

/// Pauses that follow each other sooner count as a slow cluster, whose master allows for them.
const CALM_MS: usize = 9_000;

async fn pause(cluster: &Cluster, after_ms: usize, spares_master: bool) {
    cluster.sleep_ms(after_ms).await;
    let mut nodes = cluster.bed.nodes();
    nodes.retain(|_, node| {
        let mut replicas = node.groups().into_iter().map(|it| it.replica().clone());
        !(spares_master && replicas.any(|it| it.group() == GroupId::MASTER && it.is_leader()))
    });
    let machines = || nodes.keys().map(|it| &cluster.bed.machines()[*it]);
    machines().for_each(Machine::pause);
    cluster.sleep_ms(PAUSE_MS).await;
    machines().for_each(Machine::resume);
}

/// Widens the windows in which a pause can begin.
fn slow_down(cluster: &Cluster) {
    let delay = Duration::from_millis(20)..Duration::from_millis(21);
    cluster.world().network().set_delay(delay);
}

async fn clone_during_pauses(workload: &mut Workload) {
    let cluster = Rc::clone(&workload.cluster);
    let volume = workload.create_volume("data", false, false).await;
    let edits = workload.draw_file(volume, SMALL);
    workload.save(volume, edits).await;
    let snapshot = workload.snapshot(volume).await;
    slow_down(&cluster);
    for after_ms in (200..1_400).step_by(50) {
        let clone = workload.clone_volume(volume, Some(snapshot));
        let (clone, ()) = join(clone, pause(&cluster, after_ms, true)).await;
        workload.verify(clone).await;
        cluster.sleep_ms(CALM_MS).await;
    }
    workload.unmount_all().await;
}

#[test]
fn a_clone_is_finished() {
    check(&[], 3, |workload| Box::pin(clone_during_pauses(workload)));
}

async fn mount_during_pauses(workload: &mut Workload) {
    let cluster = Rc::clone(&workload.cluster);
    let volume = workload.create_volume("data", false, false).await;
    workload.unmount_all().await;
    slow_down(&cluster);
    let mut was_cut_off = false;
    for after_ms in (0..400).step_by(10) {
        // The mount dies during the pause, so it does not repeat its request.
        let mount = async {
            let limit = pin!(cluster.sleep_ms(after_ms + 500));
            drop(select(pin!(workload.new_mount(volume, Mode::Write)), limit).await);
            let guests = &cluster.bed.guests()[1..];
            guests.iter().for_each(Machine::crash);
            cluster.idle_guests.replace(guests.to_vec());
        };
        join(mount, pause(&cluster, after_ms, false)).await;
        cluster.sleep_ms(500).await;
        // The master has no address for a session that it created without hearing from a quorum.
        let mounts = cluster.admin.volume("data").await.mounts;
        was_cut_off = mounts.iter().any(|it| it.parse::<IpAddr>().is_err());
        if was_cut_off {
            break;
        }
        cluster.sleep_ms(CALM_MS).await;
    }
    assert!(was_cut_off, "no pause began during the commit of a session");
    // A volume's only session is retained for two minutes after its term, and keeps the volume in use.
    cluster.sleep_ms(132_000).await;
    let mounts = cluster.admin.volume("data").await.mounts;
    assert!(
        mounts.is_empty(),
        "a session outlives its mount: {mounts:?}"
    );
}

#[test]
fn the_session_of_a_mount_that_died_while_it_opened_expires() {
    check(&[], 3, |workload| Box::pin(mount_during_pauses(workload)));
}
