//! Fixed sequences that few seeds draw, under the same model and checks.

use std::collections::BTreeSet;
use std::ops::Range;
use std::rc::Rc;

use bytes::Bytes;
use futures::future::{Either, join, select};
use polyfs_access::erasure::shards::ShardClient;
use polyfs_region::offline;
use polyfs_runtime_sim::Survivors;
use polyfs_schema::erasure::{AttemptId, Layout};
use polyfs_schema::error::FsError;
use polyfs_schema::ids::{GroupId, NodeId, VolumeId};
use polyfs_schema::kv::{KvError, KvRead};
use polyfs_schema::place::Ino;
use polyfs_schema::records::key::{self, Kind};
use polyfs_schema::request::ChunkName;
use polyfs_schema::shard::Reader;
use polyfs_schema::snapshot::VolumeEra;

use super::cluster::Cluster;
use super::feature::Feature;
use super::model::{Edit, FileId, Tree};
use super::mount::{Mode, Mount};
use super::recovery::{self, CATCH_UP_MS};
use super::run::{self, Script};
use super::workload::{SEALABLE, SMALL, Workload};
use super::{locks, walk};

/// Inside a page, and below every size in [`SMALL`].
const TRUNCATED_SIZE: usize = 5_000;

pub(super) fn check(features: &'static [Feature], nodes: usize, script: Script) {
    check_reaching(features, nodes, &[], script);
}

/// As [`check`], and every run must reach these marks.
pub(super) fn check_reaching(
    features: &'static [Feature],
    nodes: usize,
    marks: &[&str],
    script: Script,
) {
    for seed in polyfs_seeds::wanted(1..2) {
        let outcome = run::run_script(seed, false, Some((features, nodes)), script);
        let (log, violations) = (outcome.log, outcome.violations);
        assert!(violations.is_empty(), "{log}seed {seed}: {violations:?}");
        for mark in marks {
            assert!(
                outcome.marks.times(mark) > 0,
                "{log}seed {seed} lacks: {mark}"
            );
        }
    }
}

/// The nodes that have a replica with this property, and the one among them that leads.
pub(super) fn replicas(
    cluster: &Cluster,
    is_wanted: impl Fn(GroupId, &dyn KvRead) -> Result<bool, KvError>,
) -> (BTreeSet<usize>, Option<usize>) {
    let (mut all, mut leader) = (BTreeSet::new(), None);
    for (number, node) in cluster.bed.nodes() {
        for group in node.groups() {
            let replica = group.replica();
            if replica
                .state()
                .read(|state| is_wanted(replica.group(), state))
                == Ok(true)
            {
                all.insert(number);
                leader = leader.or(replica.is_leader().then_some(number));
            }
        }
    }
    (all, leader)
}

/// The replicas of a file's metadata region, and those of the data region with its first chunk.
pub(super) fn replicas_of(cluster: &Cluster, ino: Ino) -> [(BTreeSet<usize>, Option<usize>); 2] {
    let (from, to) = key::all_of(Kind::Chunk);
    let meta = replicas(cluster, |group, state| {
        Ok(group != GroupId::MASTER && offline::inode(state, ino)?.is_some())
    });
    let data = replicas(cluster, |group, state| {
        let is_own = |key: &[u8]| key::chunk_name(key).is_some_and(|it| it.ino == ino);
        let chunks = state.scan(&from, &to, usize::MAX)?;
        Ok(group != GroupId::MASTER && chunks.iter().any(|(key, _)| is_own(key)))
    });
    [meta, data]
}

/// Saves a new file, and waits until all replicas have it.
async fn add_file(workload: &mut Workload, volume: VolumeId, size: Range<usize>) -> (FileId, Ino) {
    let (file, edits) = workload.draw_file(volume, size);
    workload.save(volume, (file, edits)).await;
    workload.cluster.sleep_ms(CATCH_UP_MS).await;
    (
        file,
        workload
            .volume(volume)
            .tree
            .file(file)
            .ino
            .expect("it was saved"),
    )
}

/// A file that was truncated after a snapshot, and two nodes that may survive.
struct Truncated {
    before: VolumeEra,
    file: FileId,
    /// It has the file's data, and has been down since the truncation.
    lagging: usize,
    /// It has the file's metadata, but not its data.
    current: usize,
}

async fn truncate_and_lag(workload: &mut Workload, size: Range<usize>) -> Truncated {
    let cluster = Rc::clone(&workload.cluster);
    let volume = workload.create_volume("data", false, false).await;
    cluster.settle().await;
    let (file, lagging, current) = loop {
        let (file, ino) = add_file(workload, volume, size.clone()).await;
        let [(meta, _), (data, _)] = replicas_of(&cluster, ino);
        if let (Some(lagging), Some(current)) = (data.first(), meta.difference(&data).next()) {
            break (file, *lagging, *current);
        }
    };
    assert!(!cluster.has(Feature::Sealing) || cluster.soon(30, || cluster.is_all_sealed()).await);
    let before = workload.snapshot(volume).await;
    workload
        .save(volume, (file, vec![Edit::Truncate(TRUNCATED_SIZE)]))
        .await;
    cluster.sleep_ms(CATCH_UP_MS).await;
    workload.trees().for_each(Tree::forget_history);
    cluster.bed.power_off(lagging);
    workload.lagging = Some(lagging);
    Truncated {
        before,
        file,
        lagging,
        current,
    }
}

/// Appends to a sealed file, and recovers before the holders delete its shards.
async fn append_to_truncated_block(workload: &mut Workload) {
    let cluster = Rc::clone(&workload.cluster);
    let Truncated {
        before,
        file,
        lagging,
        current,
    } = truncate_and_lag(workload, SEALABLE).await;
    let volume = before.volume;
    workload
        .save(volume, (file, vec![Edit::Append(cluster.bytes(400..401))]))
        .await;
    cluster.sleep_ms(20).await;
    workload.lagging = None;
    assert!(recovery::recover_from(workload, vec![lagging, current]).await);
    let model = workload.volume(volume).tree.file(file);
    assert!(model.is_damaged() && !model.has_lost_block);
    let repair = Edit::Write(TRUNCATED_SIZE, cluster.bytes(SEALABLE));
    workload.save(volume, (file, vec![repair])).await;
    assert!(workload.verify(volume).await.files[&file].failed.is_empty());
    workload.verify_snapshot(before).await;
}

#[test]
fn a_sealed_chunk_with_a_lost_tail_can_be_written_again() {
    check(&[Feature::Sealing], 4, |workload| {
        Box::pin(append_to_truncated_block(workload))
    });
}

/// Makes edits that the survivor of the file's data misses. A snapshot follows each of them.
async fn grow_after_truncation(workload: &mut Workload, edits: Vec<Edit>) {
    let cluster = Rc::clone(&workload.cluster);
    let Truncated {
        before,
        file,
        lagging,
        current,
    } = truncate_and_lag(workload, SMALL).await;
    let volume = before.volume;
    for edit in edits {
        workload.save(volume, (file, vec![edit])).await;
        workload.snapshot(volume).await;
    }
    cluster.sleep_ms(CATCH_UP_MS).await;
    workload.lagging = None;
    assert!(recovery::recover_from(workload, vec![lagging, current]).await);
    let mut snapshots = workload.snapshots.iter_mut();
    let mut is_damaged = |era| {
        let (id, snapshot) = snapshots.next().expect("the snapshot survives");
        assert_eq!(id.era, era);
        snapshot.tree.file(file).is_damaged()
    };
    assert!(
        !is_damaged(before.era),
        "an earlier snapshot has lost the tail"
    );
    assert!(is_damaged(before.era.next()), "the survivor missed nothing");
}

#[test]
fn an_append_that_the_survivor_missed_does_not_read_as_truncated_bytes() {
    check(&[Feature::Clones], 5, |workload| {
        let append = Edit::Append(workload.cluster.bytes(400..401));
        Box::pin(grow_after_truncation(workload, vec![append]))
    });
}

#[test]
fn a_snapshot_of_a_regrown_and_deleted_file_does_not_show_truncated_bytes() {
    check(&[], 5, |workload| {
        let edits = vec![Edit::Truncate(SMALL.end), Edit::Delete];
        Box::pin(grow_after_truncation(workload, edits))
    });
}

/// Overwrites a file, whose data then survives only in a replica that was rolled back and retired.
async fn overwrite_beside_retired_replica(workload: &mut Workload) {
    let cluster = Rc::clone(&workload.cluster);
    let volume = workload.create_volume("data", false, false).await;
    cluster.settle().await;
    let (file, retired, current) = loop {
        let (file, ino) = add_file(workload, volume, SMALL).await;
        let [(meta, _), (data, leader)] = replicas_of(&cluster, ino);
        let follower = data.iter().find(|it| Some(**it) != leader);
        if let (Some(follower), Some(current)) = (follower, meta.difference(&data).next()) {
            break (file, *follower, *current);
        }
    };
    let original = workload.verify(volume).await.files[&file].parts.clone();
    let disk = cluster.bed.machines()[retired].disk();
    let image = disk.moment().cut(Survivors::Everything);
    let overwrite = || (file, vec![Edit::Write(0, cluster.bytes(100..101))]);
    workload.save(volume, overwrite()).await;
    cluster.sleep_ms(CATCH_UP_MS).await;
    cluster.bed.roll_back(retired, &image);
    cluster.sleep_ms(5_000).await;
    workload.save(volume, overwrite()).await;
    cluster.sleep_ms(CATCH_UP_MS).await;
    workload.trees().for_each(Tree::forget_history);

    let path = workload.volume(volume).tree.file(file).path().to_owned();
    workload.must_be_outdated.push(path);
    assert!(recovery::recover_from(workload, vec![retired, current]).await);
    let recovered = workload.verify(volume).await;
    let start = |parts: &[(usize, Bytes)]| parts[0].1.slice(..100);
    assert_eq!(start(&recovered.files[&file].parts), start(&original));
}

#[test]
fn recover_lists_a_file_whose_overwrite_a_retired_replica_missed() {
    check(&[], 5, |workload| {
        Box::pin(overwrite_beside_retired_replica(workload))
    });
}

/// Whether a node tells the holder of a token that a layout is lost.
async fn is_lost(mount: &Mount, node: NodeId, chunk: ChunkName, layout: Layout) -> bool {
    let (sender, mut sessions) = futures::channel::mpsc::unbounded();
    (mount.client).on_session(Box::new(move |session| {
        drop(sender.unbounded_send(session))
    }));
    let session = futures::StreamExt::next(&mut sessions)
        .await
        .expect("it has a session");
    let reader = Reader {
        session,
        borrows: None,
    };
    let ask = move |access| async move {
        ShardClient::new(access)
            .is_lost(node, reader, chunk, &layout)
            .await
    };
    mount.process().run(ask).await
}

/// A node confirms a loss only for holders that are no members, and only if the region still has that layout.
async fn check_verdicts(mount: &Mount, node: NodeId, chunk: ChunkName, layout: &Layout) {
    let mut changed = layout.clone();
    for (index, unknown) in (100..103).enumerate() {
        assert!(
            !is_lost(mount, node, chunk, changed.clone()).await,
            "{changed:?}"
        );
        changed.shards[index].node = NodeId(unknown);
    }
    assert!(is_lost(mount, node, chunk, changed.clone()).await);
    changed.shards[0].attempt = AttemptId(changed.shards[0].attempt.0 - 1);
    assert!(
        !is_lost(mount, node, chunk, changed).await,
        "an outdated layout counts as lost"
    );
}

async fn lose_holders(workload: &mut Workload) {
    let cluster = Rc::clone(&workload.cluster);
    let volume = workload.create_volume("data", false, false).await;
    let (file, ino) = add_file(workload, volume, SEALABLE).await;
    assert!(
        cluster
            .soon(30, || cluster.sealed_inodes().contains(&ino))
            .await
    );
    let (chunk, block) = cluster.sealed_blocks().remove(0);
    let layout = block.layout.expect("it is sealed");
    assert_eq!(layout.shards.len(), cluster.bed.machines().len());
    let model = workload.volume(volume).tree.file(file);
    let (path, size) = (model.path().to_owned(), model.size());

    // The mount reaches the leaders that it needs, but not three other holders.
    workload.unmount(volume).await;
    let mount = workload.new_mount(volume, Mode::Write).await;
    mount.set_timeout(None).await;
    check_verdicts(&mount, cluster.node_id(0), chunk, &layout).await;
    let open = mount.open_file(&path).await.expect("open succeeds");
    let [(_, meta), (_, data)] = replicas_of(&cluster, ino);
    let (_, master) = replicas(&cluster, |group, _| Ok(group == GroupId::MASTER));
    let others = (0..layout.shards.len()).filter(|it| ![meta, data, master].contains(&Some(*it)));
    let network = cluster.world().network();
    network.set_relaying(&mount.machine, false);
    for node in others.take(3) {
        network.partition(&[&mount.machine], &[&cluster.bed.machines()[node]]);
    }
    let began = cluster.world().now();
    let read = async { (mount.read(open, 0..size).await, cluster.world().now()) };
    let heal = async {
        cluster.sleep_ms(20_000).await;
        network.heal();
    };
    let ((result, ended), ()) = join(read, heal).await;
    assert!(
        result.is_ok(),
        "a read failed although the holders returned"
    );
    assert!(
        ended.saturating_sub(began).as_secs() >= 20,
        "the read needed no other holder"
    );
    mount.unmount().await;

    // Two nodes have too few shards. The recovery reads the file, and checks how long that takes.
    workload.trees().for_each(Tree::forget_history);
    let survivors = BTreeSet::from_iter([meta, data].into_iter().flatten());
    assert!(recovery::recover_from(workload, survivors.into_iter().collect()).await);
    let mount = workload.new_mount(volume, Mode::Write).await;
    mount.set_timeout(None).await;
    let path = workload.volume(volume).tree.file(file).path();
    let open = mount.open_file(path).await.expect("open succeeds");
    let (read, limit) = (mount.read(open, 0..size), cluster.sleep_ms(2_000));
    match select(Box::pin(read), Box::pin(limit)).await {
        Either::Left((result, _)) => assert_eq!(result, Err(FsError::Io)),
        Either::Right(_) => panic!("a read of a lost block waits"),
    };
}

#[test]
fn a_sealed_read_waits_for_unreachable_holders_and_fails_at_once_without_them() {
    check(&[Feature::Sealing, Feature::Tokens], 6, |workload| {
        Box::pin(lose_holders(workload))
    });
}

#[test]
fn a_token_gets_lock_notices_and_leases_ahead() {
    let marks = [
        "lock waiters notified by the region",
        "leases ahead granted to a token",
    ];
    check_reaching(&[Feature::Tokens], 3, &marks, |workload| {
        Box::pin(async {
            workload.create_volume("data", true, false).await;
            locks::take_turns(workload).await;
            walk::remove_tree(workload).await;
            workload.unmount_all().await;
        })
    });
}
