//! Applies a recovery plan to data directories, so that a crash at any point can be resumed.
//!
//! 1. The plan is stored in every directory. A node does not start while it is there.
//! 2. One checkpoint replaces the replica records and applies the edits.
//! 3. The logs of the rebuilt groups are reset.
//! 4. The identity gets the new cluster ID, and the plan is removed.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use polyfs_master::state::MasterState;
use polyfs_net::replica::ReplicaRecord;
use polyfs_net::replica::holding::Share;
use polyfs_net::replica::{Membership, StoredMembership, Vote, log_id};
use polyfs_raft::identity::{self, RECOVERY_PLAN, StoreIdentity};
use polyfs_raft::kv::BatchKv;
use polyfs_raft::log::encode_id;
use polyfs_raft::staging::remnants;
use polyfs_raft::state::{replay, unused_lineage};
use polyfs_raft::store::StoreConfig;
use polyfs_raft::{checksummed_file, machines};
use polyfs_recovery::{
    self as recovery, GroupPlan, Plan, PlanError, Proposal, ResealedLayouts, Survivors,
};
use polyfs_schema::ids::{GroupId, Lineage, NodeId};
use polyfs_schema::kv::{Kv as _, KvError, KvRead as _};
use polyfs_schema::node::Peers;
use polyfs_schema::node::VoteRecord;
use polyfs_schema::records::key::Kind;
use polyfs_schema::stored::Stored;
use polyfs_store::disk::{Dir, Disk, DiskError, OpenMode};
use polyfs_store::state::{Reserve, StateDb};
use polyfs_store::wal::{self, Log, Record, Recovery};

use super::OfflineError;
use super::image::{Image, last_applied, records, set_aside};
use super::shards::visit_shards;
use crate::bootstrap;
use crate::peers::PEERS;

/// The node record that holds the cluster ID of the last plan whose step 2 is durable.
const RECOVERED: &str = "recovered";

/// Adds a node's inventory and shards to `survivors`. `progress` receives the replicas done and their total.
///
/// # Errors
/// When the store is too damaged for a node to run on, or a temporary file fails.
pub fn add_survivor<K: Disk>(
    survivors: &mut Survivors,
    image: &Image<K>,
    progress: &dyn Fn(usize, usize),
) -> Result<(), OfflineError> {
    let inventory = image.outline()?;
    let (node, total) = (inventory.node, inventory.replicas.len());
    for index in 0..total {
        image.extract(index, &mut |key, value| {
            survivors.add_record(index, &key, &value)
        })?;
        progress(index + 1, total);
    }
    if crate::legacy::reports_shards(inventory.level) {
        survivors.shards.add_node(node);
    }
    visit_shards(image, &mut |id, hash| survivors.shards.add(node, id, hash))?;
    Ok(survivors.add(inventory)?)
}

/// Plans a recovery in bounded memory, with the [layouts of resealed blocks](super::resealed_layouts) if all survivors are
/// on this machine. `progress` receives the number of records read since its last call.
///
/// # Errors
/// As [`PlanError`].
pub fn propose_spilling(
    survivors: &mut Survivors,
    resealed: Option<&ResealedLayouts>,
    progress: &dyn Fn(usize),
) -> Result<Proposal, PlanError> {
    recovery::propose_spilling(survivors, resealed, bootstrap::ROOT, progress)
}

fn identity_of(dir: &impl Dir) -> Result<StoreIdentity, OfflineError> {
    identity::read(dir)?.ok_or(OfflineError::NoStore("the identity file is missing"))
}

fn is_applied(dir: &impl Dir, plan: &Plan) -> Result<bool, OfflineError> {
    Ok(identity_of(dir)?
        .member
        .is_some_and(|(cluster, _)| cluster == plan.cluster))
}

fn stored_plan(dir: &impl Dir) -> Result<Option<Plan>, OfflineError> {
    let file = match dir.open(
        RECOVERY_PLAN,
        OpenMode {
            create: false,
            direct: false,
        },
    ) {
        Err(DiskError::NotFound(_)) => return Ok(None),
        opened => opened?,
    };
    // A plan may exceed the limit of `checksummed_file::read`, and has a checksum of its own.
    let len = usize::try_from(file.len()?).unwrap_or(0);
    let mut bytes = vec![0; len.saturating_sub(checksummed_file::SUM_BYTES)];
    file.read_at(0, &mut bytes)?;
    Ok(Some(recovery::from_file("recovery plan", &bytes)?))
}

/// The plan of an interrupted recovery of these directories. `None` if step 1 was not completed: nothing has changed then.
///
/// # Errors
/// When a directory cannot be read.
pub fn interrupted<D: Dir>(dirs: &[Arc<D>]) -> Result<Option<Plan>, OfflineError> {
    let stored: Vec<_> = dirs
        .iter()
        .map(|dir| stored_plan(&**dir))
        .collect::<Result<_, _>>()?;
    let Some(plan) = stored.iter().flatten().next() else {
        return Ok(None);
    };
    for (dir, own) in dirs.iter().zip(&stored) {
        if own.as_ref() != Some(plan) && !is_applied(&**dir, plan)? {
            return Ok(None);
        }
    }
    Ok(Some(plan.clone()))
}

/// Applies a plan to those of its data directories that are on this machine, or resumes that.
/// `progress` receives the steps done and their total.
///
/// # Errors
/// When a disk fails; the call can be repeated.
pub fn apply<D: Dir>(
    dirs: &[Arc<D>],
    plan: &Plan,
    config: &StoreConfig,
    progress: &dyn Fn(u64, u64),
) -> Result<(), OfflineError> {
    const STEPS: u64 = 4;
    let bytes = recovery::to_file(plan);
    for dir in dirs {
        if !plan.stores.contains(&identity_of(&**dir)?.store) {
            return Err(OfflineError::NoStore("it is not part of this recovery"));
        }
        let reserve = Reserve::open(Arc::clone(dir), config.state.reserve)?;
        checksummed_file::with_reserve(&reserve, || {
            checksummed_file::write(&**dir, RECOVERY_PLAN, &bytes)
        })?;
    }
    for (index, dir) in (0..).zip(dirs) {
        let step = |done| progress(index * STEPS + done, dirs.len() as u64 * STEPS);
        if !is_applied(&**dir, plan)? {
            rebuild(dir, plan, config, &step)?;
        }
        identity::reinstate(&**dir)?;
        checksummed_file::remove(&**dir, RECOVERY_PLAN)?;
        step(STEPS);
    }
    Ok(())
}

fn rebuild<D: Dir>(
    dir: &Arc<D>,
    plan: &Plan,
    config: &StoreConfig,
    step: &dyn Fn(u64),
) -> Result<(), OfflineError> {
    let mut identity = identity_of(&**dir)?;
    let (_, node) = identity
        .member
        .ok_or(OfflineError::NoStore("it never joined"))?;
    let log =
        wal::recover(&**dir, &config.log)?.ok_or(OfflineError::NoStore("the log is missing"))?;
    let opened = StateDb::open(Arc::clone(dir), config.state, &log.report.extents)?;
    let db = &opened.db;
    // The plan was made from an image, which has reported any merge that fails.
    polyfs_raft::staging::finish_merges(db, &[].into())?;
    step(1);
    let save = |identity: StoreIdentity| {
        checksummed_file::with_reserve(db.reserve(), || identity::write(&**dir, &identity))
    };
    if db.view()?.get_node(RECOVERED)? != Some(plan.cluster.to_stored()) {
        rebuild_state(db, &log, plan, node)?;
    }
    step(2);
    // Kept groups have applied nothing new, and the others need no log.
    db.prepare_checkpoint()?.commit(|_| u64::MAX)?;
    step(3);
    identity.boot.0 = identity.boot.0.max(log.report.boot) + 1;
    save(identity)?;
    let mut stale: BTreeSet<GroupId> = log.report.groups.keys().copied().collect();
    stale.extend(plan.rebuilt.iter().map(|it| it.group));
    let held = records(&db.view()?)?;
    let mut log = log.start(&**dir, identity.boot.0)?;
    for group in stale.difference(&plan.kept) {
        log.index.push(Record::Destroy { group: *group })?;
    }
    for group in &plan.rebuilt {
        if let Some(record) = held.get(&group.group) {
            start_log(&mut log, group, record)?;
        }
    }
    while let Some(batch) = log.index.take_batch()? {
        let written = log.writer.write(&batch)?;
        log.index.written(batch, written);
    }
    identity.member = Some((plan.cluster, node));
    Ok(save(identity)?)
}

/// An empty log that starts after the replica's state, in the group's new term.
fn start_log<D: Dir>(
    log: &mut Log<D>,
    plan: &GroupPlan,
    record: &ReplicaRecord,
) -> Result<(), OfflineError> {
    let (group, (term, upto_index)) = (plan.group, last_applied(record));
    let bytes = record.replica.to_stored().into();
    log.index.push(Record::Create { group, bytes })?;
    let bytes = VoteRecord(Vote::new(plan.start.0, plan.voter.replica.0))
        .to_stored()
        .into();
    log.index.push(Record::Vote { group, bytes })?;
    let bytes = encode_id(log_id(term, upto_index));
    log.index.push(Record::Purge {
        group,
        upto_index,
        bytes,
    })?;
    Ok(())
}

fn rebuild_state<D: Dir>(
    db: &StateDb<D>,
    log: &Recovery<D>,
    plan: &Plan,
    node: NodeId,
) -> Result<(), OfflineError> {
    let master = MasterState::from_pieces(plan.master.clone());
    let master = master.ok_or_else(|| KvError::Corrupt("the plan has no master state".into()))?;
    let (durable, diverged) = (records(&db.view()?)?, set_aside(&db.view()?)?);
    for (group, record) in durable {
        let is_skipped = plan.kept.contains(&group)
            || diverged.iter().any(|(_, it)| it.replica == record.replica);
        // `build_voter` checks that the replay went as far as the plan expects.
        if !is_skipped && let Err(error) = replay(db, log, group, record) {
            tracing::warn!(%group, %error, "log replay stopped early");
        }
    }
    let (old, mut new) = (records(&db.view()?)?, Vec::new());
    for group in &plan.rebuilt {
        let mut record = if group.voter.node == node {
            build_voter(db, group, &old, &master)?
        } else if let Some(seat) = group.learners.iter().find(|seat| seat.node == node) {
            let before = old
                .get(&group.group)
                .ok_or(OfflineError::Changed(group.group))?;
            ReplicaRecord {
                replica: seat.replica,
                ..before.clone()
            }
        } else {
            continue;
        };
        let voters = vec![BTreeSet::from([group.voter.replica.0])];
        let members =
            Membership::new_with_defaults(voters, group.learners.iter().map(|seat| seat.replica.0));
        record.membership = StoredMembership::new(record.applied, members);
        new.push((group.group, record));
    }
    let mut batch = db.begin()?;
    for group in old.keys().filter(|group| !plan.kept.contains(group)) {
        batch.delete_group(*group)?;
    }
    for (group, record) in new {
        batch.set_group(group, last_applied(&record).1, &record.encode())?;
    }
    // A voter may now own the keys of a remnant.
    remnants::save(&mut batch, &[])?;
    batch.set_node(PEERS, &peers(&master).to_stored())?;
    batch.set_node(bootstrap::BOOTSTRAPPED, &[1])?;
    batch.set_node(RECOVERED, &plan.cluster.to_stored())?;
    Ok(batch.commit()?)
}

/// Writes the state of a group's new voter, and returns its record.
fn build_voter<D: Dir>(
    db: &StateDb<D>,
    plan: &GroupPlan,
    old: &BTreeMap<GroupId, ReplicaRecord>,
    master: &MasterState,
) -> Result<ReplicaRecord, OfflineError> {
    let own = unused_lineage(db, Lineage(0))?;
    let mut record = ReplicaRecord::blank(plan.voter.replica, own);
    record.applied = Some(log_id(plan.start.0, plan.start.1));
    let kept = remnants::list(&db.view()?)?;
    let (mut batch, mut inherited) = (db.begin()?, Vec::new());
    if let (Some((group, last)), Some(places)) = (plan.source, plan.places) {
        let replica = old.get(&group).filter(|it| last_applied(it) == last);
        let remnant = kept
            .iter()
            .find(|it| (it.group, it.applied) == (group, last) && it.region.places.covers(places));
        let source = replica.cloned().or_else(|| remnant.map(remnants::record));
        let source = source.ok_or(OfflineError::Changed(group))?;
        (record.lineage, record.share) = (source.lineage, source.share);
        if group != plan.group {
            // A remnant, or part of a wider replica: it shares the lineage, as after a split.
            let wider = BatchKv::new(batch.lineage(source.lineage)?, source.holding());
            inherited = wider.scan(&[0], &[Kind::Inode as u8], usize::MAX)?;
            record.share = Some(Share { places, own });
        }
    }
    let mut state = BatchKv::new(batch.lineage(record.lineage)?, record.holding());
    for (key, value) in &inherited {
        state.put(key, value)?;
    }
    for (key, value) in &plan.edits {
        match value {
            Some(value) => state.put(key, value)?,
            None => state.delete(key)?,
        }
    }
    if plan.group == GroupId::MASTER {
        machines::found_master(&mut state, master)?;
    }
    drop(state);
    batch.commit()?;
    Ok(record)
}

fn peers(master: &MasterState) -> Peers {
    let mut peers = Peers::default();
    let known = master
        .addresses()
        .filter(|(_, address)| !address.is_empty());
    peers
        .addresses
        .extend(known.map(|(node, address)| (node, address.to_owned())));
    for (id, group) in &master.groups {
        let placed = group.replicas.iter();
        peers
            .replicas
            .extend(placed.map(|(replica, it)| ((*id, *replica), it.node)));
    }
    peers
}
