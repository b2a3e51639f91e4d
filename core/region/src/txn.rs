//! Applies the log entries of a transaction: begin, prepare, decide, finish and forget (P7).
//!
//! This module maintains the coordinator's records and the intents. The leader decides what to propose, and when.

use alloc::vec::Vec;

use polyfs_collections::CompactSort as _;
use polyfs_schema::attr::FileKind;
use polyfs_schema::command::{Applied, Command, TxnFailure};
use polyfs_schema::kv::{Kv, KvError, KvRead};
use polyfs_schema::place::{Ino, Places};
use polyfs_schema::planted;
use polyfs_schema::records::key::{self, Kind};
use polyfs_schema::request::{Answer, MetaOp, MetaReply, Refusal};
use polyfs_schema::stored::Stored;
use polyfs_schema::time::Timestamp;
use polyfs_schema::txn::{Decision, Step, TxnId, TxnRecord, TxnReply};

use super::invalidation;
use super::plan::{Plan, plan, refusal};
use super::record;
use super::session;
use super::slot;
use super::step::{self, EntryContext, Rejection};
use super::{inode, intent, orphan};
use crate::legacy::Rule;
use crate::numbers;

/// The record of exactly this transaction, if this region has it.
///
/// # Errors
/// If the state cannot be accessed or is corrupt.
pub fn record(state: &dyn KvRead, txn: &TxnId) -> Result<Option<TxnRecord>, KvError> {
    let record: Option<TxnRecord> = record::read(state, "transaction", &key::txn(txn))?;
    Ok(record.filter(|record| record.txn == *txn))
}

/// All records in these places.
///
/// # Errors
/// If the state cannot be accessed or is corrupt.
pub fn records(state: &dyn KvRead, places: Places) -> Result<Vec<TxnRecord>, KvError> {
    let (from, to) = key::kind_in(Kind::Txn, places);
    let mut records = Vec::new();
    for (_, value) in state.scan(&from, &to, usize::MAX)? {
        records.push(Stored::from_stored(&value)?);
    }
    Ok(records)
}

/// Executes steps that are all in this region as one entry, unless an intent or a precondition prevents it.
pub(super) fn in_one_entry(
    state: &mut dyn Kv,
    cx: EntryContext,
    steps: &[Step],
    reply: MetaReply,
) -> Result<Applied, KvError> {
    for step in steps {
        if let Some(txn) = intent::blocks_step(state, cx.places, step, None)? {
            return Ok(Applied::Blocked(txn));
        }
    }
    for step in steps {
        if let Some(rejection) = step::check(state, cx.places, step)? {
            return Ok(Applied::Answer(refused(rejection)));
        }
    }
    for step in steps {
        step::effect(state, cx, step)?;
    }
    Ok(Applied::Answer(Answer::Meta(Ok(reply))))
}

/// The client's response when a precondition fails.
pub(super) fn refused(rejection: Rejection) -> Answer {
    match rejection {
        Rejection::Error(error) => Answer::Meta(Err(error)),
        Rejection::Changed => Answer::Refused(Refusal::Changed),
    }
}

fn replied(rejection: Rejection) -> TxnReply {
    match rejection {
        Rejection::Error(error) => TxnReply::Failed(error),
        Rejection::Changed => TxnReply::Changed,
    }
}

/// Plans a transaction, and stores the coordinator's record and its own region's intents.
pub(super) fn begin(
    state: &mut dyn Kv,
    places: Places,
    txn: &TxnId,
    op: &MetaOp,
    (time, unseen): (Timestamp, &[Ino]),
) -> Result<Applied, KvError> {
    let (mut steps, reply) = match plan(state, places, op, time)? {
        Plan::Answer(reply) => return Ok(Applied::Answer(Answer::Meta(Ok(reply)))),
        Plan::Rejected(rejection) => {
            let blocked = intent::blocks_failure(state, places, op)?;
            let reply = blocked.map_or_else(|| replied(rejection), TxnReply::Conflict);
            return Ok(Applied::Txn(reply));
        }
        Plan::Steps { steps, reply, .. } => (steps, reply),
    };
    let own = within(places, &steps);
    let seen = invalidation::unrecalled(&own, unseen);
    if !seen.is_empty() {
        return Ok(Applied::Seen(seen));
    }
    let mut prepared = prepare(state, places, txn, &own)?;
    if let TxnReply::Failed(error) = prepared
        && let Some(instead) = refusal(places, op, error)
    {
        steps = instead;
        prepared = prepare(state, places, txn, &within(places, &steps))?;
    }
    if prepared == TxnReply::Prepared {
        let record = TxnRecord {
            txn: *txn,
            steps,
            reply,
            decision: None,
        };
        record::write(state, &key::txn(txn), &record)?;
    }
    Ok(Applied::Txn(prepared))
}

/// The steps that a region takes part in.
fn within(places: Places, steps: &[Step]) -> Vec<Step> {
    let own = |step: &&Step| places.overlap(step.places()).is_some();
    steps.iter().filter(own).cloned().collect()
}

/// Prepares this region's part of another region's transaction. A duplicate that arrives after its end leaves no intents.
pub(super) fn participate(
    state: &mut dyn Kv,
    places: Places,
    txn: &TxnId,
    steps: &[Step],
) -> Result<TxnReply, KvError> {
    if slot::is_executed(state, txn)? {
        return Ok(TxnReply::Finished);
    }
    prepare(state, places, txn, &within(places, steps))
}

/// Checks steps and stores intents on their keys. Preparing a step again changes nothing.
fn prepare(
    state: &mut dyn Kv,
    places: Places,
    txn: &TxnId,
    steps: &[Step],
) -> Result<TxnReply, KvError> {
    for step in steps {
        if let Some(other) = intent::blocks_step(state, places, step, Some(txn))? {
            return Ok(TxnReply::Conflict(other));
        }
        if let Some(rejection) = step::check(state, places, step)? {
            return Ok(replied(rejection));
        }
    }
    for step in steps
        .iter()
        .filter(|step| !matches!(step, Step::InVolume { .. }))
    {
        intent::put(state, places, txn, step)?;
        // The number must not be issued again before the decision. Below level 5, a directory's is always reserved.
        if let Step::Create { ino, new, .. } = step
            && (new.kind != FileKind::Directory || Rule::LocalDirectories.holds(state)?)
        {
            numbers::claim(state, *ino)?;
        }
    }
    Ok(TxnReply::Prepared)
}

/// In one entry, records the decision, applies it to the coordinator's own intents, and yields the client's response.
pub(super) fn decide(
    state: &mut dyn Kv,
    places: Places,
    command: &Command,
    txn: &TxnId,
    decision: Decision,
    failure: Option<&TxnFailure>,
) -> Result<Applied, KvError> {
    let Some(mut record) = record(state, txn)? else {
        return Ok(Applied::Txn(TxnReply::Decided(Decision::Abort)));
    };
    if let Some(earlier) = record.decision {
        return Ok(Applied::Txn(TxnReply::Decided(earlier)));
    }
    // P8: the next holder of the session's locks must not see any further change by it.
    if session::is_over(state, txn.session)? {
        abort(state, places, txn)?;
        return Ok(Applied::Txn(TxnReply::Decided(Decision::Abort)));
    }
    let answer = match decision {
        Decision::Commit(time) => {
            let cx = EntryContext::at(state, places, time)?;
            execute(state, cx, txn)?;
            // For a step on a whole bucket, this region was also sent a prepare. A late duplicate of that must find it
            // finished.
            if record
                .steps
                .iter()
                .any(|step| matches!(step, Step::Inherit { .. } | Step::DefaultAcl { .. }))
            {
                slot::note_executed(state, txn)?;
            }
            set_times(&mut record.reply, cx.time);
            if let MetaReply::Inode { attr, .. } = &mut record.reply
                && let Some(inode) = inode::get(state, attr.ino)?
            {
                *attr = inode::attr(state, places, attr.ino, &inode)?;
            }
            let reply = record.reply.clone();
            record.decision = Some(Decision::Commit(cx.time));
            if planted!("decision_forgotten") {
                state.delete(&key::txn(txn))?;
            } else {
                record::write(state, &key::txn(txn), &record)?;
            }
            Answer::Meta(Ok(reply))
        }
        Decision::Abort => {
            abort(state, places, txn)?;
            match failure {
                Some(TxnFailure::Error(error)) => Answer::Meta(Err(*error)),
                Some(TxnFailure::Changed) => Answer::Refused(Refusal::Changed),
                Some(TxnFailure::Conflict) | None => Answer::Refused(Refusal::Busy),
            }
        }
    };
    slot::store_late(state, command.session, txn.slot, &answer)?;
    Ok(Applied::Answer(answer))
}

fn abort(state: &mut dyn Kv, places: Places, txn: &TxnId) -> Result<(), KvError> {
    drop_intents(state, places, txn)?;
    state.delete(&key::txn(txn))
}

fn drop_intents(state: &mut dyn Kv, places: Places, txn: &TxnId) -> Result<(), KvError> {
    let steps = intent::take(state, places, txn)?;
    orphan::after_abort(state, &steps)
}

/// Executes a transaction's intents in this region. They are ordered so that a directory is created before it gains
/// entries, and loses its fragment before its inode.
fn execute(state: &mut dyn Kv, cx: EntryContext, txn: &TxnId) -> Result<(), KvError> {
    let mut steps = intent::take(state, cx.places, txn)?;
    steps.compact_sort_by_key(|step| match step {
        Step::Create { .. } => 0,
        Step::Remove { .. } => 1,
        Step::Insert { .. } | Step::Replace { .. } => 2,
        Step::AddLink { .. }
        | Step::DropLink { .. }
        | Step::Subdirs { .. }
        | Step::Moved { .. }
        | Step::SetAttr { .. }
        | Step::Inherit { .. }
        | Step::InheritAcl { .. }
        | Step::DefaultAcl { .. }
        | Step::RenameLock { .. }
        | Step::InVolume { .. }
        | Step::Refuse { .. } => 3,
        Step::Kill { .. } => 4,
        Step::DropDir { .. } => 5,
    });
    for step in &steps {
        step::effect(state, cx, step)?;
    }
    Ok(())
}

/// A new inode's reply shows the time of the decision.
fn set_times(reply: &mut MetaReply, time: Timestamp) {
    if let MetaReply::Made {
        attr,
        existed: false,
        ..
    } = reply
    {
        (attr.atime, attr.mtime, attr.ctime, attr.btime) = (time, time, time, time);
    }
}

/// Executes or discards a participant's intents in `places`. A duplicate finds none.
pub(super) fn finish(
    state: &mut dyn Kv,
    own: Places,
    txn: &TxnId,
    decision: Decision,
    places: Places,
) -> Result<TxnReply, KvError> {
    let Some(_) = own.overlap(places) else {
        return Ok(TxnReply::Finished);
    };
    match decision {
        Decision::Commit(time) => {
            let cx = EntryContext::at(state, own, time)?;
            execute(state, cx, txn)?;
            slot::note_executed(state, txn)?;
        }
        Decision::Abort => drop_intents(state, own, txn)?,
    }
    Ok(TxnReply::Finished)
}

/// Deletes the record once every participant has acknowledged the decision.
pub(super) fn forget(state: &mut dyn Kv, txn: &TxnId) -> Result<TxnReply, KvError> {
    if record(state, txn)?.is_some() {
        state.delete(&key::txn(txn))?;
    }
    Ok(TxnReply::Finished)
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use crate::mem::MemKv;
    use polyfs_schema::command::CommandBody;
    use polyfs_schema::command::Descriptor;
    use polyfs_schema::error::FsError;
    use polyfs_schema::ids::{Epoch, Renewal, SessionId, VolumeId};
    use polyfs_schema::place::{Bucket, Place, Salt};
    use polyfs_schema::request::{SlotUse, Space};

    const SESSION: SessionId = SessionId(3);

    fn root() -> Ino {
        Ino::new(Place::new(Bucket(0), 0), 1)
    }

    fn region() -> MemKv {
        let mut state = MemKv::default();
        let descriptor = Descriptor {
            space: Space::Meta,
            places: Places::ALL,
            epoch: Epoch(1),
        };
        let root = crate::Root {
            ino: root(),
            salt: Salt(1),
            mode: 0o755,
            uid: 0,
            gid: 0,
            volume: VolumeId(1),
            time: Timestamp::default(),
        };
        crate::bootstrap(&mut state, &descriptor, Some(&root)).expect("memory");
        state
    }

    fn txn(sequence: u64) -> TxnId {
        TxnId {
            session: SESSION,
            slot: SlotUse { slot: 4, sequence },
            ..TxnId::nobody()
        }
    }

    fn command(body: CommandBody) -> Command {
        Command {
            epoch: Epoch(1),
            session: SESSION,
            renewal: Renewal(1),
            slot: None,
            time: Timestamp::default(),
            unseen: Vec::new(),
            body,
        }
    }

    fn undecided(state: &mut MemKv, txn: TxnId) {
        let record = TxnRecord {
            txn,
            steps: Vec::new(),
            reply: MetaReply::Done,
            decision: None,
        };
        crate::write(state, &key::txn(&txn), &record).expect("memory");
    }

    /// The link's coordinator may have committed before the mount died.
    #[test]
    fn a_prepared_link_decides_the_fate_of_a_temporary_file() {
        let commit = Decision::Commit(Timestamp::default());
        for (decision, links) in [
            (None, None),
            (Some(Decision::Abort), None),
            (Some(commit), Some(1)),
        ] {
            let mut state = region();
            let new = polyfs_schema::attr::NewInode {
                kind: FileKind::Regular,
                mode: 0o600,
                uid: 0,
                gid: 0,
                rdev: 0,
                target: Bytes::new(),
            };
            let cx = EntryContext::at(&mut state, Places::ALL, Timestamp::default()).unwrap();
            crate::temporary::create(&mut state, cx, SESSION, (root(), Salt(1)), &new, 0, true)
                .unwrap();
            let ino = orphan::list(&state, 1).unwrap()[0].0;
            if decision.is_some() {
                assert_eq!(
                    participate(&mut state, Places::ALL, &txn(1), &[Step::AddLink { ino }]),
                    Ok(TxnReply::Prepared)
                );
            }
            session::end(&mut state, SESSION, false).unwrap();
            if let Some(decision) = decision {
                finish(&mut state, Places::ALL, &txn(1), decision, Places::ALL)
                    .expect("the file still exists");
            }
            assert_eq!(inode::get(&state, ino).unwrap().map(|it| it.nlink), links);
            assert_eq!(orphan::list(&state, 1), Ok(Vec::new()));
        }
    }

    /// P8: the next holder of a dead session's locks sees no further change by it.
    #[test]
    fn a_transaction_does_not_commit_after_its_session_ends() {
        let mut state = region();
        undecided(&mut state, txn(1));
        let end = MetaOp::EndSession {
            session: SESSION,
            unheard: false,
        };
        let end = Command {
            session: SessionId::CLUSTER,
            ..command(CommandBody::Meta(end))
        };
        crate::apply(&mut state, &end, &Bytes::new()).expect("memory");
        let decide = command(CommandBody::Decide {
            txn: txn(1),
            decision: Decision::Commit(Timestamp::default()),
            failure: None,
        });
        let applied = crate::apply(&mut state, &decide, &Bytes::new()).expect("memory");
        let aborted = Applied::Txn(TxnReply::Decided(Decision::Abort));
        assert_eq!(applied, aborted);
        assert_eq!(record(&state, &txn(1)), Ok(None));
    }

    /// A slot is free once its client has the response, which may be before all participants have executed the transaction.
    #[test]
    fn two_transactions_of_one_slot_both_count() {
        let mut state = region();
        let more = [Step::Subdirs {
            dir: root(),
            delta: 1,
        }];
        let prepare = |state: &mut MemKv, sequence| {
            participate(state, Places::ALL, &txn(sequence), &more).expect("memory")
        };
        let finish = |state: &mut MemKv, sequence| {
            let commit = Decision::Commit(Timestamp::default());
            finish(state, Places::ALL, &txn(sequence), commit, Places::ALL).expect("memory")
        };
        assert_eq!(prepare(&mut state, 1), TxnReply::Prepared);
        assert_eq!(prepare(&mut state, 1), TxnReply::Prepared, "once more");
        let conflict = TxnReply::Conflict(txn(1));
        assert_eq!(prepare(&mut state, 2), conflict, "the first is not over");
        assert_eq!(finish(&mut state, 1), TxnReply::Finished);
        assert_eq!(prepare(&mut state, 2), TxnReply::Prepared);
        assert_eq!(finish(&mut state, 2), TxnReply::Finished);
        // Duplicates arrive after the end, while other participants have yet to learn of the commit.
        for late in [1, 2] {
            assert_eq!(prepare(&mut state, late), TxnReply::Finished);
            assert_eq!(finish(&mut state, late), TxnReply::Finished);
        }
        let links = inode::get(&state, root())
            .expect("memory")
            .map(|inode| inode.nlink);
        assert_eq!(links, Some(4));
    }

    /// P6: a duplicate may arrive after the state has changed again.
    #[test]
    fn a_transaction_that_fails_at_once_is_remembered() {
        let mut state = region();
        let op = MetaOp::Unlink {
            dir: root(),
            salt: Salt(1),
            name: "nothing".into(),
        };
        let txn = txn(1);
        let command = command(CommandBody::Begin { txn, op });
        let none = Bytes::new();
        let applied = crate::apply(&mut state, &command, &none).expect("memory");
        let failed = Answer::Meta(Err(FsError::NotFound));
        assert_eq!(applied, Applied::Answer(failed.clone()));
        let again = slot::recorded(&state, SESSION, Some(txn.slot)).expect("memory");
        assert_eq!(again, Some(failed));
    }

    /// P6: a client that abandons an operation reuses its slot.
    #[test]
    fn a_late_decision_does_not_overwrite_a_reused_slot() {
        let mut state = region();
        let (early, late) = (txn(1), txn(2));
        undecided(&mut state, early);
        let since = Answer::Meta(Ok(MetaReply::Done));
        slot::store(&mut state, SESSION, Some(late.slot), &since).expect("memory");
        let decision = Decision::Commit(Timestamp::default());
        let command = command(CommandBody::Forget { txn: early });
        decide(&mut state, Places::ALL, &command, &early, decision, None).expect("memory");
        let again = slot::recorded(&state, SESSION, Some(late.slot)).expect("memory");
        assert_eq!(again, Some(since));
    }
}
