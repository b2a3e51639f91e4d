//! The leader's part in directory leases: when it withholds or recalls one (P12). The leases themselves are replicated.

use alloc::vec::Vec;
use core::time::Duration;

use polyfs_collections::SortedMap;
use polyfs_schema::command::{Applied, CommandBody};
use polyfs_schema::deferred::{AHEAD_DIRS_MAX, DeferredOp, DeferredReply};
use polyfs_schema::error::FsError;
use polyfs_schema::ids::{SessionId, VolumeId};
use polyfs_schema::kv::KvError;
use polyfs_schema::locks::Delegation;
use polyfs_schema::place::{Bucket, Ino};
use polyfs_schema::planted;
use polyfs_schema::request::{Answer, MetaOp, MetaReply, RecallKind, Refusal};
use polyfs_schema::security::policy::{Target, requirement};
use polyfs_schema::time::Instant;
use polyfs_schema::volume::{Allowance, Usage};

use super::delegations::{self, Delegations};
use super::env::Env;
use super::leases::context::LeaseContext;
use super::pending::{Job, Operation, Query};
use super::quota::QuotaGate;
use crate::dir_lease::{self, Record};
use crate::query::Miss;
use crate::{slot, volume_of};

/// A bucket is not leased for this long after another client needed it.
const CONTENDED: Duration = Duration::from_secs(2);
/// The same after a split needed it. The master repeats its directive sooner.
const SPLITTING: Duration = Duration::from_secs(30);
/// Leases need this much of a quota: the full queues of four mounts.
const HEADROOM: Usage = Usage {
    bytes: 64 << 20,
    files: 4096,
};

/// The reasons to withhold leases that only this leader knows.
#[derive(Debug, Default)]
pub(super) struct Directories {
    withheld_until: SortedMap<Bucket, Instant>,
}

impl Directories {
    fn withhold(&mut self, dir: Ino, until: Instant) {
        let known = self.withheld_until.entry(dir.bucket()).or_default();
        *known = until.max(*known);
    }

    fn is_withheld(&self, now: Instant, dir: Ino) -> bool {
        self.withheld_until
            .get(&dir.bucket())
            .is_some_and(|until| now < *until)
    }

    /// Recalls a lease for another client, which will retry.
    pub(super) fn recall(&mut self, env: &mut Env, dir: Ino, holder: Delegation) {
        self.withhold(dir, env.now.mono + CONTENDED);
        delegations::recall(env, (dir, RecallKind::Directory), holder);
    }

    /// Recalls a lease, and continues the job once it is returned.
    pub(super) fn wait(
        &mut self,
        env: &mut Env,
        delegations: &mut Delegations,
        lease: &Record,
        job: Job,
    ) {
        let Record { dir, holder, .. } = *lease;
        self.withhold(dir, env.now.mono + CONTENDED);
        delegations.wait(env, (dir, RecallKind::Directory), holder, job);
    }

    /// Returns the query, unless it waits for a lease on an inode that it names or that its reply shows.
    pub(super) fn admit_query(
        &mut self,
        cx: &mut LeaseContext<'_>,
        delegations: &mut Delegations,
        query: Query,
        reply: &Result<MetaReply, Miss>,
    ) -> Result<Option<Query>, KvError> {
        let (_, Target::Inodes(mut inos)) = requirement(&query.request.body) else {
            return Ok(Some(query));
        };
        if let Ok(MetaReply::Inode { attr, .. }) = reply {
            inos.push(attr.ino);
        } else if let Ok(MetaReply::Entries { entries, .. }) = reply {
            inos.extend(
                entries
                    .iter()
                    .filter(|it| it.attr.is_some())
                    .map(|it| it.ino),
            );
        }
        let session = query.request.header.session;
        if let Some(lease) = dir_lease::foreign(cx.state, session, inos.iter().copied())? {
            self.wait(cx.env, delegations, &lease, Job::Query(query));
            return Ok(None);
        }
        trust_new_files(cx, session, inos)?;
        Ok(Some(query))
    }

    /// Reduces a request for leases ahead of their use to the directories that need no recall.
    pub(super) fn skip_contended(
        &self,
        cx: &LeaseContext<'_>,
        operation: &mut Operation,
    ) -> Result<(), KvError> {
        let (now, session) = (cx.env.now.mono, operation.header.session);
        let CommandBody::Meta(MetaOp::Deferred(DeferredOp::AcquireAhead { dirs, .. })) =
            &mut operation.body
        else {
            return Ok(());
        };
        if slot::recorded(cx.state, session, operation.header.slot)?.is_some() {
            return Ok(());
        }
        // A token's request was authorised for this volume, even if its first directory is skipped.
        let volume = match dirs.first() {
            Some(first) => volume_of(cx.state, *first)?,
            None => None,
        };
        for dir in core::mem::take(dirs).into_iter().take(AHEAD_DIRS_MAX) {
            if cx.env.descriptor.places.covers(dir.bucket().places())
                && !self.is_withheld(now, dir)
                && cx
                    .views
                    .cached_in_bucket(now, dir.bucket(), session)
                    .is_empty()
                && dir_lease::get(cx.state, dir.bucket())?.is_none()
                && volume_of(cx.state, dir)?.is_some_and(|it| Some(it) == volume)
            {
                dirs.push(dir);
            }
        }
        Ok(())
    }

    /// The response to a request for leases that is not proposed. If a delayed duplicate succeeds, the client returns that
    /// lease when it is recalled.
    pub(super) fn refusal(
        &self,
        cx: &mut LeaseContext<'_>,
        quota: &QuotaGate,
        operation: &Operation,
    ) -> Result<Option<Answer>, KvError> {
        const UNAVAILABLE: Answer = Answer::Meta(Err(FsError::WouldBlock));
        let CommandBody::Meta(MetaOp::Deferred(op)) = &operation.body else {
            return Ok(None);
        };
        let (dir, grant) = match op {
            DeferredOp::Acquire { dir, grant } | DeferredOp::Reserve { dir, grant, .. } => {
                (dir, grant)
            }
            DeferredOp::AcquireAhead { dirs, grant } => match dirs.first() {
                Some(dir) => (dir, grant),
                None => return Ok(Some(UNAVAILABLE)),
            },
            DeferredOp::Apply { .. } | DeferredOp::Release { .. } => return Ok(None),
        };
        let session = operation.header.session;
        if slot::recorded(cx.state, session, operation.header.slot)?.is_some() {
            return Ok(None);
        }
        let held = dir_lease::covering(cx.state, *dir)?;
        let Some(volume) = volume_of(cx.state, *dir)?.or(held.map(|it| it.volume)) else {
            return Ok(None);
        };
        let Some(mut is_available) = has_space(cx.env, quota, volume) else {
            return Ok(Some(Answer::Refused(Refusal::Busy)));
        };
        if matches!(op, DeferredOp::Acquire { .. }) {
            is_available &= held.is_none() && !self.is_withheld(cx.env.now.mono, *dir);
            // The sender never learned of this lease.
            if let Some(lost) = held.filter(|it| {
                it.dir == *dir && it.holder.session == session && it.holder.grant < *grant
            }) {
                delegations::recall(cx.env, (*dir, RecallKind::Directory), lost.holder);
            }
        }
        Ok((!is_available).then_some(UNAVAILABLE))
    }

    /// Follows up an applied operation. A new lease stops further views, but its response must wait for those that other
    /// clients still have: the operation is repeated once they are recalled, and its slot gives the same response.
    pub(super) fn on_applied(
        &mut self,
        cx: &mut LeaseContext<'_>,
        quota: &QuotaGate,
        session: SessionId,
        applied: Applied,
    ) -> Result<Applied, KvError> {
        let Applied::Answer(Answer::Meta(Ok(MetaReply::Deferred(reply)))) = &applied else {
            return Ok(applied);
        };
        let mut viewed = Vec::new();
        match reply {
            DeferredReply::Acquired { lease, .. } => {
                viewed = viewed_elsewhere(cx, session, lease.dir)?
            }
            DeferredReply::AcquiredAhead(dirs) => {
                for dir in dirs {
                    viewed.extend(viewed_elsewhere(cx, session, dir.lease.dir)?);
                }
            }
            DeferredReply::Applied { results, .. } => {
                let attrs = || results.iter().filter_map(|it| it.attr.as_ref());
                trust_new_files(cx, session, attrs().map(|it| it.ino))?;
                if attrs()
                    .next()
                    .is_some_and(|it| has_space(cx.env, quota, it.volume) == Some(false))
                {
                    self.review(cx, quota)?;
                }
            }
            DeferredReply::Reserved(_) | DeferredReply::Released { .. } => {}
        }
        if !viewed.is_empty() && !planted!("view_not_recalled") {
            return Ok(Applied::Seen(viewed));
        }
        Ok(applied)
    }

    /// Recalls the leases that delay a split or lack space.
    pub(super) fn review(
        &mut self,
        cx: &mut LeaseContext<'_>,
        quota: &QuotaGate,
    ) -> Result<(), KvError> {
        self.withheld_until
            .retain(|_, until| cx.env.now.mono < *until);
        for Record {
            dir,
            holder,
            volume,
            blocks_split,
            ..
        } in dir_lease::list(cx.state, usize::MAX)?
        {
            if blocks_split {
                self.withhold(dir, cx.env.now.mono + SPLITTING);
            }
            if blocks_split || has_space(cx.env, quota, volume) == Some(false) {
                delegations::recall(cx.env, (dir, RecallKind::Directory), holder);
            }
        }
        Ok(())
    }
}

/// The directory that a request for leases ahead counts as changing, while other clients may use an earlier leader's views.
/// The request then waits for those, like any change. This leader knows only its own views.
pub(super) fn beside_inherited_views(cx: &LeaseContext<'_>, operation: &Operation) -> Option<Ino> {
    let CommandBody::Meta(MetaOp::Deferred(DeferredOp::AcquireAhead { dirs, .. })) =
        &operation.body
    else {
        return None;
    };
    let waits = cx.inheritance.awaits_others(operation.header.session);
    dirs.first().copied().filter(|_| waits)
}

/// The inodes under a session's lease on `dir` of which other clients have views.
fn viewed_elsewhere(
    cx: &LeaseContext<'_>,
    session: SessionId,
    dir: Ino,
) -> Result<Vec<Ino>, KvError> {
    let mut viewed = Vec::new();
    for ino in cx
        .views
        .cached_in_bucket(cx.env.now.mono, dir.bucket(), session)
    {
        if dir_lease::covering(cx.state, ino)?.is_some_and(|it| it.holder.session == session) {
            viewed.push(ino);
        }
    }
    Ok(viewed)
}

/// No other client has used a file that was created under a current lease. Fencing it after a failover would only discard
/// the holder's writes.
fn trust_new_files(
    cx: &mut LeaseContext<'_>,
    session: SessionId,
    inos: impl IntoIterator<Item = Ino>,
) -> Result<(), KvError> {
    for ino in inos {
        if cx.inheritance.needs_fence(cx.state, ino, session)?
            && dir_lease::created_by(cx.state, session, ino)?
        {
            cx.inheritance.mark_settled(ino);
        }
    }
    Ok(())
}

/// `None` while the volume's quota is unknown.
pub(super) fn has_space(env: &Env, quota: &QuotaGate, volume: VolumeId) -> Option<bool> {
    match quota.allowance(volume) {
        _ if env.is_disk_full => Some(false),
        Allowance::Unlimited => Some(true),
        Allowance::Left(left) => Some(HEADROOM.minus(left) == Usage::default()),
        Allowance::Unknown => None,
    }
}

#[cfg(test)]
mod tests;
