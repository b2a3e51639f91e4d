//! Which writable sessions an exclusive volume admits (P16).
//!
//! A new mount waits until every earlier writable session is forgotten, which means that all regions refuse it, and then
//! starts a new epoch. A mount that has lost its session gets another only while its epoch is the current one.

#[cfg(test)]
mod tests;

use alloc::string::String;
use alloc::vec::Vec;

use polyfs_schema::ids::{SessionId, VolumeId};
use polyfs_schema::planted;
use polyfs_schema::security::PublicKey;
use polyfs_schema::volume::{Setting, VolumeChange, VolumeEntry, VolumeError};
use polyfs_schema::writer::{OpenWriter, WriterEpoch, WriterRefusal};

use super::{MasterState, Session, occupancy, tokens};
use crate::entry::Reply;
use crate::legacy::Rule;

/// What a request says about its mount's epoch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Claim {
    Unstated,
    NewMount,
    Resumes(SessionId),
}

/// A mount that requests a session.
#[derive(Clone, Copy, Debug)]
pub struct Applicant<'a> {
    token: Option<PublicKey>,
    pub(super) volume: &'a str,
    pub(super) nonce: u64,
    claim: Claim,
}

impl<'a> Applicant<'a> {
    /// The sender of a request that states no epoch.
    #[must_use]
    pub const fn plain(token: Option<PublicKey>, volume: &'a str, nonce: u64) -> Self {
        Self {
            token,
            volume,
            nonce,
            claim: Claim::Unstated,
        }
    }

    /// The sender of `request`.
    #[must_use]
    pub fn writer(token: Option<PublicKey>, request: &'a OpenWriter) -> Self {
        Self {
            claim: request.previous.map_or(Claim::NewMount, Claim::Resumes),
            ..Self::plain(token, &request.volume, request.nonce)
        }
    }
}

/// Whether a volume admits only one writable mount.
#[must_use]
pub fn is_exclusive(state: &MasterState, volume: VolumeId) -> bool {
    Rule::ExclusiveVolumes.holds_at(state.level)
        && state.catalog.settings(volume).has(Setting::Exclusive)
}

/// A volume's writable sessions that some region may still accept.
pub(super) fn writable(
    state: &MasterState,
    volume: VolumeId,
) -> impl Iterator<Item = (SessionId, &Session)> {
    let all = state.sessions.iter().map(|(id, session)| (*id, session));
    all.filter(move |(_, session)| session.volume == volume && !session.read_only)
}

/// Why the applicant cannot have a writable session now. `None` also if other rules decide the request: if it is a retry,
/// or names a volume that is missing or that its token cannot write.
#[must_use]
pub fn refusal(state: &MasterState, applicant: &Applicant<'_>) -> Option<WriterRefusal> {
    let volume = state.volumes.get(applicant.volume)?.id;
    let epoch = state.catalog.writer_epochs().get(&volume);
    let is_exclusive = is_exclusive(state, volume);
    if !is_exclusive && epoch.is_none() {
        return None;
    }
    if let Some(key) = applicant.token {
        tokens::rights(state, key, None).filter(|it| it.volume == volume && !it.read_only)?;
    }
    if writable(state, volume).any(|(_, it)| it.nonce == applicant.nonce && !it.ended) {
        return None;
    }
    match applicant.claim {
        Claim::Unstated => return Some(WriterRefusal::EpochRequired),
        Claim::Resumes(previous) => {
            let is_current = previous <= state.header.last_session
                && epoch.is_some_and(|epoch| epoch.includes(previous));
            if !is_current && !planted!("fenced_writer_resumes") {
                return Some(WriterRefusal::Fenced);
            }
        }
        Claim::NewMount => {}
    }
    // The current writer need not wait for its own sessions. A token must own them, since it could name any session.
    let is_own = |id: SessionId| {
        let is_owner = |key| tokens::sessions(state, key).any(|own| own == id);
        applicant.claim != Claim::NewMount && applicant.token.is_none_or(is_owner)
    };
    let (session, holder) = writable(state, volume)
        .filter(|(id, _)| is_exclusive && !is_own(*id))
        .max_by_key(|(_, it)| !it.ended)?;
    Some(WriterRefusal::Held {
        session,
        host: String::new(),
        is_ending: holder.ended,
    })
}

/// Applies `Entry::CreateWriter`.
pub(super) fn open(
    state: &mut MasterState,
    token: Option<PublicKey>,
    request: &OpenWriter,
) -> Reply {
    let applicant = Applicant::writer(token, request);
    match token {
        _ if !Rule::ExclusiveVolumes.holds_at(state.level) => Reply::NotFound,
        Some(key) => tokens::open_session(state, key, &applicant, false),
        None => state.create_session(&applicant, false),
    }
}

/// Starts a new epoch if `session` is the first of a new mount.
pub(super) fn admitted(
    state: &mut MasterState,
    applicant: &Applicant<'_>,
    volume: VolumeId,
    session: SessionId,
) {
    if applicant.claim == Claim::NewMount && is_exclusive(state, volume) {
        let epoch = WriterEpoch {
            first: session,
            adopted: None,
        };
        state.catalog.set_writer_epoch(volume, epoch);
        // The earlier writers are fenced.
        occupancy::remove_ended(state, |it| it.volume == volume);
    }
}

/// The epoch that begins if `entry` makes a volume exclusive. It adopts the writer that uses the volume, and fences any other.
pub(super) fn adoption(
    state: &MasterState,
    entry: &VolumeEntry,
) -> Result<Option<WriterEpoch>, VolumeError> {
    let VolumeEntry::Change {
        id,
        change: VolumeChange::Configure(settings),
        ..
    } = entry
    else {
        return Ok(None);
    };
    let is_turned_on = Rule::ExclusiveVolumes.holds_at(state.level)
        && settings.has(Setting::Exclusive)
        && !is_exclusive(state, *id);
    let Some(record) = state.catalog.get(*id).filter(|_| is_turned_on) else {
        return Ok(None);
    };
    let mut writers = occupancy::writers(state, *id);
    let adopted = writers.next();
    if writers.next().is_some() {
        // Hosts are not replicated: the master that responds adds them.
        return Err(VolumeError::SeveralWriters {
            name: record.name.clone(),
            hosts: Vec::new(),
        });
    }
    let first = SessionId(state.header.last_session.0 + 1);
    Ok(Some(WriterEpoch { first, adopted }))
}
