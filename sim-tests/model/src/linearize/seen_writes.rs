//! Finds the writes with unknown outcomes whose bytes a later read has returned.
//!
//! The search normally tries such a write last. If the read comes much later, it would first try every order of all the
//! calls in between.

use std::collections::BTreeSet;

use polyfs_schema::vfs::{Call, Reply};

use crate::history::{Event, Kind};

/// So many random bytes identify a write.
const PREFIX_BYTES: usize = 8;

/// The indexes of these writes.
pub(super) fn of(events: &[Event]) -> BTreeSet<usize> {
    let is_seen = |number: &usize| {
        let write = &events[*number];
        let (Kind::Call, Call::Write { ino, data, .. }, None) =
            (write.kind, &write.call, &write.ended)
        else {
            return false;
        };
        let Some(prefix) = data.get(..PREFIX_BYTES) else {
            return false;
        };
        let returns_prefix = |read: &Event| match (&read.call, &read.ended) {
            (Call::Read { ino: file, .. }, Some((_, Ok(Reply::Data(bytes))))) if file == ino => {
                bytes.windows(PREFIX_BYTES).any(|window| window == prefix)
            }
            _ => false,
        };
        events[*number..].iter().any(returns_prefix)
    };
    (0..events.len()).filter(is_seen).collect()
}
