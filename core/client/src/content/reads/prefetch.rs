//! Requests the leases, first bytes and listings that a program is predicted to need. Failures are ignored.

use alloc::vec::Vec;

use bytes::Bytes;
use polyfs_collections::SortedMap;
use polyfs_schema::attr::Name;
use polyfs_schema::ids::GroupId;
use polyfs_schema::limits::SMALL_INLINE_BYTES_MAX;
use polyfs_schema::place::{Cookie, Ino, NameHash, Salt};
use polyfs_schema::request::{
    Answer, DataQuery, Grant, LeaseKind, MetaQuery, MetaReply, RequestBody, Space,
};

use super::disk_lookups::Reader;
use super::pending_read::near;
use super::prefetch_state::{Head, Target};
use super::read;
use crate::content::calls::queue;
use crate::content::leases::{grant, lease};
use crate::content::state::context::ContentContext;
use crate::disk_cache::CacheRange;
use crate::requests::pending::Owner;
use crate::requests::send;
use crate::routing::Route;

/// A file up to this size is prefetched whole; of a larger one, only `HEAD_BYTES`.
const WHOLE_BYTES_MAX: u64 = 128 << 10;
const HEAD_BYTES: u64 = 64 << 10;
/// Bounds prefetched data to 16 MiB.
const HEADS_MAX: usize = 128;
/// Beyond this many prefetched leases the oldest is returned, so that a new leader can be told of all (P8).
const LEASES_MAX: usize = 6000;
/// The estimated size of a listing.
const LISTING_BYTES: usize = 8 << 10;
/// The most names that one request adds to a filter.
const NAMES_MAX: usize = 1024;
/// The estimated size of a listed name and its view.
const NAME_BYTES: usize = 128;

/// A file or directory is being opened for reading, or listed from its start.
pub(crate) fn on_open(cx: &mut ContentContext<'_>, ino: Ino) {
    if cx
        .metadata
        .hints
        .walk_predictor
        .opened(cx.env.now.mono, ino)
    {
        request_predicted(cx);
    }
}

/// A lookup of a file needed a query, and no open is expected to follow.
pub(crate) fn on_stat_miss(cx: &mut ContentContext<'_>, dir: Ino) {
    let now = cx.env.now.mono;
    if cx.regions.spans_regions(dir)
        || cx.files.prefetch.free_bytes() < LISTING_BYTES
        || !cx.session.is_valid(now)
    {
        return;
    }
    let entries = cx.metadata.views.attr(dir, now).map(|attr| attr.size);
    if let Some(after) = cx.metadata.hints.stat_predictor.missed(now, dir, entries) {
        let query = MetaQuery::PrefetchEntries { dir, after };
        submit(
            cx,
            Target::Page(dir),
            LISTING_BYTES,
            RequestBody::MetaQuery(query),
        );
    }
}

/// A lookup needed a query to find that a name is absent.
pub(crate) fn on_absent_name(
    cx: &mut ContentContext<'_>,
    (dir, salt, name): (Ino, Salt, &Name),
    route: &Route,
) {
    let (now, last) = (cx.env.now.mono, cx.env.last_message());
    let Some(cookie) = cx
        .metadata
        .views
        .missed((dir, salt, name), route, last, now)
    else {
        return;
    };
    let bytes = cx.files.prefetch.free_bytes().min(NAMES_MAX * NAME_BYTES);
    if bytes < LISTING_BYTES || cx.files.prefetch.awaits_names(dir) {
        return;
    }
    let query = MetaQuery::ReadDir {
        dir,
        cookie,
        limit: u32::try_from(bytes / NAME_BYTES).expect("at most NAMES_MAX"),
        plus: false,
    };
    let id = cx.files.fresh();
    cx.files
        .prefetch
        .start(now, id, Target::Names(dir, cookie), bytes);
    send::submit_at(
        &mut cx.request_context(),
        Owner::Prefetch(id),
        NameHash::of(salt, name).place(dir),
        RequestBody::MetaQuery(query),
        Bytes::new(),
    );
}

fn submit(cx: &mut ContentContext<'_>, target: Target, bytes: usize, body: RequestBody) -> u64 {
    let id = cx.files.fresh();
    cx.files.prefetch.start(cx.env.now.mono, id, target, bytes);
    if let Target::Head(ino) = target
        && let Some(range) = head_range(cx, ino)
    {
        cx.files
            .disk
            .start(cx.env, range, Reader::Prefetch(id), body);
    } else {
        send::submit(
            &mut cx.request_context(),
            Owner::Prefetch(id),
            body,
            Bytes::new(),
        );
    }
    id
}

fn request_predicted(cx: &mut ContentContext<'_>) {
    let now = cx.env.now.mono;
    if cx.requests.has_queued_reads() || !cx.session.is_valid(now) {
        return;
    }
    let share = cx.files.prefetch.free_bytes() / 2;
    let grant_bytes = cx.files.prefetch.grant_bytes();
    let predictor = &mut cx.metadata.hints.walk_predictor;
    let files = (share / grant_bytes).max(usize::from(share >= SMALL_INLINE_BYTES_MAX));
    let predicted = predictor.predict(now, files, share / LISTING_BYTES);
    let mut by_region: SortedMap<_, Vec<Ino>> = SortedMap::new();
    // A file that is still known here has a lease, or was recently recalled by a writer.
    for ino in predicted.files {
        if !cx.files.by_ino.contains_key(&ino) {
            by_region
                .entry(cx.regions.meta_group(ino))
                .or_default()
                .push(ino);
        }
    }
    for mut others in by_region.into_values() {
        let bytes = others.len() * grant_bytes;
        let first = others.remove(0);
        let query = MetaQuery::PrefetchFiles { first, others };
        submit(cx, Target::Leases, bytes, RequestBody::MetaQuery(query));
    }
    for dir in predicted.dirs {
        let list = RequestBody::MetaQuery(MetaQuery::ReadDir {
            dir,
            cookie: Cookie::DOT_DOT,
            limit: 1,
            plus: false,
        });
        if cx
            .metadata
            .cached_response(cx.regions, cx.session, cx.env, &list)
            .is_none()
        {
            let after = Cookie::DOT_DOT;
            let query = MetaQuery::PrefetchEntries { dir, after };
            submit(
                cx,
                Target::Listing(dir),
                LISTING_BYTES,
                RequestBody::MetaQuery(query),
            );
        }
    }
}

/// Handles the end of a prefetch. Its views are already cached.
pub(crate) fn on_response(
    cx: &mut ContentContext<'_>,
    id: u64,
    answer: Answer,
    route: Option<Route>,
) {
    let (now, round_trip) = (cx.env.now.mono, cx.env.links.longest_round_trip());
    let target = cx.files.prefetch.finish(now, id, round_trip);
    if route.is_none() {
        cx.files.prefetch.queued.clear();
    }
    match (target, answer, route) {
        (Some(Target::Leases), Answer::Meta(Ok(MetaReply::Grants(grants))), Some(route)) => {
            for grant in grants {
                install(cx, grant, &route);
            }
        }
        (Some(Target::Listing(dir)), Answer::Meta(Ok(MetaReply::Entries { entries, .. })), _) => {
            cx.metadata
                .hints
                .walk_predictor
                .listed(now, dir, Cookie::DOT_DOT, &entries);
        }
        (
            Some(Target::Page(dir)),
            Answer::Meta(Ok(MetaReply::Entries {
                entries,
                end: false,
            })),
            _,
        ) => {
            if let Some(last) = entries.last() {
                cx.metadata
                    .hints
                    .stat_predictor
                    .continue_after(dir, last.cookie);
            }
        }
        (
            Some(Target::Names(dir, after)),
            Answer::Meta(Ok(MetaReply::Entries { entries, end })),
            Some(route),
        ) => {
            let filters = &mut cx.metadata.views.filters;
            filters.add_page((dir, after), &route, &entries, end);
        }
        (Some(Target::Head(ino)), answer, route) => on_head(cx, ino, id, &answer, route),
        (_, _, _) => {}
    }
    request_heads(cx);
    request_predicted(cx);
}

/// Ends the prefetch of a head that the disk cache holds.
pub(super) fn on_cache_hit(cx: &mut ContentContext<'_>, id: u64, data: Bytes) {
    let (now, round_trip) = (cx.env.now.mono, cx.env.links.longest_round_trip());
    if let Some(Target::Head(ino)) = cx.files.prefetch.finish(now, id, round_trip) {
        if let Some(file) = cx.files.by_ino.get_mut(&ino)
            && matches!(file.content.head, Head::InFlight(awaited) if awaited == id)
        {
            file.content.head = Head::Ready(data);
        }
        queue::advance(cx, ino);
    }
    request_heads(cx);
    request_predicted(cx);
}

fn install(cx: &mut ContentContext<'_>, grant: Grant, route: &Route) {
    let (ino, has_chunks) = (grant.attr.ino, !grant.map.is_empty());
    let inline_bytes = grant.inline.as_ref().map_or(0, Bytes::len);
    cx.files.prefetch.note_grant(inline_bytes);
    let is_unused = !cx.files.by_ino.contains_key(&ino);
    cx.metadata.hints.learn(&grant.attr);
    grant::on_lookup(cx, ino, grant, route);
    let state = &mut cx.files.prefetch;
    state.leases.push_back(ino);
    if is_unused
        && has_chunks
        && let Some(file) = cx.files.by_ino.get_mut(&ino)
    {
        file.content.head = Head::Queued;
        state.queued.push_back(ino);
        state.heads.push_back(ino);
    }
    evict(cx);
}

fn evict(cx: &mut ContentContext<'_>) {
    let heads = &mut cx.files.prefetch.heads;
    if heads.len() > HEADS_MAX
        && let Some(oldest) = heads.pop_front()
    {
        cx.files.drop_head(oldest);
    }
    let leases = &mut cx.files.prefetch.leases;
    if leases.len() > LEASES_MAX
        && let Some(oldest) = leases.pop_front()
        && cx
            .files
            .by_ino
            .get(&oldest)
            .is_some_and(|file| file.opens == 0 && file.is_idle())
    {
        lease::release(cx, oldest);
        queue::advance(cx, oldest);
    }
}

const fn head_end(size: u64) -> u64 {
    if size <= WHOLE_BYTES_MAX {
        size
    } else {
        HEAD_BYTES
    }
}

/// A file's head in the disk cache, if that may be used now.
fn head_range(cx: &ContentContext<'_>, ino: Ino) -> Option<CacheRange> {
    let file = cx.files.by_ino.get(&ino)?;
    cx.files
        .disk
        .version(cx.env, file)?
        .range(0, near(head_end(file.content.size)))
}

/// The length of a file's head and the query for it, if it is still wanted.
fn head_query(cx: &ContentContext<'_>, ino: Ino) -> Option<(usize, DataQuery)> {
    let file = cx.files.by_ino.get(&ino)?;
    if !matches!(file.content.head, Head::Queued)
        || file.is_dirty()
        || file.content.map.may_borrow()
        || !file.allows(LeaseKind::Shared, cx.env.now.mono)
    {
        return None;
    }
    let (size, fence) = (file.content.size, file.content.attr.as_ref()?.fence);
    let end = head_end(size);
    let (_, len, query) =
        read::chunk_queries(file, cx.regions, &cx.files.positions, fence, 0, end).pop()?;
    (near(len) <= cx.files.prefetch.window()).then_some((near(len), query))
}

/// The region of a query that only lacks a log position to be served on this machine.
fn unconfirmed_region(cx: &ContentContext<'_>, query: &DataQuery) -> Option<GroupId> {
    let DataQuery::ReadAt {
        read,
        position: None,
    } = query
    else {
        return None;
    };
    let line = cx.regions.find(Space::Data, read.chunk.place())?;
    let follower = cx
        .requests
        .local_replicas
        .choose(cx.env.now.mono, line, None);
    // A snapshot needs no position, and a hit in the disk cache brings none.
    let confirms = cx.env.era.snapshot().is_none() && head_range(cx, read.chunk.ino).is_none();
    (follower.is_some() && confirms).then_some(line.group)
}

/// Beside a follower, one head comes from the leader. The others wait for its position, and then stay on this machine.
fn request_heads(cx: &mut ContentContext<'_>) {
    let mut waiting = 0;
    while let Some(&ino) = cx.files.prefetch.queued.get(waiting) {
        if let Some((len, query)) = head_query(cx, ino) {
            if len > cx.files.prefetch.free_bytes() {
                return;
            }
            let unconfirmed = unconfirmed_region(cx, &query);
            if unconfirmed.is_some_and(|it| cx.files.prefetch.confirming.contains_key(&it)) {
                waiting += 1;
                continue;
            }
            let id = submit(cx, Target::Head(ino), len, RequestBody::DataQuery(query));
            cx.files.file(ino).content.head = Head::InFlight(id);
            if let Some(group) = unconfirmed {
                cx.files.prefetch.confirming.insert(group, id);
            }
        }
        cx.files.prefetch.queued.remove(waiting);
    }
}

fn on_head(cx: &mut ContentContext<'_>, ino: Ino, id: u64, answer: &Answer, route: Option<Route>) {
    let range = head_range(cx, ino);
    let Some(file) = cx.files.by_ino.get_mut(&ino) else {
        return;
    };
    let content = &mut file.content;
    // A new lease or a job would have reset the head.
    if matches!(content.head, Head::InFlight(awaited) if awaited == id) {
        content.head = Head::Absent;
        if let (Answer::Data(Ok(_)), Some(route)) = (answer, route) {
            cx.files.disk.store(range, &route.payload);
            content.head = Head::Ready(route.payload);
        }
    }
    queue::advance(cx, ino);
}
