//! Checks the records that regions store for snapshots.

use polyfs_region::audit::{self, Auditor};
use polyfs_region::mem::MemKv;
use polyfs_region::snapshot::old_pages;
use polyfs_region::snapshot::old_records::{self, SnapshotView};
use polyfs_region::{descriptor, volume_of};
use polyfs_schema::kv::{Kv as _, KvError, KvRead};
use polyfs_schema::place::Ino;
use polyfs_schema::records::key::{self, Kind};
use polyfs_schema::request::Space;
use polyfs_schema::snapshot::VolumeEra;

/// Audits each snapshot like a live volume, and looks for its chunks.
pub(super) fn audit(snapshots: &[VolumeEra], regions: &[MemKv]) -> Result<Vec<String>, KvError> {
    let mut findings = Vec::new();
    for id in snapshots {
        let (mut meta, mut data) = (Vec::new(), Vec::new());
        for region in regions {
            let described = descriptor(region)?;
            match described.space {
                Space::Meta => meta.push(extract(region, *id)?),
                Space::Data => data.push((described.places, region)),
            }
        }
        let meta: Vec<_> = meta.iter().map(|it| it as &dyn KvRead).collect();
        findings.extend(audit::meta(&meta)?.iter().map(|it| format!("{id:?}: {it}")));
        for chunk in Auditor::at_rest(&meta)?.written() {
            match data
                .iter()
                .find(|(places, _)| places.contains(chunk.place()))
            {
                Some((_, region)) if old_pages::locate(*region, id.era, &chunk)?.is_some() => {}
                _ => findings.push(format!("{id:?}: {chunk:?} is missing")),
            }
        }
    }
    Ok(findings)
}

/// A metadata region at a snapshot, without other volumes.
fn extract(region: &MemKv, id: VolumeEra) -> Result<MemKv, KvError> {
    let (view, mut copy) = (SnapshotView::new(region, id), MemKv::default());
    copy.put(&key::descriptor(), &region.pairs()[&key::descriptor()])?;
    for (key, value) in view.scan(&[0], &[u8::MAX], usize::MAX)? {
        let ino = Ino(key::number(&key, 0).unwrap_or_default());
        if volume_of(&view, ino)?.is_none_or(|it| it == id.volume) {
            copy.put(&key, &value)?;
        }
    }
    Ok(copy)
}

/// Lists all snapshots, old records and old pages.
pub(super) fn residue(snapshots: &[VolumeEra], regions: &[MemKv]) -> Result<Vec<String>, KvError> {
    let mut findings: Vec<_> = snapshots
        .iter()
        .map(|id| format!("{id:?} is still listed"))
        .collect();
    for region in regions {
        let record = region
            .pairs()
            .keys()
            .find(|key| old_records::is_old(key) || key[0] == Kind::OldChunk as u8);
        let chunks = region.old_chunk_count();
        if record.is_some() || chunks > 0 {
            findings.push(format!(
                "{:?} has old pages of {chunks} chunks, and the record {record:02x?}",
                descriptor(region)?
            ));
        }
    }
    Ok(findings)
}
