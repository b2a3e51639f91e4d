//! Drives a change feed's consumer: routes its requests, retries them, and follows the volume's name.
//!
//! It has no session, so it holds no lease and does not count as a mount.

use std::time::Duration;

use bytes::Bytes;
use futures::future::join_all;
use polyfs_change_feed::{Batch, Consumer, Cursor};
use polyfs_collections::SortedMap;
use polyfs_net::runtime::Runtime;
use polyfs_net::wire::Reply;
use polyfs_schema::feed::{FeedQuery, FeedQueryKind, FeedReply};
use polyfs_schema::ids::{GroupId, NodeId, Renewal, SessionId, VolumeId};
use polyfs_schema::limits::CLIENT_RETRY;
use polyfs_schema::master_rpc::{MasterReply, MasterRequest, RegionLine};
use polyfs_schema::place::Place;
use polyfs_schema::request::{
    Answer, Aside, Header, MetaQuery, MetaReply, Refusal, Request, RequestBody, Space,
};
use polyfs_schema::time::{Instant, Timestamp};
use polyfs_schema::volume::{Phase, VolumeError};
use thiserror::Error;

use crate::Access;
use crate::volume;

/// The pause between two rounds, and before a retry.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// How often the volume's name is resolved.
const RESOLVE_INTERVAL: Duration = Duration::from_secs(1);
/// The timeout of a request. It grows while no request succeeds, since the link may be slow.
const TIMEOUT_MIN: Duration = Duration::from_secs(2);
const TIMEOUT_MAX: Duration = Duration::from_secs(20);
/// A longer outage is logged.
const OUTAGE: Duration = Duration::from_secs(10);

/// Why a feed cannot be opened or continued.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum FeedError {
    /// The name could not be resolved.
    #[error(transparent)]
    Volume(#[from] VolumeError),
    /// No volume has the name any more.
    #[error("volume {0} was removed")]
    Removed(String),
}

/// The changes of the volume that has a given name.
pub struct Feed<R: Runtime> {
    access: Access<R>,
    name: String,
    consumer: Consumer,
    router: FeedRouter<R>,
    poll_at: Instant,
    resolve_at: Instant,
}

impl<R: Runtime> Feed<R> {
    /// Resumes at `cursor`, or starts at the first call of [`Self::next`].
    ///
    /// # Errors
    /// If there is no such volume, or the cluster is unavailable.
    pub async fn open(
        access: Access<R>,
        name: &str,
        cursor: Option<Cursor>,
    ) -> Result<Self, FeedError> {
        let volume = loop {
            match volume::find(&access, name).await {
                Ok(volume) if volume.record.phase != Phase::Ready => {
                    access.runtime().sleep(POLL_INTERVAL).await;
                }
                found => break found?.id,
            }
        };
        let mut feed = Self {
            consumer: Consumer::new(access.cluster(), volume, cursor),
            name: name.into(),
            router: FeedRouter::new(access.clone()),
            poll_at: Instant::default(),
            resolve_at: access.runtime().now().mono + RESOLVE_INTERVAL,
            access,
        };
        feed.router.fetch_map().await;
        Ok(feed)
    }

    /// The next batch, which may be empty. It waits through outages, and cancelling it loses nothing.
    ///
    /// # Errors
    /// If the volume was removed.
    pub async fn next(&mut self) -> Result<Batch, FeedError> {
        loop {
            self.access
                .runtime()
                .sleep(self.poll_at.since(self.now()))
                .await;
            self.resolve().await?;
            if self.router.stalled_for() > OUTAGE {
                tracing::warn!(volume = %self.name, "a metadata region is unavailable; changes are delayed");
            }
            let queries = self.consumer.requests();
            let replies = self.router.exchange(SessionId::CLUSTER, &queries).await;
            for (query, reply) in queries.iter().zip(replies) {
                let Some(reply) = reply else {
                    self.poll_at = self.now() + POLL_INTERVAL;
                    continue;
                };
                if let Some(batch) = self.consumer.on_reply(query, reply) {
                    self.poll_at = self.now() + POLL_INTERVAL;
                    return Ok(batch);
                }
            }
        }
    }

    fn now(&self) -> Instant {
        self.access.runtime().now().mono
    }

    /// A restore gives the name to another volume. While the master is unavailable, none can happen.
    async fn resolve(&mut self) -> Result<(), FeedError> {
        if self.now() < self.resolve_at {
            return Ok(());
        }
        let timeout = self.access.links().deadline(CLIENT_RETRY) * 2;
        let found = self
            .access
            .in_time(timeout, volume::find(&self.access, &self.name))
            .await;
        match found {
            Some(Ok(volume)) if volume.record.phase == Phase::Ready => {
                self.consumer.set_volume(volume.id);
            }
            Some(Err(VolumeError::NotFound(_))) => {
                return Err(FeedError::Removed(self.name.clone()));
            }
            _ => {}
        }
        self.resolve_at = self.now() + RESOLVE_INTERVAL;
        Ok(())
    }
}

/// Sends queries to the leaders of the metadata regions.
pub struct FeedRouter<R: Runtime> {
    access: Access<R>,
    regions: Vec<RegionLine>,
    /// The first exchange since which no region has replied.
    stalled_since: Option<Instant>,
    /// The session that each replica knows as a follower, and the connection that told it.
    announced: SortedMap<(GroupId, NodeId), (SessionId, Option<u64>)>,
}

impl<R: Runtime> FeedRouter<R> {
    /// A router that fetches the map when it is first used.
    pub const fn new(access: Access<R>) -> Self {
        Self {
            access,
            regions: Vec::new(),
            stalled_since: None,
            announced: SortedMap::new(),
        }
    }

    /// How long no region has replied.
    fn stalled_for(&self) -> Duration {
        let now = self.access.runtime().now().mono;
        self.stalled_since
            .map_or(Duration::ZERO, |at| now.since(at))
    }

    /// Sends each query once, in parallel. A token needs its `session`. After a failure, the routes are updated.
    pub async fn exchange(
        &mut self,
        session: SessionId,
        queries: &[FeedQuery],
    ) -> Vec<Option<FeedReply>> {
        if self.regions.is_empty() {
            self.fetch_map().await;
        }
        self.stalled_since
            .get_or_insert(self.access.runtime().now().mono);
        let timeout = self.stalled_for().clamp(TIMEOUT_MIN, TIMEOUT_MAX);
        let timeout = self.access.links().deadline(timeout);
        let sent = Vec::from_iter(
            queries
                .iter()
                .map(|query| self.send(session, query, timeout)),
        );
        let answers = join_all(sent).await;
        let needs_map = !answers.iter().all(|answer| {
            matches!(
                answer,
                Some(Answer::Meta(_) | Answer::Refused(Refusal::Busy | Refusal::SessionEnded))
            )
        });
        let answers = queries.iter().zip(answers);
        let replies = Vec::from_iter(answers.map(|(query, answer)| self.accept(query, answer)));
        if replies.iter().any(Option::is_some) {
            self.stalled_since = None;
        }
        if needs_map {
            self.fetch_map().await;
        }
        replies
    }

    /// Keeps the connections to all replicas open for a minute, and makes each report its leaderships to a session that
    /// follows the mount log `log`. A replica is told once for each connection.
    pub fn stay_subscribed(&mut self, session: SessionId, log: VolumeId) {
        let before = std::mem::take(&mut self.announced);
        for region in &self.regions {
            for node in region.replicas.iter().map(|it| it.node) {
                self.access.keep_connected(node);
                let connection = self.access.links().to(node).map(|it| it.number());
                if connection.is_none() && self.access.local_node() != Some(node) {
                    continue;
                }
                let (replica, told) = ((region.group, node), (session, connection));
                if before.get(&replica) != Some(&told) && region.leader != Some(node) {
                    let query = FeedQuery {
                        volume: log,
                        place: Place(region.places.start),
                        kind: FeedQueryKind::Closed(Vec::new()),
                    };
                    let (request, ignore) = (request(region, session, &query), |_, _| ());
                    (self.access).request(node, request, Bytes::new(), Box::new(ignore));
                }
                self.announced.insert(replica, told);
            }
        }
    }

    async fn fetch_map(&mut self) {
        let Some(MasterReply::Map { mut lines, .. }) =
            self.access.ask_master(MasterRequest::Map).await
        else {
            return;
        };
        lines.retain(|it| it.space == Space::Meta);
        lines.shrink_to_fit();
        // The master learns of new leaders later than their replicas.
        for known in &self.regions {
            if let Some(region) = lines.iter_mut().find(|it| it.group == known.group) {
                region.leader = known.leader;
            }
        }
        self.regions = lines;
    }

    async fn send(
        &self,
        session: SessionId,
        query: &FeedQuery,
        timeout: Duration,
    ) -> Option<Answer> {
        let region = self
            .regions
            .iter()
            .find(|it| it.places.contains(query.place))?;
        let node = region.leader.or_else(|| {
            let any = self
                .access
                .runtime()
                .random()
                .checked_rem(region.replicas.len() as u64)?;
            Some(region.replicas[usize::try_from(any).ok()?].node)
        })?;
        let request = request(region, session, query);
        let (reply, _) = self.access.request_once(node, request, timeout).await?;
        let Reply::Answer(answer) = reply else {
            return None;
        };
        Some(answer)
    }

    /// Returns a successful reply, or updates the route.
    fn accept(&mut self, query: &FeedQuery, answer: Option<Answer>) -> Option<FeedReply> {
        let region = self
            .regions
            .iter_mut()
            .find(|it| it.places.contains(query.place))?;
        match answer {
            Some(Answer::Meta(Ok(MetaReply::Feed(reply)))) => return Some(reply),
            Some(Answer::Refused(Refusal::NotLeader { leader })) => {
                region.leader = leader.map(|(node, _)| node);
            }
            Some(Answer::Refused(Refusal::Busy | Refusal::Epoch { .. })) => {}
            _ => region.leader = None,
        }
        None
    }
}

fn request(region: &RegionLine, session: SessionId, query: &FeedQuery) -> Request {
    let header = Header {
        group: region.group,
        epoch: region.epoch,
        session,
        renewal: Renewal(0),
        slot: None,
        seen: Timestamp::default(),
        aside: Aside::default(),
    };
    let body = RequestBody::MetaQuery(MetaQuery::Feed(query.clone()));
    Request { header, body }
}
