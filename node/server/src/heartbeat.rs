//! Heartbeats: what every node tells the master twice a second, and what it hears back.
//!
//! Owns the frames, the finding of the master by a node that has no replica of group 0, and asking it on behalf of
//! others. A lost heartbeat is not repeated: the next is soon. What all nodes must know of each other comes with the
//! answers, only when it has changed. Deliberately decides nothing about nodes that fall silent: the controller does.

use core::time::Duration;

use bytes::Bytes;
use futures::channel::oneshot;
use openraft::ServerState;
use openraft_rt::AsyncRuntime;
use openraft_rt::watch::WatchReceiver;
use parking_lot::Mutex;
use polyfs_master::controller::{
    Directive, LeaderReport, MemberReport, NodeReport, ReplicaReport, ReplicaTerms, Weight,
};
use polyfs_master::entry::Role;
use polyfs_master::peers;
use polyfs_master::status::Vitals;
use polyfs_net::notify::Bell;
use polyfs_net::runtime::Runtime;
use polyfs_net::wire::{Call, Reply};
use polyfs_raft::replica::Replica;
pub use polyfs_schema::heartbeat::{Heard, Heartbeat};
use polyfs_schema::ids::{GroupId, NodeId, ReplicaId};
use polyfs_schema::level::Level;
use polyfs_schema::limits::FAST_RATE;
use polyfs_schema::limits::REQUEST_DEADLINE;
use polyfs_schema::master_rpc::{MasterReply, MasterRequest};
use polyfs_schema::planted;
use polyfs_schema::time::Instant;

use crate::group::Group;
use crate::node::Node;

/// Between two heartbeats.
pub const HEARTBEAT_EVERY: Duration = Duration::from_millis(500);
/// ... of a node whose many replicas have no news; well within [`IN_TOUCH`].
const QUIET_HEARTBEAT_EVERY: Duration = Duration::from_millis(1250);
/// Redirects followed for one question to the master.
const REDIRECTS_MAX: usize = 4;

/// A node whose heartbeats were not taken in for this long takes what comes from the master for old news.
const IN_TOUCH: Duration = Duration::from_secs(2);

/// What a node knows of the master and from it.
#[derive(Default)]
pub(crate) struct Known(Mutex<Facts>, Bell);

#[derive(Default)]
struct Facts {
    master: Option<NodeId>,
    version: u64,
    /// When the last heartbeat went out that the master took in.
    taken: Option<Instant>,
    is_removed: bool,
}

impl Known {
    /// There is news for the master: the next heartbeat does not wait.
    pub(crate) fn hurry(&self) {
        self.1.ring();
    }

    fn master(&self) -> Option<NodeId> {
        self.0.lock().master
    }

    fn set_master(&self, master: Option<NodeId>) {
        self.0.lock().master = master;
    }

    pub(crate) fn version(&self) -> u64 {
        self.0.lock().version
    }

    fn raise_version(&self, version: u64) {
        let mut known = self.0.lock();
        known.version = known.version.max(version);
    }

    /// Whether the master has said that this node is none any more.
    pub(crate) fn is_removed(&self) -> bool {
        self.0.lock().is_removed
    }

    fn note_orders(&self, heard: &Heard) {
        self.0.lock().is_removed |= heard.is_removed;
    }

    fn note_taken(&self, now: Instant) {
        self.0.lock().taken = Some(now);
    }

    pub(crate) fn in_touch(&self, now: Instant) -> bool {
        let taken = self.0.lock().taken;
        taken.is_some_and(|taken| now.since(taken) <= IN_TOUCH)
    }
}

/// What the leader of a group knows of it; `None` when this replica does not lead.
pub(crate) fn leader_report<R: Runtime>(replica: &Replica<R>) -> Option<LeaderReport> {
    let metrics = replica.metrics();
    let metrics = metrics.borrow_watched();
    if metrics.state != ServerState::Leader || metrics.running_state.is_err() {
        return None;
    }
    let last_log = metrics.last_log_index.unwrap_or(0);
    // A joint change is over when its end is committed: until then a crash brings it back, and with it the need for those who go.
    let committed = metrics.committed_membership_config.membership();
    let is_ending =
        committed.get_joint_config().len() > 1 && !planted!("change_over_when_appended");
    let membership = match is_ending {
        true => committed,
        false => metrics.membership_config.membership(),
    };
    let configs = membership.get_joint_config();
    // Of a joint change the wish counts: whoever finishes it goes there.
    let voters = configs.last()?;
    let matched = |id: u64| {
        if id == replica.id().0 {
            return last_log;
        }
        let of = metrics.replication.as_ref().and_then(|all| all.get(&id));
        of.and_then(Option::as_ref).map_or(0, |id| id.index())
    };
    let members = membership.nodes().map(|(id, ())| MemberReport {
        replica: ReplicaId(*id),
        role: if voters.contains(id) {
            Role::Voter
        } else {
            Role::Learner
        },
        matched: matched(*id),
    });
    Some(LeaderReport {
        term: metrics.current_term,
        last_log,
        joint: configs.len() > 1,
        members: members.collect(),
        weight: None,
    })
}

impl<R: Runtime> Node<R> {
    /// What this node has to tell.
    #[must_use]
    pub fn heartbeat(&self) -> Heartbeat {
        let groups = self.groups();
        let replicas = groups.iter().map(|group| self.report_of(group));
        let led = groups.iter().map(Group::replica);
        let led = led.filter(|replica| replica.is_leader());
        let inodes = led.filter_map(|replica| replica.state().inodes()).sum();
        let room = self.room();
        // What its data files have free is no room as long as it takes nothing.
        let free = if self.is_full() { 0 } else { room.free };
        Heartbeat {
            report: NodeReport {
                node: self.identity().node,
                replicas: replicas.collect(),
            },
            vitals: Vitals {
                version: env!("CARGO_PKG_VERSION").into(),
                address: self.address(),
                used_bytes: room.total - free.min(room.total),
                capacity_bytes: room.total,
                log_stalled: self.is_log_stalled(),
                write_time: self.log_write_time(),
                inodes,
                boot: self.identity().boot,
                levels: self.links().gate().known(),
            },
            knows: self.known().version(),
        }
    }

    /// The terms by which the master recognizes deposed leaders; `None` while a master may be too old to decode them.
    fn replica_terms(&self) -> Option<ReplicaTerms> {
        let term = |group: &Group<R>| {
            let replica = group.replica();
            (
                replica.id(),
                replica.metrics().borrow_watched().current_term,
            )
        };
        let is_understood = self.links().gate().level() >= Some(Level::RESILIENCE);
        is_understood.then(|| self.groups().iter().map(term).collect())
    }

    /// The uplink's bytes per second, if it is slow and every master can decode the report.
    fn slow_uplink(&self) -> Option<u64> {
        let is_understood = self.links().gate().level() >= Some(Level::ERASURE);
        self.links()
            .uplink_rate()
            .filter(|rate| is_understood && *rate < FAST_RATE)
    }

    fn report_of(&self, group: &Group<R>) -> ReplicaReport {
        let (replica, state) = (group.replica(), group.replica().state());
        let region = state.descriptor();
        let load = group.load().rate(self.runtime().now().mono);
        let weight = || {
            let (epoch, weighed) = (region.as_ref()?.epoch, state.weighed()?);
            Some(Weight {
                epoch,
                bytes: weighed.bytes,
                is_divisible: weighed.is_divisible,
                load,
            })
        };
        let leader = leader_report(replica).filter(|_| !self.is_cut_off(replica));
        let leader = leader.map(|report| LeaderReport {
            weight: weight(),
            ..report
        });
        ReplicaReport {
            group: replica.group(),
            replica: replica.id(),
            suspect: self.is_suspect(replica.group(), replica.id()),
            leader,
            split: state.last_split(),
            received_bytes: replica.received_bytes(),
        }
    }

    /// The node that leads group 0, as far as this one knows: by its own replica, else by what it was told last.
    #[must_use]
    pub fn master_node(&self) -> Option<NodeId> {
        // That it was master itself is old news when its replica does not say so.
        let told = || {
            self.known()
                .master()
                .filter(|node| *node != self.identity().node)
        };
        self.leader_of(GroupId::MASTER).or_else(told)
    }

    /// The node that leads a group which has a replica here, as far as that one knows.
    pub(crate) fn leader_of(&self, group: GroupId) -> Option<NodeId> {
        let replica = self.replica(group)?;
        let leader = replica.metrics().borrow_watched().current_leader?;
        if leader == replica.id().0 {
            // The vote still names one that has been stopped, or has left the group.
            return replica.is_leader().then(|| self.identity().node);
        }
        self.links().node_of(group, ReplicaId(leader))
    }

    /// Some node that may know who the master is: a member of group 0 if any is known.
    fn guess(&self) -> Option<NodeId> {
        let me = self.identity().node;
        let members = self.links().replicas_of(GroupId::MASTER);
        let mut nodes: Vec<NodeId> = members.into_iter().map(|(_, node)| node).collect();
        let drawn = self.runtime().random();
        // Now and then anybody: all members known here may be gone.
        if nodes.is_empty() || drawn.is_multiple_of(4) {
            nodes = self.links().addresses().into_keys().collect();
        }
        nodes.retain(|node| *node != me);
        let count = u64::try_from(nodes.len()).ok().filter(|count| *count > 0)?;
        let pick = usize::try_from((drawn >> 8) % count).expect("below a usize");
        Some(nodes[pick])
    }

    /// Asks another node; `None` when it does not answer in time.
    pub(crate) async fn ask_node(&self, node: NodeId, call: Call) -> Option<Reply> {
        let asked = async {
            let conn = self.links().reach(node).await?;
            let (reply, _) = conn.call(call, vec![]).await.ok()?;
            Some(reply)
        };
        R::Async::timeout(self.links().deadline(REQUEST_DEADLINE), asked)
            .await
            .ok()?
    }

    /// Carries out what the master says, if it is news: a node that stood still finds what was said to it before, and not
    /// all of that is harmless by now. What is still wanted comes again.
    pub(crate) fn told_by_master(&self, directives: Vec<Directive>) {
        let now = self.runtime().now().mono;
        if self.known().in_touch(now) {
            self.obey(directives);
        } else {
            tracing::info!(?directives, "ignoring a possibly stale directive");
        }
    }

    /// Takes in another node's heartbeat, or says who does.
    pub(crate) fn hear(
        &self,
        heartbeat: Heartbeat,
        terms: Option<ReplicaTerms>,
        slow_uplink: Option<u64>,
    ) -> Heard {
        let knows = heartbeat.knows;
        let groups = peers::reported_groups(&heartbeat.report);
        if let Some(heard) = self
            .master_service()
            .and_then(|master| master.hear(heartbeat, terms, slow_uplink))
        {
            return heard;
        }
        let version = self.known().version();
        let relayed = (version > knows).then(|| peers::relay(self.peers(), version, &groups));
        Heard {
            master: self
                .master_node()
                .filter(|node| *node != self.identity().node),
            version: relayed.as_ref().map_or(version, |(_, claimed)| *claimed),
            peers: relayed.map(|(peers, _)| peers),
            move_rate: None,
            is_removed: false,
            level: None,
        }
    }

    /// Tells the master, at its own pace, for as long as the node runs.
    pub(crate) async fn beat(self) {
        while !self.is_stopped() {
            self.beat_once().await;
            let rest = self.runtime().rest(match self.is_mostly_quiet() {
                true => QUIET_HEARTBEAT_EVERY,
                false => HEARTBEAT_EVERY,
            });
            R::Async::select2(rest, self.known().1.rung()).await;
        }
    }

    async fn beat_once(&self) {
        let me = self.identity().node;
        let mut target = self.master_node();
        for _ in 0..REDIRECTS_MAX {
            let Some(node) = target.or_else(|| self.guess()) else {
                return;
            };
            let (heartbeat, told) = (self.heartbeat(), self.runtime().now().mono);
            let uplink = self.slow_uplink();
            let heard = if node == me {
                Some(self.hear(heartbeat, self.replica_terms(), uplink))
            } else {
                let call = match (self.replica_terms(), uplink) {
                    (Some(terms), Some(rate)) => Call::HeartbeatWithUplink(heartbeat, terms, rate),
                    (Some(terms), None) => Call::HeartbeatWithTerms(heartbeat, terms),
                    (None, _) => Call::Heartbeat(heartbeat),
                };
                match self.ask_node(node, call).await {
                    Some(Reply::Heard(heard)) => Some(heard),
                    _ => None,
                }
            };
            let Some(heard) = heard else {
                // Whoever was master is not there: ask somebody else next time.
                self.known().set_master(None);
                if target.is_none() {
                    return;
                }
                target = self.guess();
                continue;
            };
            self.take_note(&heard).await;
            if heard.master == Some(node) {
                return self.known().note_taken(told);
            }
            target = heard.master;
            if target.is_none() {
                // Whoever was master is it no more, and knows of no other.
                self.known().set_master(None);
                target = self.guess();
            }
        }
    }

    async fn take_note(&self, heard: &Heard) {
        self.known().note_orders(heard);
        if let Some(rate) = heard.move_rate {
            self.pace().set(rate);
        }
        if heard.master.is_some() {
            self.known().set_master(heard.master);
        }
        if let Some(level) = heard.level {
            self.learn_level(level).await;
        }
        let Some(peers) = &heard.peers else { return };
        match self.learn(peers).await {
            Ok(()) => self.known().raise_version(heard.version),
            Err(error) => tracing::warn!(%error, "cannot save the member addresses"),
        }
    }

    /// Asks the master, wherever it is; `None` when it can't be found or does not answer in time.
    pub async fn ask_master(&self, request: MasterRequest) -> Option<MasterReply> {
        let me = self.identity().node;
        let mut target = self.master_node();
        for _ in 0..REDIRECTS_MAX {
            let node = target.or_else(|| self.guess()).unwrap_or(me);
            let reply = if node == me {
                let (answered, wait) = oneshot::channel();
                let answer = move |reply, _: Bytes| drop(answered.send(reply));
                self.master(request.clone(), Box::new(answer));
                R::Async::timeout(self.links().deadline(REQUEST_DEADLINE), wait)
                    .await
                    .ok()?
                    .ok()
            } else {
                self.ask_node(node, Call::Master(request.clone())).await
            };
            match reply? {
                Reply::Master(reply) => return Some(reply),
                Reply::NotMaster { leader } if leader.is_some() && leader != Some(node) => {
                    self.known().set_master(leader);
                    target = leader;
                }
                _ => return None,
            }
        }
        None
    }
}
