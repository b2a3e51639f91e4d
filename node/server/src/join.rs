//! Joins a process to a cluster, and keeps it registered at the waypoints (P1, P3).
//!
//! Drives the state machine of [`polyfs_master::join`]: requests to waypoints, the record on disk, the join request,
//! and then the periodic registrations.
//!
//! ```text
//!  store ─▶ join() ─▶ Joined ─▶ Node::start_on ─▶ bootstrap_once ─▶ Joined::stay(node)
//! ```

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use futures::StreamExt;
use futures::channel::{mpsc, oneshot};
use openraft_rt::{AsyncRuntime, Select2};
use polyfs_access::Access;
use polyfs_collections::SortedSet;
use polyfs_master::join::{Config, Input, Join, JoinAnswer, Output, Record, Waiting};
use polyfs_net::find::{FindError, Finder};
use polyfs_net::handshake::warn_if_denied;
use polyfs_net::log_event::LogEvent;
use polyfs_net::runtime::{Lane, Runtime};
use polyfs_net::waypoint::{AskError, Client};
use polyfs_raft::checksummed_file;
use polyfs_raft::identity::{self, IdentityError, StoreIdentity};
use polyfs_raft::store::Store;
use polyfs_schema::codec::DecodeError;
use polyfs_schema::ids::{ClusterId, GroupId, NodeId};
use polyfs_schema::level::{Level, Levels, UnknownLevel};
use polyfs_schema::master_rpc::{Joiner, MasterReply, MasterRequest};
use polyfs_schema::placement::NodeRole;
use polyfs_schema::stored::Stored;
use polyfs_schema::waypoint::Claim;
use polyfs_store::disk::{Dir, DiskError};
use thiserror::Error;

use crate::groups::leader_report;
use crate::membership::MembershipCheck;
use crate::node::Node;

/// The file that holds the claim to bootstrap until the bootstrap is complete.
const BOOTSTRAP_FILE: &str = "founding";
/// How often a member checks its membership.
pub(crate) const CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// How a node joins its cluster.
#[derive(Clone, Debug)]
pub struct JoinConfig {
    /// The waypoints, as `host:port`. Names are resolved for each request.
    pub waypoints: Vec<String>,
    /// The address at which peers reach this node.
    pub address: String,
    /// Its failure domain; empty for none.
    pub zone: String,
    /// The bytes that it offers; 0 for the whole disk.
    pub capacity: u64,
    /// A bootstrap waits for this many empty nodes.
    pub expect: u32,
    /// It never bootstraps a cluster.
    pub join_only: bool,
}

/// Why a process cannot be a node.
#[derive(Clone, Debug, Error)]
pub enum JoinError {
    /// The identity file cannot be used.
    #[error(transparent)]
    Identity(#[from] IdentityError),
    /// The bootstrap record cannot be read or written.
    #[error("the bootstrap record: {0}")]
    Disk(#[from] DiskError),
    /// The bootstrap record is damaged.
    #[error("the bootstrap record is damaged ({0}); start with an empty data directory")]
    Damaged(DecodeError),
    /// A newer release wrote the bootstrap record.
    #[error("the bootstrap record was written by a newer polyfs ({0})")]
    Newer(DecodeError),
    /// The store belongs to no cluster, and no waypoint was given.
    #[error("this data directory belongs to no cluster yet; pass --waypoint HOST:PORT")]
    NoWaypoint,
    /// The data directory is a copy or a restored backup (P1).
    #[error(
        "this data directory is a copy or a restored backup; move it away and start with an empty one"
    )]
    ComeBackEmpty,
    /// An operator has removed the node.
    #[error(
        "this node was removed from its cluster: to let the machine join again, start it with an empty data directory"
    )]
    Removed,
    /// This node does not know the cluster's feature level.
    #[error(transparent)]
    Level(UnknownLevel),
    /// The cluster is at this feature level, which has no witnesses.
    #[error(
        "--witness needs feature level {needed}, and the cluster is at level {0}: upgrade all nodes and mounts first, and until then start this node without the flag",
        needed = Level::WITNESSES
    )]
    WitnessLevel(Level),
}

impl From<DecodeError> for JoinError {
    fn from(error: DecodeError) -> Self {
        match error {
            DecodeError::Newer { .. } => Self::Newer(error),
            DecodeError::Invalid(_) | DecodeError::Trailing(..) => Self::Damaged(error),
        }
    }
}

/// A store that has joined its cluster.
pub struct Joined<R: Runtime> {
    /// The cluster's ID.
    pub cluster: ClusterId,
    /// The store's node ID.
    pub node: NodeId,
    driver: Driver<R>,
    peers: Vec<String>,
}

struct Driver<R: Runtime> {
    runtime: R,
    dir: Arc<R::Dir>,
    identity: StoreIdentity,
    levels: Levels,
    role: NodeRole,
    config: JoinConfig,
    process: u128,
    machine: Join,
    waypoints: Vec<Arc<Client<R>>>,
    inbox: mpsc::UnboundedSender<Input>,
    inputs: mpsc::UnboundedReceiver<Input>,
    /// Set if the cluster to join is too old for this node.
    old_cluster: Arc<OnceLock<JoinError>>,
}

/// Joins or bootstraps a cluster, and logs what it waits for. Returns at once if the store is already a member.
///
/// # Errors
/// When the disk fails, or an empty store has no waypoint.
pub async fn join<R: Runtime>(
    runtime: &R,
    store: &mut Store<R>,
    config: JoinConfig,
    process: u128,
) -> Result<Joined<R>, JoinError> {
    let identity = store.identity;
    let dir = Arc::clone(&store.dir);
    let record = match identity.member {
        Some((cluster, node)) => Record::Member {
            cluster,
            node,
            peers: Vec::new(),
        },
        None => read(&*dir)?.map_or(Record::Fresh, Record::Founding),
    };
    if identity.member.is_none() && config.waypoints.is_empty() {
        return Err(JoinError::NoWaypoint);
    }
    let machine = Config {
        waypoints: config.waypoints.clone(),
        address: config.address.clone(),
        store: identity.store,
        boot: identity.boot,
        expect: config.expect,
        join_only: config.join_only || store.role != NodeRole::Storage,
        record,
    };
    let (inbox, inputs) = mpsc::unbounded();
    let client = |address: &String| Arc::new(Client::new(runtime.clone(), address));
    let mut driver = Driver {
        waypoints: config.waypoints.iter().map(client).collect(),
        machine: Join::new(machine, runtime.random(), runtime.now()),
        runtime: runtime.clone(),
        dir,
        identity,
        levels: store.levels,
        role: store.role,
        config,
        process,
        inbox,
        inputs,
        old_cluster: Arc::default(),
    };
    let (cluster, node, peers) = driver.until_served().await?;
    store.identity = driver.identity;
    Ok(Joined {
        cluster,
        node,
        driver,
        peers,
    })
}

impl<R: Runtime> Joined<R> {
    /// Keeps the node registered while it runs, and reports this start to the master. The result signals when the node
    /// must stop.
    #[must_use]
    pub fn stay(self, node: Node<R>) -> StopSignal {
        let (tell, told) = oneshot::channel();
        let membership = MembershipCheck {
            node: node.clone(),
            request: request(self.driver.joiner(), self.driver.role),
        };
        let runtime = self.driver.runtime.clone();
        runtime.spawn(membership.watch(tell));
        let context = Arc::clone(&node.parts.context);
        context.spawn(self.driver.stay(node, self.peers));
        StopSignal(told)
    }
}

/// Signals that a node must stop.
pub struct StopSignal(oneshot::Receiver<JoinError>);

impl StopSignal {
    /// Waits for the reason. Never completes if there is none.
    pub async fn wait(&mut self) -> JoinError {
        match (&mut self.0).await {
            Ok(error) => error,
            // The node has stopped without one.
            Err(oneshot::Canceled) => std::future::pending().await,
        }
    }
}

impl<R: Runtime> Driver<R> {
    fn joiner(&self) -> Joiner {
        Joiner {
            store: self.identity.store,
            boot: self.identity.boot,
            process: self.process,
            address: self.config.address.clone(),
            zone: self.config.zone.clone(),
            capacity: self.config.capacity,
        }
    }

    /// Waits for the state machine's next output.
    async fn next(&mut self) -> Output {
        loop {
            if let Some(output) = self.machine.poll_output() {
                return output;
            }
            let now = self.runtime.now();
            let wake = self.machine.poll_timeout();
            let pause = wake.map_or(CHECK_INTERVAL, |(at, _)| at.since(now.mono));
            let came = R::Async::select2(self.inputs.next(), self.runtime.sleep(pause)).await;
            let input = match came {
                Select2::First(Some(input)) => input,
                Select2::First(None) | Select2::Second(()) => Input::Tick,
            };
            self.machine.handle_input(self.runtime.now(), input);
        }
    }

    fn ask(
        &self,
        waypoint: usize,
        number: u64,
        request: polyfs_schema::waypoint::Request,
        extra: Duration,
    ) {
        let (client, inbox) = (Arc::clone(&self.waypoints[waypoint]), self.inbox.clone());
        let address = self.config.waypoints[waypoint].clone();
        self.runtime.spawn(async move {
            let reply = match client.ask_allowing(request, extra).await {
                Ok(response) => Some(response.reply),
                Err(error) => {
                    if let AskError::Net(error) = &error {
                        warn_if_denied(&address, error);
                    }
                    tracing::info!(waypoint = address, %error, "waypoint is unreachable");
                    None
                }
            };
            // The node may be gone.
            let _ = inbox.unbounded_send(Input::Answered { ask: number, reply });
        });
    }

    async fn until_served(&mut self) -> Result<(ClusterId, NodeId, Vec<String>), JoinError> {
        loop {
            if let Some(old) = self.old_cluster.get() {
                return Err(old.clone());
            }
            match self.next().await {
                Output::Ask {
                    waypoint,
                    ask,
                    request,
                } => self.ask(waypoint, ask, request, Duration::ZERO),
                Output::Persist { op, record } => {
                    self.persist(record).await?;
                    self.feed(Input::Persisted { op });
                }
                // Every claim is a registration by now. The groups are created when the node starts, or found after a
                // restart.
                Output::Prepare(cluster) => self.feed(Input::Prepared(cluster)),
                Output::JoinVia { address, cluster } => self.join_via(address, cluster),
                Output::Serve {
                    cluster,
                    node,
                    founded,
                    peers,
                } => {
                    if founded {
                        tracing::info!(%cluster, "bootstrapped a cluster");
                    }
                    return Ok((cluster, node, peers));
                }
                Output::Waiting(why) => log_waiting(&why),
                Output::Peers(_) => {}
                Output::OtherCluster(cluster, address) => other_cluster(cluster, &address),
            }
        }
    }

    fn feed(&mut self, input: Input) {
        self.machine.handle_input(self.runtime.now(), input);
    }

    fn join_via(&self, address: String, cluster: ClusterId) {
        let (runtime, inbox, joiner) = (self.runtime.clone(), self.inbox.clone(), self.joiner());
        let request = request(joiner, self.role);
        let (levels, old_cluster) = (self.levels, Arc::clone(&self.old_cluster));
        self.runtime.spawn(async move {
            let answer = join_at(&runtime, &address, cluster, request, levels, &old_cluster).await;
            let _ = inbox.unbounded_send(Input::Joined(answer));
        });
    }

    async fn persist(&mut self, record: Record) -> Result<(), JoinError> {
        if let Record::Member { cluster, node, .. } = record {
            self.identity.member = Some((cluster, node));
        }
        let (dir, identity) = (Arc::clone(&self.dir), self.identity);
        let write = move || match record {
            Record::Fresh => remove(&*dir),
            Record::Founding(claim) => Ok(write(&*dir, &claim)?),
            Record::Member { .. } => {
                identity::write(&*dir, &identity)?;
                remove(&*dir)
            }
        };
        self.runtime.blocking(Lane::Checkpoint, write).await
    }

    /// Registers periodically, and handles the responses.
    async fn stay(mut self, node: Node<R>, peers: Vec<String>) {
        let mut said = SortedSet::new();
        introduce(&node, peers);
        let (runtime, inbox, watched) = (self.runtime.clone(), self.inbox.clone(), node.clone());
        node.parts.context.spawn(async move {
            while !watched.is_stopped() {
                let led = watched
                    .replica(GroupId::MASTER)
                    .as_ref()
                    .and_then(leader_report);
                let _ = inbox.unbounded_send(Input::Master(led.map(|report| report.term)));
                runtime.rest(CHECK_INTERVAL).await;
            }
        });
        while !node.is_stopped() {
            match self.next().await {
                Output::Ask {
                    waypoint,
                    ask,
                    request,
                } => {
                    let extra = node.parts.context.detector().allowance().connection();
                    // Each task that awaits a response holds the client.
                    let is_waiting = Arc::strong_count(&self.waypoints[waypoint]) > 1;
                    // A second request needs a second TLS handshake, which would add to the load that delays the first.
                    match is_waiting && !extra.is_zero() {
                        true => self.feed(Input::Answered { ask, reply: None }),
                        false => self.ask(waypoint, ask, request, extra),
                    }
                }
                Output::Peers(addresses) => introduce(&node, addresses),
                Output::OtherCluster(cluster, address) => {
                    if !node.links().fence_if_superseded(cluster) && said.insert(cluster) {
                        other_cluster(cluster, &address);
                    }
                }
                Output::Waiting(why) => tracing::info!("{why}"),
                // Addresses are saved in the node's own state.
                Output::Persist { op, .. } => self.feed(Input::Persisted { op }),
                Output::Prepare(_) | Output::JoinVia { .. } | Output::Serve { .. } => {}
            }
        }
    }
}

fn other_cluster(cluster: ClusterId, address: &str) {
    tracing::error!(
        "another cluster, {cluster}, is registered at the same waypoints (one of its nodes is at {address}), so new nodes cannot join; stop its nodes, or give them their own waypoints"
    );
}

fn log_waiting(why: &Waiting) {
    if matches!(why, Waiting::Refused(_)) {
        tracing::warn!(name: LogEvent::BootstrapRefused.name(), "waiting: {why}");
    } else {
        tracing::warn!(name: LogEvent::JoinWaiting.name(), "waiting: {why}");
    }
}

/// Dials addresses to learn their nodes. Saved addresses may be outdated: nodes may even have swapped them.
fn introduce<R: Runtime>(node: &Node<R>, addresses: Vec<String>) {
    let reached = node.links().reached();
    let own = node.address();
    for address in addresses {
        if address == own || reached.contains(&address) {
            continue;
        }
        let links = node.links().clone();
        node.runtime().spawn(async move {
            if let Err(error) = links.introduce(&address).await {
                tracing::info!(address, %error, "member is unreachable at its new address");
            }
        });
    }
}

/// The request by which a node joins, or reports a start.
fn request(joiner: Joiner, role: NodeRole) -> MasterRequest {
    match role {
        NodeRole::Storage => MasterRequest::Join(joiner),
        NodeRole::Witness => MasterRequest::JoinWitness(joiner),
        NodeRole::CopyOnly => MasterRequest::JoinCopyOnly(joiner),
    }
}

/// Checks the master's response to [`MasterRequest::Status`] before a witness sends its request, which a master of release
/// 0.4.0 cannot decode. `None` without a response.
pub(crate) fn check_witness_level(reply: Option<MasterReply>) -> Option<Result<(), JoinError>> {
    let MasterReply::Status(status) = reply? else {
        return None;
    };
    Some(match status.level.current {
        level if level < Level::WITNESSES => Err(JoinError::WitnessLevel(level)),
        _ => Ok(()),
    })
}

async fn join_at<R: Runtime>(
    runtime: &R,
    address: &str,
    cluster: ClusterId,
    request: MasterRequest,
    levels: Levels,
    old_cluster: &OnceLock<JoinError>,
) -> JoinAnswer {
    let finder = Finder::nodes(runtime.clone(), vec![address.to_owned()]).knowing(levels);
    let access = match Access::outside(runtime.clone(), finder).await {
        Ok(access) => access,
        Err(FindError::Level(unknown)) => {
            if matches!(unknown, UnknownLevel::Older(..)) {
                old_cluster.get_or_init(|| JoinError::Level(unknown));
            }
            return JoinAnswer::Refused(unknown.to_string());
        }
        Err(error) => {
            tracing::warn!(
                name: LogEvent::JoinWaiting.name(),
                "waiting: cannot reach the cluster member at {address} ({error}); check the firewall and its --advertise address"
            );
            return JoinAnswer::Failed;
        }
    };
    if access.cluster() != cluster {
        return JoinAnswer::Failed;
    }
    if matches!(request, MasterRequest::JoinWitness(_)) {
        match check_witness_level(access.ask_master(MasterRequest::Status).await) {
            Some(Ok(())) => {}
            Some(Err(error)) => {
                return JoinAnswer::Refused(old_cluster.get_or_init(|| error).to_string());
            }
            None => return JoinAnswer::Failed,
        }
    }
    match access.ask_master(request).await {
        Some(MasterReply::Joined(node)) => JoinAnswer::Accepted { cluster, node },
        Some(MasterReply::Removed) => JoinAnswer::Refused(JoinError::Removed.to_string()),
        Some(MasterReply::ComeBackEmpty) => {
            JoinAnswer::Refused(JoinError::ComeBackEmpty.to_string())
        }
        _ => {
            tracing::warn!(
                name: LogEvent::JoinWaiting.name(),
                "waiting: the member at {address} cannot reach a master; check that a quorum of nodes is running"
            );
            JoinAnswer::Failed
        }
    }
}

fn read(dir: &impl Dir) -> Result<Option<Claim>, JoinError> {
    let Some(bytes) = checksummed_file::read(dir, BOOTSTRAP_FILE)? else {
        return Ok(None);
    };
    let claim = Stored::from_stored(&bytes?)?;
    Ok(Some(claim))
}

fn write(dir: &impl Dir, claim: &Claim) -> Result<(), DiskError> {
    checksummed_file::write(dir, BOOTSTRAP_FILE, &claim.to_stored())
}

fn remove(dir: &impl Dir) -> Result<(), JoinError> {
    Ok(checksummed_file::remove(dir, BOOTSTRAP_FILE)?)
}

#[cfg(test)]
mod tests {
    use polyfs_memory_disk::MemoryDir;
    use polyfs_schema::ids::ClusterId;

    use super::*;

    #[test]
    fn a_bootstrap_record_is_read_back_or_reported_as_damaged() {
        let claim = Claim {
            cluster: ClusterId(5),
            nonce: 77,
            waypoints: vec!["w1:7000".into(), "w2:7000".into()],
        };
        let dir = MemoryDir::new(1);
        assert!(read(&dir).unwrap().is_none());
        write(&dir, &claim).unwrap();
        let bytes = dir.image(BOOTSTRAP_FILE).len();
        for at in 0..bytes {
            dir.flip(BOOTSTRAP_FILE, at, 1 << (at % 8));
            let read = read(&dir);
            assert!(
                matches!(read, Err(JoinError::Damaged(_))),
                "byte {at}: a flipped bit is noticed"
            );
            dir.flip(BOOTSTRAP_FILE, at, 1 << (at % 8));
        }
        let dir = dir.restart(2);
        assert_eq!(read(&dir).unwrap(), Some(claim));
        remove(&dir).unwrap();
        remove(&dir).unwrap();
        assert!(read(&dir.restart(3)).unwrap().is_none());
    }
}
