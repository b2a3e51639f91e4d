//! A stopped node's store with its log replayed, opened without changing a byte of it.
//!
//! Unlike a starting node, it tolerates damage: it records what is wrong, and offers what can still be read.

use std::collections::BTreeMap;
use std::sync::Arc;

use polyfs_collections::CompactCollect as _;
use polyfs_net::replica::ReplicaRecord;
use polyfs_raft::identity::{self, IdentityError, StoreIdentity};
use polyfs_raft::kv::ViewKv;
use polyfs_raft::node_records::LEVEL_RECORD;
use polyfs_raft::staging::remnants;
use polyfs_raft::state::gone;
use polyfs_raft::state::{Gone, SetAside, Waiting, replay};
use polyfs_raft::store::{STATE_FILE, StoreConfig, lost_batch};
use polyfs_raft::{machines, retired};
use polyfs_recovery::{Inventory, ReplicaSummary};
use polyfs_region as region;
use polyfs_region::legacy::Rule;
use polyfs_region::offline::Extract;
use polyfs_schema::command::Descriptor;
use polyfs_schema::ids::{GroupId, ReplicaId};
use polyfs_schema::kv::{KvError, KvRead as _};
use polyfs_schema::level::{Level, Levels};
use polyfs_schema::node::Peers;
use polyfs_schema::records::key;
use polyfs_schema::recovery::RecordSink;
use polyfs_schema::rollback::Ledger;
use polyfs_schema::stored::Stored;
use polyfs_store::disk::{Dir, Disk, OpenMode};
use polyfs_store::extent_ref::ExtentRef;
use polyfs_store::overlay::OverlayDir;
use polyfs_store::state::{Opened, StateDb, StateView, StoreError, check_database};
use polyfs_store::wal::{self, Affected, LogError, Recovery, Verdict};

use super::OfflineError;
use crate::peers::PEERS;

/// Missing data files are padded up to about this file number.
const DATA_FILES_MAX: usize = 20_000;

/// A stopped node's data directory, opened without changing it.
pub struct Image<K: Disk> {
    /// `None` if the identity file is lost.
    pub(super) identity: Option<StoreIdentity>,
    pub(super) view: StateView<OverlayDir<K>>,
    /// Includes the remnants.
    pub(super) replicas: Vec<(ReplicaSummary, ReplicaRecord)>,
    /// The witness replicas. They have no state, but their positions show which other replicas lag.
    witnesses: Vec<ReplicaSummary>,
    /// Replicas whose history diverged from their group's.
    pub(super) set_aside: Vec<(ReplicaSummary, ReplicaRecord)>,
    /// Damage that may hide changes to any replica.
    pub(super) damage: Vec<String>,
    /// Damage that shows when a page is read.
    lacks_pages: bool,
    level: Level,
    waiting: Waiting,
}

pub(super) fn records<D: Dir>(
    view: &StateView<D>,
) -> Result<BTreeMap<GroupId, ReplicaRecord>, StoreError> {
    let decode = |(group, record)| Ok((group, ReplicaRecord::decode(&record)?));
    view.groups()?.into_iter().map(decode).collect()
}

pub(super) fn last_applied(record: &ReplicaRecord) -> (u64, u64) {
    record
        .applied
        .map_or((0, 0), |id| (id.committed_leader_id().term, id.index()))
}

fn summary_of(
    group: GroupId,
    record: &ReplicaRecord,
    region: Option<Descriptor>,
) -> ReplicaSummary {
    let voters = record.membership.membership().get_joint_config().iter();
    ReplicaSummary {
        group,
        replica: record.replica,
        region,
        last: last_applied(record),
        voters: voters
            .map(|ids| ids.iter().copied().map(ReplicaId).compact_collect())
            .collect(),
        split_pending: false,
        defect: None,
    }
}

/// The replicas that were set aside after a rollback.
pub(super) fn set_aside<D: Dir>(
    view: &StateView<D>,
) -> Result<Vec<(GroupId, ReplicaRecord)>, StoreError> {
    let all = SetAside::list(view)?.into_iter();
    Ok(all.map(|it| (it.group, it.record)).compact_collect())
}

impl<K: Disk> Image<K> {
    /// Opens a data directory. No node may be running on it.
    ///
    /// # Errors
    /// When it holds no store, a newer one, or one whose state database does not open.
    pub fn open(dir: &impl Dir<Disk = K>, config: &StoreConfig) -> Result<Self, OfflineError> {
        if !dir.list()?.iter().any(|name| name == STATE_FILE) {
            return Err(OfflineError::NoStore("state.redb is missing"));
        }
        identity::check_encryption(dir)?;
        let dir = Arc::new(OverlayDir::new(dir)?);
        let identity = match identity::read(&*dir) {
            Err(IdentityError::Damaged(_)) => None,
            read => read?,
        };
        let checked = check_database(&*dir, config.state.cache_bytes);
        let mut damage: Vec<String> = checked.err().iter().map(ToString::to_string).collect();
        let mut defects = BTreeMap::new();
        let log = open_log(&*dir, config, &mut damage, &mut defects)?;
        let extents = log.as_ref().map_or(&[][..], |log| &log.report.extents);
        let (opened, is_padded) = open_state(&dir, config, extents)?;
        defects.extend(polyfs_raft::staging::finish_merges(
            &opened.db,
            &BTreeMap::new(),
        )?);
        let before = opened.db.view()?;
        let level = match before.get_node(LEVEL_RECORD)? {
            Some(bytes) => Stored::from_stored(&bytes)?,
            None => Level::FIRST,
        };
        Levels::BUILD.with_older().check(level)?;
        let (durable, diverged) = (records(&before)?, set_aside(&before)?);
        if let Some(log) = &log
            && lost_batch(&*dir, &before, &log.report)?.is_some()
        {
            defects.extend(
                durable
                    .keys()
                    .map(|group| (*group, "the end of the log is lost".to_owned())),
            );
        }
        if let Some(bytes) = before.get_node(Ledger::NAME)? {
            for (group, id) in Ledger::decode(&bytes)?.held {
                if durable.get(&group).is_some_and(|it| it.replica == id) {
                    defects.insert(group, "its node was rolled back".to_owned());
                }
            }
        }
        drop(before);
        let is_live =
            |record: &ReplicaRecord| diverged.iter().all(|(_, it)| it.replica != record.replica);
        for (group, record) in durable.iter().filter(|(_, record)| is_live(record)) {
            if let Some(log) = &log
                && let Err(error) = replay(&opened.db, log, *group, record.clone())
            {
                defects.insert(*group, format!("its log is only partly readable: {error}"));
            }
        }
        let retired = retired::retired(&*dir).unwrap_or_else(|error| {
            damage.push(error.to_string());
            BTreeMap::new()
        });
        let outdated = identity::is_disowned(&*dir)?.then(|| "it is an outdated copy".to_owned());
        let mut image = Self {
            identity,
            view: opened.db.view()?,
            replicas: Vec::new(),
            witnesses: Vec::new(),
            set_aside: Vec::new(),
            damage,
            lacks_pages: is_padded || !opened.damaged.is_empty(),
            level,
            waiting: Waiting::default(),
        };
        for (group, record) in records(&image.view)? {
            if is_live(&record) && record.replica.is_witness() {
                image.witnesses.push(summary_of(group, &record, None));
            } else if is_live(&record)
                && let Some(mut summary) = image.summarize(group, &record)
            {
                let defect = defects
                    .get(&group)
                    .or(retired.get(&(group, record.replica)));
                summary.defect = defect.or(outdated.as_ref()).cloned();
                summary.split_pending = durable
                    .get(&group)
                    .is_none_or(|it| it.share != record.share);
                image.replicas.push((summary, record));
            }
        }
        for (group, record) in diverged {
            if let Some(summary) = image.summarize(group, &record) {
                image.set_aside.push((summary, record));
            }
        }
        image.add_remnants()?;
        Ok(image)
    }

    fn add_remnants(&mut self) -> Result<(), StoreError> {
        for remnant in remnants::list(&self.view)? {
            let record = remnants::record(&remnant);
            if let Some(summary) = self.summarize(remnant.group, &record) {
                self.replicas.push((summary, record));
            }
        }
        Ok(())
    }

    pub(super) fn state(&self, record: &ReplicaRecord) -> ViewKv<'_, OverlayDir<K>> {
        ViewKv::new(&self.view, record.holding(), &self.waiting)
    }

    /// `None` for a replica that is unreadable, or still waits for its first snapshot.
    fn summarize(&mut self, group: GroupId, record: &ReplicaRecord) -> Option<ReplicaSummary> {
        let state = self.state(record);
        if record.applied.is_none() || state.get(&key::descriptor()) == Ok(None) {
            return None;
        }
        let region = (group != GroupId::MASTER).then(|| region::descriptor(&state));
        let region = region
            .transpose()
            .map_err(|error| self.damage.push(format!("{group}: {error}")));
        Some(summary_of(group, record, region.ok()?))
    }

    /// What this node contributes to a recovery.
    ///
    /// # Errors
    /// When the store is too damaged for a node to run on.
    pub fn inventory(&self) -> Result<Inventory, OfflineError> {
        let mut inventory = self.outline()?;
        for (index, (_, extract)) in inventory.replicas.iter_mut().enumerate() {
            self.extract(index, &mut |key, value| {
                extract.0.push((key, value));
                Ok(())
            })?;
        }
        Ok(inventory)
    }

    /// Passes the extract of the replica at this index to `sink`.
    pub(super) fn extract(&self, index: usize, sink: &mut RecordSink<'_>) -> Result<(), KvError> {
        // The witness replicas come last.
        let Some((summary, record)) = self.replicas.get(index) else {
            return Ok(());
        };
        if summary.group == GroupId::MASTER {
            return Ok(());
        }
        let state = self.state(record);
        Extract::visit(&state, sink)?;
        match Rule::LostRanges.holds_at(self.level) {
            true => region::offline::visit_held_ranges(&state, sink),
            false => Ok(()),
        }
    }

    /// The inventory, with empty extracts.
    pub(super) fn outline(&self) -> Result<Inventory, OfflineError> {
        let damaged = |what: &str| OfflineError::Damaged(what.into());
        let identity = self
            .identity
            .ok_or_else(|| damaged("the identity file is lost"))?;
        let (cluster, node) = identity
            .member
            .ok_or(OfflineError::NoStore("it never joined"))?;
        if let Some(what) = self.damage.first() {
            return Err(damaged(what));
        }
        if self.lacks_pages {
            return Err(damaged("a data file or a page map is lost"));
        }
        let peers: Peers = match self.view.get_node(PEERS)? {
            Some(bytes) => Stored::from_stored(&bytes)?,
            None => Peers::default(),
        };
        let mut ids: Vec<_> = peers.replicas.into_keys().collect();
        ids.extend(gone::decode(self.view.get_node(Gone::NAME)?)?.replicas);
        for (group, record) in records(&self.view)? {
            let members = record
                .membership
                .membership()
                .nodes()
                .map(|(id, ())| ReplicaId(*id));
            ids.extend(members.chain([record.replica]).map(|id| (group, id)));
        }
        let (groups, members): (Vec<_>, Vec<_>) = ids.into_iter().unzip();
        let (mut replicas, mut master) = (Vec::new(), Vec::new());
        for (summary, record) in &self.replicas {
            let state = self.state(record);
            if summary.group == GroupId::MASTER {
                master = machines::master_state(&state)?.pieces().collect();
            }
            replicas.push((summary.clone(), Extract::default()));
        }
        let witnesses = self.witnesses.iter().cloned();
        replicas.extend(witnesses.map(|it| (it, Extract::default())));
        Ok(Inventory {
            cluster,
            node,
            store: identity.store,
            boot: identity.boot,
            level: self.level,
            addresses: peers.addresses,
            highest: (
                groups.into_iter().max().unwrap_or_default(),
                members.into_iter().max().unwrap_or_default(),
            ),
            replicas,
            master,
        })
    }
}

fn open_log<D: Dir>(
    dir: &D,
    config: &StoreConfig,
    damage: &mut Vec<String>,
    defects: &mut BTreeMap<GroupId, String>,
) -> Result<Option<Recovery<D>>, OfflineError> {
    for (name, bytes) in wal::truncated_segments(dir).unwrap_or_default() {
        let mode = OpenMode {
            create: false,
            direct: false,
        };
        dir.open(&name, mode)?.allocate(0, bytes)?;
        damage.push(format!("{name} is truncated"));
    }
    let log = match wal::recover(dir, &config.log) {
        Err(newer @ LogError::Newer { .. }) => return Err(newer.into()),
        read => read.unwrap_or(None).filter(|log| log.report.boot > 0),
    };
    match log.as_ref().map(|log| &log.report.verdict) {
        None => damage.push("the log is missing or unreadable".into()),
        Some(Verdict::Corrupt { sequence, affected }) => {
            let what = format!("the log is damaged at batch {sequence}");
            match affected {
                Affected::All => damage.push(what),
                Affected::Groups(groups) => {
                    defects.extend(groups.iter().map(|group| (*group, what.clone())))
                }
            }
        }
        Some(_) => {}
    }
    Ok(log)
}

/// Also returns whether missing or truncated data files were padded with zeros, which fail their checksums.
fn open_state<K: Disk>(
    dir: &Arc<OverlayDir<K>>,
    config: &StoreConfig,
    extents: &[ExtentRef],
) -> Result<(Opened<OverlayDir<K>>, bool), StoreError> {
    let open = || StateDb::open(Arc::clone(dir), config.state, extents);
    let (mut opened, mut files) = (open(), 0);
    while matches!(opened, Err(StoreError::DataShort)) && files < DATA_FILES_MAX {
        files = 4 * files + 1;
        for number in 0..files {
            let file = dir.open(
                &format!("data-{number:04}"),
                OpenMode {
                    create: true,
                    direct: false,
                },
            )?;
            file.allocate(0, config.state.data.file_bytes)?;
        }
        opened = open();
    }
    Ok((opened?, files > 0))
}
