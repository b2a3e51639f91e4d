//! A toy consensus: one agreed log for each group, with the faults that Raft permits around it.
//!
//! It tracks terms, leaders, committed entries and each replica's applied position. A proposal commits if its term is
//! still the newest when it arrives. A deposed leader does not know of that until it is notified.

use bytes::Bytes;
use polyfs_collections::SortedMap;
use polyfs_region::leader::Leader;
use polyfs_region::leader::port::Token;
use polyfs_region::mem::MemKv;
use polyfs_region::split::{self, ChildRegion};
use polyfs_schema::command::{Applied, Command, Descriptor};
use polyfs_schema::ids::{Epoch, GroupId, NodeId, ReplicaId};
use polyfs_schema::split::Split;
use polyfs_schema::time::Instant;

use super::marks::Reader;

/// A term; 0 is before the first election.
pub(super) type Term = u64;

/// Identifies one instance of a group's leader state machine. A split ends it, though the term continues. Its tokens
/// mean nothing to another instance.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Reign {
    pub(super) term: Term,
    epoch: Epoch,
}

/// A proposed entry.
#[derive(Clone, Debug)]
pub(super) struct Proposal {
    pub(super) command: Command,
    pub(super) payload: Bytes,
}

enum Entry {
    Command(Reign, Token, Proposal),
    Split(Split),
}

/// The result of applying a split at one replica.
pub(super) struct Cut {
    pub(super) split: Split,
    /// The child regions, each with the state of its replica on that node; empty if the split was refused.
    pub(super) born: Vec<(ChildRegion, MemKv)>,
    /// Whether this replica is the first to apply it.
    pub(super) is_first: bool,
}

/// One replica of a group.
pub(super) struct Replica {
    pub(super) id: ReplicaId,
    pub(super) state: MemKv,
    /// The number of applied entries.
    pub(super) applied: usize,
    /// The term of the last applied command.
    applied_term: Term,
    /// The newest term that it has seen.
    pub(super) term: Term,
    /// The epoch under which its latest leader began.
    pub(super) led_under: Epoch,
    /// Present while this replica believes that it leads.
    pub(super) leader: Option<Leader>,
    /// The pending read indexes, each confirmed once that many entries are applied.
    pub(super) reads: Vec<(usize, Token)>,
    /// A new leader starts to serve once this many entries are applied.
    pub(super) leads_from: Option<usize>,
}

/// One group.
pub(super) struct Group {
    pub(super) term: Term,
    pub(super) leader: Option<NodeId>,
    /// When a quorum last acknowledged a leader.
    pub(super) confirmed: Instant,
    log: Vec<Entry>,
    /// Applied splits that the world has not handled yet.
    pub(super) cuts: Vec<Cut>,
    pub(super) reader: Reader,
    /// The replicas that exist. A child's appear as each node applies the split.
    pub(super) replicas: SortedMap<NodeId, Replica>,
}

/// The result of applying one entry, for the leader that proposed it.
pub(super) struct Yielded {
    pub(super) token: Token,
    pub(super) applied: Applied,
}

/// The replica of a group on a node.
pub(super) const fn replica_id(group: GroupId, node: NodeId) -> ReplicaId {
    ReplicaId(group.0 * 100 + node.0)
}

impl Replica {
    /// The region's descriptor, as applied here.
    pub(super) fn descriptor(&self) -> Descriptor {
        polyfs_region::descriptor(&self.state).expect("memory does not fail")
    }

    pub(super) fn epoch(&self) -> Epoch {
        self.descriptor().epoch
    }

    /// The term and index of the last applied entry.
    pub(super) const fn applied_entry(&self) -> (Term, u64) {
        (self.applied_term, self.applied as u64)
    }

    pub(super) const fn reign(&self) -> Reign {
        Reign {
            term: self.term,
            epoch: self.led_under,
        }
    }

    fn split(&mut self, split: &Split) -> Vec<(ChildRegion, MemKv)> {
        let before = self.epoch();
        let pieces = split::apply(&mut self.state, split).expect("memory does not fail");
        let born = pieces.into_iter().flat_map(|pieces| pieces.born);
        let born: Vec<_> = born
            .map(|newborn| {
                let state = self.state.split_off(&newborn);
                (newborn, state)
            })
            .collect();
        assert!(
            born.is_empty() || self.epoch() > before,
            "a split has left the epoch as it was (P5)"
        );
        born
    }

    fn carry_out(&mut self, proposal: &Proposal) -> Applied {
        let Proposal { command, payload } = proposal;
        let is_stale = command.epoch != self.epoch();
        let before = is_stale.then(|| self.state.clone());
        let applied = polyfs_region::apply(&mut self.state, command, payload);
        let applied = applied.expect("memory does not fail");
        assert!(
            before.is_none_or(|before| before == self.state),
            "an entry accepted under {:?} changed something under {:?} (P5): {:?}",
            command.epoch,
            self.epoch(),
            command.body
        );
        applied
    }
}

impl Group {
    pub(super) fn new(id: GroupId, nodes: impl Iterator<Item = (NodeId, MemKv)>) -> Self {
        let mut group = Self {
            term: 0,
            leader: None,
            confirmed: Instant::default(),
            log: Vec::new(),
            cuts: Vec::new(),
            reader: Reader::default(),
            replicas: SortedMap::new(),
        };
        for (node, state) in nodes {
            group.add(id, node, state);
        }
        group
    }

    /// Creates the replica of this group, whose ID is `id`, on a node.
    pub(super) fn add(&mut self, id: GroupId, node: NodeId, state: MemKv) {
        let replica = Replica {
            id: replica_id(id, node),
            state,
            applied: 0,
            applied_term: 0,
            term: 0,
            led_under: Epoch(1),
            leader: None,
            reads: Vec::new(),
            leads_from: None,
        };
        self.replicas.insert(node, replica);
    }

    pub(super) fn committed(&self) -> usize {
        self.log.len()
    }

    /// Makes a node the leader of a new term. From now on only its proposals commit.
    pub(super) fn elect(&mut self, node: NodeId) {
        self.term += 1;
        self.leader = Some(node);
        let committed = self.committed();
        let replica = self
            .replicas
            .get_mut(&node)
            .expect("a leader has a replica");
        replica.term = self.term;
        replica.leader = None;
        replica.reads.clear();
        replica.leads_from = Some(committed);
    }

    /// Commits a proposal; false if its term is over.
    pub(super) fn propose(&mut self, reign: Reign, token: Token, proposal: Proposal) -> bool {
        if reign.term != self.term {
            return false;
        }
        self.log.push(Entry::Command(reign, token, proposal));
        true
    }

    /// Commits a split.
    pub(super) fn split(&mut self, split: Split) {
        self.log.push(Entry::Split(split));
    }

    /// Applies up to `entries` entries at a replica. Returns the results of those that its current leadership proposed.
    ///
    /// # Panics
    /// If a replica's state cannot be read, which is impossible in memory.
    pub(super) fn apply(&mut self, node: NodeId, entries: usize) -> Vec<Yielded> {
        let replica = self.replicas.get_mut(&node).expect("only replicas apply");
        let mut yielded = Vec::new();
        for entry in self.log.iter().skip(replica.applied).take(entries) {
            replica.applied += 1;
            let is_first = replica.applied > self.reader.read;
            self.reader.read = self.reader.read.max(replica.applied);
            match entry {
                Entry::Split(split) => {
                    let (born, split) = (replica.split(split), split.clone());
                    self.cuts.push(Cut {
                        split,
                        born,
                        is_first,
                    });
                }
                Entry::Command(reign, token, proposal) => {
                    replica.applied_term = reign.term;
                    let (token, applied) = (*token, replica.carry_out(proposal));
                    if is_first {
                        self.reader.take(&proposal.command, &applied);
                    }
                    if *reign == replica.reign() && replica.leader.is_some() {
                        yielded.push(Yielded { token, applied });
                    }
                }
            }
        }
        yielded
    }

    /// Crashes a replica. It keeps its applied state, and loses its leadership.
    pub(super) fn crash(&mut self, node: NodeId) {
        if let Some(replica) = self.replicas.get_mut(&node) {
            replica.leader = None;
            replica.reads.clear();
            replica.leads_from = None;
        }
        if self.leader == Some(node) {
            self.leader = None;
            self.reader.leader_crashed();
        }
    }
}
