//! The steps that a run draws from, each enabled by a feature.

use std::rc::Rc;

use futures::future::{LocalBoxFuture, join};
use polyfs_driver::OpenClientError;
use polyfs_master::operator::{Answer, Order};
use polyfs_schema::error::FsError;
use polyfs_schema::ids::VolumeId;
use polyfs_schema::place::Places;
use polyfs_schema::snapshot::VolumeEra;
use polyfs_schema::volume::{Quota, Usage};
use polyfs_sim_tests::cluster::Fault;

use super::absence;
use super::clock_jump;
use super::cluster::Cluster;
use super::feature::Feature;
use super::model::{CHUNK, Edit};
use super::mount::{Mode, Mount};
use super::workload::{SEALABLE, SMALL, WIDE_QUOTA, Workload};
use super::{
    appends, backup, copies, copy_only, courtesy, database, default_metadata, dormancy, exclusive,
    import, locks, lost_pool, maintenance, notifications, occupants, outage, pools, reused_names,
    takeover, task_claims, walk, witness,
};

/// These bound the cost of a run.
pub(super) const VOLUMES_MAX: usize = 4;
const GROUPS_MAX: usize = 10;
/// No region of a run reaches this size.
pub(super) const REGION_SIZE_NEVER: u64 = 1 << 30;

pub(super) struct Action {
    pub(super) name: &'static str,
    /// `None` for an action of every run.
    pub(super) feature: Option<Feature>,
    /// How often it runs in the main phase.
    times: usize,
    /// How often it runs while a node is down, before the quorum is lost.
    times_lagging: usize,
    /// It must also succeed during the usual faults.
    pub(super) tolerates_faults: bool,
    pub(super) run: for<'a> fn(&'a mut Workload) -> LocalBoxFuture<'a, ()>,
}

macro_rules! actions {
    ($($run:path, $feature:expr, $times:expr, $lagging:expr, $tolerates:expr;)*) => {
        &[$(Action {
            name: stringify!($run),
            feature: $feature,
            times: $times,
            times_lagging: $lagging,
            tolerates_faults: $tolerates,
            run: |workload| Box::pin($run(workload)),
        },)*]
    };
}

/// The columns are the function, then the fields of [`Action`] from `feature` on.
pub(super) const ACTIONS: &[Action] = actions![
    edit,                  None,                       8, 4, true;
    edit_elsewhere,        None,                       2, 0, true;
    edit_clone,            Some(Feature::Clones),      2, 4, true;
    add_files,             None,                       0, 1, true;
    read_volume,           None,                       3, 0, true;
    outage::short,         Some(Feature::Outages),     1, 0, false;
    outage::short,         Some(Feature::Deferred),    1, 0, false;
    outage::long,          Some(Feature::LongOutages), 1, 0, false;
    remove_and_bring_back, Some(Feature::Volumes),     1, 0, true;
    purge,                 Some(Feature::Volumes),     1, 0, true;
    exceed_quota,          Some(Feature::Quotas),      1, 0, false;
    misuse_token,          Some(Feature::Tokens),      1, 0, true;
    snapshot,              Some(Feature::Snapshots),   1, 1, true;
    snapshot_during_edit,  Some(Feature::Snapshots),   1, 0, true;
    read_snapshot,         Some(Feature::Snapshots),   1, 0, true;
    remove_snapshot,       Some(Feature::Snapshots),   1, 1, true;
    clone,                 Some(Feature::Clones),      2, 1, true;
    restore,               Some(Feature::Restores),    1, 1, true;
    await_seals,           Some(Feature::Sealing),     1, 0, true;
    drain,                 Some(Feature::Sealing),     1, 1, false;
    forward,               Some(Feature::Forwarding),  1, 0, false;
    split,                 Some(Feature::Splits),      1, 1, true;
    roll_back,             Some(Feature::Rollbacks),   1, 0, false;
    absence::catch_up,     Some(Feature::Absences),    1, 0, false;
    maintenance::roll,     Some(Feature::Maintenance), 1, 0, false;
    maintenance::stop_beside_slow_link, Some(Feature::SlowLinks), 1, 0, false;
    exclusive::take_over,  Some(Feature::Exclusive),   2, 1, false;
    import::interrupt,     Some(Feature::Imports),     1, 0, false;
    backup::increment,     Some(Feature::Backups),     2, 0, true;
    dormancy::wake,        Some(Feature::Dormancy),    1, 0, false;
    locks::take_turns,     Some(Feature::Locks),       1, 0, true;
    walk::remove_tree,     Some(Feature::Walks),       1, 0, true;
    default_metadata::set, Some(Feature::DefaultMetadata), 1, 0, true;
    appends::leave_open,   Some(Feature::Appends),     3, 1, true;
    appends::interrupt,    Some(Feature::Appends),     2, 0, false;
    clock_jump::and_back,  Some(Feature::ClockJumps),  1, 0, false;
    database::checkpoint,  Some(Feature::Databases),   2, 1, true;
    database::crash_in_checkpoint,  Some(Feature::Databases), 1, 0, false;
    database::write_concurrently,   Some(Feature::Databases), 1, 0, false;
    database::read_between_commits, Some(Feature::Databases), 1, 0, true;
    database::commit_beside_copy,   Some(Feature::Databases), 1, 0, true;
    pools::create,          Some(Feature::Pools),     1, 1, true;
    pools::change_policy,   Some(Feature::Pools),     2, 0, true;
    pools::clone_across,    Some(Feature::Pools),     1, 0, true;
    pools::move_writer,     Some(Feature::Pools),     1, 0, false;
    pools::check_placement, Some(Feature::Pools),     1, 0, false;
    purge,                  Some(Feature::Pools),     1, 0, true;
    lost_pool::lose,        Some(Feature::LostPools), 1, 0, false;
    courtesy::leave,        Some(Feature::Courtesy),  2, 0, false;
    takeover::replace,      Some(Feature::Courtesy),  1, 0, false;
    copies::rename,         Some(Feature::Copies),    1, 0, true;
    copies::replace,        Some(Feature::Copies),    1, 0, true;
    witness::convert,       Some(Feature::Witness),   1, 0, false;
    copy_only::convert,     Some(Feature::CopyOnlyNodes), 1, 0, false;
    notifications::follow,  Some(Feature::Notifications), 2, 0, true;
    task_claims::start_task, Some(Feature::TaskClaims), 2, 0, false;
    occupants::leave,       Some(Feature::Occupants), 1, 0, false;
    reused_names::reuse,    Some(Feature::ReusedNames), 1, 0, true;
    super::snapshot_groups::take, Some(Feature::SnapshotGroups), 1, 0, true;
    super::webhook::post,   Some(Feature::Webhook),   2, 0, true;
    copy_only::fail_voter,  Some(Feature::FailedVoters), 1, 0, false;
];

/// The actions of the run's features for one phase, in random order.
pub(super) fn draw(cluster: &Cluster, is_lagging: bool) -> Vec<&'static Action> {
    let enabled = (ACTIONS.iter()).filter(|it| it.feature.is_none_or(|it| cluster.has(it)));
    let mut actions: Vec<_> = enabled
        .flat_map(|it| {
            vec![
                it;
                if is_lagging {
                    it.times_lagging
                } else {
                    it.times
                }
            ]
        })
        .collect();
    cluster.shuffle(&mut actions);
    actions
}

async fn edit(workload: &mut Workload) {
    let volume = workload.pick_volume();
    let edits = workload.draw_edit(volume);
    workload.save(volume, edits).await;
}

async fn edit_clone(workload: &mut Workload) {
    let volume = workload.prefer_clone();
    let edits = workload.draw_edit(volume);
    workload.save(volume, edits).await;
}

/// A second mount must invalidate the caches of the long-lived one. On an exclusive volume it follows that one instead.
async fn edit_elsewhere(workload: &mut Workload) {
    let volume = workload.pick_volume();
    let (mount, edits) = (
        workload.new_mount(volume, Mode::Write).await,
        workload.draw_edit(volume),
    );
    let saved = workload.try_save(&mount, volume, edits).await;
    saved.expect("an edit failed although a quorum exists");
    mount.unmount().await;
}

/// Files that a lagging replica lacks, and sometimes a clone that borrows them.
async fn add_files(workload: &mut Workload) {
    let volume = workload.pick_volume();
    for _ in 0..4 {
        let edits = workload.draw_file(volume, SMALL);
        workload.save(volume, edits).await;
    }
    if workload.cluster.has(Feature::Clones) && workload.volumes.len() <= VOLUMES_MAX {
        let snapshot = workload.snapshot(volume).await;
        workload.clone_volume(volume, Some(snapshot)).await;
    }
}

async fn read_volume(workload: &mut Workload) {
    let volume = workload.pick_volume();
    let mount = workload.take_mount(volume).await;
    workload.verify_through(&mount, volume).await;
    workload.volume(volume).mount = Some(mount);
}

/// A volume other than `default`, which is permanent under its name and under its ID.
pub(super) fn pick_removable(workload: &Workload) -> Option<VolumeId> {
    let all = workload.volumes.iter();
    let others = all.filter(|(id, it)| **id != VolumeId::DEFAULT && it.name != "default");
    workload.cluster.pick(others.map(|(id, _)| *id))
}

async fn remove_and_bring_back(workload: &mut Workload) {
    if let Some(id) = pick_removable(workload) {
        workload.unmount(id).await;
        let Cluster { admin, journal, .. } = &*workload.cluster;
        admin
            .remove_and_bring_back(&workload.volumes[&id].name)
            .await;
        journal.mark("volume removed and brought back");
    }
}

async fn purge(workload: &mut Workload) {
    let Some(id) = pick_removable(workload).filter(|_| workload.volumes.len() > 1) else {
        return;
    };
    tracing::info!("purging {}", workload.volumes[&id].name);
    workload.unmount(id).await;
    workload.cluster.admin.purge(id).await;
    workload.volumes.remove(&id);
    workload.snapshots.retain(|it, _| it.volume != id);
    let has_clone = workload.volumes.values().any(|it| it.origin == Some(id));
    let (journal, has_pool) = (&workload.cluster.journal, id.pool().is_some());
    journal.mark_if(has_clone, "origin of a clone purged");
    journal.mark_if(has_pool, "volume with a pool purged");
    journal.mark_if(has_pool && has_clone, "pool kept for a clone");
}

/// The usage must equal what a mount shows, shared data included. At the limit, growth must fail and overwrites succeed.
async fn exceed_quota(workload: &mut Workload) {
    let (cluster, id) = (Rc::clone(&workload.cluster), workload.prefer_clone());
    workload.unmount(id).await;
    // The first open after a crash counts the chunks that the writer may have filled.
    workload.verify(id).await;
    let (listing, name) = (
        workload.verify(id).await,
        workload.volumes[&id].name.clone(),
    );
    let expected = Usage {
        bytes: listing.allocated,
        files: (listing.files.len() + listing.dirs.len()) as u64,
    };
    // An unlinked file counts until the sessions of crashed mounts have ended.
    let deadline = cluster.world().now().as_secs() + 20;
    while cluster.admin.volume(&name).await.usage != expected {
        if cluster.world().now().as_secs() > deadline {
            let usage = cluster.admin.volume(&name).await.usage;
            let what = format!("wrong usage: {usage:?} in {name}, expected {expected:?}");
            return cluster.journal.violation(what);
        }
        cluster.sleep_ms(500).await;
    }
    let bytes = Some(expected.bytes + 50_000);
    let quota = Quota {
        bytes,
        ..WIDE_QUOTA
    };
    cluster.admin.set_quota(&name, quota).await;
    cluster.may_lose_writes.set(true);
    let mount = workload.new_mount(id, Mode::Write).await;
    if let Some(file) = workload.pick_file(id) {
        let edits = vec![Edit::Write(0, cluster.bytes(1..3_000))];
        let saved = workload.try_save(&mount, id, (file, edits)).await;
        saved.expect("an overwrite within the quota failed");
    }
    let edits = workload.draw_file(id, SEALABLE);
    match workload.try_save(&mount, id, edits).await {
        Err(FsError::QuotaExceeded) => cluster.journal.mark("quota enforced"),
        other => (cluster.journal).violation(format!("quota not enforced: {other:?} in {name}")),
    }
    let is_clone = workload.volumes[&id].origin.is_some();
    (cluster.journal).mark_if(is_clone, "quota enforced on a clone");
    mount.unmount().await;
    cluster.admin.set_quota(&name, WIDE_QUOTA).await;
    workload.verify(id).await;
}

/// A token must not mount another volume, not even the origin of its own.
async fn misuse_token(workload: &mut Workload) {
    let (cluster, own) = (Rc::clone(&workload.cluster), workload.prefer_clone());
    let principal = workload.principal(own).await;
    for (_, other) in workload.volumes.iter().filter(|(id, _)| **id != own) {
        match Mount::open(&cluster, principal, &other.name, Mode::Write).await {
            Ok(_) | Err(OpenClientError::Held { .. }) => {
                panic!("a token mounts another volume: {own:?}, {}", other.name)
            }
            Err(_) => cluster.journal.mark("token refused for another volume"),
        }
    }
}

async fn snapshot(workload: &mut Workload) {
    workload.snapshot(workload.pick_volume()).await;
}

async fn snapshot_during_edit(workload: &mut Workload) {
    let (cluster, volume) = (Rc::clone(&workload.cluster), workload.pick_volume());
    let (mount, name) = (workload.take_mount(volume).await, workload.snapshot_name());
    let ((file, edits), mut tree) = (
        workload.draw_edit(volume),
        workload.volumes[&volume].tree.clone(),
    );
    edits.iter().for_each(|it| tree.apply_perhaps(file, it));
    let save = async {
        cluster.sleep_ms(cluster.within(0..60)).await;
        workload.try_save(&mount, volume, (file, edits)).await
    };
    let (saved, id) = join(save, cluster.admin.create_snapshot(volume, &name)).await;
    saved.expect("an edit failed during a snapshot");
    workload.volume(volume).mount = Some(mount);
    workload.add_snapshot(id, name, tree);
    workload.verify_snapshot(id).await;
    cluster.journal.mark("snapshot during a write");
}

/// An existing snapshot, or sometimes a new one.
async fn some_snapshot(workload: &mut Workload) -> VolumeEra {
    match workload.cluster.pick(workload.snapshots.keys().copied()) {
        Some(id) if !workload.cluster.one_in(3) => id,
        _ => workload.snapshot(workload.pick_volume()).await,
    }
}

async fn read_snapshot(workload: &mut Workload) {
    let id = some_snapshot(workload).await;
    workload.verify_snapshot(id).await;
}

async fn remove_snapshot(workload: &mut Workload) {
    let Some(id) = workload.cluster.pick(workload.snapshots.keys().copied()) else {
        return;
    };
    tracing::info!("removing {id:?}");
    workload.cluster.admin.remove_snapshot(id).await;
    let removed = workload.snapshots.remove_entry(&id);
    (workload.removed_snapshots).extend(removed.filter(|_| workload.lagging.is_some()));
    workload.cluster.journal.mark("snapshot removed");
}

async fn clone(workload: &mut Workload) {
    if workload.volumes.len() >= VOLUMES_MAX {
        return;
    }
    if workload.cluster.one_in(5) {
        workload.clone_volume(workload.pick_volume(), None).await;
    } else {
        let snapshot = some_snapshot(workload).await;
        workload.clone_volume(snapshot.volume, Some(snapshot)).await;
    }
}

async fn restore(workload: &mut Workload) {
    if workload.volumes.len() > VOLUMES_MAX {
        return;
    }
    let snapshot = some_snapshot(workload).await;
    let new = workload.restore(snapshot).await;
    if workload.volumes[&new].token.is_some() {
        workload.verify(new).await;
        (workload.cluster.journal).mark("restored volume mounted with the old token");
    }
}

/// Sealing waits for absent nodes, so this sets no deadline for it.
async fn await_seals(workload: &mut Workload) {
    let cluster = &workload.cluster;
    cluster.soon(8, || cluster.is_all_sealed()).await;
}

/// Shards move, or their blocks are sealed narrower. A lagging node misses that.
async fn drain(workload: &mut Workload) {
    let cluster = &workload.cluster;
    let blocks = cluster.sealed_blocks();
    let layouts = blocks.iter().filter_map(|it| it.1.layout.as_ref());
    let holder = cluster.pick(layouts.flat_map(|it| &it.shards).map(|it| it.node));
    let Some(mut node) = holder.filter(|_| cluster.one_in(3)) else {
        return;
    };
    if workload.lagging.is_some() {
        let running: Vec<_> = (cluster.bed.nodes().values())
            .map(|it| it.identity().node)
            .collect();
        let members = cluster.status().await.nodes;
        let absent = members.iter().find(|it| !running.contains(&it.id));
        node = absent.expect("a lagging node stays a member").id;
    }
    let force = false;
    if let Answer::Refused(_) = cluster.admin.order(Order::Drain { node, force }).await {
        return;
    }
    let is_drained = || {
        let blocks = cluster.sealed_blocks();
        let mut shards = blocks.iter().flat_map(|(chunk, it)| it.owned(*chunk));
        shards.all(|it| it.1 != node) && cluster.is_all_sealed()
    };
    let is_drained = cluster.soon(12, is_drained).await;
    (cluster.journal).mark_if(is_drained, "holder of shards drained");
    if workload.lagging.is_none() {
        cluster.settle().await;
    }
}

/// Overwrites a chunk while the nodes have slow uplinks. Without forwarding, its leader would send it twice.
async fn forward(workload: &mut Workload) {
    let (cluster, volume) = (Rc::clone(&workload.cluster), workload.pick_volume());
    let (network, nodes) = (cluster.world().network(), cluster.bed.machines());
    let limit = |rate| nodes.iter().for_each(|it| network.set_uplink(it, rate));
    let sent = || Vec::from_iter(nodes.iter().map(|it| network.bytes_sent(it)));
    limit(Some(600_000));
    let (file, mut edits) = workload.draw_file(volume, CHUNK..CHUNK + 1);
    for _ in 0..2 {
        let before = sent();
        workload.save(volume, (file, edits)).await;
        cluster.sleep_ms(2_500).await;
        let sent: Vec<_> = (sent().iter().zip(before))
            .map(|(now, before)| (now - before) * 100 / CHUNK as u64)
            .collect();
        tracing::info!("the nodes sent these percentages of the chunk: {sent:?}");
        let senders = sent.iter().filter(|it| (100..150).contains(*it));
        (cluster.journal).mark_if(senders.count() >= 2, "payload forwarded");
        edits = vec![Edit::Write(0, cluster.bytes(CHUNK..CHUNK + 1))];
    }
    limit(None);
    workload
        .save(volume, (file, vec![Edit::Truncate(SEALABLE.end)]))
        .await;
}

/// Lowers the size of regions until one splits.
pub(super) async fn split(workload: &mut Workload) {
    let (cluster, groups) = (&workload.cluster, workload.cluster.bed.groups().len());
    let pools = workload.volumes.keys().filter_map(|it| it.pool());
    if groups >= GROUPS_MAX + pools.count() {
        return;
    }
    let before = cluster.status().await.regions;
    let mut size = [4 << 20, 512 << 10][cluster.within(0..2)];
    while size >= 128 << 10 && cluster.bed.groups().len() <= groups {
        cluster.admin.set("region_size", size).await;
        (cluster.soon(2, || cluster.bed.groups().len() > groups)).await;
        size /= 4;
    }
    cluster.admin.set("region_size", REGION_SIZE_NEVER).await;
    let (after, journal) = (cluster.status().await.regions, &cluster.journal);
    tracing::info!("regions: {after:?}");
    journal.mark_if(after.meta > before.meta, "metadata region split");
    if after.data > before.data {
        let has_clones = workload.volumes.values().any(|it| it.origin.is_some());
        let has_blocks = !cluster.sealed_blocks().is_empty();
        let regions = cluster.collect(|it| Ok(vec![polyfs_region::descriptor(it)?.places]));
        let is_part = |it: &Places| it.pool().is_some_and(|id| id.pool() != Some(*it));
        journal.mark_if(regions.iter().any(is_part), "pool split");
        journal.mark("data region split");
        journal.mark_if(has_clones, "split with clones");
        journal.mark_if(has_blocks, "split with sealed blocks");
    }
}

/// A node returns to a disk image from before some acknowledged edits, which must survive.
async fn roll_back(workload: &mut Workload) {
    let cluster = Rc::clone(&workload.cluster);
    cluster.settle().await;
    let node = cluster.within(0..cluster.bed.machines().len());
    let edits = async {
        for _ in 0..4 {
            cluster.sleep_ms(1_200).await;
            edit_clone(workload).await;
        }
    };
    join(cluster.bed.inject(Fault::LiveRollback, node), edits).await;
    cluster.settle().await;
    // No write is lost, so no replica diverges. One that was leaving its node is kept as a precaution.
    for node in cluster.bed.nodes().into_values() {
        let kept = node.set_aside().expect("the disk is intact");
        let is_precaution = |reason: &str| reason.contains("before it could be compared");
        if !kept.is_empty() && kept.iter().all(|it| is_precaution(&it.reason)) {
            cluster.admin.release(node.identity().node).await;
        }
    }
    cluster.journal.mark("node rolled back");
}
