//! Finds the master on behalf of a node, and sends requests to it.

use core::time::Duration;
use std::sync::{Arc, OnceLock, Weak};

use bytes::Bytes;
use futures::channel::oneshot;
use openraft_rt::AsyncRuntime as _;
use openraft_rt::watch::WatchReceiver as _;
use parking_lot::Mutex;
use polyfs_master::operator::{Answer, Request};
use polyfs_net::conn::Answerer;
use polyfs_net::notify::Notify;
use polyfs_net::runtime::Runtime;
use polyfs_net::wire::{Call, Members, Reply};
use polyfs_schema::heartbeat::{Heard, Heartbeat};
use polyfs_schema::heartbeat_extras::HeartbeatExtras;
use polyfs_schema::ids::{GroupId, NodeId, ReplicaId};
use polyfs_schema::limits::REQUEST_DEADLINE;
use polyfs_schema::master_rpc::{MasterReply, MasterRequest};
use polyfs_schema::pool::PoolList;
use polyfs_schema::time::Instant;
use polyfs_schema::volume::{VolumeReply, VolumeRequest};

use crate::context::Context;
use crate::group::Group;
use crate::groups::Groups;

/// The most redirects that one request follows.
pub(crate) const REDIRECTS_MAX: usize = 4;

/// A node that has had no heartbeat accepted for this long treats the master's messages as stale.
const CONTACT_TIMEOUT: Duration = Duration::from_secs(2);

/// A node sends frequent heartbeats for this long after [`Contact::expect_changes`].
const CHANGES_EXPECTED_FOR: Duration = Duration::from_millis(800);

/// The state of a node's contact with the master.
#[derive(Default)]
pub(crate) struct Contact(Mutex<ContactState>, Notify);

#[derive(Default)]
struct ContactState {
    master: Option<NodeId>,
    version: u64,
    /// When the last heartbeat that the master accepted was sent.
    taken: Option<Instant>,
    is_removed: bool,
    changes_expected_until: Instant,
}

impl Contact {
    /// Sends the next heartbeat without delay.
    pub(crate) fn hurry(&self) {
        self.1.notify();
    }

    /// Sends heartbeats frequently for a moment, because the master waits for the effects of a directive.
    pub(crate) fn expect_changes(&self, now: Instant) {
        self.0.lock().changes_expected_until = now + CHANGES_EXPECTED_FOR;
        self.hurry();
    }

    pub(crate) fn expects_changes(&self, now: Instant) -> bool {
        now < self.0.lock().changes_expected_until
    }

    /// Waits for [`Self::hurry`].
    pub(crate) async fn hurried(&self) {
        self.1.notified().await;
    }

    fn master(&self) -> Option<NodeId> {
        self.0.lock().master
    }

    pub(crate) fn set_master(&self, master: Option<NodeId>) {
        self.0.lock().master = master;
    }

    pub(crate) fn version(&self) -> u64 {
        self.0.lock().version
    }

    pub(crate) fn raise_version(&self, version: u64) {
        let mut known = self.0.lock();
        known.version = known.version.max(version);
    }

    /// Whether the master has reported this node as removed.
    pub(crate) fn is_removed(&self) -> bool {
        self.0.lock().is_removed
    }

    pub(crate) fn record_removal(&self, heard: &Heard) {
        self.0.lock().is_removed |= heard.is_removed;
    }

    pub(crate) fn record_accepted(&self, now: Instant) {
        self.0.lock().taken = Some(now);
    }

    pub(crate) fn is_recent(&self, now: Instant) -> bool {
        let taken = self.0.lock().taken;
        taken.is_some_and(|taken| now.since(taken) <= CONTACT_TIMEOUT)
    }
}

/// A node's client of the master.
pub(crate) struct MasterClient<R: Runtime> {
    context: Arc<Context<R>>,
    groups: Arc<Groups<R>>,
    contact: Contact,
    /// Weak, because the master service holds this client.
    local: OnceLock<Weak<dyn LocalMaster>>,
}

impl<R: Runtime> MasterClient<R> {
    pub(crate) fn new(context: &Arc<Context<R>>, groups: &Arc<Groups<R>>) -> Arc<Self> {
        Arc::new(Self {
            context: Arc::clone(context),
            groups: Arc::clone(groups),
            contact: Contact::default(),
            local: OnceLock::new(),
        })
    }

    /// The state of the node's contact with the master.
    pub(crate) fn contact(&self) -> &Contact {
        &self.contact
    }

    /// Registers the master service of this node.
    pub(crate) fn set_local(&self, master: Weak<dyn LocalMaster>) {
        self.local.get_or_init(|| master);
    }

    /// The master service of this node; `None` before it has started.
    pub(crate) fn local(&self) -> Option<Arc<dyn LocalMaster>> {
        self.local.get()?.upgrade()
    }

    /// Passes a request to the master service of this node; `answer` is called once.
    pub(crate) fn ask_local(&self, request: MasterRequest, answer: Answerer) {
        match self.local() {
            Some(master) => master.handle_request(request, answer),
            None => answer(Reply::NotMaster { leader: None }, Bytes::new()),
        }
    }

    /// The node that leads group 0, according to the local replica or else the last response.
    pub(crate) fn master_node(&self) -> Option<NodeId> {
        // That this node is the master is outdated unless its replica says so.
        let told = || {
            self.contact()
                .master()
                .filter(|node| *node != self.context.identity().node)
        };
        self.groups.leader_of(GroupId::MASTER).or_else(told)
    }

    /// A random node that may know the master, preferably a member of group 0.
    pub(crate) fn guess_master(&self) -> Option<NodeId> {
        let me = self.context.identity().node;
        let members = self.context.links().replicas_of(GroupId::MASTER);
        let mut nodes: Vec<NodeId> = members.into_iter().map(|(_, node)| node).collect();
        let drawn = self.context.runtime().random();
        // Sometimes any node is tried, since all known members may be gone.
        if nodes.is_empty() || drawn.is_multiple_of(4) {
            nodes = self.context.links().addresses().into_keys().collect();
        }
        nodes.retain(|node| *node != me);
        let count = u64::try_from(nodes.len()).ok().filter(|count| *count > 0)?;
        let pick = usize::try_from((drawn >> 8) % count).expect("below a usize");
        Some(nodes[pick])
    }

    /// Sends a call to another node; `None` if there is no response in time.
    pub(crate) async fn ask_node(&self, node: NodeId, call: Call) -> Option<Reply> {
        self.ask_node_with(node, call, vec![]).await
    }

    /// [`Self::ask_node`] with a payload.
    pub(crate) async fn ask_node_with(
        &self,
        node: NodeId,
        call: Call,
        payload: Vec<Bytes>,
    ) -> Option<Reply> {
        let allowance = self.context.detector().allowance();
        let extra = match call {
            Call::Master(_) => allowance.commit(),
            _ => allowance.request(),
        };
        let asked = async {
            let conn = self.context.links().reach(node).await?;
            let (reply, _) = conn.call(call, payload).await.ok()?;
            Some(reply)
        };
        // Heartbeats and surveys take longer with many groups, and repeating one costs as much again.
        let deadline = REQUEST_DEADLINE + self.groups.scan_interval() + extra;
        R::Async::timeout(self.context.links().deadline(deadline), asked)
            .await
            .ok()?
    }

    /// Sends a request to the master; `None` if it cannot be found or does not respond in time.
    pub(crate) async fn ask_master(&self, request: MasterRequest) -> Option<MasterReply> {
        let me = self.context.identity().node;
        let mut target = self.master_node();
        for _ in 0..REDIRECTS_MAX {
            let node = target.or_else(|| self.guess_master()).unwrap_or(me);
            let reply = if node == me {
                let (answered, wait) = oneshot::channel();
                let answer = move |reply, _: Bytes| drop(answered.send(reply));
                self.ask_local(request.clone(), Box::new(answer));
                R::Async::timeout(self.context.commit_deadline(REQUEST_DEADLINE), wait)
                    .await
                    .ok()?
                    .ok()
            } else {
                self.ask_node(node, Call::Master(request.clone())).await
            };
            match reply? {
                Reply::Master(reply) => return Some(reply),
                Reply::NotMaster { leader } if leader.is_some() && leader != Some(node) => {
                    self.contact().set_master(leader);
                    target = leader;
                }
                _ => return None,
            }
        }
        None
    }

    /// The pools that exist, if the master responds.
    pub(crate) async fn pool_list(&self) -> Option<PoolList> {
        let request = MasterRequest::Operator(Request::Volume(VolumeRequest::Pools));
        match self.ask_master(request).await {
            Some(MasterReply::Operator(Answer::Volume(VolumeReply::Pools(list)))) => Some(list),
            _ => None,
        }
    }

    /// The members and leaders that this node knows.
    pub(crate) fn members(&self) -> Members {
        let mut addresses = self.context.links().addresses();
        let mine = self.context.address();
        addresses
            .entry(self.context.identity().node)
            .or_insert(mine);
        let leader = |group: &Group<R>| {
            let replica = group.replica();
            let leader = replica.metrics().borrow_watched().current_leader?;
            if leader == replica.id().0 {
                return Some(self.context.identity().node);
            }
            self.context
                .links()
                .node_of(replica.group(), ReplicaId(leader))
        };
        // Every mount polls this, but only a status without a master shows the leaderless groups.
        let groups = match self.contact.is_recent(self.context.runtime().now().mono) {
            true => self.groups.awake_and([]),
            false => self.groups.all(),
        };
        // A replica names a dead leader until another is elected.
        let is_led = |group: &Group<R>| match leader(group) {
            None => false,
            Some(node) if node == self.context.identity().node => {
                group.replica().is_quiet() || group.replica().hears_majority()
            }
            Some(node) => self.context.links().reaches(node),
        };
        let unled = groups.iter().filter(|group| !is_led(group));
        Members {
            addresses,
            master: self.master_node(),
            unled: unled.map(|group| group.replica().group()).collect(),
        }
    }
}

/// The master service of this node, as seen by the components that the service itself depends on.
pub(crate) trait LocalMaster: Send + Sync {
    /// Serves a request, or names the leader; `answer` is called once.
    fn handle_request(self: Arc<Self>, request: MasterRequest, answer: Answerer);

    /// Handles a heartbeat; `None` if this node does not lead group 0, or cannot complete a delta.
    fn handle_heartbeat(&self, heartbeat: Heartbeat, extras: HeartbeatExtras) -> Option<Heard>;
}
