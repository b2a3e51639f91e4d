//! Locks exclude: a counter that is read and raised under a lock never takes the same number twice.

use std::collections::{BTreeMap, BTreeSet};

use polyfs_schema::place::Ino;
use polyfs_schema::vfs::Call;

use crate::log::Noted;

/// Numbers to which the counter was raised more than once, each time durably. What was not synced may be lost with its
/// mount, and the next is right to begin from what was there.
pub(crate) fn raised_twice(noted: &Noted, counter: Ino) -> Vec<String> {
    let (mut written, mut raised, mut wrong) = (BTreeMap::new(), BTreeSet::new(), Vec::new());
    for (event, timing) in noted.history.events().iter().zip(&noted.timings) {
        if !matches!(event.ended, Some((_, Ok(_)))) {
            continue;
        }
        match &event.call {
            Call::Write { ino, data, .. } if *ino == counter => {
                written.insert(timing.client, data.clone());
            }
            Call::Sync { ino, .. } if *ino == counter => {
                let number = written.remove(&timing.client);
                let number = number
                    .and_then(|data| Some(u64::from_le_bytes(data.as_ref().try_into().ok()?)));
                if let Some(number) = number
                    && !raised.insert(number)
                {
                    wrong.push(format!(
                        "client {} raised the counter to {number}, as another had",
                        timing.client
                    ));
                }
            }
            _ => {}
        }
    }
    wrong
}

#[cfg(test)]
mod tests {
    use super::*;
    use polyfs_model::history::ClientId;
    use polyfs_schema::vfs::{Handle, Reply};

    use crate::log::Timing;

    const COUNTER: Ino = Ino(7);

    /// Each client in turn writes a number; whether it was synced.
    fn raised(by: &[(usize, u64, bool)]) -> Vec<String> {
        let mut noted = Noted::default();
        let (ino, handle) = (COUNTER, Handle(1));
        for (client, number, synced) in by {
            let data = number.to_le_bytes().to_vec().into();
            let write = Call::Write {
                ino,
                handle,
                offset: Some(0),
                data,
                mapped: false,
            };
            let sync = Call::Sync {
                ino,
                handle: Some(handle),
                data_only: false,
            };
            for (call, done) in [(write, true), (sync, *synced)] {
                let event = noted.history.invoke(ClientId(1), call);
                if done {
                    noted.history.end(event, Ok(Reply::Done));
                }
                noted.timings.push(Timing {
                    client: *client,
                    ..Timing::default()
                });
            }
        }
        raised_twice(&noted, COUNTER)
    }

    #[test]
    fn a_lost_update_is_found() {
        assert_eq!(
            raised(&[(0, 1, true), (1, 2, true), (0, 3, true)]),
            Vec::<String>::new()
        );
        assert_eq!(raised(&[(0, 1, true), (1, 1, true)]).len(), 1);
        assert_eq!(
            raised(&[(0, 1, false), (1, 1, true)]),
            Vec::<String>::new(),
            "it may be lost"
        );
    }
}
