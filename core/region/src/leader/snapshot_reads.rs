//! Responds to queries at a snapshot.
//!
//! A snapshot never changes, so their leases and views are neither recorded nor recalled.

use alloc::vec::Vec;

use bytes::Bytes;
use polyfs_schema::error::FsError;
use polyfs_schema::ids::SessionId;
use polyfs_schema::kv::{KvError, KvRead};
use polyfs_schema::limits::PREFETCH_FILES_MAX;
use polyfs_schema::request::{
    Answer, DataQuery, Header, LeaseKind, LeaseSerial, MetaQuery, MetaReply, NameView, RequestBody,
    Views,
};
use polyfs_schema::security::policy::{Target, requirement};
use polyfs_schema::snapshot::VolumeEra;

use super::leases::context::LeaseContext;
use super::port::Asker;
use super::{prefetch, queries, view_grants};
use crate::query::{self, DataFound, Miss};
use crate::snapshot::old_records::SnapshotView;
use crate::snapshot::{changed_pages, era, old_pages};
use crate::volume_boundary::volume_of;
use crate::xattr;

/// Responds to `body`. The region's era is later than the snapshot's.
pub(super) fn respond(
    cx: &mut LeaseContext<'_>,
    asker: Asker,
    header: &Header,
    id: VolumeEra,
    body: &RequestBody,
) -> Result<(), KvError> {
    let state = cx.state;
    let is_removed = era::of(state, id.volume)?.is_removed(id.era);
    let RequestBody::MetaQuery(query) = body else {
        let found = read_data(state, id, body, is_removed);
        if state.request_repair() {
            queries::respond_to_damage(cx, asker);
            return Ok(());
        }
        let (answer, payload) = match found? {
            DataFound::Reply(reply, bytes) => (Answer::Data(Ok(reply)), bytes),
            DataFound::Error(error) => (Answer::Data(Err(error)), Bytes::new()),
            DataFound::Refused(refusal) => (Answer::Refused(refusal), Bytes::new()),
            DataFound::RaiseFence { .. } => unreachable!("a snapshot has no fences"),
        };
        cx.env.respond_with_payload(asker, answer, payload);
        return Ok(());
    };
    let view = SnapshotView::new(state, id);
    let answer = if is_removed {
        Answer::Meta(Err(FsError::Stale))
    } else if is_foreign(&view, id, body)? {
        Answer::Meta(Err(FsError::Access))
    } else {
        let serial = cx.views.next_serial();
        let (answer, views) = read(&view, id, query, serial)?;
        answer.with_views((header.aside.generation > 0).then_some(views))
    };
    cx.env.respond(asker, answer);
    Ok(())
}

fn read_data(
    state: &dyn KvRead,
    id: VolumeEra,
    body: &RequestBody,
    is_removed: bool,
) -> Result<DataFound, KvError> {
    if let RequestBody::DataQuery(DataQuery::Changed { chunks }) = body {
        return changed_pages::query(state, id, chunks);
    }
    if let RequestBody::DataQuery(DataQuery::StoredPages { chunk }) = body {
        return changed_pages::stored(state, id, chunk);
    }
    let read = body.chunk_read();
    match read.filter(|it| it.chunk.volume() == id.volume) {
        None => Ok(DataFound::Error(FsError::Invalid)),
        Some(_) if is_removed => Ok(DataFound::Error(FsError::Stale)),
        Some(read) => old_pages::read(state, id.era, &read),
    }
}

/// The view also shows other volumes, which a token must not read.
fn is_foreign(view: &dyn KvRead, id: VolumeEra, body: &RequestBody) -> Result<bool, KvError> {
    if let (_, Target::Inodes(inodes)) = requirement(body) {
        for ino in inodes {
            if volume_of(view, ino)?.is_some_and(|volume| volume != id.volume) {
                return Ok(true);
            }
        }
    }
    Ok(false)
}

fn read(
    view: &dyn KvRead,
    id: VolumeEra,
    query: &MetaQuery,
    serial: LeaseSerial,
) -> Result<(Answer, Views), KvError> {
    if let Some((dir, list)) = prefetch::page(query) {
        let (answer, mut views) = read(view, id, &list, serial)?;
        let (_, own) = read(view, id, &MetaQuery::GetAttr { ino: dir }, serial)?;
        views.attrs.splice(..0, own.attrs);
        return Ok((answer, views));
    }
    let mut found = view_grants::Found::default();
    let answer = match reply(view, id, query, serial)? {
        Ok(reply) => {
            found = view_grants::found_in(query, &reply);
            Answer::Meta(Ok(reply))
        }
        Err(Miss::Error(error)) => {
            if let (MetaQuery::Lookup { dir, name, .. }, FsError::NotFound) = (query, error) {
                found.names.push(NameView {
                    dir: *dir,
                    name: name.clone(),
                    seen: None,
                });
            }
            Answer::Meta(Err(error))
        }
        Err(Miss::Refused(refusal)) => Answer::Refused(refusal),
        Err(Miss::Blocked(_) | Miss::Delegated(..)) => {
            unreachable!("a snapshot has no intents or locks")
        }
    };
    let view_grants::Found {
        names,
        mut attrs,
        parts,
    } = found;
    for attr in &mut attrs {
        if xattr::has_none(view, attr.ino)? {
            attr.mode |= Views::NO_XATTRS;
        }
    }
    Ok((
        answer,
        Views {
            serial,
            names,
            attrs,
            parts,
        },
    ))
}

fn reply(
    view: &dyn KvRead,
    id: VolumeEra,
    query: &MetaQuery,
    serial: LeaseSerial,
) -> Result<Result<MetaReply, Miss>, KvError> {
    let lease = |ino| query::grant(view, ino, LeaseKind::Shared, serial);
    if let MetaQuery::PrefetchFiles { first, others } = query {
        let mut grants = Vec::new();
        for ino in [first].into_iter().chain(others).take(PREFETCH_FILES_MAX) {
            grants.extend(lease(*ino)?.filter(|it| {
                it.attr.volume == id.volume && it.attr.size <= prefetch::FILE_BYTES_MAX
            }));
        }
        return Ok(Ok(MetaReply::Grants(grants)));
    }
    // Every directory of a snapshot has a fragment in each region that it overlaps, unless `recover` has replaced the region.
    if let MetaQuery::ReadDir { dir, .. } | MetaQuery::Lookup { dir, .. } = query
        && !query::is_directory_here(view, *dir)?
    {
        return Ok(Err(FsError::Io.into()));
    }
    let mut reply = query::meta(view, query, &[], SessionId::CLUSTER)?;
    if let MetaQuery::Open { .. } | MetaQuery::Lookup { lease: Some(_), .. } = query
        && let Ok(MetaReply::Inode { attr, grant }) = &mut reply
    {
        *grant = lease(attr.ino)?;
    }
    Ok(reply)
}

#[cfg(test)]
mod tests {
    use polyfs_schema::ids::VolumeId;
    use polyfs_schema::place::{Bucket, Cookie, Ino, Place, Salt};
    use polyfs_schema::snapshot::Era;

    use super::*;

    #[test]
    fn the_entries_of_a_lost_region_fail_instead_of_being_absent() {
        let emptied = crate::leader::tests::region();
        let dir = Ino::new(Place::new(Bucket(0), 0), 9);
        let id = VolumeEra {
            volume: VolumeId(1),
            era: Era(0),
        };
        let list = MetaQuery::ReadDir {
            dir,
            cookie: Cookie::DOT_DOT,
            limit: 10,
            plus: false,
        };
        let lookup = MetaQuery::Lookup {
            dir,
            salt: Salt(0),
            name: "file".into(),
            lease: None,
        };
        for query in [list, lookup] {
            let found = reply(&emptied, id, &query, LeaseSerial::default()).expect("memory");
            assert_eq!(found, Err(Miss::Error(FsError::Io)));
        }
    }
}
