//! Whether those that are well go on without the others: faults end among nodes that have a majority of every group, and
//! the rest stays as it is, for good.
//!
//! Owns the drawing of the rest, and the measuring of how long mounts wait for answers then.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use crate::cluster::{Cluster, atlas};
use crate::workload::Seat;

/// After the last fault among those that are well every call is answered within this.
const SERVED_AFTER: Duration = Duration::from_secs(5);
/// The same when their power had failed: what may have lost the end of its log waits for 5 s before it votes (P10).
const SERVED_AFTER_POWER: Duration = Duration::from_secs(10);
/// Calls that begin within this are watched.
const WATCHED: Duration = Duration::from_secs(5);
/// Past this nobody is served any more.
const GIVEN_UP: Duration = Duration::from_secs(60);
/// What was restarted last has come up by then.
const UP: Duration = Duration::from_secs(3);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

impl Cluster {
    /// Returns the longest that a mount then waits for an answer.
    pub(in crate::cluster) async fn recover(&self) -> Duration {
        // Suspects that start anew would wait a minute for a voter that is just being replaced (P10).
        self.until("suspect replicas are replaced", |cluster| {
            atlas::suspects(&cluster.shared) < 2
        })
        .await;
        self.world.sleep(UP).await;
        let rest = self.draw_rest();
        for number in &rest {
            let machine = &self.machines.nodes[*number];
            match self.world.random() % 3 {
                0 => self.power_off(*number),
                1 => machine.pause(),
                _ => self.world.network().isolate(machine),
            }
        }
        self.note(format!("nodes {rest:?} are gone for good"));
        if !rest.is_empty() {
            self.shared.seen.mark("went on without some nodes");
        }
        let power_fails = self.world.random().is_multiple_of(3);
        if power_fails {
            let well = (0..self.plan.nodes).filter(|number| !rest.contains(number));
            self.black_out(&well.collect(), false).await;
        }
        let longest = self.longest_wait(&self.seats_without(&rest)).await;
        self.note(format!("nobody waits for longer than {longest:?}"));
        let most = match power_fails {
            true => SERVED_AFTER_POWER,
            false => SERVED_AFTER,
        };
        // A node whose disk has rotted may refuse to start, which is one more failure.
        let mut down = self.shared.rotten.lock().clone();
        down.retain(|number| power_fails && !self.machines.nodes[*number].is_running());
        let lacks_quorum =
            !down.is_subset(&rest) && !atlas::keep_majorities(&(&down | &rest), &self.shared);
        if longest > most && !lacks_quorum {
            self.shared.laws.break_one(format!(
                "without nodes {rest:?} a call took {longest:?}, or none was made"
            ));
        }
        longest
    }

    /// The longest wait, from this moment, of the calls that these mounts have under way or make soon.
    async fn longest_wait(&self, seats: &BTreeSet<Seat>) -> Duration {
        let since = self.world.now();
        let answered = self.shared.notes.answered();
        let mut waits = BTreeMap::new();
        let mut longest = Duration::ZERO;
        loop {
            let now = self.world.now();
            let calls = self.shared.notes.under_way();
            let calls = calls.into_iter().filter(|(seat, _)| seats.contains(seat));
            let calls: BTreeSet<usize> = calls.flat_map(|(_, calls)| calls).collect();
            waits.retain(|call, _| calls.contains(call));
            if now < since + WATCHED {
                for call in &calls {
                    waits.entry(*call).or_insert(now);
                }
            }
            let current = waits.values().map(|begun| now - *begun).max();
            longest = longest.max(current.unwrap_or_default());
            let counts = self.shared.notes.answered();
            let idle = seats
                .iter()
                .any(|seat| counts.get(seat) <= answered.get(seat));
            if idle {
                longest = longest.max(now - since);
            }
            let is_over = now >= since + WATCHED && waits.is_empty() && !idle;
            if is_over || longest > GIVEN_UP {
                return longest;
            }
            self.world.sleep(POLL_INTERVAL).await;
        }
    }

    /// As many nodes as every group can do without.
    fn draw_rest(&self) -> BTreeSet<usize> {
        let mut rest = BTreeSet::new();
        let first = self.world.random();
        let count = u64::try_from(self.plan.nodes).expect("few");
        for step in 0..count {
            let number = usize::try_from((first % count + step) % count).expect("few");
            rest.insert(number);
            if !atlas::keep_majorities(&rest, &self.shared) {
                rest.remove(&number);
            }
        }
        rest
    }

    /// Mounts that are not where a node is gone.
    fn seats_without(&self, rest: &BTreeSet<usize>) -> BTreeSet<Seat> {
        let outside = (0..self.plan.mounts_outside).map(|n| Seat(u32::try_from(n).expect("few")));
        let inside = self.plan.mount_inside;
        let inside = inside.filter(|number| !rest.contains(number));
        outside
            .chain(inside.map(|_| crate::cluster::programs::INSIDE))
            .collect()
    }
}
