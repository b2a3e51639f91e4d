//! Responds to prefetch queries with the leases and views that are free. It never recalls or waits for another client.

use alloc::vec::Vec;

use polyfs_schema::attr::FileKind;
use polyfs_schema::error::FsError;
use polyfs_schema::ids::SessionId;
use polyfs_schema::kv::{KvError, KvRead};
use polyfs_schema::limits::{CHUNK_BYTES, PREFETCH_ENTRIES_MAX, PREFETCH_FILES_MAX};
use polyfs_schema::place::{Cookie, Ino};
use polyfs_schema::planted;
use polyfs_schema::request::{Answer, Grant, Header, LeaseKind, MetaQuery, MetaReply};

use super::leases::context::LeaseContext;
use super::leases::grants::try_grant;
use super::pending::Query;
use super::view_grants;
use crate::volume_boundary::volume_of;
use crate::{dir_lease, query};

/// Larger files gain nothing from one saved round trip, and may have long chunk maps.
pub(super) const FILE_BYTES_MAX: u64 = 16 * CHUNK_BYTES;

/// Responds to `prefetch`, which is the body of `query`. A read index has been confirmed.
pub(super) fn respond(
    cx: &mut LeaseContext<'_>,
    query: Query,
    prefetch: &MetaQuery,
) -> Result<(), KvError> {
    let header = &query.request.header;
    if !cx.holders.is_admitted(header.session) {
        cx.holders.admit_for(cx.env, query);
        return Ok(());
    }
    let answer = if let MetaQuery::PrefetchFiles { first, others } = prefetch {
        let reply = MetaReply::Grants(grants(cx, header.session, *first, others)?);
        let views = view_grants::of_reply(cx, header, prefetch, &reply);
        Answer::Meta(Ok(reply)).with_views(views)
    } else if let Some((dir, list)) = page(prefetch) {
        // From level 8, a client relies on its own suspension of the views that its queued changes affect.
        let holder =
            matches!(prefetch, MetaQuery::PrefetchEntries { .. }).then_some(header.session);
        listing(cx, header, holder, (dir, list))?
    } else {
        unreachable!("the caller passes only prefetch queries")
    };
    cx.env.respond(query.asker, answer);
    Ok(())
}

/// Whether the holder of a directory lease may have unsent changes of the inode.
fn is_deferred(state: &dyn KvRead, ino: Ino) -> Result<bool, KvError> {
    Ok(dir_lease::covering(state, ino)?.is_some())
}

fn grants(
    cx: &mut LeaseContext<'_>,
    session: SessionId,
    first: Ino,
    others: &[Ino],
) -> Result<Vec<Grant>, KvError> {
    let state = cx.state;
    // A token's rights were checked for the first file only.
    let volume = volume_of(state, first)?;
    let mut grants = Vec::new();
    for &ino in [&first].into_iter().chain(others).take(PREFETCH_FILES_MAX) {
        if let Ok(MetaReply::Inode { attr, .. }) = query::meta(state, &MetaQuery::GetAttr { ino }, &[], session)?
            && attr.kind == FileKind::Regular
            && attr.size <= FILE_BYTES_MAX
            && (Some(attr.volume) == volume || planted!("token_crosses_volumes"))
            // A lease would let the client open an orphan that it has reported as closed (P9).
            && attr.nlink > 0
            && !is_deferred(state, ino)?
            // A second grant would make the client repeat its running reads.
            && !cx.leases.holds(ino, session, LeaseKind::Shared)
        {
            grants.extend(try_grant(cx, ino, session, LeaseKind::Shared)?);
        }
    }
    Ok(grants)
}

/// The directory and the query that a prefetch of entries stands for.
pub(super) const fn page(prefetch: &MetaQuery) -> Option<(Ino, MetaQuery)> {
    let (dir, cookie) = if let MetaQuery::PrefetchDir { dir } = *prefetch {
        (dir, Cookie::DOT_DOT)
    } else if let MetaQuery::PrefetchEntries { dir, after } = *prefetch {
        (dir, after)
    } else {
        return None;
    };
    Some((
        dir,
        MetaQuery::ReadDir {
            dir,
            cookie,
            limit: PREFETCH_ENTRIES_MAX,
            plus: true,
        },
    ))
}

/// Skips what a directory lease covers, unless `holder` has it.
fn listing(
    cx: &mut LeaseContext<'_>,
    header: &Header,
    holder: Option<SessionId>,
    (dir, list): (Ino, MetaQuery),
) -> Result<Answer, KvError> {
    let state = cx.state;
    let stat = MetaQuery::GetAttr { ino: dir };
    let is_hidden = |ino| -> Result<bool, KvError> {
        let lease = dir_lease::covering(state, ino)?;
        Ok(lease.is_some_and(|it| Some(it.holder.session) != holder))
    };
    let read = |part| query::meta(state, part, &[], header.session);
    let (false, Ok(inode), Ok(MetaReply::Entries { mut entries, end })) =
        (is_hidden(dir)?, read(&stat)?, read(&list)?)
    else {
        return Ok(Answer::Meta(Err(FsError::WouldBlock)));
    };
    for entry in &mut entries {
        if entry.attr.is_some() && is_hidden(entry.ino)? {
            entry.attr = None;
        }
    }
    let entries = MetaReply::Entries { entries, end };
    let mut views = view_grants::of_reply(cx, header, &stat, &inode);
    if let Some(views) = &mut views
        && let Some(listed) = view_grants::of_reply(cx, header, &list, &entries)
    {
        views.names = listed.names;
        views.attrs.extend(listed.attrs);
    }
    Ok(Answer::Meta(Ok(entries)).with_views(views))
}
