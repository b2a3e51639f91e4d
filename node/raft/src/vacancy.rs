//! For how long a group was without a leader before this one: so much of the leases of earlier leaders has run out (P8).
//!
//! Owns when this replica last had to do with any leader, and what its voters say of that. Whoever confirmed a lease did so with a
//! majority, and one of that majority has voted for this leader. Only spans travel, never times of day.
//! (docs/design/caching.md)

use std::time::Duration;

use parking_lot::Mutex;
use polyfs_schema::limits::{ANSWER_REACH, EXITED_LEADER_LEASE, RAFT_ELECTION_MIN};
use polyfs_schema::planted;
use polyfs_schema::time::Instant;

/// See the module.
#[derive(Debug)]
pub(super) struct Vacancy(Mutex<Known>);

#[derive(Debug)]
struct Known {
    /// What was before, this process can't know.
    opened: Instant,
    /// When a leader spoke last: to this replica, or this replica as one.
    contact: Option<Instant>,
    /// The latest term in which it has spoken as the leader.
    led: u64,
    /// The latest that it has handed over.
    handed_over: Option<u64>,
    /// Of its latest candidacy: the term, and since when neither it nor any of its voters had to do with a leader.
    candidacy: Option<(u64, Instant)>,
    /// The term whose leader lease was ended early, and when that leader was last heard since.
    waived: Option<(u64, Option<Instant>)>,
}

impl Vacancy {
    pub(super) fn new(opened: Instant) -> Self {
        Self(Mutex::new(Known {
            opened,
            contact: None,
            led: 0,
            handed_over: None,
            candidacy: None,
            waived: None,
        }))
    }

    /// Something has come from a leader, and consensus has yet to see it.
    pub(super) fn heard(&self, now: Instant) {
        let mut known = self.0.lock();
        known.contact = known.contact.max(Some(now));
    }

    /// As [`Self::heard`], from the leader of `term`.
    pub(super) fn heard_in(&self, term: u64, now: Instant) {
        self.heard(now);
        if let Some((waived, heard)) = &mut self.0.lock().waived
            && *waived == term
        {
            *heard = Some(now);
        }
    }

    /// Returns whether the lease of the leader of `term` may end now. If so, [`Self::lease_resumed`] guards that term.
    pub(super) fn waive_lease(&self, term: u64, now: Instant) -> bool {
        let mut known = self.0.lock();
        let silence = now.since(known.contact.unwrap_or(known.opened));
        let may_end =
            silence >= EXITED_LEADER_LEASE && known.waived.is_none_or(|(waived, _)| waived <= term);
        if may_end {
            known.waived = Some((term, None));
        }
        may_end
    }

    /// Whether a leader whose lease was waived has been heard again within one lease. openraft never restores that lease, but
    /// the leader relies on it, so the replica must neither grant nor count a vote.
    pub(super) fn lease_resumed(&self, now: Instant) -> bool {
        let heard = self.0.lock().waived.and_then(|(_, heard)| heard);
        heard.is_some_and(|at| now.since(at) < RAFT_ELECTION_MIN)
            && !planted!("waived_lease_never_resumes")
    }

    /// This replica is about to send something as the leader of a term.
    pub(super) fn speaks(&self, term: u64, now: Instant) {
        let mut known = self.0.lock();
        known.contact = known.contact.max(Some(now));
        known.led = known.led.max(term);
    }

    /// This replica is about to release its voters from standing by it in a term.
    pub(super) fn hands_over(&self, term: u64) {
        let mut known = self.0.lock();
        known.handed_over = known.handed_over.max(Some(term));
    }

    /// Whether it has. Consensus would forget that if it were shelved, and take their answers for promises again.
    pub(super) fn has_handed_over(&self, term: u64) -> bool {
        self.0.lock().handed_over == Some(term) && !planted!("quiet_after_handover")
    }

    /// Whether a leader has spoken since then.
    pub(super) fn had_contact_since(&self, since: Instant) -> bool {
        self.0.lock().contact > Some(since)
    }

    /// What it tells a candidate, once its vote is given.
    pub(super) fn silence(&self, now: Instant) -> Duration {
        let known = self.0.lock();
        now.since(known.contact.unwrap_or(known.opened))
    }

    /// A vote for this replica has come, and consensus has yet to count it. Those after the victory were not needed.
    pub(super) fn granted(&self, term: u64, silence: Duration, now: Instant) {
        let mut known = self.0.lock();
        if term > known.led {
            // It claims nothing after a start: mounts have yet to find this node again.
            let own = known.contact.unwrap_or(now);
            let since = if planted!("voters_silence_ignored") {
                own
            } else {
                own.max(now - silence)
            };
            known.candidacy = known.candidacy.max(Some((term, since)));
        }
    }

    /// For so long at least no leader before that of `term` has been confirmed. Zero for one that needed no votes.
    pub(super) fn before(&self, term: u64, now: Instant) -> Duration {
        let won = self.0.lock().candidacy.filter(|(of, _)| *of == term);
        won.map_or(Duration::ZERO, |(_, since)| now.since(since + ANSWER_REACH))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    fn at(seconds: u32) -> Instant {
        Instant::default() + SECOND * seconds
    }

    #[test]
    fn the_vacancy_begins_with_the_last_contact_of_any_voter() {
        let vacancy = Vacancy::new(at(0));
        vacancy.heard(at(2));
        for (silence, vacant) in [(9, 8), (3, 3), (5, 3)] {
            vacancy.granted(7, SECOND * silence, at(10));
            assert_eq!(vacancy.before(7, at(10)), SECOND * vacant - ANSWER_REACH);
        }
        vacancy.speaks(7, at(10));
        vacancy.granted(7, Duration::ZERO, at(11));
        assert_eq!(vacancy.before(7, at(11)), SECOND * 4 - ANSWER_REACH);
        assert_eq!(vacancy.before(8, at(20)), Duration::ZERO);
        assert_eq!(vacancy.silence(at(12)), SECOND * 2, "it has led itself");
    }

    #[test]
    fn a_lease_is_waived_only_after_silence_and_resumes_with_its_leader() {
        let vacancy = Vacancy::new(at(0));
        vacancy.heard_in(7, at(2));
        assert!(!vacancy.waive_lease(7, at(2) + Duration::from_millis(399)));
        assert!(vacancy.waive_lease(7, at(2) + Duration::from_millis(400)));
        vacancy.heard_in(6, at(3));
        assert!(!vacancy.lease_resumed(at(3)));
        vacancy.heard_in(7, at(4));
        assert!(!vacancy.waive_lease(6, at(4) + SECOND / 2));
        assert!(vacancy.lease_resumed(at(4) + SECOND / 2));
        assert!(!vacancy.lease_resumed(at(5)));
    }

    /// Cluster seed 199: the old leader was back in time to vote, told of no silence, and its dead mount was waited for in full.
    #[test]
    fn nothing_is_claimed_of_the_time_before_a_start() {
        let vacancy = Vacancy::new(at(5));
        assert_eq!(vacancy.silence(at(7)), SECOND * 2);
        vacancy.granted(3, Duration::MAX, at(7));
        assert_eq!(vacancy.before(3, at(7)), Duration::ZERO);
    }
}
