//! On nearly full disks, copies, imports, restores and extra replicas yield, and an application's writes succeed.

use std::cell::Cell;
use std::rc::Rc;

use futures::future::join;
use polyfs_access::volume::allowance::{Allowance, Grant};
use polyfs_schema::pool::{Policy, Replicas};
use polyfs_schema::security::Principal;

use super::actions::REGION_SIZE_NEVER;
use super::cluster::Cluster;
use super::feature::Feature;
use super::model::{CHUNK, Edit};
use super::mount::{Mode, Mount};
use super::scratch::Scratch;
use super::workload::Workload;

const NAME: &str = "bulk";
/// More than any disk has left.
const BULK_BYTES: u64 = 1 << 30;

/// Leaves each node the MiB that `free` gives for its number, and waits until the master knows.
async fn shrink_disks(cluster: &Cluster, free: impl Fn(usize) -> usize) {
    // Regions are small beside the disks, as in a real cluster.
    cluster.admin.set("region_size", 64 << 20).await;
    for (number, machine) in cluster.bed.machines().iter().enumerate() {
        let mib = free(number);
        tracing::info!("node {number} has {mib} MiB left");
        machine.disk().leave_free((mib as u64) << 20);
    }
    cluster.sleep_ms(5_000).await;
}

async fn restore_disks(cluster: &Cluster) {
    cluster.admin.set("region_size", REGION_SIZE_NEVER).await;
    for machine in cluster.bed.machines() {
        machine.disk().set_capacity(1 << 40);
    }
    cluster.settle().await;
}

/// Runs `work` beside an application that appends to a journal, and reports each append that fails.
async fn beside_journal(cluster: &Cluster, application: &Mount, work: impl Future<Output = ()>) {
    let (is_over, path) = (Cell::new(false), "/journal");
    let appends = async {
        let mut edit = Edit::Create(path.into());
        loop {
            let is_last = is_over.get();
            if let Err(error) = application.save(path, 0, &[edit]).await {
                let text =
                    format!("an application's write failed beside background work: {error:?}");
                return cluster.journal.violation(text);
            }
            if is_last {
                return;
            }
            edit = Edit::Append(cluster.bytes(1..2048));
            cluster.sleep_ms(500).await;
        }
    };
    let work = async {
        work.await;
        is_over.set(true);
    };
    join(appends, work).await;
}

async fn save_chunk(cluster: &Cluster, mount: &Mount, number: usize) {
    let path = format!("/{number}");
    let edits = [
        Edit::Create(path.clone()),
        Edit::Append(cluster.bytes(CHUNK..CHUNK + 1)),
    ];
    let saved = mount.save(&path, 0, &edits).await;
    saved.expect("a write failed before the margin");
}

/// Runs one of the run's commands that fill a volume, with more data than fits.
pub(super) async fn fill(workload: &mut Workload) {
    let cluster = Rc::clone(&workload.cluster);
    let commands = [Feature::Copies, Feature::Imports, Feature::Backups];
    if let Some(command) = cluster.pick(commands.into_iter().filter(|it| cluster.has(*it))) {
        // The size of a stream or an earlier snapshot is unknown, and a source can grow.
        overfill(&cluster, command == Feature::Copies, cluster.one_in(3)).await;
    }
}

async fn overfill(cluster: &Rc<Cluster>, has_pool: bool, is_size_known: bool) {
    let (application, allowance) = (Scratch::create(cluster).await, Allowance::default());
    let id = match has_pool {
        true => {
            cluster
                .admin
                .create_with_policy(NAME, Policy::default())
                .await
        }
        false => cluster.admin.create_volume(NAME, false, false).await,
    }
    .id;
    let mount = Mount::open(cluster, Principal::Cluster, NAME, Mode::Write).await;
    let mount = mount.expect("a new volume can be mounted");
    shrink_disks(cluster, |_| cluster.within(25..35)).await;
    if is_size_known {
        allowance.announce(BULK_BYTES);
    }
    let write = async {
        let mut chunks = 0;
        loop {
            match allowance.take(CHUNK as u64) {
                Grant::Granted => {
                    save_chunk(cluster, &mount, chunks).await;
                    chunks += 1;
                }
                Grant::Wait => cluster.sleep_ms(100).await,
                Grant::Refused(_) => return chunks,
            }
        }
    };
    let command = async {
        let (shortage, chunks) = join(cluster.admin.watch(allowance.clone(), id), write).await;
        tracing::info!("{chunks} chunks were written before {shortage:?}");
        assert_eq!(shortage.needed_bytes.is_some(), is_size_known);
        assert_eq!(chunks == 0, is_size_known, "{shortage:?}");
        // A write that was too many would show by now.
        cluster.sleep_ms(3_000).await;
    };
    beside_journal(cluster, &application.mount, command).await;
    cluster.journal.mark(match is_size_known {
        true => "copy refused for space",
        false => "copy stopped at the margin",
    });
    mount.unmount().await;
    cluster.admin.purge(id).await;
    application.remove(cluster).await;
    restore_disks(cluster).await;
}

#[test]
fn a_copy_that_cannot_fit_leaves_space_for_an_application() {
    super::scripted::check(&[], 3, |workload| {
        Box::pin(async {
            overfill(&workload.cluster, false, true).await;
            overfill(&workload.cluster, true, false).await;
        })
    });
}

#[test]
fn a_growing_volume_drops_its_extra_copy_from_a_small_disk() {
    super::scripted::check(&[], 4, |workload| {
        Box::pin(async {
            let cluster = &workload.cluster;
            let application = Scratch::create(cluster).await;
            let all = Policy::new(Replicas::All, None, false);
            let id = cluster.admin.create_with_policy(NAME, all).await.id;
            let mount = Mount::open(cluster, Principal::Cluster, NAME, Mode::Write).await;
            let mount = mount.expect("a new volume can be mounted");
            cluster.settle().await;
            shrink_disks(cluster, |number| if number == 0 { 25 } else { 400 }).await;
            let grow = async {
                for number in 0..28 {
                    save_chunk(cluster, &mount, number).await;
                    cluster.sleep_ms(1_000).await;
                }
                cluster.sleep_ms(15_000).await;
            };
            beside_journal(cluster, &application.mount, grow).await;
            let status = cluster.status().await;
            assert!(
                !status
                    .nodes
                    .iter()
                    .any(polyfs_schema::status::NodeLine::is_nearly_full),
                "{status:?}"
            );
            mount.unmount().await;
            cluster.admin.purge(id).await;
            application.remove(cluster).await;
            restore_disks(cluster).await;
        })
    });
}
