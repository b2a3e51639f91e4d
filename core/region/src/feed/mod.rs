//! The replicated side of the change feed: a log for each watched volume, and writing marks.

pub(super) mod capture;
mod links;
pub(super) mod log;
pub(super) mod marks;

use polyfs_schema::feed::{FeedOp, FeedQuery, FeedQueryKind, FeedReply};
use polyfs_schema::kv::{Kv, KvError, KvRead};
use polyfs_schema::place::{PLACES, Place, Places};
use polyfs_schema::time::Timestamp;

/// Applies an entry. `now` is the proposer's clock.
pub(super) fn apply(state: &mut dyn Kv, now: Timestamp, op: &FeedOp) -> Result<(), KvError> {
    match op {
        FeedOp::Start(volume) => log::start(state, *volume, now),
        FeedOp::Trim(volume) => log::trim(state, *volume, now),
        FeedOp::Mark(writers) => writers
            .iter()
            .try_for_each(|it| marks::set(state, *it, now)),
        FeedOp::Abandon(writers) => writers
            .iter()
            .try_for_each(|it| marks::abandon(state, *it, now)),
        FeedOp::Unmark(writers) => writers
            .iter()
            .try_for_each(|(it, time)| marks::clear(state, *it, *time, now)),
    }
}

/// Responds to a query in the region that holds `places`.
pub(super) fn query(
    state: &dyn KvRead,
    places: Places,
    query: &FeedQuery,
) -> Result<FeedReply, KvError> {
    // A region keeps its first place, which therefore identifies its log.
    let head = log::active(state, query.volume)?.filter(|_| query.place.0 == places.start);
    match (&query.kind, head) {
        (FeedQueryKind::Links(from), _) if places.contains(query.place) => {
            links::page(state, places, query, from)
        }
        (FeedQueryKind::Start, Some(head)) => Ok(FeedReply::Started {
            last: head.last,
            next: (places.end < PLACES).then_some(Place(places.end)),
        }),
        (FeedQueryKind::Changes(after), Some(head)) => {
            log::page(state, query.volume, &head, *after).map(without_sessions)
        }
        (FeedQueryKind::Records(after), Some(head)) => {
            log::page(state, query.volume, &head, *after)
        }
        (_, _) => Ok(FeedReply::Gap),
    }
}

fn without_sessions(page: FeedReply) -> FeedReply {
    let FeedReply::Records { records, is_last } = page else {
        return page;
    };
    let changes = records
        .into_iter()
        .map(|(time, it)| (time, it.change))
        .collect();
    FeedReply::Changes { changes, is_last }
}
