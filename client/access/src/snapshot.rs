//! The snapshot commands. Each retries through a failover and is safe to cancel.

use std::collections::BTreeMap;
use std::time::Duration;

use polyfs_master::operator::{Answer, Request};
use polyfs_master::snapshot::CUT_TIMEOUT;
use polyfs_net::runtime::Runtime;
use polyfs_schema::ids::VolumeId;
use polyfs_schema::level::Level;
use polyfs_schema::master_rpc::{MasterReply, MasterRequest};
use polyfs_schema::planted;
use polyfs_schema::snapshot::{
    GroupError, GroupResult, Holder, NewSnapshot, SnapshotError, SnapshotInfo, SnapshotReply,
    SnapshotRequest, VolumeEra,
};
use polyfs_schema::volume::check_name;

use crate::Access;

/// Covers an election.
const TIMEOUT: Duration = Duration::from_secs(12);

/// Takes a snapshot, which includes everything that programs wrote before this call.
///
/// # Errors
/// As [`list`], and when the name is invalid or taken, or a mount does not respond.
pub async fn create<R: Runtime>(
    access: &Access<R>,
    volume: VolumeId,
    name: &str,
) -> Result<SnapshotInfo, SnapshotError> {
    check_name(name).map_err(|_| SnapshotError::InvalidName)?;
    let (name, nonce) = (name.into(), access.runtime().random());
    take(
        access,
        NewSnapshot {
            volume,
            name,
            nonce,
            is_temporary: false,
        },
    )
    .await
}

/// Takes a snapshot under a random name. The master removes it after 20 s without a mount or a clone.
///
/// # Errors
/// As [`create`].
pub async fn create_temporary<R: Runtime>(
    access: &Access<R>,
    volume: VolumeId,
) -> Result<SnapshotInfo, SnapshotError> {
    let nonce = access.runtime().random();
    let name = format!("temporary-{nonce:016x}");
    take(
        access,
        NewSnapshot {
            volume,
            name,
            nonce,
            is_temporary: true,
        },
    )
    .await
}

/// As [`create`] with a valid name, but it never ends the session of an absent writer, from feature level 11.
///
/// # Errors
/// As [`create`]. [`SnapshotError::Unresponsive`] names an absent writer.
pub async fn create_unless_absent<R: Runtime>(
    access: &Access<R>,
    volume: VolumeId,
    name: &str,
) -> Result<SnapshotInfo, SnapshotError> {
    if access.links().gate().level() < Some(Level::OCCUPANTS) {
        return create(access, volume, name).await;
    }
    let new = NewSnapshot {
        volume,
        name: name.into(),
        nonce: access.runtime().random(),
        is_temporary: false,
    };
    await_snapshot(access, SnapshotRequest::CreateUnlessAbsent(new)).await
}

async fn take<R: Runtime>(
    access: &Access<R>,
    new: NewSnapshot,
) -> Result<SnapshotInfo, SnapshotError> {
    await_snapshot(access, SnapshotRequest::Create(new)).await
}

async fn await_snapshot<R: Runtime>(
    access: &Access<R>,
    create: SnapshotRequest,
) -> Result<SnapshotInfo, SnapshotError> {
    match await_reply(access, create).await? {
        SnapshotReply::Snapshot(result) => result,
        _ => Err(SnapshotError::Unavailable),
    }
}

async fn await_reply<R: Runtime>(
    access: &Access<R>,
    create: SnapshotRequest,
) -> Result<SnapshotReply, SnapshotError> {
    // It may have to wait for another snapshot of the volume.
    let deadline = access.runtime().now().mono + CUT_TIMEOUT * 2 + TIMEOUT;
    while access.runtime().now().mono < deadline {
        match request(access, create.clone()).await? {
            SnapshotReply::Pending => {}
            reply => return Ok(reply),
        }
    }
    Err(SnapshotError::Unavailable)
}

/// Whether the cluster is known to support [`create_group`] for several volumes.
pub fn has_groups<R: Runtime>(access: &Access<R>) -> bool {
    access.links().gate().level() >= Some(Level::SNAPSHOT_GROUPS)
}

/// Takes a snapshot of each volume under the given name, all at one instant. They share their time and their nonce, and are
/// returned in the order of their volumes' IDs.
///
/// # Errors
/// As [`create`]; no snapshot is then taken, unless the cluster was unavailable. Several volumes need [`has_groups`].
pub async fn create_group<R: Runtime>(
    access: &Access<R>,
    names: BTreeMap<VolumeId, String>,
) -> GroupResult {
    let nonce = access.runtime().random();
    let all = Vec::from_iter(names.into_iter().map(|(volume, name)| NewSnapshot {
        volume,
        name,
        nonce,
        is_temporary: false,
    }));
    let failed = |error| GroupError::of(&all, error);
    if all.len() == 1 || planted!("group_taken_one_by_one") {
        let mut taken = Vec::new();
        for new in &all {
            taken.push(take(access, new.clone()).await.map_err(failed)?);
        }
        return Ok(taken);
    }
    let reply = match has_groups(access) {
        true => await_reply(access, SnapshotRequest::CreateGroup(all.clone())).await,
        false => Err(SnapshotError::Unavailable),
    };
    match reply {
        Ok(SnapshotReply::Group(result)) => result,
        _ => Err(failed(SnapshotError::Unavailable)),
    }
}

/// Lists a volume's snapshots, temporary ones included, oldest first.
///
/// # Errors
/// When the cluster is unavailable.
pub async fn list<R: Runtime>(
    access: &Access<R>,
    volume: VolumeId,
) -> Result<Vec<SnapshotInfo>, SnapshotError> {
    match request(access, SnapshotRequest::List(volume)).await? {
        SnapshotReply::List(all) => Ok(all),
        _ => Err(SnapshotError::Unavailable),
    }
}

/// Looks up a snapshot by name.
///
/// # Errors
/// As [`list`], and when there is none.
pub async fn find<R: Runtime>(
    access: &Access<R>,
    volume: VolumeId,
    name: &str,
) -> Result<SnapshotInfo, SnapshotError> {
    check_name(name).map_err(|_| SnapshotError::InvalidName)?;
    let found = list(access, volume)
        .await?
        .into_iter()
        .find(|it| it.name == name);
    found.ok_or_else(|| SnapshotError::NotFound(name.into()))
}

/// Removes a snapshot, if it exists. Its space returns in the background.
///
/// # Errors
/// As [`list`], and when it is in use.
pub async fn remove<R: Runtime>(access: &Access<R>, id: VolumeEra) -> Result<(), SnapshotError> {
    done(request(access, SnapshotRequest::Remove(id)).await?)
}

/// Keeps a snapshot for as long as `holder` exists.
///
/// # Errors
/// As [`find`].
pub async fn pin<R: Runtime>(
    access: &Access<R>,
    id: VolumeEra,
    holder: Holder,
) -> Result<(), SnapshotError> {
    done(request(access, SnapshotRequest::Pin(id, holder)).await?)
}

fn done(reply: SnapshotReply) -> Result<(), SnapshotError> {
    match reply {
        SnapshotReply::Done(result) => result,
        _ => Err(SnapshotError::Unavailable),
    }
}

pub(crate) async fn request<R: Runtime>(
    access: &Access<R>,
    request: SnapshotRequest,
) -> Result<SnapshotReply, SnapshotError> {
    let deadline = access.runtime().now().mono + TIMEOUT;
    while access.runtime().now().mono < deadline {
        let next = MasterRequest::Operator(Request::Snapshot(request.clone()));
        match access.ask_master(next).await {
            Some(MasterReply::Operator(Answer::Snapshot(reply))) => return Ok(reply),
            Some(_) => break,
            None => {}
        }
    }
    Err(SnapshotError::Unavailable)
}
