//! The records about programs that outlive a client. Each is stored on its own, so any subset of changes is consistent.

use alloc::sync::Arc;
use alloc::vec::Vec;

use polyfs_schema::place::Ino;
use polyfs_schema::time::Timestamp;
use polyfs_schema::vfs::{Handle, LockOwner};

use super::{FenceCause, Host, Program, ProgramId};

const NANOS_PER_SECOND: u64 = 1_000_000_000;

/// The key of a stored number. Times are nanoseconds since 1970.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Fact {
    /// When the mount last knew that no program had been replaced. Without it, only [`Self::Fenced`] is valid.
    Contact,
    /// The mount does not know which of the changes up to this time were its own.
    Horizon,
    /// The mount has changed an inode in a directory, at the latest at this time.
    File(Ino, Ino),
    /// The program has written the file.
    Writer(Ino, ProgramId),
    /// Another mount changed the file or directory at this time.
    Shared(Ino),
    /// Another mount has asked to change the file.
    Lent(Ino),
    /// This program has opened the handle for writing.
    Handle(Handle),
    /// This program holds shared locks.
    SharedLock(Ino, LockOwner),
    /// This program holds an exclusive lock.
    ExclusiveLock(Ino, LockOwner),
    /// The program is fenced. The number is 1 unless that follows from an ancestor's fence.
    Fenced(ProgramId),
}

impl Fact {
    /// Its kind and two arguments. Other builds read them, so a kind never changes its meaning.
    #[must_use]
    pub const fn encode(self) -> (u8, [u64; 2]) {
        match self {
            Self::Contact => (1, [0, 0]),
            Self::Horizon => (2, [0, 0]),
            Self::File(ino, dir) => (3, [ino.0, dir.0]),
            Self::Writer(ino, program) => (4, [ino.0, program.0]),
            Self::Shared(ino) => (5, [ino.0, 0]),
            Self::Lent(ino) => (6, [ino.0, 0]),
            Self::Handle(handle) => (7, [handle.0, 0]),
            Self::SharedLock(ino, owner) => (8, [ino.0, owner.0]),
            Self::ExclusiveLock(ino, owner) => (9, [ino.0, owner.0]),
            Self::Fenced(program) => (10, [program.0, 0]),
        }
    }

    /// The inverse of [`Self::encode`]; `None` for an unknown kind.
    #[must_use]
    pub const fn decode(kind: u8, [first, second]: [u64; 2]) -> Option<Self> {
        Some(match kind {
            1 => Self::Contact,
            2 => Self::Horizon,
            3 => Self::File(Ino(first), Ino(second)),
            4 => Self::Writer(Ino(first), ProgramId(second)),
            5 => Self::Shared(Ino(first)),
            6 => Self::Lent(Ino(first)),
            7 => Self::Handle(Handle(first)),
            8 => Self::SharedLock(Ino(first), LockOwner(second)),
            9 => Self::ExclusiveLock(Ino(first), LockOwner(second)),
            10 => Self::Fenced(ProgramId(first)),
            _ => return None,
        })
    }
}

pub(crate) fn time_of(nanos: u64) -> Timestamp {
    Timestamp::default() + core::time::Duration::from_nanos(nanos)
}

pub(crate) fn nanos_of(time: Timestamp) -> u64 {
    let whole = u64::try_from(time.seconds).unwrap_or(0);
    (whole.saturating_mul(NANOS_PER_SECOND)).saturating_add(time.nanos.into())
}

/// The driver's [`Host`]. Without one, no program exits and nothing is stored.
#[derive(Debug, Default)]
pub(crate) struct Machine(pub(crate) Option<Arc<dyn Host>>);

impl Machine {
    pub(crate) fn is_running(&self, id: ProgramId) -> bool {
        self.0.as_ref().is_none_or(|host| host.find(id).is_some())
    }

    pub(crate) fn find(&self, id: ProgramId) -> Option<Arc<Program>> {
        self.0.as_ref()?.find(id)
    }

    pub(crate) fn descendants(&self, id: ProgramId) -> Vec<ProgramId> {
        self.0.iter().flat_map(|it| it.descendants(id)).collect()
    }

    pub(crate) fn save(&self, fact: Fact, value: u64) {
        if let Some(host) = &self.0 {
            host.save(fact, Some(value));
        }
    }

    pub(crate) fn forget(&self, fact: Fact) {
        if let Some(host) = &self.0 {
            host.save(fact, None);
        }
    }

    pub(crate) fn report(&self, id: ProgramId, cause: &FenceCause) {
        if let Some(host) = &self.0 {
            host.report(id, cause);
        }
    }
}
