//! Serves queries from cached metadata, and determines which views a mutation affects.
//!
//! The leader recalls from this mount any affected view that the request does not name.

use alloc::vec::Vec;

use polyfs_schema::attr::{FileKind, Name};
use polyfs_schema::error::FsError;
use polyfs_schema::footprint::EntryKey;
use polyfs_schema::ids::GroupId;
use polyfs_schema::limits::VIEWS_MAX;
use polyfs_schema::place::{Cookie, Ino, NameHash, Place, Salt};
use polyfs_schema::request::{Answer, MetaOp, MetaQuery, MetaReply, RequestBody};
use polyfs_schema::time::Instant;
use polyfs_schema::vfs::DirEntry;

use super::hints::Hints;
use super::listings::{self, Listings};
use super::views::{ViewKey, Views};
use crate::env::Env;
use crate::routing::RegionMap;
use crate::session::Session;

/// Cached names and attributes.
#[derive(Debug, Default)]
pub(crate) struct MetadataCache {
    pub(crate) hints: Hints,
    pub(crate) views: Views,
    listings: Listings,
}

impl MetadataCache {
    /// The response to a query, if views can supply it.
    pub(crate) fn cached_response(
        &self,
        regions: &RegionMap,
        session: &Session,
        env: &Env,
        body: &RequestBody,
    ) -> Option<Answer> {
        let RequestBody::MetaQuery(query) = body else {
            return None;
        };
        let now = env.now.mono;
        if !session.is_valid(now) {
            return None;
        }
        let inode = |ino: Ino| {
            let attr = self.views.attr(ino, now)?.clone();
            Some(Answer::Meta(Ok(MetaReply::Inode { attr, grant: None })))
        };
        match query {
            MetaQuery::GetAttr { ino } => inode(*ino),
            MetaQuery::Lookup {
                dir, salt, name, ..
            } => {
                let seen = self.views.name(*dir, name, now).or_else(|| {
                    let here = regions.group_at(NameHash::of(*salt, name).place(*dir))?;
                    self.views.absent(*dir, name, here, now).then_some(None)
                });
                let Some(seen) = seen? else {
                    return Some(Answer::Meta(Err(FsError::NotFound)));
                };
                let elsewhere = || {
                    let place = NameHash::of(*salt, name).place(*dir);
                    let here = regions.group_at(place)?;
                    let there = regions.meta_group(seen.ino)?;
                    (here != there).then_some(Answer::Meta(Ok(MetaReply::Elsewhere { seen })))
                };
                inode(seen.ino).or_else(elsewhere)
            }
            MetaQuery::ReadDir {
                dir,
                cookie,
                limit,
                plus,
            } => {
                let listed = self.cached_listing(regions, env, *dir, *cookie, *limit, *plus)?;
                Some(Answer::Meta(Ok(listed)))
            }
            MetaQuery::GetXattr { ino, .. } if self.views.has_no_xattrs(*ino, now) => {
                Some(Answer::Meta(Err(FsError::NoData)))
            }
            MetaQuery::ListXattr { ino } if self.views.has_no_xattrs(*ino, now) => {
                Some(Answer::Meta(Ok(MetaReply::Names(Vec::new()))))
            }
            MetaQuery::Open { .. }
            | MetaQuery::Map { .. }
            | MetaQuery::PrefetchFiles { .. }
            | MetaQuery::PrefetchDir { .. }
            | MetaQuery::PrefetchEntries { .. }
            | MetaQuery::Feed(_)
            | MetaQuery::Committed { .. }
            | MetaQuery::ReadLink { .. }
            | MetaQuery::GetXattr { .. }
            | MetaQuery::ListXattr { .. }
            | MetaQuery::TestLock { .. }
            | MetaQuery::Named { .. }
            | MetaQuery::Part { .. }
            | MetaQuery::Clone(_)
            | MetaQuery::Audit { .. } => None,
        }
    }

    /// Whether a query lists only names, of a directory that can never be complete here. Their views would double the
    /// response, and evict useful ones.
    pub(crate) fn is_uncacheable_listing(
        &self,
        regions: &RegionMap,
        now: Instant,
        body: &RequestBody,
    ) -> bool {
        let RequestBody::MetaQuery(MetaQuery::ReadDir {
            dir, plus: false, ..
        }) = *body
        else {
            return false;
        };
        let entries = self.views.attr(dir, now).map_or(0, |attr| attr.size);
        regions.spans_regions(dir) || entries > 2 * VIEWS_MAX as u64
    }

    /// Whether a directory is known to lack this name.
    pub(crate) fn is_absent(
        &self,
        regions: &RegionMap,
        env: &Env,
        (dir, name): (Ino, &Name),
    ) -> bool {
        let group = self
            .hints
            .salt(dir)
            .and_then(|salt| regions.group_at(NameHash::of(salt, name).place(dir)));
        group.is_some_and(|group| self.views.absent(dir, name, group, env.now.mono))
    }

    /// The views that an operation is known to affect.
    pub(crate) fn affected_by(&self, regions: &RegionMap, env: &Env, op: &MetaOp) -> Vec<ViewKey> {
        let footprint = op.footprint();
        let inodes = footprint.changes.iter().chain(&footprint.moves);
        let mut keys: Vec<ViewKey> = inodes.copied().map(ViewKey::Attr).collect();
        for &EntryKey { dir, salt, name } in &footprint.entries {
            keys.extend(affected_by_entry(
                regions,
                (dir, salt, name),
                footprint.counts_subdirs,
            ));
            if footprint.unlinks {
                let seen = self.views.name(dir, name, env.now.mono);
                let seen = seen.or_else(|| self.hints.name(dir, name)).flatten();
                keys.extend(seen.map(|seen| ViewKey::Attr(seen.ino)));
            }
        }
        for &ino in &footprint.changes {
            if footprint.changes_fragments
                && self
                    .hints
                    .kind(ino)
                    .is_none_or(|kind| kind == FileKind::Directory)
            {
                keys.push(ViewKey::Part(ino, regions.part_at(ino.place())));
            }
        }
        keys.sort_unstable();
        keys.dedup();
        keys
    }

    /// Marks a directory complete and indexes it, if views cover all its entries. It scans them, so call it only at the
    /// start or end of a listing.
    pub(crate) fn index_listing(&mut self, regions: &RegionMap, env: &Env, dir: Ino) {
        let now = env.now.mono;
        if let Some(attr) = self.views.attr(dir, now).cloned()
            && attr.kind == FileKind::Directory
            && sole_region(regions, dir).is_some()
            && let Some(names) = self.views.mark_complete(dir, now)
            && self.listings.get(&attr).is_none()
            && let Some(sorted) = listings::sort(attr.salt, names)
        {
            self.listings.insert(&attr, sorted);
        }
    }

    /// A directory listing, if it is fully cached.
    fn cached_listing(
        &self,
        regions: &RegionMap,
        env: &Env,
        dir: Ino,
        after: Cookie,
        limit: u32,
        plus: bool,
    ) -> Option<MetaReply> {
        let now = env.now.mono;
        let group = sole_region(regions, dir)?;
        let entries = match self
            .views
            .attr(dir, now)
            .and_then(|attr| self.listings.get(attr))
        {
            Some(indexed) => indexed,
            None => &listings::sort(self.hints.salt(dir)?, self.views.listing(dir, group, now)?)?,
        };
        let limit = usize::try_from(limit).unwrap_or(usize::MAX).max(1);
        let mut listed = Vec::new();
        let first = entries.partition_point(|(cookie, ..)| *cookie <= after);
        for (cookie, name, seen) in entries[first..].iter().take(limit) {
            let here = plus && regions.meta_group(seen.ino) == Some(group);
            let attr = if here {
                Some(self.views.attr(seen.ino, now)?.clone())
            } else {
                None
            };
            listed.push(DirEntry {
                cookie: *cookie,
                name: name.clone(),
                ino: seen.ino,
                kind: seen.kind,
                attr,
            });
        }
        let end = listed.len() < limit;
        Some(MetaReply::Entries {
            entries: listed,
            end,
        })
    }
}

/// The region that holds all of a directory's entries, if one does.
fn sole_region(regions: &RegionMap, dir: Ino) -> Option<GroupId> {
    let places = dir.bucket().places();
    let group = regions.group_at(Place(places.start))?;
    (regions.group_at(Place(places.end - 1)) == Some(group)).then_some(group)
}

/// Whether a request is known neither to add an extended attribute nor to remove an inode.
pub(crate) const fn keeps_xattrs(body: &RequestBody) -> bool {
    matches!(
        body,
        RequestBody::MetaOp(
            MetaOp::SetAttr { .. }
                | MetaOp::Content { .. }
                | MetaOp::TrackedContent { .. }
                | MetaOp::Batch(_)
        )
    )
}

/// The views of a directory that changing one entry affects. An entry outside the inode's region affects the attributes
/// only if it `counts` as a subdirectory.
fn affected_by_entry(
    regions: &RegionMap,
    (dir, salt, name): (Ino, Salt, &Name),
    counts: bool,
) -> Vec<ViewKey> {
    let cells = regions.part_at(NameHash::of(salt, name).place(dir));
    let mut keys = alloc::vec![ViewKey::Name(dir, name.clone()), ViewKey::Part(dir, cells)];
    if counts || cells.contains(dir.place()) {
        keys.push(ViewKey::Attr(dir));
    }
    keys
}
