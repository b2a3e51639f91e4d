//! Mounts that wait for a slow lease holder.

use polyfs_schema::limits::PROGRESS_ROUND;

use super::*;

#[test]
fn retries_carry_the_holders_progress_and_the_query_keeps_its_place() {
    let (holder, waiter) = (SessionId(5), SessionId(6));
    for wants_lease in [false, true] {
        let (mut state, ino) = with_file();
        let mut leader = lead(&state);
        let mut give = |at, input| drive(&mut leader, &mut state, at, input);
        let granted = give(0, open_by(holder, ino, LeaseKind::Exclusive));
        let serial = granted.iter().find_map(granted_serial).unwrap();
        let query = || match wants_lease {
            true => open_by(waiter, ino, LeaseKind::Shared),
            false => by(waiter, RequestBody::MetaQuery(MetaQuery::GetAttr { ino })),
        };
        let report = |done| by(holder, RequestBody::LeaseDone(done));
        give(0, query());
        for reports in 1..=2_u64 {
            let at = reports * 600;
            give(at, report(LeaseDone::Flushed(ino, serial, PROGRESS_ROUND)));
            let outputs = give(at, query());
            assert!(outputs.iter().any(|it| matches!(it, Output::Recall { .. })));
            assert!(outputs.iter().any(|it| matches!(it,
                Output::Answer { answer: Answer::Refused(Refusal::Busy), payload, .. }
                    if payload[..] == reports.to_be_bytes())));
        }
        let outputs = give(1500, report(LeaseDone::Released(ino, serial)));
        let is_success = |it: &&Output| {
            matches!(
                it,
                Output::Answer {
                    answer: Answer::Meta(Ok(_)),
                    ..
                }
            )
        };
        assert_eq!(
            outputs.iter().filter(is_success).count(),
            2,
            "holder and waiter"
        );
    }
}
