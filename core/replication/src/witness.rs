//! Decides when a leader sends an entry to its group's witness replica (P25).
//!
//! A witness votes only for a log that is as long as its own. So it gets an entry only once the other storage replica has
//! synced it, or that replica could not replace a failed leader. While that replica is away or far behind, the leader is
//! *alone*, and its own sync suffices. To Raft, all of this is a slow link.

use core::time::Duration;

use polyfs_schema::time::Instant;

/// The leader goes on alone once the other replica has made no progress for this long.
const PATIENCE: Duration = Duration::from_secs(1);
/// The same if that replica's node is unreachable. Each region pays it once per leadership.
const UNREACHABLE_PATIENCE: Duration = Duration::from_millis(100);
/// Commits wait for the other replica again once it is less than this far behind.
const REJOIN_LAG: Duration = Duration::from_millis(500);

/// What a leader knows about the other storage replica.
#[derive(Clone, Copy, Debug)]
pub struct Partner {
    /// The last index that it has synced; 0 until it has responded to this leader.
    pub synced: u64,
    /// Whether it lacks committed entries.
    pub is_behind: bool,
    /// Whether its node responds.
    pub is_reachable: bool,
    /// The extra time for a commit, on a leader that is slow itself.
    pub allowance: Duration,
}

#[derive(Clone, Copy, Debug, Default)]
enum Mode {
    #[default]
    Together,
    /// An entry waits for the partner, which has been at `synced` since that time.
    Waiting { synced: u64, since: Instant },
    /// The partner's lag is the time that it takes to reach `target`, which the witness got at `since`.
    Alone { target: u64, since: Instant },
}

/// The state of one leadership.
#[derive(Debug, Default)]
pub struct WitnessGate {
    mode: Mode,
    /// The highest index that was admitted.
    admitted: u64,
}

impl WitnessGate {
    /// Whether the witness may get the entries up to `index`, which the leader has synced. If not, ask again soon.
    pub fn admits(&mut self, now: Instant, index: u64, partner: Partner) -> bool {
        if let Mode::Alone { target, since } = self.mode
            && partner.synced >= target
        {
            let is_near = partner.synced >= self.admitted || now.since(since) < REJOIN_LAG;
            let (target, since) = (index.max(self.admitted), now);
            self.mode = match is_near {
                true => Mode::Together,
                false => Mode::Alone { target, since },
            };
        }
        let patience = match partner.is_reachable {
            true => PATIENCE + partner.allowance,
            false => UNREACHABLE_PATIENCE,
        };
        self.mode = match self.mode {
            alone @ Mode::Alone { .. } => alone,
            _ if index <= partner.synced => Mode::Together,
            // Progress through committed entries does not count: there may be hours of those.
            Mode::Waiting { synced, since } if partner.synced == synced || partner.is_behind => {
                match now.since(since) < patience {
                    true => Mode::Waiting { synced, since },
                    false => Mode::Alone {
                        target: index,
                        since: now,
                    },
                }
            }
            Mode::Together | Mode::Waiting { .. } => Mode::Waiting {
                synced: partner.synced,
                since: now,
            },
        };
        let admits = !matches!(self.mode, Mode::Waiting { .. });
        if admits {
            self.admitted = self.admitted.max(index);
        }
        admits
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const fn at(synced: u64) -> Partner {
        Partner {
            synced,
            is_behind: false,
            is_reachable: true,
            allowance: Duration::ZERO,
        }
    }

    fn behind(synced: u64) -> Partner {
        Partner {
            is_behind: true,
            ..at(synced)
        }
    }

    /// Each step has the time in milliseconds, the index, the partner, and whether the entry is admitted.
    #[track_caller]
    fn check(steps: &[(u64, u64, Partner, bool)]) {
        let mut gate = WitnessGate::default();
        for (millis, index, partner, expected) in steps {
            let now = Instant(0) + Duration::from_millis(*millis);
            assert_eq!(gate.admits(now, *index, *partner), *expected, "at {millis}");
        }
    }

    #[test]
    fn a_slow_partner_is_awaited_while_it_makes_progress() {
        check(&[
            (0, 9, at(5), false),
            (900, 9, at(6), false),
            (1800, 9, at(8), false),
            (2700, 9, at(9), true),
            (9000, 10, at(9), false),
        ]);
    }

    #[test]
    fn a_partner_is_left_behind_once_and_awaited_again_when_it_is_near() {
        check(&[
            (0, 6, at(5), false),
            (999, 6, at(5), false),
            (1000, 6, at(5), true),
            (1001, 900, behind(5), true),
            (60_000, 1000, behind(10), true),
            (60_500, 1050, behind(500), true),
            (61_000, 1100, behind(1000), true),
            (61_100, 1110, behind(1099), true),
            (61_200, 1120, behind(1100), false),
            (61_300, 1120, at(1120), true),
        ]);
    }

    #[test]
    fn a_partner_that_has_caught_up_in_a_pause_is_awaited_at_once() {
        check(&[
            (0, 6, at(5), false),
            (1000, 6, at(5), true),
            (90_000, 7, at(6), false),
        ]);
    }

    #[test]
    fn a_new_leader_waits_neither_for_a_long_catch_up_nor_long_for_an_absent_node() {
        check(&[
            (0, 900, behind(0), false),
            (500, 900, behind(10), false),
            (1000, 900, behind(20), true),
        ]);
        let absent = Partner {
            is_reachable: false,
            ..behind(0)
        };
        check(&[(0, 9, absent, false), (100, 9, absent, true)]);
    }
}
