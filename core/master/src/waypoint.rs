//! The discovery service: finds the master, and arbitrates which fresh node may bootstrap a cluster (P3).
//!
//! A waypoint tracks member registrations, bootstrap candidates and claims, and expires them. It knows nothing of Raft
//! and trusts the highest reported term, so a wrong response costs time, never data.
//!
//! ```text
//! none --Claim--> claimed (10 s) --Found--> registered --60 s without renewal--> lost --Forget--> none
//! ```
//! Each request carries a token that identifies its connection, and gets one response under that token. A response that
//! depends on the state file is held until [`Input::Remembered`].

mod registry;

use alloc::collections::VecDeque;
use alloc::vec::Vec;

use polyfs_collections::{SortedMap, SortedSet};
#[cfg(test)]
use polyfs_schema::ids::{BootNumber, NodeId};
use polyfs_schema::ids::{ClusterId, StoreId};
use polyfs_schema::limits::{CLAIM_LIFE, WAYPOINT_FORGET, WAYPOINT_WARM_UP};
use polyfs_schema::planted;
use polyfs_schema::recovery::supersedes;
use polyfs_schema::time::{Instant, Now};
pub use polyfs_schema::waypoint::{Answer, Claim, Member, Refusal, Reply, Request, WaypointId};

use self::registry::{Registration, Registry};

/// The most registrations of all clusters together. The least recently renewed one is evicted.
pub const MEMBERS_MAX: usize = 16_384;
/// The most fresh nodes that are counted at a time.
pub const CANDIDATES_MAX: usize = 1024;
/// The most addresses in one response.
pub const ADDRESSES_MAX: usize = 64;
/// The most lost clusters that are remembered.
pub const LOST_MAX: usize = 16;
/// The most responses that wait for the state file. The oldest is dropped: its client has timed out by then.
pub const HELD_MAX: usize = 1024;
/// The most withdrawn claims that are remembered, in order to refuse their delayed messages.
pub const WITHDRAWN_MAX: usize = 256;
/// The longest accepted address or waypoint name.
pub const ADDRESS_BYTES_MAX: usize = 512;
/// The longest accepted list of waypoints.
pub const WAYPOINTS_MAX: usize = 16;

/// Identifies the connection on which a request arrived.
pub type Token = u64;

/// An event for a waypoint.
#[derive(Clone, Debug)]
pub enum Input {
    /// Time passed.
    Tick,
    /// A request arrived.
    Request {
        /// The connection for the response.
        from: Token,
        /// The request.
        body: Request,
    },
    /// The last [`Output::Remember`] is synced to the state file.
    Remembered,
}

/// An action for the driver.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Output {
    /// Send a response.
    Reply {
        /// The connection of the request.
        to: Token,
        /// The response.
        reply: Reply,
    },
    /// Write and sync the state file, then pass [`Input::Remembered`]. Emitted only if there is a state file.
    Remember(Option<ClusterId>),
}

/// The configuration of a waypoint.
#[derive(Clone, Debug)]
pub struct Config {
    /// The ID of this run.
    pub id: WaypointId,
    /// Whether there is a state file.
    pub state_file: bool,
    /// The cluster recorded in the state file.
    pub remembered: Option<ClusterId>,
}

/// The state machine of a waypoint.
pub struct Waypoint {
    config: Config,
    warm_until: Instant,
    members: Registry,
    lost: SortedSet<ClusterId>,
    claim: Option<(Claim, Instant)>,
    candidates: SortedMap<StoreId, Instant>,
    withdrawn: VecDeque<u128>,
    remembered: Option<ClusterId>,
    writing: bool,
    held: VecDeque<(Token, Reply)>,
    outputs: VecDeque<Output>,
}

impl Waypoint {
    /// Starts without registrations. A cluster in the state file counts as lost until a member registers.
    #[must_use]
    pub fn new(config: Config, now: Now) -> Self {
        let remembered = config.remembered;
        Self {
            config,
            warm_until: now.mono + WAYPOINT_WARM_UP,
            members: Registry::default(),
            lost: remembered.into_iter().collect(),
            claim: None,
            candidates: SortedMap::new(),
            withdrawn: VecDeque::new(),
            remembered,
            writing: false,
            held: VecDeque::new(),
            outputs: VecDeque::new(),
        }
    }

    /// Handles one input. Drain [`Self::poll_output`] afterwards.
    pub fn handle_input(&mut self, now: Now, input: Input) {
        self.expire(now.mono);
        match input {
            Input::Tick => {}
            Input::Remembered => {
                self.writing = false;
                self.remember();
                if !self.writing {
                    while let Some((to, reply)) = self.held.pop_front() {
                        self.outputs.push_back(Output::Reply { to, reply });
                    }
                }
            }
            Input::Request { from, body } => {
                let answer = if is_bounded(&body) {
                    self.answer(now.mono, body)
                } else {
                    Answer::TooLarge
                };
                self.remember();
                let candidates = u32::try_from(self.candidates.len()).unwrap_or(u32::MAX);
                let reply = Reply {
                    waypoint: self.config.id,
                    candidates,
                    answer,
                };
                if self.writing {
                    self.held.push_back((from, reply));
                    if self.held.len() > HELD_MAX {
                        self.held.pop_front();
                    }
                } else {
                    self.outputs.push_back(Output::Reply { to: from, reply });
                }
            }
        }
        self.check_invariants();
    }

    /// The next action for the driver.
    pub fn poll_output(&mut self) -> Option<Output> {
        self.outputs.pop_front()
    }

    /// The deadline of the next tick. A waypoint only responds to requests, so ticks merely expire old entries.
    #[must_use]
    pub fn poll_timeout(&self) -> Option<(Instant, &'static str)> {
        let (oldest, _) = self.members.oldest()?;
        Some((
            oldest + WAYPOINT_FORGET,
            "a member may be unheard for too long",
        ))
    }

    /// The clusters that have stopped registering, for status.
    pub fn lost(&self) -> impl Iterator<Item = ClusterId> + '_ {
        self.lost.iter().copied()
    }

    fn answer(&mut self, now: Instant, body: Request) -> Answer {
        match body {
            Request::Who { store } => {
                if self.candidates.len() < CANDIDATES_MAX || self.candidates.contains_key(&store) {
                    self.candidates.insert(store, now);
                }
                self.discover(now)
            }
            Request::Where => self.discover(now),
            Request::Register(member) => self.register(now, member),
            Request::Claim(claim) => match self.check_claim(now, &claim) {
                Ok(()) => {
                    self.claim = Some((claim, now));
                    Answer::ClaimGranted
                }
                Err(refusal) => Answer::ClaimRefused(refusal),
            },
            Request::Found { claim, member } => self.confirm_claim(now, &claim, member),
            Request::Withdraw(claim) => {
                self.withdraw(&claim);
                Answer::Done
            }
            Request::Forget(cluster) => self.forget_lost(cluster),
        }
    }

    /// Forgets a lost cluster. Refused while any of its members is registered.
    fn forget_lost(&mut self, cluster: ClusterId) -> Answer {
        let addresses = self.members.addresses(cluster);
        if !addresses.is_empty() {
            return Answer::Members { cluster, addresses };
        }
        if self.lost.remove(&cluster) {
            Answer::Done
        } else {
            Answer::None
        }
    }

    fn discover(&self, now: Instant) -> Answer {
        let clusters = self.clusters();
        if let Some(&cluster) = clusters.iter().next() {
            if clusters.len() > 1 {
                return Answer::Conflict(clusters.into_iter().take(ADDRESSES_MAX).collect());
            }
            return match self.members.master(cluster) {
                Some(master) => Answer::Master {
                    cluster,
                    address: master.address.clone(),
                    others: self
                        .members
                        .addresses(cluster)
                        .into_iter()
                        .skip(1)
                        .collect(),
                },
                None => Answer::Members {
                    cluster,
                    addresses: self.members.addresses(cluster),
                },
            };
        }
        if now < self.warm_until {
            return Answer::JustStarted;
        }
        if let Some(&cluster) = self.lost.first() {
            return Answer::Lost(cluster);
        }
        match &self.claim {
            Some((claim, _)) => Answer::Claimed(claim.clone()),
            None => Answer::None,
        }
    }

    fn register(&mut self, now: Instant, member: Member) -> Answer {
        let cluster = member.cluster;
        // A recovered cluster replaces its predecessor, whose members stop when they learn of it.
        let mut known = self.clusters().into_iter().chain(self.lost.clone());
        if let Some(successor) = known.find(|other| supersedes(*other, cluster)) {
            let address = self.members.addresses(successor).into_iter().next();
            return Answer::Registered {
                addresses: Vec::new(),
                others: alloc::vec![(successor, address.unwrap_or_default())],
            };
        }
        if self.members.clusters().any(|old| supersedes(cluster, old)) {
            self.members
                .remove_if(|it| supersedes(cluster, it.member.cluster));
        }
        self.lost.retain(|lost| !supersedes(cluster, *lost));
        let is_old = self
            .members
            .get(member.store)
            .is_some_and(|known| known.cluster == cluster && known.boot > member.boot);
        if !is_old {
            self.insert(now, member, None);
        }
        let others = self
            .clusters()
            .into_iter()
            .filter(|other| *other != cluster);
        let others = others
            .take(ADDRESSES_MAX)
            .map(|other| {
                (
                    other,
                    self.members
                        .addresses(other)
                        .into_iter()
                        .next()
                        .unwrap_or_default(),
                )
            })
            .collect();
        Answer::Registered {
            addresses: self.members.addresses(cluster),
            others,
        }
    }

    /// P3 (2): a compare-and-set from `None`. Repeating the claim, or claiming for the registered cluster, renews it.
    fn check_claim(&self, now: Instant, claim: &Claim) -> Result<(), Refusal> {
        if self.withdrawn.contains(&claim.nonce) {
            return Err(Refusal::Lapsed);
        }
        let known = self.clusters();
        if let Some(other) = known
            .iter()
            .chain(&self.lost)
            .find(|c| **c != claim.cluster)
        {
            return Err(Refusal::Taken(*other));
        }
        if let Some((current, _)) = &self.claim
            && current.nonce != claim.nonce
        {
            if current.waypoints != claim.waypoints {
                let (yours, theirs) = (claim.waypoints.clone(), current.waypoints.clone());
                return Err(Refusal::OtherWaypoints { yours, theirs });
            }
            return Err(Refusal::Claimed);
        }
        if now < self.warm_until && known.is_empty() {
            return Err(Refusal::JustStarted);
        }
        Ok(())
    }

    /// P3 (3): a claim becomes a registration only while that same claim is valid.
    fn confirm_claim(&mut self, now: Instant, claim: &Claim, member: Member) -> Answer {
        if !planted!("founding_claim_unchecked") {
            if let Err(refusal) = self.check_claim(now, claim) {
                return Answer::ClaimRefused(refusal);
            }
            let is_current = self
                .claim
                .as_ref()
                .is_some_and(|(c, _)| c.nonce == claim.nonce)
                || self.clusters().contains(&claim.cluster);
            if !is_current {
                return Answer::ClaimRefused(Refusal::Lapsed);
            }
        }
        self.claim = None;
        self.insert(now, member, Some(claim.nonce));
        Answer::Founded
    }

    /// Undoes the effects of this claim only. A node that has begun to serve registers by itself, and never withdraws.
    fn withdraw(&mut self, claim: &Claim) {
        if self
            .claim
            .as_ref()
            .is_some_and(|(current, _)| current.nonce == claim.nonce)
        {
            self.claim = None;
        }
        self.members
            .remove_if(|it| it.founded_by == Some(claim.nonce));
        if !self.clusters().contains(&claim.cluster) {
            self.lost.remove(&claim.cluster);
        }
        if !self.withdrawn.contains(&claim.nonce) {
            self.withdrawn.push_back(claim.nonce);
        }
        if self.withdrawn.len() > WITHDRAWN_MAX {
            self.withdrawn.pop_front();
        }
    }

    fn insert(&mut self, now: Instant, member: Member, founded_by: Option<u128>) {
        self.candidates.remove(&member.store);
        self.claim = self
            .claim
            .take()
            .filter(|(claim, _)| claim.cluster == member.cluster);
        if self.members.len() >= MEMBERS_MAX
            && self.members.get(member.store).is_none()
            && let Some((_, oldest)) = self.members.oldest()
        {
            self.evict(oldest);
        }
        // This must follow the eviction, which may have removed the last member of the same cluster.
        self.lost.remove(&member.cluster);
        self.members.insert(Registration {
            member,
            at: now,
            founded_by,
        });
    }

    /// Drops a registration. A cluster is lost with its last one.
    fn evict(&mut self, store: StoreId) {
        if let Some(cluster) = self.members.remove(store)
            && !self.members.has_cluster(cluster)
        {
            self.lost.insert(cluster);
            if self.lost.len() > LOST_MAX {
                self.lost.pop_first();
            }
        }
    }

    fn expire(&mut self, now: Instant) {
        self.candidates.retain(|_, at| now.since(*at) < CLAIM_LIFE);
        self.claim = self
            .claim
            .take()
            .filter(|(_, at)| now.since(*at) < CLAIM_LIFE);
        while let Some((at, store)) = self.members.oldest()
            && now.since(at) >= WAYPOINT_FORGET
        {
            self.evict(store);
        }
    }

    /// Keeps the last seen cluster in the state file, even while it is lost.
    fn remember(&mut self) {
        let clusters = self.clusters();
        let kept = self
            .remembered
            .filter(|c| clusters.contains(c) || self.lost.contains(c));
        let wanted = kept
            .filter(|c| clusters.is_empty() || clusters.contains(c))
            .or_else(|| clusters.first().copied())
            .or_else(|| self.lost.first().copied());
        if !self.config.state_file || self.writing || wanted == self.remembered {
            return;
        }
        self.remembered = wanted;
        self.writing = true;
        self.outputs.push_back(Output::Remember(wanted));
    }

    fn clusters(&self) -> SortedSet<ClusterId> {
        self.members.clusters().collect()
    }

    fn check_invariants(&self) {
        assert!(
            self.members.len() <= MEMBERS_MAX,
            "the table of members is bounded"
        );
        assert!(
            self.lost.len() <= LOST_MAX,
            "the table of lost clusters is bounded"
        );
        assert!(
            self.clusters().is_disjoint(&self.lost),
            "a cluster with a living member is not lost"
        );
    }
}

fn is_bounded(request: &Request) -> bool {
    let claim_ok = |claim: &Claim| {
        claim.waypoints.len() <= WAYPOINTS_MAX
            && claim
                .waypoints
                .iter()
                .all(|name| name.len() <= ADDRESS_BYTES_MAX)
    };
    match request {
        Request::Register(member) => member.address.len() <= ADDRESS_BYTES_MAX,
        Request::Claim(claim) | Request::Withdraw(claim) => claim_ok(claim),
        Request::Found { claim, member } => {
            claim_ok(claim) && member.address.len() <= ADDRESS_BYTES_MAX
        }
        Request::Who { .. } | Request::Where | Request::Forget(_) => true,
    }
}

#[cfg(test)]
mod tests;
