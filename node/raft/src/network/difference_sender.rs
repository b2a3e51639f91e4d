//! Runs one pass of catch-up by difference: compares a view with a follower's state, and sends what differs (P5).
//!
//! A failed pass loses little. openraft begins another with a newer view, and the follower keeps what it has staged.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt as _;
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use polyfs_net::log_event::LogEvent;
use polyfs_net::runtime::{Lane, Runtime};
use polyfs_net::wire::{RaftCall, RaftReply};
use polyfs_region::legacy::Rule;
use polyfs_schema::catch_up::{
    CatchUpRequest, CatchUpResponse, KeyListing, PageHashes, StatePatch, Table,
};
use polyfs_schema::ids::GroupId;
use polyfs_schema::place::Places;
use polyfs_schema::request::Space;
use polyfs_schema::time::Instant;
use polyfs_store::disk::Dir;
use polyfs_store::state::{StateView, StoreError};

use super::Network;
use super::snapshot_sender::{RETAINED_BYTES_MIN, RETRY, STALLED_RETRIES_MAX, pieces_ahead};
use crate::holding::Holding;
use crate::kv::ViewKv;
use crate::snapshot::{ALL_PIECES, PIECE_DEADLINE};
use crate::staging::{Job, RANGE_KEYS, Source};
use crate::state::Waiting;
use crate::types::{SnapshotMeta, Vote};

/// The timeout for a request that may take hundreds of seeks.
const DEADLINE: Duration = Duration::from_secs(20);
/// A pass may keep its view for this long, however much space that retains.
const VIEW_AGE_MIN: Duration = Duration::from_secs(10);
const UNEXPECTED: &str = "the receiver has aborted the pass";

/// The range of a region that can be sent by difference: one whose page maps have stamps.
pub(super) fn region_of<D: Dir>(
    group: GroupId,
    view: &StateView<D>,
    holding: Holding,
) -> Result<Option<(Space, Places)>, StoreError> {
    let waiting = Waiting::default();
    let state = ViewKv::new(view, holding, &waiting);
    let is_stamped = group != GroupId::MASTER && Rule::Stamps.holds(&state) == Ok(true);
    let region = is_stamped.then(|| polyfs_region::descriptor(&state).ok());
    let region = region.flatten().map(|it| (it.space, it.places));
    state.failure().map_or(Ok(region), Err)
}

/// One pass. Its errors are the reasons that openraft logs.
pub(super) struct Pass<'n, R: Runtime> {
    network: &'n Network<R>,
    view: Arc<StateView<R::Dir>>,
    holding: Holding,
    id: u64,
    began: Instant,
}

impl<'n, R: Runtime> Pass<'n, R> {
    pub(super) fn new(
        network: &'n Network<R>,
        view: Arc<StateView<R::Dir>>,
        holding: Holding,
    ) -> Self {
        let runtime = network.log.runtime();
        Self {
            network,
            view,
            holding,
            id: runtime.random(),
            began: runtime.now().mono,
        }
    }

    /// Returns the follower's vote once it has the view's state.
    pub(super) async fn run(
        self,
        from_leader: Vote,
        meta: &SnapshotMeta,
        region: (Space, Places),
    ) -> Result<Vote, String> {
        let begin = RaftCall::CatchUpBegin {
            from_leader,
            meta: meta.clone(),
            pass: self.id,
            region,
        };
        match self.network.ask(begin, vec![], PIECE_DEADLINE).await? {
            RaftReply::SnapshotAt(ALL_PIECES) => {}
            RaftReply::CatchUp(CatchUpResponse::Begun { is_empty }) => {
                self.send_all(is_empty).await?
            }
            _ => return Err(UNEXPECTED.into()),
        }
        let end = RaftCall::SnapshotEnd {
            from_leader,
            meta: meta.clone(),
            pieces: self.id,
        };
        match self.network.ask(end, vec![], DEADLINE).await? {
            RaftReply::SnapshotDone(vote) => Ok(vote),
            _ => Err(UNEXPECTED.into()),
        }
    }

    /// Patches concern different keys, so their order does not matter.
    async fn send_all(&self, is_empty: bool) -> Result<(), String> {
        let mut running = FuturesUnordered::<BoxFuture<'_, Result<(), String>>>::new();
        for table in [Table::Records, Table::Chunks] {
            let mut next = Some(Bytes::new());
            while let Some(from) = next {
                let jobs;
                (jobs, next) = self.compare(table, from, is_empty).await?;
                for job in jobs {
                    running.push(Box::pin(self.send(job)));
                    while running.len() as u64 > pieces_ahead(self.network) {
                        running.next().await.transpose()?;
                        self.check_retained_space()?;
                    }
                }
            }
        }
        while running.next().await.transpose()?.is_some() {}
        Ok(())
    }

    /// Compares the next range. Returns its jobs, and where the following range begins.
    async fn compare(
        &self,
        table: Table,
        from: Bytes,
        is_empty: bool,
    ) -> Result<(Vec<Job>, Option<Bytes>), String> {
        let start = from.clone();
        let own = self
            .read(move |it| it.list(table, &start, RANGE_KEYS))
            .await;
        let own = own.map_err(|error| self.failed(&error))?;
        let mut other = KeyListing::default();
        if !is_empty {
            let request = CatchUpRequest::Compare {
                table,
                from,
                to: own.rest.clone(),
                expected: own.fingerprint(),
            };
            other = match self.ask(request, vec![]).await? {
                CatchUpResponse::Compared(None) => return Ok((Vec::new(), own.rest)),
                CatchUpResponse::Compared(Some(other)) => other,
                _ => return Err(UNEXPECTED.into()),
            };
        }
        let next = other.rest.clone().or_else(|| own.rest.clone());
        let jobs = self.read(move |it| it.plan(table, &own, &other)).await;
        Ok((jobs.map_err(|error| self.failed(&error))?, next))
    }

    async fn send(&self, job: Job) -> Result<(), String> {
        let (patch, payload) = match job {
            Job::Ready(patch) => (patch, Vec::new()),
            Job::Missing(keys) => self.read_chunks(keys, Vec::new()).await?,
            Job::Changed(keys) => match self
                .ask(CatchUpRequest::HashPages(keys.clone()), vec![])
                .await?
            {
                CatchUpResponse::Hashed(held) => self.read_chunks(keys, held).await?,
                _ => return Err(UNEXPECTED.into()),
            },
        };
        let (pace, runtime) = (&self.network.pace, self.network.log.runtime());
        pace.admit(runtime, patch.bytes()).await;
        match self.ask(CatchUpRequest::Stage(patch), payload).await? {
            CatchUpResponse::Staged => Ok(()),
            _ => Err(UNEXPECTED.into()),
        }
    }

    async fn read_chunks(
        &self,
        keys: Vec<Bytes>,
        held: Vec<PageHashes>,
    ) -> Result<(StatePatch, Vec<Bytes>), String> {
        let (health, group) = (self.network.log.health().clone(), self.network.ends.group);
        let read = self.read(move |source| {
            let (mut held, mut chunks, mut payload) = (held.into_iter(), Vec::new(), Vec::new());
            for key in keys {
                match source.patch(&key, &held.next().unwrap_or_default()) {
                    Ok((chunk, content)) => {
                        chunks.push(chunk);
                        payload.extend(Some(content).filter(|it| !it.is_empty()));
                    }
                    Err(error) => {
                        health.chunk_failed(group, &key, &error, false);
                        return Err(error.to_string());
                    }
                }
            }
            Ok((StatePatch::Chunks(chunks), payload))
        });
        read.await
    }

    /// Reads off the executor, which has heartbeats to send.
    async fn read<T: Send + 'static>(
        &self,
        read: impl FnOnce(&Source<'_, R::Dir>) -> T + Send + 'static,
    ) -> T {
        let (view, holding) = (Arc::clone(&self.view), self.holding);
        let work = move || {
            read(&Source {
                view: &*view,
                holding,
            })
        };
        self.network.log.runtime().blocking(Lane::Read, work).await
    }

    /// A retry would read the same bytes. Another replica must lead and be the source.
    fn failed(&self, error: &StoreError) -> String {
        self.network
            .log
            .health()
            .source_failed(self.network.ends.group, error);
        error.to_string()
    }

    /// A view retains all space that the node frees after it.
    fn check_retained_space(&self) -> Result<(), String> {
        let state = &self.network.state.shared;
        if self.network.log.runtime().now().mono.since(self.began) > VIEW_AGE_MIN
            && state.db().data().usage().retired > state.room().free.max(RETAINED_BYTES_MIN)
        {
            return Err("snapshot transfer retains too much space".into());
        }
        Ok(())
    }

    /// Every request of a pass may be repeated.
    async fn ask(
        &self,
        request: CatchUpRequest,
        payload: Vec<Bytes>,
    ) -> Result<CatchUpResponse, String> {
        let call = RaftCall::CatchUp {
            pass: self.id,
            request,
        };
        for _ in 0..STALLED_RETRIES_MAX {
            match self
                .network
                .ask(call.clone(), payload.clone(), DEADLINE)
                .await
            {
                Ok(RaftReply::CatchUp(response)) => return Ok(response),
                Ok(_) => return Err(UNEXPECTED.into()),
                Err(why) => {
                    tracing::info!(name: LogEvent::SnapshotResumed.name(), why, "snapshot transfer interrupted; resuming");
                }
            }
            self.check_retained_space()?;
            self.network.log.runtime().sleep(RETRY).await;
        }
        Err("snapshot transfer stalled".into())
    }
}
