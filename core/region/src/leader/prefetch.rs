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
use polyfs_schema::time::Now;

use super::Leader;
use super::pending::Query;
use crate::volume::boundary::volume_of;
use crate::{dir_lease, query};

/// Larger files gain nothing from one saved round trip, and may have long chunk maps.
pub(super) const FILE_BYTES_MAX: u64 = 16 * CHUNK_BYTES;

/// Responds to `prefetch`, which is the body of `query`. A read index has been confirmed.
pub(super) fn respond(
    leader: &mut Leader,
    now: Now,
    state: &dyn KvRead,
    query: Query,
    prefetch: &MetaQuery,
) -> Result<(), KvError> {
    let header = &query.request.header;
    if !leader.leases.admitted.contains(&header.session) {
        leader.ask_admission(now, header.session, query);
        return Ok(());
    }
    let answer = if let MetaQuery::PrefetchFiles { first, others } = prefetch {
        let reply = MetaReply::Grants(grants(leader, now, state, header.session, *first, others)?);
        let views = leader.views_of(now, state, header, prefetch, &reply);
        Answer::Meta(Ok(reply)).with_views(views)
    } else if let MetaQuery::PrefetchDir { dir } = prefetch {
        listing(leader, now, state, header, *dir)?
    } else {
        unreachable!("the caller passes only prefetch queries")
    };
    leader.answer(query.asker, answer);
    Ok(())
}

/// Whether the holder of a directory lease may have unsent changes of the inode.
fn is_deferred(state: &dyn KvRead, ino: Ino) -> Result<bool, KvError> {
    Ok(dir_lease::covering(state, ino)?.is_some())
}

fn grants(
    leader: &mut Leader,
    now: Now,
    state: &dyn KvRead,
    session: SessionId,
    first: Ino,
    others: &[Ino],
) -> Result<Vec<Grant>, KvError> {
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
            && !leader.leases.table.holds(ino, session, LeaseKind::Shared)
        {
            grants.extend(leader.grant_if_free(now, state, ino, session, LeaseKind::Shared)?);
        }
    }
    Ok(grants)
}

fn listing(
    leader: &mut Leader,
    now: Now,
    state: &dyn KvRead,
    header: &Header,
    dir: Ino,
) -> Result<Answer, KvError> {
    let stat = MetaQuery::GetAttr { ino: dir };
    let list = MetaQuery::ReadDir {
        dir,
        cookie: Cookie::DOT_DOT,
        limit: PREFETCH_ENTRIES_MAX,
        plus: true,
    };
    let read = |part| query::meta(state, part, &[], header.session);
    let (false, Ok(inode), Ok(MetaReply::Entries { mut entries, end })) =
        (is_deferred(state, dir)?, read(&stat)?, read(&list)?)
    else {
        return Ok(Answer::Meta(Err(FsError::WouldBlock)));
    };
    for entry in &mut entries {
        if entry.attr.is_some() && is_deferred(state, entry.ino)? {
            entry.attr = None;
        }
    }
    let entries = MetaReply::Entries { entries, end };
    let mut views = leader.views_of(now, state, header, &stat, &inode);
    if let Some(views) = &mut views
        && let Some(listed) = leader.views_of(now, state, header, &list, &entries)
    {
        views.names = listed.names;
        views.attrs.extend(listed.attrs);
    }
    Ok(Answer::Meta(Ok(entries)).with_views(views))
}
