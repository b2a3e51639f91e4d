//! Checks every byte that the backups in a repository need, or a share of them.

use std::collections::{BTreeMap, BTreeSet};

use polyfs_collections::{SortedMap, SortedSet};
use polyfs_schema::time::Timestamp;
use polyfs_threads::parallel;

use crate::error::{Error, Result, unless_damaged};
use crate::format::{Journal, Manifest, Pack, PackId};
use crate::impact::{Assessor, Impact};
use crate::keys::KeyFiles;
use crate::repository::{ManifestName, Repository, dir};
use crate::store::THREADS;

/// Each holds a pack.
const PACK_THREADS: usize = 4;

/// The result of [`verify`].
#[derive(Clone, Debug, Default)]
pub struct Verification {
    /// The IDs of the backups that can be restored completely.
    pub intact: Vec<String>,
    /// The IDs of the others.
    pub affected: Vec<String>,
    /// The paths of the files that fail verification or are unreadable.
    pub damaged: BTreeSet<String>,
    /// The paths of the files that should exist.
    pub missing: BTreeSet<String>,
    /// The size of the packs that were checked.
    pub bytes: u64,
    /// The target's error for each unreadable file.
    pub unreadable: BTreeMap<String, String>,
    /// What each affected backup has lost, by its ID.
    pub impacts: BTreeMap<String, Impact>,
    /// The damaged or missing files that were replaced, or removed because nothing needs them.
    pub repaired: BTreeSet<String>,
}

impl Verification {
    /// Whether nothing was damaged or missing.
    #[must_use]
    pub fn is_clean(&self) -> bool {
        self.damaged.is_empty() && self.missing.is_empty()
    }

    /// One line about the damage that has not been repaired.
    #[must_use]
    pub fn problem(&self) -> Option<String> {
        let bad = &(&self.damaged | &self.missing) - &self.repaired;
        let (first, affected) = (bad.first()?, self.affected.len());
        let files = match bad.len() - 1 {
            0 => format!("{first} is"),
            more => format!("{first} and {more} more are"),
        };
        let all = affected + self.intact.len();
        Some(format!(
            "{files} damaged or missing, which affects {affected} of {all} backups"
        ))
    }

    /// Records an error about one file of the repository.
    fn add(&mut self, damage: &Error) {
        match damage {
            Error::Missing(path) => self.missing.insert(path.clone()),
            Error::Damaged(path) | Error::DamagedOwner(path) => self.damaged.insert(path.clone()),
            Error::Unreadable(path, cause) => {
                self.unreadable.insert(path.clone(), cause.to_string());
                self.damaged.insert(path.clone())
            }
            _ => unreachable!("reading one file reports no other damage"),
        };
    }

    /// Records damage, and returns any other error.
    fn check<T>(&mut self, result: Result<T>) -> Result<Option<T>> {
        match result {
            Err(error) if error.is_damage() => {
                self.add(&error);
                Ok(None)
            }
            result => result.map(Some),
        }
    }
}

/// Verifies the backup with an ID, or all. `report` receives the bytes that are done, and their total.
///
/// With `repair`, which gives the current time, later backups are told to avoid the bad packs, and whatever has a second
/// copy is replaced. Otherwise nothing is written.
pub fn verify(
    repository: &Repository,
    id: Option<&str>,
    repair: Option<Timestamp>,
    report: &dyn Fn(u64, u64),
) -> Result<Verification> {
    let mut names = repository.manifest_names()?;
    names.retain(|name| id.is_none_or(|it| it == name.id));
    if let (Some(id), []) = (id, &names[..]) {
        return Err(Error::NoBackup(format!(" {id}")));
    }
    Verifier::new(repository).run(&names, None, repair, report)
}

/// Decides whether a pack is read. It is called in the order of the IDs, just before each read.
type Choice<'a> = &'a mut (dyn FnMut(&Pack) -> bool + Send);

/// Like [`verify`] for all backups with a repair, but reads only some packs, and no file list. It finds no `impacts`.
pub(crate) fn verify_share(
    repository: &Repository,
    is_due: Choice<'_>,
    now: Timestamp,
) -> Result<Verification> {
    let names = repository.manifest_names()?;
    Verifier::new(repository).run(&names, Some(is_due), Some(now), &|_, _| {})
}

struct Verifier<'a> {
    repository: &'a Repository,
    found: Verification,
    /// What is wrong with each bad pack.
    faults: SortedMap<PackId, Error>,
}

impl<'a> Verifier<'a> {
    fn new(repository: &'a Repository) -> Self {
        Self {
            repository,
            found: Verification::default(),
            faults: SortedMap::new(),
        }
    }

    fn run(
        mut self,
        names: &[ManifestName],
        share: Option<Choice<'_>>,
        repair: Option<Timestamp>,
        report: &dyn Fn(u64, u64),
    ) -> Result<Verification> {
        let repository = self.repository;
        // The next backup would take up the packs of unfinished ones too.
        let unfinished = self.check_small_files(names)?;
        let mut packs = SortedMap::from_iter(unfinished.iter().map(|it| (it.id, *it)));
        repository.with_manifests(names, |manifests| {
            for (_, manifest) in manifests {
                let needed = unless_damaged(manifest)?.flatten().map(|it| it.packs);
                packs.extend(needed.into_iter().flatten().map(|it| (it.id, it)));
            }
            Ok::<_, Error>(())
        })?;
        let reads_trees = share.is_none();
        self.check_packs(&packs, share, report)?;
        packs.retain(|id, _| self.faults.contains_key(id));
        for fault in unfinished.iter().filter_map(|it| self.faults.get(&it.id)) {
            if !matches!(fault, Error::Missing(_)) {
                self.found.add(fault);
            }
        }
        let mut assessor = Assessor::new(repository, &packs);
        for name in names.iter().rev() {
            match self.check_backup(name, &mut assessor, reads_trees)? {
                Some(impact) if impact == Impact::default() => {
                    self.found.intact.push(name.id.clone())
                }
                Some(impact) => {
                    self.found.affected.push(name.id.clone());
                    if reads_trees {
                        self.found.impacts.insert(name.id.clone(), impact);
                    }
                }
                None => {}
            }
        }
        // If the disk was unmounted meanwhile, every backup has looked pruned.
        repository.check_key()?;
        if let Some(now) = repair {
            let paths = &self.found.damaged | &self.found.missing;
            self.found.repaired = crate::repair::repair(repository, names, &packs, &paths, now)?;
        }
        Ok(self.found)
    }

    /// Returns the packs of the journals.
    fn check_small_files(&mut self, names: &[ManifestName]) -> Result<Vec<Pack>> {
        let (repository, found) = (self.repository, &mut self.found);
        let bad_keys = KeyFiles::read(&repository.store)?.bad;
        found.damaged.extend(bad_keys.into_iter().map(String::from));
        let owner = found.check(repository.owner(repository.owner_number()?))?;
        if owner == Some(None) && !names.is_empty() {
            found.missing.insert(Repository::owner_path(1));
        }
        let mut paths = Vec::new();
        for dir in dir::EXPENDABLE {
            paths.extend(repository.files(dir)?.into_iter().map(|it| it.0));
        }
        let extras = SortedSet::from_iter(names.iter().map(|it| Repository::extras_path(&it.id)));
        paths.retain(|it| !it.starts_with(dir::EXTRAS) || extras.contains(it));
        let read = |path: String| match path.starts_with(dir::JOURNALS) {
            true => repository.read::<Journal>(&path).map(|it| Some(it?.pack)),
            false => repository.unseal(&path).map(|_| None),
        };
        parallel::map_stream(THREADS, &mut paths.into_iter(), &read, |results| {
            let mut packs = Vec::new();
            for result in results {
                packs.extend(found.check(result)?.flatten());
            }
            Ok(packs)
        })
    }

    fn check_packs(
        &mut self,
        packs: &SortedMap<PackId, Pack>,
        mut share: Option<Choice<'_>>,
        report: &dyn Fn(u64, u64),
    ) -> Result<()> {
        let repository = self.repository;
        let total = packs.values().map(|it| it.file_bytes).sum();
        let check = |pack: Pack| {
            let path = pack.id.path();
            let checked = repository.store.read(&path).and_then(|file| match file {
                None => Err(repository.store.missing(&path)),
                Some(file) if repository.pack_tag(&file) != pack.tag => Err(Error::Damaged(path)),
                Some(_) => Ok(()),
            });
            (pack, checked)
        };
        let is_due = |pack: &Pack| share.as_mut().is_none_or(|is_due| is_due(pack));
        let mut due = packs.values().copied().filter(is_due);
        parallel::map_stream(PACK_THREADS, &mut due, &check, |results| {
            for (pack, checked) in results {
                match checked {
                    Err(error) if error.is_damage() => drop(self.faults.insert(pack.id, error)),
                    checked => checked?,
                }
                self.found.bytes += pack.file_bytes;
                report(self.found.bytes, total);
            }
            Ok(())
        })
    }

    /// `None` if it was pruned meanwhile, and may thus have lost its packs.
    fn check_backup(
        &mut self,
        name: &ManifestName,
        assessor: &mut Assessor<'_>,
        reads_tree: bool,
    ) -> Result<Option<Impact>> {
        let (repository, found) = (self.repository, &mut self.found);
        let unknown = Impact {
            lacks_names: true,
            ..Impact::default()
        };
        // The copy is written last and removed first, so only its own absence is no damage.
        let first = found.check(repository.read::<Manifest>(&name.path()))?;
        let copy = found.check(repository.read::<Manifest>(&name.copy_path()))?;
        match (&first, &copy) {
            (Some(None), Some(None)) => return Ok(None),
            (Some(None), _) => found.add(&Error::Missing(name.path())),
            _ => {}
        }
        let Some(manifest) = first.flatten().or(copy.flatten()) else {
            return Ok(Some(unknown));
        };
        let faults = Vec::from_iter(
            manifest
                .packs
                .iter()
                .filter_map(|it| self.faults.get(&it.id)),
        );
        faults.iter().for_each(|it| found.add(it));
        if !reads_tree {
            let is_bad = |id: PackId| self.faults.contains_key(&id);
            let has_loss = manifest
                .packs
                .iter()
                .any(|it| is_bad(it.id) && it.id.twin().is_none_or(is_bad));
            return Ok(Some(if has_loss { unknown } else { Impact::default() }));
        }
        let impact = unless_damaged(assessor.assess(&manifest))?.unwrap_or(unknown);
        if impact.lacks_names && faults.is_empty() {
            found.damaged.insert(name.path());
        }
        Ok(Some(impact))
    }
}
