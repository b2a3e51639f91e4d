//! Measures a region's load.
//!
//! Counts requests and samples their places. The master uses this to decide on splits.

use std::collections::VecDeque;
use std::time::Duration;

use polyfs_master::split_points::PlaceLoads;
use polyfs_schema::ids::GroupId;
use polyfs_schema::limits::SHORT_BYTES_MAX;
use polyfs_schema::place::Place;
use polyfs_schema::request::{DataOp, MetaQuery, Request, RequestBody};
use polyfs_schema::time::Instant;

use crate::write_counts::WriteCounts;

/// Requests are counted over this time, so that a burst causes no split.
const WINDOW: Duration = Duration::from_secs(10);
/// One request in this many is sampled. It is prime, to avoid aliasing with a program's loop.
const SAMPLE_EVERY: u64 = 7;
const SAMPLES_MAX: usize = 512;

/// The load of one region.
#[derive(Debug, Default)]
pub(crate) struct Load {
    since: Option<Instant>,
    requests: u64,
    /// Requests per second in the last complete window.
    rate: u32,
    sample: VecDeque<Place>,
}

impl Load {
    pub(super) fn note(&mut self, body: &RequestBody) {
        self.requests += 1;
        if self.requests.is_multiple_of(SAMPLE_EVERY) {
            self.sample.extend(place_of(body.plain()));
            if self.sample.len() > SAMPLES_MAX {
                self.sample.pop_front();
            }
        }
    }

    /// Requests per second; 0 if they all go to one place, where a split would not help. Call it about once a second.
    pub(crate) fn rate(&mut self, now: Instant) -> u32 {
        let span = now.since(*self.since.get_or_insert(now));
        if span >= WINDOW {
            let rate = std::mem::take(&mut self.requests) / span.as_secs();
            let is_spread = self.sample.iter().min() != self.sample.iter().max();
            self.rate = u32::try_from(rate * u64::from(is_spread)).unwrap_or(u32::MAX);
            self.since = Some(now);
        }
        self.rate
    }

    /// The distribution of recent requests.
    pub(crate) fn shares(&self) -> PlaceLoads {
        let mut shares = PlaceLoads::default();
        for place in &self.sample {
            shares.add(*place, 1);
        }
        shares
    }
}

/// Counts a request with a payload of `bytes`, if it writes.
pub(super) fn count_write(counts: &WriteCounts, group: GroupId, request: &Request, bytes: usize) {
    let (body, session) = (request.body.plain(), request.header.session);
    // The payload of a metadata request is no file data.
    let bytes = if matches!(body, RequestBody::DataOp(_)) {
        bytes
    } else {
        0
    };
    if bytes > 0
        && let Some(volume) = place_of(body).and_then(|it| it.pool())
    {
        counts.count(volume, session);
    }
    if (1..=SHORT_BYTES_MAX).contains(&bytes) || matches!(body, RequestBody::MetaOp(_)) {
        counts.count_commit(group, session);
    }
}

/// The place of a request, for the common kinds.
fn place_of(body: &RequestBody) -> Option<Place> {
    match body {
        RequestBody::MetaOp(op) => Some(op.first_place()),
        RequestBody::MetaQuery(MetaQuery::GetAttr { ino } | MetaQuery::Open { ino, .. }) => {
            Some(ino.place())
        }
        RequestBody::MetaQuery(MetaQuery::Lookup {
            dir, salt, name, ..
        }) => Some(polyfs_schema::place::NameHash::of(*salt, name).place(*dir)),
        RequestBody::DataOp(
            DataOp::Write { chunk, .. }
            | DataOp::Append { chunk, .. }
            | DataOp::Scatter { chunk, .. }
            | DataOp::ScatterChunks { chunk, .. }
            | DataOp::Copy { chunk, .. }
            | DataOp::Unshare { chunk, .. },
        ) => Some(chunk.place()),
        _ => body.chunk_read().map(|read| read.chunk.place()),
    }
}
