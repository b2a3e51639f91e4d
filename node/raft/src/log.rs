//! One group's log storage for openraft, on top of the node's shared log.
//!
//! It translates between entries and log records. A vote is durable before it counts. Entries are readable before they
//! are durable, so that replication does not wait for this disk.

use std::fmt::Debug;
use std::io;
use std::ops::{Bound, Range, RangeBounds};

use bytes::Bytes;
use futures::{Stream, stream};
use openraft::storage::{IOFlushed, RaftLogStorage};
use openraft::{EntryPayload, OptionalSend, RaftLogReader};
use polyfs_net::runtime::{Lane, Runtime};
use polyfs_schema::ids::{GroupId, ReplicaId};
use polyfs_schema::limits::EXTENT_PAYLOAD_BYTES_MIN;
use polyfs_schema::node::{LogIdRecord, VoteRecord};
use polyfs_schema::planted;
use polyfs_schema::stored::Stored;
use polyfs_store::disk::DiskError;
use polyfs_store::extent_ref::ExtentRef;
use polyfs_store::state::StoreError;
use polyfs_store::wal::{Found, GroupState, LogEntry, LogError, PayloadRef, Record, Standing};

use super::log_driver::{NewEntry, SharedLog, StagedEntry, Waiter};
pub use super::types::encode_id;
use super::types::{
    Entry, GroupCommand, LogId, Membership, StoredMembership, TypeConfig, Vote, join_entry, log_id,
    split_entry, term_of,
};

/// The approximate size limit of one AppendEntries request. Several are in flight at once.
const APPEND_BYTES_MAX: usize = 1 << 20;
/// Entries that are read at once for apply.
pub(super) const READ_BYTES_MAX: usize = 8 << 20;

/// The entries of a range, as of one moment.
struct Lookup {
    /// The entries in the index.
    found: Vec<Found>,
    /// The entries after them, which are not in the index yet.
    staged: Vec<StagedEntry>,
    /// For each of `found`, its extent's payload if that is cached.
    bulk: Vec<Option<Bytes>>,
}

/// What a read returns for the entries whose payloads go into extents.
#[derive(Clone, Copy, PartialEq, Eq)]
enum LargeEntries {
    Loaded,
    /// A placeholder for [`GroupLog::load_deferred`].
    Deferred,
}

/// No real command has an empty head.
fn placeholder(log_id: LogId) -> Entry {
    let payload = EntryPayload::Normal(GroupCommand {
        head: Bytes::new(),
        payload: Bytes::new(),
        extent: None,
    });
    Entry { log_id, payload }
}

/// The log of one group on this node.
pub struct GroupLog<R: Runtime> {
    shared: SharedLog<R>,
    group: GroupId,
    committed_unknown: bool,
    leader_unknown: bool,
}

impl<R: Runtime> Clone for GroupLog<R> {
    fn clone(&self) -> Self {
        Self {
            shared: self.shared.clone(),
            group: self.group,
            committed_unknown: self.committed_unknown,
            leader_unknown: self.leader_unknown,
        }
    }
}

impl<R: Runtime> Debug for GroupLog<R> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "log of {}", self.group)
    }
}

fn decode_id(bytes: &[u8]) -> Result<LogId, io::Error> {
    let LogIdRecord(term, index) = Stored::from_stored(bytes).map_err(io::Error::other)?;
    Ok(log_id(term, index))
}

fn payload_bytes(payload: &PayloadRef) -> usize {
    match payload {
        PayloadRef::None => 0,
        PayloadRef::InLog(bytes) => bytes.len(),
        PayloadRef::Extent(extent) => {
            usize::try_from(extent.get().bytes).expect("usize has at least 32 bits")
        }
    }
}

impl<R: Runtime> GroupLog<R> {
    /// The log of `group`.
    #[must_use]
    pub fn new(shared: SharedLog<R>, group: GroupId) -> Self {
        Self {
            shared,
            group,
            committed_unknown: false,
            leader_unknown: false,
        }
    }

    /// Hides the saved commit index, so that nothing is applied until a leader sends it again.
    #[must_use]
    pub fn with_committed_unknown(mut self) -> Self {
        self.committed_unknown = true;
        self
    }

    /// Hides that the saved vote is for an elected leader, until that leader's next message.
    pub(super) fn with_leader_unknown(mut self) -> Self {
        self.leader_unknown = true;
        self
    }

    fn state(&self) -> GroupState {
        self.shared
            .log_state()
            .index
            .group(self.group)
            .unwrap_or_default()
    }

    /// The term of the saved vote; 0 without one.
    pub(super) fn term(&self) -> u64 {
        let decode = |bytes: Bytes| VoteRecord::<Vote>::from_stored(&bytes).map(|it| it.0).ok();
        self.state()
            .vote
            .and_then(decode)
            .map_or(0, |vote| vote.leader_id.term)
    }

    /// Raises the vote to the term of the applied state. It is lower only if the end of the log was lost.
    pub(super) async fn restore_term(
        &mut self,
        id: ReplicaId,
        applied: Option<LogId>,
    ) -> io::Result<()> {
        match applied.map(term_of).filter(|term| *term > self.term()) {
            Some(term) => self.save_vote(&Vote::new(term, id.0)).await,
            None => Ok(()),
        }
    }

    /// The saved commit index.
    fn committed(&self) -> io::Result<Option<LogId>> {
        let committed = self.state().committed;
        committed.map(|bytes| decode_id(&bytes)).transpose()
    }

    /// Reports that a leader contradicts a committed entry.
    fn diverged(&self, index: u64) -> io::Error {
        let reason = format!("a leader tried to overwrite committed entry {index}");
        let health = self.shared.health();
        health.diverged(self.group, None, reason.clone());
        io::Error::other(reason)
    }

    fn purged_id(&self) -> Option<LogId> {
        decode_id(&self.state().purged?.1).ok()
    }

    /// The last entry, durable or not.
    pub(super) fn last_id(&self) -> Option<LogId> {
        self.last_below(u64::MAX)
    }

    /// The last entry with a lower term than `term`, durable or not, or else the last purged one.
    fn last_below(&self, term: u64) -> Option<LogId> {
        let log_state = self.shared.log_state();
        let staged = log_state.staged_entries.get(&self.group);
        // A vote overtakes entries that wait for space, so even a leader may have staged ones of an earlier term.
        let last = staged
            .and_then(|all| all.values().rfind(|it| it.term < term))
            .map(|it| (it.term, it.index))
            .or_else(|| log_state.index.last_before_term(self.group, term));
        drop(log_state);
        last.map(|(term, index)| log_id(term, index))
            .max(self.purged_id())
    }

    /// The entry that a leader's own entries follow; `None` if it is purged, or `term` is over.
    pub(super) fn last_before_term(&self, term: u64) -> Option<LogId> {
        let last = self.last_below(term);
        last.filter(|id| term_of(*id) < term && self.term() == term)
    }

    /// The checksum of an entry's head; `None` unless the log has a readable entry with that id.
    pub(super) async fn head_checksum(&self, id: LogId) -> Option<u32> {
        let Lookup { found, .. } = self
            .look(id.index()..id.index().checked_add(1)?, READ_BYTES_MAX)
            .ok()?;
        let reader = self.shared.reader().clone();
        let loaded = self
            .shared
            .runtime()
            .blocking(Lane::Read, move || reader.load(found));
        let entry = loaded.await.ok()?.pop()?;
        (log_id(entry.term, entry.index) == id).then(|| crc_fast::crc32_iscsi(&entry.head))
    }

    /// Entries of a range that the log has, in order; `bytes_max` ends it early, after at least one.
    pub(super) async fn read(
        &self,
        range: Range<u64>,
        bytes_max: usize,
    ) -> Result<Vec<Entry>, io::Error> {
        self.read_as(range, bytes_max, LargeEntries::Loaded).await
    }

    /// All entries of a range that the log has.
    async fn read_all(
        &self,
        range: impl RangeBounds<u64>,
        large: LargeEntries,
    ) -> Result<Vec<Entry>, io::Error> {
        let mut next = match range.start_bound() {
            Bound::Included(start) => *start,
            Bound::Excluded(start) => start + 1,
            Bound::Unbounded => 0,
        };
        let end = match range.end_bound() {
            Bound::Included(end) => end + 1,
            Bound::Excluded(end) => *end,
            Bound::Unbounded => u64::MAX,
        };
        let mut entries = Vec::new();
        while next < end {
            let mut more = self.read_as(next..end, READ_BYTES_MAX, large).await?;
            let Some(last) = more.last() else { break };
            next = last.log_id.index() + 1;
            entries.append(&mut more);
        }
        Ok(entries)
    }

    /// Replaces a placeholder with its entry, which must still be in the log.
    pub(super) async fn load_deferred(&self, entry: &mut Entry) -> Result<(), io::Error> {
        if matches!(&entry.payload, EntryPayload::Normal(command) if command.head.is_empty()) {
            let id = entry.log_id;
            let loaded = Box::pin(self.read(id.index()..id.index() + 1, READ_BYTES_MAX));
            let loaded = loaded.await?.pop();
            let missing = || io::Error::other(format!("committed entry {id} has left the log"));
            *entry = loaded.filter(|it| it.log_id == id).ok_or_else(missing)?;
        }
        Ok(())
    }

    async fn read_as(
        &self,
        range: Range<u64>,
        bytes_max: usize,
        large: LargeEntries,
    ) -> Result<Vec<Entry>, io::Error> {
        // A purged entry's segment may be reused between the lookup and the load. The lookup is then repeated.
        for _ in 0..3 {
            let Lookup {
                found,
                staged,
                bulk,
            } = self.look(range.clone(), bytes_max)?;
            let located: Vec<_> = found
                .iter()
                .filter_map(|one| match one {
                    Found::Stored(located) => Some(*located),
                    Found::Cached(_) => None,
                })
                .collect();
            let loaded = if located.is_empty() {
                self.shared.reader().load(found)
            } else {
                let reader = self.shared.reader().clone();
                self.shared
                    .runtime()
                    .blocking(Lane::Read, move || reader.load(found))
                    .await
            };
            match loaded {
                Ok(entries) => {
                    let all = self
                        .assemble(entries, staged, bulk, bytes_max, large)
                        .await?;
                    if let Some(all) = all {
                        let is_requested = |entry: &Entry| range.contains(&entry.log_id.index());
                        assert!(
                            all.iter().all(is_requested),
                            "a read returns only entries of its range"
                        );
                        return Ok(all);
                    }
                }
                Err(LogError::Damaged { .. })
                    if located
                        .iter()
                        .any(|one| !self.shared.log_state().index.is_current(one)) => {}
                Err(error) => {
                    self.shared.health().log_failed(self.group, &error);
                    return Err(io::Error::other(error));
                }
            }
        }
        Err(io::Error::other(
            "the log is being purged faster than it can be read",
        ))
    }

    /// Looks a range up under the lock.
    fn look(&self, range: Range<u64>, bytes_max: usize) -> Result<Lookup, io::Error> {
        let log_state = self.shared.log_state();
        let known = log_state
            .index
            .group(self.group)
            .and_then(|state| state.entries);
        let mut found = Vec::new();
        let mut end = range.start;
        if let Some(known) = known {
            let start = range.start.max(known.first);
            end = range.end.min(known.last + 1);
            if start < end {
                let read = log_state.index.read(self.group, start..end, bytes_max);
                found = read.map_err(io::Error::other)?;
            }
            if start < end && (found.len() as u64) < end - start {
                end = u64::MAX;
            }
        }
        let mut staged = Vec::new();
        if end < range.end
            && let Some(waiting) = log_state.staged_entries.get(&self.group)
        {
            let mut bytes = 0;
            for (_, entry) in waiting.range(range) {
                bytes += entry.payload.len() + entry.head.len();
                if bytes > bytes_max && !(staged.is_empty() && found.is_empty()) {
                    break;
                }
                staged.push(entry.clone());
            }
        }
        let bulk = found.iter().map(|one| {
            let (index, term) = match one {
                Found::Cached(entry) => (entry.index, entry.term),
                Found::Stored(located) => (located.index, located.term),
            };
            log_state.bulk(self.group, index, term)
        });
        let bulk = bulk.collect();
        Ok(Lookup {
            found,
            staged,
            bulk,
        })
    }

    /// Joins entries with their payloads. `None` if one was removed meanwhile, and the lookup must be repeated.
    async fn assemble(
        &self,
        stored: Vec<LogEntry>,
        staged: Vec<StagedEntry>,
        bulk: Vec<Option<Bytes>>,
        bytes_max: usize,
        large: LargeEntries,
    ) -> Result<Option<Vec<Entry>>, io::Error> {
        assert_eq!(
            stored.len(),
            bulk.len(),
            "every entry that was found is loaded"
        );
        let mut entries = Vec::with_capacity(stored.len() + staged.len());
        let mut bytes = 0;
        for (one, bulk) in stored.into_iter().zip(bulk) {
            // The log counts a payload in an extent as its pointer.
            bytes += one.head.len() + payload_bytes(&one.payload);
            if bytes > bytes_max && !entries.is_empty() {
                return Ok(Some(entries));
            }
            let id = log_id(one.term, one.index);
            let (payload, extent) = match (one.payload, bulk) {
                (PayloadRef::None, _) => (Bytes::new(), None),
                (PayloadRef::InLog(bytes), _) => (bytes, None),
                (PayloadRef::Extent(_), _) if large == LargeEntries::Deferred => {
                    entries.push(placeholder(id));
                    continue;
                }
                (PayloadRef::Extent(extent), Some(bytes)) => (bytes, Some(extent.get())),
                (PayloadRef::Extent(extent), None) => {
                    let Some(bytes) = self.load_extent(extent.get(), &id).await? else {
                        return Ok(None);
                    };
                    (bytes, Some(extent.get()))
                }
            };
            let mut entry = join_entry(id, one.head, payload).map_err(io::Error::other)?;
            if let EntryPayload::Normal(command) = &mut entry.payload {
                command.extent = extent;
            }
            entries.push(entry);
        }
        for one in staged {
            bytes += one.head.len() + one.payload.len();
            if bytes > bytes_max && !entries.is_empty() {
                return Ok(Some(entries));
            }
            let id = log_id(one.term, one.index);
            let is_large = one.payload.len() >= EXTENT_PAYLOAD_BYTES_MIN;
            entries.push(match is_large && large == LargeEntries::Deferred {
                true => placeholder(id),
                false => join_entry(id, one.head, one.payload).map_err(io::Error::other)?,
            });
        }
        Ok(Some(entries))
    }

    /// The memberships that may be in force: the last one that is known to be committed, and all after it. `applied` is
    /// that of the applied state, whose entry may be purged. Reads no payload.
    ///
    /// # Errors
    /// When the log can't be read.
    pub async fn in_force(&self, applied: &StoredMembership) -> Result<Vec<Membership>, io::Error> {
        let committed = self.committed()?.map_or(0, |id| id.index());
        let mut memberships = vec![applied.membership().clone()];
        let mut next = applied.log_id().map_or(0, |id| id.index() + 1);
        loop {
            let Lookup { found, .. } = self.look(next..u64::MAX, READ_BYTES_MAX)?;
            let reader = self.shared.reader().clone();
            let runtime = self.shared.runtime();
            let loaded = runtime.blocking(Lane::Read, move || reader.load(found));
            let entries = loaded.await.map_err(io::Error::other)?;
            let Some(last) = entries.last() else {
                return Ok(memberships);
            };
            next = last.index + 1;
            for entry in entries {
                let id = log_id(entry.term, entry.index);
                let entry = join_entry(id, entry.head, Bytes::new()).map_err(io::Error::other)?;
                if let EntryPayload::Membership(membership) = entry.payload {
                    if id.index() <= committed {
                        memberships.clear();
                    }
                    memberships.push(membership);
                }
            }
        }
    }

    /// Loads an entry's payload. `None` if the entry has left the log, so its extent may have been reused.
    async fn load_extent(&self, extent: ExtentRef, of: &LogId) -> Result<Option<Bytes>, io::Error> {
        let data = self.shared.data().clone();
        let read = self
            .shared
            .runtime()
            .blocking(Lane::Read, move || data.read(extent, 0..extent.bytes))
            .await;
        let error = match read {
            Ok(bytes) => return Ok(Some(bytes)),
            // An unreadable block costs this replica, but neither the node nor its next start.
            Err(StoreError::Disk(DiskError::Failed(why))) => {
                tracing::warn!(group = %self.group, ?extent, why, "disk read failed");
                StoreError::CorruptExtent(extent)
            }
            Err(error) => error,
        };
        let term = of.committed_leader_id().term;
        let gone = {
            let log_state = self.shared.log_state();
            let known = log_state.index.group(self.group).unwrap_or_default();
            let purged = known.purged.is_some_and(|(index, _)| index >= of.index());
            let standing = log_state.index.standing(self.group, of.index(), term);
            purged || standing == Standing::Unknown
        };
        if gone {
            return Ok(None);
        }
        self.shared.health().store_failed(self.group, &error);
        Err(io::Error::other(error))
    }
}

impl<R: Runtime> RaftLogReader<TypeConfig<R>> for GroupLog<R> {
    async fn try_get_log_entries<B>(&mut self, range: B) -> Result<Vec<Entry>, io::Error>
    where
        B: RangeBounds<u64> + Clone + Debug + OptionalSend,
    {
        self.read_all(range, LargeEntries::Loaded).await
    }

    /// The entries to apply. openraft reads up to 1,024 ahead, which could take a gigabyte for each group that waits for
    /// its disk. So the state machine loads the large ones when their turn comes.
    async fn entries_stream<B>(
        &mut self,
        range: B,
    ) -> impl Stream<Item = Result<Entry, io::Error>> + OptionalSend
    where
        B: RangeBounds<u64> + Clone + Debug + OptionalSend,
    {
        let items = match self.read_all(range, LargeEntries::Deferred).await {
            Ok(entries) => entries.into_iter().map(Ok).collect(),
            Err(error) => vec![Err(error)],
        };
        stream::iter(items)
    }

    async fn limited_get_log_entries(
        &mut self,
        start: u64,
        end: u64,
    ) -> Result<Vec<Entry>, io::Error> {
        let entries = self.read(start..end, APPEND_BYTES_MAX).await?;
        // After an early purge, openraft may ask for entries that are gone. The append stream then ends.
        let is_gap = entries.first().is_some_and(|it| it.log_id.index() != start);
        Ok(if is_gap { Vec::new() } else { entries })
    }

    async fn read_vote(&mut self) -> Result<Option<Vote>, io::Error> {
        let vote = self.state().vote;
        vote.map(|bytes| {
            let VoteRecord::<Vote>(mut vote) =
                Stored::from_stored(&bytes).map_err(io::Error::other)?;
            vote.committed &= !self.leader_unknown;
            Ok(vote)
        })
        .transpose()
    }
}

impl<R: Runtime> RaftLogStorage<TypeConfig<R>> for GroupLog<R> {
    type LogReader = Self;

    async fn get_log_state(
        &mut self,
    ) -> Result<openraft::storage::LogState<TypeConfig<R>>, io::Error> {
        self.shared.forget_early_purge(self.group);
        let state = self.state();
        let purged = state
            .purged
            .map(|(_, bytes)| decode_id(&bytes))
            .transpose()?;
        let last = state
            .entries
            .map(|entries| log_id(entries.last_term, entries.last));
        Ok(openraft::storage::LogState {
            last_purged_log_id: purged,
            last_log_id: last.or(purged),
        })
    }

    async fn get_log_reader(&mut self) -> Self {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote) -> Result<(), io::Error> {
        // openraft starts from the saved vote, and saves only greater ones.
        let (term, saved_term) = (vote.leader_id.term, self.term());
        assert!(term >= saved_term, "a replica's term never decreases");
        assert!(
            vote.committed || term > saved_term,
            "a replica votes once in a term"
        );
        let bytes: Bytes = VoteRecord(*vote).to_stored().into();
        let record = Record::Vote {
            group: self.group,
            bytes,
        };
        if planted!("vote_unsynced") {
            return self.shared.push(record).map_err(io::Error::other);
        }
        // openraft assumes that a durable vote implies that all earlier appends are durable.
        let staged = self.shared.staged_first(self.group).await;
        staged.map_err(io::Error::other)?;
        self.shared
            .push_durably(record)
            .await
            .map_err(io::Error::other)
    }

    async fn save_committed(&mut self, committed: Option<LogId>) -> Result<(), io::Error> {
        if let Some(id) = committed {
            let (index, bytes) = (id.index(), encode_id(id));
            self.shared.note_committed(self.group, index, bytes);
        }
        Ok(())
    }

    async fn read_committed(&mut self) -> Result<Option<LogId>, io::Error> {
        if self.committed_unknown {
            return Ok(None);
        }
        self.committed()
    }

    async fn append<I>(
        &mut self,
        entries: I,
        callback: IOFlushed<TypeConfig<R>>,
    ) -> Result<(), io::Error>
    where
        I: IntoIterator<Item = Entry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let split = |entry: Entry| {
            let (head, payload) = split_entry(&entry);
            let (index, term) = (entry.log_id.index(), term_of(entry.log_id));
            NewEntry {
                index,
                term,
                head,
                payload,
            }
        };
        let entries: Vec<_> = entries.into_iter().map(split).collect();
        if self.committed_unknown
            && let Some(first) = entries.first()
            && Some(first.index) <= self.committed()?.min(self.last_id()).map(|id| id.index())
        {
            return Err(self.diverged(first.index));
        }
        let appended = self
            .shared
            .append(self.group, entries, Waiter::Flushed(callback));
        appended.map_err(io::Error::other)
    }

    async fn truncate_after(&mut self, last: Option<LogId>) -> Result<(), io::Error> {
        let mut from_index = last.map_or(0, |id| id.index() + 1);
        if let Some(committed) = self.committed()?.filter(|id| id.index() >= from_index) {
            if !self.committed_unknown {
                return Err(self.diverged(from_index));
            }
            // Before it installs a snapshot, openraft drops all that it does not know to be committed. Its purge then
            // removes the entries that are kept here. If it appends in their place instead, `append` fails.
            from_index = committed.index() + 1;
        }
        let indexed = {
            let mut log_state = self.shared.log_state();
            log_state.unstage(self.group, from_index);
            let entries = log_state
                .index
                .group(self.group)
                .and_then(|state| state.entries);
            entries.is_some_and(|entries| entries.last >= from_index)
        };
        if !indexed {
            return Ok(());
        }
        let record = Record::Truncate {
            group: self.group,
            from_index,
        };
        self.shared.push(record).map_err(io::Error::other)
    }

    async fn purge(&mut self, upto: LogId) -> Result<(), io::Error> {
        self.shared
            .purge(self.group, upto)
            .map_err(io::Error::other)
    }
}
