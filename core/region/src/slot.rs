//! Exactly-once execution. Each slot records its last operation and response (P6), and its last transaction that this
//! region executed as a participant (P7).

use polyfs_schema::ids::SessionId;
use polyfs_schema::kv::{Kv, KvError, KvRead};
use polyfs_schema::planted;
pub(super) use polyfs_schema::records::SlotRecord as Record;
use polyfs_schema::records::key;
use polyfs_schema::request::{Answer, Refusal, SlotUse};
use polyfs_schema::txn::TxnId;

use super::record;

/// The recorded response to an operation: `None` if it is new, the earlier response if it is a retry, or a refusal if the
/// slot has been reused since.
pub(super) fn recorded(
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

/// Records the response to an operation, if it is final. That includes the refusals for an outdated premise or a lost
/// lease: the client then sends a different request, and a delayed duplicate must not succeed if the old state returns.
/// After other refusals the client repeats the same request.
pub(super) fn store(
    state: &mut dyn Kv,
    session: SessionId,
    slot: Option<SlotUse>,
    answer: &Answer,
) -> Result<(), KvError> {
    let Some(SlotUse { slot, sequence }) = slot else {
        return Ok(());
    };
    let is_final = match answer {
        Answer::Refused(refusal) => matches!(
            refusal,
            Refusal::Fenced | Refusal::NoLease | Refusal::Changed
        ),
        Answer::Meta(_) | Answer::Data(_) | Answer::Txn(_) | Answer::Viewed(..) => true,
    };
    if !is_final {
        return Ok(());
    }
    debug_assert!(
        last_sequence(state, session, slot)? <= Some(sequence),
        "a slot's sequence number only rises (P6)"
    );
    record::write(
        state,
        &key::slot(session, slot),
        &Record {
            sequence,
            answer: answer.clone(),
        },
    )
}

/// As [`store`], for an operation that began a while ago. Its client may have abandoned it and reused the slot.
pub(super) fn store_late(
    state: &mut dyn Kv,
    session: SessionId,
    used: SlotUse,
    answer: &Answer,
) -> Result<(), KvError> {
    if last_sequence(state, session, used.slot)? > Some(used.sequence) {
        return Ok(());
    }
    store(state, session, Some(used), answer)
}

fn last_sequence(state: &dyn KvRead, session: SessionId, slot: u8) -> Result<Option<u64>, KvError> {
    let record: Option<Record> = record::read(state, "slot", &key::slot(session, slot))?;
    Ok(record.map(|record| record.sequence))
}

/// Records that a transaction's intents in this region were executed.
pub(super) fn note_executed(state: &mut dyn Kv, txn: &TxnId) -> Result<(), KvError> {
    if is_executed(state, txn)? {
        return Ok(());
    }
    let SlotUse { slot, sequence } = txn.slot;
    record::write(state, &key::carried_out(txn.session, slot), &sequence)
}

/// Whether this transaction, or a later one of its slot, was executed here, so that any further message is a late
/// duplicate. Its preconditions may hold again, and its coordinator reports it as committed until all participants have
/// acknowledged that.
pub(super) fn is_executed(state: &dyn KvRead, txn: &TxnId) -> Result<bool, KvError> {
    let key = key::carried_out(txn.session, txn.slot.slot);
    let last: Option<u64> = record::read(state, "carried out", &key)?;
    Ok(last.is_some_and(|last| last >= txn.slot.sequence)
        || super::session::is_over(state, txn.session)?)
}
