//! A model cluster for the controller: groups with simplified consensus, and nodes that send heartbeats and follow directives.

use std::collections::BTreeSet;
use std::format;
use std::string::{String, ToString};

use polyfs_schema::ids::{BootNumber, ClusterId, StoreId};
use polyfs_schema::place::Ino;
use polyfs_schema::pool::{Policy, Replicas};

use super::super::survey::{target_replica_count, target_voter_count};
use super::super::*;
use super::domains::can_separate;
use super::elastic::{Content, Elastic};
use crate::join::Rng;
use crate::state::BootstrapNode;

pub(super) const FAULTS_END: u64 = 2500;
pub(super) const END: u64 = 6000;
pub(super) const STEP: Duration = Duration::from_secs(2);

pub(super) struct Group {
    /// Each member's role and last log index.
    pub(super) members: BTreeMap<ReplicaId, (Role, u64)>,
    pub(super) leader: Option<ReplicaId>,
    pub(super) term: u64,
    pub(super) last_log: u64,
    pub(super) content: Content,
}

impl Group {
    fn report(&self) -> LeaderReport {
        let member = |(id, (role, matched)): (&ReplicaId, &(Role, u64))| MemberReport {
            replica: *id,
            role: *role,
            matched: *matched,
        };
        let members = self.members.iter().map(member).collect();
        LeaderReport {
            term: self.term,
            last_log: self.last_log,
            joint: false,
            members,
            weight: self.content.weight(),
        }
    }
}

pub(super) struct World {
    pub(super) rng: Rng,
    pub(super) step: u64,
    pub(super) state: MasterState,
    pub(super) controller: Controller,
    pub(super) groups: BTreeMap<GroupId, Group>,
    /// The group and node of each existing replica.
    pub(super) created: BTreeMap<ReplicaId, (GroupId, NodeId)>,
    /// Damaged replicas, which never run again whatever the directives (P1).
    pub(super) lost: BTreeSet<ReplicaId>,
    /// Replicas whose disk failed a sync. They serve until they are replaced (P10).
    pub(super) suspect: BTreeSet<ReplicaId>,
    /// Former leaders that are partitioned from their groups until this step, and the stale report they keep sending.
    deposed: BTreeMap<ReplicaId, (u64, LeaderReport)>,
    /// The last term that each replica has seen.
    terms: ReplicaTerms,
    /// Down until this step.
    pub(super) down: BTreeMap<NodeId, u64>,
    pub(super) late: BTreeMap<(u64, u64), Output>,
    pub(super) numbers: u64,
    pub(super) broken: Option<String>,
    pub(super) elastic: Elastic,
    /// From the fifth on, new nodes are second disks of existing machines.
    shares_machines: bool,
}

impl World {
    pub(super) fn new(seed: u64) -> Self {
        let first_node = BootstrapNode {
            store: StoreId(1),
            boot: BootNumber(1),
            process: 0,
            address: "1".to_string(),
            zone: String::new(),
            capacity: 1,
        };
        let state = MasterState::found(ClusterId(1), first_node, Ino(1));
        let (mut groups, mut created) = (BTreeMap::new(), BTreeMap::new());
        for (id, group) in &state.groups {
            let replica = *group.replicas.keys().next().expect("one replica");
            created.insert(replica, (*id, NodeId(1)));
            let members = BTreeMap::from([(replica, (Role::Voter, 5000))]);
            groups.insert(
                *id,
                Group {
                    members,
                    leader: None,
                    term: 1,
                    last_log: 5000,
                    content: Content::new(group.region, group.epoch),
                },
            );
        }
        Self {
            rng: Rng::new(seed),
            step: 0,
            state,
            controller: Controller::new(Now::default()),
            groups,
            created,
            lost: BTreeSet::new(),
            suspect: BTreeSet::new(),
            deposed: BTreeMap::new(),
            terms: BTreeMap::new(),
            down: BTreeMap::new(),
            late: BTreeMap::new(),
            numbers: 0,
            broken: None,
            shares_machines: seed % 4 == 3,
            elastic: Elastic::default(),
        }
    }

    pub(super) fn now(&self) -> Now {
        let mono = Instant(0) + STEP * u32::try_from(self.step).expect("short");
        let wall = polyfs_schema::time::Timestamp::default() + mono.since(Instant(0));
        Now { mono, wall }
    }

    pub(super) fn up(&self, replica: ReplicaId) -> bool {
        self.created
            .get(&replica)
            .is_some_and(|(_, node)| !self.down.contains_key(node))
            && !self.deposed.contains_key(&replica)
    }

    pub(super) fn has_majority(&self, voters: &BTreeSet<ReplicaId>) -> bool {
        voters.iter().filter(|voter| self.up(**voter)).count() * 2 > voters.len()
    }

    pub(super) fn voters(&self, id: GroupId) -> BTreeSet<ReplicaId> {
        let members = self.groups[&id].members.iter();
        members
            .filter(|(_, (role, _))| *role == Role::Voter)
            .map(|(id, _)| *id)
            .collect()
    }

    pub(super) fn usable(&self) -> BTreeSet<NodeId> {
        let gone = |id: &NodeId| self.down.get(id) == Some(&u64::MAX);
        let nodes = self.state.nodes.iter();
        nodes
            .filter(|(id, node)| !node.draining && !gone(id))
            .map(|(id, _)| *id)
            .collect()
    }

    fn faults(&mut self) {
        let nodes = self.state.nodes.len() as u64;
        let pick = NodeId(1 + self.rng.below(nodes));
        match self.rng.below(300) {
            0..=2 if nodes < 7 => {
                let mut zone = format!("z{}", self.rng.below(3));
                let mut address = (nodes + 1).to_string();
                if self.shares_machines && nodes >= 4 {
                    let host = &self.state.nodes[&NodeId(nodes - 2)];
                    (address, zone) = (format!("{}:2", host.address), host.zone.clone());
                }
                self.state.apply(Entry::Join {
                    store: StoreId(u128::from(nodes) + 1),
                    boot: BootNumber(1),
                    process: 0,
                    address,
                    zone,
                    capacity: 1,
                });
            }
            3..=5 => {
                let until = self.step + self.rng.below(40);
                self.down.entry(pick).or_insert(until);
            }
            6 if self.usable().len() > 1 => {
                let draining = self.rng.below(2) == 0;
                self.state.apply(Entry::SetDraining {
                    node: pick,
                    draining,
                });
            }
            // A permanent failure, only when every group can survive it.
            7 if self.step > 300
                && self.down.is_empty()
                && self.at_goal().is_ok()
                && self.groups.keys().all(|id| self.voters(*id).len() >= 3) =>
            {
                self.down.insert(pick, u64::MAX);
            }
            // The loss of one replica, while all others of its group are alive.
            11..=13 if self.down.is_empty() && self.at_goal().is_ok() => {
                let pick = self.rng.below(self.created.len() as u64);
                let pick = usize::try_from(pick).expect("small");
                let (replica, (group, _)) =
                    self.created.iter().nth(pick).expect("below the length");
                let (replica, group) = (*replica, *group);
                if self.voters(group).len() >= 3 || !self.voters(group).contains(&replica) {
                    self.lost.insert(replica);
                    self.created.remove(&replica);
                }
            }
            // A node's disk fails a sync, regardless of other faults.
            14..=16 => self.poison(pick),
            17..=19 => {
                let nth = usize::try_from(self.rng.below(self.groups.len() as u64));
                let group = self.groups.keys().nth(nth.expect("small")).copied();
                let until = self.step + self.rng.below(120);
                self.depose(group.expect("below the length"), until);
            }
            8..=10 => self.controller = Controller::new(self.now()),
            _ => {}
        }
    }

    /// Partitions a group's leader from its followers, but not from the master.
    pub(super) fn depose(&mut self, id: GroupId, until: u64) {
        let group = &self.groups[&id];
        if let Some(leader) = group.leader.filter(|_| self.voters(id).len() > 1) {
            self.deposed.insert(leader, (until, group.report()));
        }
    }

    #[track_caller]
    pub(super) fn run(&mut self, steps: u64) {
        for _ in 0..steps {
            self.step();
            assert_eq!(self.broken, None);
        }
    }

    /// The zone and machine of each node.
    pub(super) fn locations(&self, nodes: impl IntoIterator<Item = NodeId>) -> Vec<(String, &str)> {
        let location = |id| {
            (
                self.zone(id),
                crate::domains::host_of(&self.state.nodes[&id].address),
            )
        };
        nodes.into_iter().map(location).collect()
    }

    pub(super) fn goal(&self, group: GroupId) -> usize {
        let count = |policy: &Policy| match policy.replicas {
            Replicas::Count(count) => Some(usize::from(count)),
            _ => None,
        };
        let (demand, setting) = (
            self.policies(group).into_iter().filter_map(count).max(),
            self.setting(group),
        );
        match self.pool(group) {
            Some(_) => demand.unwrap_or(setting),
            None => setting.max(demand.map_or(0, |it| self.separable(it))),
        }
    }

    pub(super) fn pool(&self, group: GroupId) -> Option<VolumeId> {
        self.state.groups.get(&group)?.region?.1.pool()
    }

    /// The policies of the volumes that need a group.
    pub(super) fn policies(&self, group: GroupId) -> Vec<&Policy> {
        let is_data = || {
            matches!(
                self.state.groups.get(&group).and_then(|it| it.region),
                Some((Space::Data, _))
            )
        };
        let catalog = &self.state.catalog;
        let volumes = match (is_data(), self.pool(group)) {
            (true, Some(pool)) => self.state.data_readers(pool),
            (true, None) => BTreeSet::new(),
            (false, _) => {
                let pools = catalog.pools.keys();
                pools.flat_map(|id| self.state.data_readers(*id)).collect()
            }
        };
        let policies = volumes.into_iter().filter_map(|id| catalog.policy(id));
        policies.collect()
    }

    fn setting(&self, group: GroupId) -> usize {
        let settings = self.state.chosen();
        if self.is_raised(group, &self.usable()) {
            return self.separable(5);
        } else if group != GroupId::MASTER {
            return settings.replicas;
        }
        self.separable(settings.master_replicas)
            .max(settings.replicas)
            .min(settings.master_replicas)
    }

    /// Whether a group is metadata that is to get five voters, or to keep them.
    pub(super) fn is_raised(&self, group: GroupId, usable: &BTreeSet<NodeId>) -> bool {
        let machines = |nodes: BTreeSet<NodeId>| {
            BTreeSet::from_iter(self.locations(nodes).into_iter().map(|it| it.1)).len()
        };
        let enrolled = || BTreeSet::from_iter(self.state.enrolled_nodes(None));
        let region = self.state.groups.get(&group).and_then(|it| it.region);
        matches!(region, Some((Space::Meta, _)))
            && (self.state.settings.get("replicas")).is_none_or(|it| it == "default")
            && (machines(&enrolled() & usable) >= 7
                || machines(enrolled()) >= 6 && self.voters(group).len() >= 5)
    }

    /// The most voters up to `wanted` that can be apart.
    pub(super) fn separable(&self, wanted: usize) -> usize {
        let nodes = self.locations(self.state.enrolled_nodes(None));
        let mut counts = [7, 5].into_iter();
        let most = counts.find(|it| *it <= wanted && can_separate(&nodes, *it));
        most.unwrap_or(wanted.min(3))
    }

    /// Whether the settings, tags, drains and removals leave room for so many voters. Failures play no part.
    fn admin_allows(&self, group: GroupId, voters: usize) -> bool {
        let nodes = self.state.nodes.iter().filter(|(_, node)| !node.draining);
        let nodes = nodes.filter(|(id, _)| self.state.has_tag(**id, self.disks(group)));
        voters <= self.goal(group).min(nodes.count())
    }

    fn check_voters_are_kept(&mut self, output: &Output) {
        match output {
            Output::Direct(
                _,
                Directive::ChangeVoters {
                    group,
                    from,
                    voters,
                }
                | Directive::ReassignVotes {
                    group,
                    from,
                    voters,
                },
            ) if voters.len() < from.len() && self.admin_allows(*group, voters.len() + 2) => {
                self.broken = Some(format!("{group} drops a voter without a replacement"));
            }
            Output::Propose(Entry::Unplace { group, replica, .. }) => {
                let leader = self.controller.leader(self.now().mono, *group);
                let is_misled = leader.is_some_and(|(_, leader, report)| {
                    let mut members = report.members.iter();
                    self.deposed.contains_key(&leader) && members.all(|it| it.replica != *replica)
                });
                if is_misled && self.voters(*group).contains(replica) {
                    self.broken = Some(format!(
                        "{group}: a deposed leader's report unplaces voter {replica}"
                    ));
                }
            }
            _ => {}
        }
    }

    pub(super) fn step(&mut self) {
        self.step += 1;
        let has_dead_node = self.down.values().any(|until| *until == u64::MAX);
        if self.step < FAULTS_END && !(has_dead_node && self.at_goal().is_err()) {
            self.faults();
            self.elastic_faults();
        }
        let step = self.step;
        self.down.retain(|_, until| *until > step);
        self.deposed.retain(|_, (until, _)| *until > step);
        self.consensus();
        self.report();
        while let Some(entry) = self.late.first_entry().filter(|e| e.key().0 <= step) {
            match entry.remove() {
                Output::Propose(entry) => self.commit(entry),
                Output::Direct(node, directive) => self.execute(node, directive),
            }
        }
    }

    fn consensus(&mut self) {
        for id in self.groups.keys().copied().collect::<Vec<_>>() {
            let voters = self.voters(id);
            let alive = self.has_majority(&voters);
            let ups: BTreeSet<_> = self.groups[&id].members.keys().copied().collect();
            let ups: BTreeSet<_> = ups.into_iter().filter(|r| self.up(*r)).collect();
            let grown = self.rng.below(5);
            let pick = self.rng.below(8);
            let group = self.groups.get_mut(&id).expect("there");
            let leads =
                |r: ReplicaId| alive && ups.contains(&r) && voters.contains(&r) && !r.is_witness();
            if !group.leader.is_some_and(leads) || pick == 0 && !self.elastic.is_steady {
                let target = voters.iter().copied().filter(|v| leads(*v));
                group.leader = target.max_by_key(|v| (group.members[v].1, v.0 ^ pick));
                group.term += 1;
            }
            if group.leader.is_some() {
                self.terms.extend(ups.iter().map(|id| (*id, group.term)));
                group.last_log += grown;
                let last = group.last_log;
                let follows = |id: &ReplicaId| ups.contains(id) && !self.elastic.stuck.contains(id);
                for (_, (role, matched)) in group.members.iter_mut().filter(|(id, _)| follows(id)) {
                    let most = if *role == Role::Voter { 5000 } else { 300 };
                    *matched = last.min(*matched + most);
                }
            }
        }
    }

    pub(super) fn report(&mut self) {
        let nodes: Vec<NodeId> = self.state.nodes.keys().copied().collect();
        for node in nodes {
            if self.down.contains_key(&node) || self.rng.below(10) == 0 {
                continue;
            }
            let here = self.created.iter().filter(|(_, (_, at))| *at == node);
            let replicas: Vec<_> = here
                .map(|(replica, (group, _))| {
                    let known = &self.groups[group];
                    let leader = (known.leader == Some(*replica)).then(|| known.report());
                    let stale = self.deposed.get(replica).map(|(_, report)| report.clone());
                    let leader = stale.or(leader);
                    ReplicaReport {
                        group: *group,
                        replica: *replica,
                        suspect: self.suspect.contains(replica),
                        leader,
                        split: known.content.last_split.clone(),
                        received_bytes: 0,
                    }
                })
                .collect();
            let term = |id| (id, self.terms.get(&id).copied().unwrap_or(0));
            let terms = replicas.iter().map(|held| term(held.replica)).collect();
            self.controller.replica_terms.insert(node, Arc::new(terms));
            let input = Input::Report(NodeReport { node, replicas });
            let now = self.now();
            self.controller.record_vitals(now, node, self.vitals(node));
            if let Some(limit_bytes) = self.elastic.data_limits.get(&node).copied() {
                let blocked = self.elastic.stuck.clone();
                let shortage = SpaceShortage {
                    blocked,
                    limit_bytes,
                };
                self.controller.shortages.record(node, shortage);
            }
            if let Some(fitness) = self.elastic.fitness.get(&node) {
                let delay = Duration::from_millis(900);
                let condition = Condition::new(*fitness, Default::default(), delay);
                self.controller.record_condition(now.mono, node, condition);
            }
            if let Some(rate) = self.elastic.uplinks.get(&node) {
                self.controller.uplinks.record(now.mono, node, *rate);
            }
            self.controller.handle_input(now, &self.state, input);
            while let Some(output) = self.controller.poll_output() {
                self.check_decision(&output);
                self.check_voters_are_kept(&output);
                if self.rng.below(10) > 0 {
                    self.numbers += 1;
                    let at = self.step + self.rng.below(4) + self.extra_delay();
                    self.late.insert((at, self.numbers), output);
                }
            }
        }
    }

    fn execute(&mut self, node: NodeId, directive: Directive) {
        if self.down.contains_key(&node) {
            return;
        }
        let leads = |world: &Self, group: GroupId| {
            let leader = world.groups[&group].leader;
            leader.is_some_and(|leader| world.created.get(&leader) == Some(&(group, node)))
        };
        match directive {
            Directive::CreateReplica { group, replica } => {
                let placed = self.state.groups[&group].replicas.contains_key(&replica);
                // A node refuses what the master no longer has placed: it asks when it starts the replica.
                if self.elastic.missing_children.contains(&replica)
                    && self.groups[&group].members.contains_key(&replica)
                {
                    self.broken = Some(format!(
                        "{replica} of {group} is created although a split may still create it"
                    ));
                }
                if placed && !self.lost.contains(&replica) {
                    self.destroy_suspect_predecessor(group, node, replica);
                    // A split that arrives later finds the replica and keeps it.
                    self.elastic.missing_children.remove(&replica);
                    self.created.insert(replica, (group, node));
                }
            }
            Directive::DestroyReplica { group, replica } => {
                // A late AddLearner may have brought an unplaced replica back: harmless, but never with a vote.
                let is_blocked = self.elastic.data_limits.contains_key(&node)
                    && self.elastic.stuck.contains(&replica);
                let is_misfit = replica.is_witness() != self.state.is_witness(node)
                    && matches!(self.state.groups[&group].region, Some((Space::Data, _)));
                self.lost.extend(is_misfit.then_some(replica));
                if self.voters(group).contains(&replica) && !is_blocked && !is_misfit {
                    self.broken = Some(format!("{replica} of {group} was destroyed as a voter"));
                }
                self.created.remove(&replica);
            }
            Directive::AddLearner { group, replica, .. } if leads(self, group) => {
                let members = &mut self.groups.get_mut(&group).expect("there").members;
                if self.created.contains_key(&replica) {
                    members.entry(replica).or_insert((Role::Learner, 0));
                }
            }
            Directive::RemoveLearner { group, replica } if leads(self, group) => {
                let members = &mut self.groups.get_mut(&group).expect("there").members;
                if members
                    .get(&replica)
                    .is_some_and(|(role, _)| *role == Role::Learner)
                {
                    members.remove(&replica);
                }
            }
            Directive::ChangeVoters {
                group,
                from,
                voters,
            } if leads(self, group) => {
                if self.groups[&group].report().may_change(&from, &voters) {
                    self.change_voters(group, &voters);
                }
            }
            Directive::ReassignVotes {
                group,
                from,
                voters,
            } if leads(self, group) => self.reassign_votes(group, &from, &voters),
            Directive::TransferLeader { group, to } if leads(self, group) => {
                let is_reached = || !self.elastic.unreached.contains(&self.created[&to].1);
                if self.up(to) && is_reached() && self.voters(group).contains(&to) {
                    let group = self.groups.get_mut(&group).expect("there");
                    group.leader = Some(to);
                    group.term += 1;
                }
            }
            Directive::Split {
                group,
                epoch,
                births,
                ..
            } if leads(self, group) => self.split(group, epoch, births),
            Directive::CreateUnborn { group, replica, .. } => {
                self.create_missing_children(node, group, replica)
            }
            Directive::AddLearner { .. }
            | Directive::Split { .. }
            | Directive::CreateRegion { .. }
            | Directive::DestroyUnmapped { .. }
            | Directive::RemoveLearner { .. }
            | Directive::ChangeVoters { .. }
            | Directive::ReassignVotes { .. }
            | Directive::TransferLeader { .. } => {}
        }
    }

    /// Makes every replica on the node suspect, except the sole voters.
    pub(super) fn poison(&mut self, node: NodeId) {
        let here = self.created.iter().filter(|(_, (_, at))| *at == node);
        let here: Vec<_> = here
            .map(|(replica, (group, _))| (*replica, *group))
            .collect();
        for (replica, group) in here {
            if self.voters(group) != BTreeSet::from([replica]) {
                self.suspect.insert(replica);
            }
        }
    }

    /// Creating a replica destroys the suspect one of its group on that node. That must not cost the group its quorum.
    fn destroy_suspect_predecessor(&mut self, group: GroupId, node: NodeId, next: ReplicaId) {
        let old = self.created.iter().find(|(replica, (of, at))| {
            (*of, *at) == (group, node) && **replica < next && self.suspect.contains(replica)
        });
        let Some(old) = old.map(|(replica, _)| *replica) else {
            return;
        };
        self.created.remove(&old);
        let voters = self.voters(group);
        let is_partitioned = voters.iter().any(|voter| self.deposed.contains_key(voter));
        if self.down.is_empty() && !is_partitioned && !self.has_majority(&voters) {
            self.broken = Some(format!("{group}: {old} went and was needed"));
        }
    }

    fn reassign_votes(
        &mut self,
        id: GroupId,
        from: &BTreeSet<ReplicaId>,
        voters: &BTreeSet<ReplicaId>,
    ) {
        let before = self.groups[&id].report();
        if before.may_change(from, voters) {
            self.change_voters(id, voters);
        }
        let group = self.groups.get_mut(&id).expect("there");
        if group.leader.is_some_and(|leader| voters.contains(&leader)) {
            for old in before.members {
                group
                    .members
                    .entry(old.replica)
                    .or_insert((Role::Learner, old.matched));
            }
        }
    }

    fn change_voters(&mut self, id: GroupId, voters: &BTreeSet<ReplicaId>) {
        if voters.len().is_multiple_of(2) {
            self.broken = Some(format!("{id}: an even number of voters"));
        }
        let known = &self.groups[&id];
        if !voters.iter().all(|voter| known.members.contains_key(voter)) {
            return;
        }
        for voter in voters {
            let (role, matched) = known.members[voter];
            if role == Role::Learner && matched + 64 + 60 < known.last_log {
                self.broken = Some(format!("{id}: {voter} votes and holds {matched}"));
            }
        }
        // A joint change needs a quorum of both configurations.
        if !self.has_majority(voters) || !self.has_majority(&self.voters(id)) {
            return;
        }
        let group = self.groups.get_mut(&id).expect("there");
        group
            .members
            .retain(|replica, (role, _)| voters.contains(replica) || *role == Role::Learner);
        for voter in voters {
            group.members.get_mut(voter).expect("checked").0 = Role::Voter;
        }
    }

    /// Whether a group must keep more voters than there are usable nodes.
    pub(super) fn awaits_replacement(&self, id: GroupId, usable: &BTreeSet<NodeId>) -> bool {
        self.voters(id).len() > usable.len() && self.admin_allows(id, (usable.len() + 1) | 1)
    }

    /// The goal of such a group: a voter on every usable node, and no suspect one there that it could do without.
    fn uses_every_node(&self, id: GroupId, usable: &BTreeSet<NodeId>) -> Result<(), String> {
        let (voters, placed) = (self.voters(id), &self.state.groups[&id].replicas);
        let running = voters.iter().filter(|voter| self.up(**voter)).count();
        // Repairs go one at a time, and one on an unusable node cannot finish.
        let can_repair =
            running > voters.len() / 2 + 1 && voters.iter().all(|voter| placed.contains_key(voter));
        let good = voters
            .iter()
            .filter(|voter| !(can_repair && self.suspect.contains(voter)));
        let nodes = good.filter_map(|voter| Some(self.created.get(voter)?.1));
        match usable.is_subset(&nodes.collect()) {
            true => Ok(()),
            false => Err(format!("{id} waits: {voters:?} {placed:?} {usable:?}")),
        }
    }

    pub(super) fn at_goal(&self) -> Result<(), String> {
        let usable = self.usable();
        for id in self.groups.keys() {
            let voters = self.voters(*id);
            let known = self.state.groups.get(id);
            let placed = &known.ok_or(format!("{id} is not known"))?.replicas;
            if self.awaits_replacement(*id, &usable) {
                self.uses_every_node(*id, &usable)?;
                continue;
            }
            let mut goal = self.goal(*id);
            // The master group gets no further voters that the usable nodes cannot keep apart.
            if *id == GroupId::MASTER && !can_separate(&self.locations(usable.clone()), goal) {
                goal = goal.min(voters.len().max(self.state.chosen().replicas));
            }
            let on_usable = placed.values().all(|placed| usable.contains(&placed.node));
            let (seats, copies) = (
                target_voter_count(goal, usable.len()),
                target_replica_count(goal, usable.len()),
            );
            let recorded: BTreeSet<ReplicaId> = placed
                .iter()
                .filter(|(_, r)| r.role == Role::Voter)
                .map(|(id, _)| *id)
                .collect();
            if voters.len() != seats
                || placed.len() != copies
                || !on_usable
                || recorded != voters
                || voters.iter().any(|voter| !self.created.contains_key(voter))
                // A sole replica is verified in place, since no other can replace it.
                || (copies > 1 && voters.iter().any(|voter| self.suspect.contains(voter)))
                || self.groups[id].members.len() != copies
            {
                let all = self.locations(self.state.enrolled_nodes(None));
                return Err(format!(
                    "{id}: {seats} {copies} {voters:?} {placed:?} {usable:?} of {all:?}"
                ));
            }
        }
        Ok(())
    }
}
