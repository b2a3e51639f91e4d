//! The log entries that the deletion of garbage costs.

use super::*;

/// The time of the first step, in milliseconds.
const STEP_MS: u64 = 500;

/// What one input has caused.
#[derive(Debug, Default)]
struct Effects {
    deletions: Vec<(Token, Vec<ChunkName>)>,
    proposals: Vec<CommandBody>,
}

fn feed(leader: &mut Leader, state: &MemKv, at_ms: u64, input: Input) -> Effects {
    leader.handle_input(now(at_ms), state, input).unwrap();
    let mut effects = Effects::default();
    while let Some(output) = leader.poll_output() {
        if let Output::DeleteChunks { token, chunks } = output {
            effects.deletions.push((token, chunks));
        } else if let Output::Propose { command, .. } = output {
            effects.proposals.push(command.body);
        }
    }
    effects
}

/// A leader with `count` garbage chunks whose first batch has been deleted. Also returns the entry that reports that batch,
/// and the proposals so far.
fn after_first_deletion(count: u64) -> (Leader, MemKv, CommandBody, Vec<CommandBody>) {
    let mut state = region();
    let run = Run {
        first: 0,
        count,
        version: 1,
        written: true,
    };
    let ino = Ino::new(Place::new(Bucket(0), 0), 1);
    crate::garbage::add(&mut state, ino, &[run]).unwrap();
    let mut leader = lead(&state);
    let mut step = feed(&mut leader, &state, STEP_MS, Input::Tick);
    let (token, chunks) = step.deletions.remove(0);
    let answer = Some(TxnReply::Finished);
    let deleted = Input::TxnAnswer { token, answer };
    let proposals = feed(&mut leader, &state, STEP_MS + 10, deleted).proposals;
    let report = CommandBody::Meta(MetaOp::Reclaimed { chunks });
    (leader, state, report, proposals)
}

#[test]
fn deleted_chunks_are_reported_with_the_next_proposal() {
    let (mut leader, state, report, early) = after_first_deletion(3);
    assert_eq!(early, []);
    let op = MetaOp::NotOpen {
        inos: vec![Ino::new(Place::new(Bucket(0), 0), 9)],
    };
    let header = Header {
        group: GroupId(1),
        epoch: Epoch(1),
        session: SessionId(7),
        renewal: Renewal(1),
        slot: None,
        seen: Timestamp::default(),
        aside: Aside::default(),
    };
    let body = RequestBody::MetaOp(op.clone());
    let request = Input::request(Asker(1), None, Request { header, body }, Bytes::new());
    let proposals = feed(&mut leader, &state, STEP_MS + 20, request).proposals;
    assert_eq!(proposals, [CommandBody::Meta(op), report]);
}

#[test]
fn an_idle_region_reports_deleted_chunks_before_its_next_step() {
    let (mut leader, state, report, _) = after_first_deletion(3);
    let due_ms = STEP_MS + 250;
    assert_eq!(leader.poll_timeout().unwrap().0, now(due_ms).mono);
    let proposals = feed(&mut leader, &state, due_ms, Input::Tick).proposals;
    assert_eq!(proposals, [report]);
    assert_eq!(leader.poll_timeout().unwrap().0, now(2 * STEP_MS).mono);
}

#[test]
fn a_full_step_is_reported_at_once() {
    let (_, _, report, proposals) = after_first_deletion(300);
    assert_eq!(proposals, [report]);
}

#[test]
fn the_step_after_a_full_one_deletes_no_chunk_again() {
    let (mut leader, state, ..) = after_first_deletion(300);
    let step = feed(&mut leader, &state, STEP_MS + 10, Input::Tick);
    let chunks = step.deletions.iter().flat_map(|it| &it.1);
    let numbers = Vec::from_iter(chunks.map(|it| it.number));
    assert_eq!(numbers, Vec::from_iter(256..300));
}
