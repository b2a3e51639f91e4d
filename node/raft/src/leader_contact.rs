//! Tracks a replica's last contact with any leader, to bound how long the group was leaderless before an election (P8).
//!
//! That much of earlier leaders' leases has already expired. Each lease was confirmed by a quorum, and one member of
//! that quorum has voted for the new leader. Only durations are sent, never times (docs/design/caching.md).

use std::time::Duration;

use parking_lot::Mutex;
use polyfs_net::replica::LogId;
use polyfs_schema::limits::{ANSWER_REACH, EXITED_LEADER_LEASE, RAFT_ELECTION_MIN};
use polyfs_schema::time::Instant;

/// One replica's record of its contact with leaders.
#[derive(Debug)]
pub(super) struct LeaderContact(Mutex<Known>);

#[derive(Debug)]
struct Known {
    /// When the replica was opened. Earlier contacts are unknown.
    opened: Instant,
    /// When this replica last received a leader's message, or sent one as leader.
    contact: Option<Instant>,
    /// The latest term in which it has sent a message as leader.
    led: u64,
    /// The latest term whose leader it has heard.
    followed: u64,
    /// The latest term whose leadership it has transferred.
    transferred: Option<u64>,
    /// The latest term of another leader whose transfer is overdue.
    abandoned: Option<u64>,
    /// The term of its latest candidacy, and the last contact that it or any of its voters had with a leader.
    candidacy: Option<(u64, Instant)>,
    /// The term whose leader lease was ended early, and when that leader was last heard since.
    waived: Option<(u64, Option<Instant>)>,
    /// The highest commit index that a leader has announced, and when it last did.
    announced: Option<(u64, Instant)>,
}

impl LeaderContact {
    pub(super) fn new(opened: Instant) -> Self {
        Self(Mutex::new(Known {
            opened,
            contact: None,
            led: 0,
            followed: 0,
            transferred: None,
            abandoned: None,
            candidacy: None,
            waived: None,
            announced: None,
        }))
    }

    /// Records a leader's message, before Raft sees it.
    pub(super) fn heard(&self, now: Instant) {
        let mut known = self.0.lock();
        known.contact = known.contact.max(Some(now));
    }

    /// As [`Self::heard`], from the leader of `term`.
    pub(super) fn heard_from(&self, term: u64, now: Instant) {
        self.heard(now);
        let mut known = self.0.lock();
        known.followed = known.followed.max(term);
        if let Some((waived, heard)) = &mut known.waived
            && *waived == term
        {
            *heard = Some(now);
        }
    }

    /// Records the commit index in an append. A new leader knows the real one only once it has committed in its own term.
    pub(super) fn note_commit(&self, term: u64, commit: Option<LogId>, now: Instant) {
        if let Some(commit) = commit.filter(|it| it.committed_leader_id().term == term) {
            let mut known = self.0.lock();
            known.announced = known.announced.max(Some((commit.index(), now)));
        }
    }

    /// When a leader last announced its commit index, unless that is above `applied`.
    pub(super) fn caught_up_at(&self, applied: u64) -> Option<Instant> {
        let (commit, at) = self.0.lock().announced?;
        (applied >= commit).then_some(at)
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
    /// the leader relies on it, so the replica must neither grant nor count a vote. An abandoned leader relies on no lease.
    pub(super) fn lease_resumed(&self, now: Instant) -> bool {
        let known = self.0.lock();
        let serving = known
            .waived
            .filter(|(term, _)| known.abandoned != Some(*term));
        let heard = serving.and_then(|(_, heard)| heard);
        heard.is_some_and(|at| now.since(at) < RAFT_ELECTION_MIN)
    }

    /// Records that this replica is about to send a message as the leader of `term`.
    pub(super) fn sends(&self, term: u64, now: Instant) {
        let mut known = self.0.lock();
        known.contact = known.contact.max(Some(now));
        known.led = known.led.max(term);
    }

    /// Records that this replica is about to transfer its leadership of `term`, which ends its followers' leases.
    pub(super) fn transfers(&self, term: u64) {
        let mut known = self.0.lock();
        known.transferred = known.transferred.max(Some(term));
    }

    /// Whether it has transferred `term`. It then serves nothing, so its timers must run until there is an election.
    pub(super) fn has_transferred(&self, term: u64) -> bool {
        self.0.lock().transferred == Some(term)
    }

    /// Records that the leader of `term` has begun a transfer, which is overdue.
    pub(super) fn abandon(&self, term: u64) {
        let mut known = self.0.lock();
        known.abandoned = known.abandoned.max(Some(term));
    }

    /// Whether the leader of `term` is known to serve nothing, although its messages may still arrive.
    pub(super) fn is_abandoned(&self, term: u64) -> bool {
        self.0.lock().abandoned == Some(term)
    }

    /// Whether the latest leader has seemed to exit, or serves nothing. Failed elections may have raised the term since.
    pub(super) fn is_leader_gone(&self) -> bool {
        let known = self.0.lock();
        let gone = known.abandoned.max(known.waived.map(|(term, _)| term));
        gone >= Some(known.followed.max(known.led))
    }

    /// Whether there was any contact after `since`.
    pub(super) fn had_contact_since(&self, since: Instant) -> bool {
        self.0.lock().contact > Some(since)
    }

    /// The time since the last contact, which is reported with a vote.
    pub(super) fn silence(&self, now: Instant) -> Duration {
        let known = self.0.lock();
        now.since(known.contact.unwrap_or(known.opened))
    }

    /// Records a vote for this replica, before Raft counts it. Votes after the victory are ignored.
    pub(super) fn granted(&self, term: u64, silence: Duration, now: Instant) {
        let mut known = self.0.lock();
        if term > known.led {
            // Without any contact since its start it claims no time: mounts have yet to find this node again.
            let own = known.contact.unwrap_or(now);
            let since = own.max(now - silence);
            known.candidacy = known.candidacy.max(Some((term, since)));
        }
    }

    /// A lower bound on the time for which no leader before that of `term` has been confirmed. Zero if it needed no
    /// votes.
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
    fn only_an_applied_commit_of_the_leaders_term_dates_a_follower() {
        let contact = LeaderContact::new(Instant(0));
        let commit = Some(crate::types::log_id(3, 9));
        contact.note_commit(3, commit, Instant(5));
        contact.note_commit(4, commit, Instant(6));
        assert_eq!(contact.caught_up_at(9), Some(Instant(5)));
        assert_eq!(
            contact.caught_up_at(8),
            None,
            "a lagging replica counts as current"
        );
    }

    #[test]
    fn the_vacancy_begins_with_the_last_contact_of_any_voter() {
        let leader_contact = LeaderContact::new(at(0));
        leader_contact.heard(at(2));
        for (silence, vacant) in [(9, 8), (3, 3), (5, 3)] {
            leader_contact.granted(7, SECOND * silence, at(10));
            assert_eq!(
                leader_contact.before(7, at(10)),
                SECOND * vacant - ANSWER_REACH
            );
        }
        leader_contact.sends(7, at(10));
        leader_contact.granted(7, Duration::ZERO, at(11));
        assert_eq!(leader_contact.before(7, at(11)), SECOND * 4 - ANSWER_REACH);
        assert_eq!(leader_contact.before(8, at(20)), Duration::ZERO);
        assert_eq!(
            leader_contact.silence(at(12)),
            SECOND * 2,
            "it has led itself"
        );
    }

    #[test]
    fn a_lease_is_waived_only_after_silence_and_resumes_with_its_leader() {
        let leader_contact = LeaderContact::new(at(0));
        leader_contact.heard_from(7, at(2));
        assert!(!leader_contact.waive_lease(7, at(2) + Duration::from_millis(399)));
        assert!(leader_contact.waive_lease(7, at(2) + Duration::from_millis(400)));
        leader_contact.heard_from(6, at(3));
        assert!(!leader_contact.lease_resumed(at(3)));
        leader_contact.heard_from(7, at(4));
        assert!(!leader_contact.waive_lease(6, at(4) + SECOND / 2));
        assert!(leader_contact.lease_resumed(at(4) + SECOND / 2));
        assert!(!leader_contact.lease_resumed(at(5)));
        for (abandoned, is_resumed) in [(6, true), (7, false)] {
            leader_contact.abandon(abandoned);
            assert_eq!(leader_contact.lease_resumed(at(4)), is_resumed);
        }
    }

    #[test]
    fn a_leader_is_gone_until_there_is_another() {
        let leader_contact = LeaderContact::new(at(0));
        leader_contact.heard_from(7, at(2));
        assert!(!leader_contact.is_leader_gone());
        assert!(leader_contact.waive_lease(7, at(3)));
        assert!(leader_contact.is_leader_gone());
        leader_contact.heard_from(9, at(4));
        assert!(!leader_contact.is_leader_gone());
        leader_contact.abandon(9);
        assert!(leader_contact.is_leader_gone());
        leader_contact.sends(10, at(5));
        assert!(!leader_contact.is_leader_gone());
    }

    /// A replica knows nothing of contacts before its start, so it must not claim that time.
    #[test]
    fn no_time_before_the_start_is_claimed() {
        let leader_contact = LeaderContact::new(at(5));
        assert_eq!(leader_contact.silence(at(7)), SECOND * 2);
        leader_contact.granted(3, Duration::MAX, at(7));
        assert_eq!(leader_contact.before(3, at(7)), Duration::ZERO);
    }
}
