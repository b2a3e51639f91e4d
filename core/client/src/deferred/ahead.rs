//! Requests directory leases ahead of a tree walk that changes the directories, many in one log entry.

use alloc::vec::Vec;

use polyfs_schema::deferred::{AHEAD_ENTRIES_MAX, AcquiredDir, DeferredOp};
use polyfs_schema::limits::PREFETCH_ENTRIES_MAX;
use polyfs_schema::place::{Cookie, Ino};
use polyfs_schema::request::{Answer, MetaQuery, MetaReply, RequestBody};

use super::leases::Acquiring;
use super::ownership;
use super::state::Deferral;
use crate::content::state::context::ContentContext;

/// The assumed entries of a directory whose attributes are not cached.
const ENTRIES_ASSUMED: u64 = 16;

/// Requests the next leases in one region, if the walk has earned them.
pub(super) fn request(layer: &mut Deferral, cx: &mut ContentContext<'_>) {
    let (now, leases) = (cx.env.now.mono, &layer.leases);
    let is_pending = |dir| leases.covers(dir) || leases.acquiring.contains_key(&dir);
    let count = layer.credits.available(now, is_pending);
    if count == 0 || !layer.is_enabled(cx) || leases.is_abandoning() {
        return;
    }
    let (mut dirs, mut entries, mut group) = (Vec::new(), 0, None);
    for dir in cx.metadata.hints.walk_predictor.unleased_dirs(now) {
        let size = cx
            .metadata
            .views
            .attr(dir, now)
            .map_or(ENTRIES_ASSUMED, |attr| attr.size);
        let is_skipped = is_pending(dir)
            || leases.is_returning(dir)
            || leases.is_backing_off(dir, now)
            || layer.calls.may_change(dir)
            || size > PREFETCH_ENTRIES_MAX.into()
            || dirs.contains(&dir);
        let here = cx.regions.meta_group(dir);
        if is_skipped || *group.get_or_insert(here) != here {
            continue;
        }
        entries += size;
        if entries > AHEAD_ENTRIES_MAX || dirs.len() == count {
            break;
        }
        dirs.push(dir);
    }
    if dirs.is_empty() {
        return;
    }
    let grant = ownership::next_grant(layer, cx);
    for &dir in &dirs {
        cx.metadata
            .hints
            .walk_predictor
            .note_lease_request(now, dir);
        layer.credits.spend(dir);
        layer.leases.acquiring.insert(
            dir,
            Acquiring {
                grant,
                is_cancelled: false,
            },
        );
    }
    layer.credits.requests += 1;
    ownership::submit(cx, DeferredOp::AcquireAhead { dirs, grant });
}

/// Takes the leases that were granted. A call that waits for another one then requests it alone.
pub(super) fn on_response(
    layer: &mut Deferral,
    cx: &mut ContentContext<'_>,
    requested: &[Ino],
    acquired: Vec<AcquiredDir>,
) {
    layer.credits.requests = layer.credits.requests.saturating_sub(1);
    layer.leases_ahead += acquired.len() as u64;
    for dir in acquired {
        let ino = dir.lease.dir;
        cx.metadata.hints.learn(&dir.attr);
        ownership::install(layer, cx.env.now.mono, dir);
        index(cx, ino);
    }
    for dir in requested {
        layer.leases.acquiring.remove(dir);
    }
}

/// Makes the views that came with a lease serve listings and predictions.
fn index(cx: &mut ContentContext<'_>, dir: Ino) {
    cx.metadata.index_listing(cx.regions, cx.env, dir);
    let cookie = Cookie::DOT_DOT;
    let list = RequestBody::MetaQuery(MetaQuery::ReadDir {
        dir,
        cookie,
        limit: PREFETCH_ENTRIES_MAX,
        plus: false,
    });
    if let Some(Answer::Meta(Ok(MetaReply::Entries { entries, .. }))) = cx
        .metadata
        .cached_response(cx.regions, cx.session, cx.env, &list)
    {
        cx.metadata
            .hints
            .walk_predictor
            .listed(cx.env.now.mono, dir, cookie, &entries);
    }
}
