//! What a leader owes to others, step by step.

mod copy;
mod ended;
mod feed;
mod rename;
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
use polyfs_schema::key;
use polyfs_schema::place::{Bucket, Ino, Place, Places, Salt};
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

/// A meta region of the first bucket alone.
pub(super) fn region() -> MemKv {
    founded(Space::Meta, Bucket(0).places())
}

/// A data region of everything.
fn data_region() -> MemKv {
    founded(Space::Data, Places::ALL)
}

fn founded(space: Space, places: Places) -> MemKv {
    let mut state = MemKv::default();
    let descriptor = Descriptor {
        space,
        places,
        epoch: Epoch(1),
    };
    crate::found(&mut state, &descriptor, None).expect("memory");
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

/// The questions to participants among what the leader wants, and whether it forgets a transaction.
fn told(leader: &mut Leader) -> (Vec<(Places, Token)>, bool) {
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

/// P7: the record of a commit stays until every participant has confirmed. What one of them says twice, because it was
/// told twice, is no other's confirmation.
#[test]
fn a_commit_is_forgotten_only_when_each_participant_has_confirmed() {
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
    let (first, _) = told(&mut leader);
    assert_eq!(first.len(), 3, "each participant is told");
    let answer = |leader: &mut Leader, at, token, answer| {
        let input = Input::TxnAnswer { token, answer };
        leader.handle_input(now(at), &state, input).expect("memory");
    };
    // One can't be reached; the others are slow. Perhaps all are told again meanwhile.
    answer(&mut leader, 10, first[0].1, None);
    leader
        .handle_input(now(400), &state, Input::Tick)
        .expect("memory");
    let (second, forgets) = told(&mut leader);
    assert!(!forgets);
    let last = first[2].0;
    for (places, token) in first[1..].iter().chain(&second) {
        if *places != last {
            answer(&mut leader, 450, *token, Some(TxnReply::Finished));
        }
    }
    let (third, forgets) = told(&mut leader);
    assert!(!forgets, "the last participant has confirmed nothing");
    // It never answers what it was told first.
    answer(&mut leader, 500, first[2].1, None);
    leader
        .handle_input(now(900), &state, Input::Tick)
        .expect("memory");
    let (fourth, forgets) = told(&mut leader);
    assert!(!forgets);
    for (_, token) in second.iter().chain(&third).chain(&fourth) {
        answer(&mut leader, 950, *token, Some(TxnReply::Finished));
    }
    let (_, forgets) = told(&mut leader);
    assert!(forgets, "now all have");
}

/// P7: what was undecided when somebody asked may be committed when somebody else reads: the answer is for the first alone.
#[test]
fn that_a_transaction_was_undecided_answers_only_who_had_read_by_then() {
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
            panic!("it asks whether it still leads, not {asked:?}")
        };
        input(Input::ReadReady { token })
    };
    let first = stat();
    let [Output::AskTxn { token, .. }] = first[..] else {
        panic!("it asks what became of the transaction, not {first:?}")
    };
    let second = stat();
    assert!(second.is_empty(), "it is being asked: {second:?}");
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
            | Output::Recall { .. }) => panic!("neither an answer nor a question: {output:?}"),
        }
    }
    assert_eq!(answers, 1, "the second has read since");
    let committed = TxnReply::Decided(Decision::Commit(Timestamp::default()));
    let then = input(Input::TxnAnswer {
        token: again.expect("it is asked again for the second"),
        answer: Some(committed),
    });
    assert!(
        matches!(&then[..], [Output::Propose { command, .. }] if matches!(command.body, CommandBody::Finish { .. })),
        "{then:?}"
    );
}

/// P7: a leader that is deposed and does not know it yet applies in one go what it has begun and how its successor ended that.
#[test]
fn what_a_later_leader_has_ended_already_is_left_to_it() {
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

/// P9: however many orphans a session holds open, it is asked about all of them in turn.
#[test]
fn orphans_that_stay_open_keep_none_from_being_asked_about() {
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

/// P9: every step names a chunk of a data region that is not served.
#[test]
fn garbage_that_cannot_be_deleted_keeps_no_other_from_it() {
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
    assert!(
        tried == all.repeat(2),
        "each is tried in its turn, and again"
    );
}

/// P8: a session that is over and has not heard of it yet gets no lease: the next leader would not wait for it.
#[test]
fn a_session_that_is_over_is_not_admitted_to_leases() {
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
        panic!("it is admitted first");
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

/// What a leader wants, but for what it orders, which is applied at once and returned as well, and read indexes.
fn driven(leader: &mut Leader, state: &mut MemKv, at: u64, input: Input) -> Vec<Output> {
    let mut wants = Vec::new();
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
            wants.push(output);
        }
    }
    wants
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

/// The serial of the lease that comes with an answer.
fn granted_serial(want: &Output) -> Option<LeaseSerial> {
    let Output::Answer {
        answer: Answer::Meta(Ok(reply)),
        ..
    } = want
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

/// P8: a mount that is asked for a lease it does not have yet gives it back unused. With three that want one file nobody would
/// ever get it: there is always another who waits.
#[test]
fn a_grant_comes_before_its_recall() {
    let (mut state, file) = with_file();
    let mut leader = lead(&state);
    let mut give = |input| driven(&mut leader, &mut state, 1, input);
    let first = give(open_by(SessionId(5), file, LeaseKind::Exclusive));
    let serial = first
        .iter()
        .find_map(granted_serial)
        .expect("nobody has it");
    give(open_by(SessionId(6), file, LeaseKind::Exclusive));
    give(open_by(SessionId(7), file, LeaseKind::Exclusive));
    let done = LeaseDone::Released(file, serial);
    let next = give(by(SessionId(5), RequestBody::LeaseDone(done)));
    let granted = next.iter().position(|want| granted_serial(want).is_some());
    let recalled = next.iter().position(
        |want| matches!(want, Output::Recall { session, .. } if *session == SessionId(6)),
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

/// What a new leader does about a request once the others have confirmed that it leads.
fn confirmed(state: &MemKv, body: RequestBody) -> Output {
    let mut leader = lead(state);
    ask(&mut leader, state, body);
    let Some(Output::ReadIndex { token }) = leader.poll_output() else {
        panic!("it asks whether it still leads");
    };
    let ready = Input::ReadReady { token };
    leader.handle_input(now(1), state, ready).expect("memory");
    leader.poll_output().expect("one thing")
}

/// P8: a higher fence is committed at the chunk before a read is served, also at one that is not yet written: else what a
/// dead holder has in some log would still change what was read.
#[test]
fn a_read_under_a_higher_fence_raises_it_first() {
    let fence = Fence(3);
    let said = confirmed(&data_region(), read_of(fence, (0, 10), None));
    let raised = CommandBody::Data(DataOp::RaiseFence {
        chunk: CHUNK,
        fence,
    });
    assert!(matches!(said, Output::Propose { command, .. } if command.body == raised));
}

/// P9: nodes enforce limits, whoever asks.
#[test]
fn a_read_that_leaves_its_chunk_is_refused_and_reads_nothing() {
    for range in [(0, u32::MAX), (u32::MAX, 1), (1 << 20, 1)] {
        let said = confirmed(&data_region(), read_of(Fence(0), range, None));
        let refused = Answer::Data(Err(FsError::Invalid));
        assert!(
            matches!(said, Output::Answer { answer, .. } if answer == refused),
            "{range:?}"
        );
    }
}

/// P8: a deposed leader knows nothing of the leases that its successor gave: who has none here is told so only once the
/// others have confirmed that it still leads.
#[test]
fn that_a_lease_is_missing_is_said_only_by_a_confirmed_leader() {
    let op = MetaOp::Content {
        ino: Ino::new(Place::new(Bucket(0), 0), 9),
        fence: Fence(0),
        change: ContentOp::ToChunks,
    };
    let said = confirmed(&region(), RequestBody::MetaOp(op));
    assert!(
        matches!(&said, Output::Propose { command, .. }
            if matches!(command.body, CommandBody::Unleased { .. })),
        "{said:?}"
    );
}

/// P6, P8: a mount whose lease was lost gets it again and goes on in another slot; what it had asked for before comes a
/// second time.
#[test]
fn what_was_refused_for_want_of_a_lease_is_not_done_under_the_next_one() {
    let (mut state, file) = with_file();
    let mut leader = lead(&state);
    let mut give = |input| driven(&mut leader, &mut state, 1, input);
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
    let is_refused = |wants: &[Output]| {
        let refused = Answer::Refused(Refusal::NoLease);
        wants
            .iter()
            .any(|want| matches!(want, Output::Answer { answer, .. } if *answer == refused))
    };
    assert!(is_refused(&give(resize(0, 7))));
    give(open_by(SessionId(5), file, LeaseKind::Exclusive));
    assert!(!is_refused(&give(resize(1, 9))));
    assert!(is_refused(&give(resize(0, 7))));
    let inode = inode::get(&state, file).expect("memory").expect("it is");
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

/// P8, local reads: without a round only for who has had an answer of this very leadership.
#[test]
fn only_the_leadership_that_has_answered_reads_without_a_round() {
    let state = data_region();
    let mut leader = lead(&state);
    let mut read = |led: Option<(u64, u64)>| {
        let led = led.map(|(group, term)| Leadership {
            group: GroupId(group),
            term,
        });
        ask(&mut leader, &state, read_of(Fence(0), (0, 10), led));
        let said = leader.poll_output().expect("one thing");
        assert!(leader.poll_output().is_none());
        said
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

/// P8: who has not asserted to this leader is let in again like anybody, and then the leader knows all there is to know of
/// what it holds: nobody who looks at the file has it shut out.
#[test]
fn who_was_granted_a_file_since_is_not_shut_out_for_what_it_may_have_had() {
    let (mut state, file) = with_file();
    let open = || open_by(SessionId(5), file, LeaseKind::Exclusive);
    driven(&mut lead(&state), &mut state, 0, open());
    let look = || {
        let ask = MetaQuery::GetAttr { ino: file };
        by(SessionId(6), RequestBody::MetaQuery(ask))
    };
    let fenced = |wants: &[Output]| {
        let is = |want: &Output| {
            matches!(want, Output::Propose { command, .. }
            if matches!(command.body, CommandBody::Meta(MetaOp::Takeover { .. })))
        };
        wants.iter().any(is)
    };
    let mut leader = lead(&state);
    driven(&mut leader, &mut state, 2000, Input::Tick);
    let let_in = driven(&mut leader, &mut state, 2000, open());
    assert!(let_in.iter().any(|want| granted_serial(want).is_some()));
    let seen = driven(&mut leader, &mut state, 2001, look());
    assert!(!fenced(&seen), "{seen:?}");
    assert!(
        matches!(&seen[..], [Output::Recall { session, .. }] if *session == SessionId(5)),
        "{seen:?}"
    );
}

/// P8: whoever is let in while a fence is on its way would be shut out by it.
#[test]
fn nobody_is_let_in_before_a_fence_that_is_on_its_way() {
    let (mut state, file) = with_file();
    let open = || open_by(SessionId(5), file, LeaseKind::Exclusive);
    driven(&mut lead(&state), &mut state, 0, open());
    let mut leader = lead(&state);
    driven(&mut leader, &mut state, 2000, Input::Tick);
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
    let shuts_out = ready(&state, by(SessionId(6), ask));
    let Some(Output::Propose { token, command, .. }) = shuts_out.first() else {
        panic!("{shuts_out:?}")
    };
    let waits = ready(&state, open());
    assert!(waits.is_empty(), "{waits:?}");
    let applied = crate::apply(&mut state, command, &Bytes::new()).expect("memory");
    let wants = driven(
        &mut leader,
        &mut state,
        2001,
        Input::Applied {
            token: *token,
            applied,
        },
    );
    assert!(
        wants.iter().any(|want| granted_serial(want).is_some()),
        "{wants:?}"
    );
}

/// P8: what a mount gave up long ago comes late, to a leader that began since. Stormy seed 911: a file that had been cut was
/// as long as before.
#[test]
fn what_was_sent_long_ago_is_refused_by_a_new_leader_too() {
    let (mut state, file) = with_file();
    let mut leader = lead(&state);
    let mut ask = |renewal| {
        let mut input = open_by(SessionId(5), file, LeaseKind::Exclusive);
        if let Input::Request { request, .. } = &mut input {
            request.header.renewal = Renewal(renewal);
        }
        let wants = driven(&mut leader, &mut state, 0, input);
        let old = Answer::Refused(Refusal::Renewal);
        wants
            .iter()
            .any(|want| matches!(want, Output::Answer { answer, .. } if *answer == old))
    };
    assert!(!ask(12));
    assert!(ask(8));
    assert!(!ask(13));
    assert!(!ask(12), "the last but one");
}
