//! The replicated directory leases of a region, at most one per bucket, and the requests that they exclude (P12).

use alloc::vec::Vec;

use polyfs_schema::attr::FileKind;
use polyfs_schema::command::{Command, CommandBody};
pub(super) use polyfs_schema::deferred::DirLeaseRecord as Record;
use polyfs_schema::deferred::{DirLease, NUMBERS_PER_LEASE};
use polyfs_schema::footprint::Access;
use polyfs_schema::ids::{SessionId, VolumeId};
use polyfs_schema::kv::{Kv, KvError, KvRead};
use polyfs_schema::locks::Delegation;
use polyfs_schema::place::{Bucket, Ino, Place};
use polyfs_schema::records::key::{self, Kind};
use polyfs_schema::request::MetaOp;
use polyfs_schema::stored::Stored as _;

use super::volume_boundary::volume_of;
use super::{content, entry, inode, record, slot};
use crate::numbers;

/// No lease starts above this number, so abandoned leases cannot use up a bucket.
const FIRST_NUMBER_MAX: u32 = 1 << 30;

pub(super) fn get(state: &dyn KvRead, bucket: Bucket) -> Result<Option<Record>, KvError> {
    record::read(state, "directory lease", &key::dir_lease(bucket))
}

pub(super) fn put(state: &mut dyn Kv, lease: &Record) -> Result<(), KvError> {
    debug_assert!(
        (lease.first..=lease.end).contains(&lease.next),
        "a directory lease uses only the inode numbers that it reserved (P12)"
    );
    record::write(state, &key::dir_lease(lease.dir.bucket()), lease)
}

pub(super) fn list(state: &dyn KvRead, limit: usize) -> Result<Vec<Record>, KvError> {
    let (from, to) = key::all_of(Kind::DirLease);
    let pairs = state.scan(&from, &to, limit)?;
    pairs
        .iter()
        .map(|(_, value)| Ok(Record::from_stored(value)?))
        .collect()
}

/// The lease that covers an inode, which need not exist yet.
pub(super) fn covering(state: &dyn KvRead, ino: Ino) -> Result<Option<Record>, KvError> {
    let Some(lease) = get(state, ino.bucket())? else {
        return Ok(None);
    };
    Ok(volume_of(state, ino)?
        .is_none_or(|volume| volume == lease.volume)
        .then_some(lease))
}

/// Whether the session created the file under a lease that it still holds.
pub(super) fn created_by(
    state: &dyn KvRead,
    session: SessionId,
    ino: Ino,
) -> Result<bool, KvError> {
    Ok(get(state, ino.bucket())?
        .is_some_and(|it| it.holder.session == session && it.lease().created(ino)))
}

/// Another session's lease on any of these inodes. Nodes read only fences and parents, which are never deferred.
pub(super) fn foreign(
    state: &dyn KvRead,
    session: SessionId,
    inos: impl IntoIterator<Item = Ino>,
) -> Result<Option<Record>, KvError> {
    if session == SessionId::CLUSTER {
        return Ok(None);
    }
    let mut free = None;
    for ino in inos {
        if free == Some(ino.bucket())
            || get(state, ino.bucket())?.is_none_or(|it| it.holder.session == session)
        {
            free = Some(ino.bucket());
        } else if let Some(lease) = covering(state, ino)? {
            return Ok(Some(lease));
        }
    }
    Ok(None)
}

/// The lease that must be returned before a command can be applied.
pub(super) fn blocking(state: &dyn KvRead, command: &Command) -> Result<Option<Record>, KvError> {
    match &command.body {
        CommandBody::Meta(MetaOp::Deferred(_))
        | CommandBody::Data(_)
        | CommandBody::Decide { .. }
        | CommandBody::Finish { .. }
        | CommandBody::Forget { .. }
        | CommandBody::Unleased { .. } => Ok(None),
        CommandBody::Meta(op) | CommandBody::Begin { op, .. } => {
            match blocking_op(state, command.session, op)? {
                Some(_) if slot::recorded(state, command.session, command.slot)?.is_some() => {
                    Ok(None)
                }
                found => Ok(found),
            }
        }
        CommandBody::Prepare { txn, steps } => foreign(
            state,
            txn.session,
            steps.iter().filter_map(|step| step.key().ino()),
        ),
    }
}

/// The same for an operation.
pub(super) fn blocking_op(
    state: &dyn KvRead,
    session: SessionId,
    op: &MetaOp,
) -> Result<Option<Record>, KvError> {
    // A blocked follow-up is skipped instead: two mounts that flush for each other's recalls would deadlock.
    if let MetaOp::Batch(batch) = op {
        return foreign(state, session, [batch.ino]);
    }
    let footprint = op.footprint();
    // Locks and open files are never deferred.
    let is_visible = footprint.creates || footprint.is_cached();
    if !is_visible || footprint.access == Access::Cluster || list(state, 1)?.is_empty() {
        return Ok(None);
    }
    let mut inos: Vec<Ino> = footprint.inodes().chain(footprint.home).collect();
    for at in &footprint.entries {
        inos.extend(entry::find(state, at.dir, at.salt, at.name)?.map(|(_, entry)| entry.child));
    }
    foreign(state, session, inos)
}

/// Grants a lease and reserves its numbers, unless the bucket is leased or has too few left.
pub(super) fn grant(
    state: &mut dyn Kv,
    dir: Ino,
    volume: VolumeId,
    holder: Delegation,
) -> Result<Option<DirLease>, KvError> {
    // The number of a future directory is not claimed yet.
    let first = numbers::counter(state, dir.bucket())?.max(dir.number().saturating_add(1));
    if first > FIRST_NUMBER_MAX || get(state, dir.bucket())?.is_some() {
        return Ok(None);
    }
    let end = first + NUMBERS_PER_LEASE;
    let lease = Record {
        dir,
        holder,
        volume,
        first,
        next: first,
        end,
        blocks_split: false,
    };
    numbers::set_counter(state, dir.bucket(), end)?;
    put(state, &lease)?;
    Ok(Some(lease.lease()))
}

/// Ends a lease. Without `unused`, programs may have seen any of its numbers, and chunk writes may be in flight.
pub(super) fn end(state: &mut dyn Kv, lease: &Record, unused: Option<u32>) -> Result<(), KvError> {
    let bucket = lease.dir.bucket();
    match unused {
        Some(unused) if numbers::counter(state, bucket)? == lease.end => {
            numbers::set_counter(state, bucket, unused.max(lease.next).min(lease.end))?;
        }
        None if lease.next > lease.first => fence_files(state, lease)?,
        Some(_) | None => {}
    }
    state.delete(&key::dir_lease(bucket))
}

fn fence_files(state: &mut dyn Kv, lease: &Record) -> Result<(), KvError> {
    for cell in 0..=u8::MAX {
        let place = Place::new(lease.dir.bucket(), cell);
        let [from, to] = [lease.first, lease.next]
            .map(|number| key::of_inode(Kind::Inode, Ino::new(place, number)));
        for (key, value) in state.scan(&from, &to, usize::MAX)? {
            if inode::Inode::from_stored(&value)?.kind == FileKind::Regular
                && let Some(ino) = key::number(&key, 0)
            {
                content::take_over(state, Ino(ino))?;
            }
        }
    }
    Ok(())
}

/// Abandons the leases of a session that has ended.
pub(super) fn drop_session(state: &mut dyn Kv, session: SessionId) -> Result<(), KvError> {
    let leases = list(state, usize::MAX)?;
    leases
        .iter()
        .filter(|it| it.holder.session == session)
        .try_for_each(|it| end(state, it, None))
}

/// Whether a split must wait for the leases of the buckets that it divides. It marks them for the leader to recall.
pub(super) fn delay_split(
    state: &mut dyn Kv,
    cuts: impl Iterator<Item = Place>,
) -> Result<bool, KvError> {
    let mut waits = false;
    for at in cuts.filter(|at| at.cuts_bucket()) {
        if let Some(lease) = get(state, at.bucket())? {
            put(
                state,
                &Record {
                    blocks_split: true,
                    ..lease
                },
            )?;
            waits = true;
        }
    }
    Ok(waits)
}
