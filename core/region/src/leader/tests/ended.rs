//! Sessions that are over: when that is written down, and what is left of them.

use super::*;

/// P8: who can't reach the master has not heard that its session is over, and reads under its leases until their term is.
/// Nobody is let in before, here or by a later leader, which waits only for sessions that are not over.
#[test]
fn a_session_is_over_here_only_when_its_leases_are() {
    let (mut state, file) = with_file();
    let mut leader = lead(&state);
    let open = |session, lease| open_by(session, file, lease);
    let (dead, other) = (SessionId(5), SessionId(6));
    let mut give = |at, input| driven(&mut leader, &mut state, at, input);
    let granted = |wants: &[Output]| {
        let grant = |want: &Output| {
            let Output::Answer { answer, .. } = want else {
                return false;
            };
            matches!(
                answer,
                Answer::Meta(Ok(
                    MetaReply::Granted(_) | MetaReply::Inode { grant: Some(_), .. }
                ))
            )
        };
        wants.iter().any(grant)
    };
    let ends = |wants: &[Output]| {
        let end = MetaOp::EndSession {
            session: dead,
            unheard: false,
        };
        let end = CommandBody::Meta(end);
        wants
            .iter()
            .any(|want| matches!(want, Output::Propose { command, .. } if command.body == end))
    };
    assert!(granted(&give(0, open(dead, LeaseKind::Shared))));
    let over = || Input::SessionOver { session: dead };
    let renew = |session| Input::Renew {
        asker: Asker(2),
        session,
        renewal: Renewal(1),
        assertion: None,
    };
    give(900, renew(other));
    assert!(!ends(&give(1000, over())), "it may still read");
    let renewed = give(1100, renew(dead));
    assert!(
        matches!(renewed[..], [Output::Renewed { renewed: None, .. }]),
        "{renewed:?}"
    );
    let refused = give(1200, open(dead, LeaseKind::Shared));
    let ended = Answer::Refused(Refusal::SessionEnded);
    assert!(matches!(&refused[..], [Output::Answer { answer, .. }] if *answer == ended));
    assert!(!granted(&give(1900, open(other, LeaseKind::Exclusive))));
    assert!(!ends(&give(1999, over())));
    assert!(!granted(&give(1999, Input::Tick)));
    assert!(
        granted(&give(2000, Input::Tick)),
        "the dead one is shut out"
    );
    assert!(ends(&give(2000, over())));
}

/// P8, P9: a mount wrote beyond the end of a file and died before it committed the size, and nobody opened the file until two
/// leaders later. Only the first of them knew what it held, only the second that there was something that it did not know.
#[test]
fn what_a_session_held_that_ended_unheard_is_shut_out_by_any_later_leader() {
    let (mut state, file) = with_file();
    let (dead, other) = (SessionId(5), SessionId(6));
    let opened = |leader: &mut Leader, state: &mut MemKv, at, session| {
        let wants = driven(
            leader,
            state,
            at,
            open_by(session, file, LeaseKind::Exclusive),
        );
        assert!(wants.iter().any(|want| granted_serial(want).is_some()));
        let inode = inode::get(state, file).expect("memory");
        inode.expect("it is there").fence
    };
    assert_eq!(opened(&mut lead(&state), &mut state, 0, dead), Fence(0));
    let mut second = lead(&state);
    driven(&mut second, &mut state, 2000, Input::Tick);
    let over = Input::SessionOver { session: dead };
    driven(&mut second, &mut state, 2001, over);
    assert!(crate::is_over(&state, dead).expect("memory"));
    let mut third = lead(&state);
    let fence = opened(&mut third, &mut state, 1, other);
    assert!(fence > Fence(0), "the dead one may still write");
    let again = opened(&mut lead(&state), &mut state, 2002, other);
    assert_eq!(again, fence, "once is enough");
}

/// The same with one leader, which knows all: it writes the end down when the last file is fenced, and nothing is in doubt.
#[test]
fn a_session_that_was_heard_ends_when_it_is_shut_out_and_leaves_no_doubt() {
    let (mut state, file) = with_file();
    let (dead, other) = (SessionId(5), SessionId(6));
    let mut leader = lead(&state);
    let open = |session| open_by(session, file, LeaseKind::Exclusive);
    driven(&mut leader, &mut state, 0, open(dead));
    let over = Input::SessionOver { session: dead };
    let ordered = driven(&mut leader, &mut state, 2000, over);
    let ordered = ordered.iter().filter_map(|want| {
        if let Output::Propose { command, .. } = want {
            Some(&command.body)
        } else {
            None
        }
    });
    let takeover = CommandBody::Meta(MetaOp::Takeover { ino: file, dead });
    let end = CommandBody::Meta(MetaOp::EndSession {
        session: dead,
        unheard: false,
    });
    assert_eq!(ordered.collect::<Vec<_>>(), [&takeover, &end]);
    let next = driven(&mut lead(&state), &mut state, 2001, open(other));
    assert!(next.iter().any(|want| granted_serial(want).is_some()));
    let fence = inode::get(&state, file)
        .expect("memory")
        .expect("it is there")
        .fence;
    assert_eq!(fence, Fence(1), "nobody was shut out again");
}

/// P8: the term of a silent mount has run out during the election. One that is heard of may only be slow to assert.
#[test]
fn after_an_election_a_silent_holder_is_shut_out_sooner_than_a_slow_one() {
    for (is_heard, until) in [(false, 1000), (true, 2000)] {
        let (mut state, file) = with_file();
        let (holder, other) = (SessionId(5), SessionId(6));
        let open = |session| open_by(session, file, LeaseKind::Exclusive);
        let mut first = lead(&state);
        driven(&mut first, &mut state, 0, open(holder));
        let config = Config {
            term: 2,
            vacancy: Duration::from_millis(1400),
            ..first.env.config
        };
        let mut next = Leader::new(config, 1, now(0), &state).expect("memory");
        let mut grants = |at, input| {
            let wants = driven(&mut next, &mut state, at, input);
            wants.iter().any(|want| granted_serial(want).is_some())
        };
        assert!(!grants(1, open(other)));
        if is_heard {
            grants(
                900,
                Input::Renew {
                    asker: Asker(2),
                    session: holder,
                    renewal: Renewal(1),
                    assertion: None,
                },
            );
        }
        assert!(!grants(until - 1, Input::Tick));
        assert!(grants(until, Input::Tick));
    }
}
