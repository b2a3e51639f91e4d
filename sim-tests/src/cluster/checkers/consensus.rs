//! Laws of the consensus that hold at every moment, whatever mounts see: a term has one leader, in one life of its
//! process (P2), all apply one log, and no replica forgets a vote, votes twice in a term, or votes right after its process has started (P1, P2).
//!
//! Owns what was promised, beside the simulation, and what was broken.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use openraft_rt::watch::WatchReceiver as _;
use parking_lot::Mutex;
use polyfs_collections::{SortedMap, SortedSet};
use polyfs_net::Runtime as _;
use polyfs_net::replica::Vote;
use polyfs_raft::replica::Replica;
use polyfs_raft::vote_observer::Granted;
use polyfs_runtime_sim::{SimRuntime, true_time};
use polyfs_schema::ids::{GroupId, ReplicaId, StoreId};
use polyfs_schema::limits::RAFT_ELECTION_MAX;
use polyfs_schema::time::Instant;
use polyfs_server::node::Node;

use crate::marks::Seen;

/// What was promised and broken. Clones are the same.
#[derive(Clone, Default)]
pub(in crate::cluster) struct Laws(Arc<Mutex<Known>>);

/// From when to when a node was seen to lead a group in a term.
pub(in crate::cluster) type Terms = BTreeMap<(usize, GroupId, u64), (Duration, Duration)>;

/// One start of a node's program.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Life {
    node: usize,
    store: StoreId,
    number: u64,
}

#[derive(Default)]
struct Known {
    lives: u64,
    /// Who leads or led a term.
    leaders: SortedMap<(GroupId, u64), Life>,
    /// The highest vote that a replica granted.
    votes: SortedMap<(GroupId, ReplicaId), Promised>,
    /// The replicas of pools that were seen on a store, until they are seen with a tombstone.
    pooled: SortedSet<(StoreId, GroupId, ReplicaId)>,
    /// Those with a tombstone. A node keeps only the newest tombstones of pools.
    destroyed: SortedSet<(StoreId, GroupId, ReplicaId)>,
    /// How many grants each life of a node has told of.
    told: SortedMap<u64, u64>,
    /// The node on which a vote was granted last.
    voter: Option<usize>,
    terms: Terms,
    /// The term of entries that some replica has applied, by index.
    applied: SortedMap<(GroupId, u64), u64>,
    /// What was broken, and when first.
    broken: BTreeMap<String, Duration>,
}

/// A vote that was granted, in which life of the node and as the how manieth.
#[derive(Clone, Copy)]
struct Promised {
    vote: Vote,
    store: StoreId,
    life: u64,
    told: u64,
}

impl Laws {
    /// What was broken, in words, and when.
    pub(in crate::cluster) fn broken(&self) -> BTreeMap<String, Duration> {
        self.0.lock().broken.clone()
    }

    pub(in crate::cluster) fn terms(&self) -> Terms {
        self.0.lock().terms.clone()
    }

    /// The node that has granted a vote since this was asked last.
    pub(in crate::cluster) fn take_voter(&self) -> Option<usize> {
        self.0.lock().voter.take()
    }

    pub(in crate::cluster) fn break_one(&self, what: String) {
        self.0.lock().break_one(what);
    }

    /// Forgets the votes, terms and entries of a cluster that `recover` has replaced. Violations stay.
    pub(in crate::cluster) fn begin_new_cluster(&self) {
        let mut known = self.0.lock();
        *known = Known {
            lives: known.lives,
            broken: std::mem::take(&mut known.broken),
            ..Known::default()
        };
    }

    /// A node has come up: its replicas remember what they promised, and from now on its votes are watched. It was
    /// `started` at that time or before. Nobody expects it to remember anything if its disk has lost it. Returns what looks at its leaders.
    pub(in crate::cluster) fn came_up(
        &self,
        number: usize,
        node: &Node<SimRuntime>,
        started: Instant,
        remembers: bool,
        seen: &Seen,
    ) -> impl Fn() + Send + 'static {
        let replicas: Vec<_> = node.groups();
        let replicas = replicas.iter().map(|group| group.replica().clone());
        let replicas: Vec<Replica<SimRuntime>> = replicas.collect();
        let mut known = self.0.lock();
        for replica in replicas.iter().filter(|_| remembers) {
            known.remembers(number, replica);
        }
        if remembers {
            known.keeps_voters(number, node);
        }
        known.lives += 1;
        let life = Life {
            node: number,
            store: node.store_id(),
            number: known.lives,
        };
        drop(known);
        // Those that were made by this very process, and those that are alone, may vote at once.
        let guarded = replicas.iter().filter(|replica| !replica.was_alone());
        let guarded: SortedSet<_> = guarded.map(Replica::id).collect();
        let (laws, runtime) = (self.clone(), node.runtime().clone());
        node.witness().watch(move |granted| {
            let early = runtime.now().mono < started + RAFT_ELECTION_MAX;
            let early = early && guarded.contains(&granted.replica) && !granted.is_transfer;
            laws.0.lock().granted(life, granted, early);
        });
        let (laws, node, seen) = (self.clone(), node.clone(), seen.clone());
        move || {
            let mut known = laws.0.lock();
            known.look_at_leaders(life, &node, &seen);
            known.look_at_pools(&node);
        }
    }
}

impl Known {
    fn break_one(&mut self, what: String) {
        self.broken.entry(what).or_insert_with(true_time);
    }

    fn remembers(&mut self, number: usize, replica: &Replica<SimRuntime>) {
        let Some(promised) = self.votes.get(&(replica.group(), replica.id())) else {
            return;
        };
        let kept = replica.metrics().borrow_watched().vote;
        let promised = promised.vote;
        if kept.leader_id.term < promised.leader_id.term {
            let (group, id) = (replica.group(), replica.id());
            self.break_one(format!(
                "replica {id} of {group} on node {number} granted {promised} and knows only of {kept} after a start"
            ));
        }
    }

    /// P5: a replica is durable before its first vote. So it is there after a start, unless it was ended.
    fn keeps_voters(&mut self, number: usize, node: &Node<SimRuntime>) {
        let lost = node.lost();
        let is_missing = |(group, id): &(GroupId, ReplicaId)| {
            node.replica(*group).is_none_or(|held| held.id() < *id)
                && !lost.contains_key(&(*group, *id))
                && !self.destroyed.contains(&(node.store_id(), *group, *id))
                && node.was_destroyed(*group, *id).is_ok_and(|was| !was)
        };
        let own = self
            .votes
            .iter()
            .filter(|(_, promised)| promised.store == node.store_id());
        if let Some((group, id)) = own.map(|(who, _)| *who).find(is_missing) {
            self.break_one(format!(
                "replica {id} of {group} has voted, and is not there after a start of node {number}"
            ));
        }
    }

    fn look_at_pools(&mut self, node: &Node<SimRuntime>) {
        let store = node.store_id();
        for group in node.groups() {
            let replica = group.replica();
            let region = replica.state().descriptor();
            // A replica has no descriptor until it has caught up.
            if replica.group() != GroupId::MASTER
                && region.is_none_or(|it| it.places.pool().is_some())
            {
                self.pooled.insert((store, replica.group(), replica.id()));
            } else {
                self.pooled.remove(&(store, replica.group(), replica.id()));
            }
        }
        self.pooled.retain(|&(of, group, id)| {
            let is_destroyed = of == store
                && node.replica(group).is_none()
                && node.was_destroyed(group, id).is_ok_and(|was| was);
            self.destroyed
                .extend(is_destroyed.then_some((of, group, id)));
            !is_destroyed
        });
    }

    fn granted(&mut self, life: Life, granted: &Granted, early: bool) {
        let number = life.node;
        self.voter = Some(number);
        let Granted {
            group,
            replica,
            vote,
            asked,
            ..
        } = granted;
        if early {
            self.break_one(format!(
                "replica {replica} of {group} granted {vote} right after the start of node {number}"
            ));
        }
        let told = self.told.entry(life.number).or_default();
        *told += 1;
        let promise = Promised {
            vote: *vote,
            store: life.store,
            life: life.number,
            told: *told,
        };
        let Some(before) = self.votes.get_mut(&(*group, *replica)) else {
            self.votes.insert((*group, *replica), promise);
            return;
        };
        let (old, new) = (before.vote.leader_id, vote.leader_id);
        // What was asked for before the other grant was told may have been granted before it.
        let later = before.life != life.number || *asked >= before.told;
        if (new.term < old.term && later)
            || (new.term == old.term && new.voted_for != old.voted_for)
        {
            let before = before.vote;
            self.break_one(format!(
                "replica {replica} of {group} on node {number} granted {before}, then {vote}"
            ));
        } else if new.term >= old.term {
            *before = promise;
        }
    }

    /// State Machine Safety (Ongaro and Ousterhout 2014, figure 3): all apply one log, along which terms never fall.
    fn look_at_applied(&mut self, replica: &Replica<SimRuntime>) {
        let Some(last) = replica.metrics().borrow_watched().last_applied else {
            return;
        };
        let (group, index, term) = (replica.group(), last.index(), last.leader_id.term);
        let before = self.applied.range((group, 0)..=(group, index)).next_back();
        let after = self
            .applied
            .range((group, index)..=(group, u64::MAX))
            .next();
        if before.is_some_and(|(_, of)| *of > term) || after.is_some_and(|(_, of)| *of < term) {
            self.break_one(format!(
                "replicas apply different logs: {last} of {group}, beside {before:?} and {after:?}"
            ));
        }
        self.applied.entry((group, index)).or_insert(term);
    }

    fn look_at_leaders(&mut self, life: Life, node: &Node<SimRuntime>, seen: &Seen) {
        for group in node.groups() {
            let replica = group.replica();
            self.look_at_applied(replica);
            let (leads, term, grows) = {
                let metrics = replica.metrics();
                let metrics = metrics.borrow_watched();
                let membership = metrics.membership_config.membership();
                (
                    metrics.state.is_leader(),
                    metrics.vote.leader_id.term,
                    membership.non_write_voter_ids().next().is_some(),
                )
            };
            if !leads {
                continue;
            }
            let now = true_time();
            self.terms
                .entry((life.node, replica.group(), term))
                .or_insert((now, now))
                .1 = now;
            let mut terms = self
                .leaders
                .range((replica.group(), 0)..=(replica.group(), u64::MAX));
            let last = terms.next_back().map(|((_, term), _)| *term);
            if grows && last.is_some_and(|last| last < term) {
                seen.mark("leader changed while a replica was made");
            }
            if last.is_some_and(|last| last > term) {
                seen.mark("two leaders at a time");
            }
            let before = *self.leaders.entry((replica.group(), term)).or_insert(life);
            if before != life {
                let group = replica.group();
                self.break_one(format!(
                    "term {term} of {group} is led by {before:?} and {life:?}"
                ));
            }
        }
    }
}
