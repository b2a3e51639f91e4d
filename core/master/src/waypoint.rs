//! The discovery service: who is master, and may a fresh node found a cluster? (P3)
//!
//! Owns registrations of members, candidates, founding claims, and what a waypoint forgets when. Deliberately knows
//! nothing about Raft: it believes the highest term it was told, and a wrong answer of it costs time, never data.
//!
//! ```text
//! nobody --Claim--> claimed (10 s) --Found--> registered --60 s unheard--> lost --Forget--> nobody
//! ```
//! Requests arrive with a token that names their connection; each is answered once under that token. An answer that
//! needs the state file is held until [`Input::Remembered`].

mod registry;

use alloc::collections::{BTreeMap, BTreeSet, VecDeque};
use alloc::vec::Vec;

#[cfg(test)]
use polyfs_schema::ids::{BootNumber, NodeId};
use polyfs_schema::ids::{ClusterId, StoreId};
use polyfs_schema::limits::{CLAIM_LIFE, WAYPOINT_FORGET, WAYPOINT_WARM_UP};
use polyfs_schema::planted;
use polyfs_schema::recovery::supersedes;
use polyfs_schema::time::{Instant, Now};
pub use polyfs_schema::waypoint::{Answer, Claim, Member, Refusal, Reply, Request, WaypointId};

use self::registry::{Registration, Registry};

/// Members remembered of all clusters together; the longest unheard gives way.
pub const MEMBERS_MAX: usize = 16_384;
/// Fresh nodes counted at a time; more are not counted.
pub const CANDIDATES_MAX: usize = 1024;
/// Addresses in one answer.
pub const ADDRESSES_MAX: usize = 64;
/// Lost clusters remembered.
pub const LOST_MAX: usize = 16;
/// Answers that wait for the state file; who waits longest has given up by then.
pub const HELD_MAX: usize = 1024;
/// Withdrawn claims remembered, against their own late messages.
pub const WITHDRAWN_MAX: usize = 256;
/// The longest address and the longest waypoint list that are taken.
pub const ADDRESS_BYTES_MAX: usize = 512;
/// See [`ADDRESS_BYTES_MAX`].
pub const WAYPOINTS_MAX: usize = 16;

/// Names the connection a request came by.
pub type Token = u64;

/// What happens to a waypoint.
#[derive(Clone, Debug)]
pub enum Input {
    /// Time passed.
    Tick,
    /// A request arrived.
    Request {
        /// To answer by.
        from: Token,
        /// The request.
        body: Request,
    },
    /// The state file holds what the last [`Output::Remember`] said.
    Remembered,
}

/// What a waypoint wants.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Output {
    /// Answer.
    Reply {
        /// By this connection.
        to: Token,
        /// With this.
        reply: Reply,
    },
    /// Write the state file, sync it, then say [`Input::Remembered`]. Only when a state file was given.
    Remember(Option<ClusterId>),
}

/// How a waypoint is started.
#[derive(Clone, Debug)]
pub struct Config {
    /// This start's id.
    pub id: WaypointId,
    /// Whether there is a state file.
    pub state_file: bool,
    /// What it says.
    pub remembered: Option<ClusterId>,
}

/// The machine.
pub struct Waypoint {
    config: Config,
    warm_until: Instant,
    members: Registry,
    lost: BTreeSet<ClusterId>,
    claim: Option<(Claim, Instant)>,
    candidates: BTreeMap<StoreId, Instant>,
    withdrawn: VecDeque<u128>,
    remembered: Option<ClusterId>,
    writing: bool,
    held: VecDeque<(Token, Reply)>,
    outputs: VecDeque<Output>,
}

impl Waypoint {
    /// Starts with nothing but what the state file says.
    #[must_use]
    pub fn new(config: Config, now: Now) -> Self {
        let remembered = config.remembered;
        Self {
            config,
            warm_until: now.mono + WAYPOINT_WARM_UP,
            members: Registry::default(),
            lost: remembered.into_iter().collect(),
            claim: None,
            candidates: BTreeMap::new(),
            withdrawn: VecDeque::new(),
            remembered,
            writing: false,
            held: VecDeque::new(),
            outputs: VecDeque::new(),
        }
    }

    /// One input; then drain [`Self::poll_output`].
    pub fn handle_input(&mut self, now: Now, input: Input) {
        self.forget(now.mono);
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

    /// The next thing to do.
    pub fn poll_output(&mut self) -> Option<Output> {
        self.outputs.pop_front()
    }

    /// When to tick: nothing is said unasked, so only to keep the tables small.
    #[must_use]
    pub fn poll_timeout(&self) -> Option<(Instant, &'static str)> {
        let (oldest, _) = self.members.oldest()?;
        Some((
            oldest + WAYPOINT_FORGET,
            "a member may be unheard for too long",
        ))
    }

    /// The clusters that are lost here, for status.
    pub fn lost(&self) -> impl Iterator<Item = ClusterId> + '_ {
        self.lost.iter().copied()
    }

    fn answer(&mut self, now: Instant, body: Request) -> Answer {
        match body {
            Request::Who { store } => {
                if self.candidates.len() < CANDIDATES_MAX || self.candidates.contains_key(&store) {
                    self.candidates.insert(store, now);
                }
                self.who(now)
            }
            Request::Where => self.who(now),
            Request::Register(member) => self.register(now, member),
            Request::Claim(claim) => match self.check_claim(now, &claim) {
                Ok(()) => {
                    self.claim = Some((claim, now));
                    Answer::ClaimGranted
                }
                Err(refusal) => Answer::ClaimRefused(refusal),
            },
            Request::Found { claim, member } => self.found(now, &claim, member),
            Request::Withdraw(claim) => {
                self.withdraw(&claim);
                Answer::Done
            }
            Request::Forget(cluster) => self.give_up(cluster),
        }
    }

    /// Only a cluster that nobody is heard of any more can be forgotten.
    fn give_up(&mut self, cluster: ClusterId) -> Answer {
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

    fn who(&self, now: Instant) -> Answer {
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

    /// P3 (2): compare-and-set from `None`; the same claim again, or one of the cluster that is there, renews.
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
        if let Some((standing, _)) = &self.claim
            && standing.nonce != claim.nonce
        {
            if standing.waypoints != claim.waypoints {
                let (yours, theirs) = (claim.waypoints.clone(), standing.waypoints.clone());
                return Err(Refusal::OtherWaypoints { yours, theirs });
            }
            return Err(Refusal::Claimed);
        }
        if now < self.warm_until && known.is_empty() {
            return Err(Refusal::JustStarted);
        }
        Ok(())
    }

    /// P3 (3): a claim becomes a registration only while that very claim stands.
    fn found(&mut self, now: Instant, claim: &Claim, member: Member) -> Answer {
        if !planted!("founding_claim_unchecked") {
            if let Err(refusal) = self.check_claim(now, claim) {
                return Answer::ClaimRefused(refusal);
            }
            let stands = self
                .claim
                .as_ref()
                .is_some_and(|(c, _)| c.nonce == claim.nonce)
                || self.clusters().contains(&claim.cluster);
            if !stands {
                return Answer::ClaimRefused(Refusal::Lapsed);
            }
        }
        self.claim = None;
        self.insert(now, member, Some(claim.nonce));
        Answer::Founded
    }

    /// Takes back what this very claim made. A founder that has served registers by itself, and never withdraws.
    fn withdraw(&mut self, claim: &Claim) {
        if self
            .claim
            .as_ref()
            .is_some_and(|(standing, _)| standing.nonce == claim.nonce)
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
        // After the one that had to go: it may have been the last of the same cluster.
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

    fn forget(&mut self, now: Instant) {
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

    /// Keeps the state file at the cluster last seen. A cluster that is merely lost stays written down.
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

    fn clusters(&self) -> BTreeSet<ClusterId> {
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
            self.clusters().intersection(&self.lost).next().is_none(),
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
