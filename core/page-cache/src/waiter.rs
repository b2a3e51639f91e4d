//! A request that waits for notifications to the kernel.

use alloc::vec::Vec;
use core::ops::Range;

use crate::port::{Access, Caller, JobId, RequestId};
use crate::size::Hold;

/// Whether a request's caller holds the inode's lock.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Lock {
    #[default]
    NotHeld,
    MaybeHeld,
    Held,
}

impl Lock {
    /// An asynchronous overwrite counts too, although it has released the lock. It needs a raise only if it fails.
    pub(crate) const fn of(access: &Access) -> Self {
        match access.is_change() {
            true => Self::Held,
            false => Self::NotHeld,
        }
    }
}

/// What must happen before a request proceeds.
#[derive(Debug, Default)]
pub(crate) struct Needs {
    pub(crate) jobs: Vec<JobId>,
    /// The kernel's size must be raised to this.
    pub(crate) size: Option<u64>,
    /// The remaining attempts to lower it.
    pub(crate) refreshes: u8,
    /// It needs a refresh that has not started yet.
    pub(crate) lacks_refresh: bool,
    /// It has locked pages, so it waits only for the reply to a refresh.
    pub(crate) lowering: bool,
    /// No invalidation waits for it, so it can wait until the kernel's size has caught up.
    pub(crate) follows_growth: bool,
    /// It is a SETATTR that may leave the kernel's size as it is.
    pub(crate) keeps_size: bool,
    /// It is a buffered write that may keep this page locked.
    pub(crate) tail: Range<u64>,
    /// It is a truncation that has changed the file.
    pub(crate) truncates: bool,
    /// It is a fill that the end of the file has cut short.
    pub(crate) is_short: bool,
    /// The kernel's size was too large then, so that it would add zeros.
    pub(crate) is_padded: bool,
    /// The refreshes that have ended while it was waiting.
    pub(crate) past_refreshes: u8,
    /// It opens a handle that could store to a page which a copy is about to discard.
    pub(crate) awaits_copy: bool,
    /// It is a fill whose `size` a local write is about to give the kernel anyway.
    pub(crate) has_own_growth: bool,
    pub(crate) lock: Lock,
    /// It is an append, which would continue at this offset.
    pub(crate) append_end: Option<u64>,
    /// No write-back of these bytes may be running.
    pub(crate) written: Range<u64>,
}

impl Needs {
    pub(crate) const fn are_met(&self) -> bool {
        self.jobs.is_empty() && self.size.is_none() && self.refreshes == 0 && !self.lowering
    }
}

/// What happens when a request proceeds.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Then {
    Nothing,
    /// The kernel receives attributes with this size, and may ignore them.
    Report(u64),
    /// It takes the file's size, or else this one.
    Set(u64),
    /// It takes this size, which it has already.
    Keep(u64),
    /// It takes this size while it opens the caller's handle.
    Open(u64),
    /// It raises its size to this.
    Extend(Hold, u64),
    /// It receives pages, with this many bytes unless the read has failed.
    Fill(RequestId, Option<u64>),
    /// It learns that the direct write at this offset has failed.
    Fail(u64),
}

#[derive(Debug)]
pub(crate) struct Waiter<T> {
    pub(crate) caller: Caller,
    pub(crate) needs: Needs,
    pub(crate) then: Then,
    pub(crate) token: T,
}

impl<T> Waiter<T> {
    /// Whether the kernel takes its size from the reply.
    pub(crate) const fn sets(&self) -> bool {
        matches!(self.then, Then::Set(_) | Then::Keep(_) | Then::Open(_))
    }

    /// Whether it may be a buffered write, which can keep its last page locked until the reply.
    pub(crate) const fn is_guarded(&self) -> bool {
        matches!(self.then, Then::Extend(Hold::Guarded, _))
    }

    /// The size to which the kernel extends the file after the reply, or 0.
    pub(crate) const fn extends_to(&self) -> u64 {
        match self.then {
            Then::Extend(_, size) => size,
            _ => 0,
        }
    }

    /// Whether it is a direct read or write, which may occupy one of the kernel's background slots.
    pub(crate) fn is_direct_io(&self) -> bool {
        matches!(
            self.then,
            Then::Extend(Hold::Exclusive | Hold::Shared, _) | Then::Fail(_)
        ) || !self.needs.written.is_empty()
    }
}
