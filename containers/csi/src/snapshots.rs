//! The Controller service's calls for snapshots. A snapshot is ready when its call returns, and outlives its volume.

use polyfs_supervisor::host_dir::HostDir;
use polyfs_supervisor::snapshots::{self, SnapshotInfo};

use crate::controller;
use crate::in_flight::InFlight;
use crate::messages::{
    CreateSnapshotRequest, ListSnapshotsRequest, ListSnapshotsResponse, Snapshot, SnapshotEntry,
    Timestamp,
};
use crate::parameters::RESERVED_PREFIX;
use crate::status::{Code, Result, require};

/// A token is this and the last ID of its page, so it stays valid while snapshots come and go.
const TOKEN_PREFIX: &str = "after:";

pub(crate) struct Snapshots {
    dir: HostDir,
    ids: InFlight,
}

impl Snapshots {
    pub(crate) fn new(dir: HostDir) -> Self {
        Self {
            dir,
            ids: InFlight::default(),
        }
    }

    pub(crate) async fn create(&self, request: &CreateSnapshotRequest) -> Result<SnapshotEntry> {
        let (name, volume) = (&request.name, &request.source_volume_id);
        require("name", name)?;
        require("source volume ID", volume)?;
        if let Some(key) = request
            .parameters
            .keys()
            .find(|key| !key.starts_with(RESERVED_PREFIX))
        {
            return Err(Code::InvalidArgument
                .with(format!("unknown parameter {key:?}; a snapshot has none")));
        }
        let id = snapshots::id_for(name).ok_or_else(|| {
            Code::InvalidArgument.with(format!(
                "invalid snapshot name {name:?}; use at most 251 letters, digits, '_', '.' and '-'"
            ))
        })?;
        let _guard = self.ids.enter(&id)?;
        let mut found = snapshots::find(&self.dir, &id).await?;
        if found.is_none() {
            controller::find(&self.dir, volume).await?;
            let created = snapshots::create(&self.dir, volume, &id).await;
            // An earlier call that was interrupted may have finished meanwhile.
            found = snapshots::find(&self.dir, &id).await?;
            if found.is_none() {
                created?;
            }
        }
        match found {
            Some(found) if found.volume == *volume => Ok(entry(found)),
            Some(found) => Err(Code::AlreadyExists.with(format!(
                "snapshot {name} exists, of volume {}",
                found.volume
            ))),
            None => Err(Code::Aborted.with(format!("snapshot {name} was removed meanwhile"))),
        }
    }

    pub(crate) async fn delete(&self, id: &str) -> Result<()> {
        require("snapshot ID", id)?;
        let _guard = self.ids.enter(id)?;
        if let Some(found) = snapshots::find(&self.dir, id).await? {
            snapshots::remove(&self.dir, &found).await?;
        }
        Ok(())
    }

    pub(crate) async fn list(
        &self,
        request: &ListSnapshotsRequest,
    ) -> Result<ListSnapshotsResponse> {
        let all = match request.snapshot_id.as_str() {
            "" => snapshots::list(&self.dir).await?,
            id => Vec::from_iter(snapshots::find(&self.dir, id).await?),
        };
        page(all, request)
    }
}

fn page(
    mut all: Vec<SnapshotInfo>,
    request: &ListSnapshotsRequest,
) -> Result<ListSnapshotsResponse> {
    let after = match request.starting_token.as_str() {
        "" => "",
        token => token
            .strip_prefix(TOKEN_PREFIX)
            .ok_or_else(|| Code::Aborted.with(format!("invalid starting token {token:?}")))?,
    };
    let limit = usize::try_from(request.max_entries)
        .map_err(|_| Code::InvalidArgument.with("the number of entries is negative"))?;
    let volume = &request.source_volume_id;
    all.retain(|it| it.id.as_str() > after && (volume.is_empty() || it.volume == *volume));
    all.sort_by(|a, b| a.id.cmp(&b.id));
    let mut next_token = String::new();
    if (1..all.len()).contains(&limit) {
        all.truncate(limit);
        next_token = format!("{TOKEN_PREFIX}{}", all[limit - 1].id);
    }
    Ok(ListSnapshotsResponse {
        entries: all.into_iter().map(entry).collect(),
        next_token,
    })
}

fn entry(found: SnapshotInfo) -> SnapshotEntry {
    let snapshot = Snapshot {
        size_bytes: found
            .size
            .and_then(|it| i64::try_from(it).ok())
            .unwrap_or(0),
        id: found.id,
        source_volume_id: found.volume,
        creation_time: Some(Timestamp {
            seconds: found.created,
        }),
        ready_to_use: true,
    };
    SnapshotEntry {
        snapshot: Some(snapshot),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each letter is a snapshot's ID.
    fn list(ids: &str, max_entries: i32, token: &str) -> Result<(String, String)> {
        let all = ids.chars().map(|id| SnapshotInfo {
            id: id.into(),
            ..SnapshotInfo::default()
        });
        let request = ListSnapshotsRequest {
            max_entries,
            starting_token: token.into(),
            ..ListSnapshotsRequest::default()
        };
        let page = page(all.collect(), &request)?;
        let ids = page.entries.into_iter().map(|it| it.snapshot.unwrap().id);
        Ok((ids.collect(), page.next_token))
    }

    #[test]
    fn a_deletion_between_two_pages_hides_no_snapshot() {
        let (first, token) = list("dcba", 2, "").unwrap();
        assert_eq!(first, "ab");
        for limit in [0, 2] {
            assert_eq!(list("dca", limit, &token), Ok(("cd".into(), String::new())));
        }
        assert_eq!(list("a", 0, "2").unwrap_err().code, Code::Aborted);
        assert_eq!(list("a", -1, "").unwrap_err().code, Code::InvalidArgument);
    }
}
