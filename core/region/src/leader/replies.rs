//! Turns the result of a metadata query into its response, with the leases, flushes and views that it needs (P8).

use alloc::vec::Vec;

use polyfs_schema::attr::{Attr, FileKind};
use polyfs_schema::error::FsError;
use polyfs_schema::kv::KvError;
use polyfs_schema::place::Ino;
use polyfs_schema::request::{Answer, LeaseKind, MetaQuery, MetaReply};

use super::leases::context::LeaseContext;
use super::leases::grants::{self, LeaseOutcome};
use super::leases::tails;
use super::parts::Parts;
use super::pending::{Job, Query};
use super::view_grants;
use crate::query::Miss;

/// Responds to a query, or makes it wait and run again. `is_current`: the result was read just now and met no intent, so it
/// may come with views.
pub(super) fn conclude(
    parts: &mut Parts,
    cx: &mut LeaseContext<'_>,
    query: Query,
    asked: &MetaQuery,
    result: Result<MetaReply, Miss>,
    is_current: bool,
) -> Result<(), KvError> {
    let Some(query) = parts
        .directories
        .admit_query(cx, &mut parts.delegations, query, &result)?
    else {
        return Ok(());
    };
    match result {
        Ok(reply) => respond(cx, query, asked, reply, is_current)?,
        Err(Miss::Blocked(txn)) => panic!("intents of {txn:?} were read past"),
        Err(Miss::Error(error)) => {
            let views = if is_current && error == FsError::NotFound {
                view_grants::of_missing_name(cx, &query.request.header, asked)?
            } else {
                None
            };
            let answer = Answer::Meta(Err(error)).with_views(views);
            cx.env.respond(query.asker, answer);
        }
        Err(Miss::Delegated(ino, holder)) => {
            let job = Job::Query(query);
            parts.delegations.wait_for_locks(cx.env, ino, holder, job);
        }
        Err(Miss::Refused(refusal)) => cx.env.refuse(query.asker, refusal),
    }
    Ok(())
}

fn respond(
    cx: &mut LeaseContext<'_>,
    query: Query,
    asked: &MetaQuery,
    mut reply: MetaReply,
    is_current: bool,
) -> Result<(), KvError> {
    let header = query.request.header.clone();
    let lease = match wanted_lease(asked, &reply) {
        Some((ino, kind, patient)) => grants::request(cx, ino, kind, patient, query)?,
        None => LeaseOutcome::Denied(query),
    };
    let (asker, reply) = match lease {
        LeaseOutcome::Waiting => return Ok(()),
        LeaseOutcome::Granted(asker, grant) => {
            let (attr, grant) = (grant.attr.clone(), Some(grant));
            (asker, MetaReply::Inode { attr, grant })
        }
        LeaseOutcome::Denied(query) => {
            let Some(query) = require_recovered(cx, query, &mut reply)? else {
                return Ok(());
            };
            let inos: Vec<Ino> = files_in(&reply).map(|attr| attr.ino).collect();
            let ready = grants::require_settled(cx, &inos, query)
                .and_then(|query| require_flushed(cx, query, &reply));
            let Some(query) = ready else {
                return Ok(());
            };
            (query.asker, reply)
        }
    };
    let views = if is_current {
        view_grants::of_reply(cx, &header, asked, &reply)
    } else {
        None
    };
    cx.env
        .respond(asker, Answer::Meta(Ok(reply)).with_views(views));
    Ok(())
}

/// Returns the query unless it waits for the size of a file with an abandoned tail (P17). A listing omits such attributes
/// instead, so that it does not depend on a data region.
pub(super) fn require_recovered(
    cx: &mut LeaseContext<'_>,
    query: Query,
    reply: &mut MetaReply,
) -> Result<Option<Query>, KvError> {
    let session = query.session();
    if let MetaReply::Inode { attr, .. } = reply
        && attr.kind == FileKind::Regular
        && let Some(tail) = tails::abandoned(cx, attr.ino, session)?
    {
        tails::recover(cx, tail, Some(query))?;
        return Ok(None);
    }
    if let MetaReply::Entries { entries, .. } = reply {
        for entry in entries.iter_mut().filter(|it| it.attr.is_some()) {
            if let Some(tail) = tails::abandoned(cx, entry.ino, session)? {
                entry.attr = None;
                tails::recover(cx, tail, None)?;
            }
        }
    }
    Ok(Some(query))
}

/// Returns the query if its attributes include the changes of every exclusive holder. Otherwise it waits while a holder
/// commits them (P8, flush recall). If a link or chmod came after that recall, the holder is recalled again, because it may have
/// written before that change.
pub(super) fn require_flushed(
    cx: &mut LeaseContext<'_>,
    mut query: Query,
    reply: &MetaReply,
) -> Option<Query> {
    let dirty = files_in(reply).find(|attr| {
        let flushed = query.flushed.get(&attr.ino);
        !flushed.is_some_and(|before| is_same_except_content(before, attr))
            && cx.leases.dirty_elsewhere(attr.ino, query.session())
    });
    let Some(attr) = dirty else {
        return Some(query);
    };
    query.flushed.insert(attr.ino, attr.clone());
    cx.waiters.await_flush(cx.env, cx.leases, attr.ino, query);
    None
}

/// The lease that a query requests on the regular file that it found, and whether it waits for it.
fn wanted_lease(asked: &MetaQuery, reply: &MetaReply) -> Option<(Ino, LeaseKind, bool)> {
    let MetaReply::Inode { attr, .. } = reply else {
        return None;
    };
    if attr.kind != FileKind::Regular {
        return None;
    }
    match asked {
        MetaQuery::Lookup {
            lease: Some(kind), ..
        } => Some((attr.ino, *kind, false)),
        MetaQuery::Open { lease, patient, .. } => Some((attr.ino, *lease, *patient)),
        MetaQuery::Lookup { lease: None, .. }
        | MetaQuery::GetAttr { .. }
        | MetaQuery::Map { .. }
        | MetaQuery::PrefetchFiles { .. }
        | MetaQuery::PrefetchDir { .. }
        | MetaQuery::PrefetchEntries { .. }
        | MetaQuery::Feed(_)
        | MetaQuery::Committed { .. }
        | MetaQuery::ReadLink { .. }
        | MetaQuery::ReadDir { .. }
        | MetaQuery::GetXattr { .. }
        | MetaQuery::ListXattr { .. }
        | MetaQuery::TestLock { .. }
        | MetaQuery::Named { .. }
        | MetaQuery::Part { .. }
        | MetaQuery::Clone(_)
        | MetaQuery::Audit { .. } => None,
    }
}

/// The regular files whose attributes a reply contains.
fn files_in(reply: &MetaReply) -> impl Iterator<Item = &Attr> + '_ {
    let (one, many): (_, &[polyfs_schema::vfs::DirEntry]) = match reply {
        MetaReply::Inode { attr, .. } => (Some(attr), &[]),
        MetaReply::Entries { entries, .. } => (None, entries),
        MetaReply::Done
        | MetaReply::Elsewhere { .. }
        | MetaReply::Made { .. }
        | MetaReply::Reserved(_)
        | MetaReply::Granted(_)
        | MetaReply::Batch(_)
        | MetaReply::Map { .. }
        | MetaReply::Grants(_)
        | MetaReply::Clone(_)
        | MetaReply::Feed(_)
        | MetaReply::Content { .. }
        | MetaReply::Bytes(_)
        | MetaReply::Names(_)
        | MetaReply::Lock(_)
        | MetaReply::LocksGiven { .. }
        | MetaReply::Deferred(_)
        | MetaReply::LocksAreYours { .. }
        | MetaReply::Named(_)
        | MetaReply::Part(_)
        | MetaReply::Records(_) => (None, &[]),
    };
    one.into_iter()
        .chain(many.iter().filter_map(|entry| entry.attr.as_ref()))
        .filter(|attr| attr.kind == FileKind::Regular)
}

/// Whether nothing but content changed between two states of an inode.
fn is_same_except_content(before: &Attr, after: &Attr) -> bool {
    let beside = |attr: &Attr| (attr.mode, attr.nlink, attr.uid, attr.gid, attr.parent);
    beside(before) == beside(after)
}
