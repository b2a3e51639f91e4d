//! The records of seen and ended sessions.

use polyfs_seeds::check_property;
use polyfs_seeds::strategies::permutation;

use super::*;
use crate::mem::MemKv;
use std::collections::BTreeSet;

fn records(state: &MemKv) -> usize {
    let (from, to) = key::all_of(Kind::Session);
    state.scan(&from, &to, usize::MAX).expect("memory").len()
}

#[test]
fn adjacent_ended_sessions_share_one_record_in_any_order() {
    check_property(200, (permutation(1..41), 0..3_u64), |(order, seen)| {
        let mut state = MemKv::default();
        let mut over = BTreeSet::new();
        for id in 1..=40 {
            if id % 3 == seen {
                note_seen(&mut state, SessionId(id)).expect("memory");
            }
        }
        for id in order.into_iter().map(|id| id as u64) {
            // Session 17 stays alive.
            if id != 17 {
                end(&mut state, SessionId(id), false).expect("memory");
                over.insert(id);
            }
            for id in 0..=45 {
                let known = is_over(&state, SessionId(id)).expect("memory");
                assert_eq!(known, over.contains(&id), "session {id}");
            }
            let alive = alive(&state).expect("memory");
            assert!(alive.iter().all(|id| !over.contains(&id.0)));
        }
        // One record on each side of the live session, and its own if it was seen.
        assert!(records(&state) <= 3, "{}", records(&state));
    });
}

#[test]
fn the_record_of_a_single_ended_session_is_read_and_merged() {
    let mut state = MemKv::default();
    super::super::write(&mut state, &key::session(SessionId(7)), &Life::Over).expect("memory");
    assert!(is_over(&state, SessionId(7)).expect("memory"));
    assert!(!is_over(&state, SessionId(6)).expect("memory"));
    end(&mut state, SessionId(8), false).expect("memory");
    assert_eq!(records(&state), 1);
    assert!(is_over(&state, SessionId(7)).expect("memory"));
}
