//! Drives a leader one input at a time, and checks its outputs.

mod copy;
mod feed;
mod garbage;
mod held_replies;
mod rename;
mod session_end;
mod split;
mod unseal;
mod waiters;

use alloc::collections::BTreeSet;
use alloc::vec;
use alloc::vec::Vec;
use core::time::Duration;

use bytes::Bytes;
use polyfs_schema::attr::{FileKind, NewInode};
use polyfs_schema::command::{Applied, Command, CommandBody, Descriptor};
use polyfs_schema::error::FsError;
use polyfs_schema::ids::{Epoch, Fence, GroupId, Renewal, SessionId, VolumeId};
use polyfs_schema::place::{Bucket, Ino, Place, Places, Salt};
use polyfs_schema::records::key;
use polyfs_schema::request::{
    Answer, Aside, ChunkName, ContentOp, DataOp, DataQuery, DataReply, Header, Leadership,
    LeaseDone, LeaseKind, LeaseSerial, MetaOp, MetaQuery, MetaReply, Refusal, Request, RequestBody,
    Run, SlotUse, Space,
};
use polyfs_schema::time::{Instant, Now, Timestamp};
use polyfs_schema::txn::{Decision, Step, TxnId, TxnRecord, TxnReply};

use super::pending::Query;
use super::port::{Asker, Input, Output, Token};
use super::transaction::{Stage, Txn};
use super::{Config, Leader};
use crate::inode::{self, Inode};
use crate::mem::MemKv;

fn now(ms: u64) -> Now {
    Now {
        mono: Instant(0) + Duration::from_millis(ms),
        ..Now::default()
    }
}

/// A metadata region that holds only the first bucket.
pub(super) fn region() -> MemKv {
    bootstrapped(Space::Meta, Bucket(0).places())
}

/// A data region that holds all places.
fn data_region() -> MemKv {
    bootstrapped(Space::Data, Places::ALL)
}

fn bootstrapped(space: Space, places: Places) -> MemKv {
    let mut state = MemKv::default();
    let descriptor = Descriptor {
        space,
        places,
        epoch: Epoch(1),
    };
    crate::bootstrap(&mut state, &descriptor, None).expect("memory");
    state
}

fn lead(state: &MemKv) -> Leader {
    let config = Config {
        group: GroupId(1),
        term: 1,
        vacancy: Duration::ZERO,
        requests_max: 99,
    };
    Leader::new(config, 1, now(0), state).expect("memory")
}

/// Drains the outputs. Returns the requests to participants, and whether the leader proposes to forget a transaction.
fn drain_requests(leader: &mut Leader) -> (Vec<(Places, Token)>, bool) {
    let (mut asked, mut forgets) = (Vec::new(), false);
    while let Some(output) = leader.poll_output() {
        if let Output::AskTxn { token, places, .. } = output {
            asked.push((places, token));
        } else if let Output::Propose { command, .. } = output {
            forgets |= matches!(command.body, CommandBody::Forget { .. });
        }
    }
    (asked, forgets)
}

/// P7: a commit record stays until every participant has acknowledged it. One participant's two responses to a resent
/// decision do not count for another.
#[test]
fn a_commit_record_stays_until_each_participant_acknowledges() {
    let mut state = region();
    let txn = TxnId {
        session: SessionId(7),
        slot: SlotUse {
            slot: 0,
            sequence: 1,
        },
        place: Place(0),
        began: Timestamp::default(),
    };
    let elsewhere = |bucket| Step::Moved {
        ino: Ino::new(Place::new(Bucket(bucket), 0), 1),
        parent: None,
    };
    let record = TxnRecord {
        txn,
        steps: vec![elsewhere(1), elsewhere(2), elsewhere(3)],
        reply: MetaReply::Done,
        decision: Some(Decision::Commit(Timestamp::default())),
    };
    crate::write(&mut state, &key::txn(&txn), &record).expect("memory");
    let mut leader = lead(&state);
    let (first, _) = drain_requests(&mut leader);
    assert_eq!(first.len(), 3, "each participant gets the decision");
    let answer = |leader: &mut Leader, at, token, answer| {
        let input = Input::TxnAnswer { token, answer };
        leader.handle_input(now(at), &state, input).expect("memory");
    };
    // One participant is unreachable, and the others are slow. The decision may be resent to all meanwhile.
    answer(&mut leader, 10, first[0].1, None);
    leader
        .handle_input(now(400), &state, Input::Tick)
        .expect("memory");
    let (second, forgets) = drain_requests(&mut leader);
    assert!(!forgets);
    let last = first[2].0;
    for (places, token) in first[1..].iter().chain(&second) {
        if *places != last {
            answer(&mut leader, 450, *token, Some(TxnReply::Finished));
        }
    }
    let (third, forgets) = drain_requests(&mut leader);
    assert!(!forgets, "the last participant has not acknowledged");
    // The first request to the last participant times out.
    answer(&mut leader, 500, first[2].1, None);
    leader
        .handle_input(now(900), &state, Input::Tick)
        .expect("memory");
    let (fourth, forgets) = drain_requests(&mut leader);
    assert!(!forgets);
    for (_, token) in second.iter().chain(&third).chain(&fourth) {
        answer(&mut leader, 950, *token, Some(TxnReply::Finished));
    }
    let (_, forgets) = drain_requests(&mut leader);
    assert!(forgets, "all have acknowledged");
}

/// P7: a transaction that was undecided for one reader may be committed when a second one reads.
#[test]
fn an_undecided_outcome_releases_only_earlier_readers() {
    let mut state = region();
    let file = Ino::new(Place::new(Bucket(0), 0), 9);
    let txn = TxnId {
        session: SessionId(7),
        slot: SlotUse {
            slot: 0,
            sequence: 1,
        },
        place: Place::new(Bucket(1), 0),
        began: Timestamp::default(),
    };
    let prepare = Command {
        epoch: Epoch(1),
        session: SessionId::CLUSTER,
        renewal: Renewal(0),
        slot: None,
        time: Timestamp::default(),
        unseen: Vec::new(),
        body: CommandBody::Prepare {
            txn,
            steps: vec![Step::Create {
                ino: file,
                new: NewInode {
                    kind: FileKind::Fifo,
                    mode: 0o644,
                    uid: 0,
                    gid: 0,
                    rdev: 0,
                    target: Bytes::new(),
                },
                salt: Salt::default(),
                parent: file,
                volume: VolumeId(1),
            }],
        },
    };
    crate::apply(&mut state, &prepare, &Bytes::new()).expect("memory");
    let mut leader = lead(&state);
    let mut input = |input| {
        leader.handle_input(now(1), &state, input).expect("memory");
        core::iter::from_fn(|| leader.poll_output()).collect::<Vec<_>>()
    };
    let mut stat = || {
        let asked = input(request_of(RequestBody::MetaQuery(MetaQuery::GetAttr {
            ino: file,
        })));
        let [Output::ReadIndex { token }] = asked[..] else {
            panic!("expected a read index, not {asked:?}")
        };
        input(Input::ReadReady { token })
    };
    let first = stat();
    let [Output::AskTxn { token, .. }] = first[..] else {
        panic!("expected a request for the outcome, not {first:?}")
    };
    let second = stat();
    assert!(
        second.is_empty(),
        "the outcome is already requested: {second:?}"
    );
    let undecided = Some(TxnReply::Undecided);
    let then = input(Input::TxnAnswer {
        token,
        answer: undecided,
    });
    let (mut answers, mut again) = (0, None);
    for output in then {
        match output {
            Output::Answer { answer, .. } => {
                assert_eq!(answer, Answer::Meta(Err(FsError::NotFound)));
                answers += 1;
            }
            Output::AskTxn { token, .. } => again = Some(token),
            output @ (Output::Propose { .. }
            | Output::ReadIndex { .. }
            | Output::AskQuery { .. }
            | Output::DeleteChunks { .. }
            | Output::Renewed { .. }
            | Output::AskOpen { .. }
            | Output::Recall { .. }) => panic!("unexpected output: {output:?}"),
        }
    }
    assert_eq!(answers, 1, "the second query read later");
    let committed = TxnReply::Decided(Decision::Commit(Timestamp::default()));
    let then = input(Input::TxnAnswer {
        token: again.expect("the outcome is requested again for the second query"),
        answer: Some(committed),
    });
    assert!(
        matches!(&then[..], [Output::Propose { command, .. }] if matches!(command.body, CommandBody::Finish { .. })),
        "{then:?}"
    );
}

/// P7: a deposed leader may apply its own `Begin` and its successor's decision in one batch.
#[test]
fn a_transaction_ended_by_a_later_leader_is_left_to_it() {
    let state = region();
    let mut leader = lead(&state);
    let slot = SlotUse {
        slot: 0,
        sequence: 1,
    };
    let txn = TxnId {
        session: SessionId(7),
        slot,
        place: Place(0),
        began: Timestamp::default(),
    };
    let Input::Request { request, .. } = request_of(RequestBody::MetaQuery(MetaQuery::GetAttr {
        ino: Ino::new(Place(0), 1),
    })) else {
        panic!("a request")
    };
    let running = Txn::new(Some(Asker(1)), request.header, None);
    let parts = &mut leader.parts;
    parts.coordinator.insert(txn, running);
    let begun = Applied::Txn(TxnReply::Prepared);
    let mut cx = leader.leases.context(&mut leader.env, &state);
    let obstacle = parts
        .coordinator
        .on_applied(&mut cx, &parts.eras, txn, Stage::Begin, begun);
    assert!(obstacle.expect("memory").is_none());
    let elsewhere = Answer::Refused(Refusal::NotLeader { leader: None });
    assert!(
        matches!(leader.poll_output(), Some(Output::Answer { answer, .. }) if answer == elsewhere)
    );
    assert!(
        !leader.parts.coordinator.is_running(txn) && leader.parts.coordinator.timeout().is_none()
    );
}

/// P9: a session is asked about all its orphans in turn, however many it keeps open.
#[test]
fn open_orphans_do_not_starve_the_others() {
    let mut state = region();
    let holder = SessionId(3);
    for number in 1..=600 {
        let ino = Ino::new(Place::new(Bucket(0), 0), number);
        let orphan = key::of_inode(key::Kind::Orphan, ino);
        crate::write(&mut state, &orphan, &vec![holder]).expect("memory");
    }
    let mut leader = lead(&state);
    let mut asked = BTreeSet::new();
    for step in 1..=3 {
        let tick = leader.handle_input(now(step * 600), &state, Input::Tick);
        tick.expect("memory");
        while let Some(output) = leader.poll_output() {
            if let Output::AskOpen { inos, .. } = output {
                asked.extend(inos);
            }
        }
    }
    assert_eq!(asked.len(), 600);
}

/// P9: every step includes a chunk of an unavailable data region.
#[test]
fn undeletable_garbage_does_not_starve_the_rest() {
    let mut state = region();
    for number in 1..=2 {
        let runs = [0, 400].map(|first| Run {
            first,
            count: 300,
            version: 1,
            written: true,
        });
        let ino = Ino::new(Place::new(Bucket(0), 0), number);
        crate::garbage::add(&mut state, ino, &runs).expect("memory");
    }
    let mut leader = lead(&state);
    let mut tried = Vec::new();
    for step in 1..=10 {
        let mut input = Some(Input::Tick);
        while let Some(next) = input.take() {
            let handled = leader.handle_input(now(step * 600), &state, next);
            handled.expect("memory");
            while let Some(output) = leader.poll_output() {
                if let Output::DeleteChunks { token, chunks } = output {
                    tried.extend(chunks);
                    let answer = None;
                    input = Some(Input::TxnAnswer { token, answer });
                }
            }
        }
    }
    let all = crate::garbage::list(&state, 9999).expect("memory");
    assert_eq!(all.len(), 1200);
    assert!(tried == all.repeat(2), "each chunk is tried in turn, twice");
}

/// P8: an ended session gets no lease, even if its client does not know yet, because the next leader would not wait for it.
#[test]
fn an_ended_session_is_not_admitted_to_leases() {
    let mut state = region();
    let (dead, file) = (SessionId(5), Ino::new(Place::new(Bucket(0), 0), 9));
    let mut leader = lead(&state);
    let own = |body| Command {
        epoch: Epoch(1),
        session: SessionId::CLUSTER,
        renewal: Renewal(0),
        slot: None,
        time: Timestamp::default(),
        unseen: Vec::new(),
        body: CommandBody::Meta(body),
    };
    let end = own(MetaOp::EndSession {
        session: dead,
        unheard: false,
    });
    crate::apply(&mut state, &end, &Bytes::new()).expect("memory");
    let admit = own(MetaOp::AdmitSession { session: dead });
    let query = MetaQuery::Open {
        ino: file,
        lease: LeaseKind::Shared,
        patient: true,
        held: None,
    };
    let header = Header {
        group: GroupId(1),
        epoch: Epoch(1),
        session: dead,
        renewal: Renewal(1),
        slot: None,
        seen: Timestamp::default(),
        aside: Aside::default(),
    };
    let request = Request {
        header,
        body: RequestBody::MetaQuery(query),
    };
    let cx = leader.leases.context(&mut leader.env, &state);
    cx.holders.admit_for(cx.env, Query::new(Asker(1), request));
    let Some(Output::Propose { token, .. }) = leader.poll_output() else {
        panic!("the session is admitted first");
    };
    let applied = crate::apply(&mut state, &admit, &Bytes::new()).expect("memory");
    let applied = Input::Applied { token, applied };
    leader
        .handle_input(now(1), &state, applied)
        .expect("memory");
    let refused = Answer::Refused(Refusal::SessionEnded);
    assert!(
        matches!(leader.poll_output(), Some(Output::Answer { answer, .. }) if answer == refused)
    );
}

/// Handles an input, applying proposals and confirming read indexes at once. Returns all outputs except the read indexes.
fn drive(leader: &mut Leader, state: &mut MemKv, at: u64, input: Input) -> Vec<Output> {
    let mut outputs = Vec::new();
    let mut inputs = vec![input];
    while let Some(input) = inputs.pop() {
        leader.handle_input(now(at), state, input).expect("memory");
        while let Some(output) = leader.poll_output() {
            if let Output::ReadIndex { token } = output {
                inputs.push(Input::ReadReady { token });
                continue;
            }
            if let Output::Propose { token, command, .. } = &output {
                let applied = crate::apply(state, command, &Bytes::new());
                let (token, applied) = (*token, applied.expect("memory"));
                inputs.push(Input::Applied { token, applied });
            }
            outputs.push(output);
        }
    }
    outputs
}

/// A region with a file.
fn with_file() -> (MemKv, Ino) {
    let (mut state, file) = (region(), Ino::new(Place::new(Bucket(0), 0), 9));
    let new = NewInode {
        kind: FileKind::Regular,
        mode: 0o644,
        uid: 0,
        gid: 0,
        rdev: 0,
        target: Bytes::new(),
    };
    let inode = Inode::new(&new, Salt(0), file, VolumeId(1), Timestamp::default());
    inode::put(&mut state, file, &inode).expect("memory");
    (state, file)
}

fn by(session: SessionId, body: RequestBody) -> Input {
    let mut input = request_of(body);
    if let Input::Request { request, .. } = &mut input {
        request.header.session = session;
    }
    input
}

fn open_by(session: SessionId, ino: Ino, lease: LeaseKind) -> Input {
    let query = MetaQuery::Open {
        ino,
        lease,
        patient: true,
        held: None,
    };
    by(session, RequestBody::MetaQuery(query))
}

/// The serial of the lease in a response.
fn granted_serial(output: &Output) -> Option<LeaseSerial> {
    let Output::Answer {
        answer: Answer::Meta(Ok(reply)),
        ..
    } = output
    else {
        return None;
    };
    if let MetaReply::Granted(grant)
    | MetaReply::Inode {
        grant: Some(grant), ..
    } = reply
    {
        Some(grant.serial)
    } else {
        None
    }
}

/// P8: a client that receives a recall before its grant returns the lease unused. With three contenders there is always a
/// waiter, so none would make progress.
#[test]
fn a_grant_comes_before_its_recall() {
    let (mut state, file) = with_file();
    let mut leader = lead(&state);
    let mut give = |input| drive(&mut leader, &mut state, 1, input);
    let first = give(open_by(SessionId(5), file, LeaseKind::Exclusive));
    let serial = first
        .iter()
        .find_map(granted_serial)
        .expect("the lease is free");
    give(open_by(SessionId(6), file, LeaseKind::Exclusive));
    give(open_by(SessionId(7), file, LeaseKind::Exclusive));
    let done = LeaseDone::Released(file, serial);
    let next = give(by(SessionId(5), RequestBody::LeaseDone(done)));
    let granted = next
        .iter()
        .position(|output| granted_serial(output).is_some());
    let recalled = next.iter().position(
        |output| matches!(output, Output::Recall { session, .. } if *session == SessionId(6)),
    );
    assert!(granted.is_some() && recalled > granted, "{next:?}");
}

const CHUNK: ChunkName = ChunkName {
    ino: Ino::new(Place::new(Bucket(0), 0), 9),
    version: 1,
    number: 0,
};

fn read_of(fence: Fence, (offset, len): (u32, u32), led: Option<Leadership>) -> RequestBody {
    RequestBody::DataQuery(DataQuery::Read {
        chunk: CHUNK,
        fence,
        offset,
        len,
        absent_is_hole: true,
        led,
    })
}

/// A new leader's first output for a request, after its read index is confirmed.
fn confirmed(state: &MemKv, body: RequestBody) -> Output {
    let mut leader = lead(state);
    ask(&mut leader, state, body);
    let Some(Output::ReadIndex { token }) = leader.poll_output() else {
        panic!("expected a read index");
    };
    let ready = Input::ReadReady { token };
    leader.handle_input(now(1), state, ready).expect("memory");
    leader.poll_output().expect("one output")
}

/// P8: a higher fence is committed before a read is served, even for an unwritten chunk. Otherwise a dead holder's write
/// that is still in a log could change what was read.
#[test]
fn a_read_under_a_higher_fence_raises_it_first() {
    let fence = Fence(3);
    let output = confirmed(&data_region(), read_of(fence, (0, 10), None));
    let raised = CommandBody::Data(DataOp::RaiseFence {
        chunk: CHUNK,
        fence,
    });
    assert!(matches!(output, Output::Propose { command, .. } if command.body == raised));
}

/// P9: nodes enforce limits on every client.
#[test]
fn a_read_beyond_its_chunk_is_refused() {
    for range in [(0, u32::MAX), (u32::MAX, 1), (1 << 20, 1)] {
        let output = confirmed(&data_region(), read_of(Fence(0), range, None));
        let refused = Answer::Data(Err(FsError::Invalid));
        assert!(
            matches!(output, Output::Answer { answer, .. } if answer == refused),
            "{range:?}"
        );
    }
}

/// P8: a deposed leader does not know its successor's leases, so it must confirm its leadership before it reports one
/// missing.
#[test]
fn only_a_confirmed_leader_reports_a_missing_lease() {
    let op = MetaOp::Content {
        ino: Ino::new(Place::new(Bucket(0), 0), 9),
        fence: Fence(0),
        change: ContentOp::ToChunks,
    };
    let output = confirmed(&region(), RequestBody::MetaOp(op));
    assert!(
        matches!(&output, Output::Propose { command, .. }
            if matches!(command.body, CommandBody::Unleased { .. })),
        "{output:?}"
    );
}

/// P6, P8: a client reacquires a lost lease and continues in another slot. Then a duplicate of its refused request arrives.
#[test]
fn an_unleased_operation_stays_refused_under_the_next_lease() {
    let (mut state, file) = with_file();
    let mut leader = lead(&state);
    let mut give = |input| drive(&mut leader, &mut state, 1, input);
    let resize = |slot, size| {
        let op = MetaOp::Content {
            ino: file,
            fence: Fence(0),
            change: ContentOp::Truncate { size },
        };
        let mut input = by(SessionId(5), RequestBody::MetaOp(op));
        if let Input::Request { request, .. } = &mut input {
            request.header.slot = Some(SlotUse { slot, sequence: 1 });
        }
        input
    };
    let is_refused = |outputs: &[Output]| {
        let refused = Answer::Refused(Refusal::NoLease);
        outputs
            .iter()
            .any(|output| matches!(output, Output::Answer { answer, .. } if *answer == refused))
    };
    assert!(is_refused(&give(resize(0, 7))));
    give(open_by(SessionId(5), file, LeaseKind::Exclusive));
    assert!(!is_refused(&give(resize(1, 9))));
    assert!(is_refused(&give(resize(0, 7))));
    let inode = inode::get(&state, file)
        .expect("memory")
        .expect("the file exists");
    assert_eq!(inode.size, 9);
}

fn ask(leader: &mut Leader, state: &MemKv, body: RequestBody) {
    let input = request_of(body);
    leader.handle_input(now(0), state, input).expect("memory");
}

fn request_of(body: RequestBody) -> Input {
    let header = Header {
        group: GroupId(1),
        epoch: Epoch(1),
        session: SessionId(5),
        renewal: Renewal(1),
        slot: None,
        seen: Timestamp::default(),
        aside: Aside::default(),
    };
    Input::Request {
        asker: Asker(1),
        request: Request { header, body },
        payload: Bytes::new(),
    }
}

/// P8, local reads: a read skips the read index only if it names this very leadership.
#[test]
fn only_the_named_leadership_reads_without_a_read_index() {
    let state = data_region();
    let mut leader = lead(&state);
    let mut read = |led: Option<(u64, u64)>| {
        let led = led.map(|(group, term)| Leadership {
            group: GroupId(group),
            term,
        });
        ask(&mut leader, &state, read_of(Fence(0), (0, 10), led));
        let output = leader.poll_output().expect("one output");
        assert!(leader.poll_output().is_none());
        output
    };
    let reply = Answer::Data(Ok(DataReply::Read { term: 1 }));
    assert!(
        matches!(read(Some((1, 1))), Output::Answer { answer, payload, .. }
            if answer == reply && payload[..] == [0; 10])
    );
    for led in [None, Some((1, 2)), Some((1, 0)), Some((2, 1))] {
        assert!(matches!(read(led), Output::ReadIndex { .. }), "{led:?}");
    }
}

/// P8: a session that did not reassert is granted a lease like any other. The leader then knows all leases on that file, so
/// another session's stat does not fence it.
#[test]
fn a_new_grant_is_not_fenced_for_an_unasserted_lease() {
    let (mut state, file) = with_file();
    let open = || open_by(SessionId(5), file, LeaseKind::Exclusive);
    drive(&mut lead(&state), &mut state, 0, open());
    let look = || {
        let ask = MetaQuery::GetAttr { ino: file };
        by(SessionId(6), RequestBody::MetaQuery(ask))
    };
    let fenced = |outputs: &[Output]| {
        let is = |output: &Output| {
            matches!(output, Output::Propose { command, .. }
            if matches!(command.body, CommandBody::Meta(MetaOp::Takeover { .. })))
        };
        outputs.iter().any(is)
    };
    let mut leader = lead(&state);
    drive(&mut leader, &mut state, 2000, Input::Tick);
    let granted = drive(&mut leader, &mut state, 2000, open());
    assert!(
        granted
            .iter()
            .any(|output| granted_serial(output).is_some())
    );
    let seen = drive(&mut leader, &mut state, 2001, look());
    assert!(!fenced(&seen), "{seen:?}");
    assert!(
        matches!(&seen[..], [Output::Recall { session, .. }] if *session == SessionId(5)),
        "{seen:?}"
    );
}

/// P8: a lease that is granted while a fence is in flight would be invalidated by it.
#[test]
fn no_lease_is_granted_while_a_fence_is_in_flight() {
    let (mut state, file) = with_file();
    let open = || open_by(SessionId(5), file, LeaseKind::Exclusive);
    drive(&mut lead(&state), &mut state, 0, open());
    let mut leader = lead(&state);
    drive(&mut leader, &mut state, 2000, Input::Tick);
    let mut take = |state: &MemKv, input| {
        leader
            .handle_input(now(2000), state, input)
            .expect("memory");
        core::iter::from_fn(|| leader.poll_output()).collect::<Vec<_>>()
    };
    let mut ready = |state: &MemKv, input| {
        let asked = take(state, input);
        let Some(Output::ReadIndex { token }) = asked.first() else {
            panic!("{asked:?}")
        };
        take(state, Input::ReadReady { token: *token })
    };
    let ask = RequestBody::MetaQuery(MetaQuery::GetAttr { ino: file });
    let fencing = ready(&state, by(SessionId(6), ask));
    let Some(Output::Propose { token, command, .. }) = fencing.first() else {
        panic!("{fencing:?}")
    };
    let waits = ready(&state, open());
    assert!(waits.is_empty(), "{waits:?}");
    let applied = crate::apply(&mut state, command, &Bytes::new()).expect("memory");
    let outputs = drive(
        &mut leader,
        &mut state,
        2001,
        Input::Applied {
            token: *token,
            applied,
        },
    );
    assert!(
        outputs
            .iter()
            .any(|output| granted_serial(output).is_some()),
        "{outputs:?}"
    );
}

/// P8: a request that its client abandoned long ago reaches a leader elected since. It could undo a later truncation.
#[test]
fn a_new_leader_also_refuses_outdated_requests() {
    let (mut state, file) = with_file();
    let mut leader = lead(&state);
    let mut ask = |renewal| {
        let mut input = open_by(SessionId(5), file, LeaseKind::Exclusive);
        if let Input::Request { request, .. } = &mut input {
            request.header.renewal = Renewal(renewal);
        }
        let outputs = drive(&mut leader, &mut state, 0, input);
        let old = Answer::Refused(Refusal::Renewal);
        outputs
            .iter()
            .any(|output| matches!(output, Output::Answer { answer, .. } if *answer == old))
    };
    assert!(!ask(12));
    assert!(ask(8));
    assert!(!ask(13));
    assert!(!ask(12), "the last but one");
}
