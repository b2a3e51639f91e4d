//! Decides the policy of a new volume before the master proposes it, because that depends on heartbeats.

use polyfs_schema::placement::PolicyError;
use polyfs_schema::pool::{POOLS_MAX, Policy, Replicas};
use polyfs_schema::volume::{
    CloneEntry, Setting, VolumeChange, VolumeEntry, VolumeError, VolumeRequest, VolumeSettings,
};

use crate::state::MasterState;

/// The policy of a new exclusive volume.
const LOCAL: Policy = Policy::new(Replicas::Default, None, true);

/// Checks a request's policy, or adds the one that it implies. `place` tells whether a pool can be created now.
///
/// # Errors
/// If the policy cannot be met. An implied one that needs no particular replicas or disks is left out instead.
pub fn resolve_policy(
    state: &MasterState,
    request: VolumeRequest,
    place: &dyn Fn(&Policy) -> Result<(), PolicyError>,
) -> Result<VolumeRequest, VolumeError> {
    use VolumeRequest::{Clone, Propose};
    let admit = |name: &str, policy: &Policy| match state.catalog.named(name) {
        // The request creates nothing.
        Some(_) => Ok(()),
        None if state.catalog.pools().len() >= POOLS_MAX => Err(VolumeError::TooManyPools),
        None => place(policy).map_err(VolumeError::Policy),
    };
    let is_local = |settings: VolumeSettings| settings.has(Setting::Exclusive);
    if let Propose(VolumeEntry::CreateWithPolicy { name, policy, .. }) = &request {
        admit(name, policy)?;
    } else if let Clone(CloneEntry::CreateWithPolicy(new, policy)) = &request {
        admit(&new.name, policy)?;
    } else if let Propose(VolumeEntry::Change {
        id,
        change: VolumeChange::SetPolicy(new),
        ..
    }) = &request
        && let Some(old) = state.catalog.policy(*id)
        && (old.replicas, &old.disks) != (new.replicas, &new.disks)
    {
        state.check_policy(new).map_err(VolumeError::Policy)?;
    } else if let Propose(VolumeEntry::CreateWith {
        name,
        quota,
        root,
        settings,
    }) = &request
        && is_local(*settings)
        && admit(name, &LOCAL).is_ok()
    {
        return Ok(Propose(VolumeEntry::CreateWithPolicy {
            name: name.clone(),
            quota: *quota,
            root: *root,
            settings: *settings,
            policy: LOCAL,
        }));
    } else if let Clone(CloneEntry::Create(new)) = &request {
        let inherited = state
            .catalog
            .policy(new.replaces.unwrap_or(new.origin.volume));
        let default = (new.replaces.is_none() && is_local(new.settings)).then_some(LOCAL);
        if let Some(policy) = inherited.cloned().or(default) {
            match admit(&new.name, &policy) {
                Ok(()) => return Ok(Clone(CloneEntry::CreateWithPolicy(new.clone(), policy))),
                Err(_) if policy.replicas == Replicas::Default && policy.disks.is_none() => {}
                Err(error) => return Err(error),
            }
        }
    }
    Ok(request)
}
