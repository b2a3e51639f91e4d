//! Audits the metadata of snapshots, and checks that their chunks exist. They never change, so one reading is conclusive.

use polyfs_net::runtime::Runtime;
use polyfs_region::audit::{Finding, SpilledAudit};
use polyfs_region::spill::{Scratch, SpillMap};
use polyfs_schema::error::FsError;
use polyfs_schema::kv::KvError;
use polyfs_schema::place::{Ino, Places};
use polyfs_schema::request::Space;
use polyfs_schema::snapshot::{SnapshotReply, SnapshotRequest, VolumeEra};
use polyfs_schema::volume::Origin;

use super::chunks::{self, Borrowed};
use super::reader::Reader;
use super::{AuditError, FsckError};
use crate::snapshot as admin;

/// Each snapshot costs a scan of all metadata, so only the newest ones are audited.
const AUDITED: u8 = 8;

/// The chunks that are known to exist, and so need no request. It has no placeholders.
pub(super) struct Present {
    /// Live chunks. A snapshot that names one reads it or its old pages.
    pub(super) live: SpillMap,
    /// Chunks at a snapshot.
    pub(super) origins: SpillMap,
}

pub(super) async fn check<R: Runtime>(
    reader: &mut Reader<R>,
    mut present: Present,
    scratch: &Scratch,
    progress: &(dyn Fn(usize) + Sync),
) -> Result<Vec<Finding>, AuditError> {
    let mut findings = Vec::new();
    if reader.has_skipped_shared() {
        return Ok(findings);
    }
    let Ok(SnapshotReply::List(newest)) =
        admin::request(&reader.access, SnapshotRequest::Newest(AUDITED)).await
    else {
        return Err(FsckError::NoMaster.into());
    };
    for snapshot in newest {
        // A split during the scan only adds fragments.
        let (regions, mut audit) = (reader.ranges(Space::Meta), SpilledAudit::new(scratch));
        reader.snapshot = Some(snapshot.id);
        let read = reader.read_metadata(&mut audit, progress).await;
        reader.snapshot = None;
        if read.is_err() {
            let all = admin::list(&reader.access, snapshot.id.volume).await;
            let is_removed = all.is_ok_and(|all| all.iter().all(|it| it.id != snapshot.id));
            if is_removed {
                continue;
            }
        }
        if reader.has_skipped_shared() {
            break;
        }
        read?;
        present.live.compact()?;
        let (damage, needed) = examine(audit, snapshot.id, &regions, &present.live, scratch)?;
        findings.extend(damage.into_iter().map(|what| Finding::SnapshotDamaged {
            volume: snapshot.id.volume,
            name: snapshot.name.clone(),
            what,
        }));
        for (done, item) in needed.items()?.enumerate() {
            progress(done);
            let (chunk, origin, len) = Borrowed::decode(&item?)?;
            let source = chunks::source_key(&chunk, &origin);
            if present.origins.contains(&source)? {
                continue;
            }
            match reader.probe_origin(chunk, origin, len).await? {
                Some(Ok(true)) => present.origins.insert(&source, &[])?,
                // Any other error means that the snapshot has been removed meanwhile.
                Some(Err(FsError::Io)) => findings.push(Finding::SnapshotDataDamaged { chunk }),
                Some(_) | None => {}
            }
        }
    }
    Ok(findings)
}

/// Describes the damage to a snapshot's metadata, and lists its chunks that are not `live`.
fn examine(
    mut audit: SpilledAudit,
    snapshot: VolumeEra,
    regions: &[Places],
    live: &SpillMap,
    scratch: &Scratch,
) -> Result<(Vec<String>, Borrowed), KvError> {
    let (mut damage, mut needed) = (Vec::new(), Borrowed::new(scratch));
    while let Some(batch) = audit.next_batch()? {
        // The audit also has the live records of other volumes.
        let census = &batch.auditor;
        let is_own = |ino: Ino| census.volume_of(ino) == Some(snapshot.volume);
        for found in &batch.findings {
            if found.subjects().into_iter().any(is_own) {
                damage.push(found.released_text());
            }
        }
        // `recover` has replaced a region that held some of their entries.
        for dir in audit.incomplete_directories(&batch, snapshot.volume, regions)? {
            damage.push(format!("directory {dir:?} has lost entries"));
        }
        let unwritten = census.unwritten().map(|chunk| (chunk, false));
        for (chunk, written) in census.written().map(|chunk| (chunk, true)).chain(unwritten) {
            if is_own(chunk.ino) && !live.contains(&chunks::by_file(&chunk))? {
                let origin = Origin {
                    snapshot,
                    ino: chunk.ino,
                    version: chunk.version,
                    written,
                };
                needed.add(census, chunk, origin)?;
            }
        }
        needed.add_all(census, &|chunk| is_own(chunk.ino))?;
    }
    Ok((damage, needed))
}
