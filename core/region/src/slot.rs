//! Exactly once: the last operation of each slot and its answer (P6), and the last transaction of each that was carried
//! out here as a part of another region's (P7).

use polyfs_schema::ids::SessionId;
use polyfs_schema::key;
use polyfs_schema::kv::{Kv, KvError, KvRead};
use polyfs_schema::planted;
pub(super) use polyfs_schema::records::SlotRecord as Record;
use polyfs_schema::request::{Answer, Refusal, SlotUse};
use polyfs_schema::txn::TxnId;

use super::record;

/// What a slot says of an operation that is about to be applied: nothing when it is new, the earlier answer when it is a
/// repetition, a refusal when it is from the past.
pub(super) fn earlier(
    state: &dyn KvRead,
    session: SessionId,
    slot: Option<SlotUse>,
) -> Result<Option<Answer>, KvError> {
    let Some(SlotUse { slot, sequence }) = slot else {
        return Ok(None);
    };
    let record: Option<Record> = record::read(state, "slot", &key::slot(session, slot))?;
    Ok(match record {
        Some(record) if record.sequence == sequence && !planted!("slot_repeat") => {
            Some(record.answer)
        }
        Some(record) if record.sequence > sequence => Some(Answer::Refused(Refusal::OldSequence)),
        Some(_) | None => None,
    })
}

/// Remembers the answer to an operation: also that something has changed or that a lease is lost, for its client asks for
/// something else then, and a copy on its way must not find things as they were again. After other refusals the client asks
/// for the same once more.
pub(super) fn remember(
    state: &mut dyn Kv,
    session: SessionId,
    slot: Option<SlotUse>,
    answer: &Answer,
) -> Result<(), KvError> {
    let Some(SlotUse { slot, sequence }) = slot else {
        return Ok(());
    };
    let is_final = match answer {
        Answer::Refused(Refusal::Fenced | Refusal::NoLease) => !planted!("lost_lease_forgotten"),
        Answer::Refused(refusal) => *refusal == Refusal::Changed,
        Answer::Meta(_) | Answer::Data(_) | Answer::Txn(_) | Answer::Viewed(..) => true,
    };
    if !is_final || (planted!("failure_forgotten") && !matches!(answer, Answer::Meta(Ok(_)))) {
        return Ok(());
    }
    record::write(
        state,
        &key::slot(session, slot),
        &Record {
            sequence,
            answer: answer.clone(),
        },
    )
}

/// ... which began a while ago: its client may have given it up, and a later one of the slot may have been remembered.
pub(super) fn remember_late(
    state: &mut dyn Kv,
    session: SessionId,
    used: SlotUse,
    answer: &Answer,
) -> Result<(), KvError> {
    let record: Option<Record> = record::read(state, "slot", &key::slot(session, used.slot))?;
    if record.is_some_and(|record| record.sequence > used.sequence) {
        return Ok(());
    }
    remember(state, session, Some(used), answer)
}

/// Remembers that a transaction's intents here were carried out.
pub(super) fn note_carried_out(state: &mut dyn Kv, txn: &TxnId) -> Result<(), KvError> {
    if is_past(state, txn)? {
        return Ok(());
    }
    let SlotUse { slot, sequence } = txn.slot;
    record::write(state, &key::carried_out(txn.session, slot), &sequence)
}

/// Whether a transaction, or a later one of its slot, was carried out here: what still comes of it is a late copy. Its
/// preconditions may hold again, and as long as other participants have to be told its coordinator says "committed".
pub(super) fn is_past(state: &dyn KvRead, txn: &TxnId) -> Result<bool, KvError> {
    let key = key::carried_out(txn.session, txn.slot.slot);
    let last: Option<u64> = record::read(state, "carried out", &key)?;
    Ok(last.is_some_and(|last| last >= txn.slot.sequence)
        || super::session::is_over(state, txn.session)?)
}
