//! The one definition of a volume that is *in use* (P21).
//!
//! A volume is in use while it has a session that has not ended, which includes a retained one, or an *occupant*. An occupant is
//! a mount without a timeout. Its record outlasts a session that a lock or a snapshot has ended during its absence, because the mount
//! resumes when it returns. The record goes when the mount unmounts, returns, is fenced or released, or has been absent for as long
//! as its session could have been retained.

use alloc::string::String;
use alloc::vec::Vec;

use polyfs_collections::SortedMap;
use polyfs_schema::ids::{SessionId, VolumeId};
use polyfs_schema::level::Level;
use polyfs_schema::planted;
use polyfs_schema::snapshot::Holder;
use polyfs_schema::time::Instant;

use super::courtesy::PATIENT_RETENTION;
use super::journal::RecordId;
use super::{MasterState, Occupant, TABLE_MAX, TEXT_BYTES_MAX};
use crate::entry::Reply;

/// Whether a volume has any [`users`].
#[must_use]
pub fn is_in_use(state: &MasterState, volume: VolumeId) -> bool {
    users(state, volume).next().is_some()
}

/// The latest session of each mount that keeps a volume in use.
pub fn users(state: &MasterState, volume: VolumeId) -> impl Iterator<Item = SessionId> {
    let sessions = state.sessions.iter();
    let open = sessions.filter(move |(_, it)| it.volume == volume && !it.ended);
    let absent = ended(state)
        .filter(move |(_, it)| it.volume == volume && !planted!("command_evicts_absent_mount"));
    open.map(|(id, _)| *id).chain(absent.map(|(id, _)| id))
}

/// Those of the [`users`] that can write.
pub fn writers(state: &MasterState, volume: VolumeId) -> impl Iterator<Item = SessionId> {
    users(state, volume).filter(|id| state.sessions.get(id).is_none_or(|it| !it.read_only))
}

/// The occupants whose sessions have ended.
pub fn ended(state: &MasterState) -> impl Iterator<Item = (SessionId, &Occupant)> {
    let all = state.occupants.iter().map(|(id, it)| (*id, it));
    all.filter(|(id, _)| state.sessions.get(id).is_none_or(|it| it.ended))
}

/// Runs before a session ends. That of a snapshot is no use of its volume, or every backup would be one.
pub(super) fn record_last_use(state: &mut MasterState, session: SessionId) {
    if let Some(at) = state.applying_at
        && let Some(open) = state.sessions.get(&session).filter(|it| !it.ended)
        && state.level >= Level::LAST_USES
        && state.catalog.get(open.volume).is_some()
        && (!open.read_only
            || state
                .snapshots
                .pinned_by(Holder::Session(session))
                .is_empty())
    {
        state.catalog.last_uses.insert(open.volume, at);
    }
}

/// Applies `Entry::SetOccupant`.
pub(super) fn set(state: &mut MasterState, session: SessionId, host: Option<String>) -> Reply {
    let Some(host) = host else {
        remove(state, session);
        return Reply::Done;
    };
    let open = state.sessions.get(&session).filter(|it| !it.ended);
    let writable = open.filter(|it| !it.read_only && state.level >= Level::OCCUPANTS);
    let Some(volume) = writable.map(|it| it.volume) else {
        return Reply::NotFound;
    };
    if host.len() > TEXT_BYTES_MAX || state.occupants.len() >= TABLE_MAX {
        return Reply::TooLarge;
    }
    // A new session does not name its mount's previous one, so the host stands for the mount.
    let occupant = Occupant { volume, host };
    remove_ended(state, |it| *it == occupant);
    state.will_change(RecordId::Occupant(session));
    state.occupants.insert(session, occupant);
    Reply::Done
}

/// Removes the chosen occupants, unless their sessions are open.
pub(super) fn remove_ended(state: &mut MasterState, is_chosen: impl Fn(&Occupant) -> bool) {
    let chosen = ended(state).filter(|(_, it)| is_chosen(it));
    for session in Vec::from_iter(chosen.map(|(id, _)| id)) {
        remove(state, session);
    }
}

fn remove(state: &mut MasterState, session: SessionId) {
    state.will_change(RecordId::Occupant(session));
    state.occupants.remove(&session);
}

/// When one master last had contact with each occupant. A new master gives each the whole time again.
#[derive(Debug, Default)]
pub struct Contacts(SortedMap<SessionId, Instant>);

impl Contacts {
    /// The session's mount has reached the master.
    pub fn record(&mut self, now: Instant, session: SessionId) {
        if let Some(last) = self.0.get_mut(&session) {
            *last = now;
        }
    }

    /// The occupants that have been absent for too long. Call it regularly.
    pub fn overdue(&mut self, now: Instant, state: &MasterState) -> Vec<SessionId> {
        self.0.retain(|id, _| state.occupants.contains_key(id));
        for id in state.occupants.keys() {
            self.0.entry(*id).or_insert(now);
        }
        let ended = ended(state).map(|(id, _)| id);
        ended
            .filter(|id| now.since(self.0[id]) >= PATIENT_RETENTION)
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use polyfs_schema::volume::{
        CloneEntry, Setting, VolumeChange, VolumeEntry, VolumeError, VolumeRecord, VolumeRequest,
        VolumeSettings,
    };
    use polyfs_schema::writer::OpenWriter;

    use super::super::courtesy::contended_by;
    use super::super::tests::bootstrapped;
    use super::*;
    use crate::entry::Entry;

    fn change(state: &MasterState, id: VolumeId, change: VolumeChange) -> VolumeEntry {
        let revision = state.catalog.get(id).unwrap().revision;
        VolumeEntry::Change {
            id,
            revision,
            change,
        }
    }

    fn create(state: &mut MasterState, name: &str) -> VolumeId {
        let VolumeRecord {
            name, quota, root, ..
        } = VolumeRecord::plain(name.into());
        state.apply(Entry::Volume(VolumeEntry::Create { name, quota, root }));
        let id = state.header.last_volume;
        state.apply(Entry::Volume(change(state, id, VolumeChange::Activate)));
        id
    }

    /// Mounts `db` without a timeout.
    fn mount(state: &mut MasterState, host: &str) -> SessionId {
        let request = OpenWriter {
            volume: "db".into(),
            nonce: state.header.last_session.0,
            previous: None,
        };
        let token = None;
        state.apply(Entry::CreateWriter { token, request });
        let session = state.header.last_session;
        let reply = state.apply(Entry::SetOccupant(session, Some(host.into())));
        assert_eq!(reply, Reply::Done);
        session
    }

    fn end(state: &mut MasterState, session: SessionId) {
        state.apply(Entry::EndSession { session });
        state.apply(Entry::ForgetSession { session });
        let reloaded = MasterState::from_pieces(state.pieces());
        assert_eq!(reloaded.as_ref(), Some(&*state));
    }

    fn exclusive() -> VolumeChange {
        VolumeChange::Configure(VolumeSettings::default().with(Setting::Exclusive, true))
    }

    #[test]
    fn an_occupant_without_a_session_stops_every_command_until_it_is_released() {
        let state = &mut bootstrapped();
        let (old, new) = (create(state, "db"), create(state, "copy"));
        let sessions = ["a", "b"].map(|host| mount(state, host));
        sessions.into_iter().for_each(|it| end(state, it));
        let renamed = VolumeChange::Restore("other".into());
        let changes = [
            VolumeChange::Remove,
            VolumeChange::Purge,
            renamed,
            exclusive(),
        ];
        let changes = changes.map(|it| Entry::Volume(change(state, old, it)));
        let copy = Entry::Clone(CloneEntry::Succeed { old, new });
        for entry in changes.into_iter().chain([copy]) {
            let (mut released, reply) = (state.clone(), state.apply(entry.clone()));
            let is_refused = matches!(
                reply,
                Reply::VolumeChanged(Err(
                    VolumeError::Mounted { .. } | VolumeError::SeveralWriters { .. }
                ))
            );
            assert!(is_refused, "{entry:?}: {reply:?}");
            for session in sessions {
                released.apply(Entry::SetOccupant(session, None));
            }
            assert!(matches!(released.apply(entry), Reply::VolumeChanged(Ok(_))));
        }
    }

    #[test]
    fn the_last_use_is_the_first_end_of_the_last_session_and_goes_with_the_volume() {
        let state = &mut bootstrapped();
        let db = create(state, "db");
        let mut last_use = |level, seconds| {
            let session = mount(state, "a");
            state.level = level;
            for seconds in [seconds, seconds + 1] {
                let at = polyfs_schema::time::Timestamp { seconds, nanos: 0 };
                state.apply_all(at, [Entry::EndSession { session }].into());
            }
            state.level = Level::LAST_USES;
            state.apply(Entry::SetOccupant(session, None));
            end(state, session);
            state.catalog.last_uses().get(&db).map(|it| it.seconds)
        };
        assert_eq!(last_use(Level::BASE, 10), None);
        assert_eq!(last_use(Level::LAST_USES, 20), Some(20));
        assert_eq!(last_use(Level::LAST_USES, 30), Some(30));
        for step in [VolumeChange::Purge, VolumeChange::Forget] {
            state.apply(Entry::Volume(change(state, db, step)));
        }
        assert!(state.catalog.last_uses().is_empty());
    }

    #[test]
    fn an_occupant_goes_when_it_returns_or_is_fenced() {
        let state = &mut bootstrapped();
        let db = create(state, "db");
        let first = mount(state, "a");
        end(state, first);
        let second = mount(state, "a");
        end(state, second);
        assert!(users(state, db).eq([second]));
        state.apply(Entry::Volume(change(state, db, exclusive())));
        assert!(state.catalog.writer_epochs()[&db].includes(second));
        let successor = mount(state, "b");
        assert!(users(state, db).eq([successor]));
    }

    #[test]
    fn an_occupant_is_overdue_an_hour_after_its_last_contact() {
        let (state, mut contacts) = (&mut bootstrapped(), Contacts::default());
        create(state, "db");
        let (session, start) = (mount(state, "a"), Instant(0));
        assert_eq!(contacts.overdue(start, state), []);
        let last = start + PATIENT_RETENTION;
        contacts.record(last, session);
        end(state, session);
        assert_eq!(contacts.overdue(last + PATIENT_RETENTION / 2, state), []);
        assert_eq!(contacts.overdue(last + PATIENT_RETENTION, state), [session]);
    }

    #[test]
    fn a_removal_ends_a_retention_only_on_a_staged_volume_or_below_level_11() {
        let state = &mut bootstrapped();
        let ids = ["db", "db.importing-0123456789abcdef"].map(|name| create(state, name));
        for (level, expected) in [
            (Level::OCCUPANTS, [None, Some(ids[1])]),
            (Level(10), ids.map(Some)),
        ] {
            state.level = level;
            let request = |id| VolumeRequest::Propose(change(state, id, VolumeChange::Purge));
            assert_eq!(ids.map(|id| contended_by(state, &request(id))), expected);
        }
    }
}
