//! The state of fuser's reader threads: negotiated, parked or ended.
//!
//! fuser cannot stop reading requests. To pause it, the process sends its own mount one STATFS per thread, whose handler
//! replies and then parks the thread.

use std::sync::OnceLock;
use std::task::{Poll, Waker};
use std::time::Duration;

use fuser::{Errno, InitFlags, KernelConfig, ReplyStatfs};
use parking_lot::{Condvar, Mutex};

use crate::protocol::capabilities::READER_THREADS;
use crate::saved::record::Protocol;

#[derive(Debug, Default)]
struct Parking {
    /// The thread whose STATFS requests park readers.
    requester: Option<u32>,
    parked: usize,
    /// Counts the pauses that have ended.
    round: u64,
}

/// Shared by the reader threads of one session and its owner.
#[derive(Debug, Default)]
pub(crate) struct Readers {
    /// What the kernel offered, or what an earlier worker has negotiated.
    pub(crate) protocol: OnceLock<Protocol>,
    /// Set when the kernel has ended the connection.
    pub(crate) ended: OnceLock<()>,
    on_end: Mutex<Option<Waker>>,
    parking: Mutex<Parking>,
    changed: Condvar,
}

impl Readers {
    /// INIT. Capabilities that an earlier worker negotiated stay in force, and some change the layout of requests.
    /// Returns whether there was such a worker.
    pub(crate) fn negotiate(&self, config: &mut KernelConfig) -> bool {
        let mut usable = config.capabilities();
        // fuser refuses this on a private mount, which a replayed INIT would not know.
        if config
            .add_capabilities(InitFlags::FUSE_ALLOW_IDMAP)
            .is_err()
        {
            usable.remove(InitFlags::FUSE_ALLOW_IDMAP);
        }
        let offer = Protocol {
            minor: config.kernel_abi().1,
            capabilities: usable.bits(),
        };
        let is_inherited = self.protocol.set(offer).is_err();
        if is_inherited {
            for flag in InitFlags::from_bits_truncate(offer.capabilities) {
                let _ = config.add_capabilities(flag);
            }
        }
        is_inherited
    }

    /// DESTROY, or the end of the connection.
    pub(crate) fn end(&self) {
        self.ended.get_or_init(|| ());
        if let Some(waker) = self.on_end.lock().take() {
            waker.wake();
        }
    }

    pub(crate) fn poll_end(&self, waker: &Waker) -> Poll<()> {
        *self.on_end.lock() = Some(waker.clone());
        self.ended.get().copied().map_or(Poll::Pending, Poll::Ready)
    }

    /// From now on each STATFS of the thread `tid` parks a reader.
    pub(crate) fn park_for(&self, tid: u32) {
        self.parking.lock().requester = Some(tid);
    }

    /// STATFS. Gives the reply back if this is an ordinary request.
    pub(crate) fn park_if_requested(&self, tid: u32, reply: ReplyStatfs) -> Option<ReplyStatfs> {
        let mut parking = self.parking.lock();
        if parking.requester != Some(tid) {
            return Some(reply);
        }
        reply.error(Errno::EAGAIN);
        parking.parked += 1;
        self.changed.notify_all();
        let round = parking.round;
        self.changed
            .wait_while(&mut parking, |parking| parking.round == round);
        None
    }

    /// Whether all readers parked within `limit`.
    pub(crate) fn wait_until_parked(&self, limit: Duration) -> bool {
        let mut parking = self.parking.lock();
        self.changed.wait_while_for(
            &mut parking,
            |parking| parking.parked < READER_THREADS,
            limit,
        );
        parking.parked == READER_THREADS
    }

    pub(crate) fn unpark(&self) {
        let mut parking = self.parking.lock();
        *parking = Parking {
            round: parking.round + 1,
            ..Parking::default()
        };
        self.changed.notify_all();
    }
}
