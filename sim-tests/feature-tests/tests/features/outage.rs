//! A mount with unsynced changes crashes or loses the cluster. If it survives, its next fsync must report any loss,
//! even if a snapshot has made it flush in between. The writer of an exclusive volume must keep its locks. A crash of only
//! the worker loses no closed file.

use std::rc::Rc;

use bytes::Bytes;
use futures::future::join;
use polyfs_client::DEFERRED_QUEUE;
use polyfs_schema::error::FsError;
use polyfs_schema::ids::VolumeId;
use polyfs_schema::snapshot::VolumeEra;

use super::cluster::Cluster;
use super::feature::Feature;
use super::locks::HeldLock;
use super::model::{Edit, FileId, Listing};
use super::mount::{Mode, Mount, OpenFile};
use super::scripted::check_reaching;
use super::workload::{SMALL, Workload};

/// The number of files that are created without an fsync.
const BURST: usize = 4;
pub(super) const OVERWRITE_OFFSET: usize = 100;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    Crash,
    WorkerCrash,
    Pause,
    Partition,
    QuorumLoss,
}

/// It usually outlasts the mount's session.
pub(super) async fn short(workload: &mut Workload) {
    let cluster = &workload.cluster;
    let kind = [Kind::Crash, Kind::Pause, Kind::Pause, Kind::Partition][cluster.within(0..4)];
    let millis = [cluster.within(11_000..13_000), 3_000][cluster.within(0..5) / 4];
    let is_worker = kind == Kind::Crash && millis % 2 == 1;
    let kind = if is_worker { Kind::WorkerCrash } else { kind };
    interrupt(workload, kind, millis).await;
}

/// It outlasts every timeout.
pub(super) async fn long(workload: &mut Workload) {
    let cluster = &workload.cluster;
    let kind = [Kind::Pause, Kind::Partition, Kind::QuorumLoss][cluster.within(0..3)];
    let millis = cluster.within(33_000..40_000);
    if interrupt(workload, kind, millis).await {
        (workload.cluster.journal).mark("writes kept through a long outage");
    }
}

/// What a program has changed through one mount, without an fsync.
pub(super) struct Unsynced {
    volume: VolumeId,
    /// A file that is still open, with an overwrite.
    pub(super) overwritten: (FileId, OpenFile),
    /// The bytes of that overwrite, at [`OVERWRITE_OFFSET`].
    pub(super) overwrite: Bytes,
    /// Files that were created, written and closed, in order.
    created: Vec<(FileId, String)>,
    /// An unchanged file, like a database's commit record.
    witness: String,
}

impl Unsynced {
    /// New files may be lost only from the end.
    pub(super) fn check_order(&self, cluster: &Cluster, listing: &Listing) {
        let exists = |(id, _): &(FileId, String)| listing.files.contains_key(id);
        if !self.created.iter().map(exists).rev().is_sorted() {
            let what = format!("changes lost out of order: {:?}", self.created);
            cluster.journal.violation(what);
        }
    }
}

/// Returns whether the overwrite was saved.
async fn interrupt(workload: &mut Workload, kind: Kind, millis: usize) -> bool {
    let (cluster, volume) = (Rc::clone(&workload.cluster), workload.pick_volume());
    let mut files = Vec::new();
    for _ in 0..2 {
        let picked = workload.pick_file(volume).filter(|it| !files.contains(it));
        let (new, edits) = workload.draw_file(volume, SMALL);
        if picked.is_none() {
            workload.save(volume, (new, edits)).await;
        }
        files.push(picked.unwrap_or(new));
    }
    workload.unmount(volume).await;
    let mount = workload.new_mount(volume, Mode::Write).await;
    let mut keeper = None;
    if kind == Kind::WorkerCrash {
        mount.set_timeout(None).await;
        keeper = Some(mount.use_keeper().await);
    }
    // Until then the mount may not know that it can defer, and a recalled directory is not leased.
    cluster.sleep_ms(2_100).await;
    let lock = HeldLock::if_exclusive(workload, &mount, volume, files[0]).await;
    let unsynced = change(workload, &mount, volume, [files[0], files[1]]).await;
    cluster.sleep_ms([0, 0, 10, 60][cluster.within(0..4)]).await;
    let stats = mount.client.deferred_stats();
    tracing::info!(
        "{kind:?} of {} for {millis} ms; {stats:?}",
        mount.machine.name()
    );
    cluster.may_lose_writes.set(true);

    let mut is_saved = false;
    let snapshots = if let Some(keeper) = keeper {
        let model = workload.volume(volume);
        mount.crash_worker(&model.name, &keeper).await;
        // A fault may have ended the session, which loses the queue with or without a crash.
        if !keeper.is_unsaved(DEFERRED_QUEUE) {
            (unsynced.created.iter()).for_each(|(id, _)| model.tree.confirm(*id));
            (cluster.journal).mark_if(stats.queued > 0, "deferred changes rescued");
        }
        Vec::from_iter(maybe_snapshot(workload, volume).await)
    } else if kind == Kind::Crash {
        drop(mount);
        (cluster.journal).mark_if(stats.queued > 0, "mount crashed with deferred changes");
        Vec::from_iter(maybe_snapshot(workload, volume).await)
    } else {
        // Another writer would fence this one; see `exclusive`.
        let is_exclusive = workload.volumes[&volume].is_exclusive;
        let has_conflict = kind != Kind::QuorumLoss && cluster.one_in(3) && !is_exclusive;
        let meanwhile = async {
            if has_conflict {
                let edits = vec![Edit::Write(5_000, cluster.bytes(1..3_000))];
                workload.save(volume, (files[0], edits)).await;
            }
            match kind {
                Kind::QuorumLoss => None,
                _ => maybe_snapshot(workload, volume).await,
            }
        };
        let ((), during) = join(disconnect(&cluster, &mount, kind, millis), meanwhile).await;
        cluster.sleep_ms(cluster.within(0..2_000)).await;
        let after = maybe_snapshot(workload, volume).await;
        let snapshots = Vec::from_iter(during.into_iter().chain(after));
        is_saved = sync(workload, &mount, &unsynced, has_conflict).await;
        (cluster.journal).mark_if(is_exclusive && is_saved, "writer resumed after an outage");
        let has_lost = mount.client.deferred_stats().losses > 0;
        cluster.journal.mark_if(has_lost, "deferred changes lost");
        let mark = "snapshot between a loss and its report";
        (cluster.journal).mark_if(has_lost && !snapshots.is_empty(), mark);
        if let Some(lock) = lock {
            lock.check_and_release(workload, &mount).await;
        }
        mount.unmount().await;
        snapshots
    };

    let listing = workload.verify(volume).await;
    unsynced.check_order(&cluster, &listing);
    for snapshot in snapshots {
        workload.verify_snapshot(snapshot).await;
    }
    is_saved
}

pub(super) async fn change(
    workload: &mut Workload,
    mount: &Mount,
    volume: VolumeId,
    [overwritten, witness]: [FileId; 2],
) -> Unsynced {
    let overwrite = workload.cluster.bytes(1..3_000);
    let edit = Edit::Write(OVERWRITE_OFFSET, overwrite.clone());
    let tree = &mut workload.volume(volume).tree;
    let (path, witness) = (
        tree.file(overwritten).path().to_owned(),
        tree.file(witness).path().to_owned(),
    );
    let open = mount.open_file(&path).await.expect("open succeeds");
    (mount.apply(open, &path, &edit).await).expect("write succeeds");
    tracing::info!("unsynced in {volume:?}: {path}: {edit:?}");
    tree.apply_perhaps(overwritten, &edit);
    let mut created = Vec::new();
    for _ in 0..BURST {
        let (id, edits) = workload.draw_file(volume, 1..8_000);
        let [create @ Edit::Create(path), write] = &edits[..] else {
            unreachable!("a new file is created and written");
        };
        let file = mount.create(path, id).await.expect("create succeeds");
        (mount.apply(file, path, write).await).expect("write succeeds");
        mount.close(file).await.expect("close succeeds");
        tracing::info!("unsynced in {volume:?}: {edits:?}");
        let model = workload.volume(volume);
        match model.is_deferred {
            true => model.tree.apply_perhaps(id, create),
            false => model.tree.apply(id, create),
        }
        match model.is_deferred || model.is_exclusive {
            true => model.tree.apply_perhaps(id, write),
            false => model.tree.apply(id, write),
        }
        created.push((id, path.clone()));
    }
    Unsynced {
        volume,
        overwritten: (overwritten, open),
        overwrite,
        created,
        witness,
    }
}

pub(super) async fn maybe_snapshot(workload: &mut Workload, volume: VolumeId) -> Option<VolumeEra> {
    match workload.cluster.has(Feature::Snapshots) && workload.cluster.one_in(2) {
        true => Some(workload.snapshot(volume).await),
        false => None,
    }
}

async fn disconnect(cluster: &Cluster, mount: &Mount, kind: Kind, millis: usize) {
    let bed = &cluster.bed;
    match kind {
        Kind::Pause => mount.machine.pause(),
        Kind::Partition => cluster.world().network().isolate(&mount.machine),
        Kind::QuorumLoss => (1..bed.machines().len()).for_each(|node| bed.power_off(node)),
        Kind::Crash | Kind::WorkerCrash => unreachable!("a crashed mount does not return"),
    }
    cluster.sleep_ms(millis).await;
    tracing::info!("the outage ends");
    mount.machine.resume();
    cluster.world().network().heal();
    if kind == Kind::QuorumLoss {
        bed.restart_stopped();
        cluster.settle().await;
    }
}

/// Syncs the witness and then each changed file. Every success is a promise. Returns whether the overwrite was saved.
async fn sync(
    workload: &mut Workload,
    mount: &Mount,
    unsynced: &Unsynced,
    has_conflict: bool,
) -> bool {
    let journal = workload.cluster.journal.clone();
    let volume = workload.volume(unsynced.volume);
    let first = mount.save(&unsynced.witness, 0, &[]).await;
    tracing::info!("fsync of {}: {first:?}", unsynced.witness);
    let is_reported = volume.is_deferred && first == Err(FsError::Io);
    if first.is_err() && !is_reported {
        journal.violation(format!("fsync of an unchanged file failed: {first:?}"));
    }
    for (id, path) in &unsynced.created {
        match mount.save(path, *id, &[]).await {
            Ok(_) => volume.tree.confirm(*id),
            Err(error) if is_reported => tracing::info!("fsync of {path}: {error:?}"),
            Err(error) => journal.violation(format!(
                "unreported loss: the mount's next fsync succeeded, but {}:{path} returns {error:?}",
                volume.name
            )),
        }
    }
    let (id, file) = unsynced.overwritten;
    let synced = mount.fsync(file).await;
    let closed = mount.close(file).await;
    tracing::info!("fsync of the overwritten file: {synced:?}; close: {closed:?}");
    match synced {
        Ok(()) => volume.tree.confirm(id),
        Err(FsError::Io) if has_conflict => journal.mark("conflicting writes reported as lost"),
        Err(FsError::Io) if is_reported => {}
        Err(error) => journal.violation(format!("writes discarded in an outage: {error:?}")),
    }
    synced.is_ok()
}

#[test]
fn closed_files_survive_a_crash_of_the_worker() {
    const FEATURES: &[Feature] = &[
        Feature::Volumes,
        Feature::Tokens,
        Feature::Deferred,
        Feature::Exclusive,
        Feature::Snapshots,
    ];
    check_reaching(FEATURES, 3, &["deferred changes rescued"], |workload| {
        Box::pin(async move {
            workload.create_volume("data", true, false).await;
            for _ in 0..6 {
                interrupt(workload, Kind::WorkerCrash, 0).await;
            }
            workload.unmount_all().await;
        })
    });
}
