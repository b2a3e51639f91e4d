//! Audits the metadata of snapshots. They never change, so one reading is conclusive.

use polyfs_net::runtime::Runtime;
use polyfs_region::audit::{self, Census, Finding};
use polyfs_schema::snapshot::{SnapshotError, SnapshotReply, SnapshotRequest};

use super::FsckError;
use super::reader::{Reader, Record};
use crate::snapshot as admin;

/// Each snapshot costs a scan of all metadata, so only the newest ones are audited.
const AUDITED: u8 = 8;

pub(super) async fn check<R: Runtime>(reader: &mut Reader<R>) -> Result<Vec<Finding>, FsckError> {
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
        reader.snapshot = Some(snapshot.id);
        let census = take_census(reader).await;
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
        findings.extend(census.judge().into_iter().filter(is_own).map(|found| {
            Finding::SnapshotDamaged {
                volume: snapshot.id.volume,
                name: snapshot.name.clone(),
                what: found.released_text(),
            }
        }));
    }
    Ok(findings)
}

async fn take_census<R: Runtime>(reader: &mut Reader<R>) -> Result<Census, FsckError> {
    let mut census = Census::default();
    for kind in audit::KINDS {
        reader
            .scan(*kind, &mut |record: &Record| {
                census.take(&record.0, &record.1)
            })
            .await?;
    }
    Ok(census)
}
