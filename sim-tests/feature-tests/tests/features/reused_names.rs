//! A new volume takes the name of a renamed or removed one. Whatever referred to the old volume must stay with it.

use std::rc::Rc;

use polyfs_access::volume::clones::CloneError;
use polyfs_access::volume::identity::Identities;
use polyfs_access::{security, volume};
use polyfs_master::volume::staged::INFIX;
use polyfs_schema::ids::VolumeId;
use polyfs_schema::security::{PublicKey, TokenRequest, TokenResponse};
use polyfs_schema::volume::declaration::Declaration;
use polyfs_schema::volume::identity::NamedVolume;

use super::actions::{VOLUMES_MAX, pick_removable};
use super::admin::Admin;
use super::feature::Feature;
use super::scripted::check_reaching;
use super::workload::Workload;

/// A volume that may lose its name, if the run has space for one more.
pub(super) fn pick(workload: &Workload) -> Option<VolumeId> {
    let is_staged = |id: &VolumeId| workload.volumes[id].name.contains(INFIX);
    pick_removable(workload).filter(|id| workload.volumes.len() < VOLUMES_MAX && !is_staged(id))
}

pub(super) async fn reuse(workload: &mut Workload) {
    if let Some(id) = pick(workload) {
        let is_removed = workload.cluster.one_in(2);
        replace_name(workload, id, is_removed).await;
    }
}

/// Gives a volume another name, by a rename or by a removal and a restore. Returns the new volume that has its old name.
pub(super) async fn replace_name(
    workload: &mut Workload,
    old: VolumeId,
    is_removed: bool,
) -> VolumeId {
    let cluster = Rc::clone(&workload.cluster);
    let (admin, journal) = (&cluster.admin, &cluster.journal);
    let name = workload.volumes[&old].name.clone();
    let new_name = format!("former{}", workload.next_number());
    workload.unmount(old).await;
    // A mirror's target and a briefcase record this.
    let claim = named_volume(admin, &name).await;
    let declared = Declaration::new(old.0.into(), [("size".into(), "1G".into())].into());
    admin.declare(&name, declared).await;
    let declared = admin.declaration(old).await;
    if is_removed {
        admin.remove_volume(&name).await;
    } else {
        admin.rename(old, &new_name).await;
    }
    let new = workload.create_volume(&name, false, false).await;
    if is_removed {
        let restore = |access, (id, name): (VolumeId, String)| async move {
            let all = volume::list(&access).await?;
            let found = all.iter().find(|it| it.id == id).expect("it is kept");
            volume::restore(&access, &found.record.label(id), &name).await
        };
        (admin.retry("volume restore", (old, new_name.clone()), restore)).await;
    }
    workload.volume(old).name.clone_from(&new_name);
    for (volume, is_old) in [(&new_name, true), (&name, false)] {
        let found = named_volume(admin, volume).await;
        if found.inherits_from(&claim.name, Some(claim.identity)) != is_old {
            journal.violation(format!("a target follows the name: {claim:?}, {found:?}"));
        }
        if (admin.declaration(found.identity.id).await == declared) != is_old {
            journal.violation(format!("a declaration follows the name: {found:?}"));
        }
    }
    if let Some(token) = workload.volumes[&old].token
        && volume_of(admin, token).await != TokenResponse::VolumeName(Some(new_name))
    {
        journal.violation(format!("a token follows the name: {claim:?}"));
    }
    workload.verify(old).await;
    workload.verify(new).await;
    journal.mark(match is_removed {
        true => "name reused after a removal",
        false => "name reused after a rename",
    });
    new
}

async fn named_volume(admin: &Admin, name: &str) -> NamedVolume {
    let find = |access, name: String| async move {
        let id = volume::find(&access, &name).await?.id;
        let identity = Identities::fetch(&access).await?.of(id);
        Ok::<_, CloneError>(NamedVolume { name, identity })
    };
    admin.retry("mirror", name.to_owned(), find).await
}

async fn volume_of(admin: &Admin, token: PublicKey) -> TokenResponse {
    let send = |access, token| async move {
        security::request(&access, TokenRequest::VolumeName(token)).await
    };
    admin.retry("mount", token, send).await
}

#[test]
fn nothing_passes_to_the_next_volume_of_a_name() {
    let marks = ["name reused after a rename", "name reused after a removal"];
    check_reaching(&[Feature::Tokens], 3, &marks, |workload| {
        Box::pin(async {
            let first = workload.create_volume("data", false, false).await;
            let second = replace_name(workload, first, false).await;
            replace_name(workload, second, true).await;
            workload.unmount_all().await;
        })
    });
}
