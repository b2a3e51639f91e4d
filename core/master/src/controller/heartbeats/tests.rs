//! One node sends deltas to a master over a faulty network.

use alloc::vec::Vec;

use polyfs_schema::codec;
use polyfs_schema::ids::{GroupId, ReplicaId};
use polyfs_schema::split::Split;
use polyfs_schema::status::Vitals;

use super::*;
use crate::controller::{ALIVE_WITHIN, Liveness, NodeReport, Output, PASS_INTERVAL};
use crate::entry::Entry;
use crate::heartbeat_deltas::DeltaEncoder;
use crate::join::Rng;
use crate::state::tests::bootstrapped;

const NODE: NodeId = NodeId(1);
const MASTER: NodeId = NodeId(2);

type Message = (Heartbeat, HeartbeatExtras);

struct Pair {
    now: Now,
    state: MasterState,
    controller: Controller,
    encoder: DeltaEncoder,
    boot: BootNumber,
    replicas: Vec<ReplicaReport>,
    terms: ReplicaTerms,
}

impl Pair {
    fn new(replicas: u64) -> Self {
        let mut pair = Self {
            now: Now::default(),
            state: bootstrapped(),
            controller: Controller::new(Now::default()),
            encoder: DeltaEncoder::default(),
            boot: BootNumber(1),
            replicas: Vec::new(),
            terms: ReplicaTerms::new(),
        };
        (1..=replicas).for_each(|id| pair.add_replica(id));
        pair
    }

    fn add_replica(&mut self, id: u64) {
        self.replicas.push(ReplicaReport {
            group: GroupId(id),
            replica: ReplicaId(id),
            suspect: false,
            leader: None,
            split: None,
            received_bytes: 0,
        });
        self.terms.insert(ReplicaId(id), 1);
    }

    fn encode_for(&mut self, to: NodeId) -> Message {
        let mut heartbeat = Heartbeat {
            report: NodeReport {
                node: NODE,
                replicas: self.replicas.clone(),
            },
            vitals: Vitals {
                boot: self.boot,
                ..Vitals::default()
            },
            knows: self.state.header.map_version,
        };
        let mut extras = HeartbeatExtras {
            terms: Some(self.terms.clone()),
            ..HeartbeatExtras::default()
        };
        self.encoder.encode(to, &mut heartbeat, &mut extras);
        (heartbeat, extras)
    }

    fn encode(&mut self) -> Message {
        self.encode_for(MASTER)
    }

    /// Returns whether the master accepts it.
    fn deliver(&mut self, (heartbeat, extras): Message) -> bool {
        let (master, peers) = ((MASTER, &self.state), &mut PeerIndex::default());
        let heard = (self.controller).handle_heartbeat(self.now, master, peers, heartbeat, extras);
        heard.is_some()
    }

    /// Sends a heartbeat that must be accepted.
    fn exchange(&mut self) -> Message {
        let message = self.encode();
        assert!(self.deliver(message.clone()));
        self.encoder.record_accepted();
        message
    }

    fn master_has(&self, replicas: &[ReplicaReport], terms: &ReplicaTerms) -> bool {
        *self.controller.heartbeats[&NODE].1 == *replicas
            && *self.controller.replica_terms[&NODE] == *terms
    }
}

#[test]
fn an_idle_node_sends_no_replica_and_stays_alive() {
    let mut pair = Pair::new(300);
    assert_eq!(pair.exchange().0.report.replicas.len(), 300);
    for _ in 0..2 * ALIVE_WITHIN.as_secs() {
        pair.now.mono = pair.now.mono + PASS_INTERVAL;
        let (heartbeat, extras) = pair.exchange();
        assert!(codec::encode(&(heartbeat, extras.terms)).len() < 32);
    }
    assert_eq!(
        pair.controller.liveness(pair.now.mono, NODE),
        Liveness::Alive
    );

    pair.replicas[7].suspect = true;
    pair.terms.insert(ReplicaId(9), 2);
    let (heartbeat, extras) = pair.exchange();
    assert_eq!(heartbeat.report.replicas, pair.replicas[7..8]);
    assert_eq!(extras.terms, Some([(ReplicaId(9), 2)].into()));
    assert!(pair.master_has(&pair.replicas, &pair.terms));
}

#[test]
fn another_master_gets_a_complete_heartbeat() {
    let mut pair = Pair::new(30);
    pair.exchange();
    let (heartbeat, extras) = pair.encode_for(NodeId(3));
    assert!(!extras.is_delta && heartbeat.report.replicas == pair.replicas);
    assert!(extras.sequence.is_some());
}

#[test]
fn an_unrecorded_split_is_proposed_again_although_its_report_is_unchanged() {
    let mut pair = Pair::new(30);
    pair.replicas[0].split = Some(Split {
        epoch: pair.state.groups[&GroupId(1)].epoch,
        cuts: Vec::new(),
    });
    pair.exchange();
    for _ in 0..3 {
        pair.now.mono = pair.now.mono + PASS_INTERVAL;
        assert!(pair.exchange().1.is_delta);
        let mut outputs = pair.controller.outputs.drain(..);
        assert!(outputs.any(|it| matches!(it, Output::Propose(Entry::Split { .. }))));
    }
}

/// Messages are lost, repeated and reordered, and both sides restart. Whatever the master accepts, it then has exactly
/// what the node had when it sent that.
#[test]
fn the_master_has_the_complete_contents_of_each_heartbeat_that_it_accepts() {
    for seed in polyfs_seeds::wanted(0..20) {
        let (mut rng, mut pair, mut sent) = (Rng::new(seed), Pair::new(18), Vec::new());
        let (mut deltas, mut refusals) = (0, 0);
        for step in 100..600 {
            let below = |rng: &mut Rng, len: usize| usize::try_from(rng.below(len as u64)).unwrap();
            let index = below(&mut rng, pair.replicas.len());
            match rng.below(30) {
                0 => pair.controller = Controller::new(pair.now),
                1 => (pair.boot.0, pair.encoder) = (pair.boot.0 + 1, DeltaEncoder::default()),
                2 => pair.add_replica(step),
                3 if pair.replicas.len() > 15 => {
                    pair.terms.remove(&pair.replicas.remove(index).replica);
                }
                4..10 => pair.replicas[index].received_bytes = step,
                10..15 => _ = pair.terms.insert(pair.replicas[index].replica, step),
                _ => {}
            }
            sent.push((pair.encode(), pair.replicas.clone(), pair.terms.clone()));
            let latest = sent.len() - 1;
            let earlier = (rng.below(4) == 0).then(|| below(&mut rng, sent.len()));
            let arrives = (rng.below(10) > 0).then_some(latest);
            for index in earlier.into_iter().chain(arrives) {
                let (message, replicas, terms) = &sent[index];
                if !pair.deliver(message.clone()) {
                    assert!(message.1.is_delta, "a complete heartbeat was refused");
                    refusals += 1;
                    continue;
                }
                assert!(pair.master_has(replicas, terms), "seed {seed}, step {step}");
                deltas += usize::from(message.1.is_delta);
                if index == latest && rng.below(10) > 0 {
                    pair.encoder.record_accepted();
                }
            }
        }
        assert!(deltas > 0 && refusals > 0, "seed {seed}");
        let message = pair.encode();
        pair.deliver(message);
        assert!(!pair.exchange().1.is_delta);
        assert!(pair.master_has(&pair.replicas, &pair.terms));
    }
}
