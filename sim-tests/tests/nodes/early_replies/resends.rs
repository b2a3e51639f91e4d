//! All nodes lose a mount's last changes, and another mount wants the same names and locks.

use futures::future::join3;
use polyfs_model::calls::{self, File};
use polyfs_schema::attr::{FileKind, SetAttr};
use polyfs_schema::error::FsError;
use polyfs_schema::vfs::{Call, LockKind, LockOwner, OpenFlags, Reply};

use super::{Scene, cut_power, group_of, millis, stall_logs};
use crate::nodes::support::mount::Mount;
use crate::nodes::support::time::sleep;
use crate::nodes::support::{each, seeds};

fn lock(file: File) -> Call {
    let range = calls::range(0, 9, LockKind::Exclusive);
    calls::set_lock(file.0, LockOwner(1), range, false)
}

/// The files that the mounts have open.
struct Files {
    /// Only ours has this one, which the nodes have lost.
    new: File,
    /// Ours has locked it, which the nodes have lost.
    locked: [File; 2],
}

/// Our mount unlinks `old`, locks a file and creates `new`. All nodes then lose that, and the mount is unreachable.
async fn lose_changes(scene: &mut Scene) -> Files {
    let (ours, dir, nodes) = (&scene.ours, scene.dirs[0], scene.nodes());
    ours.write(dir, "old", b"first").await;
    let first = calls::created(ours.call(calls::create(dir, "locked")).await);
    let (ino, flags) = (first.0, OpenFlags::READ_WRITE);
    let second = calls::opened(scene.theirs.call(Call::Open { ino, flags }).await);
    // It takes the content lease, so that the lock needs no recall.
    let _ = ours.call(calls::write(first, Some(0), "x".into())).await;
    ours.call(calls::fsync(ino, Some(first.1)))
        .await
        .expect("it succeeds");
    sleep(millis(100)).await;

    stall_logs(&scene.cluster, &nodes);
    ours.call(calls::unlink(dir, "old"))
        .await
        .expect("it exists");
    ours.call(lock(first)).await.expect("it is free");
    for number in 0..4 {
        calls::attr(
            ours.call(calls::make(dir, number.to_string(), FileKind::Fifo))
                .await,
        );
    }
    let new = calls::created(ours.call(calls::create(dir, "new")).await);
    scene.cluster.fabric.freeze("a");
    cut_power(&mut scene.cluster, &nodes).await;
    Files {
        new,
        locked: [first, (ino, second)],
    }
}

async fn create(mount: &Mount, scene: &Scene, name: &str) -> File {
    calls::created(mount.call(calls::create(scene.dirs[0], name)).await)
}

#[test]
fn resends_come_before_the_changes_and_locks_of_other_mounts() {
    each(seeds(0..2), async |seed| {
        let mut scene = Scene::new(seed, "abc").await;
        let files = lose_changes(&mut scene).await;
        let (group, theirs) = (group_of(&scene.cluster, scene.dirs[0]), &scene.theirs);
        let comes_back = async {
            while scene.cluster.leader(group).is_none() {
                sleep(millis(10)).await;
            }
            sleep(millis(600)).await;
            scene.cluster.fabric.thaw("a");
        };
        let their_lock = theirs.call(lock(files.locked[1]));
        let (locked, opened, ()) =
            join3(their_lock, create(theirs, &scene, "new"), comes_back).await;
        assert_eq!(locked, Err(FsError::WouldBlock), "two mounts have the lock");
        assert_eq!(opened.0, files.new.0, "two mounts have created the file");
        let write = calls::write(files.new, Some(0), "text".into());
        for call in [write, calls::fsync(files.new.0, Some(files.new.1))] {
            scene.ours.call(call).await.expect("nothing is lost");
        }
        let old = theirs.call(calls::lookup(scene.dirs[0], "old")).await;
        assert_eq!(old, Err(FsError::NotFound));
    });
}

#[test]
fn a_mount_that_returns_too_late_reports_the_loss_and_harms_nothing() {
    each(seeds(0..2), async |seed| {
        let mut scene = Scene::new(seed, "abc").await;
        let files = lose_changes(&mut scene).await;
        let (ours, theirs, dir) = (&scene.ours, &scene.theirs, scene.dirs[0]);
        let mut numbers = Vec::new();
        for name in ["0", "1", "2", "3", "new"] {
            numbers.push(create(theirs, &scene, name).await.0);
        }
        assert!(
            !numbers.contains(&files.new.0),
            "an inode number is given twice"
        );
        theirs
            .call(calls::unlink(dir, "old"))
            .await
            .expect("the unlink is lost");
        theirs.write(dir, "old", b"second").await;
        assert_eq!(theirs.call(lock(files.locked[1])).await, Ok(Reply::Done));
        // With an odd seed, its session ends first.
        sleep(millis(seed % 2 * 25_000)).await;
        scene.cluster.fabric.thaw("a");

        let sync = calls::fsync(scene.dirs[1], None);
        assert_eq!(
            ours.call(sync.clone()).await,
            Err(FsError::Io),
            "a loss is not reported"
        );
        for file in [files.new, files.locked[0]] {
            let written = ours.call(calls::write(file, Some(0), "late".into())).await;
            assert_eq!(written, Err(FsError::Io), "a descriptor outlives its loss");
        }
        let kept = ours.call(calls::lookup(dir, "old")).await;
        assert!(kept.is_ok(), "a resend has removed another file");
        assert_eq!(ours.read(dir, "old").await, "second");
        // A sync that ran during the loss has not consumed its report.
        let _ = ours.call(sync).await;
        ours.write(dir, "later", b"it works").await;
    });
}

#[test]
fn a_late_resend_does_not_undo_another_mounts_change() {
    each(seeds(0..2), async |seed| {
        let mut scene = Scene::new(seed, "abc").await;
        let (dir, nodes) = (scene.dirs[0], scene.nodes());
        let chmod = |mode| {
            let mode = Some(mode);
            calls::set_attr(
                dir,
                SetAttr {
                    mode,
                    ..SetAttr::default()
                },
            )
        };
        stall_logs(&scene.cluster, &nodes);
        for mode in [0o775, 0o777] {
            calls::attr(scene.ours.call(chmod(mode)).await);
        }
        scene.cluster.fabric.freeze("a");
        cut_power(&mut scene.cluster, &nodes).await;
        calls::attr(scene.theirs.call(chmod(0o700)).await);
        scene.cluster.fabric.thaw("a");
        let synced = scene.ours.call(calls::fsync(dir, None)).await;
        let seen = calls::attr(scene.theirs.call(Call::GetAttr { ino: dir }).await);
        assert_eq!((synced, seen.mode), (Err(FsError::Io), 0o700));
    });
}
