//! Files whose locks a region has delegated to this mount, so that lock calls need no request (P8).
//!
//! A delegation is requested along with a lock, and lasts until a recall, the last close or the end of the session. A
//! call that races with a grant or a return is not applied by the region; it waits for that to finish and restarts.

use alloc::vec::Vec;

use polyfs_collections::{SortedMap, SortedSet};
use polyfs_schema::handover::OwnerRecord;
use polyfs_schema::limits::LOCK_CALLS_ASKED;
use polyfs_schema::locks::{HeldLock, Locks};
use polyfs_schema::place::Ino;
use polyfs_schema::request::{Answer, MetaOp, MetaReply};
use polyfs_schema::vfs::LockOwner;

use crate::ids::TaskId;

/// A delegation that serves fewer calls saves no more entries than its recall costs.
const USEFUL_CALLS: u32 = 2;
/// After this many such delegations in a row, the locks are returned as contended.
const WASTED_MAX: u32 = 3;

/// A pending request for a delegation.
#[derive(Clone, Copy, Debug)]
struct DelegationRequest {
    number: u64,
    /// It was recalled before the grant arrived.
    revoked: bool,
}

/// Where a file's locks are.
#[derive(Debug, Default)]
enum Stage {
    #[default]
    Remote,
    Local {
        grant: u64,
        locks: Locks<LockOwner>,
    },
    Returning {
        grant: u64,
    },
}

#[derive(Debug, Default)]
struct File {
    /// Lock calls since it was opened.
    calls: u32,
    /// Their number when the delegation was granted.
    calls_at_grant: u32,
    /// The delegations in a row that were recalled before they were useful.
    wasted: u32,
    request: Option<DelegationRequest>,
    stage: Stage,
    /// The last grant that was returned.
    returned: Option<u64>,
    /// Tasks that wait for a request or return to finish.
    waiting: Vec<TaskId>,
}

impl File {
    /// Records the recall of a delegation that served this many calls. Returns whether the locks count as contended.
    const fn note_recall(&mut self, served: u32) -> bool {
        self.wasted = if served < USEFUL_CALLS {
            self.wasted.saturating_add(1)
        } else {
            0
        };
        self.wasted >= WASTED_MAX
    }
}

/// All files whose locks this mount uses.
#[derive(Debug)]
pub(crate) struct Delegations {
    files: SortedMap<Ino, File>,
    /// The number of the last delegation request, across sessions.
    last_request: u64,
    /// The number of lock calls after which a delegation is requested.
    threshold: u32,
    /// The locks of a snapshot mount. Regions never see them, because they would apply to the live files.
    private: Option<SortedMap<Ino, Locks<LockOwner>>>,
    /// The file of the last call on them.
    last_private: Option<Ino>,
    /// Files on which a local call has released or weakened a lock. Their waiters have yet to be woken.
    freed: SortedSet<Ino>,
}

impl Delegations {
    /// Runs all lock calls locally from now on, starting with the locks in `held`.
    pub(crate) fn keep_private(&mut self, held: &[OwnerRecord]) {
        let files = self.private.insert(SortedMap::new());
        for record in held {
            for range in record.ranges.iter().flatten() {
                // They were held together, so they do not conflict.
                let _ = files
                    .entry(record.ino)
                    .or_default()
                    .set(record.owner, *range);
            }
        }
    }

    /// Decides where a lock call runs.
    pub(crate) fn route(&mut self, ino: Ino, session_valid: bool) -> LockRoute<'_> {
        if let Some(files) = &mut self.private {
            // Only the previous call can have left a file without locks.
            if let Some(last) = self.last_private.replace(ino)
                && files
                    .get(&last)
                    .is_some_and(|it| it.iter().next().is_none())
            {
                files.remove(&last);
            }
            return LockRoute::Local(files.entry(ino).or_default());
        }
        match self.files.get_mut(&ino).map(|file| &mut file.stage) {
            Some(Stage::Local { locks, .. }) if session_valid => LockRoute::Local(locks),
            Some(Stage::Returning { .. }) => LockRoute::Wait,
            Some(Stage::Local { .. } | Stage::Remote) | None => LockRoute::Remote,
        }
    }

    /// Interprets a region's response that the locks are delegated under this number.
    pub(crate) fn grant_status(&self, ino: Ino, number: u64) -> GrantStatus {
        let Some(file) = self.files.get(&ino) else {
            return GrantStatus::Unknown;
        };
        match (&file.stage, file.request) {
            (Stage::Local { grant, .. }, _) if *grant == number => GrantStatus::Uncertain,
            (Stage::Local { .. }, _) => GrantStatus::Retry,
            (Stage::Returning { .. }, _) => GrantStatus::Wait,
            (Stage::Remote, _) if file.returned == Some(number) => GrantStatus::Retry,
            (Stage::Remote, Some(request)) if request.number == number => GrantStatus::Wait,
            (Stage::Remote, _) => GrantStatus::Unknown,
        }
    }

    /// Numbers a delegation request to send with a lock call, if one is due. A file has at most one pending.
    pub(crate) fn request(&mut self, ino: Ino) -> Option<u64> {
        let asked = self.threshold;
        let file = self.files.get_mut(&ino)?;
        if file.calls < asked || file.request.is_some() || !matches!(file.stage, Stage::Remote) {
            return None;
        }
        self.last_request += 1;
        file.request = Some(DelegationRequest {
            number: self.last_request,
            revoked: false,
        });
        Some(self.last_request)
    }

    pub(crate) fn note_freed(&mut self, ino: Ino) {
        self.freed.insert(ino);
    }

    pub(crate) fn next_freed(&mut self) -> Option<Ino> {
        self.freed.pop_first()
    }

    pub(crate) fn wait(&mut self, ino: Ino, task: TaskId) {
        self.files.entry(ino).or_default().waiting.push(task);
    }

    /// Begins to return a held delegation, and gives the operation to send.
    pub(crate) fn take_back(&mut self, ino: Ino, recalled: bool) -> Option<MetaOp> {
        let file = self.files.get_mut(&ino)?;
        let Stage::Local { grant, locks } = &file.stage else {
            return None;
        };
        let (grant, locks) = (*grant, locks.iter().copied().collect());
        file.stage = Stage::Returning { grant };
        let is_contended =
            recalled && file.note_recall(file.calls.saturating_sub(file.calls_at_grant));
        Some(return_of(ino, grant, Some(locks), is_contended))
    }

    /// Begins to return a delegation that was never used.
    pub(crate) fn refuse(&mut self, ino: Ino, grant: u64) -> MetaOp {
        let file = self.files.entry(ino).or_default();
        if let Some(request) = file
            .request
            .as_mut()
            .filter(|request| request.number == grant)
        {
            request.revoked = true;
        }
        file.stage = Stage::Returning { grant };
        return_of(ino, grant, None, file.note_recall(0))
    }

    pub(crate) fn take_waiting(&mut self, ino: Ino) -> Vec<TaskId> {
        let file = self.files.get_mut(&ino);
        file.map_or_else(Vec::new, |file| core::mem::take(&mut file.waiting))
    }

    /// Drops the state of a closed file that has nothing pending.
    pub(crate) fn tidy(&mut self, ino: Ino) {
        let idle = |file: &File| {
            file.request.is_none() && matches!(file.stage, Stage::Remote) && file.waiting.is_empty()
        };
        if self.files.get(&ino).is_some_and(idle) {
            self.files.remove(&ino);
        }
    }

    pub(crate) const fn set_threshold(&mut self, calls: u32) {
        self.threshold = calls;
    }

    pub(crate) fn count_call(&mut self, ino: Ino) {
        let file = self.files.entry(ino).or_default();
        file.calls = file.calls.saturating_add(1);
    }

    pub(crate) fn reset_count(&mut self, ino: Ino) {
        if let Some(file) = self.files.get_mut(&ino) {
            file.calls = 0;
        }
    }

    pub(crate) fn inodes(&self) -> Vec<Ino> {
        self.files.keys().copied().collect()
    }

    /// The number of the delegation that is held for a file.
    pub(crate) fn held_grant(&self, ino: Ino) -> Option<u64> {
        match self.files.get(&ino)?.stage {
            Stage::Local { grant, .. } => Some(grant),
            Stage::Remote | Stage::Returning { .. } => None,
        }
    }

    /// Takes the response to a delegation request. Returns false if that request is not the pending one.
    pub(crate) fn request_ended(&mut self, ino: Ino, number: u64, answer: &Answer) -> bool {
        let Some(file) = self.files.get_mut(&ino) else {
            return false;
        };
        let Some(request) = file.request.take_if(|request| request.number == number) else {
            return false;
        };
        if let Answer::Meta(Ok(MetaReply::LocksGiven { grant, locks })) = answer
            && *grant == number
            && !request.revoked
            && matches!(file.stage, Stage::Remote)
        {
            file.calls_at_grant = file.calls;
            file.stage = Stage::Local {
                grant: number,
                locks: locks.clone().into(),
            };
        }
        true
    }

    /// The operation that responds to a recall. A grant that is still in flight will not be used.
    pub(crate) fn recall(&mut self, ino: Ino, number: u64) -> Option<MetaOp> {
        let file = self.files.get(&ino);
        match file.map(|file| &file.stage) {
            Some(Stage::Local { grant, .. }) if *grant == number => self.take_back(ino, true),
            // The leader repeats the recall if it concerns another grant.
            Some(Stage::Local { .. } | Stage::Returning { .. }) => None,
            Some(Stage::Remote) if file.is_some_and(|file| file.returned == Some(number)) => None,
            Some(Stage::Remote) | None => Some(self.refuse(ino, number)),
        }
    }

    pub(crate) fn is_returning(&self, ino: Ino, number: u64) -> bool {
        let stage = self.files.get(&ino).map(|file| &file.stage);
        matches!(stage, Some(Stage::Returning { grant }) if *grant == number)
    }

    pub(crate) fn mark_returned(&mut self, ino: Ino, grant: u64) {
        if let Some(file) = self.files.get_mut(&ino) {
            (file.stage, file.returned) = (Stage::Remote, Some(grant));
        }
    }

    /// All delegations have ended with the session. Returns the waiting tasks, which must restart.
    pub(crate) fn lose_all(&mut self) -> Vec<TaskId> {
        let mut waiting = Vec::new();
        for file in self.files.values_mut() {
            file.stage = Stage::Remote;
            waiting.append(&mut file.waiting);
        }
        waiting
    }

    pub(crate) const fn last_request(&self) -> u64 {
        self.last_request
    }

    /// Continues a predecessor's numbering: a session never reuses a grant number.
    pub(crate) const fn continue_after(&mut self, last_request: u64) {
        self.last_request = last_request;
    }
}

impl Default for Delegations {
    fn default() -> Self {
        Self {
            files: SortedMap::new(),
            last_request: 0,
            private: None,
            last_private: None,
            freed: SortedSet::new(),
            threshold: LOCK_CALLS_ASKED,
        }
    }
}

/// Where a lock call goes.
#[derive(Debug)]
pub(crate) enum LockRoute<'a> {
    /// It runs against the delegated locks.
    Local(&'a mut Locks<LockOwner>),
    /// The call restarts after the pending request or return.
    Wait,
    /// It is sent to the region.
    Remote,
}

/// The local state of a delegation that a region attributes to this mount.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum GrantStatus {
    /// It is held, but the session may have expired.
    Uncertain,
    /// The response is obsolete: the call restarts.
    Retry,
    /// The call restarts after the pending request or return.
    Wait,
    /// The grant never arrived, and must be returned unchanged.
    Unknown,
}

const fn return_of(
    ino: Ino,
    grant: u64,
    locks: Option<Vec<HeldLock<LockOwner>>>,
    recalled: bool,
) -> MetaOp {
    MetaOp::ReturnLocks {
        ino,
        grant,
        locks,
        recalled,
    }
}
