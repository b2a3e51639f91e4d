//! `polyfs volume rename`, and its checks for whatever knows the volume by name.

use polyfs_access::volume::{self, backups, claims};
use polyfs_access::{mirrors, snapshot};
use polyfs_cli_support::output;
use polyfs_command_line::volume_options::Rename;
use polyfs_master::volume::DEFAULT_NAME;
use polyfs_master::volume::staged::staged_for;
use polyfs_schema::level::Level;
use polyfs_schema::mirror::{MirrorReply, MirrorRequest};
use polyfs_schema::snapshot::SnapshotInfo;
use polyfs_schema::volume::{Phase, VolumeError, VolumeInfo, VolumeRecord};

use super::services;
use crate::cluster::ClusterAccess;
use crate::secure;
use crate::terminal::outcome::failure;

pub(super) async fn rename(access: &ClusterAccess, options: &Rename) -> anyhow::Result<VolumeInfo> {
    let new = &options.new_name;
    access.await_level().await;
    let is_taken = volume::find(access, new).await.is_ok();
    let found = match volume::find(access, &options.target.name).await {
        Err(VolumeError::NotFound(old)) if is_taken => {
            let text = format!(
                "there is no volume {old}, but there is a volume {new}; `polyfs events` shows whether it was renamed"
            );
            return Err(failure("not_found", text));
        }
        found => found?,
    };
    let old = &found.record.name;
    if old == new {
        return Ok(found);
    }
    let taken = || {
        failure(
            "exists",
            format!("volume {new} already exists; choose another name"),
        )
    };
    if let Some(reason) = obstacle(&found.record, new) {
        return Err(failure(
            "refused",
            format!("cannot rename volume {old}: {reason}"),
        ));
    } else if is_taken {
        return Err(taken());
    }
    let (users, notes) = (
        users(access, &found).await?,
        notes(access, &found, new).await?,
    );
    if !users.is_empty() && !options.force {
        let users = users.join("; ");
        let text =
            format!("volume {old} is known by its name: {users}. Add --force to rename it anyway");
        return Err(failure("refused", text));
    }
    let renamed = match volume::rename(access, &found, new).await {
        Err(VolumeError::NameTaken(_)) => return Err(taken()),
        result => result?,
    };
    for warning in users.iter().chain(&notes) {
        output::notice(&format!("warning: {warning}"));
    }
    Ok(renamed)
}

fn obstacle(record: &VolumeRecord, new: &str) -> Option<&'static str> {
    if record.name == DEFAULT_NAME {
        Some("it is permanent; `polyfs volume clone default NEW` gives its files another name")
    } else if record.phase != Phase::Ready || staged_for(record).is_some() {
        Some("it is still being created")
    } else {
        let is_reserved = staged_for(&VolumeRecord::plain(new.into())).is_some();
        is_reserved.then_some("the new name is that of an incomplete import; choose another")
    }
}

/// What stops working, or finds another volume, once the name has changed.
async fn users(access: &ClusterAccess, found: &VolumeInfo) -> anyhow::Result<Vec<String>> {
    let (name, mut users) = (&found.record.name, Vec::new());
    if let Some(claim) = claims::of(access, found.id).await? {
        users.push(format!(
            "the PersistentVolume of the claim {} needs the name {name}",
            claim.name
        ));
    }
    if (snapshot::list(access, found.id).await?.iter()).any(SnapshotInfo::is_retained) {
        users.push(format!("its VolumeSnapshots need the name {name}"));
    }
    if let Some(service) = services::service_of(&services::reports(access).await?, name) {
        users.push(format!(
            "the service {service} would create an empty volume {name}"
        ));
    }
    if access.links().gate().level() >= Some(Level::VOLUME_IDENTITY) {
        return Ok(users);
    }
    for token in secure::tokens(access).await? {
        if !token.revoked && token.volume.as_ref() == Some(name) {
            users.push(format!(
                "token {} mounts only the name that it was created for, and must be replaced",
                token.key
            ));
        }
    }
    Ok(users)
}

/// What continues once it is given the new name.
async fn notes(
    access: &ClusterAccess,
    found: &VolumeInfo,
    new: &str,
) -> anyhow::Result<Vec<String>> {
    let (old, mut notes) = (&found.record.name, Vec::new());
    if let Some(MirrorReply::Mirrors(all)) = mirrors::request(access, MirrorRequest::List).await
        && all.iter().any(|it| it.key.volume == *old)
    {
        notes.push(format!(
            "start the mirrors of volume {old} with the name {new}"
        ));
    }
    if (backups::list(access).await?.iter()).any(|it| it.key.volume == found.id) {
        notes.push(format!(
            "existing backups keep the name {old}; use {new} in backup commands"
        ));
    }
    Ok(notes)
}
