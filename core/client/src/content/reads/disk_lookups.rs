//! Decides which reads may use the disk cache, and tracks the requests to it.

use alloc::collections::VecDeque;
use core::time::Duration;

use bytes::Bytes;
use polyfs_collections::SortedMap;
use polyfs_schema::ids::ClusterId;
use polyfs_schema::place::Ino;
use polyfs_schema::request::{LeaseKind, RequestBody};
use polyfs_schema::time::Instant;

use crate::content::state::file::FileState;
use crate::disk_cache::{CacheRange, CacheRequest, FileVersion, LookupId};
use crate::env::Env;
use crate::port::CallId;
use crate::requests::pending::Owner;
use crate::timers::Wake;

/// A slower lookup counts as a miss.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(1);

/// The recipient of a lookup's data.
#[derive(Clone, Copy, Debug)]
pub(in crate::content) enum Reader {
    Call {
        id: u64,
        part: usize,
        ino: Ino,
        call: CallId,
    },
    Prefetch(u64),
}

impl Reader {
    pub(in crate::content) const fn owner(self) -> Owner {
        match self {
            Self::Call {
                id,
                part,
                ino,
                call,
            } => Owner::Read {
                id,
                part,
                ino,
                call,
            },
            Self::Prefetch(id) => Owner::Prefetch(id),
        }
    }
}

#[derive(Debug)]
pub(in crate::content) struct Lookup {
    pub(super) reader: Reader,
    /// The request to send after a miss.
    pub(super) fallback: RequestBody,
    deadline: Instant,
}

/// The client's side of the disk cache.
#[derive(Debug, Default)]
pub(crate) struct DiskLookups {
    /// `None` if the mount has no disk cache.
    cluster: Option<ClusterId>,
    pending: SortedMap<LookupId, Lookup>,
    /// The last lookup that timed out. The cache is bypassed until it returns.
    overdue: Option<LookupId>,
    requests: VecDeque<CacheRequest>,
    last_id: u64,
}

impl DiskLookups {
    pub(crate) const fn enable(&mut self, cluster: ClusterId) {
        self.cluster = Some(cluster);
    }

    pub(crate) fn poll_request(&mut self) -> Option<CacheRequest> {
        self.requests.pop_front()
    }

    pub(in crate::content) fn is_idle(&self) -> bool {
        self.pending.is_empty()
    }

    /// The version under which the file may be cached now.
    pub(in crate::content) fn version(&self, env: &Env, file: &FileState) -> Option<FileVersion> {
        let cluster = self.cluster.filter(|_| self.overdue.is_none())?;
        settled_version(env, file, cluster)
    }

    pub(in crate::content) fn start(
        &mut self,
        env: &mut Env,
        range: CacheRange,
        reader: Reader,
        fallback: RequestBody,
    ) {
        self.last_id += 1;
        // The call must have time left for the network.
        let timeout = LOOKUP_TIMEOUT.min(env.deadlines.timeout() / 4);
        let (id, deadline) = (LookupId(self.last_id), env.now.mono + timeout);
        env.timers.set(deadline, Wake::DiskCache(id));
        self.pending.insert(
            id,
            Lookup {
                reader,
                fallback,
                deadline,
            },
        );
        self.requests.push_back(CacheRequest::Lookup(id, range));
    }

    /// Ends a lookup that has returned. `None` if it had timed out.
    pub(in crate::content) fn finish(&mut self, env: &mut Env, id: LookupId) -> Option<Lookup> {
        self.overdue.take_if(|overdue| *overdue == id);
        let lookup = self.pending.remove(&id)?;
        env.timers.unset(lookup.deadline, Wake::DiskCache(id));
        Some(lookup)
    }

    pub(in crate::content) fn time_out(&mut self, id: LookupId) -> Option<Lookup> {
        let lookup = self.pending.remove(&id)?;
        self.overdue = Some(id);
        Some(lookup)
    }

    /// Stores data that was read under one uninterrupted lease.
    pub(super) fn store(&mut self, range: Option<CacheRange>, data: &Bytes) {
        self.requests
            .extend(range.map(|range| CacheRequest::Store(range, data.clone())));
    }
}

/// Names the content of a leased file, unless this mount is changing it. Equal versions have equal bytes.
pub(super) fn settled_version(
    env: &Env,
    file: &FileState,
    cluster: ClusterId,
) -> Option<FileVersion> {
    // The chunks may be ahead of the inode. A synced overwrite stays dirty until its mtime is committed.
    let is_changing =
        file.is_dirty() || file.job.is_some() || file.lease.failed || file.lease.stranded.is_some();
    // Short-lived versions would only evict useful entries.
    let has_active_writer = file.writers > 0 && file.back.writes > 0;
    if is_changing || has_active_writer {
        return None;
    }
    let attr = file.content.attr.as_ref()?;
    file.allows(LeaseKind::Shared, env.now.mono)
        .then(|| FileVersion::new(cluster, env.era.snapshot_era(), attr, file.content.number))
}
