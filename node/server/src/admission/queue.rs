//! Decides which bulk requests may use memory now, and in which order the others follow.

use std::collections::VecDeque;

use polyfs_collections::SortedMap;
use polyfs_schema::ids::GroupId;
use polyfs_schema::limits::SHORT_BYTES_MAX;

/// Short requests do not wait while together they hold less than the limit divided by this.
const SHORT_PART: usize = 8;
/// A connection or group that stays within this much does not wait behind the others.
const LIGHT_BYTES: usize = 256 << 10;

/// The memory that one request needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Claim {
    pub(super) conn: u64,
    pub(super) group: GroupId,
    pub(super) bytes: usize,
}

impl Claim {
    const fn short_bytes(self) -> usize {
        if self.bytes <= SHORT_BYTES_MAX {
            self.bytes
        } else {
            0
        }
    }
}

pub(super) struct Queue<T> {
    limit: usize,
    used: usize,
    /// The part of `used` that short requests hold.
    short: usize,
    by_conn: SortedMap<u64, usize>,
    by_group: SortedMap<GroupId, usize>,
    pub(super) waiting: VecDeque<(Claim, T)>,
}

impl<T> Queue<T> {
    pub(super) fn new(limit: usize) -> Self {
        Self {
            limit,
            used: 0,
            short: 0,
            by_conn: SortedMap::new(),
            by_group: SortedMap::new(),
            waiting: VecDeque::new(),
        }
    }

    /// Takes the memory if the rules allow it. Only a claim that `is_next` may compete with waiting ones.
    fn take(&mut self, claim: Claim, is_next: bool) -> bool {
        let of_conn = self.by_conn.get(&claim.conn).copied().unwrap_or(0);
        let of_group = self.by_group.get(&claim.group).copied().unwrap_or(0);
        let is_light = |held| held == 0 || held + claim.bytes <= LIGHT_BYTES;
        // Neither a mount that reads no responses nor a region without a quorum may stop the others.
        let fits = (is_next && self.used < self.limit && of_conn < self.limit / 2)
            || (is_light(of_conn) && self.used / 2 < self.limit)
            || (is_light(of_group) && of_conn < self.limit && self.used / 3 < self.limit)
            || (is_light(of_group) && is_light(of_conn))
            || (claim.short_bytes() > 0 && self.short < self.limit / SHORT_PART);
        if fits {
            self.short += claim.short_bytes();
            self.used += claim.bytes;
            self.by_conn.insert(claim.conn, of_conn + claim.bytes);
            self.by_group.insert(claim.group, of_group + claim.bytes);
        }
        fits
    }

    /// Takes the memory for a new request, unless it has to wait.
    pub(super) fn admit(&mut self, claim: Claim) -> bool {
        let is_capped =
            |(it, _): &(Claim, T)| self.by_conn.get(&it.conn) >= Some(&(self.limit / 2));
        let is_next = self.waiting.iter().all(is_capped);
        self.take(claim, is_next)
    }

    /// Takes the memory for the waiting requests that fit now, oldest first, and returns them.
    pub(super) fn admit_waiting(&mut self) -> Vec<(Claim, T)> {
        let waiting = std::mem::take(&mut self.waiting).into_iter();
        let (admitted, rest): (Vec<_>, _) = waiting.partition(|(claim, _)| self.take(*claim, true));
        self.waiting = rest.into();
        admitted
    }

    pub(super) fn release(&mut self, claim: Claim) {
        self.used -= claim.bytes;
        self.short -= claim.short_bytes();
        subtract(&mut self.by_conn, claim.conn, claim.bytes);
        subtract(&mut self.by_group, claim.group, claim.bytes);
    }
}

fn subtract<K: Ord + Copy>(held: &mut SortedMap<K, usize>, key: K, bytes: usize) {
    let left = held.remove(&key).expect("a claim is released once") - bytes;
    if left > 0 {
        held.insert(key, left);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: usize = 1 << 20;

    fn claim(conn: u64, group: u64) -> Claim {
        Claim {
            conn,
            group: GroupId(group),
            bytes: MIB,
        }
    }

    fn fill(queue: &mut Queue<()>, claim: Claim) -> usize {
        (0..100).take_while(|_| queue.admit(claim)).count()
    }

    #[test]
    fn memory_is_bounded_and_a_stuck_region_stops_no_other() {
        let mut queue = Queue::new(4 * MIB);
        let admitted = [1, 2, 3, 4, 5, 6, 7].map(|conn| fill(&mut queue, claim(conn, 1)));
        assert_eq!(admitted, [2, 2, 1, 1, 1, 1, 0]);
        assert_eq!(fill(&mut queue, claim(1, 2)), 1);
    }

    #[test]
    fn many_regions_do_not_lift_the_limit() {
        let mut queue = Queue::<()>::new(4 * MIB);
        let admitted = (0..100).filter(|group| queue.admit(claim(group % 5, *group)));
        assert_eq!(admitted.count(), 12);
    }

    #[test]
    fn a_new_request_overtakes_only_connections_at_their_cap() {
        let mut queue = Queue::new(8 * MIB);
        assert_eq!(fill(&mut queue, claim(1, 1)), 4);
        queue.waiting.push_back((claim(1, 1), ()));
        assert_eq!(fill(&mut queue, claim(2, 1)), 4);
        queue.waiting.push_back((claim(2, 1), ()));
        queue.release(claim(2, 1));
        assert!(!queue.admit(claim(2, 1)));
        assert_eq!(queue.admit_waiting(), [(claim(2, 1), ())]);
        assert_eq!(queue.waiting, [(claim(1, 1), ())]);
    }

    #[test]
    fn a_few_short_requests_pass_the_copy_of_their_own_mount() {
        let mut queue = Queue::new(8 * MIB);
        assert_eq!(fill(&mut queue, claim(1, 1)), 4);
        let short = Claim {
            bytes: SHORT_BYTES_MAX,
            ..claim(1, 1)
        };
        assert_eq!(fill(&mut queue, short), 4);
        queue.release(short);
        assert_eq!(fill(&mut queue, short), 1);
    }
}
