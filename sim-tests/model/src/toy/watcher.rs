//! A consumer of the change feed that crashes and resumes, and the checks of the feed's invariants.
//!
//! It keeps a copy of the tree by rereading only the reported paths. It reads region state directly, so that no recall or
//! fence of its own hides a missing record.

use std::time::Duration;

use bytes::Bytes;
use polyfs_change_feed::{Batch, Consumer, Cursor, EventKind, Rescan};
use polyfs_collections::{SortedMap, SortedSet};
use polyfs_region::mem::MemKv;
use polyfs_region::offline;
use polyfs_schema::attr::FileKind;
use polyfs_schema::command::CommandBody;
use polyfs_schema::feed::{FeedOp, FeedQuery, FeedReply, LoggedChange};
use polyfs_schema::ids::{ClusterId, Fence, Renewal, SessionId, VolumeId};
use polyfs_schema::kv::{KvError, KvRead as _};
use polyfs_schema::limits::CHUNK_BYTES;
use polyfs_schema::place::{Cookie, Ino, Place};
use polyfs_schema::records::key;
use polyfs_schema::request::{
    Answer, Aside, ChunkName, DataOp, Header, MetaOp, MetaQuery, MetaReply, Request, RequestBody,
    Space,
};
use polyfs_schema::time::Timestamp;
use rand::RngExt as _;

use super::consensus::Replica;
use super::events::{Event, Origin};
use super::world::World;
use crate::history::ClientId;
use crate::marks::{Marks, Table};

/// The marks that only watched volumes can meet.
pub const FEED_MARKS: &Table = &[(
    "feed",
    &[
        "path reported",
        "consumer resumed",
        "split followed",
        "grant waited for a mark",
        "mark abandoned after a failover",
        "write under a mark",
    ],
)];

const IN_MEMORY: &str = "memory does not fail";

/// The attributes and content of an inode.
type Version = (String, Vec<(u64, Option<Bytes>)>);

pub(super) struct Watcher {
    consumer: Consumer,
    saved: Option<Cursor>,
    sent: SortedMap<u64, FeedQuery>,
    next_id: u64,
    /// By path; each component is followed by a slash.
    copy: SortedMap<Vec<u8>, Version>,
    /// The paths whose read would still be waiting for a live mount's write-back.
    waiting: SortedSet<Vec<u8>>,
    unsaved: SortedSet<(Ino, ClientId)>,
    records: SortedMap<(Timestamp, Place), LoggedChange>,
    findings: Vec<String>,
    marks: Marks,
}

fn consumer(cursor: Option<Cursor>) -> Consumer {
    Consumer::new(ClusterId(1), VolumeId::DEFAULT, cursor)
}

impl Watcher {
    /// Sends the consumer's requests, apart from those in flight.
    fn send(&mut self, world: &mut World, in_flight: &[FeedQuery]) {
        for query in self
            .consumer
            .requests()
            .into_iter()
            .filter(|it| !in_flight.contains(it))
        {
            let line = world
                .lines
                .iter()
                .find(|it| it.space == Space::Meta && it.places.contains(query.place));
            let line = line.expect("regions tile the space");
            let Some(node) = world.groups[&line.group].leader else {
                continue;
            };
            let header = Header {
                group: line.group,
                epoch: line.epoch,
                session: SessionId::CLUSTER,
                renewal: Renewal(0),
                slot: None,
                seen: Timestamp::default(),
                aside: Aside::default(),
            };
            self.next_id += 1;
            self.sent.insert(self.next_id, query.clone());
            let request = Request {
                header,
                body: RequestBody::MetaQuery(MetaQuery::Feed(query)),
            };
            let delay = world.delay();
            world.schedule.after(
                delay,
                Event::Request {
                    node,
                    origin: Origin::Watcher(self.next_id),
                    request,
                    payload: Bytes::new(),
                },
            );
        }
    }

    fn on_reply(&mut self, world: &mut World, id: u64, reply: FeedReply) {
        let Some(query) = self.sent.remove(&id) else {
            return;
        };
        if let FeedReply::Changes { changes, .. } = &reply {
            for (time, change) in changes {
                self.records.insert((*time, query.place), change.clone());
                if matches!(change, LoggedChange::Split(_)) {
                    self.marks.note("split followed");
                }
            }
        }
        let in_flight = self.consumer.requests();
        let Some(batch) = self.consumer.on_reply(&query, reply) else {
            return self.send(world, &in_flight);
        };
        self.sent.clear();
        if world.faults_left && self.saved.is_some() && world.random.random_ratio(1, 12) {
            self.marks.note("consumer resumed");
            self.consumer = consumer(self.saved.clone());
        } else {
            self.act(world, &batch);
            self.saved = Some(batch.cursor);
        }
    }

    fn act(&mut self, world: &mut World, batch: &Batch) {
        for (id, mount) in &mut world.clients {
            mount.client.track_unsaved();
            while let Some((ino, is_unsaved)) = mount.client.poll_unsaved() {
                match is_unsaved {
                    true => self.unsaved.insert((ino, *id)),
                    false => self.unsaved.remove(&(ino, *id)),
                };
            }
        }
        self.unsaved
            .retain(|(_, mount)| !world.dead.contains(mount));
        if batch.rescan.is_some_and(|it| it != Rescan::NoCursor) {
            self.findings
                .push("a gap was reported although nothing expired".into());
        }
        let mut subtrees: Vec<Vec<u8>> = batch.rescan.iter().map(|_| Vec::new()).collect();
        let mut paths = std::mem::take(&mut self.waiting);
        for event in &batch.events {
            self.marks.note("path reported");
            let mut path = event.path.clone();
            path.extend((!event.path.is_empty()).then_some(b'/'));
            match event.kind {
                EventKind::Created | EventKind::Removed => subtrees.push(path),
                EventKind::Modified | EventKind::Attributes => _ = paths.insert(path),
            }
        }
        if paths.is_empty() && subtrees.is_empty() {
            return;
        }
        let is_named =
            |path: &Vec<u8>| paths.contains(path) || subtrees.iter().any(|it| path.starts_with(it));
        self.copy.retain(|path, _| !is_named(path));
        for (path, ino) in tree(world).into_iter().filter(|(path, _)| is_named(path)) {
            let version = version(world, ino).expect(IN_MEMORY);
            // A real read would also wait for the transaction that creates the inode.
            if version.is_none() || self.unsaved.iter().any(|(file, _)| *file == ino) {
                self.waiting.insert(path.clone());
            }
            self.copy.extend(version.map(|it| (path, it)));
        }
    }

    /// A write that can change a file's visible bytes needs a mark.
    fn check_write(&mut self, world: &World, request: &Request) {
        let RequestBody::DataOp(
            DataOp::Write { chunk, fence, .. }
            | DataOp::Scatter { chunk, fence, .. }
            | DataOp::ScatterChunks { chunk, fence, .. }
            | DataOp::Append {
                chunk,
                tail: polyfs_schema::open_tail::TailId { fence, .. },
                ..
            },
        ) = &request.body
        else {
            return;
        };
        self.check_mark(world, request, chunk, *fence);
        if let RequestBody::DataOp(DataOp::ScatterChunks { others, .. }) = &request.body {
            for (other, _) in others {
                self.check_mark(world, request, other, *fence);
            }
        }
    }

    fn check_mark(&mut self, world: &World, request: &Request, chunk: &ChunkName, fence: Fence) {
        let state = state_at(world, Space::Meta, chunk.ino.place());
        let runs =
            offline::chunk_runs(state, chunk.ino, chunk.number, chunk.number + 1).expect(IN_MEMORY);
        let is_current = offline::inode(state, chunk.ino)
            .expect(IN_MEMORY)
            .is_some_and(|it| it.attr.fence == fence);
        if is_current
            && runs
                .iter()
                .any(|it| it.written && it.version == chunk.version)
        {
            match state
                .pairs()
                .contains_key(&key::writing(chunk.ino, request.header.session))
            {
                true => self.marks.note("write under a mark"),
                false => self.findings.push(format!(
                    "{chunk:?} is overwritten without a mark at {:?}",
                    world.now().mono
                )),
            }
        }
    }

    /// The records of each name must add and remove it in turn, across splits.
    fn misordered(&self) -> Vec<String> {
        let (mut children, mut findings) = (SortedMap::new(), Vec::new());
        for change in self.records.values() {
            let (link, before, after) = match change {
                LoggedChange::Linked(link) => (link, None, Some(link.child)),
                LoggedChange::Unlinked(link) | LoggedChange::Displaced(link) => {
                    (link, Some(link.child), None)
                }
                _ => continue,
            };
            if children
                .insert((link.dir, &link.name), after)
                .is_some_and(|it| it != before)
            {
                findings.push(format!(
                    "a record is missing, repeated or out of order before {change:?}"
                ));
            }
        }
        findings
    }
}

/// The most advanced replica of each region.
fn replicas(world: &World, space: Space) -> impl Iterator<Item = &Replica> {
    let newest = world
        .groups
        .values()
        .filter_map(|group| group.replicas.values().max_by_key(|it| it.applied));
    newest.filter(move |it| it.descriptor().space == space)
}

fn state_at(world: &World, space: Space, place: Place) -> &MemKv {
    &replicas(world, space)
        .find(|it| it.descriptor().places.contains(place))
        .expect("regions tile the space")
        .state
}

fn tree(world: &World) -> SortedMap<Vec<u8>, Ino> {
    let regions: Vec<_> = replicas(world, Space::Meta)
        .map(|it| (&it.state, it.descriptor().places))
        .collect();
    let (mut tree, mut pending) = (
        SortedMap::new(),
        vec![(Vec::new(), world.root(), Vec::new())],
    );
    while let Some((path, ino, mut ancestors)) = pending.pop() {
        ancestors.push(ino);
        // Directories are in the first cell of their bucket.
        for (state, places) in regions.iter().filter(|_| !ino.place().cuts_bucket()) {
            let entries = offline::entries(*state, *places, ino, Cookie::START).expect(IN_MEMORY);
            for (_, name, child) in entries
                .into_iter()
                .filter(|(.., child)| !ancestors.contains(child))
            {
                pending.push((
                    [&path[..], &name[..], b"/"].concat(),
                    child,
                    ancestors.clone(),
                ));
            }
        }
        tree.insert(path, ino);
    }
    tree
}

fn version(world: &World, ino: Ino) -> Result<Option<Version>, KvError> {
    let state = state_at(world, Space::Meta, ino.place());
    let Some(offline::InodeRecord {
        attr,
        inline,
        xattrs,
        ..
    }) = offline::inode(state, ino)?
    else {
        return Ok(None);
    };
    let mut content = vec![(0, Some(Bytes::from(inline)))];
    let end = attr.size.div_ceil(CHUNK_BYTES);
    for run in offline::chunk_runs(state, ino, 0, u64::MAX)?
        .iter()
        .filter(|it| it.written)
    {
        for number in run.first..end.min(run.first + run.count) {
            let chunk = ChunkName {
                ino,
                version: run.version,
                number,
            };
            let len = u32::try_from(CHUNK_BYTES.min(attr.size - number * CHUNK_BYTES))
                .expect("within a chunk");
            content.push((
                number,
                state_at(world, Space::Data, chunk.place()).read_chunk(&chunk, 0, len)?,
            ));
        }
    }
    let of_file = (attr.kind != FileKind::Directory).then_some((attr.size, attr.mtime));
    Ok(Some((
        format!(
            "{:?}",
            (ino, attr.mode, attr.uid, attr.gid, of_file, xattrs)
        ),
        content,
    )))
}

/// Shows an event to the watcher, if there is one.
pub(super) fn observe(world: &mut World, event: &Event) {
    let Some(mut watcher) = world.watcher.take() else {
        return;
    };
    match event {
        Event::WatcherTick => {
            watcher.send(world, &[]);
            let pause = if world.faults_left {
                world.random.random_range(50..400)
            } else {
                4000
            };
            world
                .schedule
                .after(Duration::from_millis(pause), Event::WatcherTick);
        }
        Event::Answer {
            origin: Origin::Watcher(id),
            answer: Answer::Meta(Ok(MetaReply::Feed(reply))),
            ..
        } => {
            watcher.on_reply(world, *id, reply.clone());
        }
        // A late duplicate has no effect, and needs no mark.
        Event::Request { request, .. }
            if watcher.saved.is_some() && world.faults_left && world.config.late_per_mille == 0 =>
        {
            watcher.check_write(world, request);
        }
        Event::Proposed { proposal, .. } => match proposal.command.body {
            CommandBody::Meta(MetaOp::Feed(FeedOp::Mark(_))) => {
                watcher.marks.note("grant waited for a mark")
            }
            CommandBody::Meta(MetaOp::Feed(FeedOp::Abandon(_))) => {
                watcher.marks.note("mark abandoned after a failover")
            }
            _ => {}
        },
        _ => {}
    }
    world.watcher = Some(watcher);
}

/// Starts a consumer after `delay`. Call it before the run.
pub fn start_watcher(world: &mut World, delay: Duration) {
    world.schedule.after(delay, Event::WatcherTick);
    world.watcher = Some(Box::new(Watcher {
        consumer: consumer(None),
        saved: None,
        sent: SortedMap::new(),
        next_id: 0,
        copy: SortedMap::new(),
        waiting: SortedSet::new(),
        unsaved: SortedSet::new(),
        records: SortedMap::new(),
        findings: Vec::new(),
        marks: Marks::of(FEED_MARKS),
    }));
}

/// The violations of the feed's invariants in a settled world. Adds what the run exercised to `marks`.
///
/// # Panics
/// Without [`start_watcher`].
pub fn audit_feed(world: &World, marks: &mut Marks) -> Vec<String> {
    let watcher = world.watcher.as_ref().expect("a watcher was started");
    marks.add(&watcher.marks);
    let mut findings = [watcher.findings.clone(), watcher.misordered()].concat();
    let tree = tree(world);
    for path in tree
        .keys()
        .chain(watcher.copy.keys())
        .collect::<SortedSet<_>>()
    {
        let actual = tree
            .get(path)
            .and_then(|ino| version(world, *ino).expect(IN_MEMORY));
        let copied = watcher.copy.get(path);
        if actual.as_ref() != copied {
            let [actual, copied] =
                [actual.as_ref(), copied].map(|it| it.map(|(attributes, _)| attributes));
            findings.push(format!(
                "the copy differs at /{}: {copied:?}, not {actual:?}",
                path.escape_ascii()
            ));
        }
    }
    findings
}
