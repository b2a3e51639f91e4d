//! Joins a node to a cluster or bootstraps one, then keeps it registered at all waypoints (P1, P3).
//!
//! [`Join`] takes one boot of a node from its stored [`Record`] to serving. It knows nothing of Raft: the driver
//! prepares the groups on request, and delivers join requests to members.
//!
//! ```text
//! fresh --Master--> joining --accepted--> member
//!   \--None x3--> bootstrap record synced --> claiming --> confirming --> preparing --> member record synced --> member
//!                      ^ a restart with the record        \--refused--> withdrawing --> record removed --> fresh
//! ```
//! The store ID and the boot number are synced before this state machine starts.

mod port;
mod renewals;
mod rng;
#[cfg(test)]
mod sim_tests;
#[cfg(test)]
mod tests;

use alloc::collections::VecDeque;
use alloc::string::String;
use alloc::vec::Vec;
use core::time::Duration;

use polyfs_collections::{CompactSort as _, SortedMap, SortedSet};
#[cfg(test)]
use polyfs_schema::ids::{BootNumber, StoreId};
use polyfs_schema::ids::{ClusterId, NodeId};
use polyfs_schema::limits::{BOOTSTRAP_ROUNDS, REQUEST_DEADLINE, WAYPOINT_PING};
use polyfs_schema::time::{Instant, Now};
use polyfs_schema::waypoint::{Answer, Claim, Member, Refusal, Reply, Request, WaypointId};

pub use self::port::{Config, Input, JoinAnswer, Output, Record, Waiting};
use self::renewals::Renewals;
pub(crate) use self::rng::Rng;

/// The most addresses of other members that are stored.
pub const PEERS_MAX: usize = 64;
/// The timeout of a join request. It allows for the election of a master.
pub const JOIN_DEADLINE: Duration = Duration::from_secs(5);
/// The most redirects that a join request follows.
const REDIRECTS_MAX: u32 = 4;

enum Phase {
    /// Querying the remaining waypoints, one at a time.
    Asking { left: Vec<usize> },
    /// Waiting for the next round.
    Pausing,
    /// Syncing a record, which determines the next phase.
    Persisting { op: u64 },
    /// Before P3 (2): collecting every waypoint's ID, which determines the order of claims.
    Learning { left: SortedSet<usize> },
    /// P3 (2): claiming each waypoint in order.
    Claiming { order: Vec<usize>, next: usize },
    /// P3 (3): converting each claim into a registration.
    Confirming { order: Vec<usize>, next: usize },
    /// After a refusal: withdrawing the claim from the remaining waypoints.
    Withdrawing { left: SortedSet<usize> },
    /// The driver prepares the groups.
    Preparing,
    /// Waiting for a member's response to the join request.
    Joining { redirects: u32 },
    /// Serving.
    Member,
}

struct Pending {
    waypoint: usize,
    sent: Instant,
}

/// The state machine of one boot of a node.
pub struct Join {
    config: Config,
    rng: Rng,
    phase: Phase,
    none_rounds: u32,
    /// The joins that were tried while a waypoint named a master.
    join_attempts: usize,
    candidates: u32,
    round: SortedMap<usize, Answer>,
    reached: SortedMap<usize, WaypointId>,
    /// The waypoints at which this node's claim may have become a registration.
    confirmed: SortedSet<usize>,
    last_claims: Instant,
    in_flight: SortedMap<u64, Pending>,
    last_id: u64,
    wake: Instant,
    last_waiting: Option<Waiting>,
    joining: Option<ClusterId>,
    founded: bool,
    master_term: Option<u64>,
    renewals: Renewals,
    outputs: VecDeque<Output>,
}

/// The interval at which granted claims are renewed; at most half a claim's lifetime.
const CLAIM_RENEWAL: Duration = Duration::from_secs(2);

impl Join {
    /// Starts from the stored record. `seed` is random in production.
    ///
    /// # Panics
    /// If the store is not a member and no waypoint is configured.
    #[must_use]
    pub fn new(config: Config, seed: u64, now: Now) -> Self {
        let is_member = matches!(config.record, Record::Member { .. });
        assert!(
            is_member || !config.waypoints.is_empty(),
            "a fresh store needs a waypoint"
        );
        let mut join = Self {
            config,
            rng: Rng::new(seed),
            phase: Phase::Pausing,
            none_rounds: 0,
            join_attempts: 0,
            candidates: 0,
            round: SortedMap::new(),
            reached: SortedMap::new(),
            confirmed: SortedSet::new(),
            last_claims: now.mono,
            in_flight: SortedMap::new(),
            last_id: 0,
            wake: now.mono,
            last_waiting: None,
            joining: None,
            founded: false,
            master_term: None,
            renewals: Renewals::default(),
            outputs: VecDeque::new(),
        };
        // The previous boot may have registered its claim at any waypoint.
        join.confirmed = (0..join.config.waypoints.len()).collect();
        join.follow_record(now.mono);
        join
    }

    /// Handles one input. Drain [`Self::poll_output`] afterwards.
    pub fn handle_input(&mut self, now: Now, input: Input) {
        let now = now.mono;
        match input {
            Input::Tick => {}
            Input::Answered { ask, reply } => {
                if let Some(pending) = self.in_flight.remove(&ask) {
                    self.handle_response(now, pending.waypoint, reply);
                }
            }
            Input::Persisted { op } => {
                if matches!(self.phase, Phase::Persisting { op: waited } if waited == op) {
                    self.follow_record(now);
                }
            }
            Input::Prepared(cluster) => {
                if let (Phase::Preparing, Record::Founding(claim)) =
                    (&self.phase, &self.config.record)
                    && claim.cluster == cluster
                {
                    self.founded = true;
                    let record = Record::Member {
                        cluster,
                        node: FOUNDER,
                        peers: Vec::new(),
                    };
                    self.persist(record);
                }
            }
            Input::Joined(answer) => self.joined(now, answer),
            Input::Master(term) => {
                let is_new_term = term.is_some() && term != self.master_term;
                self.master_term = term;
                if is_new_term && matches!(self.phase, Phase::Member) {
                    self.wake = now;
                }
            }
        }
        self.handle_timeouts(now);
    }

    /// The next action for the driver.
    pub fn poll_output(&mut self) -> Option<Output> {
        self.outputs.pop_front()
    }

    /// The deadline of the next tick, and its purpose.
    #[must_use]
    pub fn poll_timeout(&self) -> Option<(Instant, &'static str)> {
        let answers = self
            .in_flight
            .values()
            .map(|pending| pending.sent + REQUEST_DEADLINE)
            .min();
        match self.phase {
            Phase::Pausing => Some((self.wake, "ask the waypoints again")),
            Phase::Member if !self.config.waypoints.is_empty() => {
                Some((self.wake, "register at the waypoints"))
            }
            Phase::Joining { .. } => Some((self.wake, "the join request is too old")),
            Phase::Learning { .. }
            | Phase::Claiming { .. }
            | Phase::Confirming { .. }
            | Phase::Withdrawing { .. } => Some((self.wake, "ask again, renew claims")),
            Phase::Asking { .. } | Phase::Persisting { .. } | Phase::Preparing | Phase::Member => {
                answers.map(|at| (at, "a waypoint does not answer"))
            }
        }
    }

    /// The latest record, which may not be synced yet.
    #[must_use]
    pub const fn record(&self) -> &Record {
        &self.config.record
    }

    /// Whether this node may serve.
    #[must_use]
    pub const fn is_member(&self) -> bool {
        matches!(self.phase, Phase::Member)
    }

    // --- phases -----------------------------------------------------------------------------------------------------

    /// Enters the phase that the synced record calls for.
    fn follow_record(&mut self, now: Instant) {
        self.in_flight.clear();
        match self.config.record.clone() {
            Record::Fresh => self.pause(now),
            Record::Founding(_) => {
                self.phase = Phase::Learning {
                    left: (0..self.config.waypoints.len()).collect(),
                };
                self.wake = now;
            }
            Record::Member {
                cluster,
                node,
                peers,
            } => {
                self.phase = Phase::Member;
                self.wake = now;
                let founded = self.founded;
                self.outputs.push_back(Output::Serve {
                    cluster,
                    node,
                    founded,
                    peers,
                });
            }
        }
    }

    fn pause(&mut self, now: Instant) {
        self.phase = Phase::Pausing;
        self.in_flight.clear();
        let spread = u64::try_from(WAYPOINT_PING.as_nanos()).unwrap_or(u64::MAX);
        self.wake = now + WAYPOINT_PING / 2 + Duration::from_nanos(self.rng.below(spread));
    }

    fn persist(&mut self, record: Record) {
        self.config.record = record.clone();
        self.last_id += 1;
        let op = self.last_id;
        self.phase = Phase::Persisting { op };
        self.outputs.push_back(Output::Persist { op, record });
    }

    fn report_waiting(&mut self, waiting: Waiting) {
        if self.last_waiting.as_ref() != Some(&waiting) {
            self.last_waiting = Some(waiting.clone());
            self.outputs.push_back(Output::Waiting(waiting));
        }
    }

    fn send_request(&mut self, now: Instant, waypoint: usize, request: Request) {
        self.last_id += 1;
        self.in_flight.insert(
            self.last_id,
            Pending {
                waypoint,
                sent: now,
            },
        );
        self.outputs.push_back(Output::Ask {
            waypoint,
            ask: self.last_id,
            request,
        });
    }

    fn handle_timeouts(&mut self, now: Instant) {
        let late: Vec<(u64, usize)> = self
            .in_flight
            .iter()
            .filter(|(_, pending)| now.since(pending.sent) >= REQUEST_DEADLINE)
            .map(|(ask, pending)| (*ask, pending.waypoint))
            .collect();
        for (ask, waypoint) in late {
            if self.in_flight.remove(&ask).is_some() {
                self.handle_response(now, waypoint, None);
            }
        }
        if now < self.wake {
            return;
        }
        match &self.phase {
            Phase::Pausing => {
                self.round.clear();
                let left = self.rng.order(self.config.waypoints.len());
                self.phase = Phase::Asking { left };
                self.query_next_waypoint(now);
            }
            Phase::Learning { left } => {
                let left = left.clone();
                for waypoint in left {
                    self.send_request(
                        now,
                        waypoint,
                        Request::Who {
                            store: self.config.store,
                        },
                    );
                }
                self.wake = now + WAYPOINT_PING;
            }
            Phase::Claiming { .. } | Phase::Confirming { .. } => self.advance_claims(now),
            Phase::Withdrawing { left } => {
                let left = left.clone();
                if let Record::Founding(claim) = self.config.record.clone() {
                    for waypoint in left {
                        self.send_request(now, waypoint, Request::Withdraw(claim.clone()));
                    }
                }
                self.wake = now + WAYPOINT_PING;
            }
            Phase::Joining { .. } => {
                self.report_waiting(Waiting::NoAnswer(String::new()));
                self.pause(now);
            }
            Phase::Member => {
                self.register(now);
                self.wake = self.renewals.begin(now, self.config.waypoints.len());
            }
            Phase::Asking { .. } | Phase::Persisting { .. } | Phase::Preparing => {}
        }
    }

    fn handle_response(&mut self, now: Instant, waypoint: usize, reply: Option<Reply>) {
        if let Some(reply) = &reply {
            self.reached.insert(waypoint, reply.waypoint);
        }
        match &mut self.phase {
            Phase::Asking { .. } => self.on_discovery_response(now, waypoint, reply),
            Phase::Member => self.on_register_response(waypoint, reply),
            Phase::Learning { left } => {
                let Some(reply) = reply else {
                    return self.report_unreachable(waypoint);
                };
                let other = match (&reply.answer, &self.config.record) {
                    (
                        Answer::Master { cluster, .. } | Answer::Members { cluster, .. },
                        Record::Founding(claim),
                    ) => Some(*cluster).filter(|cluster| *cluster != claim.cluster),
                    (_, _) => None,
                };
                left.remove(&waypoint);
                let is_done = left.is_empty();
                if let Some(other) = other {
                    self.refused(now, Refusal::Taken(other));
                } else if is_done {
                    let mut order: Vec<usize> = (0..self.config.waypoints.len()).collect();
                    order.compact_sort_by_key(|waypoint| self.reached.get(waypoint).copied());
                    self.phase = Phase::Claiming { order, next: 0 };
                    self.last_claims = now;
                    self.advance_claims(now);
                }
            }
            Phase::Claiming { .. } | Phase::Confirming { .. } => {
                self.on_claim_response(now, waypoint, reply);
            }
            Phase::Withdrawing { left } => {
                if reply.is_none() {
                    return self.report_unreachable(waypoint);
                }
                if reply.is_some_and(|reply| reply.answer == Answer::Done) {
                    left.remove(&waypoint);
                }
                if matches!(&self.phase, Phase::Withdrawing { left } if left.is_empty()) {
                    self.clear_record();
                }
            }
            Phase::Pausing
            | Phase::Persisting { .. }
            | Phase::Preparing
            | Phase::Joining { .. } => {}
        }
    }

    fn report_unreachable(&mut self, waypoint: usize) {
        let name = self
            .config
            .waypoints
            .get(waypoint)
            .cloned()
            .unwrap_or_default();
        self.report_waiting(Waiting::Unreachable(name));
    }

    // --- fresh ------------------------------------------------------------------------------------------------------

    fn query_next_waypoint(&mut self, now: Instant) {
        let Phase::Asking { left } = &mut self.phase else {
            return;
        };
        match left.pop() {
            Some(waypoint) => self.send_request(
                now,
                waypoint,
                Request::Who {
                    store: self.config.store,
                },
            ),
            None => self.finish_round(now),
        }
    }

    fn on_discovery_response(&mut self, now: Instant, waypoint: usize, reply: Option<Reply>) {
        let Some(reply) = reply else {
            return self.query_next_waypoint(now);
        };
        if self.round.is_empty() {
            self.candidates = reply.candidates;
        }
        self.candidates = self.candidates.min(reply.candidates);
        match &reply.answer {
            Answer::Master {
                cluster,
                address,
                others,
            } => {
                // The master may be reachable only through another member.
                let turn = self.join_attempts % (others.len() + 1);
                let address = turn.checked_sub(1).map_or(address, |index| &others[index]);
                self.join_attempts += 1;
                self.join_via(now, 0, address.clone(), *cluster);
            }
            Answer::Members { cluster, addresses } if !addresses.is_empty() => {
                let count = u64::try_from(addresses.len()).unwrap_or(1);
                let pick = usize::try_from(self.rng.below(count)).unwrap_or(0);
                let (cluster, address) = (*cluster, addresses[pick].clone());
                self.join_via(now, 0, address, cluster);
            }
            Answer::Members { .. }
            | Answer::Claimed(_)
            | Answer::None
            | Answer::Lost(_)
            | Answer::JustStarted
            | Answer::Conflict(_)
            | Answer::Registered { .. }
            | Answer::ClaimGranted
            | Answer::Founded
            | Answer::ClaimRefused(_)
            | Answer::Done
            | Answer::TooLarge => {
                self.round.insert(waypoint, reply.answer);
                self.query_next_waypoint(now);
            }
        }
    }

    /// P3: a bootstrap needs `None` from every waypoint in three consecutive rounds.
    fn finish_round(&mut self, now: Instant) {
        let missing = (0..self.config.waypoints.len()).find(|w| !self.round.contains_key(w));
        let obstacle = self.round.iter().find_map(|(waypoint, answer)| {
            let name = || {
                self.config
                    .waypoints
                    .get(*waypoint)
                    .cloned()
                    .unwrap_or_default()
            };
            match answer {
                Answer::None => None,
                Answer::JustStarted => Some(Waiting::JustStarted(name())),
                Answer::Lost(cluster) => Some(Waiting::Lost {
                    cluster: *cluster,
                    waypoints: self.config.waypoints.clone(),
                }),
                Answer::Claimed(claim) if claim.waypoints != self.sorted_waypoints() => {
                    let ours = self.sorted_waypoints();
                    Some(Waiting::OtherWaypoints {
                        ours,
                        theirs: claim.waypoints.clone(),
                    })
                }
                Answer::Claimed(claim) => Some(Waiting::Claimed(claim.cluster)),
                Answer::Conflict(clusters) => Some(Waiting::Conflict(clusters.clone())),
                Answer::Master { .. }
                | Answer::Members { .. }
                | Answer::Registered { .. }
                | Answer::ClaimGranted
                | Answer::Founded
                | Answer::ClaimRefused(_)
                | Answer::Done
                | Answer::TooLarge => Some(Waiting::Unreachable(name())),
            }
        });
        let missing = missing.and_then(|w| self.config.waypoints.get(w).cloned());
        if let Some(waiting) = obstacle.or_else(|| missing.map(Waiting::Unreachable)) {
            self.none_rounds = 0;
            self.report_waiting(waiting);
            return self.pause(now);
        }
        self.none_rounds = self.none_rounds.saturating_add(1);
        let (here, expected) = (self.candidates, self.config.expect);
        if self.config.join_only {
            self.report_waiting(Waiting::JoinOnly);
        } else if here < expected {
            self.report_waiting(Waiting::Expecting { here, expected });
        } else if self.none_rounds < BOOTSTRAP_ROUNDS {
            self.report_waiting(Waiting::Nobody);
        } else {
            return self.begin_bootstrap();
        }
        self.pause(now);
    }

    fn join_via(&mut self, now: Instant, redirects: u32, address: String, cluster: ClusterId) {
        self.none_rounds = 0;
        self.in_flight.clear();
        self.phase = Phase::Joining { redirects };
        self.joining = Some(cluster);
        self.wake = now + JOIN_DEADLINE;
        self.outputs.push_back(Output::JoinVia { address, cluster });
    }

    fn joined(&mut self, now: Instant, answer: JoinAnswer) {
        let Phase::Joining { redirects } = self.phase else {
            return;
        };
        match answer {
            JoinAnswer::Accepted { cluster, node } if self.joining == Some(cluster) => {
                self.persist(Record::Member {
                    cluster,
                    node,
                    peers: Vec::new(),
                });
            }
            JoinAnswer::Redirect(address) if redirects < REDIRECTS_MAX => {
                if let Some(cluster) = self.joining {
                    self.join_via(now, redirects + 1, address, cluster);
                }
            }
            JoinAnswer::Refused(why) => {
                self.report_waiting(Waiting::JoinRefused(why));
                self.pause(now);
            }
            JoinAnswer::Redirect(address) => {
                self.report_waiting(Waiting::NoAnswer(address));
                self.pause(now);
            }
            JoinAnswer::Accepted { .. } | JoinAnswer::Failed => self.pause(now),
        }
    }

    // --- bootstrap --------------------------------------------------------------------------------------------------

    fn sorted_waypoints(&self) -> Vec<String> {
        let mut names = self.config.waypoints.clone();
        names.compact_sort();
        names
    }

    /// P3 (1): the record is synced before anything is claimed.
    fn begin_bootstrap(&mut self) {
        self.none_rounds = 0;
        self.confirmed.clear();
        let claim = Claim {
            cluster: ClusterId(self.rng.wide()),
            nonce: self.rng.wide(),
            waypoints: self.sorted_waypoints(),
        };
        self.persist(Record::Founding(claim));
    }

    fn first_member(&self, claim: &Claim) -> Member {
        Member {
            cluster: claim.cluster,
            node: FOUNDER,
            store: self.config.store,
            address: self.config.address.clone(),
            boot: self.config.boot,
            master_term: None,
        }
    }

    /// Requests the next claim or registration, and periodically renews the others.
    fn advance_claims(&mut self, now: Instant) {
        let Record::Founding(claim) = self.config.record.clone() else {
            return;
        };
        let member = self.first_member(&claim);
        let found = Request::Found {
            claim: claim.clone(),
            member,
        };
        let claim = Request::Claim(claim);
        let is_renewal = now.since(self.last_claims) >= CLAIM_RENEWAL;
        if is_renewal {
            self.last_claims = now;
        }
        self.wake = now + WAYPOINT_PING;
        let (order, next, is_confirming) = match &self.phase {
            Phase::Claiming { order, next } => (order.clone(), *next, false),
            Phase::Confirming { order, next } => (order.clone(), *next, true),
            Phase::Asking { .. }
            | Phase::Pausing
            | Phase::Persisting { .. }
            | Phase::Learning { .. }
            | Phase::Withdrawing { .. }
            | Phase::Preparing
            | Phase::Joining { .. }
            | Phase::Member => return,
        };
        for (position, waypoint) in order.into_iter().enumerate() {
            if position != next && !(is_renewal && (is_confirming || position < next)) {
                continue;
            }
            if is_confirming && position <= next {
                self.confirmed.insert(waypoint);
                self.send_request(now, waypoint, found.clone());
            } else {
                self.send_request(now, waypoint, claim.clone());
            }
        }
    }

    fn on_claim_response(&mut self, now: Instant, waypoint: usize, reply: Option<Reply>) {
        let Some(reply) = reply else {
            return self.report_unreachable(waypoint);
        };
        match (&mut self.phase, reply.answer) {
            (_, Answer::ClaimRefused(Refusal::JustStarted)) => {
                let name = self
                    .config
                    .waypoints
                    .get(waypoint)
                    .cloned()
                    .unwrap_or_default();
                self.report_waiting(Waiting::JustStarted(name));
            }
            (_, Answer::ClaimRefused(refusal)) => self.refused(now, refusal),
            (Phase::Claiming { order, next }, Answer::ClaimGranted)
                if order.get(*next) == Some(&waypoint) =>
            {
                *next += 1;
                if *next == order.len() {
                    self.phase = Phase::Confirming {
                        order: core::mem::take(order),
                        next: 0,
                    };
                }
                self.advance_claims(now);
            }
            (Phase::Confirming { order, next }, Answer::Founded)
                if order.get(*next) == Some(&waypoint) =>
            {
                *next += 1;
                if *next < order.len() {
                    return self.advance_claims(now);
                }
                // P3 (4): prepare the groups only after all waypoints have accepted.
                if let Record::Founding(claim) = &self.config.record {
                    let cluster = claim.cluster;
                    self.phase = Phase::Preparing;
                    self.in_flight.clear();
                    self.outputs.push_back(Output::Prepare(cluster));
                }
            }
            _ => {}
        }
    }

    /// P3: a refusal before step (4) withdraws this node's possible registrations, then removes the record. If another
    /// cluster exists, the node does not wait for the withdrawals: a live cluster hides a lost one.
    fn refused(&mut self, now: Instant, refusal: Refusal) {
        let Record::Founding(claim) = self.config.record.clone() else {
            return;
        };
        self.in_flight.clear();
        let is_taken = matches!(refusal, Refusal::Taken(_));
        self.report_waiting(match refusal {
            Refusal::OtherWaypoints { yours, theirs } => Waiting::OtherWaypoints {
                ours: yours,
                theirs,
            },
            Refusal::Claimed | Refusal::Taken(_) | Refusal::Lapsed | Refusal::JustStarted => {
                Waiting::Refused(refusal)
            }
        });
        let mut left = core::mem::take(&mut self.confirmed);
        if is_taken {
            left.clear();
        }
        for waypoint in 0..self.config.waypoints.len() {
            self.send_request(now, waypoint, Request::Withdraw(claim.clone()));
        }
        self.wake = now + WAYPOINT_PING;
        if left.is_empty() {
            self.clear_record();
        } else {
            self.phase = Phase::Withdrawing { left };
        }
    }

    fn clear_record(&mut self) {
        self.persist(Record::Fresh);
    }

    // --- member -----------------------------------------------------------------------------------------------------

    fn register(&mut self, now: Instant) {
        let Record::Member { cluster, node, .. } = &self.config.record else {
            return;
        };
        let member = Member {
            cluster: *cluster,
            node: *node,
            store: self.config.store,
            address: self.config.address.clone(),
            boot: self.config.boot,
            master_term: self.master_term,
        };
        for waypoint in 0..self.config.waypoints.len() {
            self.send_request(now, waypoint, Request::Register(member.clone()));
        }
    }

    fn on_register_response(&mut self, waypoint: usize, reply: Option<Reply>) {
        let Some(Reply {
            answer: Answer::Registered { addresses, others },
            ..
        }) = reply
        else {
            return;
        };
        for (cluster, address) in others {
            self.outputs
                .push_back(Output::OtherCluster(cluster, address));
        }
        let own = self.config.address.clone();
        let is_needed = addresses.contains(&own) || self.master_term.is_some();
        if let Some(next) = self.renewals.confirm(waypoint, addresses.len(), is_needed) {
            self.wake = self.wake.max(next);
        }
        let mut listed: Vec<String> = addresses.into_iter().filter(|a| *a != own).collect();
        listed.compact_sort();
        listed.dedup();
        listed.truncate(PEERS_MAX);
        let Record::Member {
            cluster,
            node,
            peers,
        } = &mut self.config.record
        else {
            return;
        };
        // A restarted waypoint lists no members at first, so keep the known addresses until it lists some.
        if listed.is_empty() || *peers == listed {
            return;
        }
        peers.clone_from(&listed);
        let record = Record::Member {
            cluster: *cluster,
            node: *node,
            peers: listed.clone(),
        };
        self.last_id += 1;
        self.outputs.push_back(Output::Persist {
            op: self.last_id,
            record,
        });
        self.outputs.push_back(Output::Peers(listed));
    }
}

/// The ID of the node that bootstraps a cluster.
pub const FOUNDER: NodeId = NodeId(1);
