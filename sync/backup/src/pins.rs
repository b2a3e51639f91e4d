//! Pins backups against retention. A pin is a file in `kept/` of which only the name counts, so damage unpins nothing.
//!
//! [`pin`] writes the file and then looks for the manifest. [`expire`] removes the manifest and then looks for the file.
//! So either the pin fails, or the backup stays, unless that prune is interrupted between its two steps.

use std::collections::BTreeSet;

use crate::error::{Error, Result, unless_damaged};
use crate::repository::{ManifestName, Repository, dir};

fn path(id: &str) -> String {
    format!("{}/{id}", dir::KEPT)
}

fn require_backup(repository: &Repository, id: &str) -> Result<()> {
    match repository.manifest_names()?.iter().any(|it| it.id == id) {
        true => Ok(()),
        false => Err(Error::NoBackup(format!(" {id}"))),
    }
}

/// The IDs of the pinned backups.
pub fn pinned(repository: &Repository) -> Result<BTreeSet<String>> {
    let files = repository.store.list(dir::KEPT)?;
    Ok(files.into_iter().map(|(name, _)| name).collect())
}

/// Keeps every prune from removing a backup.
pub fn pin(repository: &Repository, id: &str) -> Result<()> {
    require_backup(repository, id)?;
    repository.store.create(&path(id), b"pinned\n")?;
    let found = require_backup(repository, id);
    if matches!(found, Err(Error::NoBackup(_))) {
        repository.store.remove(&[path(id)])?;
    }
    found
}

/// Subjects a backup to retention again.
pub fn unpin(repository: &Repository, id: &str) -> Result<()> {
    require_backup(repository, id)?;
    repository.store.remove(&[path(id)])
}

/// Removes a manifest, unless its backup has just been pinned. Returns whether it is gone.
pub(crate) fn expire(repository: &Repository, name: &ManifestName) -> Result<bool> {
    let manifest = unless_damaged(repository.manifest(name))?.flatten();
    let is_pinned = || pinned(repository).map(|all| all.contains(&name.id));
    if is_pinned()? {
        return Ok(false);
    }
    // A copy that outlived its manifest would look like damage.
    repository.store.remove(&[name.copy_path()])?;
    repository.store.remove(&[name.path()])?;
    match manifest {
        Some(manifest) if is_pinned()? => {
            for path in [name.path(), name.copy_path()] {
                repository
                    .store
                    .create(&path, &repository.seal(&path, &manifest)?)?;
            }
            Ok(false)
        }
        _ => Ok(true),
    }
}
