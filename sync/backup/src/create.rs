//! Makes a backup: reads the changed data, uploads the packs, and commits the manifest.

use std::cmp::Reverse;

use polyfs_schema::planted;
use polyfs_threads::parallel;

use crate::SnapshotReader;
use crate::baseline::Baseline;
use crate::delta::{self, Planner, Step};
use crate::error::{Error, Result};
use crate::exclude::Exclude;
use crate::format::{Extras, Journal, Manifest, Pack, SnapshotId, Summary};
use crate::packer::{Buffers, FilledPack, Packer};
use crate::repository::{ManifestName, Repository, cipher_failure, dir};

/// Each holds up to 2 MiB of data.
const READ_THREADS: usize = 6;
/// Each holds up to two copies of a pack.
const UPLOAD_THREADS: usize = 4;

/// How far a backup has come.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Progress {
    /// Names of every type.
    pub entries: u64,
    /// File data without holes, changed or not.
    pub bytes: u64,
    /// The file data that was read from the cluster.
    pub read_bytes: u64,
    /// Everything that was written to the target.
    pub sent_bytes: u64,
}

/// Backs up the snapshot that `summary` names. The cluster must have claimed the repository.
///
/// The backup exists only if this succeeds, or fails at its very last writes. Otherwise the next one continues its work.
pub fn create(
    repository: &Repository,
    baseline: Baseline,
    summary: Summary,
    reader: &dyn SnapshotReader,
    report: &(dyn Fn(Progress) + Sync),
) -> Result<(Summary, Progress)> {
    create_with(
        repository,
        baseline,
        summary,
        Extras::default(),
        &[],
        reader,
        report,
    )
}

/// Like [`create`], but omits the paths that match `exclude`, and records those patterns with the other `extras`.
pub fn create_with(
    repository: &Repository,
    baseline: Baseline,
    mut summary: Summary,
    mut extras: Extras,
    exclude: &[Exclude],
    reader: &dyn SnapshotReader,
    report: &(dyn Fn(Progress) + Sync),
) -> Result<(Summary, Progress)> {
    let Baseline {
        series,
        sequence,
        mut packs,
        blobs,
        chunks,
        mut journals,
        ..
    } = baseline;
    let sent_before = repository.sent_bytes();
    let with_sent = |progress: Progress| Progress {
        sent_bytes: repository.sent_bytes() - sent_before,
        ..progress
    };
    let report = |progress| report(with_sent(progress));
    let snapshot = summary.snapshot;
    let mut planner = Planner::new(reader, snapshot.era, &chunks, &packs, exclude);
    let load = |job: Result<Vec<Step>>| delta::load(reader, job?);
    let buffers = Buffers::default();
    let upload = |pack: Result<FilledPack>| upload(repository, &series, snapshot, pack?, &buffers);
    let (packed, uploaded) = parallel::map_stream(READ_THREADS, &mut planner, &load, |jobs| {
        let mut packer = Packer::new(jobs, blobs, &packs, &report, &buffers);
        let uploaded: Result<Vec<_>> =
            parallel::map_stream(UPLOAD_THREADS, &mut packer, &upload, |all| all.collect());
        uploaded.map(|it| (packer.into_packed(), it))
    })?;
    drop(planner);
    for (pack, journal) in uploaded.into_iter().flatten() {
        summary.added_bytes += pack.file_bytes;
        packs.insert(pack.id, pack);
        journals.extend(journal);
    }
    (summary.entries, summary.bytes) = (packed.progress.entries, packed.progress.bytes);
    let used = packed.used_bytes.into_iter().map(|(id, used_bytes)| Pack {
        used_bytes,
        ..packs[&id]
    });
    let manifest = Manifest {
        summary,
        packs: used.collect(),
        segments: packed.segments,
    };
    // The time orders two concurrent backups. A clock that was set back must not reorder any.
    let created = manifest.summary.created;
    let millis = u64::try_from(created.seconds)
        .unwrap_or(0)
        .saturating_mul(1000);
    let millis = millis.saturating_add(u64::from(created.nanos / 1_000_000));
    let name = ManifestName {
        series,
        sequence: Reverse(millis.max(sequence.saturating_add(1))),
        id: manifest.summary.id.clone(),
    };
    extras.exclude = exclude.iter().map(|it| it.as_str().into()).collect();
    if extras != Extras::default() {
        repository.write(&Repository::extras_path(&name.id), &extras)?;
    }
    journals.push(commit(repository, &name, &manifest)?);
    if let Err(error) = repository.store.remove(&journals) {
        tracing::warn!(%error, "cannot remove the journals of a finished backup; prune will");
    }
    Ok((manifest.summary, with_sent(packed.progress)))
}

/// Returns the pack and any twin, each with the path of its journal if it has one.
fn upload(
    repository: &Repository,
    series: &str,
    snapshot: SnapshotId,
    filled: FilledPack,
    buffers: &Buffers,
) -> Result<Vec<(Pack, Option<String>)>> {
    let mut file = buffers.take();
    let encrypted = repository.cipher.encrypt_into(&filled.content, &mut file);
    encrypted.map_err(cipher_failure)?;
    buffers.put_back(filled.content);
    let (tag, mut uploaded) = (repository.pack_tag(&file), Vec::new());
    for id in std::iter::once(filled.id).chain(filled.id.twin()) {
        repository.store.create_unique(&id.path(), &file)?;
        let pack = Pack {
            id,
            file_bytes: file.len() as u64,
            tag,
            used_bytes: 0,
        };
        let write_journal = |chunks| {
            let path = format!("{}/{series}-{}", dir::JOURNALS, id.name());
            let journal = Journal {
                snapshot,
                pack,
                chunks,
            };
            repository.write(&path, &journal).map(|()| path)
        };
        uploaded.push((pack, filled.journal.clone().map(write_journal).transpose()?));
    }
    buffers.put_back(file);
    Ok(uploaded)
}

/// Writes the manifest, and returns the path of its pin.
///
/// This pins its packs and then looks for exclusions. Prune excludes packs and then looks for pins and manifests. So at
/// least one of the two sees the other, without a lock.
fn commit(repository: &Repository, name: &ManifestName, manifest: &Manifest) -> Result<String> {
    let ids = manifest.packs.iter().map(|it| it.id).collect();
    let pin = repository.write_list(dir::PINS, manifest.summary.created, ids)?;
    if let Err(error) = check(repository, manifest) {
        drop(repository.store.remove(&[pin]));
        return Err(error);
    }
    repository.write(&name.path(), manifest)?;
    // Prune drops an old pin, as it finds one if this process was suspended.
    if repository.store.stat(&pin)?.is_none()
        && let Err(error) = check(repository, manifest)
    {
        repository.store.remove(&[name.copy_path(), name.path()])?;
        return Err(error);
    }
    // A repair may have been first.
    let copy = name.copy_path();
    repository
        .store
        .create(&copy, &repository.seal(&copy, manifest)?)?;
    Ok(pin)
}

fn check(repository: &Repository, manifest: &Manifest) -> Result<()> {
    repository.check_key()?;
    repository.check_owner(manifest.summary.snapshot.cluster)?;
    // An exclusion is removed after its packs, so it must be read before them.
    let excluded = repository.excluded_packs()?;
    let sizes = repository.pack_sizes()?;
    let is_gone = |it: &&Pack| {
        excluded.contains(&it.id) && !planted!("backup_ignores_exclusion")
            || sizes.get(&it.id) != Some(&it.file_bytes)
    };
    match manifest.packs.iter().find(is_gone) {
        Some(pack) => Err(Error::PackWithdrawn(pack.id.path())),
        None => Ok(()),
    }
}
