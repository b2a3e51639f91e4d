//! Removes expired backups, and deletes unused packs in two phases.
//!
//! One run *retires* the packs that no backup needs, and a run after the grace period deletes them. Until then, a restore of
//! an expired backup can finish. A backup that is being made is protected by its journals, and in the end by the protocol
//! in `create::commit`, which depends on no clock.

use std::time::Duration;

use polyfs_collections::{SortedMap, SortedSet};
use polyfs_mirror::Entry;
use polyfs_schema::time::Timestamp;
use polyfs_threads::parallel;

use crate::error::{Error, Result, unless_damaged};
use crate::format::{Pack, PackId, PackList, Summary};
use crate::pins;
use crate::repository::{ManifestName, Repository, dir};
use crate::retention::{Retention, Sieve};
use crate::store::{STAGING_DIR, THREADS};

/// A shorter grace period does not apply to the files of a backup that may still be running.
const ABANDONED_AFTER_MIN: Duration = Duration::from_secs(3600);

/// What [`prune`] removes. By default it keeps every backup.
#[derive(Clone, Debug, Default)]
pub struct PruneOptions {
    /// Backups that this does not keep are removed.
    pub retention: Option<Retention>,
    /// The volumes to which `retention` applies; if empty, all.
    pub volumes: Vec<String>,
    /// The IDs of backups to remove in any case. A pinned one is an error.
    pub remove: Vec<String>,
    /// How long retired packs stay.
    pub grace: Duration,
    /// Change nothing.
    pub dry_run: bool,
}

/// The result of [`prune`].
#[derive(Clone, Debug, Default)]
pub struct Pruned {
    /// The number of backups that remain.
    pub kept: usize,
    /// The removed backups, apart from those whose manifests were damaged.
    pub removed: Vec<Summary>,
    /// The size of the packs that a later run deletes.
    pub retired_bytes: u64,
    /// The size of the packs that this run deleted.
    pub deleted_bytes: u64,
    /// The size of the packs that this run deleted, but that a versioned bucket keeps. They are not in `deleted_bytes`.
    pub noncurrent_bytes: u64,
}

/// A list of packs with its path. The list is `None` if it is damaged.
type ListFile = (String, Entry, Option<PackList>);

struct Pruner<'a> {
    repository: &'a Repository,
    options: &'a PruneOptions,
    now: Timestamp,
    /// The packs that are in use.
    live: SortedSet<PackId>,
    /// The packs of the files in `obsolete` and `expired`.
    released: SortedSet<PackId>,
    /// The files to remove once their packs are retired.
    obsolete: Vec<String>,
    /// The same for manifests.
    expired: Vec<ManifestName>,
    /// The manifests that have been read.
    seen: SortedSet<ManifestName>,
    result: Pruned,
}

/// Prunes a repository at the time `now`. Any other command may run meanwhile, also another prune.
pub fn prune(repository: &Repository, options: &PruneOptions, now: Timestamp) -> Result<Pruned> {
    let pruner = Pruner {
        repository,
        options,
        now,
        live: SortedSet::new(),
        released: SortedSet::new(),
        obsolete: Vec::new(),
        expired: Vec::new(),
        seen: SortedSet::new(),
        result: Pruned::default(),
    };
    pruner.run()
}

impl Pruner<'_> {
    /// The order of the reads matters: each kind of file is written before, and removed after, the kind that follows it.
    fn run(mut self) -> Result<Pruned> {
        let repository = self.repository;
        let exclusions = self.lists(dir::EXCLUDED)?;
        let mut sizes = repository.pack_sizes()?;
        let extras = repository.files(dir::EXTRAS)?;
        self.survey_journals()?;
        self.survey_pins()?;
        self.survey_manifests(&sizes)?;
        let retired = self.lists(dir::RETIRED)?;
        let (mut waiting, mut due, mut spent) = (SortedSet::new(), SortedSet::new(), Vec::new());
        for (path, _, list) in retired {
            match list {
                // A wrong clock dated it. Its packs are retired again, from now.
                Some(list) if list.time.is_far_after(self.now + self.options.grace) => {
                    spent.push(path)
                }
                Some(list) if self.age(list.time.seconds) < self.options.grace => {
                    waiting.extend(list.packs);
                }
                list => {
                    due.extend(list.into_iter().flat_map(|it| it.packs));
                    spent.push(path);
                }
            }
        }
        let unused = Vec::from_iter(sizes.keys().copied().filter(|it| !self.live.contains(it)));
        let is_new =
            |id: &PackId| self.released.contains(id) || !waiting.contains(id) && !due.contains(id);
        let retiring = Vec::from_iter(unused.iter().copied().filter(is_new));
        let is_due = |id: &PackId| !is_new(id) && !waiting.contains(id);
        let mut deleting = Vec::from_iter(unused.iter().copied().filter(is_due));
        if !self.options.dry_run {
            if !retiring.is_empty() {
                repository.write_list(dir::RETIRED, self.now, retiring)?;
            }
            self.expire(&extras)?;
            repository.store.remove(&self.obsolete)?;
            self.delete(&mut deleting)?;
        }
        let bytes = deleting.iter().filter_map(|it| sizes.remove(it)).sum();
        match repository.store.keeps_removed_files() {
            true => self.result.noncurrent_bytes = bytes,
            false => self.result.deleted_bytes = bytes,
        }
        self.result.retired_bytes = unused.iter().filter_map(|it| sizes.get(it)).sum();
        // Another process may still delete the packs of its exclusion, so that stays as long as they do.
        for (path, entry, list) in exclusions {
            let is_spent = |it: PackList| !it.packs.iter().any(|id| sizes.contains_key(id));
            spent.extend(
                list.map_or(self.is_abandoned(&entry), is_spent)
                    .then_some(path),
            );
        }
        let needed =
            SortedSet::from_iter(self.seen.iter().map(|it| Repository::extras_path(&it.id)));
        for (path, entry) in [repository.files(STAGING_DIR)?, extras].concat() {
            if self.is_abandoned(&entry) && !needed.contains(&path) {
                spent.push(path);
            }
        }
        if !self.options.dry_run {
            repository.store.remove(&spent)?;
        }
        Ok(self.result)
    }

    fn age(&self, seconds: i64) -> Duration {
        Duration::from_secs(
            self.now
                .seconds
                .saturating_sub(seconds)
                .max(0)
                .unsigned_abs(),
        )
    }

    fn is_abandoned(&self, file: &Entry) -> bool {
        self.age(file.mtime_ns / 1_000_000_000) >= self.options.grace.max(ABANDONED_AFTER_MIN)
    }

    fn lists(&self, dir: &str) -> Result<Vec<ListFile>> {
        let mut lists = Vec::new();
        for (path, entry) in self.repository.files(dir)? {
            match self.repository.read(&path) {
                Err(Error::Damaged(_)) => lists.push((path, entry, None)),
                list => lists.extend(list?.map(|it| (path, entry, Some(it)))),
            }
        }
        Ok(lists)
    }

    /// A volume's unfinished backups stay while any of them makes progress.
    fn survey_journals(&mut self) -> Result<()> {
        let mut series: SortedMap<String, (bool, Vec<String>)> = SortedMap::new();
        for (path, entry) in self.repository.files(dir::JOURNALS)? {
            let (name, _) = path.split_once('-').unwrap_or_default();
            let (is_active, paths) = series.entry(name.into()).or_default();
            *is_active |= !self.is_abandoned(&entry);
            paths.push(path);
        }
        for (is_active, paths) in series.into_values() {
            let pack = |path: &String| PackId::parse(path.split_once('-')?.1);
            match is_active {
                true => self.live.extend(paths.iter().filter_map(pack)),
                false => self.obsolete.extend(paths),
            }
        }
        Ok(())
    }

    fn survey_pins(&mut self) -> Result<()> {
        for (path, entry, list) in self.lists(dir::PINS)? {
            match list {
                list if self.is_abandoned(&entry) => {
                    self.released
                        .extend(list.into_iter().flat_map(|it| it.packs));
                    self.obsolete.push(path);
                }
                Some(list) => self.live.extend(list.packs),
                None => return Err(Error::Damaged(path)),
            }
        }
        Ok(())
    }

    fn survey_manifests(&mut self, sizes: &SortedMap<PackId, u64>) -> Result<()> {
        let (repository, options) = (self.repository, self.options);
        let names = repository.manifest_names()?;
        let is_unknown = |id: &&String| names.iter().all(|it| it.id != **id);
        if let Some(id) = options.remove.iter().find(is_unknown) {
            return Err(Error::NoBackup(format!(" {id}")));
        }
        let pinned = pins::pinned(repository)?;
        if let Some(id) = options.remove.iter().find(|id| pinned.contains(*id)) {
            return Err(Error::Pinned(id.clone()));
        }
        let chosen = Vec::from_iter(options.volumes.iter().map(|it| repository.series(it)));
        let is_stored = |it: &Pack| sizes.get(&it.id) == Some(&it.file_bytes);
        let with_extras =
            SortedSet::from_iter(repository.files(dir::EXTRAS)?.into_iter().map(|it| it.0));
        let mut sieves = SortedMap::new();
        repository.with_manifests(&names, |manifests| {
            for (name, manifest) in manifests {
                self.seen.insert(name.clone());
                let is_named = options.remove.contains(&name.id);
                let manifest = match manifest {
                    Err(Error::DamagedManifest(_)) if is_named => {
                        self.expired.push(name.clone());
                        continue;
                    }
                    manifest => manifest?,
                };
                let Some(manifest) = manifest else { continue };
                let retention = options.retention.as_ref();
                let retention =
                    retention.filter(|_| chosen.is_empty() || chosen.contains(&name.series));
                let mut exclude = Vec::new();
                if retention.is_some() && with_extras.contains(&Repository::extras_path(&name.id)) {
                    // Unknown patterns differ from all others.
                    let extras = unless_damaged(repository.extras(&name.id))?;
                    exclude = extras.map_or_else(|| vec![name.id.clone()], |it| it.exclude);
                }
                let is_kept = !is_named
                    && retention.is_none_or(|retention| {
                        let sieve = sieves.entry(&name.series);
                        let (all, whole) =
                            sieve.or_insert_with(|| (Sieve::new(retention), Sieve::new(retention)));
                        let snapshot = manifest.summary.snapshot;
                        let volume = (snapshot.cluster, snapshot.era.volume);
                        let created = manifest.summary.created;
                        // A backup that lacks packs must not displace one that can be restored.
                        let is_needed = manifest.packs.iter().all(is_stored)
                            && whole.keeps(created, volume, &exclude);
                        all.keeps(created, volume, &exclude) || is_needed
                    });
                let packs = manifest.packs.iter().map(|it| it.id);
                if is_kept || pinned.contains(&name.id) {
                    self.live.extend(packs);
                    self.result.kept += 1;
                } else {
                    self.released.extend(packs);
                    self.expired.push(name.clone());
                    self.result.removed.push(manifest.summary);
                }
            }
            Ok(())
        })
    }

    /// Removes the expired manifests. One that was pinned since the survey stays, and the next run finds its packs in use.
    fn expire(&mut self, extras: &[(String, Entry)]) -> Result<()> {
        let (repository, expired) = (self.repository, std::mem::take(&mut self.expired));
        let expire =
            |name: ManifestName| pins::expire(repository, &name).map(|is_gone| (name.id, is_gone));
        parallel::map_stream(THREADS / 2, &mut expired.into_iter(), &expire, |results| {
            for result in results {
                match result? {
                    (id, true) => {
                        let path = Repository::extras_path(&id);
                        if extras.iter().any(|it| it.0 == path) {
                            self.obsolete.push(path);
                        }
                    }
                    (id, false) => {
                        self.result.removed.retain(|it| it.id != id);
                        self.result.kept += 1;
                    }
                }
            }
            Ok(())
        })
    }

    /// Deletes those of the packs that no backup has taken up since the survey, and drops the others from the list.
    fn delete(&mut self, packs: &mut Vec<PackId>) -> Result<()> {
        if packs.is_empty() {
            return Ok(());
        }
        let repository = self.repository;
        let exclusion = repository.write_list(dir::EXCLUDED, self.now, packs.clone())?;
        self.survey_pins()?;
        let mut names = repository.manifest_names()?;
        names.retain(|it| !self.seen.contains(it));
        for name in names {
            let used = repository
                .manifest(&name)?
                .into_iter()
                .flat_map(|it| it.packs);
            self.live.extend(used.map(|it| it.id));
        }
        packs.retain(|it| !self.live.contains(it));
        let paths = Vec::from_iter(packs.iter().map(|it| it.path()));
        repository.store.remove(&paths)?;
        repository.store.remove(&[exclusion])
    }
}
