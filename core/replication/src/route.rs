//! Decides how a process reaches one node: when to dial it, when to ask for a relay, and when to return.
//!
//! The direct path comes first. If a dial fails or is slow, or the connection in use stalls, other nodes are asked to relay.
//! An offer proves that the peer runs, and is taken unless the direct path works within a grace period. A relayed pair
//! keeps testing the direct path with large packets, and returns once it has been stable.
//!
//! The driver passes the current [`Paths`] with every [`Input`], performs each [`Action`], and sends [`Input::Changed`] at
//! [`Route::poll_timeout`]. A healthy route has no timer.

use alloc::vec::Vec;
use core::time::Duration;

use polyfs_schema::ids::NodeId;
use polyfs_schema::time::Instant;

/// A connection is stalled if nothing that it sent was answered for this long, plus two round trips.
pub const STALL: Duration = Duration::from_millis(700);
/// The pause after failed dials.
const DIAL_BACKOFF: Backoff = Backoff::millis(50, 1_000);
/// A dial that takes this long is accompanied by a search.
const SLOW_DIAL: Duration = Duration::from_millis(250);
/// Searches go on for this long after a caller last wanted the peer.
const WANTED_FOR: Duration = Duration::from_secs(1);
/// The time between the starts of searches.
const SEARCH_BACKOFF: Backoff = Backoff::millis(250, 4_000);
/// Callers wait this long for an offer, and only in the first search, so that a dead peer still fails fast.
const OFFER_WAIT: Duration = Duration::from_millis(300);
/// The direct path gets twice the time that the offer took, within these bounds. A busy or distant peer is slow on both.
const GRACE: Backoff = Backoff::millis(100, 1_000);
/// The pause after failed tests of the direct path.
const TRIAL_BACKOFF: Backoff = Backoff::millis(1_000, 8_000);
/// The pause after a passed test.
const PROBE_EVERY: Duration = Duration::from_millis(500);
/// How long the direct path must pass its tests. It grows with each flap.
const PROBATION: Backoff = Backoff::millis(3_000, 60_000);
/// A path loses packets if one echo takes this much longer than twice another. A TCP retransmission takes longer.
const ECHO_SPREAD_MAX: Duration = Duration::from_millis(150);
/// Such a path passes a few tests by chance, so its probation doubles this often.
const LOSSY_DOUBLINGS: u32 = 2;
/// A relay is not blamed for a late link at first, because the failure detector remembers the path before it.
const RELAY_TRIAL: Duration = Duration::from_secs(6);
/// A direct path that fails within this time after a return is flapping.
const FLAP_WITHIN: Duration = Duration::from_secs(60);
/// The pause before a node redials a lost peer that it does not need. Behind NAT, only that keeps the node reachable.
const RESTORE_BACKOFF: Backoff = Backoff::millis(2_000, 60_000);
/// About an hour of such dials.
const RESTORES_MAX: u32 = 64;
/// A search asks this many connected nodes, and as many others. Connected nodes make up for a lack of others.
const ASKED_MAX: usize = 3;
/// With this many connected candidates, a search dials no others.
const CONNECTED_ENOUGH: usize = 8;

/// A time that doubles from `min` up to `max`.
struct Backoff {
    min: Duration,
    max: Duration,
}

impl Backoff {
    const fn millis(min: u64, max: u64) -> Self {
        Self {
            min: Duration::from_millis(min),
            max: Duration::from_millis(max),
        }
    }

    /// The time after `count` earlier ones, and counts this one.
    fn next(&self, count: &mut u32) -> Duration {
        let time = self.at(*count);
        *count = count.saturating_add(1);
        time
    }

    fn at(&self, count: u32) -> Duration {
        (self.min * 2_u32.pow(count.min(10))).min(self.max)
    }
}

/// The open connections to the peer. A relayed one is used even if there is a direct one.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Paths {
    /// There is a direct connection.
    pub has_direct: bool,
    /// The relay of the relayed connection.
    pub relay: Option<NodeId>,
    /// The connection in use is [stalled](STALL).
    pub is_stalled: bool,
    /// The direct connection is in use, and waits for one of a series of retransmissions.
    pub is_losing_packets: bool,
    /// How long an acknowledgement takes on the connection in use. A relayed one meets the queues of both ends.
    pub latency: Duration,
}

impl Paths {
    const fn is_connected(self) -> bool {
        self.has_direct || self.relay.is_some()
    }

    const fn works(self) -> bool {
        self.is_connected() && !self.is_stalled
    }
}

/// An event that concerns the peer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Input {
    /// The paths may have changed, or the timeout has come.
    Changed,
    /// A caller needs a connection.
    Wanted,
    /// Another process needs a direct connection from here. This starts no search, so searches cannot spread.
    WantedDirect,
    /// The node's failure detector finds this link repeatedly late, and neither of its ends.
    Late,
    /// The peer has a new address.
    Moved,
    /// [`Action::Dial`] has succeeded.
    Dialled,
    /// [`Action::Dial`] has failed.
    DialFailed {
        /// The peer rejects this process's credentials, which no relay should hide.
        is_denied: bool,
    },
    /// During a search, this node could not connect to the peer either.
    UnreachableFrom(NodeId),
    /// [`Action::Search`] has ended.
    Searched {
        /// A relay has reached the peer.
        has_offer: bool,
    },
    /// [`Action::TakeOffer`] has ended, with or without a connection.
    OfferTaken,
    /// [`Action::Probe`] has ended.
    Probed {
        /// The echo came in time.
        has_passed: bool,
    },
}

/// What the driver does.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Action {
    /// Connect directly.
    Dial,
    /// Ask the nodes that [`choose_relays`] names, and keep the first offer.
    Search {
        /// The number of searches since the route last worked.
        round: u32,
    },
    /// Connect through the offered tunnel. That closes the earlier connections.
    TakeOffer,
    /// Close the offered tunnel.
    DropOffer,
    /// Have a large packet echoed on the direct connection.
    Probe,
    /// Close the direct connections.
    CloseDirect,
    /// Close the relayed connections.
    CloseRelayed,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Search {
    #[default]
    Idle,
    Asking {
        since: Instant,
    },
    Offered {
        until: Instant,
    },
    Connecting,
}

/// Attempts, and the earliest time of the next.
#[derive(Debug, Default)]
struct Retry {
    count: u32,
    at: Instant,
}

impl Retry {
    fn back_off(&mut self, now: Instant, backoff: &Backoff) {
        self.at = now + backoff.next(&mut self.count);
    }
}

/// The tests that a direct connection has passed.
#[derive(Clone, Copy, Debug)]
struct Probation {
    since: Instant,
    fastest: Duration,
    slowest: Duration,
}

/// The route to one node.
#[derive(Debug, Default)]
pub struct Route {
    /// Whether lost connections are restored without a caller.
    is_node: bool,
    now: Instant,
    paths: Paths,
    wanted_until: Instant,
    /// Until when [`Input::Late`], or a mount's [`Paths::is_losing_packets`], applies.
    late_until: Instant,
    dialling_since: Option<Instant>,
    dials: Retry,
    is_denied: bool,
    /// `None` before the first connection, and after the last attempt.
    restores: Option<Retry>,
    search: Search,
    searches: Retry,
    /// The relay of the connection that is in use, or was last.
    relay: Option<NodeId>,
    /// When that relay was taken.
    relayed_at: Instant,
    /// The relayed connection counts as stalled only because of [`Input::Late`].
    is_relay_late: bool,
    seems_exited: bool,
    trials: Retry,
    probing_since: Option<Instant>,
    probation: Option<Probation>,
    /// The direct path has lost packets since the relay was taken.
    is_lossy: bool,
    returned: Option<Instant>,
    flaps: u32,
}

impl Route {
    /// The route from a node, or from a process that only dials.
    #[must_use]
    pub fn new(is_node: bool) -> Self {
        Self {
            is_node,
            ..Self::default()
        }
    }

    /// Whether the peer is disconnected, and was not found again on the path that last reached it. The loss of a relay
    /// shows nothing about the peer.
    #[must_use]
    pub const fn seems_exited(&self) -> bool {
        self.seems_exited
    }

    /// Whether a connection may appear so soon that a caller should wait for it.
    #[must_use]
    pub fn is_connecting(&self) -> bool {
        self.dialling_since.is_some()
            || match self.search {
                Search::Idle => false,
                Search::Asking { since } => {
                    self.searches.count == 1 && self.now < since + OFFER_WAIT
                }
                Search::Offered { .. } | Search::Connecting => true,
            }
    }

    /// The relay that is in use, or was last.
    #[must_use]
    pub const fn relay(&self) -> Option<NodeId> {
        self.relay
    }

    /// The relay that a search must not ask, because the connection through it is late.
    #[must_use]
    pub fn late_relay(&self) -> Option<NodeId> {
        self.relay.filter(|_| self.is_relay_late)
    }

    /// Whether the direct connection may carry the tunnels of other pairs.
    #[must_use]
    pub const fn trusts_direct(&self) -> bool {
        self.paths.relay.is_none() || self.probation.is_some()
    }

    /// Whether this process avoids the direct connection, or is about to.
    #[must_use]
    pub fn doubts_direct(&self, now: Instant) -> bool {
        self.paths.relay.is_some() || now < self.late_until
    }

    /// Decides the next actions.
    pub fn handle_input(&mut self, now: Instant, mut paths: Paths, input: Input) -> Vec<Action> {
        self.now = now;
        // A relay helps only if neither end is at fault. A node can tell, and a mount must try. A lossy link works between
        // its losses, which must not end the search.
        if input == Input::Late || !self.is_node && paths.is_losing_packets {
            self.late_until = now + WANTED_FOR;
        }
        if paths.relay != self.paths.relay {
            self.relayed_at = now;
        }
        let is_tried = paths.relay.is_some() && now.since(self.relayed_at) >= RELAY_TRIAL;
        let is_late = now < self.late_until && (paths.relay.is_none() || is_tried);
        self.is_relay_late = is_late && is_tried && !paths.is_stalled;
        paths.is_stalled |= is_late;
        self.observe(paths);
        let mut actions = Vec::new();
        self.record(input, &mut actions);
        self.advance_search(&mut actions);
        if paths.relay.is_some() {
            self.test_direct(&mut actions);
        } else if !paths.has_direct {
            self.restore(&mut actions);
        }
        actions
    }

    /// When the next [`Input::Changed`] is due.
    #[must_use]
    pub fn poll_timeout(&self) -> Option<Instant> {
        let is_wanted = self.is_wanted();
        let search = match self.search {
            Search::Idle => is_wanted.then_some(self.searches.at),
            Search::Asking { since } => (self.searches.count == 1).then(|| since + OFFER_WAIT),
            Search::Offered { until } => Some(until),
            Search::Connecting => None,
        };
        let slow_dial = self.dialling_since.filter(|_| is_wanted);
        let restore = self.restores.as_ref();
        let restore = restore.filter(|_| !self.paths.is_connected());
        let times = [
            search,
            slow_dial.map(|since| since + SLOW_DIAL),
            self.paths.relay.map(|_| self.trials.at),
            restore.map(|it| it.at),
        ];
        times
            .into_iter()
            .flatten()
            .filter(|at| *at > self.now)
            .min()
    }

    fn observe(&mut self, paths: Paths) {
        let (now, before) = (self.now, core::mem::replace(&mut self.paths, paths));
        if paths.relay.is_some() && self.relay.is_none() {
            let is_flap = self.returned.is_some_and(|at| now.since(at) < FLAP_WITHIN);
            self.flaps = if is_flap { self.flaps + 1 } else { 0 };
            (self.trials, self.is_lossy) = (Retry::default(), now < self.late_until);
        }
        if paths.is_connected() {
            if paths.relay.is_none() && self.relay.is_some() {
                self.returned = Some(now);
            }
            (self.relay, self.seems_exited) = (paths.relay, false);
        } else if before.is_connected() && self.is_node {
            let restores = self.restores.insert(Retry::default());
            restores.back_off(now, &RESTORE_BACKOFF);
        }
        if !paths.has_direct || paths.relay.is_none() {
            self.probation = None;
        }
        if paths.works() {
            self.searches.count = 0;
            self.searches.at = self.searches.at.min(now + SEARCH_BACKOFF.min);
        }
    }

    fn record(&mut self, input: Input, actions: &mut Vec<Action>) {
        let (now, paths) = (self.now, self.paths);
        match input {
            Input::Changed | Input::Late => {}
            Input::Wanted | Input::WantedDirect => {
                if input == Input::Wanted {
                    self.wanted_until = now + WANTED_FOR;
                }
                if !paths.is_connected() && now >= self.dials.at {
                    self.dial(actions);
                }
            }
            Input::Moved => (self.dials.at, self.trials.at) = (now, now),
            Input::Dialled => {
                (self.dialling_since, self.dials.count) = (None, 0);
                if !paths.has_direct {
                    self.trials.back_off(now, &TRIAL_BACKOFF);
                }
            }
            Input::DialFailed { is_denied } => {
                (self.dialling_since, self.is_denied) = (None, is_denied);
                self.dials.back_off(now, &DIAL_BACKOFF);
                self.trials.back_off(now, &TRIAL_BACKOFF);
                self.note_unreachable(None);
            }
            Input::UnreachableFrom(relay) => self.note_unreachable(Some(relay)),
            Input::Searched { has_offer } => {
                let Search::Asking { since } = core::mem::take(&mut self.search) else {
                    return;
                };
                if has_offer {
                    let until = now + (now.since(since) * 2).clamp(GRACE.min, GRACE.max);
                    (self.search, self.seems_exited) = (Search::Offered { until }, false);
                    // The peer may have started since the last dial.
                    if !paths.is_connected() {
                        self.dial(actions);
                    }
                }
            }
            Input::OfferTaken => self.search = Search::Idle,
            Input::Probed { has_passed } => {
                let took = now.since(self.probing_since.take().unwrap_or(now));
                if paths.relay.is_none() {
                    return;
                }
                if has_passed && paths.has_direct && self.accept_echo(took) {
                    self.trials.at = now + PROBE_EVERY;
                } else {
                    self.probation = None;
                    self.trials.back_off(now, &TRIAL_BACKOFF);
                    actions.push(Action::CloseDirect);
                }
            }
        }
    }

    /// Records the time of an echo. Returns whether the direct path still seems better than the relay.
    fn accept_echo(&mut self, took: Duration) -> bool {
        let probation = self.probation.get_or_insert(Probation {
            since: self.now,
            fastest: took,
            slowest: Duration::ZERO,
        });
        probation.fastest = probation.fastest.min(took);
        // A queue at either end delays the relayed connection too.
        let unexplained = took.saturating_sub(self.paths.latency * 2);
        probation.slowest = probation.slowest.max(unexplained);
        let is_even = probation.slowest <= probation.fastest * 2 + ECHO_SPREAD_MAX;
        self.is_lossy |= !is_even;
        is_even || self.is_relay_stalled()
    }

    /// Whether any direct path is better. A late relay still works.
    const fn is_relay_stalled(&self) -> bool {
        self.paths.is_stalled && !self.is_relay_late
    }

    fn note_unreachable(&mut self, through: Option<NodeId>) {
        let is_running = matches!(self.search, Search::Offered { .. } | Search::Connecting);
        self.seems_exited |= through == self.relay && !self.paths.is_connected() && !is_running;
    }

    fn dial(&mut self, actions: &mut Vec<Action>) {
        if self.dialling_since.is_none() {
            self.dialling_since = Some(self.now);
            actions.push(Action::Dial);
        }
    }

    fn is_wanted(&self) -> bool {
        match self.paths.is_connected() {
            true => self.paths.is_stalled,
            false => self.now < self.wanted_until,
        }
    }

    fn advance_search(&mut self, actions: &mut Vec<Action>) {
        let now = self.now;
        let is_direct_suspect = self.paths.is_stalled
            || self.relay.is_some()
            || self.dials.count > 0 && !self.is_denied
            || self.dialling_since.is_some_and(|at| now >= at + SLOW_DIAL);
        match self.search {
            Search::Idle if self.is_wanted() && is_direct_suspect && now >= self.searches.at => {
                let round = self.searches.count;
                self.searches.back_off(now, &SEARCH_BACKOFF);
                self.search = Search::Asking { since: now };
                actions.push(Action::Search { round });
            }
            Search::Offered { .. } if self.paths.works() => {
                self.search = Search::Idle;
                actions.push(Action::DropOffer);
            }
            Search::Offered { until } if now >= until => {
                self.search = Search::Connecting;
                actions.push(Action::TakeOffer);
            }
            Search::Idle | Search::Asking { .. } | Search::Offered { .. } | Search::Connecting => {}
        }
    }

    fn test_direct(&mut self, actions: &mut Vec<Action>) {
        let probation = match self.is_relay_stalled() {
            true => Duration::ZERO,
            false => PROBATION.at(self.flaps + u32::from(self.is_lossy) * LOSSY_DOUBLINGS),
        };
        if self.probing_since.is_some() {
            return;
        }
        let is_stable = |it: Probation| self.now.since(it.since) >= probation;
        if self.probation.is_some_and(is_stable) {
            actions.push(Action::CloseRelayed);
        } else if self.now >= self.trials.at {
            self.probing_since = self.paths.has_direct.then_some(self.now);
            match self.paths.has_direct {
                true => actions.push(Action::Probe),
                false => self.dial(actions),
            }
        }
    }

    fn restore(&mut self, actions: &mut Vec<Action>) {
        self.restores.take_if(|it| it.count > RESTORES_MAX);
        if let Some(restores) = self.restores.as_mut().filter(|it| self.now >= it.at) {
            restores.back_off(self.now, &RESTORE_BACKOFF);
            self.dial(actions);
        }
    }
}

/// The nodes to ask in one search. Successive rounds cover all candidates.
///
/// `proven` is a relay that has worked. `connected` have a working direct connection, and `others` would need a dial.
/// `salt` spreads the pairs over the relays, and must be the same in all rounds.
#[must_use]
pub fn choose_relays(
    round: u32,
    salt: u32,
    proven: Option<NodeId>,
    connected: &[NodeId],
    others: &[NodeId],
) -> Vec<NodeId> {
    let mut chosen = Vec::from_iter(proven);
    let (others, spare) = match connected.len() < CONNECTED_ENOUGH {
        true => (others, ASKED_MAX.saturating_sub(others.len())),
        false => (&[][..], 0),
    };
    for (nodes, count) in [(connected, ASKED_MAX + spare), (others, ASKED_MAX)] {
        let len = nodes.len().max(1);
        let first = salt as usize % len + round as usize % len * count;
        let turn = (0..nodes.len().min(count)).map(|index| nodes[(first + index) % len]);
        chosen.extend(turn.filter(|node| Some(*node) != proven));
    }
    chosen
}

#[cfg(test)]
mod tests;
