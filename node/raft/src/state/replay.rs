//! Applies a stopped node's log to its state, without consensus.
//!
//! The log is applied to its end, not just to the commit index that this node knew: the leader may have acknowledged any
//! entry here before it was lost.

use bytes::Bytes;
use openraft::EntryPayload;
use polyfs_schema::ids::{GroupId, Lineage};
use polyfs_schema::kv::KvError;
use polyfs_store::disk::Dir;
use polyfs_store::state::StateDb;
use polyfs_store::wal::{LogEntry, PayloadRef, Recovery};

use super::ReplicaRecord;
use super::children::{self, ChildRegion};
use crate::kv::BatchKv;
use crate::machines;
use crate::offline_error::OfflineError;
use crate::state::gone;
use crate::types::{StoredMembership, join_entry, log_id};

/// Bytes of log records that are loaded at a time.
const READ_BYTES: usize = 1 << 20;

/// Replays one group, in memory until the next checkpoint. After an error, the entries before it stay applied.
pub fn replay<D: Dir>(
    db: &StateDb<D>,
    log: &Recovery<D>,
    group: GroupId,
    mut record: ReplicaRecord,
) -> Result<(), OfflineError> {
    let (index, reader) = log.parts();
    let Some(held) = index.group(group).and_then(|state| state.entries) else {
        return Ok(());
    };
    let (mut next, mut bytes) = (record.applied.map_or(0, |id| id.index() + 1), READ_BYTES);
    while next <= held.last {
        let found = index.read(group, next..held.last + 1, bytes);
        let entries = match found.and_then(|found| reader.load(found)) {
            // Go on one entry at a time, up to the damage.
            Err(_) if bytes > 0 => {
                bytes = 0;
                continue;
            }
            loaded => loaded?,
        };
        let gap = |next| KvError::Corrupt(format!("log entry {next} is missing"));
        if entries.is_empty() {
            return Err(gap(next).into());
        }
        for entry in entries {
            if entry.index != next {
                return Err(gap(next).into());
            }
            // A snapshot of a later term has superseded the rest.
            if record.applied > Some(log_id(entry.term, entry.index)) {
                return Ok(());
            }
            apply(db, group, &mut record, entry)?;
            next += 1;
        }
    }
    Ok(())
}

/// A lineage that holds no key. Nodes draw theirs at random from 64 bits, so low numbers are free.
pub fn unused_lineage<D: Dir>(db: &StateDb<D>, after: Lineage) -> Result<Lineage, OfflineError> {
    let view = db.view()?;
    let (mut lineage, gone) = (
        Lineage(after.0 + 1),
        gone::decode(view.get_node(super::Gone::NAME)?)?,
    );
    while gone.lineages.contains(&lineage)
        || !view.keys(lineage, &[], None, 1)?.is_empty()
        || !view.chunk_keys(lineage, &[], None, 1)?.is_empty()
    {
        lineage.0 += 1;
    }
    Ok(lineage)
}

fn apply<D: Dir>(
    db: &StateDb<D>,
    group: GroupId,
    record: &mut ReplicaRecord,
    entry: LogEntry,
) -> Result<(), OfflineError> {
    let (payload, extent) = match entry.payload {
        PayloadRef::None => (Bytes::new(), None),
        PayloadRef::InLog(bytes) => (bytes, None),
        PayloadRef::Extent(extent) => {
            let extent = extent.get();
            (db.data().read(extent, 0..extent.bytes)?, Some(extent))
        }
    };
    let entry = join_entry(log_id(entry.term, entry.index), entry.head, payload)?;
    let (mut batch, machine) = (db.begin()?, machines::of_group(group));
    let mut kv = BatchKv::new(batch.lineage(record.lineage)?, record.holding());
    let mut children = Vec::new();
    kv.next_entry(group, entry.log_id.index(), extent);
    record.applied = Some(entry.log_id);
    match entry.payload {
        EntryPayload::Blank => {}
        EntryPayload::Membership(members) => {
            record.membership = StoredMembership::new(record.applied, members)
        }
        EntryPayload::Normal(command) => match command.split()? {
            None => drop(machine.apply(&mut kv, &command)?),
            Some(split) => {
                if children::fits(&split, record.membership.membership())
                    && let Some(pieces) = machine.split(&mut kv, &split)?
                {
                    record.share = kv.cut_to(pieces.kept).share;
                    children = pieces.born;
                }
            }
        },
    }
    if let Some(failure) = kv.failure() {
        return Err(failure.into());
    }
    drop(kv);
    let mut own = Lineage(0);
    for newborn in children {
        own = unused_lineage(db, own)?;
        let members = record.membership.membership().clone();
        ChildRegion { newborn, members }.create(&mut batch, record, || own)?;
    }
    batch.set_group(group, record.applied_index(), &record.encode())?;
    Ok(batch.commit()?)
}
