//! Runs queries on the freshest reachable replicas, and joins the parts of split directories.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use polyfs_access::Access;
use polyfs_access::erasure::shards::ShardClient;
use polyfs_client::stale::{Sources, commit_bound, has_writes, is_content, may_have_gap};
use polyfs_net::runtime::Runtime;
use polyfs_net::wire::{Call, Reply};
use polyfs_schema::attr::{Attr, FileKind};
use polyfs_schema::error::FsError;
use polyfs_schema::ids::{GroupId, ReplicaId};
use polyfs_schema::place::{Cookie, Ino, NameHash, Place, Places};
use polyfs_schema::request::{DataQuery, MetaQuery, MetaReply, Seen, Space};
use polyfs_schema::shard;
use polyfs_schema::stale::{StaleQuery, StaleReply, StaleRequest};

/// A read may share a slow link with others. A dead connection closes itself sooner.
const DEADLINE: Duration = Duration::from_secs(60);
/// How long a voter may take to report the end of its log, on a fast link.
const POLL_DEADLINE: Duration = Duration::from_secs(2);
/// The pauses in which a replica of a working region may apply the entries in flight.
const CATCH_UP_PAUSES_MS: [u64; 4] = [10, 50, 200, 750];

/// The query may succeed after the next survey.
pub(super) const RETRY: FsError = FsError::Busy;

/// Reads the replicas of one survey.
pub(super) struct Reader<'a, R: Runtime> {
    pub(super) access: &'a Access<R>,
    pub(super) shards: &'a ShardClient<R>,
    pub(super) sources: Arc<Sources>,
}

impl<R: Runtime> Reader<'_, R> {
    /// Also returns the places for which the reply is the freshest. It never falls back to an older replica.
    async fn ask(
        &self,
        space: Space,
        place: Place,
        query: StaleQuery,
    ) -> Result<(StaleReply, Bytes, Places), FsError> {
        let source = self.sources.find(space, place).ok_or(FsError::Io)?;
        let mut error = FsError::Io;
        for node in source.nodes {
            let request = StaleRequest::Query(source.group, source.epoch, query.clone());
            let call = Call::Stale(Box::new(request));
            let Some((Reply::Stale(reply), bytes)) =
                self.access.call(node, call, vec![], DEADLINE).await
            else {
                error = RETRY;
                continue;
            };
            match *reply {
                StaleReply::Moved => error = RETRY,
                StaleReply::Failed(FsError::Io) => {}
                StaleReply::Failed(error) => return Err(error),
                reply => return Ok((reply, bytes, source.places)),
            }
        }
        Err(error)
    }

    async fn ask_meta(
        &self,
        place: Place,
        query: MetaQuery,
    ) -> Result<(MetaReply, Places), FsError> {
        match self
            .ask(Space::Meta, place, StaleQuery::Meta(query))
            .await?
        {
            (StaleReply::Meta(reply), _, places) => Ok((reply, places)),
            _ => Err(FsError::Io),
        }
    }

    /// Responds as one region with all metadata would.
    pub(super) async fn meta(&self, query: &MetaQuery) -> Result<MetaReply, FsError> {
        let place = match query {
            MetaQuery::Lookup {
                dir, salt, name, ..
            } => NameHash::of(*salt, name).place(*dir),
            MetaQuery::GetAttr { ino }
            | MetaQuery::Open { ino, .. }
            | MetaQuery::Map { ino, .. }
            | MetaQuery::ReadLink { ino }
            | MetaQuery::GetXattr { ino, .. }
            | MetaQuery::ListXattr { ino } => ino.place(),
            MetaQuery::Clone(query) => query.place(),
            MetaQuery::ReadDir {
                dir,
                cookie,
                limit,
                plus,
            } => return self.list(*dir, *cookie, *limit, *plus).await,
            MetaQuery::PrefetchFiles { .. } => return Ok(MetaReply::Grants(Vec::new())),
            MetaQuery::TestLock { .. } => return Ok(MetaReply::Lock(None)),
            // This is how a leader declines to prefetch a directory.
            _ => return Err(FsError::WouldBlock),
        };
        match self.ask_meta(place, query.clone()).await? {
            (MetaReply::Inode { attr, grant }, places) if !is_within(&attr, places) => {
                if matches!(query, MetaQuery::Lookup { .. }) {
                    let seen = Seen {
                        ino: attr.ino,
                        kind: attr.kind,
                    };
                    return Ok(MetaReply::Elsewhere { seen });
                }
                let attr = self.gather(attr).await?;
                Ok(MetaReply::Inode { attr, grant })
            }
            (reply, _) => Ok(reply),
        }
    }

    /// Completes the size and the times of a split directory. A missing part must not hide the names in the others.
    async fn gather(&self, attr: Attr) -> Result<Attr, FsError> {
        let (Places { mut start, end }, mut parts) = (attr.ino.bucket().places(), Vec::new());
        while start < end {
            match self
                .ask_meta(Place(start), MetaQuery::Part { dir: attr.ino })
                .await
            {
                Ok((MetaReply::Part(part), places)) => {
                    parts.push(part);
                    start = places.end;
                }
                Err(RETRY) => return Err(RETRY),
                _ => return Ok(attr),
            }
        }
        Ok(attr.over(&parts))
    }

    /// The next entries of the first part that has any.
    async fn list(
        &self,
        dir: Ino,
        mut cookie: Cookie,
        limit: u32,
        plus: bool,
    ) -> Result<MetaReply, FsError> {
        let (mut place, bucket) = (cookie.place(dir), dir.bucket().places());
        loop {
            let query = MetaQuery::ReadDir {
                dir,
                cookie,
                limit,
                plus,
            };
            let (MetaReply::Entries { mut entries, end }, places) =
                self.ask_meta(place, query).await?
            else {
                return Err(FsError::Io);
            };
            // A replica that has missed a split also lists the entries of fresher ones.
            let last = entries.last().map(|it| it.cookie);
            let more = last.filter(|it| !end && it.place(dir).0 < places.end);
            entries.retain(|it| places.contains(it.cookie.place(dir)));
            for entry in &mut entries {
                entry.attr.take_if(|attr| !is_within(attr, places));
            }
            let end = more.is_none() && places.end >= bucket.end;
            if end || !entries.is_empty() {
                return Ok(MetaReply::Entries { entries, end });
            }
            match more {
                Some(last) => cookie = last,
                None => place = Place(places.end),
            }
        }
    }

    /// Where the logs of a group's reachable replicas end.
    async fn log_ends(&self, group: GroupId) -> Vec<(GroupId, ReplicaId, u64)> {
        let deadline = self.access.links().deadline(POLL_DEADLINE);
        let (mut calls, mut all) = (Vec::new(), Vec::new());
        for node in self.sources.holders(group) {
            let call = Call::Stale(Box::new(StaleRequest::LogEnds(vec![group])));
            calls.push(self.access.call(node, call, vec![], deadline));
        }
        for reply in futures::future::join_all(calls).await {
            if let Some((Reply::Stale(reply), _)) = reply
                && let StaleReply::LogEnds(ends) = *reply
            {
                all.extend(ends);
            }
        }
        all
    }

    /// Reads file data. Any other query is the client's probe for a leader, and returns nothing.
    pub(super) async fn data(&self, query: &DataQuery) -> Result<Bytes, FsError> {
        let Some(read) = query.chunk_read() else {
            return Ok(Bytes::new());
        };
        let (ino, snapshot) = match query {
            DataQuery::ReadBorrowed {
                borrower, snapshot, ..
            } => (borrower.ino, Some(*snapshot)),
            _ => (read.chunk.ino, None),
        };
        let (place, expect) = (read.chunk.place(), StaleQuery::Expect(ino, read.chunk));
        let source = self.sources.find(Space::Data, place).ok_or(FsError::Io)?;
        let mut error = FsError::Io;
        // Of equally fresh replicas, only some may be able to prove that they have the file's writes.
        'nodes: for node in source.nodes {
            let one = Reader {
                access: self.access,
                shards: self.shards,
                sources: Arc::new(self.sources.on(node)),
            };
            let (expected, local, found) = futures::future::join3(
                self.ask(Space::Meta, ino.place(), expect.clone()),
                one.ask(Space::Meta, ino.place(), expect.clone()),
                one.ask(Space::Data, place, StaleQuery::Read(read, snapshot)),
            )
            .await;
            if matches!(local, Err(RETRY)) || matches!(found, Err(RETRY)) {
                error = RETRY;
            }
            let (
                (StaleReply::Expected(expected), ..),
                Ok((StaleReply::Read(mut found), mut bytes, _)),
            ) = (expected?, found)
            else {
                continue;
            };
            let local = match &local {
                Ok((StaleReply::Expected(local), ..)) => Some(local),
                _ => None,
            };
            let mut is_proven = has_writes(&expected, &found, local);
            if !is_proven {
                // The voters are asked after the metadata, so their logs have the writes that it describes.
                let ends = self.log_ends(source.group).await;
                let mut pauses = CATCH_UP_PAUSES_MS.into_iter();
                is_proven = loop {
                    let pause = match (commit_bound(&found, &ends), pauses.next()) {
                        (Some(bound), _) if bound <= found.applied.index => break true,
                        (Some(_), Some(pause)) => Duration::from_millis(pause),
                        _ => break false,
                    };
                    self.access.runtime().sleep(pause).await;
                    let again = one.ask(Space::Data, place, StaleQuery::Read(read, snapshot));
                    let (StaleReply::Read(newer), payload, _) = again.await? else {
                        continue 'nodes;
                    };
                    (found, bytes) = (newer, payload);
                };
            }
            if let Some(sealed) = &found.sealed {
                let fetched = self
                    .shards
                    .read(shard::Reader::default(), sealed, &bytes)
                    .await;
                bytes = fetched.map_err(|_| FsError::Io)?.bytes;
            }
            if bytes.len() == read.len as usize
                && is_content(&expected, &found, &read, snapshot.is_some())
                && (is_proven
                    || snapshot.is_none()
                        && !may_have_gap(&expected, (&found, local), &read, &bytes))
            {
                return Ok(bytes);
            }
        }
        Err(error)
    }
}

/// Whether everything that these attributes derive from lies in `places`.
fn is_within(attr: &Attr, places: Places) -> bool {
    match attr.kind {
        FileKind::Directory => places.covers(attr.ino.bucket().places()),
        _ => places.contains(attr.ino.place()),
    }
}
