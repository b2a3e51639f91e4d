//! Keeps a copy, an import, a restore or a mirror out of the space that applications need.
//!
//! Its writers [take](Allowance::take) bytes from an allowance, which [`Allowance::watch`] refills from the master's
//! [`SpareSpace`]. That figure lags, so the bytes taken in the last seconds are deducted from it. Only half of it is handed out at a
//! time, which leaves room for a second command and for the overhead of small files.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use polyfs_net::runtime::Runtime;
use polyfs_schema::ids::{NodeId, VolumeId};
use polyfs_schema::level::Level;
use polyfs_schema::time::Instant;
use polyfs_schema::volume::space::SpareSpace;
use polyfs_schema::volume::{VolumeError, VolumeReply, VolumeRequest};

use super::admin;
use crate::Access;

const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// After this many polls, a write has left the client's buffer and shows in the heartbeats.
const LAG_POLLS: usize = 12;
/// For this many polls, writers wait for the master to move replicas off a full node.
const MOVE_POLLS: usize = 240;
/// How long a writer sleeps after [`Grant::Wait`].
pub const RETRY_INTERVAL: Duration = Duration::from_millis(20);

/// Why the work must stop, and free what it has written.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Shortage {
    /// The bytes that do not fit, if they were known before the first write.
    pub needed_bytes: Option<u64>,
    /// What would have fitted.
    pub spare_bytes: u64,
    /// The fullest node with a replica.
    pub node: NodeId,
}

/// The response to a writer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Grant {
    /// It may write.
    Granted,
    /// It must ask again later.
    Wait,
    /// There is no spare space.
    Refused(Shortage),
}

/// What one command may write now. Its clones share the state.
#[derive(Clone, Default)]
pub struct Allowance(Arc<Mutex<State>>);

#[derive(Default)]
struct State {
    /// All bytes that were granted.
    taken: u64,
    /// The value that `taken` may reach.
    limit: u64,
    /// `taken` at the last polls, oldest first.
    history: VecDeque<u64>,
    /// The largest request that has had to wait since the last poll.
    wanted: u64,
    /// The polls since a waiting request last fitted, or since `best_bytes` rose.
    stalled_polls: usize,
    /// The size of the work, until it is known to fit. Nothing is granted meanwhile.
    expected: Option<u64>,
    /// The most spare space that was too little for it.
    best_bytes: u64,
    /// The result of the last poll.
    shortage: Option<Shortage>,
    polled: Option<Instant>,
}

impl State {
    fn refill(&mut self, spare: SpareSpace) -> Result<(), Shortage> {
        if let Some(needed) = self.expected.filter(|it| *it > spare.bytes) {
            // The space of a volume that was just removed is still returning.
            let has_risen = spare.bytes > self.best_bytes;
            self.best_bytes = self.best_bytes.max(spare.bytes);
            self.stalled_polls = if has_risen { 0 } else { self.stalled_polls + 1 };
            return match self.stalled_polls > LAG_POLLS {
                false => Ok(()),
                true => Err(Shortage {
                    needed_bytes: Some(needed),
                    spare_bytes: spare.bytes,
                    node: spare.node,
                }),
            };
        }
        self.expected = None;
        self.history.push_back(self.taken);
        let reported = match self.history.len() > LAG_POLLS {
            true => self.history.pop_front().unwrap_or(0),
            false => 0,
        };
        let (share, wanted) = (
            spare.bytes.min(spare.node_bytes) / 2,
            std::mem::take(&mut self.wanted),
        );
        self.limit = reported.saturating_add(share);
        self.stalled_polls = if wanted > share {
            self.stalled_polls + 1
        } else {
            0
        };
        if spare.bytes / 2 < wanted.max(1) || self.stalled_polls > MOVE_POLLS {
            return Err(Shortage {
                needed_bytes: None,
                spare_bytes: spare.bytes.min(spare.node_bytes),
                node: spare.node,
            });
        }
        Ok(())
    }
}

impl Allowance {
    /// Announces the size of the work, which then does not begin unless it fits.
    pub fn announce(&self, bytes: u64) {
        self.0.lock().expected = Some(bytes);
    }

    /// Asks to write this much. Nothing is granted unless [`Self::watch`] runs.
    #[must_use]
    pub fn take(&self, bytes: u64) -> Grant {
        let mut state = self.0.lock();
        if let Some(shortage) = state.shortage {
            // Otherwise the next poll would end the stall, and each file would wait for moves again.
            state.wanted = state.wanted.max(bytes);
            Grant::Refused(shortage)
        } else if state.expected.is_none() && state.taken.saturating_add(bytes) <= state.limit {
            state.taken += bytes;
            Grant::Granted
        } else {
            state.wanted = state.wanted.max(bytes);
            Grant::Wait
        }
    }

    /// Refills the allowance until `volume` has no spare space, whoever has taken it. Without a master, writers use up what
    /// they have and then wait.
    pub async fn watch<R: Runtime>(&self, access: &Access<R>, volume: VolumeId) -> Shortage {
        loop {
            // Writers wait for the master to return.
            _ = self.poll(access, volume).await;
            if let Some(shortage) = self.0.lock().shortage {
                return shortage;
            }
            access.runtime().sleep(POLL_INTERVAL).await;
        }
    }

    /// Waits for a grant without [`Self::watch`], for a writer that is mostly idle and outlives a shortage. If the master does
    /// not respond, the write is left to fail on its own.
    ///
    /// # Errors
    /// While `volume` has no spare space.
    pub async fn acquire<R: Runtime>(
        &self,
        access: &Access<R>,
        volume: VolumeId,
        bytes: u64,
    ) -> Result<(), Shortage> {
        loop {
            let now = access.runtime().now().mono;
            let is_due = {
                let polled = &mut self.0.lock().polled;
                let is_due = polled.is_none_or(|at| now.since(at) >= POLL_INTERVAL);
                *polled = if is_due { Some(now) } else { *polled };
                is_due
            };
            if is_due && self.poll(access, volume).await.is_err() {
                return Ok(());
            }
            match self.take(bytes) {
                Grant::Granted => return Ok(()),
                Grant::Wait => access.runtime().sleep(RETRY_INTERVAL).await,
                Grant::Refused(shortage) => return Err(shortage),
            }
        }
    }

    /// Below feature level 11 there is no limit.
    async fn poll<R: Runtime>(
        &self,
        access: &Access<R>,
        volume: VolumeId,
    ) -> Result<(), VolumeError> {
        let level = access.links().gate().level();
        if level.is_some_and(|it| it < Level::SPARE_SPACE) {
            let mut state = self.0.lock();
            (state.limit, state.expected) = (u64::MAX, None);
        } else if let VolumeReply::SpareSpace(Some(spare)) =
            admin::request(access, VolumeRequest::SpareSpace(volume)).await?
        {
            let mut state = self.0.lock();
            state.shortage = state.refill(spare).err();
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    fn spare(bytes: u64, node_bytes: u64) -> SpareSpace {
        let node = NodeId(1);
        SpareSpace {
            bytes,
            node_bytes,
            node,
        }
    }

    #[test]
    fn two_fast_writers_use_the_spare_space_and_no_more_although_reports_lag() {
        let writers = [Allowance::default(), Allowance::default()];
        let (mut written, mut reports) = (0, VecDeque::from([0; LAG_POLLS - 1]));
        let ends = (0..1000).any(|_| {
            reports.push_back(written);
            let left = (100 * MIB).saturating_sub(reports.pop_front().unwrap());
            writers.iter().any(|writer| {
                let is_short = writer.0.lock().refill(spare(left, left)).is_err();
                while !is_short && writer.take(MIB) == Grant::Granted {
                    written += MIB;
                }
                is_short
            })
        });
        assert!(
            ends && (98 * MIB..=100 * MIB).contains(&written),
            "{written}"
        );
    }

    #[test]
    fn work_that_cannot_fit_gets_nothing_and_fails_once_the_space_stops_rising() {
        let allowance = Allowance::default();
        allowance.announce(50 * MIB);
        let failure = (0..100).find_map(|poll| {
            let left = (poll + 1).min(20) * MIB;
            let result = allowance.0.lock().refill(spare(left, left));
            assert!(result.is_err() || allowance.take(1) == Grant::Wait);
            result.err().map(|it| (it.needed_bytes, it.spare_bytes))
        });
        assert_eq!(failure, Some((Some(50 * MIB), 20 * MIB)));
    }

    #[test]
    fn idle_work_yields_once_applications_have_taken_the_spare_space() {
        let mut state = State::default();
        assert_eq!(state.refill(spare(MIB, MIB)), Ok(()));
        assert!(state.refill(spare(0, 0)).is_err());
    }

    #[test]
    fn writers_wait_a_while_for_replicas_to_leave_a_full_node() {
        let allowance = Allowance::default();
        let polls = (0..1000).take_while(|_| {
            assert_eq!(allowance.take(MIB), Grant::Wait);
            allowance.0.lock().refill(spare(100 * MIB, 0)).is_ok()
        });
        assert_eq!(polls.count(), MOVE_POLLS);
    }
}
