//! How busy a region is, and where.
//!
//! Owns the count of requests and a sample of their places. Deliberately decides nothing: the master does.

use std::collections::VecDeque;
use std::time::Duration;

use polyfs_region::cuts::Shares;
use polyfs_schema::place::Place;
use polyfs_schema::request::{DataOp, MetaQuery, RequestBody};
use polyfs_schema::time::Instant;

/// Requests are counted over so long: a burst is no reason to split.
const WINDOW: Duration = Duration::from_secs(10);
/// The place of one request in so many is kept; a prime, so as not to fall in step with a program's loop.
const SAMPLE_EVERY: u64 = 7;
const SAMPLES_MAX: usize = 512;

/// See the module.
#[derive(Debug, Default)]
pub(crate) struct Load {
    since: Option<Instant>,
    requests: u64,
    /// A second, in the last whole window.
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

    /// Requests a second; 0 when they are for one place, which no split would help. To be asked every second or so.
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

    /// Where the latest requests went.
    pub(crate) fn shares(&self) -> Shares {
        let mut shares = Shares::default();
        for place in &self.sample {
            shares.add(*place, 1);
        }
        shares
    }
}

/// Of what programs ask for most.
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
            | DataOp::Scatter { chunk, .. }
            | DataOp::Copy { chunk, .. }
            | DataOp::Unshare { chunk, .. },
        ) => Some(chunk.place()),
        _ => body.chunk_read().map(|read| read.chunk.place()),
    }
}
