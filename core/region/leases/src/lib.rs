//! Records which clients may cache which file's content (P8).
//!
//! The table tracks holders, waiters and outstanding recalls, and alone decides conflicts. It uses no region state,
//! messages or clock: callers report events and get the consequences as return values.
#![no_std]
#![warn(missing_docs)]

extern crate alloc;

use alloc::collections::VecDeque;
use alloc::vec::Vec;

use polyfs_collections::{SortedMap, SortedSet};
use polyfs_schema::ids::SessionId;
use polyfs_schema::place::Ino;
use polyfs_schema::request::{LeaseKind, LeaseSerial, RecallKind};
use polyfs_schema::time::Instant;

/// The leader's ID of a query that waits for a lease or a flush.
pub type Ticket = u64;

/// A recall to send.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LeaseRecall {
    /// The holder.
    pub session: SessionId,
    /// The file.
    pub ino: Ino,
    /// The grant that is recalled.
    pub serial: LeaseSerial,
    /// The flush round, or zero for other recalls.
    pub round: u64,
    /// What the holder must do.
    pub want: RecallKind,
    /// The lease that the session holds according to this table.
    pub counted: LeaseKind,
}

#[derive(Debug)]
struct Holder {
    kind: LeaseKind,
    /// The last grant made to it.
    serial: LeaseSerial,
    /// The strongest outstanding recall.
    recalled: Option<RecallKind>,
    /// The grant was sent. A recall before that would make the client return a lease that it does not have yet.
    is_notified: bool,
}

#[derive(Debug)]
struct Waiter {
    session: SessionId,
    kind: LeaseKind,
    ticket: Ticket,
}

#[derive(Debug, Default)]
struct File {
    holders: SortedMap<SessionId, Holder>,
    queue: VecDeque<Waiter>,
    /// The queries that wait for the exclusive holder to commit its changes, each with its own round.
    flushes: Vec<(u64, Ticket)>,
    round: u64,
    /// How often a recalled holder has reported progress.
    progress_reports: u64,
}

/// All leases of one region.
#[derive(Debug, Default)]
pub struct LeaseTable {
    files: SortedMap<Ino, File>,
    /// A superset of the files with an outstanding recall. It is scanned after each input, and is much smaller than
    /// `files`.
    recalled: SortedSet<Ino>,
    /// When each session's leases expire, by this machine's clock.
    terms: SortedMap<SessionId, Instant>,
    last_serial: LeaseSerial,
}

impl File {
    fn conflicts(&self, session: SessionId, kind: LeaseKind) -> bool {
        self.holders.iter().any(|(holder, held)| {
            *holder != session
                && (kind == LeaseKind::Exclusive || held.kind == LeaseKind::Exclusive)
        })
    }

    fn has_earlier_waiter(&self, session: SessionId) -> bool {
        self.queue
            .front()
            .is_some_and(|first| first.session != session)
    }

    fn hold(&mut self, session: SessionId, kind: LeaseKind, serial: LeaseSerial) -> LeaseKind {
        let fresh = Holder {
            kind,
            serial,
            recalled: None,
            is_notified: true,
        };
        let held = self.holders.entry(session).or_insert(fresh);
        assert!(held.serial <= serial, "a holder's serial only rises");
        held.kind = held.kind.max(kind);
        held.serial = serial;
        // An outstanding recall names an earlier grant, so its response will be ignored. It must be sent again.
        held.recalled = None;
        held.is_notified = true;
        let kind = held.kind;
        assert!(
            kind == LeaseKind::Shared || self.holders.len() == 1,
            "an exclusive lease is granted only to the sole holder (P8)"
        );
        kind
    }

    /// A waiter has retried, so the recalls are sent again. One may have been lost with its connection, and a holder that
    /// keeps renewing would never become overdue.
    fn reset_recalls(&mut self) {
        for held in self.holders.values_mut() {
            held.recalled = held.recalled.filter(|want| *want == RecallKind::Flush);
            // By now it has received the grant, or is dead.
            held.is_notified = true;
        }
    }

    /// The recalls that a `kind` lease for `session` needs, except those that are outstanding.
    fn recalls(&mut self, ino: Ino, session: SessionId, kind: LeaseKind) -> Vec<LeaseRecall> {
        let want = match kind {
            LeaseKind::Shared => RecallKind::Share,
            LeaseKind::Exclusive => RecallKind::Release,
        };
        let is_conflicting =
            |held: &Holder| kind == LeaseKind::Exclusive || held.kind == LeaseKind::Exclusive;
        let mut out = Vec::new();
        for (holder, held) in &mut self.holders {
            if *holder != session
                && held.is_notified
                && is_conflicting(held)
                && held.recalled < Some(want)
            {
                held.recalled = Some(want);
                out.push(LeaseRecall {
                    session: *holder,
                    ino,
                    serial: held.serial,
                    round: 0,
                    want,
                    counted: held.kind,
                });
            }
        }
        out
    }
}

impl LeaseTable {
    /// An empty table for a leader of this term.
    pub fn new(term: u64) -> Self {
        Self {
            last_serial: LeaseSerial { term, number: 0 },
            ..Self::default()
        }
    }

    /// Extends a session's leases to `until`.
    pub fn extend_term(&mut self, session: SessionId, until: Instant) {
        let term = self.terms.entry(session).or_insert(until);
        *term = (*term).max(until);
    }

    /// Extends the leases of all sessions to `until`.
    pub fn extend_all_terms(&mut self, until: Instant) {
        for term in self.terms.values_mut() {
            *term = (*term).max(until);
        }
    }

    /// Grants the lease unless a holder or waiter conflicts. Returns the kind now held, its serial, and the recalls to send
    /// after the grant.
    pub fn try_take(
        &mut self,
        ino: Ino,
        session: SessionId,
        kind: LeaseKind,
    ) -> Option<(LeaseKind, LeaseSerial, Vec<LeaseRecall>)> {
        let file = self.files.entry(ino).or_default();
        let holds = file
            .holders
            .get(&session)
            .is_some_and(|held| held.kind >= kind);
        if !holds && (file.conflicts(session, kind) || file.has_earlier_waiter(session)) {
            return None;
        }
        let serial = self.last_serial.advance();
        let held = file.hold(session, kind, serial);
        let mut recalls = self.recall_for_first(ino);
        recalls.extend(self.repeat_flush_recall(ino));
        self.check_invariants(ino);
        Some((held, serial, recalls))
    }

    /// Adopts a lease that an earlier leader granted (P8). Returns false if another holder conflicts.
    pub fn adopt(&mut self, ino: Ino, session: SessionId, kind: LeaseKind) -> bool {
        let serial = LeaseSerial::taken_up(self.last_serial.term);
        let file = self.files.entry(ino).or_default();
        if file.conflicts(session, kind) {
            self.prune(ino);
            return false;
        }
        match file.holders.get_mut(&session) {
            // This leader's own grant keeps its serial, which is the later one. It may be weaker than the adopted lease.
            Some(held) => held.kind = held.kind.max(kind),
            None => {
                file.hold(session, kind, serial);
            }
        }
        self.check_invariants(ino);
        true
    }

    /// Repeats a flush recall for the exclusive holder's latest grant.
    fn repeat_flush_recall(&mut self, ino: Ino) -> Option<LeaseRecall> {
        let file = self.files.get_mut(&ino)?;
        let exclusive = |(_, held): &(&SessionId, &mut Holder)| held.kind == LeaseKind::Exclusive;
        let (session, held) = file.holders.iter_mut().find(exclusive)?;
        if file.flushes.is_empty() || held.recalled.is_some() {
            return None;
        }
        let want = RecallKind::Flush;
        held.recalled = Some(want);
        self.recalled.insert(ino);
        Some(LeaseRecall {
            session: *session,
            ino,
            serial: held.serial,
            round: file.round,
            want,
            counted: held.kind,
        })
    }

    /// Queues a request for the lease. A session that already waits keeps its position under the new ticket, and the old
    /// ticket is returned.
    pub fn wait(
        &mut self,
        ino: Ino,
        session: SessionId,
        kind: LeaseKind,
        ticket: Ticket,
    ) -> (Vec<LeaseRecall>, Option<Ticket>) {
        let file = self.files.entry(ino).or_default();
        let again = file
            .queue
            .iter_mut()
            .find(|waiter| waiter.session == session && waiter.kind == kind)
            .map(|waiter| core::mem::replace(&mut waiter.ticket, ticket));
        if again.is_none() {
            file.queue.push_back(Waiter {
                session,
                kind,
                ticket,
            });
        } else {
            file.reset_recalls();
        }
        (self.recall_for_first(ino), again)
    }

    /// Recalls another session's exclusive lease, because `session` is about to request a `kind` lease.
    pub fn recall_ahead(
        &mut self,
        ino: Ino,
        session: SessionId,
        kind: LeaseKind,
    ) -> Vec<LeaseRecall> {
        match self.files.get_mut(&ino) {
            Some(file) if file.queue.is_empty() && file.conflicts(session, LeaseKind::Shared) => {
                self.recalled.insert(ino);
                file.recalls(ino, session, kind)
            }
            _ => Vec::new(),
        }
    }

    /// The recalls that the first waiter needs.
    fn recall_for_first(&mut self, ino: Ino) -> Vec<LeaseRecall> {
        let Some(file) = self.files.get_mut(&ino) else {
            return Vec::new();
        };
        let Some((session, kind)) = file.queue.front().map(|first| (first.session, first.kind))
        else {
            return Vec::new();
        };
        self.recalled.insert(ino);
        file.recalls(ino, session, kind)
    }

    /// Grants the lease to the waiters at the head of the queue, up to the first that conflicts or `is_blocked`. Their
    /// terms last at least to `until`. Returns their tickets, and the recalls for the next waiter.
    pub fn grant_waiters(
        &mut self,
        ino: Ino,
        until: Instant,
        is_blocked: impl Fn(SessionId, LeaseKind) -> bool,
    ) -> (Vec<Ticket>, Vec<LeaseRecall>) {
        let mut tickets = Vec::new();
        if let Some(file) = self.files.get_mut(&ino) {
            while let Some(first) = file.queue.front() {
                if file.conflicts(first.session, first.kind)
                    || is_blocked(first.session, first.kind)
                {
                    break;
                }
                let first = file.queue.pop_front().expect("the queue has a front");
                let serial = self.last_serial.advance();
                file.hold(first.session, first.kind, serial);
                if let Some(held) = file.holders.get_mut(&first.session) {
                    held.is_notified = false;
                }
                let term = self.terms.entry(first.session).or_insert(until);
                *term = (*term).max(until);
                tickets.push(first.ticket);
            }
        }
        self.check_invariants(ino);
        (tickets, self.recall_for_first(ino))
    }

    /// Whether `serial` is the latest grant to `session`. Messages about older grants are obsolete.
    pub fn is_current(&self, ino: Ino, session: SessionId, serial: LeaseSerial) -> bool {
        let file = self.files.get(&ino);
        file.and_then(|file| file.holders.get(&session))
            .is_some_and(|held| held.serial == serial)
    }

    /// A session has returned its lease, or downgraded it to `keeps`.
    pub fn released(&mut self, ino: Ino, session: SessionId, keeps: Option<LeaseKind>) {
        let Some(file) = self.files.get_mut(&ino) else {
            return;
        };
        match keeps {
            None => drop(file.holders.remove(&session)),
            Some(kind) => {
                if let Some(held) = file.holders.get_mut(&session) {
                    held.kind = held.kind.min(kind);
                    held.recalled = None;
                }
            }
        }
        self.prune(ino);
    }

    /// Whether `session` holds at least `kind`.
    pub fn holds(&self, ino: Ino, session: SessionId, kind: LeaseKind) -> bool {
        let file = self.files.get(&ino);
        file.and_then(|file| file.holders.get(&session))
            .is_some_and(|held| held.kind >= kind)
    }

    /// All exclusive leases.
    pub fn exclusive_holders(&self) -> impl Iterator<Item = (Ino, SessionId)> {
        self.files.iter().flat_map(|(ino, file)| {
            let exclusive = file
                .holders
                .iter()
                .filter(|(_, held)| held.kind == LeaseKind::Exclusive);
            exclusive.map(|(session, _)| (*ino, *session))
        })
    }

    /// The first waiter, and the lease that it wants.
    pub fn first_waiting(&self, ino: Ino) -> Option<(SessionId, LeaseKind)> {
        let first = self.files.get(&ino)?.queue.front()?;
        Some((first.session, first.kind))
    }

    /// Whether another session holds the exclusive lease or waits for it.
    pub fn written_elsewhere(&self, ino: Ino, session: SessionId) -> bool {
        self.files.get(&ino).is_some_and(|file| {
            let waits =
                |waiter: &Waiter| waiter.session != session && waiter.kind == LeaseKind::Exclusive;
            file.conflicts(session, LeaseKind::Shared) || file.queue.iter().any(waits)
        })
    }

    /// Whether another session may have uncommitted changes of the inode.
    pub fn dirty_elsewhere(&self, ino: Ino, session: SessionId) -> bool {
        self.files
            .get(&ino)
            .is_some_and(|file| file.conflicts(session, LeaseKind::Shared))
    }

    /// Queues a wait until the exclusive holder has committed its changes.
    pub fn wait_flush(&mut self, ino: Ino, ticket: Ticket) -> Option<LeaseRecall> {
        let file = self.files.get_mut(&ino)?;
        let (session, held) = file
            .holders
            .iter_mut()
            .find(|(_, held)| held.kind == LeaseKind::Exclusive)?;
        // A flush in progress began before this request and may miss later writes, so each ticket starts a new round.
        file.round += 1;
        file.flushes.push((file.round, ticket));
        held.recalled = held.recalled.max(Some(RecallKind::Flush));
        self.recalled.insert(ino);
        Some(LeaseRecall {
            session: *session,
            ino,
            serial: held.serial,
            round: file.round,
            want: RecallKind::Flush,
            counted: held.kind,
        })
    }

    /// The holder has flushed up to `round`, which is `u64::MAX` if it gave up the lease. Returns the tickets of those
    /// rounds. Later tickets keep waiting, because writes between that flush and their request are not committed.
    pub fn flushed(&mut self, ino: Ino, session: SessionId, round: u64) -> Vec<Ticket> {
        let Some(file) = self.files.get_mut(&ino) else {
            return Vec::new();
        };
        if let Some(held) = file.holders.get_mut(&session)
            && held.recalled == Some(RecallKind::Flush)
            && round >= file.round
        {
            held.recalled = None;
        }
        let (over, rest) = core::mem::take(&mut file.flushes)
            .into_iter()
            .partition::<Vec<_>, _>(|(asked, _)| *asked <= round);
        file.flushes = rest;
        over.into_iter().map(|(_, ticket)| ticket).collect()
    }

    /// A recalled holder is making progress.
    pub fn note_progress(&mut self, ino: Ino) {
        if let Some(file) = self.files.get_mut(&ino) {
            file.progress_reports += 1;
        }
    }

    /// How often a recalled holder of the file has reported progress.
    pub fn progress_reports(&self, ino: Ino) -> u64 {
        self.files.get(&ino).map_or(0, |file| file.progress_reports)
    }

    /// The recalled holders whose term has ended `by` the time that applies to their session. Each needs a takeover.
    pub fn overdue(&self, by: impl Fn(SessionId) -> Instant) -> Vec<(Ino, SessionId)> {
        let dead = |session: &SessionId| {
            let until = self.terms.get(session);
            until.is_none_or(|until| *until <= by(*session))
        };
        self.recalled()
            .filter(|(_, session)| dead(session))
            .collect()
    }

    /// The holders that are recalled.
    fn recalled(&self) -> impl Iterator<Item = (Ino, SessionId)> {
        self.recalled.iter().flat_map(|ino| {
            let holders = self
                .files
                .get(ino)
                .into_iter()
                .flat_map(|file| &file.holders);
            let recalled = holders.filter(|(_, held)| held.recalled.is_some());
            recalled.map(|(session, _)| (*ino, *session))
        })
    }

    /// When the next recalled holder's term ends, ignoring those whose takeover is `running`.
    pub fn next_overdue(&self, running: &SortedSet<(Ino, SessionId)>) -> Option<Instant> {
        let waited_for = self.recalled().filter(|held| !running.contains(held));
        waited_for
            .map(|(_, session)| self.terms.get(&session).copied().unwrap_or_default())
            .min()
    }

    /// Whether a session has any lease here.
    pub fn has_leases(&self, session: SessionId) -> bool {
        let mut files = self.files.values();
        files.any(|file| file.holders.contains_key(&session))
    }

    /// Marks the leases of an ended session for takeover when its term is over. Until then its client may use its cache: if
    /// it cannot reach the master, it does not know of the end.
    pub fn revoke_all(&mut self, session: SessionId) {
        for (ino, file) in &mut self.files {
            if let Some(held) = file.holders.get_mut(&session) {
                held.recalled = Some(RecallKind::Release);
                self.recalled.insert(*ino);
            }
        }
    }

    /// The inodes a session holds or awaits.
    pub fn of_session(&self, session: SessionId) -> Vec<Ino> {
        let concerns = |file: &File| {
            file.holders.contains_key(&session)
                || file.queue.iter().any(|waiter| waiter.session == session)
        };
        self.files
            .iter()
            .filter(|(_, file)| concerns(file))
            .map(|(ino, _)| *ino)
            .collect()
    }

    /// Removes an ended session from the inode's queue, and returns its tickets.
    pub fn cancel_waits(&mut self, ino: Ino, session: SessionId) -> Vec<Ticket> {
        let Some(file) = self.files.get_mut(&ino) else {
            return Vec::new();
        };
        let gone = file.queue.iter().filter(|waiter| waiter.session == session);
        let tickets = gone.map(|waiter| waiter.ticket).collect();
        file.queue.retain(|waiter| waiter.session != session);
        tickets
    }

    fn prune(&mut self, ino: Ino) {
        let idle = |file: &File| {
            file.holders.is_empty() && file.queue.is_empty() && file.flushes.is_empty()
        };
        if self.files.get(&ino).is_some_and(idle) {
            self.files.remove(&ino);
        }
        let is_recalled = |file: &File| file.holders.values().any(|held| held.recalled.is_some());
        if !self.files.get(&ino).is_some_and(is_recalled) {
            self.recalled.remove(&ino);
        }
        self.check_invariants(ino);
    }

    /// Checks one file's leases. It visits every holder, so release builds omit it.
    fn check_invariants(&self, ino: Ino) {
        if cfg!(debug_assertions)
            && let Some(file) = self.files.get(&ino)
        {
            for held in file.holders.values() {
                assert!(
                    held.kind == LeaseKind::Shared || file.holders.len() == 1,
                    "an exclusive lease excludes all others (P8)"
                );
                assert!(
                    held.recalled.is_none() || self.recalled.contains(&ino),
                    "every recall is tracked, so that a dead holder is taken over (P8)"
                );
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use polyfs_schema::place::Place;

    const A: SessionId = SessionId(1);
    const B: SessionId = SessionId(2);
    const C: SessionId = SessionId(3);

    fn file() -> Ino {
        Ino::new(Place(5), 1)
    }

    fn take(table: &mut LeaseTable, session: SessionId, kind: LeaseKind) -> Option<LeaseKind> {
        table.try_take(file(), session, kind).map(|(held, ..)| held)
    }

    #[test]
    fn an_adopted_lease_has_a_serial_before_all_grants() {
        let mut table = LeaseTable::new(7);
        assert!(table.adopt(file(), A, LeaseKind::Exclusive));
        let serial = LeaseSerial::taken_up(7);
        assert!(table.is_current(file(), A, serial));
        assert!(
            !table.adopt(file(), B, LeaseKind::Shared),
            "A holds it exclusively"
        );
        assert_eq!(take(&mut table, B, LeaseKind::Shared), None);
        let (recalls, _) = table.wait(file(), B, LeaseKind::Shared, 1);
        assert_eq!(recalls[0].serial, serial, "the holder knows this serial");
        let (held, granted, _) = table.try_take(file(), A, LeaseKind::Shared).unwrap();
        assert_eq!(held, LeaseKind::Exclusive);
        assert!(
            granted > serial
                && granted
                    > LeaseSerial {
                        term: 6,
                        number: 99
                    }
        );
        // This leader's own grant keeps its serial.
        assert!(table.adopt(file(), A, LeaseKind::Exclusive));
        assert!(table.is_current(file(), A, granted));
    }

    /// The exclusive holder's lookup arrives before its reassertion. Other sessions must not get a lease beside it.
    #[test]
    fn a_reassertion_upgrades_a_weaker_grant() {
        let mut table = LeaseTable::new(7);
        take(&mut table, A, LeaseKind::Shared);
        assert!(table.adopt(file(), A, LeaseKind::Exclusive));
        assert_eq!(take(&mut table, B, LeaseKind::Shared), None);
    }

    #[test]
    fn readers_share_and_a_writer_is_exclusive() {
        let mut table = LeaseTable::new(1);
        assert_eq!(
            take(&mut table, A, LeaseKind::Shared),
            Some(LeaseKind::Shared)
        );
        assert_eq!(
            take(&mut table, B, LeaseKind::Shared),
            Some(LeaseKind::Shared)
        );
        assert_eq!(table.try_take(file(), C, LeaseKind::Exclusive), None);
        let (recalls, _) = table.wait(file(), C, LeaseKind::Exclusive, 7);
        assert_eq!(recalls.len(), 2, "both readers are recalled");
        table.released(file(), A, None);
        assert_eq!(
            table.grant_waiters(file(), Instant(100), |_, _| false).0,
            []
        );
        table.released(file(), B, None);
        assert_eq!(
            table.grant_waiters(file(), Instant(100), |_, _| false).0,
            [7]
        );
        assert!(table.holds(file(), C, LeaseKind::Exclusive));
    }

    #[test]
    fn no_request_overtakes_a_waiter() {
        let mut table = LeaseTable::new(1);
        table.try_take(file(), A, LeaseKind::Shared);
        table.wait(file(), B, LeaseKind::Exclusive, 1);
        assert_eq!(
            table.try_take(file(), C, LeaseKind::Shared),
            None,
            "B came first"
        );
        table.wait(file(), C, LeaseKind::Shared, 2);
        table.released(file(), A, None);
        let (granted, recalls) = table.grant_waiters(file(), Instant(100), |_, _| false);
        assert_eq!((granted, recalls.len()), (alloc::vec![1], 0));
        let granted = table.try_take(file(), B, LeaseKind::Exclusive);
        let (.., recalls) = granted.expect("it is B's turn");
        assert_eq!(
            (recalls[0].session, recalls[0].want),
            (B, RecallKind::Share)
        );
        table.released(file(), B, Some(LeaseKind::Shared));
        assert_eq!(
            table.grant_waiters(file(), Instant(100), |_, _| false).0,
            [2]
        );
    }

    #[test]
    fn an_upgrade_waits_only_for_others() {
        let mut table = LeaseTable::new(1);
        table.try_take(file(), A, LeaseKind::Shared);
        assert_eq!(
            take(&mut table, A, LeaseKind::Exclusive),
            Some(LeaseKind::Exclusive)
        );
        assert_eq!(
            take(&mut table, A, LeaseKind::Shared),
            Some(LeaseKind::Exclusive)
        );
    }

    #[test]
    fn only_a_recalled_holder_whose_term_is_over_is_overdue() {
        let mut table = LeaseTable::new(1);
        table.extend_term(A, Instant(100));
        table.try_take(file(), A, LeaseKind::Exclusive);
        assert_eq!(table.overdue(|_| Instant(200)), []);
        table.wait(file(), B, LeaseKind::Shared, 1);
        assert_eq!(table.overdue(|_| Instant(99)), []);
        assert_eq!(table.overdue(|_| Instant(100)), [(file(), A)]);
    }

    #[test]
    fn a_recall_is_resent_after_a_new_grant_to_its_holder() {
        let mut table = LeaseTable::new(1);
        table.try_take(file(), A, LeaseKind::Exclusive);
        table.wait_flush(file(), 9);
        let (_, serial, recalls) = table.try_take(file(), A, LeaseKind::Exclusive).unwrap();
        assert_eq!(
            (recalls[0].serial, recalls[0].want),
            (serial, RecallKind::Flush)
        );
        table.wait(file(), B, LeaseKind::Shared, 1);
        let (_, serial, recalls) = table.try_take(file(), A, LeaseKind::Exclusive).unwrap();
        assert_eq!(
            (recalls[0].serial, recalls[0].want),
            (serial, RecallKind::Share)
        );
    }

    #[test]
    fn a_recall_is_repeated_when_its_waiter_retries() {
        let mut table = LeaseTable::new(1);
        table.try_take(file(), A, LeaseKind::Exclusive);
        let (first, _) = table.wait(file(), B, LeaseKind::Shared, 1);
        assert_eq!(first.len(), 1);
        let (others, _) = table.wait(file(), C, LeaseKind::Shared, 2);
        assert!(others.is_empty(), "the recall is outstanding");
        let (again, former) = table.wait(file(), B, LeaseKind::Shared, 3);
        assert_eq!((&again, former), (&first, Some(1)));
    }

    #[test]
    fn a_query_during_a_flush_waits_for_the_next_round() {
        let mut table = LeaseTable::new(1);
        table.try_take(file(), A, LeaseKind::Exclusive);
        let first = table.wait_flush(file(), 1).expect("A holds it").round;
        let second = table.wait_flush(file(), 2).expect("A holds it").round;
        assert_eq!(table.flushed(file(), A, first), [1]);
        assert_eq!(table.flushed(file(), A, second), [2]);
    }

    /// A waiter may be granted the lease before its first renewal arrives. Without a term it would count as dead as soon as
    /// the next waiter recalls the lease.
    #[test]
    fn a_granted_waiter_has_a_term() {
        let mut table = LeaseTable::new(1);
        table.try_take(file(), A, LeaseKind::Exclusive);
        table.wait(file(), B, LeaseKind::Exclusive, 1);
        table.wait(file(), C, LeaseKind::Exclusive, 2);
        table.released(file(), A, None);
        let (granted, recalls) = table.grant_waiters(file(), Instant(100), |_, _| false);
        assert_eq!((granted, recalls.len()), (alloc::vec![1], 0));
        // C retries, and B may have died before it received its grant.
        let (recalls, _) = table.wait(file(), C, LeaseKind::Exclusive, 3);
        assert_eq!(recalls.len(), 1);
        assert_eq!(table.overdue(|_| Instant(99)), []);
        assert_eq!(table.overdue(|_| Instant(100)), [(file(), B)]);
    }

    #[test]
    fn a_repeated_wait_keeps_its_position() {
        let mut table = LeaseTable::new(1);
        table.try_take(file(), A, LeaseKind::Exclusive);
        assert_eq!(table.wait(file(), B, LeaseKind::Shared, 1).1, None);
        table.wait(file(), C, LeaseKind::Shared, 2);
        assert_eq!(table.wait(file(), B, LeaseKind::Shared, 3).1, Some(1));
        table.released(file(), A, None);
        assert_eq!(
            table.grant_waiters(file(), Instant(100), |_, _| false).0,
            [3, 2]
        );
    }
}
