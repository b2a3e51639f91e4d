//! When the end of a session is logged, and what happens to its leases.

use super::*;

/// P8: a client that cannot reach the master does not know that its session is over, and reads under its leases until they
/// expire. No conflicting lease is granted before then, even by a later leader, which does not wait for ended sessions.
#[test]
fn a_session_ends_only_after_its_leases_expire() {
    let (mut state, file) = with_file();
    let mut leader = lead(&state);
    let open = |session, lease| open_by(session, file, lease);
    let (dead, other) = (SessionId(5), SessionId(6));
    let mut give = |at, input| drive(&mut leader, &mut state, at, input);
    let granted = |outputs: &[Output]| {
        let grant = |output: &Output| {
            let Output::Answer { answer, .. } = output else {
                return false;
            };
            matches!(
                answer,
                Answer::Meta(Ok(
                    MetaReply::Granted(_) | MetaReply::Inode { grant: Some(_), .. }
                ))
            )
        };
        outputs.iter().any(grant)
    };
    let ends = |outputs: &[Output]| {
        let end = MetaOp::EndSession {
            session: dead,
            unheard: false,
        };
        let end = CommandBody::Meta(end);
        outputs
            .iter()
            .any(|output| matches!(output, Output::Propose { command, .. } if command.body == end))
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
        "the dead session is fenced"
    );
    assert!(ends(&give(2000, over())));
}

/// P8, P9: a client writes beyond the end of a file and dies before it commits the size. The file is next opened two
/// leaders later. Only the first leader knew of the lease, and only the second knew that the session never reasserted.
#[test]
fn any_later_leader_fences_a_session_that_ended_unasserted() {
    let (mut state, file) = with_file();
    let (dead, other) = (SessionId(5), SessionId(6));
    let opened = |leader: &mut Leader, state: &mut MemKv, at, session| {
        let outputs = drive(
            leader,
            state,
            at,
            open_by(session, file, LeaseKind::Exclusive),
        );
        assert!(
            outputs
                .iter()
                .any(|output| granted_serial(output).is_some())
        );
        let inode = inode::get(state, file).expect("memory");
        inode.expect("it is there").fence
    };
    assert_eq!(opened(&mut lead(&state), &mut state, 0, dead), Fence(0));
    let mut second = lead(&state);
    drive(&mut second, &mut state, 2000, Input::Tick);
    let over = Input::SessionOver { session: dead };
    drive(&mut second, &mut state, 2001, over);
    assert!(crate::is_over(&state, dead).expect("memory"));
    let mut third = lead(&state);
    let fence = opened(&mut third, &mut state, 1, other);
    assert!(fence > Fence(0), "the dead session may still write");
    let again = opened(&mut lead(&state), &mut state, 2002, other);
    assert_eq!(again, fence, "one takeover is enough");
}

/// With a single leader all leases are known. It logs the end once the last file is fenced, and no other inode needs a
/// fence.
#[test]
fn a_session_with_known_leases_ends_once_they_are_fenced() {
    let (mut state, file) = with_file();
    let (dead, other) = (SessionId(5), SessionId(6));
    let mut leader = lead(&state);
    let open = |session| open_by(session, file, LeaseKind::Exclusive);
    drive(&mut leader, &mut state, 0, open(dead));
    let over = Input::SessionOver { session: dead };
    let ordered = drive(&mut leader, &mut state, 2000, over);
    let ordered = ordered.iter().filter_map(|output| {
        if let Output::Propose { command, .. } = output {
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
    let next = drive(&mut lead(&state), &mut state, 2001, open(other));
    assert!(next.iter().any(|output| granted_serial(output).is_some()));
    let fence = inode::get(&state, file)
        .expect("memory")
        .expect("it is there")
        .fence;
    assert_eq!(fence, Fence(1), "there is no second takeover");
}

/// P8: the term of an unresponsive client expires during the election. A client that has sent anything may only be slow to
/// reassert.
#[test]
fn after_an_election_an_unresponsive_holder_is_fenced_sooner_than_a_slow_one() {
    for (is_active, until) in [(false, 1000), (true, 2000)] {
        let (mut state, file) = with_file();
        let (holder, other) = (SessionId(5), SessionId(6));
        let open = |session| open_by(session, file, LeaseKind::Exclusive);
        let mut first = lead(&state);
        drive(&mut first, &mut state, 0, open(holder));
        let config = Config {
            term: 2,
            vacancy: Duration::from_millis(1400),
            ..first.env.config
        };
        let mut next = Leader::new(config, 1, now(0), &state).expect("memory");
        let mut grants = |at, input| {
            let outputs = drive(&mut next, &mut state, at, input);
            outputs
                .iter()
                .any(|output| granted_serial(output).is_some())
        };
        assert!(!grants(1, open(other)));
        if is_active {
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
