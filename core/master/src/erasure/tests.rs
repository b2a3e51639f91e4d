//! The ledger's verdicts on handmade reports.

use alloc::format;
use alloc::string::{String, ToString as _};
use polyfs_schema::ids::{BootNumber, ClusterId, StoreId, VolumeId};
use polyfs_schema::messages::AdminRefusal;
use polyfs_schema::place::Ino;
use polyfs_schema::shard_health::Holder;

use super::*;
use crate::state::BootstrapNode;

const LAST: NodeId = NodeId(6);

struct Master {
    state: MasterState,
    holders: Holders,
    ledger: ShardLedger,
    now: Instant,
}

impl Master {
    fn new(nodes: u64) -> Self {
        let founder = BootstrapNode {
            store: StoreId(1),
            boot: BootNumber(1),
            process: 1,
            address: "a:1".into(),
            zone: String::new(),
            capacity: 0,
        };
        let mut state = MasterState::found(ClusterId(1), founder, Ino(1 << 32));
        assert!(!ShardLedger::default().is_poll_due(Instant::default(), &state));
        state
            .catalog
            .set_erasure_after(VolumeId::DEFAULT, Some(Duration::from_secs(1)));
        let (first, mut holders) = (state.nodes[&NodeId(1)].clone(), Holders::new());
        for id in 1..=nodes {
            let holder = Holder {
                zone: format!("z{}", id % 4),
                state: HolderState::Up,
                fill_percent: 0,
                is_often_away: false,
            };
            state.nodes.insert(NodeId(id), first.clone());
            holders.insert(NodeId(id), (holder, true));
        }
        Self {
            state,
            holders,
            ledger: ShardLedger::default(),
            now: Instant::default(),
        }
    }

    /// Each region reports one 4+2 block on `nodes`, unless `edit` changes that. Returns the plan.
    fn poll(&mut self, nodes: &[u64], edit: impl Fn(&mut ShardReport)) -> SealPlan {
        self.now = self.now + PLAN_LIFE;
        assert!(self.ledger.is_poll_due(self.now, &self.state));
        let (_, plan) = self
            .ledger
            .plans((1, self.now), &self.state, &self.holders)
            .remove(0);
        let holders: Vec<_> = nodes.iter().copied().map(NodeId).collect();
        let mut report = ShardReport::new();
        for (id, group) in data_regions(&self.state) {
            let stripe = Stripe {
                needed: 4,
                total: 6,
                holders: holders.clone(),
            };
            let region = RegionShards {
                epoch: group.epoch,
                term: 2,
                sealed_bytes: 4,
                stored_bytes: 6,
                stripes: [(stripe, 1)].into(),
                shards: holders.iter().map(|it| (*it, 1)).collect(),
                avoided: [LAST].into(),
            };
            report.insert(*id, region);
        }
        edit(&mut report);
        self.ledger.receive(self.now, report);
        plan
    }

    fn status(&self) -> ErasureStatus {
        let group = Quorum {
            voters: [1, 2, 3].map(NodeId).into(),
            needed: 2,
        };
        self.ledger
            .status(self.now, &self.state, &self.holders, &[group].into())
    }

    fn verdict(&self) -> Option<Verdict> {
        let problems = self
            .ledger
            .health_reasons(self.now, &self.state, &self.holders);
        problems.iter().map(|it| it.0).max()
    }

    fn removal(&self) -> String {
        let risks = self
            .ledger
            .removal_risks(self.now, &self.state, &self.holders, LAST);
        AdminRefusal(risks).released_text()
    }

    fn reasons(&self) -> Vec<HealthReason> {
        let problems = self
            .ledger
            .health_reasons(self.now, &self.state, &self.holders);
        problems.into_iter().map(|it| it.1).collect()
    }

    fn codes(&self) -> Vec<&'static str> {
        self.reasons().iter().map(HealthReason::code).collect()
    }

    fn set(&mut self, node: u64, state: HolderState) {
        let (holder, is_alive) = self.holders.get_mut(&NodeId(node)).unwrap();
        holder.state = state;
        *is_alive = !matches!(state, HolderState::Unreachable | HolderState::Gone);
    }

    fn kill(&mut self, node: u64) {
        self.holders.get_mut(&NodeId(node)).unwrap().1 = false;
    }
}

#[test]
fn health_follows_the_reachable_holders() {
    let mut master = Master::new(6);
    assert_eq!(
        master.verdict(),
        Some(Verdict::Degraded),
        "nothing is known yet"
    );
    assert_eq!(master.status().fault_tolerance(), 0);
    master.poll(&[1, 2, 3, 4, 5, 6], |_| ());
    let healthy = master.status();
    assert_eq!(
        (healthy.block_tolerance, healthy.fault_tolerance()),
        (Some(2), 1)
    );
    assert_eq!(master.verdict(), None);
    assert!(
        master
            .ledger
            .drain_risk(&master.state, &master.holders, LAST)
            .is_some()
    );
    master.kill(6);
    master.kill(5);
    assert_eq!(master.status().degraded_blocks, healthy.blocks);
    assert_eq!(master.status().fault_tolerance(), 0);
    assert_eq!(master.removal(), "");
    master.kill(4);
    assert_eq!(master.status().lost_blocks, healthy.blocks);
    assert_eq!(master.verdict(), Some(Verdict::Unavailable));
    assert!(master.removal().contains("too few reachable shards"));
    master.ledger = ShardLedger::default();
    assert!(
        master.removal().contains("may hold shards"),
        "after a failover"
    );
}

#[test]
fn a_drain_ends_only_when_every_region_confirms_it() {
    let (mut master, moved) = (Master::new(7), [1, 2, 3, 4, 5, 7]);
    let check = |master: &Master, is_drained: bool, when: &str| {
        assert_eq!(
            master.status().drained.contains(&LAST),
            is_drained,
            "drained {when}"
        );
        assert_eq!(master.removal().is_empty(), is_drained, "removable {when}");
    };
    master.state.nodes.get_mut(&LAST).unwrap().draining = true;
    master.poll(&moved, |_| ());
    check(&master, false, "while earlier plans are valid");
    master.poll(&[1, 2, 3, 4, 5, 6], |_| ());
    check(&master, false, "with shards");
    master.poll(&moved, |all| all.values_mut().for_each(|it| it.term = 1));
    check(&master, false, "by a deposed leader's count");
    master.poll(&moved, |all| {
        all.values_mut().for_each(|it| it.avoided.clear())
    });
    check(&master, false, "by a count from before the drain");
    master.ledger = ShardLedger::default();
    for _ in 0..3 {
        check(&master, false, "without a region's report");
        master.poll(&moved, |all| drop(all.pop_first()));
    }
    master.poll(&moved, |_| ());
    check(&master, true, "at the end");
    master.poll(&moved, |all| {
        all.values_mut().for_each(|it| it.epoch.0 += 1)
    });
    check(&master, false, "after a split");
}

#[test]
fn a_plan_is_bounded_and_names_every_zone_and_holder() {
    let (mut master, nodes) = (Master::new(1024), [1, 2, 3, 4, 5, 9999]);
    let first = master.poll(&nodes, |_| ());
    let zones: BTreeSet<_> = first.nodes.values().map(|it| &it.zone).collect();
    assert_eq!((first.nodes.len(), zones.len()), (64, 4));
    let second = master.poll(&nodes, |_| ());
    assert!(second.version > first.version);
    assert_eq!(second.nodes[&NodeId(5)].state, HolderState::Up);
    assert_eq!(second.nodes[&NodeId(9999)].state, HolderState::Gone);
}

#[test]
fn polling_continues_after_the_last_policy_is_turned_off() {
    let mut master = Master::new(6);
    master
        .state
        .catalog
        .set_erasure_after(VolumeId::DEFAULT, None);
    master.state = MasterState::from_pieces(master.state.pieces()).unwrap();
    assert!(master.poll(&[], |_| ()).policies.is_empty());
}

#[test]
fn a_drain_or_repair_that_waits_for_a_spare_node_says_why() {
    use HolderState::{Draining, Full, Gone, Unreachable, Up};
    for (holder, spare, expected) in [
        (Up, Full, &[][..]),
        (Draining, Up, &[]),
        (Draining, Full, &["no_space_for_shards"]),
        (Draining, Unreachable, &["no_node_for_shards"]),
        (Draining, Gone, &[]),
        (Unreachable, Full, &["blocks_degraded"]),
        (Gone, Up, &["blocks_degraded"]),
        (Gone, Full, &["blocks_degraded", "no_space_for_shards"]),
        (Gone, Gone, &["blocks_degraded", "no_node_for_shards"]),
    ] {
        let mut master = Master::new(7);
        master.poll(&[1, 2, 3, 4, 5, 6], |_| ());
        master.set(6, holder);
        master.set(7, spare);
        assert_eq!(
            master.codes(),
            expected,
            "holder {holder:?}, spare {spare:?}"
        );
    }
}

#[test]
fn a_damaged_shard_on_a_full_node_names_that_node() {
    let mut master = Master::new(6);
    master.poll(&[1, 2, 3, 4, 5], |_| ());
    assert_eq!(master.codes(), ["blocks_degraded"]);
    master.set(6, HolderState::Full);
    let Some(HealthReason::NoSpaceForShards { count, nodes }) = master.reasons().pop() else {
        panic!("{:?}", master.reasons());
    };
    assert_eq!(
        (count, nodes.to_string()),
        (master.status().blocks, "n6".into())
    );
}

#[test]
fn three_shards_in_one_zone_are_reported_if_there_are_three_zones() {
    let mut master = Master::new(10);
    master.poll(&[1, 2, 3, 4, 5, 6], |_| ());
    assert_eq!(master.codes(), [""; 0]);
    master.poll(&[1, 2, 5, 6, 9, 10], |_| ());
    assert_eq!(master.codes(), ["blocks_depend_on_zone"]);
    for node in [3, 4, 7, 8] {
        master.set(node, HolderState::Gone);
    }
    assert_eq!(master.codes(), [""; 0]);
}

#[test]
fn a_drain_that_waits_rather_than_crowd_a_zone_says_why() {
    use HolderState::{Draining, Full, Gone, Unreachable, Up};
    for (first, better, expected) in [
        (Up, Up, &[][..]),
        (Up, Full, &["no_space_for_shards"]),
        (Up, Unreachable, &["no_node_for_shards"]),
        // The block is rewritten narrower, once all its holders accept shards.
        (Up, Gone, &[]),
        (Full, Gone, &["no_space_for_shards"]),
    ] {
        let mut master = Master::new(8);
        for ((holder, _), zone) in master.holders.values_mut().zip("bbaaccac".chars()) {
            holder.zone = zone.into();
        }
        master.poll(&[1, 2, 3, 4, 5, 6], |_| ());
        master.set(1, first);
        master.set(6, Draining);
        master.set(8, better);
        assert_eq!(master.codes(), expected, "{first:?}, {better:?}");
    }
}
