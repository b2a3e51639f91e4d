//! Finds, creates and discards the staged volume of a copy, and names its snapshots of the source.

use polyfs_access::snapshot;
use polyfs_access::volume::{self, policy, staging};
use polyfs_cli_support::output;
use polyfs_master::volume::staged::{INFIX, staged_for};
use polyfs_schema::ids::VolumeId;
use polyfs_schema::pool::Policy;
use polyfs_schema::snapshot::{COPY_PREFIX, SnapshotInfo};
use polyfs_schema::volume::{Phase, Setting, VolumeError, VolumeInfo, VolumeOptions};

use super::passes::Plan;
use crate::cluster::ClusterAccess;
use crate::terminal::outcome::failure;

/// The nonce in a staged name has the ID of the source above this many bits.
const DIGEST_BITS: u32 = 40;

pub(super) fn snapshot_name(staged: VolumeId, nonce: u64) -> String {
    format!("{COPY_PREFIX}{}-{nonce:016x}", staged.0)
}

/// The staged volume for which a snapshot was taken.
pub(super) fn owner_of(snapshot: &SnapshotInfo) -> Option<VolumeId> {
    let (id, nonce) = (snapshot.name.strip_prefix(COPY_PREFIX)?).split_once('-')?;
    let (id, nonce) = (
        VolumeId(id.parse().ok()?),
        u64::from_str_radix(nonce, 16).ok()?,
    );
    (snapshot.name == snapshot_name(id, nonce)).then_some(id)
}

/// The same for each attempt, except after a recovery, which may have lost some of the copy.
fn staged_name(plan: &Plan<'_>, name: &str) -> String {
    let named = plan.named.as_ref().map(|it| (it.id.volume.0, it.id.era.0));
    let digest = blake3::hash(format!("{} {name} {named:?}", plan.access.cluster().0).as_bytes());
    let digest = u64::from_le_bytes(
        *digest
            .as_bytes()
            .first_chunk()
            .expect("a hash has 32 bytes"),
    );
    let source = u64::from(plan.source.id.0) << DIGEST_BITS;
    staging::staged_name(name, source | digest >> (u64::BITS - DIGEST_BITS))
}

/// The policy of an incomplete copy to `name`, which a resumed one keeps unless its flags say otherwise.
pub(super) async fn earlier_policy(plan: &Plan<'_>, name: &str) -> anyhow::Result<Option<Policy>> {
    match volume::find(plan.access, &staged_name(plan, name)).await {
        Ok(found) if found.record.phase == Phase::Ready => {
            Ok(policy::get(plan.access, found.id).await?)
        }
        Ok(_) | Err(VolumeError::NotFound(_)) => Ok(None),
        Err(error) => Err(error.into()),
    }
}

/// The volume to fill for `name`. It has no quota yet, which the source may have exceeded.
pub(super) async fn find_or_create(
    plan: &Plan<'_>,
    name: &str,
    is_in_place: bool,
    wanted: &Policy,
) -> anyhow::Result<VolumeInfo> {
    let (access, staged) = (plan.access, staged_name(plan, name));
    let on_wait =
        |_: &VolumeInfo| output::notice("waiting for the session of an earlier copy to expire");
    // A copy that was killed after it published its result has left some, and the name now exists.
    remove_unused_snapshots(access, plan.source.id).await;
    match staging::discard_others(access, name, Some(&staged), &on_wait).await {
        Err(VolumeError::Exists(_)) if is_in_place => {}
        Err(VolumeError::Exists(_)) => {
            let text = format!(
                "volume {name} already exists; choose another name, or give none to replace the source"
            );
            return Err(failure("exists", text));
        }
        Err(VolumeError::Mounted { hosts, .. }) => {
            let text = format!(
                "another copy to volume {name} is running on {}",
                hosts.join(", ")
            );
            return Err(failure("mounted", text));
        }
        result => result?,
    }
    remove_unused_snapshots(access, plan.source.id).await;
    crate::volume::policy::check(name, wanted)?;
    match volume::find(access, &staged).await {
        Ok(found) => {
            // A copy that began on plain disks starts again.
            let suits = |it: Policy| it.is_encrypted() || !wanted.is_encrypted();
            if found.record.phase == Phase::Ready
                && policy::get(access, found.id).await?.is_some_and(suits)
            {
                return Ok(found);
            }
            staging::discard(access, &found).await?;
        }
        Err(VolumeError::NotFound(_)) => {}
        Err(error) => return Err(error.into()),
    }
    let root = plan.source.record.root;
    let root = VolumeOptions {
        uid: Some(root.uid),
        gid: Some(root.gid),
        mode: Some(root.mode),
        ..VolumeOptions::default()
    };
    let choices = [Setting::DeferredMetadata, Setting::Exclusive].map(|it| (it, true));
    let staged = policy::create(access, &staged, &root, &choices, Some(wanted)).await?;
    if staged.id.pool().is_none() {
        staging::discard(access, &staged).await?;
        return Err(VolumeError::TooManyPools.into());
    }
    Ok(staged)
}

/// Removes the snapshots that a copy has taken for a volume that has just been removed, if that was a staged one.
pub(crate) async fn release_snapshots(access: &ClusterAccess, removed: &VolumeInfo) {
    let nonce = removed.record.name.rsplit_once(INFIX);
    let nonce = nonce.and_then(|(_, digits)| u64::from_str_radix(digits, 16).ok());
    if let Some(source) = nonce.and_then(|it| u32::try_from(it >> DIGEST_BITS).ok()) {
        remove_unused_snapshots(access, VolumeId(source)).await;
    }
}

/// Removes the snapshots of copies that have ended. The next copy removes those that this cannot.
pub(super) async fn remove_unused_snapshots(access: &ClusterAccess, source: VolumeId) {
    let mut snapshots = snapshot::list(access, source).await.unwrap_or_default();
    snapshots.retain(|it| owner_of(it).is_some());
    if snapshots.is_empty() {
        return;
    }
    let Ok(mut running) = volume::list(access).await else {
        return;
    };
    running.retain(|it| staged_for(&it.record).is_some());
    for unused in snapshots {
        if !running.iter().any(|it| owner_of(&unused) == Some(it.id))
            && let Err(error) = snapshot::remove(access, unused.id).await
        {
            let name = unused.name;
            output::notice(&format!(
                "warning: cannot remove the snapshot {name}: {error}"
            ));
        }
    }
}
