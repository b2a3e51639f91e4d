//! Checks every byte that the backups in a repository need.

use std::collections::{BTreeMap, BTreeSet};

use polyfs_schema::time::Timestamp;

use crate::error::{Error, Result};
use crate::format::{Blob, Manifest, Pack, PackId, Record};
use crate::packs::PackReader;
use crate::parallel;
use crate::repository::{ManifestName, Repository, dir};
use crate::store::THREADS;

/// Each holds a pack.
const PACK_THREADS: usize = 4;

/// The result of [`verify`].
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct Verification {
    /// The IDs of the backups that can be restored completely.
    pub intact: Vec<String>,
    /// The IDs of those that need a damaged or missing file.
    pub affected: Vec<String>,
    /// The paths of the files that fail verification.
    pub damaged: BTreeSet<String>,
    /// The paths of the files that should exist.
    pub missing: BTreeSet<String>,
    /// The size of the packs that were checked.
    pub bytes: u64,
}

impl Verification {
    /// Whether nothing is damaged or missing.
    #[must_use]
    pub fn is_clean(&self) -> bool {
        self.damaged.is_empty() && self.missing.is_empty()
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Fault {
    Damaged,
    Missing,
}

/// Verifies the backup with an ID, or all. `report` receives the bytes that are done, and their total.
///
/// With `repair`, which gives the current time, later backups are told to avoid the damaged packs, and a bad copy of the key
/// is replaced. Otherwise nothing is written.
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
    let mut found = Verification::default();
    check_small_files(repository, &mut found)?;
    let faults = check_packs(repository, &names, &mut found, report)?;
    let mut checked_segments = BTreeSet::new();
    // A backup that was pruned meanwhile may have lost its packs, so each manifest is read again.
    for name in names.iter().rev() {
        let is_intact = match repository.manifest(name) {
            Err(Error::DamagedManifest(_)) => {
                found.damaged.insert(name.path());
                false
            }
            Err(error) => return Err(error),
            Ok(None) => continue,
            Ok(Some(mut manifest)) => {
                let needed = manifest.packs.iter().map(|it| it.id);
                let bad = Vec::from_iter(needed.filter_map(|id| Some((id, *faults.get(&id)?))));
                for (id, fault) in &bad {
                    match fault {
                        Fault::Damaged => found.damaged.insert(id.path()),
                        Fault::Missing => found.missing.insert(id.path()),
                    };
                }
                let place = |it: &Blob| (it.pack, it.offset);
                manifest
                    .segments
                    .retain(|it| !checked_segments.contains(&place(it)));
                let is_readable = bad.is_empty() && has_valid_tree(repository, &manifest)?;
                if is_readable {
                    checked_segments.extend(manifest.segments.iter().map(place));
                } else if bad.is_empty() {
                    found.damaged.insert(name.path());
                }
                is_readable
            }
        };
        match is_intact {
            true => found.intact.push(name.id.clone()),
            false => found.affected.push(name.id.clone()),
        }
    }
    if let Some(now) = repair {
        let damaged = faults.iter().filter(|(_, fault)| **fault == Fault::Damaged);
        let damaged = Vec::from_iter(damaged.map(|(id, _)| *id));
        if !damaged.is_empty() {
            repository.write_list(dir::EXCLUDED, now, damaged)?;
        }
        repository.repair_key_files()?;
    }
    Ok(found)
}

fn check_small_files(repository: &Repository, found: &mut Verification) -> Result<()> {
    found.damaged.extend(repository.bad_key_files()?);
    let mut paths = Vec::new();
    for dir in [dir::JOURNALS, dir::PINS, dir::RETIRED, dir::EXCLUDED] {
        paths.extend(repository.files(dir)?.into_iter().map(|it| it.0));
    }
    // Only the newest record of the owner counts.
    paths.extend(
        repository
            .files(dir::OWNERS)?
            .into_iter()
            .map(|it| it.0)
            .max(),
    );
    let read = |path: String| repository.unseal(&path).map(drop);
    parallel::map(THREADS, &mut paths.into_iter(), &read, |results| {
        for result in results {
            match result {
                Err(Error::Damaged(path)) => drop(found.damaged.insert(path)),
                result => result?,
            }
        }
        Ok(())
    })
}

fn check_packs(
    repository: &Repository,
    names: &[ManifestName],
    found: &mut Verification,
    report: &dyn Fn(u64, u64),
) -> Result<BTreeMap<PackId, Fault>> {
    let mut packs = BTreeMap::new();
    repository.with_manifests(names, |manifests| {
        for (_, manifest) in manifests {
            if !matches!(manifest, Err(Error::DamagedManifest(_))) {
                let needed = manifest?.into_iter().flat_map(|it| it.packs);
                packs.extend(needed.map(|it| (it.id, it)));
            }
        }
        Ok::<_, Error>(())
    })?;
    let total = packs.values().map(|it| it.file_bytes).sum();
    let check = |pack: Pack| -> Result<(Pack, Option<Fault>)> {
        let fault = match repository.store.read(&pack.id.path())? {
            None => Some(Fault::Missing),
            Some(file) => (repository.pack_tag(&file) != pack.tag).then_some(Fault::Damaged),
        };
        Ok((pack, fault))
    };
    parallel::map(PACK_THREADS, &mut packs.into_values(), &check, |results| {
        let mut faults = BTreeMap::new();
        for result in results {
            let (pack, fault) = result?;
            faults.extend(fault.map(|it| (pack.id, it)));
            found.bytes += pack.file_bytes;
            report(found.bytes, total);
        }
        Ok(faults)
    })
}

/// Whether the segments can be decoded, and refer only to the manifest's packs.
fn has_valid_tree(repository: &Repository, manifest: &Manifest) -> Result<bool> {
    let is_listed = |id: PackId| manifest.packs.binary_search_by_key(&id, |it| it.id).is_ok();
    PackReader::new(repository).with_records(&manifest.segments, |records| {
        for record in records {
            match record {
                Ok(Record::Chunk(it)) if !it.blobs().all(|blob| is_listed(blob.pack)) => {
                    return Ok(false);
                }
                Err(error) if error.is_damage() => return Ok(false),
                record => drop(record?),
            }
        }
        Ok(true)
    })
}
