//! The ends of sessions that a region records late and in bulk, because its nodes already refuse them (P18).

use alloc::vec::Vec;

use polyfs_schema::ids::SessionId;
use polyfs_schema::kv::{Kv, KvError, KvRead};
use polyfs_schema::records::key::{self, Kind};
use polyfs_schema::request::Space;
use polyfs_schema::session_ends::SessionSet;
use polyfs_schema::stored::Stored;

use super::session::{self, Life, Status};
use super::{open_tail, record, txn};

/// Whether a metadata region may hold locks, leases, open files, tails or transactions of an ended session. A data
/// region holds only slots, which delay nobody.
///
/// # Errors
/// If the state cannot be read.
pub fn is_affected(state: &dyn KvRead, ended: &SessionSet) -> Result<bool, KvError> {
    let places = record::descriptor(state)?.places;
    let mut users = session::alive(state)?;
    users.extend(open_tail::list(state)?.iter().map(|it| it.session));
    users.extend(txn::records(state, places)?.iter().map(|it| it.txn.session));
    Ok(users.iter().any(|it| ended.contains(*it)))
}

/// Whether the region logs the session's end before the master forgets it, so that its own state is authoritative.
///
/// # Errors
/// If the state cannot be read.
pub fn is_tracked(state: &dyn KvRead, session: SessionId) -> Result<bool, KvError> {
    Ok(record::descriptor(state)?.space == Space::Meta
        && session::status(state, session)? != Status::New)
}

/// The sessions whose end is recorded.
fn recorded(state: &dyn KvRead) -> Result<SessionSet, KvError> {
    let (from, to) = key::all_of(Kind::Session);
    let mut ranges = Vec::new();
    for (key, value) in state.scan(&from, &to, usize::MAX)? {
        let last = session::id_in(&key)?;
        match Life::from_stored(&value)? {
            Life::Over => ranges.push((last, last)),
            Life::OverFrom(first) => ranges.push((first, last)),
            Life::Seen | Life::SeenIn(_) => {}
        }
    }
    Ok(SessionSet::of_ranges(ranges))
}

/// The part of `ended` that [`apply`] would record. A tracked session is left out, since its leases must expire first.
pub(crate) fn unrecorded(state: &dyn KvRead, ended: &SessionSet) -> Result<SessionSet, KvError> {
    let tracked = match record::descriptor(state)?.space {
        Space::Meta => session::alive(state)?,
        Space::Data => Vec::new(),
    };
    let tracked = SessionSet::of_ranges(tracked.into_iter().map(|it| (it, it)).collect());
    Ok(ended.without(&tracked.union(&recorded(state)?)))
}

/// Records the ends of untracked sessions, and drops their slots.
pub(crate) fn apply(state: &mut dyn Kv, ended: &SessionSet) -> Result<(), KvError> {
    let (before, new) = (recorded(state)?, unrecorded(state, ended)?);
    for &(first, last) in before.union(&new).ranges() {
        if before.ranges().binary_search(&(first, last)).is_ok() {
            continue;
        }
        for (from, to) in [
            (key::session(first), key::session(last)),
            (key::slot(first, 0), key::slot(last, u8::MAX)),
            (key::carried_out(first, 0), key::carried_out(last, u8::MAX)),
        ] {
            if from < to {
                for (key, _) in state.scan(&from, &to, usize::MAX)? {
                    state.delete(&key)?;
                }
            }
        }
        let life = match first == last {
            true => Life::Over,
            false => Life::OverFrom(first),
        };
        record::write(state, &key::session(last), &life)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use polyfs_schema::command::Descriptor;
    use polyfs_schema::ids::Epoch;
    use polyfs_schema::place::Places;

    use super::*;
    use crate::mem::MemKv;

    /// Sessions 2 and 7 have used it, and session 4 has ended.
    fn region(space: Space) -> MemKv {
        let mut state = MemKv::default();
        let (places, epoch) = (Places::ALL, Epoch(1));
        crate::bootstrap(
            &mut state,
            &Descriptor {
                space,
                places,
                epoch,
            },
            None,
        )
        .unwrap();
        for id in [2, 7].map(SessionId) {
            session::note_seen(&mut state, id).unwrap();
            state.put(&key::slot(id, 63), b"response").unwrap();
        }
        session::end(&mut state, SessionId(4), false).unwrap();
        state
    }

    #[test]
    fn a_bulk_end_equals_single_ends_of_the_untracked_sessions() {
        for (space, tracked) in [(Space::Data, None), (Space::Meta, Some(2))] {
            for last in 1..7 {
                let ended = SessionSet::of_ranges([(SessionId(1), SessionId(last))].into());
                let (mut bulk, mut single) = (region(space), region(space));
                apply(&mut bulk, &ended).unwrap();
                for id in (1..=last).filter(|id| Some(*id) != tracked) {
                    session::end(&mut single, SessionId(id), false).unwrap();
                }
                let all = |state: &MemKv| state.scan(&[0], &[0xff], usize::MAX).unwrap();
                assert_eq!(all(&bulk), all(&single), "{space:?} up to {last}");
                assert_eq!(unrecorded(&bulk, &ended), Ok(SessionSet::default()));
            }
        }
    }
}
