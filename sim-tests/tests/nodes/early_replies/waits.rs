//! Which calls return while no disk completes a write, and which do not.

use std::sync::Arc;

use futures::future::join;
use polyfs_model::calls;
use polyfs_schema::attr::FileKind;
use polyfs_schema::vfs::{Call, LockKind, LockOwner, Reply, XattrMode};

use super::{Keeper, Scene, cut_power, millis, mount, stall_logs};
use crate::nodes::pool_life::unmount;
use crate::nodes::support::cluster::name;
use crate::nodes::support::mount::Mount;
use crate::nodes::support::time::{sleep, timeout};
use crate::nodes::support::{each, seeds};

#[test]
fn only_a_mounts_own_calls_in_one_region_go_ahead_of_the_commit() {
    each(seeds(0..1), async |seed| {
        let scene = Scene::new(seed, "abc").await;
        let (ours, theirs, [dir, other]) = (&scene.ours, &scene.theirs, scene.dirs);
        let returns = async |mount: &Mount, call| timeout(millis(14), mount.call(call)).await.ok();
        stall_logs(&scene.cluster, &scene.nodes());
        let file = calls::created(
            returns(ours, calls::create(dir, "file"))
                .await
                .expect("it returns"),
        );
        let lock = calls::range(0, 9, LockKind::Exclusive);
        for call in [
            calls::write(file, Some(0), "text".into()),
            calls::set_lock(file.0, LockOwner(1), lock, false),
            calls::flush(file, LockOwner(1)),
        ] {
            assert!(
                matches!(returns(ours, call.clone()).await, Some(Ok(_))),
                "{call:?}"
            );
        }
        let (ino, name) = (file.0, b"user.a".to_vec());
        let get = Call::GetXattr {
            ino,
            name: name.clone(),
        };
        let (value, mode) = ("b".into(), XattrMode::Set);
        returns(
            ours,
            Call::SetXattr {
                ino,
                name,
                value,
                mode,
            },
        )
        .await;
        let value = Some(Ok(Reply::Data("b".into())));
        assert_eq!(
            returns(ours, get).await,
            value,
            "a mount misses its own change"
        );
        for (mount, call, what) in [
            (theirs, calls::lookup(dir, "file"), "another mount's query"),
            (
                theirs,
                calls::make(dir, "theirs", FileKind::Fifo),
                "another mount's change",
            ),
            (ours, calls::fsync(dir, None), "an fsync"),
            (
                ours,
                calls::create(other, "file"),
                "a change in another region",
            ),
        ] {
            assert_eq!(
                returns(mount, call).await,
                None,
                "{what} goes ahead of the commit"
            );
        }
    });
}

#[test]
fn a_recalled_write_is_committed_before_another_mount_reads() {
    each(seeds(0..1), async |seed| {
        let scene = Scene::new(seed, "abc").await;
        let file = calls::created(scene.ours.call(calls::create(scene.dirs[0], "file")).await);
        let write = calls::write(file, Some(0), "text".into());
        scene.ours.call(write).await.expect("it is buffered");
        // It waits for the create's commit first, and then for the write-back.
        let found = scene
            .theirs
            .call(calls::lookup(scene.dirs[0], "file"))
            .await;
        assert_eq!(calls::attr(found).size, 4, "another mount misses a write");
    });
}

#[test]
fn early_replies_end_when_the_disks_stall() {
    each(seeds(0..1), async |seed| {
        let scene = Scene::new(seed, "abc").await;
        stall_logs(&scene.cluster, &scene.nodes());
        let mut returned = 0;
        for number in 0..6 {
            let make = calls::make(scene.dirs[0], number.to_string(), FileKind::Fifo);
            let (made, ()) = join(
                timeout(millis(30), scene.ours.call(make)),
                sleep(millis(40)),
            )
            .await;
            returned += usize::from(made.is_ok());
        }
        assert_eq!(returned, 3, "the calls of the first 100 ms return");
    });
}

#[test]
fn an_unmount_waits_for_the_commit() {
    each(seeds(0..1), async |seed| {
        let mut scene = Scene::new(seed, "abc").await;
        let (dir, nodes) = (scene.dirs[0], scene.nodes());
        stall_logs(&scene.cluster, &nodes);
        let made = calls::attr(
            scene
                .ours
                .call(calls::make(dir, "new", FileKind::Fifo))
                .await,
        );
        assert_ne!(scene.ours.client.unsaved_paths().len(), 0);
        let faults = async {
            sleep(millis(50)).await;
            cut_power(&mut scene.cluster, &nodes).await;
        };
        join(unmount(scene.ours), faults).await;
        let found = mount(&scene.cluster, "c")
            .await
            .call(calls::lookup(dir, "new"))
            .await;
        assert_eq!(calls::attr(found).ino, made.ino);
    });
}

#[test]
fn an_fsync_waits_for_another_mounts_change_of_its_inode() {
    each(seeds(0..1), async |seed| {
        let scene = Scene::new(seed, "abc").await;
        let (dir, theirs) = (scene.dirs[0], &scene.theirs);
        stall_logs(&scene.cluster, &scene.nodes());
        let make = calls::make(dir, "new", FileKind::Fifo);
        calls::attr(scene.ours.call(make).await);
        let sync = |dir| timeout(millis(50), theirs.call(calls::fsync(dir, None)));
        assert_eq!(sync(scene.dirs[1]).await.ok(), Some(Ok(Reply::Done)));
        assert_eq!(
            sync(dir).await.ok(),
            None,
            "another mount's fsync goes ahead"
        );
    });
}

#[test]
fn after_a_crash_of_the_worker_an_fsync_awaits_its_changes_or_reports_their_loss() {
    each(seeds(0..2), async |seed| {
        let mut scene = Scene::new(seed, "abc").await;
        let ([dir, other], nodes, is_lost) = (scene.dirs, scene.nodes(), seed % 2 == 1);
        let (keeper, successor) = (
            Arc::new(Keeper::default()),
            mount(&scene.cluster, "c").await,
        );
        scene.ours.client.use_journal(Arc::clone(&keeper) as _);
        stall_logs(&scene.cluster, &nodes);
        // The first entry may be on its way to the disks.
        for name in ["first", "last"] {
            calls::attr(
                scene
                    .ours
                    .call(calls::make(dir, name, FileKind::Fifo))
                    .await,
            );
        }
        scene.cluster.fabric.freeze("a");
        let unconfirmed = keeper.0.lock().clone();
        successor.client.inherit_unconfirmed(&unconfirmed);
        let faults = async {
            sleep(millis(50)).await;
            if is_lost {
                return cut_power(&mut scene.cluster, &nodes).await;
            }
            (nodes.iter()).for_each(|it| scene.cluster.fabric.resume_disk(&name(*it)));
        };
        let (synced, ()) = join(successor.call(calls::fsync(other, None)), faults).await;
        let found = successor.call(calls::lookup(dir, "last")).await;
        assert_eq!((synced.is_ok(), found.is_ok()), (!is_lost, !is_lost));
    });
}
