//! Reads all regions through their leaders, page by page, with retries.
//!
//! It iterates over places and not regions, so a concurrent split skips nothing. A pool may be dropped meanwhile, and
//! then reads as empty.

use std::time::Duration;

use polyfs_collections::SortedSet;
use polyfs_net::runtime::Runtime;
use polyfs_net::wire::Reply;
use polyfs_region::{audit, lost};
use polyfs_schema::erasure::{ErasureQuery, ErasureReply, Layout};
use polyfs_schema::error::FsError;
use polyfs_schema::ids::{Fence, VolumeId};
use polyfs_schema::kv::KvError;
use polyfs_schema::limits::CALL_DEADLINE;
use polyfs_schema::master_rpc::{MasterReply, MasterRequest, RegionLine};
use polyfs_schema::place::{Ino, PLACES, Place, Places};
use polyfs_schema::pool::PoolList;
use polyfs_schema::records::key::{self, Kind};
use polyfs_schema::request::{
    Answer, ChunkName, ChunkState, DataQuery, DataReply, Header, MetaQuery, MetaReply, Refusal,
    Request, RequestBody, Space,
};
use polyfs_schema::volume::{Borrower, Origin};

use super::volumes::Volumes;
use super::{AuditError, FsckError};
use crate::status::{self, ClusterView};
use crate::{Access, placement};

/// The records in one page.
const PAGE: u32 = 2048;
/// The chunk names in one page.
const NAMES: u32 = 8192;
/// Sealed blocks of one page.
const BLOCKS: u32 = 256;
/// The timeout of one page, which may read whole chunks.
const PAGE_DEADLINE: Duration = Duration::from_secs(5);
/// The pause before a retry.
const PAUSE: Duration = Duration::from_millis(200);

/// When unavailable regions are skipped, the first one gets this long for a failover ...
const PATIENCE: Duration = Duration::from_secs(20);
/// ... and each later one this long, having had that time too.
const PATIENCE_LATER: Duration = Duration::from_secs(6);
/// A pool's sole replica has no failover, and gets this long once the master reports the outage.
const PATIENCE_SOLE: Duration = Duration::from_secs(1);

/// A record as it is stored.
pub(super) type Record = (Vec<u8>, Vec<u8>);

/// Receives the items of a scan.
pub(super) type Take<'a, T> = dyn FnMut(&T) -> Result<(), KvError> + Send + 'a;

/// Reads the regions of a cluster.
pub(super) struct Reader<R: Runtime> {
    pub(super) access: Access<R>,
    /// Scans read this snapshot instead of the live state.
    pub(super) snapshot: Option<polyfs_schema::snapshot::VolumeEra>,
    lines: Vec<RegionLine>,
    /// The regions that did not respond; `None` if that is an error.
    skipped: Option<Vec<RegionLine>>,
    /// The pools that have been in any map.
    pools: SortedSet<VolumeId>,
    /// The master's last statement of which pools are dropped. A gap in a map does not show that.
    pool_list: PoolList,
}

impl<R: Runtime> Reader<R> {
    /// Fetches the region map.
    pub(super) async fn new(access: Access<R>, skips: bool) -> Result<Self, FsckError> {
        let lines = Vec::new();
        let mut reader = Self {
            access,
            lines,
            snapshot: None,
            skipped: skips.then(Vec::new),
            pools: SortedSet::new(),
            pool_list: PoolList::default(),
        };
        reader.fetch_map().await?;
        reader.skip_lost_pools().await?;
        Ok(reader)
    }

    /// Skips the regions of pools that have no replica on a running node, so that they do not delay the other volumes.
    async fn skip_lost_pools(&mut self) -> Result<(), FsckError> {
        if self.skipped.is_none() || self.pools.is_empty() {
            return Ok(());
        }
        let ClusterView::Cluster(cluster) = status::look(&self.access).await else {
            return Ok(());
        };
        let running = status::running_nodes(&self.access, &cluster).await;
        // Replicas may have moved since the last map.
        self.fetch_map().await?;
        let is_lost = |line: &&RegionLine| {
            line.places.pool().is_some()
                && self.gap(line.space, Place(line.places.start)).is_none()
                && !line.replicas.iter().any(|it| running.contains(&it.node))
        };
        let mut lost = Vec::from_iter(self.lines.iter().filter(is_lost).cloned());
        if !lost.is_empty() && placement::outages(&self.access).await.is_empty() {
            // No clone keeps the pool of a purged volume, so it is about to be dropped, and then reads as empty.
            let volumes = self.volumes().await?;
            lost.retain(|line| !line.places.pool().is_some_and(|id| volumes.is_purging(id)));
        }
        self.skipped.get_or_insert_default().extend(lost);
        Ok(())
    }

    /// Whether a place is in a region that has one replica, in a pool that the master reports as unavailable.
    async fn is_sole_outage(&self, space: Space, place: Place) -> bool {
        let line = self.line(space, place).map(|at| &self.lines[at]);
        match place.pool() {
            Some(pool)
                if self.skipped.is_some() && line.is_some_and(|it| it.replicas.len() <= 1) =>
            {
                placement::outage(&self.access, pool).await.is_some()
            }
            _ => false,
        }
    }

    pub(super) async fn volumes(&self) -> Result<Volumes, FsckError> {
        Volumes::fetch(&self.access)
            .await
            .ok_or(FsckError::NoMaster)
    }

    pub(super) fn regions(&self) -> usize {
        self.lines.len()
    }

    /// The ranges of a space's regions, as far as they are known.
    pub(super) fn ranges(&self, space: Space) -> Vec<Places> {
        let lines = self.lines.iter().filter(|line| line.space == space);
        lines.map(|line| line.places).collect()
    }

    pub(super) async fn pause(&self, span: Duration) {
        self.access.runtime().sleep(span).await;
    }

    async fn fetch_map(&mut self) -> Result<(), FsckError> {
        let give_up = self.access.runtime().now().mono + CALL_DEADLINE;
        while self.access.runtime().now().mono < give_up {
            match self.access.ask_master(MasterRequest::Map).await {
                Some(MasterReply::Map { lines, .. }) => {
                    self.pools
                        .extend(lines.iter().filter_map(|it| it.places.pool()));
                    self.lines = lines;
                    return Ok(());
                }
                _ => self.pause(PAUSE).await,
            }
        }
        Err(FsckError::NoMaster)
    }

    fn line(&self, space: Space, place: Place) -> Option<usize> {
        let holds = |line: &RegionLine| line.space == space && line.places.contains(place);
        self.lines.iter().position(holds)
    }

    /// The first data place from `from` on that is shared or in a pool.
    fn next_data_place(&self, from: Place) -> Option<Place> {
        if from.0 < PLACES {
            return Some(from);
        }
        let pool = self.pools.range(from.pool()?..).next()?.pool()?;
        Some(Place(pool.start.max(from.0)))
    }

    /// The range of the dropped pool that had a place, if there is one.
    pub(super) fn dropped(&self, place: Place) -> Option<Places> {
        place
            .pool()
            .filter(|id| self.pool_list.is_dropped(*id))?
            .pool()
    }

    /// Whether a region outside the pools was skipped.
    pub(super) fn has_skipped_shared(&self) -> bool {
        self.skipped().iter().any(|it| it.places.pool().is_none())
    }

    pub(super) fn skipped(&self) -> &[RegionLine] {
        self.skipped.as_deref().unwrap_or_default()
    }

    /// The range of the skipped region that holds a place, if there is one.
    pub(super) fn gap(&self, space: Space, place: Place) -> Option<Places> {
        let lines = self.skipped().iter().filter(|line| line.space == space);
        lines
            .map(|line| line.places)
            .find(|places| places.contains(place))
    }

    /// As [`Self::ask`], but the response is `None` if the region is skipped or dropped.
    async fn ask_or_skip(
        &mut self,
        space: Space,
        place: Place,
        body: impl Fn(Places) -> RequestBody,
    ) -> Result<(Option<Answer>, Places), FsckError> {
        if let Some(places) = self.gap(space, place).or(self.dropped(place)) {
            return Ok((None, places));
        }
        let asked = self.ask(space, place, body).await;
        if let Some(places) = self.dropped(place) {
            return Ok((None, places));
        }
        match (asked, self.line(space, place), &mut self.skipped) {
            (Err(FsckError::NoAnswer { .. } | FsckError::NoMaster), Some(at), Some(skipped)) => {
                let places = self.lines[at].places;
                skipped.push(self.lines[at].clone());
                if place.pool().is_some() {
                    self.skip_lost_pools().await?;
                }
                Ok((None, places))
            }
            (asked, ..) => asked.map(|(answer, places)| (Some(answer), places)),
        }
    }

    /// Sends a request to the leader of the region that holds a place. The request may depend on the region's places.
    async fn ask(
        &mut self,
        space: Space,
        place: Place,
        body: impl Fn(Places) -> RequestBody,
    ) -> Result<(Answer, Places), FsckError> {
        let patience = match self.skipped.as_deref() {
            None => CALL_DEADLINE,
            Some([]) => PATIENCE,
            Some(_) => PATIENCE_LATER,
        };
        let (start, mut tries) = (self.access.runtime().now().mono, 0);
        loop {
            if place.pool().is_some()
                && (tries > 1 || self.line(space, place).is_none())
                && let Ok(list) = crate::volume::policy::pools(&self.access).await
            {
                self.pool_list = list;
            }
            let waited = self.access.runtime().now().mono.since(start);
            if waited >= patience
                || self.dropped(place).is_some()
                || waited >= PATIENCE_SOLE && self.is_sole_outage(space, place).await
            {
                return Err(FsckError::NoAnswer { space, place });
            }
            let Some(at) = self.line(space, place) else {
                self.fetch_map().await?;
                if self.line(space, place).is_none() {
                    self.pause(PAUSE).await;
                }
                continue;
            };
            let line = &self.lines[at];
            let target = line.leader.or_else(|| {
                let replicas = &line.replicas;
                (!replicas.is_empty()).then(|| replicas[tries % replicas.len()].node)
            });
            tries += 1;
            let Some(target) = target else {
                self.fetch_map().await?;
                continue;
            };
            let header = Header::of_cluster(line.group, line.epoch);
            let (places, body) = (line.places, body(line.places));
            let body = match self.snapshot {
                Some(id) => RequestBody::AtSnapshot(id, body.into()),
                None => body,
            };
            let request = Request { header, body };
            let asked = self.access.request_once(target, request, PAGE_DEADLINE);
            match asked.await {
                // No retry gets a probe past a fence.
                Some((Reply::Answer(Answer::Refused(refusal)), _))
                    if refusal != Refusal::Fenced =>
                {
                    self.heed(at, refusal).await?;
                }
                Some((Reply::Answer(answer), _)) => return Ok((answer, places)),
                _ => {
                    self.lines[at].leader = None;
                    self.pause(PAUSE).await;
                }
            }
        }
    }

    async fn heed(&mut self, at: usize, refusal: Refusal) -> Result<(), FsckError> {
        match refusal {
            Refusal::NotLeader {
                leader: Some((node, _)),
            } if self.lines[at].leader != Some(node) => self.lines[at].leader = Some(node),
            Refusal::Epoch { epoch, places } if epoch > self.lines[at].epoch => {
                (self.lines[at].epoch, self.lines[at].places) = (epoch, places);
            }
            Refusal::NotLeader { .. } => {
                self.lines[at].leader = None;
                self.pause(PAUSE).await;
            }
            _ => {
                self.pause(PAUSE).await;
                self.fetch_map().await?;
            }
        }
        Ok(())
    }

    /// Adds all metadata to an audit, and returns the number of inodes. `progress` gets the records read so far.
    pub(super) async fn read_metadata(
        &mut self,
        into: &mut audit::SpilledAudit,
        progress: &(dyn Fn(usize) + Sync),
    ) -> Result<usize, AuditError> {
        let (mut records, mut inodes) = (0_usize, 0);
        for kind in audit::AUDITED_KINDS {
            let mut take = |record: &Record| {
                if records.is_multiple_of(PAGE as usize) {
                    progress(records);
                }
                records += 1;
                inodes += usize::from(*kind == Kind::Inode);
                into.take(&record.0, &record.1)
            };
            self.scan(*kind, &mut take).await?;
        }
        Ok(inodes)
    }

    /// All records of a kind, page by page.
    pub(super) async fn scan(
        &mut self,
        kind: Kind,
        take: &mut Take<'_, Record>,
    ) -> Result<(), AuditError> {
        let (from, to) = key::kind_in(kind, Places::ALL);
        self.range(kind, from, to, take).await
    }

    /// All records of a kind with `from <= key < to`.
    async fn range(
        &mut self,
        kind: Kind,
        mut from: Vec<u8>,
        to: Vec<u8>,
        take: &mut Take<'_, Record>,
    ) -> Result<(), AuditError> {
        let keys_only = audit::KEY_ONLY_KINDS.contains(&kind);
        while from < to {
            let Some(place) = place_of(&from) else {
                return Ok(());
            };
            if place.0 >= PLACES {
                return Ok(());
            }
            let query = |places: Places| {
                let (_, end) = key::kind_in(kind, places);
                RequestBody::MetaQuery(MetaQuery::Audit {
                    from: from.clone(),
                    to: end.min(to.clone()),
                    limit: PAGE,
                    keys_only,
                })
            };
            let (answer, places) = self.ask_or_skip(Space::Meta, place, query).await?;
            let answer = answer.unwrap_or(Answer::Meta(Ok(MetaReply::Records(Vec::new()))));
            let Answer::Meta(Ok(MetaReply::Records(records))) = answer else {
                return Err(FsckError::Unexpected(format!("{answer:?}")).into());
            };
            match records.last() {
                Some((last, _)) => {
                    from = last.clone();
                    from.push(0);
                }
                None => {
                    let next = Places {
                        start: places.end,
                        end: PLACES,
                    };
                    (from, _) = key::kind_in(kind, next);
                }
            }
            records.iter().try_for_each(&mut *take)?;
        }
        Ok(())
    }

    /// All records under an inode's number, except directory entries.
    pub(super) async fn records_of(&mut self, ino: Ino) -> Result<Vec<Record>, AuditError> {
        let mut found = Vec::new();
        let mut take = |record: &Record| {
            if key::number(&record.0, 0) == Some(ino.0) {
                found.push(record.clone());
            }
            Ok(())
        };
        for kind in [
            Kind::Inode,
            Kind::Xattr,
            Kind::Inline,
            Kind::Run,
            Kind::Base,
            Kind::Blocks,
            Kind::Locks,
            Kind::Orphan,
            Kind::Garbage,
        ] {
            let (from, to) = key::prefix(&key::of_inode(kind, ino));
            self.range(kind, from, to, &mut take).await?;
        }
        // A directory has one fragment in each region that holds some of its bucket.
        let (from, to) = key::kind_in(Kind::Fragment, ino.bucket().places());
        self.range(Kind::Fragment, from, to, &mut take).await?;
        Ok(found)
    }

    /// The names of all chunks.
    pub(super) async fn chunks(
        &mut self,
        take: &mut Take<'_, ChunkName>,
    ) -> Result<(), AuditError> {
        let (mut place, mut after) = (Place(0), None);
        while let Some(next) = self.next_data_place(place) {
            let query = |_| {
                RequestBody::DataQuery(DataQuery::List {
                    after,
                    limit: NAMES,
                })
            };
            let (answer, places) = self.ask_or_skip(Space::Data, next, query).await?;
            let answer = answer.unwrap_or(Answer::Data(Ok(DataReply::Chunks(Vec::new()))));
            let Answer::Data(Ok(DataReply::Chunks(names))) = answer else {
                return Err(FsckError::Unexpected(format!("{answer:?}")).into());
            };
            match names.last() {
                Some(last) => {
                    place = last.place();
                    after = Some((place, *last));
                }
                None => (place, after) = (Place(places.end), None),
            }
            names.iter().try_for_each(&mut *take)?;
        }
        Ok(())
    }

    /// The next page of sealed blocks, which may be empty; `None` at the end. It advances the cursor.
    pub(super) async fn layouts(
        &mut self,
        cursor: &mut (Place, Option<ChunkName>),
    ) -> Result<Option<Vec<(ChunkName, Layout)>>, FsckError> {
        let (Some(place), after) = (self.next_data_place(cursor.0), cursor.1) else {
            return Ok(None);
        };
        let query = |_| {
            RequestBody::DataQuery(DataQuery::Erasure(ErasureQuery::Blocks {
                after,
                limit: BLOCKS,
            }))
        };
        let (response, places) = self.ask_or_skip(Space::Data, place, query).await?;
        let blocks = match response {
            None => Vec::new(),
            Some(Answer::Data(Ok(DataReply::Erasure(ErasureReply::Blocks(blocks))))) => blocks,
            Some(other) => return Err(FsckError::Unexpected(format!("{other:?}"))),
        };
        let last = blocks.last().map(|(chunk, _)| *chunk);
        *cursor = (last.map_or(Place(places.end), |it| it.place()), last);
        let sealed = blocks
            .into_iter()
            .filter_map(|(chunk, it)| Some((chunk, it.layout?)));
        Ok(Some(sealed.collect()))
    }

    /// Verifies the pages that are kept for snapshots, and returns the damaged chunks. `progress` gets the count so far.
    pub(super) async fn verify_old_pages(
        &mut self,
        progress: impl Fn(usize),
    ) -> Result<Vec<ChunkName>, FsckError> {
        let (mut damaged, mut done) = (Vec::new(), 0);
        let (mut place, mut after) = (Place(0), None);
        while let Some(next) = self.next_data_place(place) {
            let query = |_| RequestBody::DataQuery(DataQuery::VerifyOld { after });
            let (response, places) = self.ask_or_skip(Space::Data, next, query).await?;
            let states = match response {
                None => Vec::new(),
                Some(Answer::Data(Ok(DataReply::VerifiedOld(states)))) => states,
                Some(other) => return Err(FsckError::Unexpected(format!("{other:?}"))),
            };
            after = states.last().map(|(old, _)| *old);
            place = after.map_or(Place(places.end), |old| old.chunk.place());
            for (old, state) in states {
                damaged.extend((state != ChunkState::Whole).then_some(old.chunk));
                done += 1;
                progress(done);
            }
        }
        Ok(damaged)
    }

    /// Checks that the first `len` bytes of a chunk exist at a snapshot, for the file that has it as `chunk`. `None` in a
    /// skipped region. `Ok(true)` means that the rest of the chunk exists too.
    pub(super) async fn probe_origin(
        &mut self,
        chunk: ChunkName,
        origin: Origin,
        len: u32,
    ) -> Result<Option<Result<bool, FsError>>, FsckError> {
        let borrower = Borrower {
            ino: chunk.ino,
            at: None,
        };
        let source = origin.chunk(chunk.number);
        let read = |len| origin.read(borrower, chunk.number, 0, len);
        // An empty read of any other chunk fails if a part of it is lost, which may lie beyond `len`.
        if !lost::is_placeholder(&source) {
            let found = self.probe(source.place(), read(0)).await?;
            if len == 0 || found != Some(Err(FsError::Io)) {
                return Ok(found.map(|it| it.map(|()| true)));
            }
        }
        let found = self.probe(source.place(), read(len)).await?;
        Ok(found.map(|it| it.map(|()| false)))
    }

    /// Whether the first `len` bytes of a borrowed chunk come from a sealed block, and not only from old pages.
    pub(super) async fn borrows_block(
        &mut self,
        chunk: ChunkName,
        origin: Origin,
        len: u32,
    ) -> Result<bool, FsckError> {
        let borrower = Borrower {
            ino: chunk.ino,
            at: None,
        };
        let body = |_| RequestBody::from(origin.read(borrower, chunk.number, 0, len));
        let place = origin.chunk(chunk.number).place();
        let (answer, _) = self.ask_or_skip(Space::Data, place, body).await?;
        Ok(matches!(
            answer,
            Some(Answer::Data(Ok(DataReply::Sealed(_))))
        ))
    }

    /// Checks that the first `len` bytes of a chunk are not lost. `None` in a skipped region.
    pub(super) async fn probe_live(
        &mut self,
        chunk: ChunkName,
        len: u32,
    ) -> Result<Option<Result<(), FsError>>, FsckError> {
        let query = DataQuery::Read {
            chunk,
            fence: Fence(0),
            offset: 0,
            len,
            absent_is_hole: false,
            led: None,
        };
        self.probe(chunk.place(), query).await
    }

    async fn probe(
        &mut self,
        place: Place,
        query: DataQuery,
    ) -> Result<Option<Result<(), FsError>>, FsckError> {
        let body = |_| RequestBody::from(query.clone());
        match self.ask_or_skip(Space::Data, place, body).await?.0 {
            None => Ok(self.dropped(place).map(|_| Err(FsError::Stale))),
            Some(Answer::Data(result)) => Ok(Some(result.map(drop))),
            // A chunk with lost ranges ignores its fence here, so this one is absent altogether.
            Some(Answer::Refused(Refusal::Fenced)) => Ok(Some(Err(FsError::Io))),
            Some(other) => Err(FsckError::Unexpected(format!("{other:?}"))),
        }
    }

    /// The states of the first chunks, which are sorted by place: as many as one response covers, and at least one.
    /// `None` for a chunk in a skipped region.
    pub(super) async fn verify(
        &mut self,
        chunks: &[ChunkName],
    ) -> Result<Vec<Option<ChunkState>>, FsckError> {
        let Some(first) = chunks.first() else {
            return Ok(Vec::new());
        };
        let query = |places: Places| {
            let here = |chunk: &&ChunkName| places.contains(chunk.place());
            let chunks = chunks.iter().take(64).take_while(here);
            RequestBody::DataQuery(DataQuery::Verify {
                chunks: chunks.copied().collect(),
            })
        };
        let (answer, _) = self.ask_or_skip(Space::Data, first.place(), query).await?;
        let Some(answer) = answer else {
            return Ok(vec![
                self.dropped(first.place()).map(|_| ChunkState::Absent),
            ]);
        };
        match answer {
            Answer::Data(Ok(DataReply::Verified(states))) if !states.is_empty() => {
                Ok(states.into_iter().map(Some).collect())
            }
            other => Err(FsckError::Unexpected(format!("{other:?}"))),
        }
    }
}

fn place_of(key: &[u8]) -> Option<Place> {
    let bytes = key.get(1..5)?.try_into().ok()?;
    Some(Place(u32::from_be_bytes(bytes)))
}
