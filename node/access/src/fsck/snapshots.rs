//! Audits the metadata of snapshots, and checks that their chunks exist. They never change, so one reading is conclusive.

use std::collections::BTreeSet;

use polyfs_net::runtime::Runtime;
use polyfs_region::audit::{self, Census, Finding};
use polyfs_schema::attr::FileKind;
use polyfs_schema::error::FsError;
use polyfs_schema::ids::VolumeId;
use polyfs_schema::key::{self, Kind};
use polyfs_schema::place::{Ino, Places};
use polyfs_schema::records::Inode;
use polyfs_schema::request::{ChunkName, Space};
use polyfs_schema::snapshot::{SnapshotError, SnapshotReply, SnapshotRequest, VolumeEra};
use polyfs_schema::stored::Stored as _;
use polyfs_schema::volume::Origin;

use super::FsckError;
use super::reader::{Reader, Record};
use crate::snapshot as admin;

/// Each snapshot costs a scan of all metadata, so only the newest ones are audited.
const AUDITED: u8 = 8;

/// The chunks that are known to exist, and so need no request. It has no placeholders.
pub(super) struct Present {
    /// Live chunks. A snapshot that has one as written reads it or its old pages.
    pub(super) live: BTreeSet<ChunkName>,
    /// Chunks at a snapshot.
    pub(super) origins: BTreeSet<(VolumeEra, ChunkName)>,
}

/// Finds the directories of a volume that lack their fragment in a region, because `recover` has replaced that region.
struct Fragments {
    volume: VolumeId,
    /// The metadata regions before the scan. A split during the scan only adds fragments.
    regions: Vec<Places>,
    directories: Vec<Ino>,
    keys: BTreeSet<Vec<u8>>,
}

impl Fragments {
    const fn new(volume: VolumeId, regions: Vec<Places>) -> Self {
        Self {
            volume,
            regions,
            directories: Vec::new(),
            keys: BTreeSet::new(),
        }
    }

    fn take(&mut self, kind: Kind, (key, value): &Record) {
        if kind == Kind::Fragment {
            self.keys.insert(key.clone());
        } else if kind == Kind::Inode
            && let Ok(inode) = Inode::from_stored(value)
            && (inode.kind, inode.volume) == (FileKind::Directory, self.volume)
            && inode.nlink > 0
        {
            self.directories.extend(key::number(key, 0).map(Ino));
        }
    }

    fn incomplete(&self) -> impl Iterator<Item = Ino> {
        self.directories.iter().copied().filter(|dir| {
            let mut regions = self.regions.iter();
            regions.any(|places| {
                places.overlap(dir.bucket().places()).is_some()
                    && !self.keys.contains(&key::fragment(*dir, *places))
            })
        })
    }
}

pub(super) async fn check<R: Runtime>(
    reader: &mut Reader<R>,
    mut present: Present,
) -> Result<Vec<Finding>, FsckError> {
    let mut findings = Vec::new();
    if !reader.skipped().is_empty() {
        return Ok(findings);
    }
    let newest = match admin::request(&reader.access, SnapshotRequest::Newest(AUDITED)).await {
        Ok(SnapshotReply::List(newest)) => newest,
        Err(SnapshotError::Unsupported) => Vec::new(),
        _ => return Err(FsckError::NoMaster),
    };
    for snapshot in newest {
        let mut fragments = Fragments::new(snapshot.id.volume, reader.ranges(Space::Meta));
        reader.snapshot = Some(snapshot.id);
        let census = take_census(reader, &mut fragments).await;
        reader.snapshot = None;
        if census.is_err() {
            let all = admin::list(&reader.access, snapshot.id.volume).await;
            let is_removed = all.is_ok_and(|all| all.iter().all(|it| it.id != snapshot.id));
            if is_removed {
                continue;
            }
        }
        if !reader.skipped().is_empty() {
            break;
        }
        // The census also has the live records of other volumes.
        let census = census?;
        let is_own = |it: &Finding| {
            it.subjects()
                .into_iter()
                .any(|ino| census.volume_of(ino) == Some(snapshot.id.volume))
        };
        let violations = census.judge().into_iter().filter(is_own);
        let damage = (violations.map(|found| found.released_text())).chain(
            (fragments.incomplete()).map(|dir| format!("directory {dir:?} has lost entries")),
        );
        findings.extend(damage.map(|what| Finding::SnapshotDamaged {
            volume: snapshot.id.volume,
            name: snapshot.name.clone(),
            what,
        }));
        findings.extend(missing_chunks(reader, snapshot.id, &census, &mut present).await?);
    }
    Ok(findings)
}

async fn missing_chunks<R: Runtime>(
    reader: &mut Reader<R>,
    snapshot: VolumeEra,
    census: &Census,
    present: &mut Present,
) -> Result<Vec<Finding>, FsckError> {
    let mut needed = Vec::new();
    for chunk in census.written().filter(|it| !present.live.contains(it)) {
        let origin = Origin {
            snapshot,
            ino: chunk.ino,
            version: chunk.version,
            written: true,
        };
        needed.push((chunk, origin));
    }
    needed.extend(
        census
            .borrowed()
            .filter_map(|(chunk, it)| Some((chunk, it?))),
    );
    needed.retain(|(chunk, _)| census.volume_of(chunk.ino) == Some(snapshot.volume));
    let mut findings = Vec::new();
    for (chunk, origin) in needed {
        let source = (origin.snapshot, origin.chunk(chunk.number));
        if present.origins.contains(&source) {
            continue;
        }
        let len = census.length_of(&chunk);
        match reader.probe_origin(chunk, origin, len).await? {
            Some(Ok(true)) => {
                present.origins.insert(source);
            }
            // Any other error means that the snapshot has been removed meanwhile.
            Some(Err(FsError::Io)) => findings.push(Finding::SnapshotDataDamaged { chunk }),
            Some(_) | None => {}
        }
    }
    Ok(findings)
}

async fn take_census<R: Runtime>(
    reader: &mut Reader<R>,
    fragments: &mut Fragments,
) -> Result<Census, FsckError> {
    let mut census = Census::default();
    for kind in audit::KINDS {
        reader
            .scan(*kind, &mut |record: &Record| {
                census.take(&record.0, &record.1);
                fragments.take(*kind, record);
            })
            .await?;
    }
    Ok(census)
}
