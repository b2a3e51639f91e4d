//! Routes the requests of a region's leader, or of the master, to other regions.
//!
//! Keeps the node's copy of the region map, finds the leaders, and retries.

use std::sync::Arc;

use bytes::Bytes;
use futures::channel::oneshot;
use futures::future::{join_all, select_all};
use openraft_rt::AsyncRuntime as _;
use parking_lot::Mutex;
use polyfs_access::erasure::shards::ShardClient;
use polyfs_collections::SortedMap;
use polyfs_erasure::ReadError;
use polyfs_master::operator;
use polyfs_net::runtime::Runtime;
use polyfs_net::wire::{Call, Reply};
use polyfs_region::leader::port::{Input, Token};
use polyfs_schema::erasure::Layout;
use polyfs_schema::error::FsError;
use polyfs_schema::ids::{GroupId, NodeId};
use polyfs_schema::limits::REQUEST_DEADLINE;
use polyfs_schema::master_rpc::{MasterReply, MasterRequest, RegionLine};
use polyfs_schema::place::{Place, Places};
use polyfs_schema::pool::PoolList;
use polyfs_schema::request::{
    Answer, ChunkName, ChunkState, DataOp, DataQuery, DataReply, Header, MetaOp, MetaQuery,
    MetaReply, Refusal, Request, RequestBody, Space,
};
use polyfs_schema::shard::Reader;
use polyfs_schema::snapshot::VolumeEra;
use polyfs_schema::time::Instant;
use polyfs_schema::txn::{Decision, TxnReply, TxnRequest};
use polyfs_schema::volume::{VolumeOp, VolumeReply, VolumeRequest};

use crate::context::Context;
use crate::groups::Groups;
use crate::master_client::MasterClient;
use crate::scan_interval::{FEW_GROUPS, scan_interval};
use crate::visit_pacer::VisitPacer;

/// The attempts for one request.
const TRIES: u32 = 4;
/// The pause before a retry.
const PAUSE: core::time::Duration = core::time::Duration::from_millis(100);

/// The deadline of one try to read a chunk, which may share a slow link with others.
const READ_DEADLINE: core::time::Duration = core::time::Duration::from_secs(4);

/// How long a list of members may show that a block has no removed holder. It bounds the load on the master in an outage.
const MEMBERS_AGE_MAX: core::time::Duration = core::time::Duration::from_secs(1);

/// The regions that the master's sweeps wake per second.
const SWEEP_RATE: u32 = 40;
/// The regions that one node's deletions of chunks wake per second.
const DELETE_RATE: u32 = 64;
/// On a saturated or crowded node, both yield to clients for this long before they wake a region.
const YIELD_BEFORE_WAKE: core::time::Duration = core::time::Duration::from_millis(250);
/// The same on a saturated node for a region that is awake, which their retries would otherwise keep awake.
const YIELD_BEFORE_VISIT: core::time::Duration = core::time::Duration::from_millis(30);

/// The cluster's members at some time.
type Members = (Instant, Vec<NodeId>);

/// A node's router. Cheap to clone.
#[derive(Clone)]
pub struct Router<R: Runtime> {
    context: Arc<Context<R>>,
    groups: Arc<Groups<R>>,
    master_client: Arc<MasterClient<R>>,
    shards: ShardClient<R>,
    lines: Arc<Mutex<Vec<RegionLine>>>,
    members: Arc<Mutex<Option<Members>>>,
    pools: Arc<Mutex<PoolList>>,
    sweeps: Arc<VisitPacer>,
    deletes: Arc<VisitPacer>,
    /// A failed request fetches the map only from this time on, so that many failures share one fetch.
    next_refresh: Arc<Mutex<Instant>>,
}

impl<R: Runtime> Router<R> {
    pub(crate) fn with(
        context: &Arc<Context<R>>,
        groups: &Arc<Groups<R>>,
        master_client: &Arc<MasterClient<R>>,
        shards: ShardClient<R>,
    ) -> Self {
        Self {
            context: Arc::clone(context),
            groups: Arc::clone(groups),
            master_client: Arc::clone(master_client),
            shards,
            lines: Arc::default(),
            members: Arc::default(),
            pools: Arc::default(),
            sweeps: Arc::new(VisitPacer::new(SWEEP_RATE)),
            deletes: Arc::new(VisitPacer::new(DELETE_RATE)),
            next_refresh: Arc::default(),
        }
    }

    /// The node's client for shards.
    pub(crate) fn shards(&self) -> &ShardClient<R> {
        &self.shards
    }

    /// Sends a transaction request to every metadata region that holds some of `places`. Returns the worst response, or
    /// `None` if a region is unavailable.
    pub async fn txn(&self, places: Places, request: TxnRequest) -> Option<TxnReply> {
        let (mut parts, mut start) = (Vec::new(), places.start);
        while start < places.end {
            let held = self.line(Space::Meta, Place(start)).await?.places;
            let end = held.end.min(places.end);
            parts.push(self.txn_of_part(Places { start, end }, &request));
            start = end;
        }
        // Concurrently, because intents block other transactions meanwhile.
        let replies: Option<Vec<_>> = join_all(parts).await.into_iter().collect();
        replies?.into_iter().flatten().max_by_key(severity)
    }

    /// Handles the part that belonged to one region when it was looked up.
    async fn txn_of_part(&self, places: Places, request: &TxnRequest) -> Option<Vec<TxnReply>> {
        let (mut replies, mut at) = (Vec::new(), places.start);
        while at < places.end {
            let body = |_| RequestBody::Txn(request.clone());
            let (Answer::Txn(reply), held) = self.ask(Space::Meta, Place(at), body).await? else {
                return None;
            };
            replies.push(reply);
            // The region may have split, so this uses the places of the epoch that responded.
            at = held.end;
        }
        Some(replies)
    }

    /// Sends a query to the metadata region that holds a place.
    pub async fn query(&self, place: Place, query: MetaQuery) -> Option<Answer> {
        let body = |_| RequestBody::MetaQuery(query.clone());
        Some(self.ask(Space::Meta, place, body).await?.0)
    }

    /// Reads the source of a copy, or the end of an open tail, for the leader that asked under `token`.
    pub(crate) async fn read_source(self, token: Token, query: DataQuery) -> Input {
        let bytes = self.source_bytes(&query).await;
        Input::SourceRead { token, bytes }
    }

    /// Empty if the source is lost, and `None` if a retry may succeed.
    async fn source_bytes(&self, query: &DataQuery) -> Option<Bytes> {
        let place = match query {
            DataQuery::Erasure(query) => query.place(),
            DataQuery::TailEnd { chunk, .. } => chunk.place(),
            _ => query.chunk_read()?.chunk.place(),
        };
        if matches!(query, DataQuery::TailEnd { .. }) && self.is_dropped(place).await {
            return Some(Bytes::new());
        }
        let body = |_| RequestBody::from(query.clone());
        let ask = || self.ask_within(READ_DEADLINE, Space::Data, place, body);
        let (sealed, payload) = match ask().await? {
            (Answer::Data(Ok(DataReply::Sealed(sealed))), payload, _) => (sealed, payload),
            (Answer::Data(Ok(_)), payload, _) => return Some(payload),
            (Answer::Data(Err(FsError::Io)), ..) => {
                return matches!(query, DataQuery::ReadBorrowed { .. }).then(Bytes::new);
            }
            _ => return None,
        };
        match self.shards.read(Reader::default(), &sealed, &payload).await {
            Ok(fetched) => return Some(fetched.bytes),
            Err(ReadError::Unavailable)
                if !self
                    .lacks_shards_for_good(sealed.chunk, &sealed.layout)
                    .await? =>
            {
                return None;
            }
            Err(_) => {}
        }
        // The shards may have moved during the read.
        let (Answer::Data(Ok(DataReply::Sealed(current))), ..) = ask().await? else {
            return None;
        };
        (current.layout == sealed.layout).then(Bytes::new)
    }

    /// Whether too many of a block's shards are missing, damaged, or on nodes that are no longer members.
    pub(crate) async fn lacks_shards_for_good(
        &self,
        chunk: ChunkName,
        layout: &Layout,
    ) -> Option<bool> {
        let now = self.context.runtime().now().mono;
        let has_all_holders = |(at, members): &Members| {
            let mut holders = layout.shards.iter();
            now.since(*at) < MEMBERS_AGE_MAX && holders.all(|it| members.contains(&it.node))
        };
        if self.members.lock().as_ref().is_some_and(has_all_holders) {
            return Some(false);
        }
        let status = self.master_client.ask_master(MasterRequest::Status).await?;
        let MasterReply::Status(status) = status else {
            return None;
        };
        *self.members.lock() = Some((now, status.nodes.iter().map(|it| it.id).collect()));
        let (mut lost, mut probes) = (0, Vec::new());
        for (id, node) in layout.holders(chunk) {
            match status.nodes.iter().any(|it| it.id == node) {
                true => probes.push(self.shards.probe(node, vec![id], false)),
                false => lost += 1,
            }
        }
        // Without a removed holder, the read has already told a loss from an outage.
        if (1..=layout.parity_shards()).contains(&lost) {
            let states = join_all(probes).await.into_iter().flatten().flatten();
            lost += states.filter(|it| *it != ChunkState::Whole).count();
        }
        Some(lost > layout.parity_shards())
    }

    /// Sends a request that moves many records to a metadata region. Also returns that region's places.
    pub(crate) async fn bulk_meta(
        &self,
        place: Place,
        body: RequestBody,
    ) -> Option<(Result<MetaReply, FsError>, Places)> {
        match self
            .ask_within(READ_DEADLINE, Space::Meta, place, |_| body.clone())
            .await?
        {
            (Answer::Meta(result), _, held) => Some((result, held)),
            _ => None,
        }
    }

    /// Runs a volume operation. On success, returns the reply and the places of the region that applied it.
    pub(crate) async fn volume_op(&self, op: VolumeOp) -> Option<(MetaReply, Places)> {
        self.volume_op_in(Space::Meta, op).await
    }

    /// [`Self::volume_op`] in a region of either space.
    pub(crate) async fn volume_op_in(
        &self,
        space: Space,
        op: VolumeOp,
    ) -> Option<(MetaReply, Places)> {
        self.pace(&self.sweeps, space, op.place).await?;
        let body = |_| RequestBody::MetaOp(MetaOp::Volume(op.clone()));
        match self.ask(space, op.place, body).await? {
            (Answer::Meta(Ok(reply)), held) => Some((reply, held)),
            _ => None,
        }
    }

    /// Deletes chunks of volumes without snapshots in the data regions that hold them.
    pub async fn delete(&self, chunks: Vec<ChunkName>) -> Option<TxnReply> {
        self.delete_in_eras(chunks, &[]).await
    }

    /// Deletes chunks, keeping their pages for the snapshots before these eras. Those of dropped pools are gone already.
    pub(crate) async fn delete_in_eras(
        &self,
        chunks: Vec<ChunkName>,
        eras: &[VolumeEra],
    ) -> Option<TxnReply> {
        let mut by_region: SortedMap<GroupId, Vec<ChunkName>> = SortedMap::new();
        let mut eras = eras.to_vec();
        eras.retain(|era| chunks.iter().any(|it| it.volume() == era.volume));
        for chunk in chunks {
            if self.is_dropped(chunk.place()).await {
                continue;
            }
            let line = self.line(Space::Data, chunk.place()).await?;
            by_region.entry(line.group).or_default().push(chunk);
        }
        let deleted = join_all(
            by_region
                .into_values()
                .map(|chunks| self.delete_together(chunks, &eras)),
        );
        deleted
            .await
            .iter()
            .all(Option::is_some)
            .then_some(TxnReply::Finished)
    }

    /// Handles the part that belonged to one region when it was looked up.
    async fn delete_together(&self, mut left: Vec<ChunkName>, eras: &[VolumeEra]) -> Option<()> {
        while let Some(first) = left.first() {
            self.pace(&self.deletes, Space::Data, first.place()).await?;
            let body = |held: Places| {
                let here = left.iter().filter(|chunk| held.contains(chunk.place()));
                RequestBody::DataOp(DataOp::delete(here.copied().collect(), eras))
            };
            let (Answer::Data(Ok(_)), held) = self.ask(Space::Data, first.place(), body).await?
            else {
                return None;
            };
            left.retain(|chunk| !held.contains(chunk.place()));
        }
        Some(())
    }

    /// Sends a request to a region's leader, retrying after refusals. The request may depend on the region's places,
    /// which are also returned.
    pub(crate) async fn ask(
        &self,
        space: Space,
        place: Place,
        body: impl Fn(Places) -> RequestBody,
    ) -> Option<(Answer, Places)> {
        let (answer, _, held) = self
            .ask_within(REQUEST_DEADLINE, space, place, body)
            .await?;
        Some((answer, held))
    }

    /// [`Self::ask`] with a deadline for each try. Also returns the payload.
    async fn ask_within(
        &self,
        deadline: core::time::Duration,
        space: Space,
        place: Place,
        body: impl Fn(Places) -> RequestBody,
    ) -> Option<(Answer, Bytes, Places)> {
        for _ in 0..TRIES {
            let line = self.line(space, place).await?;
            let first = line.replicas.first().map(|held| held.node);
            let Some(target) = line.leader.or(first) else {
                // The region is lost. Only a new map shows when its pool is dropped.
                self.refresh();
                return None;
            };
            let body = body(line.places);
            let asked = self.put_to_leader(target, &line, &body);
            let (answer, payload) =
                R::Async::timeout(self.context.commit_deadline(deadline), asked)
                    .await
                    .ok()
                    .unzip();
            match answer {
                Some(Answer::Refused(Refusal::NotLeader {
                    leader: Some((node, _)),
                })) => {
                    self.note_leader(&line, node);
                }
                Some(Answer::Refused(Refusal::Busy)) => self.context.runtime().sleep(PAUSE).await,
                Some(Answer::Refused(_)) | None => {
                    self.refresh();
                    self.context.runtime().sleep(PAUSE).await;
                }
                Some(answer) => return Some((answer, payload?, line.places)),
            }
        }
        None
    }

    /// The response of the last known leader, or of its successor if that comes first. The request must be idempotent.
    async fn put_to_leader(
        &self,
        last: NodeId,
        line: &RegionLine,
        body: &RequestBody,
    ) -> (Answer, Bytes) {
        let ask = |node: NodeId| async move {
            if node != last {
                self.context.runtime().sleep(PAUSE).await;
            }
            loop {
                let (answer, payload) = self.put(node, line, body.clone()).await.unzip();
                match answer {
                    Some(answer @ Answer::Refused(Refusal::NotLeader { leader: Some(_) }))
                        if node == last =>
                    {
                        return (answer, payload.unwrap_or_default());
                    }
                    Some(Answer::Refused(
                        Refusal::NotLeader { .. } | Refusal::NoRegion | Refusal::Unavailable(_),
                    ))
                    | None => {
                        self.context.runtime().sleep(PAUSE).await;
                    }
                    Some(answer) => {
                        self.note_leader(line, node);
                        return (answer, payload.unwrap_or_default());
                    }
                }
            }
        };
        let others = line.replicas.iter().map(|held| held.node);
        let nodes: Vec<NodeId> = others.filter(|node| *node != last).chain([last]).collect();
        let asked: Vec<_> = nodes.into_iter().map(|node| Box::pin(ask(node))).collect();
        select_all(asked).await.0
    }

    /// Sends one request to a node; `None` if it is unreachable.
    async fn put(
        &self,
        target: NodeId,
        line: &RegionLine,
        body: RequestBody,
    ) -> Option<(Answer, Bytes)> {
        let header = Header::of_cluster(line.group, line.epoch);
        let request = Request { header, body };

        let reply = async move {
            if target == self.context.identity().node {
                let (answered, wait) = oneshot::channel();
                let answer = move |reply, payload: Bytes| drop(answered.send((reply, payload)));
                self.groups.request(request, Bytes::new(), Box::new(answer));
                wait.await.ok()
            } else {
                let conn = self.context.links().reach(target).await?;
                conn.call(Call::Request(request), vec![]).await.ok()
            }
        };
        match reply.await? {
            (Reply::Answer(answer), payload) => Some((answer, payload)),
            _ => None,
        }
    }

    /// The map entry of the region that holds a place. Fetches the map if there is none.
    pub(crate) async fn line(&self, space: Space, place: Place) -> Option<RegionLine> {
        if let Some(line) = self.known(space, place) {
            return Some(line);
        }
        self.fetch().await;
        self.known(space, place)
    }

    /// Whether a data place lies in a pool that the master has dropped. It is false while the map has the place, until a
    /// failed request refreshes that.
    pub(crate) async fn is_dropped(&self, place: Place) -> bool {
        let Some(volume) = place.pool() else {
            return false;
        };
        let is_dropped = || self.pools.lock().is_dropped(volume);
        if !is_dropped() && self.known(Space::Data, place).is_none() {
            let request = MasterRequest::Operator(operator::Request::Volume(VolumeRequest::Pools));
            if let Some(MasterReply::Operator(operator::Answer::Volume(VolumeReply::Pools(list)))) =
                self.master_client.ask_master(request).await
            {
                *self.pools.lock() = list;
            }
        }
        is_dropped()
    }

    fn known(&self, space: Space, place: Place) -> Option<RegionLine> {
        let lines = self.lines.lock();
        let holds = |line: &&RegionLine| line.space == space && line.places.contains(place);
        lines.iter().find(holds).cloned()
    }

    fn note_leader(&self, of: &RegionLine, node: NodeId) {
        for line in &mut *self.lines.lock() {
            if line.group == of.group {
                line.leader = Some(node);
            }
        }
    }

    /// Waits until background work may wake the region that holds a place.
    async fn pace(&self, pacer: &VisitPacer, space: Space, place: Place) -> Option<()> {
        let (group, runtime) = (self.line(space, place).await?.group, self.context.runtime());
        let _turn = pacer.turn().await;
        let mut wait = pacer.reserve(runtime.now().mono, group);
        let lull = &self.context.replica_context().lull;
        let wakes = self
            .groups
            .group(group)
            .is_none_or(|it| it.replica().is_quiet());
        if wakes && (lull.is_saturated() || lull.is_crowded()) {
            wait = wait.max(YIELD_BEFORE_WAKE);
        } else if lull.is_saturated() {
            wait = wait.max(YIELD_BEFORE_VISIT);
        } else if wakes && self.groups.lock().len() > FEW_GROUPS {
            // The bursts of all nodes would arrive before any of them is crowded.
            wait = wait.max(pacer.interval());
        }
        if !wait.is_zero() {
            self.context.until_stopped(runtime.sleep(wait)).await?;
        }
        Some(())
    }

    /// Fetches the map in the background, since the master may have failed together with a region's leader.
    fn refresh(&self) {
        let runtime = self.context.runtime();
        let (now, mut next) = (runtime.now().mono, self.next_refresh.lock());
        if now >= *next {
            *next = now + PAUSE + scan_interval(self.lines.lock().len());
            let router = self.clone();
            runtime.spawn(async move { router.fetch().await });
        }
    }

    /// Fetches the region map from the master. On failure the old map stays.
    pub(crate) async fn fetch(&self) {
        if let Some(MasterReply::Map { lines, .. }) =
            self.master_client.ask_master(MasterRequest::Map).await
        {
            *self.lines.lock() = lines;
        }
    }
}

/// Ranks the responses of several regions. The highest decides.
fn severity(reply: &TxnReply) -> u8 {
    match reply {
        TxnReply::Prepared | TxnReply::Finished | TxnReply::Decided(Decision::Commit(_)) => 0,
        TxnReply::Decided(Decision::Abort) | TxnReply::Undecided => 1,
        // An error counts only if no other region reports a conflict or a change.
        TxnReply::Failed(_) => 2,
        TxnReply::Conflict(_) | TxnReply::LaterEra(_) => 3,
        TxnReply::Changed => 4,
    }
}
