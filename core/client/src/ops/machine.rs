//! The interface between an operation's state machine and the runner. A machine knows no node or message.

use alloc::vec::Vec;

use polyfs_schema::attr::Attr;
use polyfs_schema::error::FsError;
use polyfs_schema::place::{Ino, Place, Places};
use polyfs_schema::request::{Answer, Grant, MetaReply, Refusal, RequestBody};
use polyfs_schema::time::Instant;
use polyfs_schema::vfs::{FsStats, Outcome};

use crate::deadlines::Deadlines;
use crate::diagnosis::{IoCause, Resource};
use crate::locks::delegations::Delegations;
use crate::metadata::hints::Hints;
use crate::rng::Rng;
use crate::routing::RegionMap;

/// Why a call waits for write-back.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum BarrierFor {
    /// A rename or link, which can fail if one of the files has lost writes.
    NewName { fail_on_loss: bool },
    /// A sync of the mount, which includes deferred mtimes. `with_pages` collects the dirty pages of mappings.
    MountSync { with_pages: bool },
}

/// An input to an operation.
#[derive(Clone, Debug)]
pub(crate) enum OpEvent {
    /// The operation starts, or restarts now that a salt is known.
    Start,
    /// A region's response.
    Meta(Result<MetaReply, FsError>),
    /// An entry named in the request has changed.
    Changed,
    /// The master's space statistics.
    Stats(FsStats),
    /// The wait has ended.
    Woken,
}

/// An operation's next step.
#[derive(Debug)]
pub(crate) enum Next {
    /// Send a request to the region of its first key.
    Request(RequestBody),
    /// Send a request to the region of this place.
    RequestAt(Place, RequestBody),
    /// Learn a directory's salt, then start again.
    Salt(Ino),
    /// Wait until earlier writes to these files are durable or lost. [`OpEvent::Meta`] carries the result.
    Barrier(Vec<Ino>, BarrierFor),
    /// Wait that long.
    Sleep(core::time::Duration),
    /// Wait for the file's pending delegation request or return.
    AwaitLocks(Ino),
    /// Return the file's delegation, then continue.
    ReturnLocks(Ino),
    /// Return a delegation that never arrived, then continue.
    RefuseLocks(Ino, u64),
    /// Ask the master about space.
    Stats,
    /// Finish with this outcome.
    Done(Outcome),
    /// The call fails with EIO.
    GiveUp(IoCause),
    /// Finish by opening a file.
    Opened {
        attr: Attr,
        /// Its lease, if one was granted.
        grant: Option<Grant>,
        /// For a create: whether the file is new.
        created: Option<bool>,
    },
}

impl Next {
    pub(crate) const fn fail(error: FsError) -> Self {
        Self::Done(Err(error))
    }
}

/// The state that an operation may use.
pub(crate) struct OpContext<'a> {
    pub(crate) hints: &'a mut Hints,
    pub(crate) rng: &'a mut Rng,
    pub(crate) regions: &'a RegionMap,
    pub(crate) delegations: &'a mut Delegations,
    pub(crate) now: Instant,
    pub(crate) deadlines: &'a Deadlines,
    /// Requests wait for the reclaim of locks, which asks for their delegations.
    pub(crate) is_reclaiming: bool,
    /// The session cannot have expired.
    pub(crate) session_valid: bool,
    /// The range of the region that sent the response.
    pub(crate) answered: Option<Places>,
    /// The root of the volume, while a session is open.
    pub(crate) root: Option<Ino>,
}

/// A call's state machine.
pub(crate) trait Op: core::fmt::Debug + Send {
    /// Handles an event and returns the next step.
    fn next(&mut self, cx: &mut OpContext<'_>, event: OpEvent) -> Next;
    /// The caller has gone. `Some` ends the call at once when it is only waiting.
    fn cancel(&mut self, _waiting: bool) -> Option<Next> {
        None
    }
    /// A lock on its file may be free now. Returns whether it is pausing after a conflict.
    fn on_lock_freed(&mut self) -> bool {
        false
    }
    /// What it waits for while it has neither a request nor a barrier.
    fn sleeps_for(&self) -> Resource {
        Resource::Backoff
    }

    /// A lock call fails with this error instead of waiting for the lock's holder. `Some` if it is doing so now.
    fn stop_lock_wait(&mut self, _error: FsError) -> Option<Next> {
        None
    }
}

pub(crate) fn event_of(answer: Answer) -> OpEvent {
    match answer {
        Answer::Meta(result) => OpEvent::Meta(result),
        Answer::Refused(Refusal::Changed) => OpEvent::Changed,
        Answer::Data(_) | Answer::Txn(_) | Answer::Refused(_) | Answer::Viewed(..) => {
            OpEvent::Meta(Err(FsError::Io))
        }
    }
}
