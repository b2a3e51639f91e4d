//! Paces the wake-ups that no client waits for (docs/design/replication.md).
//!
//! A node's death, return or start concerns thousands of quiescent replicas at once. They wait here, and one wakes when an
//! earlier one has finished, so the pace follows the speed of the nodes and their links. Requests bypass the pacer.

use alloc::vec::Vec;
use core::time::Duration;

use polyfs_collections::SortedMap;
use polyfs_schema::ids::GroupId;
use polyfs_schema::time::Instant;

/// The most woken replicas that work at a time. It bounds the delay of all other work on the node.
pub const WORKING_MAX: usize = 16;
/// The same for a queue that was empty. It rises while the node keeps up.
const WORKING_AT_FIRST: usize = 4;
/// The most woken replicas that have not hibernated again. It bounds memory and Raft heartbeats.
pub const RESIDENT_MAX: usize = 128;
/// After this time, a replica waits for a peer or a transfer, and no longer counts as working.
const WORKING_TIMEOUT: Duration = Duration::from_secs(2);
/// A replica that has finished and is still awake after this time is in use, and is no longer counted.
const FINISHED_TIMEOUT: Duration = Duration::from_secs(6);
/// Replicas that never finish hold up the others for this long.
const UNFINISHED_TIMEOUT: Duration = Duration::from_secs(60);
/// The time until a blocked replica is examined again.
const BLOCKED_PAUSE: Duration = Duration::from_secs(1);

/// Whether a waiting replica should wake.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Need {
    /// The reason has passed, or the replica is gone.
    Obsolete,
    /// It could do nothing yet, because it reaches no quorum.
    Blocked,
    /// It should wake.
    Ready,
}

/// The state of a woken replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Progress {
    /// It elects a leader, or replicates.
    Working,
    /// It has finished, and has yet to hibernate.
    Finished,
    /// It has hibernated, or is gone.
    Released,
}

#[derive(Debug)]
struct Waiting {
    due: Instant,
    is_preferred: bool,
}

#[derive(Debug)]
struct Woken {
    group: GroupId,
    at: Instant,
    has_finished: bool,
}

/// One queue of replicas that wait to be woken.
#[derive(Debug)]
pub struct Pacer {
    waiting: SortedMap<GroupId, Waiting>,
    woken: Vec<Woken>,
    /// Twice the number of replicas that may work.
    window: usize,
}

impl Default for Pacer {
    fn default() -> Self {
        Self {
            waiting: SortedMap::new(),
            woken: Vec::new(),
            window: 2 * WORKING_AT_FIRST,
        }
    }
}

impl Pacer {
    /// Halves the pace while the node is saturated, and otherwise raises it slowly. Call it at each heartbeat interval.
    pub fn adapt(&mut self, is_saturated: bool) {
        let most = if self.is_empty() {
            WORKING_AT_FIRST
        } else {
            WORKING_MAX
        };
        let window = if is_saturated {
            self.window / 2
        } else {
            self.window + 1
        };
        self.window = window.clamp(2, 2 * most);
    }

    /// Queues a replica, unless it waits already. It wakes no sooner than `due`, and preferred ones go first.
    pub fn request(&mut self, group: GroupId, due: Instant, is_preferred: bool) {
        let waiting = Waiting { due, is_preferred };
        self.waiting.entry(group).or_insert(waiting);
    }

    /// Removes a replica that has woken for another reason.
    pub fn cancel(&mut self, group: GroupId) {
        self.waiting.remove(&group);
    }

    /// Whether no replica waits.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.waiting.is_empty()
    }

    /// The replicas to wake now.
    pub fn poll(
        &mut self,
        now: Instant,
        need: &dyn Fn(GroupId) -> Need,
        progress: &dyn Fn(GroupId) -> Progress,
    ) -> Vec<GroupId> {
        let (slots, mut ready) = (self.free_slots(now, progress), Vec::new());
        for is_preferred in [true, false] {
            self.waiting.retain(|group, waiting| {
                if ready.len() == slots || waiting.is_preferred != is_preferred || now < waiting.due
                {
                    return true;
                }
                let need = need(*group);
                match need {
                    Need::Obsolete => {}
                    Need::Blocked => waiting.due = now + BLOCKED_PAUSE,
                    Need::Ready => ready.push(*group),
                }
                need == Need::Blocked
            });
        }
        self.woken.extend(ready.iter().map(|group| Woken {
            group: *group,
            at: now,
            has_finished: false,
        }));
        ready
    }

    fn free_slots(&mut self, now: Instant, progress: &dyn Fn(GroupId) -> Progress) -> usize {
        self.woken.retain_mut(|woken| {
            let progress = progress(woken.group);
            woken.has_finished |= progress == Progress::Finished;
            let timeout = match woken.has_finished {
                true => FINISHED_TIMEOUT,
                false => UNFINISHED_TIMEOUT,
            };
            progress != Progress::Released && now.since(woken.at) < timeout
        });
        let works = |it: &&Woken| !it.has_finished && now.since(it.at) < WORKING_TIMEOUT;
        let working = self.woken.iter().filter(works).count();
        (self.window / 2)
            .saturating_sub(working)
            .min(RESIDENT_MAX - self.woken.len())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const START: Instant = Instant(0);

    /// The odd groups are preferred.
    fn with_waiting(count: u64) -> Pacer {
        let mut pacer = Pacer::default();
        for group in 0..count {
            pacer.request(GroupId(group), START, group % 2 == 1);
        }
        (0..2 * WORKING_MAX).for_each(|_| pacer.adapt(false));
        pacer
    }

    /// How many replicas wake, however often the pacer is polled.
    fn woken(pacer: &mut Pacer, after: Duration, progress: Progress) -> usize {
        let poll = |_| {
            pacer
                .poll(START + after, &|_| Need::Ready, &|_| progress)
                .len()
        };
        (0..100).map(poll).sum()
    }

    #[test]
    fn replicas_wake_only_as_earlier_ones_finish_and_hibernate() {
        let mut pacer = with_waiting(1000);
        let counts = [Progress::Working, Progress::Finished, Progress::Released]
            .map(|progress| woken(&mut pacer, Duration::ZERO, progress));
        assert_eq!(
            counts,
            [WORKING_MAX, RESIDENT_MAX - WORKING_MAX, 1000 - RESIDENT_MAX]
        );
        assert!(pacer.is_empty());
    }

    #[test]
    fn saturation_slows_the_queue_to_one_replica_at_a_time() {
        let mut pacer = with_waiting(1000);
        let counts = [true, false].map(|is_saturated| {
            (0..40).for_each(|_| pacer.adapt(is_saturated));
            woken(&mut pacer, Duration::ZERO, Progress::Working)
        });
        assert_eq!(counts, [1, WORKING_MAX - 1]);
    }

    #[test]
    fn stuck_replicas_slow_the_queue_but_never_stop_it() {
        let mut pacer = with_waiting(1000);
        let steps =
            (0..20).map(|step| woken(&mut pacer, WORKING_TIMEOUT * step, Progress::Working));
        assert_eq!(steps.sum::<usize>(), RESIDENT_MAX);
        assert_eq!(
            woken(&mut pacer, UNFINISHED_TIMEOUT, Progress::Working),
            WORKING_MAX
        );
    }

    #[test]
    fn preferred_replicas_go_first_and_blocked_ones_wait() {
        let mut pacer = with_waiting(6);
        pacer.cancel(GroupId(4));
        let need = |group: GroupId| match group.0 {
            1 => Need::Blocked,
            2 => Need::Obsolete,
            _ => Need::Ready,
        };
        assert_eq!(
            pacer.poll(START, &need, &|_| Progress::Working),
            [3, 5, 0].map(GroupId)
        );
        assert_eq!(woken(&mut pacer, Duration::ZERO, Progress::Working), 0);
        assert_eq!(woken(&mut pacer, BLOCKED_PAUSE, Progress::Working), 1);
        assert!(pacer.is_empty());
    }
}
