//! The master's controller at work: heartbeats in, proposals and directives out.
//!
//! Owns what one leadership of group 0 knows of the nodes (nothing of it replicated: each master rebuilds it from
//! heartbeats) and the spreading of the ends of sessions. Deliberately knows no rule of placement: core's controller
//! does.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use polyfs_master::controller::{Controller, Directive, Input, Liveness, Output, ReplicaTerms};
use polyfs_master::entry::{Entry, Reply as Applied};
use polyfs_master::mirrors::MirrorLocks;
use polyfs_master::operator::{Answer, Order};
use polyfs_master::peers::PeerIndex;
use polyfs_master::shards::ShardLedger;
use polyfs_master::state::MasterState;
use polyfs_master::status::{ClusterStatus, Vitals, is_low_on_space};
use polyfs_net::runtime::Runtime;
use polyfs_net::wire::{Call, Reply};
use polyfs_schema::ids::{Epoch, GroupId, NodeId, SessionId};
use polyfs_schema::level::Level;
use polyfs_schema::messages::{AdminRefusal, RefusalReason};
use polyfs_schema::time::{Instant, Now};
use polyfs_schema::vfs::FsStats;

use crate::heartbeat::{Heard, Heartbeat};
use crate::master::Master;
use crate::shard_health::service as shards;
use crate::volume::service::VolumeView;

/// How often the controller is asked what is to be done.
const STEER_EVERY: Duration = Duration::from_millis(250);
/// How many ended sessions a region is told of at a time.
const ENDS_AT_ONCE: usize = 256;
/// Above this many nodes, session renewals share one check of free space per [`STEER_EVERY`].
const SPACE_CHECK_NODES_MAX: usize = 64;

/// What one leadership knows of the nodes.
pub(crate) struct Steering {
    pub(crate) mirrors: MirrorLocks,
    pub(crate) controller: Controller,
    pub(crate) volumes: VolumeView,
    pub(crate) shards: ShardLedger,
    pub(crate) cuts: crate::snapshot::service::Cuts,
    /// Which regions hold an ended session to be over.
    over_at: BTreeMap<SessionId, BTreeSet<GroupId>>,
    peers: PeerIndex,
    /// The time and result of the last check of free space.
    space_check: Option<(Instant, bool)>,
}

impl Steering {
    pub(crate) fn new(now: Now) -> Self {
        Self {
            mirrors: MirrorLocks::new(now),
            controller: Controller::new(now),
            volumes: VolumeView::default(),
            shards: ShardLedger::default(),
            cuts: crate::snapshot::service::Cuts::default(),
            over_at: BTreeMap::new(),
            peers: PeerIndex::default(),
            space_check: None,
        }
    }

    fn is_low_on_space(&mut self, now: Now, replicas: usize) -> bool {
        if let Some((at, is_low)) = self.space_check
            && now.mono.since(at) < STEER_EVERY
            && self.controller.vitals().len() > SPACE_CHECK_NODES_MAX
        {
            return is_low;
        }
        let is_low = is_low_on_space(self.heard(now), replicas);
        self.space_check = Some((now.mono, is_low));
        is_low
    }

    /// The vitals of all nodes that live.
    fn heard(&self, now: Now) -> impl Iterator<Item = &Vitals> {
        let alive =
            move |node: &NodeId| self.controller.liveness(now.mono, *node) == Liveness::Alive;
        let heard = self
            .controller
            .vitals()
            .iter()
            .filter(move |(node, _)| alive(node));
        heard.map(|(_, vitals)| vitals)
    }

    /// Space for file data: that of all nodes heard, divided by the copies each byte has.
    fn stats(&self, now: Now, state: &MasterState) -> Option<FsStats> {
        let (mut total, mut used, mut inodes) = (0, 0, 0);
        for vitals in self.heard(now) {
            inodes += vitals.inodes;
            total += vitals.capacity_bytes;
            used += vitals.used_bytes.min(vitals.capacity_bytes);
        }
        let copies = u64::try_from(state.chosen().replicas.min(state.nodes.len())).ok()?;
        // A sealed block counts with its length, whatever its shards take. New data is replicated.
        let (sealed, stored) = self.shards.bytes(state);
        (total > 0).then(|| FsStats {
            // Nodes report file data plus free space, which leaves out what metadata occupies.
            bytes_total: ((total - stored.min(used)) / copies.max(1))
                .saturating_add(sealed)
                .saturating_add(self.controller.metadata_bytes(state)),
            bytes_free: (total - used) / copies.max(1),
            inodes_used: inodes,
        })
    }
}

impl<R: Runtime> Master<R> {
    /// A node's heartbeat; `None` when this node does not lead group 0.
    pub(crate) fn hear(
        &self,
        heartbeat: Heartbeat,
        terms: Option<ReplicaTerms>,
        slow_uplink: Option<u64>,
    ) -> Option<Heard> {
        let state = self.state()?;
        let me = self.node.identity().node;
        let node = heartbeat.report.node;
        let peers = self.steering(|steering, now| {
            let peers = steering
                .peers
                .update_for(&state, &heartbeat.report, heartbeat.knows);
            if let Some(rate) = slow_uplink {
                let input = Input::SlowUplink(node, rate);
                steering.controller.handle_input(now, &state, input);
            }
            let vitals = Input::Vitals(node, heartbeat.vitals);
            steering.controller.handle_input(now, &state, vitals);
            if let Some(terms) = terms {
                steering
                    .controller
                    .handle_input(now, &state, Input::Terms(node, terms));
            }
            let input = Input::Report(heartbeat.report);
            steering.controller.handle_input(now, &state, input);
            peers
        })?;
        let version = state.header.map_version;
        Some(Heard {
            master: Some(me),
            version,
            peers,
            move_rate: Some(state.chosen().move_rate),
            is_removed: state.removed.contains_key(&node),
            level: Some(state.level),
        })
    }

    /// Passes an input to the controller; `None` when this node does not lead.
    pub(crate) fn notify_controller(&self, input: Input) -> Option<()> {
        let state = self.state()?;
        self.steering(|steering, now| steering.controller.handle_input(now, &state, input))
    }

    /// Whether every mount, as of now, supports `level`.
    fn mounts_support(&self, level: Level) -> Option<bool> {
        let state = self.state()?;
        self.steering(|steering, _| steering.controller.mounts_support(&state, level))
    }

    /// The node that leads a group, by heartbeats.
    pub(crate) fn reported_leader(&self, group: GroupId) -> Option<NodeId> {
        self.steering(|steering, now| {
            let leader = steering.controller.leader(now.mono, group);
            leader.map(|(node, _, _)| node)
        })?
    }

    pub(crate) fn cluster_stats(&self) -> Option<FsStats> {
        let state = self.state()?;
        self.steering(|steering, now| steering.stats(now, &state))?
    }

    /// Whether what mounts have not saved yet may find no room.
    pub(crate) fn is_low_on_space(&self) -> Option<bool> {
        let replicas = self.state()?.chosen().replicas;
        self.steering(|steering, now| steering.is_low_on_space(now, replicas))
    }

    pub(crate) fn cluster_status(&self, commits: bool) -> Option<ClusterStatus> {
        let state = self.state()?;
        let me = self.node.identity().node;
        self.steering(|steering, now| {
            ClusterStatus::new(me, &state, &steering.controller, commits, now.mono)
        })
        .map(|status| self.node.rollback().annotate(&self.node, status))
        .and_then(|status| shards::annotate(self, status))
    }

    /// Carries out an operator's order, or says why not. `None` also while this master is too new to judge it.
    pub(crate) async fn order(&self, order: &Order) -> Option<Answer> {
        let state = self.state()?;
        let judged = self.steering(|Steering { controller, .. }, now| {
            let can_judge = controller.can_judge(now.mono, &state);
            can_judge.then(|| controller.judge(now.mono, &state, order))
        })??;
        let mut risks = shards::risks(self, order)?;
        if matches!(order, Order::Remove { force: false, .. }) && !risks.is_empty() {
            risks.push(
                judged
                    .err()
                    .unwrap_or_else(|| RefusalReason::ForceRequired.released_text()),
            );
            return Some(Answer::Refused(risks.join(AdminRefusal::SEPARATOR)));
        }
        let (entry, mut losses) = match judged {
            Ok(allowed) => allowed,
            Err(why) => return Some(Answer::Refused(why)),
        };
        losses.extend(risks);
        tracing::info!(?order, ?losses, "admin command");
        Some(match self.propose_dated(&[entry]).await? {
            Applied::Done => Answer::Done { losses },
            _ => Answer::Refused(RefusalReason::ClusterChanged.released_text()),
        })
    }

    /// Proposes entries together, with the time that their events get; the answer is that of the last.
    pub(crate) async fn propose_dated(&self, entries: &[Entry]) -> Option<Applied> {
        let mut applied = None;
        for all in Entry::pack(self.node.runtime().now().wall, entries) {
            applied = Some(self.propose(all).await?);
        }
        applied
    }

    /// Does what the controller wants, for as long as the node runs.
    pub(crate) async fn steer(self: Arc<Self>) {
        while !self.node.is_stopped() {
            self.node.runtime().rest(STEER_EVERY).await;
            let Some(outputs) = self.wishes() else {
                continue;
            };
            shards::poll(&self);
            let mut directives: BTreeMap<NodeId, Vec<Directive>> = BTreeMap::new();
            let mut entries = Vec::new();
            for output in outputs {
                match output {
                    Output::Propose(entry) => entries.push(entry),
                    Output::Direct(node, directive) => {
                        directives.entry(node).or_default().push(directive);
                    }
                }
            }
            for (node, directives) in directives {
                self.direct(node, directives);
            }
            if !entries.is_empty() {
                self.propose_all(entries);
            }
        }
    }

    fn wishes(&self) -> Option<Vec<Output>> {
        let state = self.state()?;
        let input = match self.is_any_mount_overdue()? {
            true => Input::MountOverdue,
            false => Input::Tick,
        };
        self.steering(|steering, now| {
            steering.controller.handle_input(now, &state, input);
            std::iter::from_fn(|| steering.controller.poll_output()).collect()
        })
    }

    /// What is lost on the way comes again.
    fn direct(self: &Arc<Self>, node: NodeId, directives: Vec<Directive>) {
        tracing::info!(%node, ?directives, "directing");
        if node == self.node.identity().node {
            return self.node.obey(directives);
        }
        let master = Arc::clone(self);
        self.node.runtime().spawn(async move {
            master.node.ask_node(node, Call::Direct(directives)).await;
        });
    }

    /// As one entry, and no more before these are through: without a majority they wait for one.
    fn propose_all(self: &Arc<Self>, mut entries: Vec<Entry>) {
        if !self.begin_proposing() {
            return;
        }
        entries.retain(|entry| {
            let Entry::Raise { to, .. } = entry else {
                return true;
            };
            // In this order: a session that the check misses finds the raise announced.
            self.announce_raise(*to);
            self.mounts_support(*to) == Some(true)
        });
        let master = Arc::clone(self);
        self.node.runtime().spawn(async move {
            tracing::info!(?entries, "proposing");
            master.propose_dated(&entries).await;
            master.end_proposing();
        });
    }

    /// Tells every region of the sessions that are over until it holds that they are, then lets group 0 forget them.
    pub(crate) async fn spread_ends(self: &Arc<Self>) {
        let Some(state) = self.state() else { return };
        let ended = state.sessions.iter().filter(|(_, session)| session.ended);
        let ended: Vec<SessionId> = ended.map(|(id, _)| *id).collect();
        if ended.is_empty() {
            return;
        }
        let regions = state
            .groups
            .iter()
            .filter(|(_, group)| group.region.is_some());
        let regions: Vec<_> = regions.map(|(id, group)| (*id, group.epoch)).collect();
        let told = regions
            .iter()
            .map(|region| self.tell_region(*region, &ended));
        futures::future::join_all(told).await;
        let done = self.steering(|steering, _| {
            let everywhere = |session: &&SessionId| {
                let over_at = steering.over_at.get(session);
                over_at.is_some_and(|at| regions.iter().all(|(group, _)| at.contains(group)))
            };
            let done: Vec<SessionId> = ended.iter().filter(everywhere).copied().collect();
            for session in &done {
                steering.over_at.remove(session);
            }
            done
        });
        for session in done.unwrap_or_default() {
            self.propose(Entry::ForgetSession { session }).await;
        }
    }

    async fn tell_region(&self, (group, epoch): (GroupId, Epoch), ended: &[SessionId]) {
        let told_already = |steering: &mut Steering, _| {
            let is_over = |session: &&SessionId| {
                let at = steering.over_at.get(session);
                at.is_some_and(|at| at.contains(&group))
            };
            let left = ended.iter().filter(|session| !is_over(session));
            // Those that another region has yet to hear of don't keep this one from hearing of later ones.
            left.copied().take(ENDS_AT_ONCE).collect::<Vec<_>>()
        };
        let Some(sessions) = self.steering(told_already).filter(|left| !left.is_empty()) else {
            return;
        };
        let Some(node) = self
            .reported_leader(group)
            .or_else(|| self.node.leader_of(group))
        else {
            return;
        };
        let over = if node == self.node.identity().node {
            self.node.end_sessions(group, epoch, &sessions)
        } else {
            let call = Call::EndSessions {
                group,
                epoch,
                sessions,
            };
            match self.node.ask_node(node, call).await {
                Some(Reply::SessionsOver(over)) => over,
                _ => return,
            }
        };
        self.steering(|steering, _| {
            for session in over {
                steering.over_at.entry(session).or_default().insert(group);
            }
        });
    }
}
