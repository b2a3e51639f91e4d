//! Applies [`DeferredOp`]: grants and ends directory leases, and replays the changes that were made under them (P12).

use alloc::vec::Vec;

use polyfs_schema::attr::{FileKind, Name};
use polyfs_schema::command::Applied;
use polyfs_schema::deferred::{
    AHEAD_DIRS_MAX, AHEAD_ENTRIES_MAX, AcquiredDir, CHANGES_MAX, Change, ChangeResult, DeferredOp,
    DeferredReply, ReturnedLease, SPARES_MAX, Stop, TimedChange,
};
use polyfs_schema::error::FsError;
use polyfs_schema::ids::{Fence, SessionId};
use polyfs_schema::kv::{Kv, KvError, KvRead};
use polyfs_schema::limits::CHUNK_BYTES;
use polyfs_schema::locks::Delegation;
use polyfs_schema::place::{Bucket, Cookie, Ino, Place, Places};
use polyfs_schema::records::key::{self, Kind};
use polyfs_schema::request::{Answer, ContentEffects, ContentOp, MetaReply, Refusal, Seen};
use polyfs_schema::txn::Step;

use super::clock::EntryContext;
use super::plan::{Plan, plan};
use super::volume_boundary::volume_of;
use super::{attributes, content, dir_lease, entry, inode, intent, invalidation, txn};
use crate::numbers;

/// The most names that come with a lease.
const NAMES_MAX: usize = 1024;
/// The limit on their total length, since the response is stored in a slot.
const NAMES_BYTES_MAX: usize = 64 << 10;

const UNAVAILABLE: Applied = Applied::Answer(Answer::Meta(Err(FsError::WouldBlock)));

pub(super) fn apply(
    state: &mut dyn Kv,
    places: Places,
    session: SessionId,
    op: &DeferredOp,
) -> Result<Applied, KvError> {
    let holder = |grant: &u64| Delegation {
        session,
        grant: *grant,
    };
    match op {
        DeferredOp::Acquire { dir, grant } => acquire(state, places, *dir, holder(grant)),
        DeferredOp::AcquireAhead { dirs, grant } => {
            acquire_ahead(state, places, dirs, holder(grant))
        }
        DeferredOp::Reserve {
            dir,
            grant,
            buckets,
        } => reserve(state, places, *dir, holder(grant), buckets),
        DeferredOp::Apply { grant, changes } => replay(state, places, holder(grant), changes),
        DeferredOp::Release { leases } => release(state, places, session, leases),
    }
}

const fn respond(reply: DeferredReply) -> Applied {
    Applied::Answer(Answer::Meta(Ok(MetaReply::Deferred(reply))))
}

fn acquire(
    state: &mut dyn Kv,
    places: Places,
    dir: Ino,
    holder: Delegation,
) -> Result<Applied, KvError> {
    if !places.covers(dir.bucket().places()) {
        return Ok(UNAVAILABLE);
    }
    // A prepared transaction commits without another check.
    if let Some(txn) = intent::blocks_bucket(state, dir.bucket())? {
        return Ok(Applied::Blocked(txn));
    }
    let Some(fragment) = entry::fragment(state, places, dir)?.filter(|it| it.default_acl.is_none())
    else {
        return Ok(UNAVAILABLE);
    };
    let Some(lease) = dir_lease::grant(state, dir, fragment.volume, holder)? else {
        return Ok(UNAVAILABLE);
    };
    let attr = inode::expect(state, dir)?.attr(dir, Some(&fragment));
    let names = match fragment.entries <= NAMES_MAX as u64 {
        true => all_names(state, places, dir)?,
        false => None,
    };
    Ok(respond(DeferredReply::Acquired { lease, attr, names }))
}

fn acquire_ahead(
    state: &mut dyn Kv,
    places: Places,
    dirs: &[Ino],
    holder: Delegation,
) -> Result<Applied, KvError> {
    let Some(first) = dirs.first() else {
        return Ok(UNAVAILABLE);
    };
    // The leader has checked only this volume's quota.
    let volume = volume_of(state, *first)?;
    let (mut acquired, mut entries_left) = (Vec::new(), AHEAD_ENTRIES_MAX);
    let here = dirs
        .iter()
        .filter(|dir| places.covers(dir.bucket().places()));
    for &dir in here.take(AHEAD_DIRS_MAX) {
        if let Some(fragment) = entry::fragment(state, places, dir)?
            && Some(fragment.volume) == volume
            && fragment.entries <= entries_left
            && let Applied::Answer(Answer::Meta(Ok(MetaReply::Deferred(reply)))) =
                acquire(state, places, dir, holder)?
            && let DeferredReply::Acquired { lease, attr, names } = reply
        {
            entries_left -= fragment.entries;
            acquired.push(AcquiredDir { lease, attr, names });
        }
    }
    Ok(respond(DeferredReply::AcquiredAhead(acquired)))
}

fn all_names(
    state: &dyn KvRead,
    places: Places,
    dir: Ino,
) -> Result<Option<Vec<(Name, Seen)>>, KvError> {
    let entries = entry::list(state, places, dir, Cookie::START, NAMES_MAX)?;
    let bytes: usize = entries.iter().map(|(_, it)| it.name.len()).sum();
    let names = entries.into_iter().map(|(_, it)| {
        (
            it.name,
            Seen {
                ino: it.child,
                kind: it.kind,
            },
        )
    });
    Ok((bytes <= NAMES_BYTES_MAX).then(|| names.collect()))
}

fn reserve(
    state: &mut dyn Kv,
    places: Places,
    dir: Ino,
    holder: Delegation,
    buckets: &[Bucket],
) -> Result<Applied, KvError> {
    // The directory may still be in the sender's queue.
    let pending =
        dir_lease::get(state, dir.bucket())?.filter(|it| it.holder.session == holder.session);
    let Some(volume) = volume_of(state, dir)?.or(pending.map(|it| it.volume)) else {
        return Ok(UNAVAILABLE);
    };
    let mut leases = Vec::new();
    for bucket in buckets
        .iter()
        .take(SPARES_MAX)
        .filter(|it| places.covers(it.places()))
    {
        // A bucket without inodes has no views to recall.
        let (from, to) = key::kind_in(Kind::Inode, bucket.places());
        if state.scan(&from, &to, 1)?.is_empty()
            && intent::blocks_bucket(state, *bucket)?.is_none()
            && let Some(home) = numbers::next(state, Place::new(*bucket, 0))?
        {
            leases.extend(dir_lease::grant(state, home, volume, holder)?);
        }
    }
    Ok(respond(DeferredReply::Reserved(leases)))
}

fn release(
    state: &mut dyn Kv,
    places: Places,
    session: SessionId,
    leases: &[ReturnedLease],
) -> Result<Applied, KvError> {
    let mut elsewhere = Vec::new();
    for &ReturnedLease { dir, grant, unused } in leases {
        if !places.contains(dir.place()) {
            elsewhere.push(dir);
        } else if let Some(lease) = dir_lease::get(state, dir.bucket())?
            && lease.holder == (Delegation { session, grant })
        {
            dir_lease::end(state, &lease, unused)?;
        }
    }
    Ok(respond(DeferredReply::Released { elsewhere }))
}

fn replay(
    state: &mut dyn Kv,
    places: Places,
    by: Delegation,
    changes: &[TimedChange],
) -> Result<Applied, KvError> {
    let mut results = Vec::new();
    let mut stop = None;
    for TimedChange { time, change } in changes {
        stop = match results.len() < CHANGES_MAX {
            true => check(state, places, by, change)?,
            false => Some(Stop::Resend),
        };
        if stop.is_some() {
            break;
        }
        stop = Some(
            match execute(
                state,
                EntryContext {
                    places,
                    time: *time,
                },
                change,
            )? {
                Applied::Answer(Answer::Meta(Ok(reply))) => {
                    results.push(result(state, places, change, reply)?);
                    continue;
                }
                Applied::Blocked(txn) if results.is_empty() => return Ok(Applied::Blocked(txn)),
                Applied::Blocked(_) => Stop::Resend,
                Applied::Answer(Answer::Meta(Err(error))) => Stop::Failed(error),
                Applied::Answer(Answer::Refused(Refusal::Fenced)) => Stop::Fenced,
                Applied::Answer(_)
                | Applied::Distributed(_)
                | Applied::Seen(_)
                | Applied::Delegated(..)
                | Applied::Txn(_)
                | Applied::Leased(..) => Stop::Failed(FsError::Stale),
            },
        );
        break;
    }
    Ok(respond(DeferredReply::Applied { results, stop }))
}

/// The fence: why the sender may not make this change here. It also confines a token to its volume.
fn check(
    state: &dyn KvRead,
    places: Places,
    by: Delegation,
    change: &Change,
) -> Result<Option<Stop>, KvError> {
    const INVALID: Stop = Stop::Failed(FsError::Invalid);
    if !places.contains(change.place()) {
        return Ok(Some(Stop::Resend));
    }
    let mut last = None;
    for ino in named(change) {
        if !places.contains(ino.place()) {
            return Ok(Some(Stop::Distributed));
        }
        let is_held =
            |it: &dir_lease::Record| it.holder.session == by.session && it.holder.grant <= by.grant;
        last = dir_lease::covering(state, ino)?.filter(is_held);
        if last.is_none() {
            break;
        }
    }
    let Some(record) = last else {
        return Ok(Some(Stop::Fenced));
    };
    Ok(match change {
        Change::Make { new, ino, .. } if new.kind == FileKind::Directory => {
            (*ino != record.dir).then_some(INVALID)
        }
        Change::Make { dir, ino, .. } => {
            let is_reserved =
                record.lease().covers(*dir) && (record.next..record.end).contains(&ino.number());
            (!is_reserved).then_some(INVALID)
        }
        // Other renames read a directory's parent without a recall.
        Change::Rename {
            dir,
            source,
            to_dir,
            ..
        } => (source.kind == FileKind::Directory && dir != to_dir).then_some(INVALID),
        Change::Content {
            ino,
            change,
            effects,
            ..
        } => (!record.lease().created(*ino) || leaves_first_chunk(change, effects))
            .then_some(Stop::Distributed),
        Change::Remove { .. } | Change::Link { .. } | Change::SetAttr { .. } => None,
    })
}

/// All inodes of a change, directories first.
fn named(change: &Change) -> Vec<Ino> {
    change
        .entries()
        .iter()
        .map(|at| at.dir)
        .chain(change.inodes())
        .collect()
}

/// Deferred changes bypass the quota, so they may allocate only this much.
fn leaves_first_chunk(change: &ContentOp, effects: &ContentEffects) -> bool {
    matches!(change, ContentOp::Allocate { first, count, .. } if first.saturating_add(*count) > 1)
        || matches!(
            change,
            ContentOp::OpenTail | ContentOp::CloseTail { .. } | ContentOp::AllocateRanges { .. }
        )
        || effects.filled.iter().any(|(_, end)| *end > CHUNK_BYTES)
}

fn execute(state: &mut dyn Kv, cx: EntryContext, change: &Change) -> Result<Applied, KvError> {
    if let Change::SetAttr { ino, .. } | Change::Content { ino, .. } = change
        && let Some(txn) = intent::blocks_inode(state, *ino, &[])?
    {
        return Ok(Applied::Blocked(txn));
    }
    match change {
        Change::SetAttr { ino, set } => attributes::set(state, cx, *ino, set).map(Applied::Answer),
        Change::Content {
            ino,
            fence,
            change,
            effects,
        } => {
            let fence = fence.unwrap_or(Fence(u64::MAX));
            content::change_with(state, cx, *ino, fence, change, Some(effects)).map(Applied::Answer)
        }
        Change::Make { .. }
        | Change::Remove { .. }
        | Change::Rename { .. }
        | Change::Link { .. } => change_names(state, cx, change),
    }
}

fn change_names(state: &mut dyn Kv, cx: EntryContext, change: &Change) -> Result<Applied, KvError> {
    let op = change.to_op();
    let planned = match plan(state, cx.places, &op, cx.time)? {
        Plan::Steps { steps, .. }
            if invalidation::unrecalled(&steps, &named(change)).is_empty() =>
        {
            Ok(steps)
        }
        // The entry names another inode, which the lease may not cover.
        Plan::Steps { .. } => Err(Answer::Refused(Refusal::Changed)),
        Plan::Answer(reply) => Err(Answer::Meta(Ok(reply))),
        Plan::Rejected(rejection) => Err(txn::refused(rejection)),
    };
    let mut steps = match planned {
        Ok(steps) => steps,
        Err(answer) => {
            let blocked = intent::blocks_failure(state, cx.places, &op)?;
            return Ok(blocked.map_or(Applied::Answer(answer), Applied::Blocked));
        }
    };
    let Change::Make { ino: chosen, .. } = *change else {
        return txn::in_one_entry(state, cx, &steps, MetaReply::Done);
    };
    for step in &mut steps {
        if let Step::Insert { child: ino, .. }
        | Step::Create { ino, .. }
        | Step::InheritAcl { ino, .. } = step
        {
            *ino = chosen;
        }
    }
    let applied = txn::in_one_entry(state, cx, &steps, MetaReply::Done)?;
    if matches!(applied, Applied::Answer(Answer::Meta(Ok(_))))
        && let Some(mut lease) = dir_lease::get(state, chosen.bucket())?
    {
        lease.next = lease.next.max(chosen.number() + 1);
        dir_lease::put(state, &lease)?;
    }
    Ok(applied)
}

fn result(
    state: &dyn KvRead,
    places: Places,
    change: &Change,
    reply: MetaReply,
) -> Result<ChangeResult, KvError> {
    let (attr, runs) = match (change, reply) {
        (_, MetaReply::Content { attr, runs }) => (Some(attr), runs),
        (_, MetaReply::Inode { attr, .. }) => (Some(attr), Vec::new()),
        (
            Change::Make { ino, .. }
            | Change::Link {
                target: Seen { ino, .. },
                ..
            },
            _,
        ) => {
            let inode = inode::expect(state, *ino)?;
            (Some(inode::attr(state, places, *ino, &inode)?), Vec::new())
        }
        (_, _) => (None, Vec::new()),
    };
    Ok(ChangeResult { attr, runs })
}
