//! Chunks that hold a crashed writer's data, while their chunk maps have them as unwritten.

use std::rc::Rc;
use std::time::Duration;

use futures::future::select;
use polyfs_region::audit::Finding;
use polyfs_region::offline;
use polyfs_schema::ids::{GroupId, VolumeId};
use polyfs_schema::place::Ino;
use polyfs_schema::pool::{Policy, Replicas};
use polyfs_schema::vfs::{OpenFlags, Reply};

use super::model::{CHUNK, Edit, FileId, Tree};
use super::mount::Mode;
use super::recovery::{self, CATCH_UP_MS};
use super::scripted::{check, replicas, replicas_of};
use super::workload::{SMALL, Workload};

/// Far less than a message takes.
const POLL: Duration = Duration::from_micros(10);

/// Makes a sparse file, whose writer crashes between its first data and their commit. Another mount then reads them.
async fn crash_in_first_write(workload: &mut Workload, volume: VolumeId) -> (FileId, Ino) {
    let cluster = Rc::clone(&workload.cluster);
    let (id, path) = workload.new_path(volume);
    let edits = vec![Edit::Create(path.clone()), Edit::Truncate(2 * CHUNK)];
    workload.save(volume, (id, edits)).await;
    let mount = workload.take_mount(volume).await;
    let file = mount.open_file(&path).await.expect("open succeeds");
    let edit = Edit::Write(0, cluster.bytes(SMALL));
    let write = async {
        mount.apply(file, "", &edit).await?;
        mount.fsync(file).await
    };
    let stored = async {
        while replicas_of(&cluster, file.ino)[1].0.is_empty() {
            cluster.world().sleep(POLL).await;
        }
    };
    drop(select(Box::pin(write), Box::pin(stored)).await);
    drop(mount);
    workload.volume(volume).tree.apply(id, &edit);
    workload.verify(volume).await;
    let (unwritten, _) = replicas(&cluster, |group, state| {
        let runs = || offline::chunk_runs(state, file.ino, 0, 1);
        Ok(group != GroupId::MASTER && runs()?.iter().any(|it| !it.written))
    });
    assert!(!unwritten.is_empty(), "the writer crashed too late");
    (id, file.ino)
}

/// Loses such a chunk's only replica after a snapshot, a clone and `edit`.
async fn lose_region_after(workload: &mut Workload, edit: Edit) {
    let cluster = Rc::clone(&workload.cluster);
    let empty = workload.create_volume("data", false, false).await;
    let policy = Policy::new(Replicas::Count(1), None, false);
    let volume = workload.clone_with_policy(empty, None, Some(policy)).await;
    cluster.settle().await;
    let (file, ino) = crash_in_first_write(workload, volume).await;
    let [_, (holders, _)] = replicas_of(&cluster, ino);
    let snapshot = workload.snapshot(volume).await;
    let name = workload.snapshots[&snapshot].name.clone();
    let reader = workload.new_mount(volume, Mode::Snapshot(&name)).await;
    let flags = OpenFlags {
        write: false,
        ..OpenFlags::READ_WRITE
    };
    let path = workload.volume(volume).tree.file(file).path();
    let opened = reader.open_with(path, flags).await.expect("open succeeds");
    assert_eq!(
        reader.seek_data(opened).await,
        Ok(Reply::Offset(0)),
        "an export would skip the chunk"
    );
    reader.close(opened).await.expect("close succeeds");
    reader.unmount().await;
    let shared = || Some(Policy::default());
    let earlier = workload
        .clone_with_policy(volume, Some(snapshot), shared())
        .await;
    workload.save(volume, (file, vec![edit])).await;
    cluster.sleep_ms(CATCH_UP_MS).await;
    workload.trees().for_each(Tree::forget_history);

    let survivors = (0..3).filter(|it| !holders.contains(it)).collect();
    assert!(recovery::recover_from(workload, survivors).await);
    let findings = cluster.admin.fsck().await;
    let is_named =
        |it: &Finding| matches!(it, Finding::SnapshotDataDamaged { chunk } if chunk.ino == ino);
    assert!(findings.iter().any(is_named), "{findings:?}");
    let later = workload
        .clone_with_policy(volume, Some(snapshot), shared())
        .await;
    for clone in [earlier, later] {
        assert!(!workload.verify(clone).await.files[&file].failed.is_empty());
    }
}

#[test]
fn lost_first_pages_fail_in_the_file_its_snapshot_and_its_clones() {
    check(&[], 3, |workload| {
        Box::pin(lose_region_after(workload, Edit::Truncate(100)))
    });
}

#[test]
fn lost_first_pages_fail_in_the_snapshot_of_a_deleted_file() {
    check(&[], 3, |workload| {
        Box::pin(lose_region_after(workload, Edit::Delete))
    });
}

#[test]
fn first_pages_are_counted_in_the_file_its_snapshot_and_its_clone() {
    check(&[], 3, |workload| {
        Box::pin(async move {
            let volume = workload.create_volume("data", false, false).await;
            let before = workload.verify(volume).await.allocated;
            crash_in_first_write(workload, volume).await;
            let snapshot = workload.snapshot(volume).await;
            let clone = workload
                .clone_with_policy(volume, Some(snapshot), None)
                .await;
            for listing in [
                workload.verify(volume).await,
                workload.verify_snapshot(snapshot).await,
                workload.verify(clone).await,
            ] {
                let counted = listing.allocated - before;
                assert!(counted >= CHUNK as u64, "st_blocks omits data: {counted}");
            }
        })
    });
}

#[test]
fn seeking_finds_first_pages_that_a_successor_has_synced() {
    check(&[], 3, |workload| {
        Box::pin(async move {
            let volume = workload.create_volume("data", false, false).await;
            let (id, _) = crash_in_first_write(workload, volume).await;
            let path = workload.volume(volume).tree.file(id).path().to_owned();
            let mount = workload.take_mount(volume).await;
            let file = mount.open_file(&path).await.expect("open succeeds");
            mount.fsync(file).await.expect("fsync succeeds");
            assert_eq!(
                mount.seek_data(file).await,
                Ok(Reply::Offset(0)),
                "a sparse copy would skip the chunk"
            );
            mount.close(file).await.expect("close succeeds");
            mount.unmount().await;
        })
    });
}

#[test]
fn first_pages_at_the_end_of_a_file_survive_another_takeover() {
    check(&[], 3, |workload| {
        Box::pin(async move {
            let volume = workload.create_volume("data", false, false).await;
            let (id, _) = crash_in_first_write(workload, volume).await;
            let path = workload.volume(volume).tree.file(id).path().to_owned();
            let mount = workload.take_mount(volume).await;
            let file = mount.open_file(&path).await.expect("open succeeds");
            let edit = Edit::Truncate(5_000);
            mount.apply(file, "", &edit).await.expect("it is truncated");
            drop(mount);
            workload.volume(volume).tree.apply(id, &edit);
            workload.verify(volume).await;
            workload
                .save(volume, (id, vec![Edit::Truncate(CHUNK)]))
                .await;
            workload.verify(volume).await;
        })
    });
}
