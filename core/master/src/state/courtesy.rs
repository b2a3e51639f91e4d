//! Which expired sessions the master retains, and for how long (P21).

use core::time::Duration;

use polyfs_collections::{SortedMap, SortedSet};
use polyfs_schema::ids::{SessionId, VolumeId};
use polyfs_schema::level::Level;
use polyfs_schema::planted;
use polyfs_schema::volume::{CloneEntry, Setting, VolumeChange, VolumeEntry, VolumeRequest};

use super::{MasterState, writers};
use crate::entry::Reply;
use crate::legacy::Rule;
use crate::sessions::RETENTION;
use crate::volume::staged::staged_for;

/// The retention of a session whose mount has no timeout.
pub(super) const PATIENT_RETENTION: Duration = Duration::from_secs(3600);

/// Applies `Entry::SetPatient`.
pub(super) fn set_patient(state: &mut MasterState, session: SessionId, is_on: bool) -> Reply {
    if !Rule::PatientSessions.holds_at(state.level) || !state.sessions.contains_key(&session) {
        return Reply::NotFound;
    }
    match is_on {
        true => state.patient.insert(session),
        false => state.patient.remove(&session),
    };
    Reply::Done
}

/// Whether a session's mount has reported that it has no timeout.
#[must_use]
pub fn is_patient(state: &MasterState, session: SessionId) -> bool {
    state.patient.contains(&session)
}

/// For how long each session may outlast its term. None may on a `contended` volume, and none that is read-only.
///
/// A retained session keeps every file that is deleted in its volume. So unless its mount has no timeout, it must be the
/// volume's only one.
#[must_use]
pub fn retentions(state: &MasterState, contended: &[VolumeId]) -> SortedMap<SessionId, Duration> {
    let open = || state.sessions.iter().filter(|(_, it)| !it.ended);
    let mut seen = SortedSet::new();
    let volumes = open().map(|(_, it)| it.volume);
    let shared = SortedSet::from_iter(volumes.filter(|volume| !seen.insert(*volume)));
    let mut written = SortedSet::new();
    let mut retentions = SortedMap::new();
    for (id, session) in open().rev().filter(|(_, it)| !it.read_only) {
        let volume = session.volume;
        let is_exclusive = writers::is_exclusive(state, volume);
        let is_replaced = !written.insert(volume) && is_exclusive;
        let is_alone = !shared.contains(&volume) && !contended.contains(&volume);
        if is_patient(state, *id) && !is_replaced && !contended.contains(&volume) {
            retentions.insert(*id, PATIENT_RETENTION);
        } else if is_alone {
            retentions.insert(*id, RETENTION);
        }
    }
    retentions
}

/// Gives sessions no longer than a mount with a timeout gets, because the cluster waits for their end.
pub fn shorten(retentions: &mut SortedMap<SessionId, Duration>) {
    for retention in retentions.values_mut() {
        *retention = RETENTION.min(*retention);
    }
}

/// The volume whose retained sessions must end for `request`.
///
/// A command does not end the session of an absent mount. The exceptions are the volume that a killed import or copy was filling,
/// and a cluster that cannot release mounts yet.
#[must_use]
#[expect(
    clippy::wildcard_enum_match_arm,
    reason = "no other request needs a volume unmounted"
)]
pub fn contended_by(state: &MasterState, request: &VolumeRequest) -> Option<VolumeId> {
    let can_release = state.level >= Level::OCCUPANTS && !planted!("command_evicts_absent_mount");
    let id = match request {
        VolumeRequest::Propose(VolumeEntry::Change { id, change, .. }) => match change {
            VolumeChange::Configure(new)
                if new.has(Setting::Exclusive) && !writers::is_exclusive(state, *id) =>
            {
                *id
            }
            VolumeChange::Remove | VolumeChange::Purge | VolumeChange::Restore(_) => *id,
            _ => return None,
        },
        VolumeRequest::Clone(CloneEntry::Replace { new, .. }) if can_release => *new,
        VolumeRequest::Clone(CloneEntry::Replace { old, .. } | CloneEntry::Succeed { old, .. }) => {
            *old
        }
        _ => return None,
    };
    (!can_release || staged_for(state.catalog.get(id)?).is_some()).then_some(id)
}
