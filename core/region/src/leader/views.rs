//! Records which clients hold views of which inodes (P8).
//!
//! The table tracks holders, outstanding recalls, and the inodes with a pending change, of which no view is granted. Like
//! the lease table, it uses no region state, messages or clock. It is not replicated: the next leader waits for every
//! session that may hold views.
//!
//! ```text
//!  change ──block new views──▶ recall others' views ──all invalidated or expired──▶ propose ──applied──▶ allow new views
//! ```
//!
//! Views are small and numerous, so they are short-lived. A client uses none that is older than [`VIEW_LIFE`], and the
//! table drops older ones in two generations.

use alloc::vec::Vec;
use core::time::Duration;

use polyfs_collections::{SortedMap, SortedSet};
use polyfs_schema::ids::SessionId;
use polyfs_schema::limits::{LEASE_RENEWAL, LEASE_TERM, VIEW_LIFE, VIEWS_PER_SESSION};
use polyfs_schema::place::{Bucket, Ino, Place};
use polyfs_schema::planted;
use polyfs_schema::request::{Aside, LeaseSerial};
use polyfs_schema::time::Instant;

use super::port::Token;

/// A waiting client resends its request or renews its leases well within this time.
const UNRESPONSIVE_AFTER: Duration = LEASE_RENEWAL.saturating_mul(2);

/// An inode, and the session that holds a view of it.
pub(super) type ViewKey = (Ino, SessionId);

/// The client that makes a change or requests a view.
#[derive(Clone, Copy, Debug)]
pub(super) struct Requester<'a> {
    pub(super) session: SessionId,
    pub(super) aside: &'a Aside,
}

impl Requester<'_> {
    /// Whether the requester invalidates this view itself, so that its change need not recall it.
    fn invalidates_itself(&self, ino: Ino, holder: SessionId, generation: u64) -> bool {
        self.session == holder
            && generation <= self.aside.generation
            && self.aside.inos.contains(&ino)
    }
}

/// A proposal that changes an inode.
#[derive(Clone, Copy, Debug)]
struct PendingChange {
    /// The session that invalidates its own views for this change, and up to which generation.
    by: Option<(SessionId, u64)>,
}

/// Maps each view to the generation in which its holder requested it. It is flat because most inodes have one holder: a map
/// per inode would take five times the memory.
type Holders = SortedMap<ViewKey, u64>;

/// All views of one region.
#[derive(Debug, Default)]
pub(super) struct ViewTable {
    /// Views granted since the table last aged.
    young: Holders,
    /// Views granted in the period before that.
    old: Holders,
    /// How many views each session was granted since the table last aged.
    granted: SortedMap<SessionId, usize>,
    ages_at: Instant,
    /// When each session's views expire, by this machine's clock.
    terms: SortedMap<SessionId, Instant>,
    /// When each session's latest request arrived.
    last_request: SortedMap<SessionId, Instant>,
    /// Outstanding recalls, each with the latest serial at the time it was sent.
    recalls: SortedMap<ViewKey, LeaseSerial>,
    changing: SortedMap<Ino, SortedMap<Token, PendingChange>>,
    /// The inodes that each proposal changes.
    changed_by: SortedMap<Token, Vec<Ino>>,
    /// Proposals with an unknown outcome, each with the latest token at that time. Once a later proposal is applied, the
    /// unknown one can no longer commit.
    unresolved: SortedMap<Token, Token>,
    last: LeaseSerial,
}

impl ViewTable {
    /// An empty table for a leader of this term.
    pub(super) fn new(now: Instant, term: u64) -> Self {
        Self {
            last: LeaseSerial { term, number: 0 },
            ages_at: now + VIEW_LIFE,
            ..Self::default()
        }
    }

    /// Extends a session's views to `until`.
    pub(super) fn extend_term(&mut self, session: SessionId, until: Instant) {
        let term = self.terms.entry(session).or_insert(until);
        *term = (*term).max(until);
    }

    /// Records the arrival of a request.
    pub(super) fn note_request(&mut self, session: SessionId, now: Instant) {
        self.last_request.insert(session, now);
    }

    /// Whether a session has lately neither sent a request nor had its term extended.
    pub(super) fn is_unresponsive(&self, session: SessionId, now: Instant) -> bool {
        let (request, term) = (self.last_request.get(&session), self.terms.get(&session));
        request.is_none_or(|at| *at + UNRESPONSIVE_AFTER < now)
            && term.is_none_or(|until| *until + UNRESPONSIVE_AFTER < now + LEASE_TERM)
    }

    /// Expires the views of an ended session.
    pub(super) fn end(&mut self, session: SessionId) {
        self.terms.remove(&session);
    }

    /// Whether a session may still use any view.
    pub(super) fn is_used_by(&self, session: SessionId, now: Instant) -> bool {
        let mut cached = self.young.keys().chain(self.old.keys());
        !self.is_expired(session, now) && cached.any(|(_, holder)| *holder == session)
    }

    fn is_expired(&self, session: SessionId, now: Instant) -> bool {
        self.terms.get(&session).is_none_or(|until| *until <= now)
    }

    /// Whether a view of the inode may be granted: any pending change is the requester's own, and one that it knows of.
    pub(super) fn may_grant(&self, ino: Ino, to: Requester<'_>) -> bool {
        let own = |change: &PendingChange| {
            change
                .by
                .is_some_and(|(of, upto)| of == to.session && to.aside.generation <= upto)
        };
        let is_changing = self
            .changing
            .get(&ino)
            .is_some_and(|changing| !changing.values().all(own));
        let granted = self.granted.get(&to.session).copied().unwrap_or_default();
        // Renewing a view does not count against the limit, so a client that fills a directory keeps its view of it.
        let has = || self.young.contains_key(&(ino, to.session));
        to.aside.generation > 0
            && (!is_changing || planted!("view_granted_while_barred"))
            && !self.recalls.contains_key(&(ino, to.session))
            && (granted < VIEWS_PER_SESSION || has())
    }

    /// A new grant's serial.
    pub(super) fn next_serial(&mut self) -> LeaseSerial {
        self.last.number += 1;
        self.last
    }

    /// Grants a view.
    pub(super) fn grant(&mut self, ino: Ino, to: Requester<'_>) {
        let (session, generation) = (to.session, to.aside.generation);
        let latest = self.young.entry((ino, session)).or_insert_with(|| {
            *self.granted.entry(session).or_default() += 1;
            generation
        });
        // Duplicates of a request may arrive in any order.
        *latest = (*latest).max(generation);
    }

    /// The views of an inode. A holder may appear twice.
    fn of(&self, ino: Ino) -> impl Iterator<Item = (&ViewKey, &u64)> {
        let all = (ino, SessionId(0))..=(ino, SessionId(u64::MAX));
        self.old.range(all.clone()).chain(self.young.range(all))
    }

    fn holders(&self, ino: Ino) -> SortedMap<SessionId, u64> {
        let mut holders: SortedMap<SessionId, u64> = SortedMap::new();
        for ((_, session), generation) in self.of(ino) {
            let latest = holders.entry(*session).or_default();
            *latest = (*latest).max(*generation);
        }
        holders
    }

    fn remove(&mut self, view: ViewKey) {
        self.recalls.remove(&view);
        self.young.remove(&view);
        self.old.remove(&view);
    }

    /// Recalls the views of an inode that are not exempt. Returns the views to wait for, and the recalls to send.
    fn recall(
        &mut self,
        now: Instant,
        ino: Ino,
        is_exempt: impl Fn(SessionId, u64) -> bool,
    ) -> (SortedSet<ViewKey>, Vec<(ViewKey, LeaseSerial)>) {
        let (mut waits, mut out) = (SortedSet::new(), Vec::new());
        if planted!("view_not_recalled") {
            return (waits, out);
        }
        for (session, generation) in self.holders(ino) {
            if is_exempt(session, generation) {
                continue;
            }
            if self.is_expired(session, now) {
                // If it is already recalled, `expire` reports it to its waiters.
                if !self.recalls.contains_key(&(ino, session)) {
                    self.remove((ino, session));
                }
                continue;
            }
            waits.insert((ino, session));
            if !self.recalls.contains_key(&(ino, session)) {
                self.recalls.insert((ino, session), self.last);
                out.push(((ino, session), self.last));
            }
        }
        (waits, out)
    }

    /// Blocks new views of the inodes for a proposal. Returns the views that must be invalidated first, and the recalls to
    /// send.
    pub(super) fn begin_change(
        &mut self,
        now: Instant,
        token: Token,
        inos: &[Ino],
        by: Requester<'_>,
    ) -> (SortedSet<ViewKey>, Vec<(ViewKey, LeaseSerial)>) {
        let (mut waits, mut out) = (SortedSet::new(), Vec::new());
        for ino in inos {
            let (waited, recalls) = self.recall(now, *ino, |session, generation| {
                by.invalidates_itself(*ino, session, generation)
            });
            waits.extend(waited);
            out.extend(recalls);
            let own = by
                .aside
                .inos
                .contains(ino)
                .then_some((by.session, by.aside.generation));
            let changing = self.changing.entry(*ino).or_default();
            changing.insert(token, PendingChange { by: own });
        }
        if !inos.is_empty() {
            self.changed_by.insert(token, inos.to_vec());
        }
        (waits, out)
    }

    /// A proposal was applied, so its outcome is final.
    pub(super) fn applied(&mut self, token: Token) {
        self.end_change(token);
        let over =
            |(unresolved, newest): (&Token, &Token)| (*newest < token).then_some(*unresolved);
        let over: Vec<Token> = self.unresolved.iter().filter_map(over).collect();
        for unresolved in over {
            self.unresolved.remove(&unresolved);
            self.end_change(unresolved);
        }
    }

    /// The outcome of a proposal is unknown. It may be in the log, but only ahead of any proposal after `newest`.
    pub(super) fn unknown(&mut self, token: Token, newest: Token) {
        if self.changed_by.contains_key(&token) {
            self.unresolved.insert(token, newest);
        }
    }

    fn end_change(&mut self, token: Token) {
        for ino in self.changed_by.remove(&token).unwrap_or_default() {
            if let Some(changing) = self.changing.get_mut(&ino) {
                changing.remove(&token);
                if changing.is_empty() {
                    self.changing.remove(&ino);
                }
            }
        }
    }

    /// Whether another session may use a view of the inode.
    pub(super) fn is_cached_elsewhere(&self, now: Instant, ino: Ino, session: SessionId) -> bool {
        let mut holders = self.of(ino).map(|((_, holder), _)| *holder);
        holders.any(|holder| holder != session && !self.is_expired(holder, now))
            && !planted!("view_beside_exclusive")
    }

    /// The inodes of a bucket that other sessions have views of. May repeat.
    pub(super) fn cached_in_bucket(
        &self,
        now: Instant,
        bucket: Bucket,
        session: SessionId,
    ) -> Vec<Ino> {
        let bound = |place| (Ino::new(Place(place), 0), SessionId(0));
        let all = bound(bucket.places().start)..bound(bucket.places().end);
        let views = self.old.range(all.clone()).chain(self.young.range(all));
        views
            .filter(|((_, holder), _)| *holder != session && !self.is_expired(*holder, now))
            .map(|((ino, _), _)| *ino)
            .collect()
    }

    /// Recalls the views of all other sessions, so that this one can get the exclusive content lease.
    pub(super) fn recall_others(
        &mut self,
        now: Instant,
        ino: Ino,
        session: SessionId,
    ) -> Vec<(ViewKey, LeaseSerial)> {
        self.recall(now, ino, |holder, _| holder == session).1
    }

    /// A session has invalidated a view. Returns false if that answers an earlier recall.
    pub(super) fn on_invalidated(&mut self, view: ViewKey, serial: LeaseSerial) -> bool {
        let current = self
            .recalls
            .get(&view)
            .is_some_and(|recalled| *recalled <= serial);
        if current {
            self.remove(view);
        }
        current
    }

    /// A session has invalidated all its views up to this generation. It keeps later ones, because this report may be
    /// delayed. Returns the recalls that are thereby answered.
    pub(super) fn on_all_invalidated(
        &mut self,
        session: SessionId,
        generation: u64,
    ) -> Vec<ViewKey> {
        for table in [&mut self.young, &mut self.old] {
            table.retain(|(_, holder), of| *holder != session || *of > generation);
        }
        let kept = |ino: &Ino| self.holders(*ino).contains_key(&session);
        let answered = |(ino, holder): &&ViewKey| *holder == session && !kept(ino);
        let answered: Vec<ViewKey> = self.recalls.keys().filter(answered).copied().collect();
        for view in &answered {
            self.recalls.remove(view);
        }
        answered
    }

    /// The outstanding recalls to a session.
    pub(super) fn recalled_from(&self, session: SessionId) -> Vec<(Ino, LeaseSerial)> {
        let of = |((ino, holder), serial): (&ViewKey, &LeaseSerial)| {
            (*holder == session).then_some((*ino, *serial))
        };
        self.recalls.iter().filter_map(of).collect()
    }

    /// Removes and returns the recalled views whose holder's term is over.
    pub(super) fn expire(&mut self, now: Instant) -> Vec<ViewKey> {
        let over: Vec<ViewKey> = self
            .recalls
            .keys()
            .filter(|(_, session)| self.is_expired(*session, now))
            .copied()
            .collect();
        for view in &over {
            self.remove(*view);
        }
        over
    }

    /// When the next recalled view expires.
    pub(super) fn timeout(&self) -> Option<Instant> {
        let until = |(_, session): &ViewKey| self.terms.get(session).copied().unwrap_or_default();
        self.recalls.keys().map(until).min()
    }

    /// Drops views that are too old to be used. Drops all once every term is over, because a quiescent group gets no more
    /// ticks.
    pub(super) fn age(&mut self, now: Instant) {
        if self.terms.values().all(|until| *until <= now) {
            self.young.clear();
            self.old.clear();
            self.granted.clear();
        }
        if now < self.ages_at {
            return;
        }
        self.ages_at = now + VIEW_LIFE;
        self.old = core::mem::take(&mut self.young);
        self.granted.clear();
        self.terms.retain(|_, until| now < *until);
        self.last_request
            .retain(|_, at| now <= *at + UNRESPONSIVE_AFTER);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use polyfs_schema::place::Place;

    const A: SessionId = SessionId(1);
    const B: SessionId = SessionId(2);

    fn dir() -> Ino {
        Ino::new(Place(5), 1)
    }

    fn aside(generation: u64, inos: &[Ino]) -> Aside {
        Aside {
            generation,
            inos: inos.to_vec(),
        }
    }

    fn at(ms: u64) -> Instant {
        Instant(0) + Duration::from_millis(ms)
    }

    /// Both sessions have a view of the directory, and their terms end at 2 s.
    fn table_with_views() -> ViewTable {
        let mut table = ViewTable::new(at(0), 7);
        for session in [A, B] {
            table.extend_term(session, at(2000));
            table.next_serial();
            let aside = aside(1, &[]);
            let to = Requester {
                session,
                aside: &aside,
            };
            assert!(table.may_grant(dir(), to));
            table.grant(dir(), to);
        }
        table
    }

    #[test]
    fn a_session_is_unresponsive_without_requests_and_renewals() {
        let mut table = table_with_views();
        assert!(!table.is_unresponsive(A, at(1000)) && table.is_unresponsive(A, at(1001)));
        table.note_request(A, at(900));
        table.extend_term(B, at(2900));
        for session in [A, B] {
            assert!(
                !table.is_unresponsive(session, at(1900))
                    && table.is_unresponsive(session, at(1901))
            );
        }
    }

    #[test]
    fn a_change_recalls_and_blocks_the_views_of_other_sessions() {
        let mut table = table_with_views();
        let own = aside(1, &[dir()]);
        let (a, b) = (
            Requester {
                session: A,
                aside: &own,
            },
            Requester {
                session: B,
                aside: &own,
            },
        );
        let (waits, recalls) = table.begin_change(at(1), Token(1), &[dir()], a);
        assert_eq!(waits, SortedSet::from([(dir(), B)]));
        let serial = LeaseSerial { term: 7, number: 2 };
        assert_eq!(recalls, [((dir(), B), serial)]);
        // Another change by the same client needs no further recall.
        let (waits, recalls) = table.begin_change(at(1), Token(2), &[dir()], a);
        assert_eq!((waits.len(), recalls.len()), (1, 0));
        assert!(
            table.may_grant(dir(), a),
            "a client invalidates its views for its own changes"
        );
        assert!(!table.may_grant(dir(), b));
        let earlier = LeaseSerial { term: 7, number: 1 };
        assert!(!table.on_invalidated((dir(), B), earlier));
        assert!(table.on_invalidated((dir(), B), serial));
        table.applied(Token(1));
        assert!(!table.may_grant(dir(), b), "the second change is pending");
        table.applied(Token(2));
        assert!(table.may_grant(dir(), b));
        // A change by B recalls A's view, which was never recalled.
        let (waits, _) = table.begin_change(at(2), Token(3), &[dir()], b);
        assert_eq!(waits, SortedSet::from([(dir(), A)]));
    }

    #[test]
    fn an_abandoned_change_recalls_the_later_views_of_its_sender() {
        let mut table = table_with_views();
        let later = aside(2, &[]);
        table.grant(
            dir(),
            Requester {
                session: A,
                aside: &later,
            },
        );
        let given_up = aside(1, &[dir()]);
        let late = Requester {
            session: A,
            aside: &given_up,
        };
        let (waits, _) = table.begin_change(at(1), Token(1), &[dir()], late);
        assert_eq!(waits, SortedSet::from([(dir(), A), (dir(), B)]));
        let now = Requester {
            session: A,
            aside: &later,
        };
        assert!(
            !table.may_grant(dir(), now),
            "the client no longer tracks that change"
        );
    }

    #[test]
    fn invalidating_all_views_spares_later_generations() {
        let mut table = table_with_views();
        let later = Ino::new(Place(5), 2);
        let since = aside(2, &[]);
        let b = Requester {
            session: B,
            aside: &since,
        };
        table.grant(later, b);
        let own = aside(1, &[dir(), later]);
        let a = Requester {
            session: A,
            aside: &own,
        };
        let (waits, _) = table.begin_change(at(1), Token(1), &[dir(), later], a);
        assert_eq!(waits, SortedSet::from([(dir(), B), (later, B)]));
        assert_eq!(table.on_all_invalidated(B, 1), [(dir(), B)]);
        assert!(table.is_used_by(B, at(2)));
        assert_eq!(table.on_all_invalidated(B, 2), [(later, B)]);
        assert!(!table.is_used_by(B, at(2)) && table.is_used_by(A, at(2)));
    }

    /// The leader waits for an ended session as long as it may use any view.
    #[test]
    fn an_old_view_counts_as_used_until_it_is_dropped() {
        let mut table = table_with_views();
        let aged = at(0) + VIEW_LIFE;
        table.extend_term(A, aged + VIEW_LIFE);
        table.age(aged);
        assert!(table.is_used_by(A, aged));
        table.age(aged + VIEW_LIFE);
        assert!(!table.is_used_by(A, aged));
    }

    #[test]
    fn nothing_is_kept_when_all_terms_are_over() {
        let mut table = table_with_views();
        table.age(at(1999));
        assert_eq!(table.holders(dir()).len(), 2);
        table.age(at(2000));
        assert_eq!(table.holders(dir()).len(), 0);
    }

    #[test]
    fn an_expired_view_is_not_awaited() {
        let mut table = table_with_views();
        table.extend_term(B, at(2500));
        let nobody = aside(0, &[]);
        let cluster = Requester {
            session: SessionId::CLUSTER,
            aside: &nobody,
        };
        let (waits, _) = table.begin_change(at(1), Token(1), &[dir()], cluster);
        assert_eq!(waits.len(), 2);
        assert_eq!(table.timeout(), Some(at(2000)));
        assert_eq!(table.expire(at(2000)), [(dir(), A)]);
        assert_eq!(table.recalled_from(B).len(), 1);
        let (waits, _) = table.begin_change(at(2500), Token(2), &[dir()], cluster);
        assert_eq!(waits.len(), 0);
    }

    #[test]
    fn an_unknown_proposal_blocks_views_until_a_later_one_is_applied() {
        let mut table = table_with_views();
        let nobody = aside(1, &[]);
        let a = Requester {
            session: A,
            aside: &nobody,
        };
        let other = Ino::new(Place(5), 2);
        table.begin_change(at(1), Token(1), &[other], a);
        table.unknown(Token(1), Token(4));
        table.applied(Token(3));
        assert!(!table.may_grant(other, a));
        table.applied(Token(5));
        assert!(table.may_grant(other, a));
    }
}
