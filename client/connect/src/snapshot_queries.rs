//! Sends queries at a snapshot straight to the regions, for a command that has the cluster secret.
//!
//! A snapshot never changes, so no lease or cache is involved, and any query can be repeated.

use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use parking_lot::Mutex;
use polyfs_access::erasure::shards::ShardClient;
use polyfs_net::runtime::Runtime as _;
use polyfs_net::wire::Reply;
use polyfs_runtime_tokio::TokioRuntime;
use polyfs_schema::ids::NodeId;
use polyfs_schema::level::Level;
use polyfs_schema::master_rpc::{MasterReply, MasterRequest, RegionLine};
use polyfs_schema::place::Place;
use polyfs_schema::request::{Answer, DataReply, Header, Refusal, Request, RequestBody, Space};
use polyfs_schema::snapshot::VolumeEra;

use crate::cluster::ClusterAccess;

/// How long a query is retried.
const PATIENCE: Duration = Duration::from_secs(120);
/// The timeout of the first attempt. It doubles with each timeout, because the link may be slow.
const FIRST_TIMEOUT: Duration = Duration::from_secs(15);
/// The pause before a retry, and the shortest time between two requests for the map.
const PAUSE: Duration = Duration::from_millis(200);

/// Receives a response that is no refusal, with its data. Sealed data has been read from its shards.
pub type Done = Box<dyn FnOnce(io::Result<(Answer, Bytes)>) + Send>;

/// Routes queries by the region map. It can be used from any thread while the executor runs.
#[derive(Clone)]
pub struct SnapshotQueries(Arc<Router>);

struct Router {
    access: ClusterAccess,
    shards: ShardClient<TokioRuntime>,
    /// Sorted by space and place.
    regions: Mutex<Vec<RegionLine>>,
    /// When the map was last requested.
    requested: futures::lock::Mutex<Option<Instant>>,
}

impl SnapshotQueries {
    /// Sends nothing yet.
    pub fn new(access: ClusterAccess) -> Self {
        Self(Arc::new(Router {
            shards: ShardClient::new(access.clone()),
            access,
            regions: Mutex::default(),
            requested: futures::lock::Mutex::default(),
        }))
    }

    /// The cluster's feature level, once it is known.
    #[must_use]
    pub fn level(&self) -> Option<Level> {
        self.0.access.links().gate().level()
    }

    /// Starts a query of the region that holds a place. `done` is dropped if the executor stops.
    #[inline(never)]
    pub fn start(&self, snapshot: VolumeEra, at: (Space, Place), query: RequestBody, done: Done) {
        let (router, body) = (
            Arc::clone(&self.0),
            RequestBody::AtSnapshot(snapshot, Box::new(query)),
        );
        let task = async move { done(router.ask(at, body).await) };
        self.0.access.runtime().spawn(task);
    }
}

impl Router {
    async fn ask(&self, at: (Space, Place), body: RequestBody) -> io::Result<(Answer, Bytes)> {
        let (started, mut timeout) = (Instant::now(), FIRST_TIMEOUT);
        let (mut attempt, mut redirect) = (0, None);
        while started.elapsed() < PATIENCE {
            let Some((header, guess)) = self.route(at, attempt) else {
                self.refresh_map().await;
                continue;
            };
            let redirected = redirect.take();
            let node = redirected.unwrap_or(guess);
            let (group, body) = (header.group, body.clone());
            let request = Request { header, body };
            match self.access.request_once(node, request, timeout).await {
                Some((Reply::Answer(Answer::Refused(Refusal::NotLeader { leader })), _)) => {
                    // Two nodes may redirect to each other.
                    redirect = leader.map(|it| it.0).filter(|_| redirected.is_none());
                }
                Some((Reply::Answer(Answer::Refused(_)), _)) => {}
                Some((Reply::Answer(Answer::Data(Ok(sealed @ DataReply::Sealed(_)))), pages)) => {
                    // The next attempt gets a newer layout, if the shards have moved.
                    if let Some(data) = self.shards.data_of(sealed, pages).await {
                        return Ok((Answer::Data(Ok(DataReply::Done)), data));
                    }
                }
                Some((Reply::Answer(answer), data)) => {
                    if node != guess || attempt > 0 {
                        let mut regions = self.regions.lock();
                        let lines = regions.iter_mut().filter(|it| it.group == group);
                        lines.for_each(|line| line.leader = Some(node));
                    }
                    return Ok((answer, data));
                }
                Some(_) => {}
                None => timeout *= 2,
            }
            if redirect.is_none() {
                attempt += 1;
                tokio::time::sleep(PAUSE).await;
                self.refresh_map().await;
            }
        }
        Err(io::Error::new(
            io::ErrorKind::TimedOut,
            "its region or its shards are unavailable; run `polyfs status` for the cause",
        ))
    }

    /// Every second attempt goes to one of the replicas in turn, because the known leader may be gone.
    fn route(&self, (space, place): (Space, Place), attempt: usize) -> Option<(Header, NodeId)> {
        let regions = self.regions.lock();
        let index = regions.partition_point(|it| (it.space, it.places.end) <= (space, place.0));
        let line = regions.get(index)?;
        let in_turn = line.replicas.iter().cycle().nth(attempt / 2)?.node;
        let leader = line.leader.filter(|_| attempt.is_multiple_of(2));
        let header = Header::of_cluster(line.group, line.epoch);
        let is_covered = line.space == space && line.places.contains(place);
        is_covered.then_some((header, leader.unwrap_or(in_turn)))
    }

    /// Concurrent callers share one request.
    async fn refresh_map(&self) {
        let called = Instant::now();
        let mut requested = self.requested.lock().await;
        if let Some(last) = *requested {
            if last >= called {
                return;
            }
            tokio::time::sleep(PAUSE.saturating_sub(last.elapsed())).await;
        }
        let response = self.access.ask_master(MasterRequest::Map).await;
        if let Some(MasterReply::Map { mut lines, .. }) = response {
            lines.sort_unstable_by_key(|it| (it.space, it.places.start));
            *self.regions.lock() = lines;
        }
        *requested = Some(Instant::now());
    }
}
