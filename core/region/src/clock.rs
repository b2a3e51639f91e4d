//! The region's clock, which stamps each entry (P9).
//!
//! A *stamp* is a time with a generation in the high bits of its seconds. Stamps rise strictly, and order change records,
//! writing marks and replicas. Files get only the time. When that is far ahead, a new generation sets it back.

use polyfs_schema::command::{Command, CommandBody};
use polyfs_schema::ids::SessionId;
use polyfs_schema::kv::{Kv, KvError, KvRead};
use polyfs_schema::place::Places;
use polyfs_schema::records::Inode;
use polyfs_schema::records::key;
pub(crate) use polyfs_schema::stamp::{generation_of, in_generation, time_of};
use polyfs_schema::time::Timestamp;
use polyfs_schema::txn::Decision;

use super::record;
use crate::legacy::Rule;

pub(crate) fn last_stamp(state: &dyn KvRead) -> Result<Option<Timestamp>, KvError> {
    record::read(state, "clock", &key::clock())
}

/// Whether a stored time is far ahead of `now`, and the region's level allows correcting it.
pub(crate) fn is_misdated(
    state: &dyn KvRead,
    time: Timestamp,
    now: Timestamp,
) -> Result<bool, KvError> {
    Ok(time.is_far_after(now) && Rule::ClockCorrection.holds(state)?)
}

/// The time of a new volume's root. No mount has set the clock back yet, and a root follows no earlier change.
pub(crate) fn root_time(
    state: &dyn KvRead,
    time: Timestamp,
    now: Timestamp,
) -> Result<Timestamp, KvError> {
    Ok(if is_misdated(state, time, now)? {
        now
    } else {
        time
    })
}

/// Whether the region's clock is far ahead of `now`, and may be set back.
pub(crate) fn is_ahead(state: &dyn KvRead, now: Timestamp) -> Result<bool, KvError> {
    is_misdated(state, time_of(last_stamp(state)?.unwrap_or_default()), now)
}

/// Sets the clock back if two other clocks are far behind it. One is not enough, since that may be the wrong one.
pub(super) fn correct(state: &mut dyn Kv, command: &Command) -> Result<(), KvError> {
    let now = match command.body {
        CommandBody::Finish {
            decision: Decision::Commit(decided),
            ..
        } => command.time.max(decided),
        // The leader has compared its clock with the mount's.
        CommandBody::Meta(_) | CommandBody::Data(_) | CommandBody::Begin { .. }
            if command.session != SessionId::CLUSTER =>
        {
            command.time
        }
        CommandBody::Meta(_)
        | CommandBody::Data(_)
        | CommandBody::Begin { .. }
        | CommandBody::Prepare { .. }
        | CommandBody::Decide { .. }
        | CommandBody::Finish { .. }
        | CommandBody::Forget { .. }
        | CommandBody::Unleased { .. } => return Ok(()),
    };
    if now.seconds <= 0 || !is_ahead(state, now)? {
        return Ok(());
    }
    let generation = generation_of(last_stamp(state)?.unwrap_or_default());
    record::write(state, &key::clock(), &in_generation(generation + 1, now))
}

/// A decision as a participant applies it at `now`. A coordinator's wrong clock must not spread: each transaction would
/// use up a generation.
pub(super) fn localise(
    state: &dyn KvRead,
    decision: Decision,
    now: Timestamp,
) -> Result<Decision, KvError> {
    Ok(match decision {
        Decision::Commit(time) if is_misdated(state, time, now)? && !is_ahead(state, now)? => {
            Decision::Commit(now)
        }
        Decision::Commit(_) | Decision::Abort => decision,
    })
}

/// Returns and records the stamp of an entry that was accepted at `time`.
pub(super) fn stamp(state: &mut dyn Kv, time: Timestamp) -> Result<Timestamp, KvError> {
    let last = last_stamp(state)?.unwrap_or_default();
    let stamp = in_generation(generation_of(last), time).max(last.next());
    record::write(state, &key::clock(), &stamp)?;
    Ok(stamp)
}

/// The context in which a log entry is applied.
#[derive(Clone, Copy)]
pub(super) struct EntryContext {
    /// The region's range.
    pub(super) places: Places,
    /// The entry's time.
    pub(super) time: Timestamp,
}

impl EntryContext {
    /// The context of an entry that was accepted at `time`. Advances the region's clock.
    pub(super) fn at(state: &mut dyn Kv, places: Places, time: Timestamp) -> Result<Self, KvError> {
        Ok(Self {
            places,
            time: time_of(stamp(state, time)?),
        })
    }

    /// Records a change of an inode. Its ctime rises, unless it was far ahead.
    pub(super) fn touch(self, state: &dyn KvRead, inode: &mut Inode) -> Result<(), KvError> {
        inode.touch(self.time);
        if is_misdated(state, inode.ctime, self.time)? {
            inode.ctime = self.time;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use polyfs_schema::command::Descriptor;
    use polyfs_schema::ids::Epoch;
    use polyfs_schema::request::Space;

    #[test]
    fn a_transaction_spreads_no_wrong_clock() {
        let at = |seconds| Timestamp { seconds, nanos: 0 };
        let mut state = crate::mem::MemKv::default();
        let descriptor = Descriptor {
            space: Space::Meta,
            places: Places::ALL,
            epoch: Epoch(1),
        };
        crate::bootstrap(&mut state, &descriptor, None).unwrap();
        crate::raise_level(&mut state, polyfs_schema::level::Level::BASE).unwrap();
        stamp(&mut state, at(1000)).unwrap();
        for (decided, now, applied) in [(9000, 1001, 1001), (1030, 1001, 1030), (1001, 5, 1001)] {
            let found = localise(&state, Decision::Commit(at(decided)), at(now));
            assert_eq!(found, Ok(Decision::Commit(at(applied))));
        }
    }
}
