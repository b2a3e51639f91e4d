//! Repairs what a verification found, so that the next backup is whole. No pack or manifest is ever removed.

use std::collections::BTreeSet;

use polyfs_collections::{SortedMap, SortedSet};
use polyfs_schema::time::Timestamp;

use crate::error::{Error, Result, unless_damaged};
use crate::format::{Pack, PackId};
use crate::repository::{ManifestName, Repository, dir};
use crate::store::KEY_FILES;

/// Returns those of `bad_paths` that are no longer bad.
pub(crate) fn repair(
    repository: &Repository,
    names: &[ManifestName],
    bad_packs: &SortedMap<PackId, Pack>,
    bad_paths: &BTreeSet<String>,
    now: Timestamp,
) -> Result<BTreeSet<String>> {
    repository.check_key()?;
    let bad_in = |dir: &str| {
        let is_inside = |path: &&String| path.split('/').next() == Some(dir);
        Vec::from_iter(bad_paths.iter().filter(is_inside).cloned())
    };
    let (mut repaired, mut unusable) = (BTreeSet::new(), SortedSet::new());
    for pack in bad_packs.values() {
        match bad_paths.contains(&pack.id.path()) && copy_twin(repository, pack)? {
            true => repaired.insert(pack.id.path()),
            false => unusable.insert(pack.id),
        };
    }
    if !bad_in(dir::EXCLUDED).is_empty() {
        // It may belong to a running prune, which deletes only retired packs.
        unusable.extend(repository.listed_packs(dir::RETIRED)?);
    }
    let excluded = repository.listed_packs(dir::EXCLUDED)?;
    let unusable = Vec::from_iter(unusable.difference(&excluded).copied());
    if !unusable.is_empty() {
        repository.write_list(dir::EXCLUDED, now, unusable)?;
    }
    // A backup checks again if its pin has gone, and prune retires packs again.
    let mut expendable = dir::EXPENDABLE.map(bad_in).concat();
    // Extras have no copy, and an unreadable file may return.
    expendable.retain(|it| {
        !it.starts_with(dir::EXTRAS) || matches!(repository.unseal(it), Err(Error::Damaged(_)))
    });
    repository.store.remove(&expendable)?;
    repaired.extend(expendable);
    let copies = SortedSet::from_iter(repository.files(dir::COPIES)?.into_iter().map(|it| it.0));
    for name in names {
        let is_absent = |path: &String| *path == name.copy_path() && !copies.contains(path);
        for path in [name.path(), name.copy_path()] {
            if (bad_paths.contains(&path) || is_absent(&path))
                && let Some(manifest) = unless_damaged(repository.manifest(name))?.flatten()
            {
                let file = repository.seal(&path, &manifest)?;
                repository.store.replace(&path, &file)?;
                // The copy must not revive a backup that was pruned meanwhile.
                if repository.store.stat(&name.path())?.is_none() {
                    repository.store.remove(&[name.copy_path()])?;
                }
                repaired.insert(path);
            }
        }
    }
    let owners = bad_in(dir::OWNERS);
    if !owners.is_empty()
        && let Some(newest) = repository
            .list(None)?
            .backups
            .iter()
            .max_by_key(|it| it.created)
    {
        repository.claim(newest.snapshot.cluster, true)?;
        repaired.extend(owners);
    }
    repository.repair_key_files()?;
    repaired.extend(KEY_FILES.map(String::from));
    Ok(&repaired & bad_paths)
}

/// Replaces a pack of the file list with its twin, and returns whether that worked.
fn copy_twin(repository: &Repository, pack: &Pack) -> Result<bool> {
    let Some(twin) = pack.id.twin() else {
        return Ok(false);
    };
    let read = |id: PackId| -> Result<Option<Vec<u8>>> {
        let file = unless_damaged(repository.store.read(&id.path()))?.flatten();
        Ok(file.filter(|it| repository.pack_tag(it) == pack.tag))
    };
    let Some(file) = read(twin)? else {
        return Ok(false);
    };
    if let Err(error) = repository.store.replace(&pack.id.path(), &file) {
        tracing::warn!(%error, "cannot replace a damaged pack; later backups will avoid it");
    }
    Ok(read(pack.id)?.is_some())
}
