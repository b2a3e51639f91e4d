//! The loss of a quorum, `recover`, and the rule for what it leaves.
//!
//! * Every byte is the right one or returns EIO. Only changes that a lagging or retired survivor missed may be undone.
//! * `recover` lists each file with EIO, and fsck names it.
//! * That stays so after appends, first writes to clones, further clones and restarts, and snapshots do not change.
//! * Whatever salvage could read before is readable afterwards, unless `recover` has asked for consent to its loss.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use polyfs_recovery::{Loss, LostGroup, PlanError};
use polyfs_region::audit::Finding;
use polyfs_schema::error::FsError;
use polyfs_schema::ids::VolumeId;
use polyfs_schema::limits::LEASE_TERM;
use polyfs_schema::place::Ino;
use polyfs_schema::placement::SSD;
use polyfs_schema::pool::Policy;
use polyfs_schema::request::Space;
use polyfs_schema::volume::{Phase, check_name};

use super::cluster::Cluster;
use super::feature::Feature;
use super::model::{Edit, Found, Listing, Tree};
use super::offline::{self, Salvaged};
use super::workload::{INLINE, SMALL, Workload};
use super::{actions, appends, exclusive};

/// Followers have every committed entry on disk this long after the last write.
pub(super) const CATCH_UP_MS: usize = 1_500;
/// By then, holders have deleted the shards that no layout names, and regions their garbage.
const COLLECTION_MS: usize = 7_000;
/// The number of damaged files that are written in each volume. Three times as many intact ones are.
const WRITES: usize = 2;

/// Returns false if the survivors turn out to need no recovery. The cluster then runs as before.
pub(super) async fn lose_quorum(workload: &mut Workload) -> bool {
    let cluster = Rc::clone(&workload.cluster);
    let has_one_replica = cluster.one_in(4);
    let survivors = prepare(workload, has_one_replica).await;
    let is_recovered = recover_from(workload, survivors).await;
    if has_one_replica && !is_recovered {
        // The last power cut may erase a disk.
        cluster.admin.set("replicas", 3).await;
        cluster.sleep_ms(4_000).await;
        cluster.settle().await;
    }
    is_recovered
}

/// Loses all nodes but these, recovers, and checks the result. Returns as [`lose_quorum`] does.
pub(super) async fn recover_from(workload: &mut Workload, mut survivors: Vec<usize>) -> bool {
    let cluster = Rc::clone(&workload.cluster);
    if cluster.one_in(2) {
        workload.unmount_all().await;
    }
    tracing::info!("all nodes lose power; the disks of {survivors:?} survive");
    (workload.volumes.values_mut()).for_each(|it| it.mount = None);
    cluster.bed.guests()[0].crash();
    let running = cluster.bed.nodes().into_keys().collect();
    cluster.bed.cut_power(&running).await;
    let result = loop {
        match offline::recover(&cluster.bed, &survivors) {
            Err(PlanError::NothingLost) if survivors.len() > 1 => drop(survivors.pop()),
            Err(PlanError::NothingLost | PlanError::NothingLeft) => break None,
            result => break Some(result.expect("recover finds a plan")),
        }
    };
    let Some((mut salvaged, loss)) = result else {
        // The nodes first: `restart_stopped` would erase the disk of one that was rolled back, as if it had refused to run.
        cluster.bed.machines().iter().for_each(|it| it.restart());
        cluster.bed.restart_stopped();
        cluster.admin.restart(&cluster.bed);
        return false;
    };
    for (ino, size) in std::mem::take(&mut workload.must_salvage) {
        let copied = salvaged.files.get(&ino).and_then(|it| it.last());
        if copied.is_none_or(|it| it.end != size) {
            let what = format!("salvage misses appends: {copied:?} of {size} bytes");
            cluster.journal.violation(what);
        }
    }
    for path in std::mem::take(&mut workload.must_be_outdated) {
        if !(salvaged.outdated.iter()).any(|it| it.ends_with(path.as_bytes())) {
            (cluster.journal).violation(format!("recover did not list an outdated file: {path}"));
        }
    }
    log_loss(&survivors, &loss, &salvaged.outdated);
    cluster.bed.begin_new_cluster();
    (survivors.iter()).for_each(|it| cluster.bed.machines()[*it].restart());
    cluster.status().await;
    cluster.admin.restart(&cluster.bed);
    cluster.sleep_ms(COLLECTION_MS).await;
    cluster.settle().await;
    if cluster.open_tails() > 0 {
        (cluster.journal).violation("recover left the tail open".into());
    }
    adopt(workload, &loss).await;

    let listings = verify(workload, &salvaged).await;
    check_listed(&cluster, &listings, &loss);
    let lacks_master = (loss.groups.iter()).any(|it| it.space.is_none() && it.source.is_none());
    exclusive::after_recover(workload, lacks_master).await;
    let written = write(workload).await;
    salvaged.files.retain(|ino, _| !written.contains(ino));
    replace_nodes_and_restart(&cluster, &survivors).await;
    verify(workload, &salvaged).await;
    true
}

/// Chooses the survivors. Usually the first of them is down while the others work on; or else regions have one replica.
async fn prepare(workload: &mut Workload, has_one_replica: bool) -> Vec<usize> {
    let cluster = Rc::clone(&workload.cluster);
    let count = cluster.bed.machines().len();
    if cluster.has(Feature::Pools) {
        // Any three nodes must be able to meet the policies.
        cluster.bed.tag(0, SSD);
    }
    if has_one_replica {
        cluster.admin.set("replicas", 1).await;
        cluster.sleep_ms(4_000).await;
    }
    cluster.settle().await;
    cluster.sleep_ms(CATCH_UP_MS).await;
    workload.trees().for_each(|tree| tree.forget_history());
    if cluster.has(Feature::Appends) {
        appends::crash_before_quorum_loss(workload).await;
    }
    let mut nodes = Vec::from_iter(0..count);
    cluster.shuffle(&mut nodes);
    let mut lost = BTreeSet::new();
    while nodes.len() > 1 && (cluster.bed.can_spare(&lost) || cluster.one_in(4)) {
        lost.extend(nodes.pop());
    }
    if !has_one_replica && !cluster.one_in(6) {
        tracing::info!(
            "node {} ({}) lags from now on",
            nodes[0],
            cluster.node_id(nodes[0])
        );
        cluster.bed.power_off(nodes[0]);
        workload.lagging = Some(nodes[0]);
        for action in actions::draw(&cluster, true) {
            tracing::info!("== {}", action.name);
            (action.run)(workload).await;
        }
        cluster.journal.mark("recovered from a lagging replica");
    }
    workload.lagging = None;
    nodes
}

fn log_loss(survivors: &[usize], loss: &Loss, outdated: &[Vec<u8>]) {
    tracing::info!("recovered the nodes {survivors:?}");
    for lost in &loss.groups {
        let source = lost.source.as_ref().map(|(node, it)| (node, it.last));
        tracing::info!("{} ({:?}) restarts from {source:?}", lost.group, lost.space);
    }
    let repairs = &loss.repairs;
    let text = |paths: &[Vec<u8>]| paths.join(&b' ').escape_ascii().to_string();
    tracing::info!(
        "removed: {}; adopted: {}; incomplete: {}; outdated: {}; {} chunks freed",
        text(&repairs.removed),
        text(&repairs.adopted),
        text(&repairs.incomplete),
        text(outdated),
        repairs.freed_chunks
    );
}

/// Updates the model with the loss, and with the volumes and snapshots that the recovered master has.
async fn adopt(workload: &mut Workload, loss: &Loss) {
    let cluster = Rc::clone(&workload.cluster);
    let Cluster { admin, journal, .. } = &*cluster;
    let is_gone = |space| (loss.groups.iter()).any(|it| it.space == space && it.source.is_none());
    let (lacks_metadata, lacks_master) = (is_gone(Some(Space::Meta)), is_gone(None));
    journal.mark_if(lacks_metadata, "recovered without a metadata region");
    journal.mark_if(
        is_gone(Some(Space::Data)),
        "recovered without a data region",
    );
    let has_blocks = !cluster.sealed_blocks().is_empty();
    let is_incomplete = !loss.repairs.incomplete.is_empty() || !workload.snapshots.is_empty();
    cluster.may_lack_shards.set(has_blocks && is_incomplete);
    journal.mark_if(has_blocks, "recovered with sealed blocks");
    admin.set("region_size", actions::REGION_SIZE_NEVER).await;
    // No disk fails in these runs, so a source with a defect is a replica that was rolled back.
    let is_retired = |it: &&LostGroup| it.source.as_ref().is_some_and(|it| it.1.defect.is_some());
    let retired = Vec::from_iter(loss.groups.iter().filter(is_retired));
    if !retired.is_empty() {
        let has_old_metadata = retired.iter().any(|it| it.space != Some(Space::Data));
        (workload.trees()).for_each(|it| it.recall_history(has_old_metadata));
    }
    workload.trees().for_each(|it| it.recover(lacks_metadata));

    let (mut volumes, mut snapshots) = (BTreeMap::new(), BTreeMap::new());
    for volume in admin.volumes().await {
        if volume.record.phase == Phase::Ready {
            let own = admin.snapshots(volume.id).await;
            // One that is removed, but held by a clone, has an invalid name.
            let own = own.into_iter().filter(|it| check_name(&it.name).is_ok());
            snapshots.extend(own.map(|it| (it.id, it.name)));
            volumes.insert(volume.id, volume.record.name);
        }
    }
    tracing::info!("the recovered master has {volumes:?} and {snapshots:?}");
    workload.volumes.retain(|id, volume| {
        let Some(name) = volumes.remove(id) else {
            if !(volume.tree.is_young || lacks_master && lacks_metadata) {
                journal.violation(format!("missing volume: {}", volume.name));
            }
            return false;
        };
        let is_cold = volume.origin.is_some() && !volume.was_mounted;
        journal.mark_if(is_cold, "recovered clone that was never mounted");
        (volume.name, volume.token) = (name, None);
        true
    });
    let mut removed = std::mem::take(&mut workload.removed_snapshots);
    removed.retain(|id, _| snapshots.contains_key(id));
    workload.snapshots.append(&mut removed);
    workload.snapshots.retain(|id, snapshot| {
        let Some(name) = snapshots.remove(id) else {
            if !(snapshot.tree.is_young || lacks_master) {
                journal.violation(format!("missing snapshot: {}", snapshot.name));
            }
            return false;
        };
        snapshot.name = name;
        workload.volumes.contains_key(&id.volume)
    });
    let has_pools = workload.volumes.keys().any(|it| it.pool().is_some());
    journal.mark_if(has_pools, "recovered with pools");
    journal.mark_if(!workload.snapshots.is_empty(), "recovered snapshot read");
}

fn files(listings: &[Listing]) -> impl Iterator<Item = &Found> {
    listings.iter().flat_map(|it| it.files.values())
}

fn damaged(listings: &[Listing]) -> impl Iterator<Item = &Found> {
    files(listings).filter(|it| !it.failed.is_empty())
}

/// Checks all volumes and snapshots against the model, against fsck and against salvage.
async fn verify(workload: &mut Workload, salvaged: &Salvaged) -> Vec<Listing> {
    let listings = workload.verify_all().await;
    let cluster = Rc::clone(&workload.cluster);
    let (findings, journal) = (cluster.admin.fsck().await, &cluster.journal);
    tracing::info!("fsck: {findings:?}");
    let lost_blocks = (findings.iter()).filter(|it| matches!(it, Finding::BlockLost { .. }));
    let owners: BTreeSet<_> = lost_blocks.flat_map(Finding::subjects).collect();
    for file in workload.trees().flat_map(Tree::files_mut) {
        file.has_lost_block |= file.ino.is_some_and(|ino| owners.contains(&ino));
    }
    let has_failed = damaged(&listings).any(|it| owners.contains(&it.ino));
    journal.mark_if(has_failed, "lost block read");
    let named: BTreeSet<_> = findings.iter().flat_map(Finding::subjects).collect();
    for Found { paths, ino, .. } in damaged(&listings) {
        match named.contains(ino) {
            true => journal.mark("damaged file named by fsck"),
            false => journal.violation(format!("fsck misses a damaged file: {paths:?} ({ino:?})")),
        }
    }
    for finding in findings.iter().filter(|it| !is_loss(it)) {
        journal.violation(format!("inconsistent after recover: {finding:?}"));
    }
    for (ino, copied) in &salvaged.files {
        let Some(found) = files(&listings).find(|it| it.ino == *ino) else {
            journal.violation(format!("salvageable file destroyed: {ino:?}"));
            continue;
        };
        if is_among(found, &salvaged.given_up) {
            continue;
        }
        let mut failed = found.failed.iter();
        if let Some(page) = failed
            .find(|page| (copied.iter()).any(|it| it.start <= page.start && page.end <= it.end))
        {
            journal.violation(format!(
                "salvageable bytes destroyed: {page:?} of {:?} ({ino:?}); salvage copied {copied:?}",
                found.paths
            ));
        }
    }
    listings
}

/// Whether a finding reports lost data, rather than something that `recover` should have repaired.
const fn is_loss(finding: &Finding) -> bool {
    matches!(
        finding,
        Finding::ChunkMissing { .. }
            | Finding::ShardDamaged { .. }
            | Finding::BlockLost { .. }
            | Finding::SnapshotDataDamaged { .. }
            | Finding::SnapshotDamaged { .. }
    )
}

/// Whether one of the paths that `recover` prints names this file.
fn is_among(found: &Found, printed: &[Vec<u8>]) -> bool {
    let is_printed = |path: &String| printed.iter().any(|it| it.ends_with(path.as_bytes()));
    found.paths.iter().any(is_printed)
}

fn check_listed(cluster: &Cluster, listings: &[Listing], loss: &Loss) {
    let unlisted = damaged(listings).filter(|it| !is_among(it, &loss.repairs.incomplete));
    for Found { paths, ino, .. } in unlisted {
        let what = format!("recover did not list a damaged file: {paths:?} ({ino:?})");
        cluster.journal.violation(what);
    }
}

/// Writes to damaged, cloned and new files, and clones a volume. Returns the damaged files that were written.
async fn write(workload: &mut Workload) -> BTreeSet<Ino> {
    let (cluster, mut written) = (Rc::clone(&workload.cluster), BTreeSet::new());
    for volume in Vec::from_iter(workload.volumes.keys().copied()) {
        let edits = workload.draw_file(volume, SMALL);
        workload.save(volume, edits).await;
        written.extend(write_old_files(workload, volume).await);
    }
    if cluster.has(Feature::Clones) && !workload.volumes.is_empty() {
        let volume = workload.pick_volume();
        let snapshot = workload.snapshot(volume).await;
        // The survivors may be too few for the source's policy.
        let policy = volume.pool().map(|_| Policy::default());
        let clone = workload
            .clone_with_policy(volume, Some(snapshot), policy)
            .await;
        let tree = &workload.volumes[&clone].tree;
        let is_damaged = tree.existing().any(|(_, it)| it.is_damaged());
        (cluster.journal).mark_if(is_damaged, "clone of a damaged file");
        write_old_files(workload, clone).await;
    }
    written
}

async fn write_old_files(workload: &mut Workload, volume: VolumeId) -> Vec<Ino> {
    let cluster = Rc::clone(&workload.cluster);
    let files = workload.volumes[&volume].tree.existing();
    let mut files: Vec<_> = files.map(|(id, file)| (id, file.clone())).collect();
    cluster.shuffle(&mut files);
    // A file that changed while a survivor lagged comes first.
    files.sort_by_key(|(_, it)| (!it.has_changed(), it.size() < INLINE.end));
    let (damaged, intact): (Vec<_>, Vec<_>) = files.into_iter().partition(|it| it.1.is_damaged());
    let mount = workload.take_mount(volume).await;
    let draw_edit = |size: usize| match cluster.within(0..4) {
        0 => Edit::Write(cluster.within(0..size + 1), cluster.bytes(1..5_000)),
        1 => Edit::Truncate(size + 5_000),
        _ => Edit::Append(cluster.bytes(1..2)),
    };
    for (id, file) in intact.iter().take(3 * WRITES) {
        let edits = vec![draw_edit(file.size())];
        let saved = workload.try_save(&mount, volume, (*id, edits)).await;
        if let Err(error) = saved {
            let what = format!("write to an intact file failed: {}: {error:?}", file.path());
            cluster.journal.violation(what);
        }
        (cluster.journal).mark_if(file.is_borrowed, "first write to a recovered clone");
    }
    let mut written = Vec::new();
    // A write to a lost block fails only at the timeout.
    mount.shorten_timeout_if(!damaged.is_empty()).await;
    for (id, file) in damaged.iter().take(WRITES) {
        let edit = draw_edit(file.size());
        (cluster.journal).mark_if(matches!(edit, Edit::Append(_)), "append to a damaged file");
        cluster.may_lose_writes.set(true);
        let saved = workload.try_save(&mount, volume, (*id, vec![edit])).await;
        assert!(matches!(saved, Ok(()) | Err(FsError::Io)), "{saved:?}");
        written.extend(file.ino);
    }
    mount.unmount().await;
    written
}

/// Adds empty nodes until there are three, and then cuts the power of all.
async fn replace_nodes_and_restart(cluster: &Cluster, survivors: &[usize]) {
    let (bed, mut nodes) = (&cluster.bed, BTreeSet::from_iter(survivors.iter().copied()));
    for node in 0..bed.machines().len() {
        if nodes.len() < 3 && nodes.insert(node) {
            bed.erase_disk(node);
            bed.machines()[node].restart();
        }
    }
    cluster.settle().await;
    tracing::info!("the nodes {nodes:?} lose power and restart");
    bed.cut_power(&nodes).await;
    nodes.iter().for_each(|it| bed.machines()[*it].restart());
    cluster.settle().await;
    // New leaders wait this long for the leases of their predecessors, which a short timeout does not allow for.
    cluster.world().sleep(2 * LEASE_TERM).await;
}
