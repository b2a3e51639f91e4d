//! The master's replicated table of volumes, and the rules of their life cycle.
//!
//! ```text
//!  Creating ──▶ Ready ◀──▶ Removed ──▶ Purging ──▶ forgotten
//! ```

use alloc::collections::BTreeMap;
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;
use core::time::Duration;

use polyfs_collections::{CompactCollect as _, SortedMap};
use polyfs_schema::clone::{CloneRecord, CopyProgress, ImportSeal};
use polyfs_schema::ids::VolumeId;
use polyfs_schema::messages::{Action, Name};
use polyfs_schema::pool::{POOLS_MAX, Policy, PoolPhase, PoolRecord};
use polyfs_schema::schedule::Schedule;
use polyfs_schema::time::Timestamp;
use polyfs_schema::volume::backup::{BackupEntry, BackupInfo};
use polyfs_schema::volume::check_name;
use polyfs_schema::volume::claim::Claim;
use polyfs_schema::volume::declaration::{Declaration, opens_snapshot_dir};
use polyfs_schema::volume::space::SnapshotLimit;
use polyfs_schema::volume::{
    Phase, VolumeChange, VolumeEntry, VolumeError, VolumeRecord, VolumeSettings,
};
use polyfs_schema::writer::WriterEpoch;

use super::backups::BackupTable;
use crate::entry::Reply;

/// The name of [`VolumeId::DEFAULT`].
pub const DEFAULT_NAME: &str = "default";
/// How long a removed volume can be restored.
pub const RETENTION: Duration = Duration::from_secs(24 * 60 * 60);
/// The most volumes that are not removed. Their list must fit in one frame.
pub const VOLUMES_MAX: usize = 4096;
/// The same with removed ones. A table with a few numbers for each must fit in one frame.
const RECORDS_MAX: usize = 4 * VOLUMES_MAX;

/// The name under which a restore keeps the volume that it replaces.
#[must_use]
pub fn replaced_name(name: &str, id: VolumeId) -> String {
    format!("{name:.200}.before-restore-{}", id.0)
}

/// The same for a copy into a pool.
#[must_use]
pub fn original_name(name: &str, id: VolumeId) -> String {
    format!("{name:.200}.before-copy-{}", id.0)
}

/// Whether a volume still has the name that it got when a restore or a copy replaced it.
#[must_use]
pub fn is_replaced(name: &str, id: VolumeId) -> bool {
    let suffixes = [replaced_name("", id), original_name("", id)];
    suffixes.iter().any(|it| name.ends_with(it))
}

/// The result of an accepted entry.
pub(crate) struct Outcome {
    pub(crate) id: VolumeId,
    pub(crate) record: VolumeRecord,
    /// For `polyfs events`; `None` if there is nothing to report.
    pub(crate) event: Option<Action>,
}

/// All volumes that have not been purged completely.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Catalog {
    records: SortedMap<VolumeId, VolumeRecord>,
    /// Only those that differ from the default.
    settings: SortedMap<VolumeId, VolumeSettings>,
    clones: BTreeMap<VolumeId, CloneRecord>,
    /// The progress of unfinished clones.
    pub(crate) copies: SortedMap<VolumeId, CopyProgress>,
    schedules: BTreeMap<VolumeId, Schedule>,
    erasure: Option<BTreeMap<VolumeId, Duration>>,
    /// An epoch outlasts the setting, so that a fenced mount stays fenced.
    writer_epochs: SortedMap<VolumeId, WriterEpoch>,
    pub(crate) claims: SortedMap<VolumeId, Claim>,
    pub(crate) declarations: SortedMap<VolumeId, Declaration>,
    /// When the last mount of each volume ended.
    pub(crate) last_uses: BTreeMap<VolumeId, Timestamp>,
    pub(crate) backups: BackupTable,
    pub(crate) snapshot_limits: SortedMap<VolumeId, SnapshotLimit>,
    pub(crate) pools: BTreeMap<VolumeId, PoolRecord>,
}

impl Default for Catalog {
    fn default() -> Self {
        Self {
            records: [(VolumeId::DEFAULT, VolumeRecord::plain(DEFAULT_NAME.into()))].into(),
            settings: SortedMap::new(),
            clones: BTreeMap::new(),
            copies: SortedMap::new(),
            schedules: BTreeMap::new(),
            erasure: None,
            writer_epochs: SortedMap::new(),
            claims: SortedMap::new(),
            declarations: SortedMap::new(),
            last_uses: BTreeMap::new(),
            backups: BackupTable::default(),
            snapshot_limits: SortedMap::new(),
            pools: BTreeMap::new(),
        }
    }
}

impl Catalog {
    /// One volume.
    #[must_use]
    pub fn get(&self, id: VolumeId) -> Option<&VolumeRecord> {
        self.records.get(&id)
    }

    /// All volumes, oldest first.
    pub fn iter(&self) -> impl Iterator<Item = (VolumeId, &VolumeRecord)> {
        self.records.iter().map(|(id, record)| (*id, record))
    }

    /// The records to store. That of `default` is implied until it changes.
    pub(crate) fn stored(&self) -> impl Iterator<Item = (VolumeId, &VolumeRecord)> {
        self.iter()
            .filter(|(id, record)| *id != VolumeId::DEFAULT || record.revision > 0)
    }

    /// Replaces a volume's record, outside the log: for restoring and recovery.
    pub fn insert(&mut self, id: VolumeId, record: VolumeRecord) {
        // The first volume is no longer implied once a restore has replaced it.
        if record.name == DEFAULT_NAME
            && self
                .get(VolumeId::DEFAULT)
                .is_some_and(|it| it.revision == 0)
        {
            self.records.remove(&VolumeId::DEFAULT);
        }
        self.records.insert(id, record);
    }

    /// The policy that was set on a volume; `None` if its data is in the shared regions.
    #[must_use]
    pub fn policy(&self, id: VolumeId) -> Option<&Policy> {
        self.pools.get(&id).map(|pool| &pool.policy)
    }

    /// The policies of all volumes that have one, in any phase.
    pub fn policies(&self) -> impl Iterator<Item = (VolumeId, &Policy)> {
        let all = self.pools.iter().map(|(id, pool)| (*id, &pool.policy));
        all.filter(|(id, _)| self.records.contains_key(id))
    }

    /// All pools, including those of purged volumes that clones read from.
    #[must_use]
    pub const fn pools(&self) -> &BTreeMap<VolumeId, PoolRecord> {
        &self.pools
    }

    /// Replaces a pool's record, outside the log: for restoring and recovery.
    pub fn insert_pool(&mut self, id: VolumeId, pool: PoolRecord) {
        self.pools.insert(id, pool);
    }

    pub(crate) fn set_policy(&mut self, id: VolumeId, policy: Policy) {
        if let Some(pool) = self.pools.get_mut(&id) {
            pool.policy = policy;
        }
    }

    /// The volumes that began as clones.
    #[must_use]
    pub const fn clones(&self) -> &BTreeMap<VolumeId, CloneRecord> {
        &self.clones
    }

    pub(crate) fn insert_clone(&mut self, id: VolumeId, record: CloneRecord) {
        self.clones.insert(id, record);
    }

    /// Where the copy of a clone resumes, unless at its start.
    #[must_use]
    pub fn copy_progress(&self, id: VolumeId) -> Option<&CopyProgress> {
        self.copies.get(&id)
    }

    /// Makes every unfinished copy start again.
    pub fn forget_copy_progress(&mut self) {
        self.copies.clear();
    }

    /// The clones whose trees the master has to copy.
    pub fn copying(&self) -> impl Iterator<Item = (VolumeId, CloneRecord)> {
        let all = self.clones.iter().map(|(id, clone)| (*id, *clone));
        all.filter(|(id, clone)| {
            !clone.is_copied && self.get(*id).is_some_and(|it| it.phase == Phase::Creating)
        })
    }

    /// The record that closes all other volumes to imports. `last` is the highest ID issued.
    #[must_use]
    pub fn closed_imports(&self, last: VolumeId) -> ImportSeal {
        ImportSeal {
            last,
            open: self.copying().map(|(id, _)| id).compact_collect(),
        }
    }

    /// The schedules of snapshots that are not empty.
    #[must_use]
    pub const fn schedules(&self) -> &BTreeMap<VolumeId, Schedule> {
        &self.schedules
    }

    /// Returns the previous schedule.
    pub(crate) fn set_schedule(&mut self, id: VolumeId, schedule: Schedule) -> Schedule {
        let previous = match schedule.0.is_empty() {
            true => self.schedules.remove(&id),
            false => self.schedules.insert(id, schedule),
        };
        previous.unwrap_or_default()
    }

    /// The age at which each volume's chunks are sealed. `None` if no volume has ever had one, so that no block exists.
    #[must_use]
    pub const fn erasure_policies(&self) -> Option<&BTreeMap<VolumeId, Duration>> {
        self.erasure.as_ref()
    }

    /// Also records that blocks may exist.
    pub fn add_erasure_policies(&mut self, policies: BTreeMap<VolumeId, Duration>) {
        self.erasure.get_or_insert_default().extend(policies);
    }

    pub(crate) fn erasure_after(&self, id: VolumeId) -> Option<Duration> {
        self.erasure.as_ref()?.get(&id).copied()
    }

    pub(crate) fn set_erasure_after(&mut self, id: VolumeId, after: Option<Duration>) {
        if let Some(after) = after {
            self.add_erasure_policies([(id, after)].into());
        } else if let Some(all) = &mut self.erasure {
            all.remove(&id);
        }
    }

    /// Whether any volume limits the space of its snapshots.
    #[must_use]
    pub fn has_snapshot_limits(&self) -> bool {
        !self.snapshot_limits.is_empty()
    }

    pub(crate) fn snapshot_limit(&self, id: VolumeId) -> Option<u64> {
        self.snapshot_limits.get(&id).map(|it| it.bytes)
    }

    pub(crate) fn set_snapshot_limit(&mut self, id: VolumeId, bytes: Option<u64>) {
        let trimmed = None;
        match bytes {
            Some(bytes) => self
                .snapshot_limits
                .insert(id, SnapshotLimit { bytes, trimmed }),
            None => self.snapshot_limits.remove(&id),
        };
    }

    pub(crate) const fn writer_epochs(&self) -> &SortedMap<VolumeId, WriterEpoch> {
        &self.writer_epochs
    }

    pub(crate) fn set_writer_epoch(&mut self, id: VolumeId, epoch: WriterEpoch) {
        self.writer_epochs.insert(id, epoch);
    }

    pub(crate) fn record_backup(&mut self, entry: BackupEntry) -> Reply {
        match self.get(entry.key.volume) {
            Some(_) => self.backups.apply(entry),
            None => Reply::NotFound,
        }
    }

    /// The last backups of the volumes that are not removed, with their ages at `now`.
    #[must_use]
    pub fn last_backups(&self, now: Timestamp) -> Vec<BackupInfo> {
        self.backups.list(&self.records, now)
    }

    /// When the last mount of each volume ended, if one has.
    #[must_use]
    pub const fn last_uses(&self) -> &BTreeMap<VolumeId, Timestamp> {
        &self.last_uses
    }

    /// A volume's settings.
    #[must_use]
    pub fn settings(&self, id: VolumeId) -> VolumeSettings {
        self.settings.get(&id).copied().unwrap_or_default()
    }

    /// Restricts each `.snapshots` to root, unless its volume's declaration opens it.
    pub(crate) fn close_snapshot_dirs(&mut self) {
        for (id, settings) in self.settings.iter_mut() {
            let (closed, declared) = (
                settings.with_snapshot_dir_closed(),
                self.declarations.get(id),
            );
            if closed != *settings && !declared.is_some_and(|it| opens_snapshot_dir(&it.options)) {
                *settings = closed;
                // A command that has read the old settings must not write them back.
                if let Some(record) = self
                    .records
                    .get_mut(id)
                    .filter(|it| it.phase == Phase::Ready)
                {
                    record.revision += 1;
                }
            }
        }
    }

    pub(crate) fn stored_settings(&self) -> impl Iterator<Item = (VolumeId, VolumeSettings)> {
        self.settings.iter().map(|(id, settings)| (*id, *settings))
    }

    /// Replaces a volume's settings. Outside the log, only the bootstrap may do so.
    pub fn configure(&mut self, id: VolumeId, settings: VolumeSettings) {
        match settings == VolumeSettings::default() {
            true => self.settings.remove(&id),
            false => self.settings.insert(id, settings),
        };
    }

    /// Fails unless one more volume may hold a name.
    pub(crate) fn check_live_limit(&self) -> Result<(), VolumeError> {
        let live = self.records.values().filter(|it| it.phase.is_live());
        match live.count() < VOLUMES_MAX {
            true => Ok(()),
            false => Err(VolumeError::TooManyLive),
        }
    }

    /// Returns the previous claim.
    pub(crate) fn set_claim(&mut self, id: VolumeId, claim: Option<Claim>) -> Option<Claim> {
        match claim {
            Some(claim) => self.claims.insert(id, claim),
            None => self.claims.remove(&id),
        }
    }

    /// The volume that holds a name.
    pub fn named(&self, name: &str) -> Option<(VolumeId, &VolumeRecord)> {
        self.iter()
            .find(|(_, record)| record.name == name && record.phase.is_live())
    }

    /// Applies an entry. `last` is the highest ID issued. A repeated entry succeeds and changes nothing.
    pub(crate) fn apply(
        &mut self,
        entry: VolumeEntry,
        now: Timestamp,
        last: &mut VolumeId,
        is_mounted: bool,
    ) -> Result<Outcome, VolumeError> {
        let new = |name, quota, root| VolumeRecord {
            name,
            phase: Phase::Creating,
            quota,
            root,
            created: Some(now),
            revision: 1,
            is_superseded: false,
        };
        let outcome = match entry {
            VolumeEntry::Create { name, quota, root } => self.create(
                new(name, quota, root),
                VolumeSettings::default(),
                None,
                last,
            ),
            VolumeEntry::CreateWith {
                name,
                quota,
                root,
                settings,
            } => self.create(new(name, quota, root), settings, None, last),
            VolumeEntry::CreateWithPolicy {
                name,
                quota,
                root,
                settings,
                policy,
            } => self.create(new(name, quota, root), settings, Some(policy), last),
            VolumeEntry::Change {
                id,
                revision,
                change,
            } => self.change(id, revision, &change, now, is_mounted),
        }?;
        if outcome.record.phase.is_live() {
            for other in self
                .records
                .values_mut()
                .filter(|it| it.name == outcome.record.name && !it.phase.is_live())
            {
                other.is_superseded = true;
            }
        }
        Ok(outcome)
    }

    fn create(
        &mut self,
        new: VolumeRecord,
        settings: VolumeSettings,
        policy: Option<Policy>,
        last: &mut VolumeId,
    ) -> Result<Outcome, VolumeError> {
        check_name(&new.name)?;
        let outcome = |id, record| Outcome {
            id,
            record,
            event: None,
        };
        let repeated = self
            .iter()
            .find(|(_, old)| old.root == new.root && old.name == new.name);
        if let Some((id, old)) = repeated.or_else(|| self.named(&new.name)) {
            return Ok(outcome(id, old.clone()));
        }
        self.check_live_limit()?;
        let id = last
            .next(policy.is_some())
            .filter(|_| self.records.len() < RECORDS_MAX);
        let id = id.ok_or(VolumeError::TooMany)?;
        if let Some(policy) = policy {
            if self.pools.len() >= POOLS_MAX {
                return Err(VolumeError::TooManyPools);
            }
            let phase = PoolPhase::New;
            self.pools.insert(id, PoolRecord { policy, phase });
        }
        *last = id;
        self.records.insert(id, new.clone());
        self.configure(id, settings);
        Ok(outcome(id, new))
    }

    /// The revision stays, so that an agent never makes an operator's restore or copy fail.
    fn declare(
        &mut self,
        id: VolumeId,
        record: VolumeRecord,
        new: &Declaration,
        now: Timestamp,
    ) -> Outcome {
        let stored = self.declarations.get(&id);
        if stored.is_none_or(|stored| new.replaces(stored, now)) {
            self.declarations.insert(id, new.clone());
        }
        let event = None;
        Outcome { id, record, event }
    }

    fn change(
        &mut self,
        id: VolumeId,
        revision: u64,
        change: &VolumeChange,
        now: Timestamp,
        is_mounted: bool,
    ) -> Result<Outcome, VolumeError> {
        let old = self
            .get(id)
            .ok_or_else(|| VolumeError::NotFound(format!("with ID {}", id.0)))?;
        let mut record = transition(old, change, now)?;
        if let VolumeChange::Declare(new) = change {
            return Ok(self.declare(id, record, new, now));
        }
        let (name, forgets) = (record.name.clone(), *change == VolumeChange::Forget);
        let mut settings = self.settings(id);
        if let VolumeChange::Configure(new) = change {
            settings = *new;
        } else if forgets {
            settings = VolumeSettings::default();
        }
        let reschedules = matches!(change, VolumeChange::Schedule(new) if *new != self.schedules.get(&id).cloned().unwrap_or_default());
        let erasure_after = if let VolumeChange::ErasureAfter(new) = change {
            *new
        } else {
            self.erasure_after(id).filter(|_| !forgets)
        };
        if record == *old
            && settings == self.settings(id)
            && erasure_after == self.erasure_after(id)
            && !forgets
            && !matches!(change, VolumeChange::Claim(new) if new.as_ref() != self.claims.get(&id))
            && !reschedules
            && !matches!(change, VolumeChange::SetPolicy(new) if Some(new) != self.policy(id))
            && !matches!(change, VolumeChange::SnapshotLimit(new) if *new != self.snapshot_limit(id))
        {
            return Ok(Outcome {
                id,
                record,
                event: None,
            });
        }
        if revision != old.revision {
            return Err(VolumeError::Conflict(name));
        }
        if record.phase.is_live() {
            if self.named(&name).is_some_and(|(holder, _)| holder != id) {
                return Err(VolumeError::NameTaken(name));
            }
        } else if name == DEFAULT_NAME {
            return Err(VolumeError::IsDefault);
        } else if is_mounted {
            // Hosts are not replicated: the master that responds adds them.
            return Err(VolumeError::Mounted {
                name,
                hosts: Vec::new(),
            });
        }
        record.revision += 1;
        self.set_erasure_after(id, erasure_after);
        self.configure(id, settings);
        if forgets {
            self.claims.remove(&id);
            self.declarations.remove(&id);
            self.last_uses.remove(&id);
            self.clones.remove(&id);
            self.copies.remove(&id);
            self.writer_epochs.remove(&id);
            self.backups.forget_volume(id);
            self.schedules.remove(&id);
            self.snapshot_limits.remove(&id);
        } else if let VolumeChange::SnapshotLimit(new) = change {
            self.set_snapshot_limit(id, *new);
        } else if let VolumeChange::SetPolicy(new) = change {
            self.set_policy(id, new.clone());
        } else if let VolumeChange::Claim(new) = change {
            self.set_claim(id, new.clone());
        } else if let VolumeChange::Schedule(new) = change {
            self.set_schedule(id, new.clone());
        }
        match forgets {
            true => self.records.remove(&id),
            false => self.records.insert(id, record.clone()),
        };
        let event = Some(action(change, &record));
        Ok(Outcome { id, record, event })
    }
}

/// The event of a change that has resulted in `record`.
fn action(change: &VolumeChange, record: &VolumeRecord) -> Action {
    let volume = Name(record.name.clone());
    match change {
        VolumeChange::Activate => Action::VolumeCreated { volume },
        VolumeChange::SetQuota(_) => Action::QuotaChanged { volume },
        VolumeChange::Configure(_) | VolumeChange::Claim(_) | VolumeChange::Declare(_) => {
            Action::VolumeConfigured { volume }
        }
        VolumeChange::Schedule(_) => Action::ScheduleChanged { volume },
        VolumeChange::ErasureAfter(_) => Action::ErasurePolicyChanged { volume },
        VolumeChange::SnapshotLimit(_) => Action::SnapshotLimitChanged { volume },
        VolumeChange::SetPolicy(_) => Action::PolicyChanged { volume },
        VolumeChange::Remove if record.phase != Phase::Purging => Action::VolumeRemoved { volume },
        VolumeChange::Remove | VolumeChange::Purge => Action::VolumePurging { volume },
        VolumeChange::Restore(_) => Action::VolumeRestored { volume },
        VolumeChange::Forget => Action::VolumePurged { volume },
    }
}

/// The record after a change.
fn transition(
    old: &VolumeRecord,
    change: &VolumeChange,
    now: Timestamp,
) -> Result<VolumeRecord, VolumeError> {
    let mut new = old.clone();
    let phase = match (change, old.phase) {
        (VolumeChange::Activate, Phase::Creating | Phase::Ready) => Phase::Ready,
        (VolumeChange::SetQuota(quota), Phase::Creating | Phase::Ready) => {
            new.quota = *quota;
            old.phase
        }
        (VolumeChange::Configure(_), Phase::Creating | Phase::Ready) => old.phase,
        (VolumeChange::Declare(new), Phase::Creating | Phase::Ready) if new.is_valid() => old.phase,
        (VolumeChange::Claim(new), Phase::Creating | Phase::Ready)
            if new.as_ref().is_none_or(Claim::is_valid) =>
        {
            old.phase
        }
        (VolumeChange::Schedule(new), Phase::Creating | Phase::Ready) if new.check().is_ok() => {
            old.phase
        }
        (
            VolumeChange::ErasureAfter(_)
            | VolumeChange::SnapshotLimit(_)
            | VolumeChange::SetPolicy(_),
            Phase::Creating | Phase::Ready,
        ) => old.phase,
        (VolumeChange::Remove, Phase::Ready) => Phase::Removed {
            purge_at: now + RETENTION,
        },
        (VolumeChange::Remove, Phase::Removed { .. }) => old.phase,
        // A volume that was never ready has nothing to restore.
        (VolumeChange::Remove | VolumeChange::Purge, _) => Phase::Purging,
        (VolumeChange::Restore(name), Phase::Removed { .. } | Phase::Ready) => {
            check_name(name)?;
            new.name.clone_from(name);
            new.is_superseded = false;
            Phase::Ready
        }
        (VolumeChange::Restore(_), Phase::Purging) => return Err(VolumeError::Purging(new.name)),
        (VolumeChange::Forget, Phase::Purging) => old.phase,
        _ => return Err(VolumeError::Conflict(new.name)),
    };
    Ok(VolumeRecord { phase, ..new })
}

#[cfg(test)]
mod tests {
    use polyfs_schema::place::Salt;
    use polyfs_schema::volume::{Setting, VolumeOptions};

    use super::*;
    use VolumeChange::{Activate, Forget, Purge, Remove, Restore};

    #[derive(Default)]
    struct Master {
        catalog: Catalog,
        last: VolumeId,
        is_mounted: bool,
    }

    impl Master {
        fn apply(&mut self, entry: VolumeEntry) -> Result<Outcome, VolumeError> {
            self.last = self.last.max(VolumeId::DEFAULT);
            self.catalog
                .apply(entry, Timestamp::default(), &mut self.last, self.is_mounted)
        }

        fn create(&mut self, salt: u64) -> VolumeId {
            let options = VolumeOptions::default();
            let (name, quota, root) = ("db".into(), options.quota(), options.root(Salt(salt)));
            self.apply(VolumeEntry::Create { name, quota, root })
                .unwrap()
                .id
        }

        /// Sends every change twice.
        fn change(
            &mut self,
            id: VolumeId,
            revision: u64,
            change: VolumeChange,
        ) -> Result<&'static str, VolumeError> {
            let entry = VolumeEntry::Change {
                id,
                revision,
                change,
            };
            let first = self.apply(entry.clone())?.record;
            if self.catalog.get(id).is_some() {
                assert_eq!(self.apply(entry).unwrap().record, first);
            }
            Ok(first.phase.word())
        }
    }

    #[test]
    fn settings_survive_delayed_duplicates_and_end_with_the_volume() {
        let (mut master, off) = (Master::default(), VolumeSettings::default());
        let on = off.with(Setting::DeferredMetadata, true);
        let VolumeRecord {
            name, quota, root, ..
        } = VolumeRecord::plain("a".into());
        let create = VolumeEntry::CreateWith {
            name,
            quota,
            root,
            settings: on,
        };
        let id = master.apply(create.clone()).unwrap().id;
        assert_eq!(master.catalog.settings(id), on);
        let at = |revision, change| VolumeEntry::Change {
            id,
            revision,
            change,
        };
        master.apply(at(1, VolumeChange::Configure(off))).unwrap();
        master.apply(create).unwrap();
        assert!(master.apply(at(1, VolumeChange::Configure(on))).is_err());
        assert_eq!(master.catalog.settings(id), off);
        for (revision, change) in (2..).zip([VolumeChange::Configure(on), Purge, Forget]) {
            master.apply(at(revision, change)).unwrap();
        }
        assert_eq!(master.catalog, Catalog::default());
    }

    #[test]
    fn a_removed_volume_frees_its_name_and_can_be_restored_until_purged() {
        let mut master = Master::default();
        assert_eq!(master.catalog.stored().count(), 0);
        let old = master.create(1);
        assert_eq!(master.create(2), old);
        assert_eq!(master.change(old, 1, Activate), Ok("ready"));
        assert_eq!(master.change(old, 2, Remove), Ok("removed"));
        assert_eq!(master.create(1), old, "a late duplicate creates nothing");
        assert!(!master.catalog.get(old).unwrap().is_superseded);
        assert_ne!(master.create(3), old);
        assert!(master.catalog.get(old).unwrap().is_superseded);
        assert_eq!(
            master.change(old, 3, Restore("db".into())),
            Err(VolumeError::NameTaken("db".into()))
        );
        assert_eq!(master.change(old, 3, Restore("old".into())), Ok("ready"));
        assert!(master.change(old, 4, Forget).is_err());
        assert_eq!(master.change(old, 4, Purge), Ok("purging"));
        assert_eq!(
            master.change(old, 5, Restore("old".into())),
            Err(VolumeError::Purging("old".into()))
        );
        master.change(old, 5, Forget).unwrap();
        assert_eq!(master.catalog.get(old), None);
    }

    #[test]
    fn a_delayed_purge_does_not_undo_a_restore() {
        let mut master = Master::default();
        let id = master.create(1);
        for (revision, change) in (1..).zip([Activate, Remove, Restore("db".into())]) {
            master.change(id, revision, change).unwrap();
        }
        assert_eq!(
            master.change(id, 3, Purge),
            Err(VolumeError::Conflict("db".into()))
        );
    }

    #[test]
    fn default_and_mounted_volumes_cannot_be_removed() {
        let mut master = Master::default();
        let id = master.create(1);
        master.change(id, 1, Activate).unwrap();
        master.is_mounted = true;
        for change in [Remove, Purge] {
            assert_eq!(
                master.change(VolumeId::DEFAULT, 0, change.clone()),
                Err(VolumeError::IsDefault)
            );
            assert!(matches!(
                master.change(id, 2, change),
                Err(VolumeError::Mounted { .. })
            ));
        }
    }
}
