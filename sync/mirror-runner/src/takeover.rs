//! Decides with this machine's state whether a volume may use a target, where the target's claim does not show it.

use polyfs_mirror::{Claim, Error, Remote};
use polyfs_remotes::Target;

use crate::config::MirrorConfig;
use crate::connection::{Connection, history};
use crate::state::State;

/// Whether the mirror replaces the target's claim, whichever volume that names. Call it before the state is created.
///
/// Fails if the claim has only a name, and this machine has mirrored another volume to the target.
pub(crate) fn is_allowed(
    options: &MirrorConfig,
    connection: &Connection,
    (target, remote): (&Target, &dyn Remote),
    state: &State,
) -> anyhow::Result<bool> {
    if options.reset || options.restore {
        return Ok(options.reset);
    }
    let Some(claim) = Claim::of(remote) else {
        return Ok(false);
    };
    let has_own_name = claim.has_name(&options.volume);
    if has_own_name && state.follows_restore() && !state.has_paths() {
        return Ok(true);
    } else if claim.identity.is_some() {
        return Ok(false);
    } else if !has_own_name {
        return Ok(state.volume_names().iter().any(|it| claim.has_name(it)));
    } else if state.has_paths() {
        return Ok(false);
    }
    for (other, _) in connection.unrelated_volumes()? {
        let history = connection.block_on(history(connection.access(), other.id))?;
        if State::locate(options, &history, target)?.has_paths() {
            return Err(Error::ClaimedByNamesake(options.volume.clone()).into());
        }
    }
    Ok(false)
}
