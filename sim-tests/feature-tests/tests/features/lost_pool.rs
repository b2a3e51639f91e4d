//! A volume with one replica loses its disk while it has an open tail, snapshots and garbage. No other volume may notice.

use std::rc::Rc;

use polyfs_schema::error::FsError;
use polyfs_schema::ids::VolumeId;
use polyfs_schema::pool::{Policy, Replicas};
use polyfs_schema::records::key::{self, Kind};
use polyfs_schema::security::Principal;

use super::cluster::{Cluster, is_repaired};
use super::feature::Feature;
use super::model::Edit;
use super::mount::{Mode, Mount};
use super::scripted::check_reaching;
use super::workload::{SMALL, Workload};

const LOST: &str = "fragile";
const BYSTANDER: &str = "bystander";

pub(super) async fn lose(workload: &mut Workload) {
    let has_pool = workload.cluster.one_in(2);
    lose_beside(workload, has_pool).await;
}

/// `has_pool`: whether the bystander has one.
async fn lose_beside(workload: &mut Workload, has_pool: bool) {
    let cluster = Rc::clone(&workload.cluster);
    let Cluster {
        admin,
        bed,
        journal,
        ..
    } = &*cluster;
    until_healthy(&cluster).await;
    let policy = Policy::new(Replicas::Count(1), None, false);
    let lost = admin.create_with_policy(LOST, policy).await.id;
    let (writer, deleter) = (mount(&cluster, LOST).await, mount(&cluster, LOST).await);
    for path in ["/log", "/deleted", "/truncated"] {
        write(&cluster, &writer, path).await;
    }
    let removed = admin.create_snapshot(lost, "removed").await;
    admin.create_snapshot(lost, "kept").await;
    until_healthy(&cluster).await;
    let node = holder(&cluster, lost).await;
    let log = writer.open_file("/log").await.expect("open succeeds");
    for _ in 0..4 {
        let append = Edit::Append(cluster.bytes(1..4_000));
        writer
            .apply(log, "", &append)
            .await
            .expect("write succeeds");
        writer.fsync(log).await.expect("fsync succeeds");
    }
    journal.mark_if(
        cluster.has_open_tail(log.ino),
        "pool lost with an open tail",
    );
    tracing::info!("node {node} loses its disk, with the only replica of {lost:?}");
    drop(writer);
    bed.power_off(node);
    bed.erase_disk(node);

    cluster.may_lose_writes.set(true);
    deleter
        .unlink("/deleted")
        .await
        .expect("metadata is available");
    let file = deleter
        .open_file("/truncated")
        .await
        .expect("open succeeds");
    deleter.shorten_timeout_if(true).await;
    let truncated = deleter.apply(file, "", &Edit::Truncate(5_000)).await;
    let written = deleter
        .apply(file, "", &Edit::Append(cluster.bytes(SMALL)))
        .await;
    assert_eq!(
        truncated.and(written).and(deleter.fsync(file).await),
        Err(FsError::Io)
    );
    deleter.unmount().await;
    admin.remove_snapshot(removed).await;

    use_bystander(&cluster, has_pool).await;
    let volume = workload.pick_volume();
    let edits = workload.draw_edit(volume);
    workload.save(volume, edits).await;
    workload.verify(volume).await;
    let why = cluster.status().await.why;
    assert!(
        why.iter().any(|it| it.contains(LOST)),
        "status does not name the volume: {why:?}"
    );

    if cluster.has(Feature::Sealing) {
        // The pool's last count of its blocks expires.
        cluster.sleep_ms(30_000).await;
    }
    admin.remove_volume(LOST).await;
    bed.machines()[node].restart();
    until_healthy(&cluster).await;
    admin.purge(lost).await;
    journal.mark("lost volume purged");
}

/// The life of another volume: a takeover from a crashed writer, a snapshot, a clone, deletions and a purge.
async fn use_bystander(cluster: &Rc<Cluster>, has_pool: bool) {
    let admin = &cluster.admin;
    if has_pool {
        admin.create_with_policy(BYSTANDER, Policy::default()).await;
    }
    let id = admin.create_volume(BYSTANDER, false, true).await.id;
    write(cluster, &mount(cluster, BYSTANDER).await, "/file").await;
    let successor = mount(cluster, BYSTANDER).await;
    let snapshot = admin.create_snapshot(id, "s").await;
    successor.unlink("/file").await.expect("unlink succeeds");
    successor.unmount().await;
    let clone = admin
        .clone_volume(BYSTANDER, Some("s"), "bystander-clone", None)
        .await;
    admin.purge(clone.id).await;
    let is_free = |kind| {
        let (from, to) = key::all_of(kind);
        let records = cluster.collect(|state| state.scan(&from, &to, usize::MAX));
        records
            .iter()
            .filter_map(|it| key::chunk_name(&it.0))
            .all(|it| it.volume() != id)
    };
    assert!(
        cluster.soon(20, || is_free(Kind::Chunk)).await,
        "garbage is not reclaimed"
    );
    admin.remove_snapshot(snapshot).await;
    assert!(
        cluster.soon(20, || is_free(Kind::OldChunk)).await,
        "old pages are not swept"
    );
    admin.purge(id).await;
}

async fn mount(cluster: &Rc<Cluster>, name: &str) -> Mount {
    let opened = Mount::open_when_free(cluster, Principal::Cluster, name, Mode::Write).await;
    opened.unwrap_or_else(|error| panic!("cannot mount: {name}: {error}"))
}

async fn write(cluster: &Cluster, mount: &Mount, path: &str) {
    let edits = [
        Edit::Create(path.into()),
        Edit::Append(cluster.bytes(SMALL)),
    ];
    mount
        .save(path, 0, &edits)
        .await
        .expect("the volume is available");
}

/// The node with a pool's only replica.
async fn holder(cluster: &Cluster, volume: VolumeId) -> usize {
    let groups = cluster.master_state().await.groups.into_values();
    let own = groups.filter(|it| it.region.is_some_and(|it| it.1.pool() == Some(volume)));
    let replicas = Vec::from_iter(own.flat_map(|it| it.replicas.into_values()));
    assert_eq!(replicas.len(), 1, "{replicas:?}");
    let mut nodes = cluster.bed.nodes().into_keys();
    nodes
        .find(|it| cluster.node_id(*it) == replicas[0].node)
        .expect("all members run")
}

async fn until_healthy(cluster: &Cluster) {
    let deadline = cluster.world().now().as_secs() + 90;
    loop {
        let status = cluster.settle().await;
        let unreported = cluster.admin.unreported_regions().await;
        if is_repaired(&status) && unreported == 0 {
            return;
        }
        let is_in_time = cluster.world().now().as_secs() < deadline;
        assert!(is_in_time, "health is not restored: {:?}", status.why);
    }
}

#[test]
fn a_crashed_exclusive_writer_keeps_no_files_of_other_volumes() {
    check_reaching(&[], 3, &[], |workload| {
        Box::pin(async {
            let cluster = &workload.cluster;
            let volume = cluster.admin.create_volume("data", false, true).await.id;
            let writer = mount(cluster, "data").await;
            // Only the regions that it has used keep files for it.
            for number in 0..32 {
                let made = writer.make_dir(&format!("/{number}")).await;
                made.expect("mkdir succeeds");
            }
            cluster.sleep_ms(3_000).await;
            drop(writer);
            use_bystander(cluster, false).await;
            let state = cluster.master_state().await;
            let mut sessions = state.sessions.values();
            assert!(
                sessions.any(|it| it.volume == volume && !it.ended),
                "the deletions ended the writer's session"
            );
            cluster.admin.purge(volume).await;
        })
    });
}

#[test]
fn a_lost_pool_harms_no_other_volume() {
    check_reaching(
        &[Feature::Sealing],
        4,
        &["pool lost with an open tail"],
        |workload| {
            Box::pin(async {
                workload.create_volume("default", false, false).await;
                lose_beside(workload, true).await;
                workload.unmount_all().await;
            })
        },
    );
}
