//! Shares one fetch of each resource among all clients.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use axum::body::Bytes;
use futures::future::{BoxFuture, FutureExt as _, Shared};
use parking_lot::Mutex;

use crate::{Resource, Source};

type Document = Result<Bytes, &'static str>;
/// A fetch, and when it completed.
type Entry = Shared<BoxFuture<'static, (Document, Instant)>>;

#[derive(Default)]
pub(crate) struct Cache(Mutex<BTreeMap<Resource, Entry>>);

impl Cache {
    pub(crate) async fn get(&self, source: &dyn Source, resource: Resource) -> Document {
        let (max_age_ms, timeout_ms) = match resource {
            Resource::Health => (100, 3_000),
            Resource::Metrics { .. } | Resource::Load => (500, 8_000),
            // Without a quorum, these first wait for an election.
            Resource::Status | Resource::Snapshots => (2_000, 20_000),
        };
        let entry = self.entry(source, resource, Duration::from_millis(max_age_ms));
        match tokio::time::timeout(Duration::from_millis(timeout_ms), entry).await {
            Ok((document, _)) => document,
            Err(_) => Err("the node did not respond in time"),
        }
    }

    fn entry(&self, source: &dyn Source, resource: Resource, max_age: Duration) -> Entry {
        let mut entries = self.0.lock();
        if let Some(entry) = entries.get(&resource)
            && entry.peek().is_none_or(|(_, at)| at.elapsed() < max_age)
        {
            return entry.clone();
        }
        let fetch = source.fetch(resource);
        let entry = fetch
            .map(|text| (text.map(Bytes::from), Instant::now()))
            .boxed()
            .shared();
        // It must complete even if its clients leave, or a much later one would take the result for fresh.
        tokio::spawn(entry.clone());
        entries.insert(resource, entry.clone());
        entry
    }
}
