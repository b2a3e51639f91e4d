//! What runs on the machines: what `polyfs waypoint`, `polyfs node` and `polyfs mount` do, without the kernel's part.
//!
//! Owns the order of each program's life. Deliberately knows nothing of faults.

use std::error::Error;
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;
use std::time::Duration;

use futures::channel::oneshot;
use openraft_rt::watch::WatchReceiver as _;
use polyfs_access::Access;
use polyfs_access::fsck;
use polyfs_client::ClientConfig;
use polyfs_collections::SortedMap;
use polyfs_driver::{self as client, ClientHandle};
use polyfs_master::controller::Directive;
use polyfs_master::operator;
use polyfs_model::generate::Workload;
use polyfs_net::Runtime as _;
use polyfs_net::find::Finder;
use polyfs_net::runtime::Net as _;
use polyfs_raft::machines;
use polyfs_raft::store::{Store, StoreConfig};
use polyfs_runtime_sim::SimRuntime;
use polyfs_schema::ids::{GroupId, NodeId};
use polyfs_schema::limits::WRITE_BACK_BYTES_MAX;
use polyfs_schema::master_rpc::{MasterReply, MasterRequest};
use polyfs_schema::place::{Ino, Place};
use polyfs_schema::placement::NodeRole;
use polyfs_schema::request::Space;
use polyfs_schema::time::Instant;
use polyfs_server::bootstrap::{self, Bootstrap};
use polyfs_server::join::{JoinConfig, StopSignal, join};
use polyfs_server::node::Node;
use polyfs_server::waypoint;
use polyfs_store::disk::Dir as _;
use polyfs_store::extents::DataConfig;
use polyfs_store::state::{ReserveConfig, StateConfig};
use polyfs_store::wal::LogConfig;
use rand::SeedableRng as _;
use rand_chacha::ChaCha8Rng;

use super::checkers::deletes;
use super::plan::REWRITTEN_SIZE_MAX;
use super::{Phase, Plan, Shared};
use crate::workload::{Seat, User};

const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// The seat of the mount in a node's process; those of the others are numbered.
pub(super) const INSIDE: Seat = Seat(100);

type AnyError = Box<dyn Error + Send + Sync>;

/// What a node is made to do, of the things that it may do at any time.
pub(super) enum Order {
    /// As if the master had said it.
    Obey(Directive),
    /// As if its log were full.
    Purge,
    /// As if an operator had asked it.
    Tell(operator::Order, oneshot::Sender<operator::Answer>),
}

pub(super) fn waypoints(plan: &Plan) -> Vec<String> {
    plan.waypoint_names()
        .map(|name| format!("{name}:7790"))
        .collect()
}

/// Where so many nodes are after so many moves: nobody was there before.
pub(super) fn addresses(nodes: usize, moves: u64) -> Vec<IpAddr> {
    let [.., high, low] = (moves + 1).to_be_bytes();
    let address = |node| Ipv4Addr::new(11 + high, low, 0, node).into();
    let nodes = u8::try_from(nodes).expect("a few nodes");
    (0..nodes).map(address).collect()
}

/// Where a node is that is being moved.
pub(super) fn nowhere(node: usize) -> IpAddr {
    let node = u8::try_from(node).expect("a few nodes");
    Ipv4Addr::new(10, 255, 0, node).into()
}

/// `polyfs waypoint --state`.
pub(super) async fn waypoint(runtime: SimRuntime) {
    let state = (Arc::new(runtime.dir()), "state".into());
    match waypoint::serve(&runtime, "0.0.0.0:7790", Some(state)).await {
        Ok(_) => std::future::pending().await,
        Err(error) => panic!("a waypoint with a good disk does not come up: {error}"),
    }
}

/// Small files, so that logs are recycled and data files fill.
pub(crate) fn small_store() -> StoreConfig {
    StoreConfig {
        log: LogConfig {
            segment_bytes: 4 << 20,
            segments_initial: 2,
            segments_max: 8,
            segments_spare: 1,
            batch_bytes_max: 2 << 20,
            cache_bytes_max: 1 << 20,
        },
        state: StateConfig {
            cache_bytes: 1 << 20,
            data: DataConfig {
                file_bytes: 16 << 20,
                step_bytes: 1 << 20,
                direct: true,
                punch_bytes_min: 64 << 10,
                fresh_bytes_max: 1 << 20,
            },
            reserve: ReserveConfig {
                part: 1 << 30,
                bytes_min: 1 << 20,
                ..ReserveConfig::default()
            },
        },
    }
}

/// A small store that keeps as many spare segments as a large one: with fewer a log takes itself for full from the first
/// time that its disk has no room for another one.
pub(super) fn config(plan: &Plan) -> StoreConfig {
    let mut config = small_store();
    config.log.segments_spare = 2;
    if plan.fills {
        config.state.reserve.bytes_min = deletes::RESERVE_BYTES;
    }
    config
}

/// `polyfs node`.
pub(super) async fn node(runtime: SimRuntime, shared: Shared, plan: Arc<Plan>, number: usize) {
    let address = match plan.by_address {
        true => format!("{}:7000", shared.addresses.lock()[number]),
        false => format!("node{number}:7000"),
    };
    let watched = |node: &Node<SimRuntime>, started| -> Box<dyn Fn() + Send> {
        let remembers = !shared.is_rotten(number);
        Box::new(
            shared
                .laws
                .came_up(number, node, started, remembers, &shared.seen),
        )
    };
    let role = shared.roles.lock().get(&number).copied();
    let role = role.unwrap_or(plan.role(number));
    let came_up = come_up(&runtime, &plan, (number, address), role, watched).await;
    let (node, broken, look) = match came_up {
        Ok(up) => up,
        // The power failed while it started: this task is about to end.
        Err(_) if runtime.dir().list().is_err() => return std::future::pending().await,
        Err(_) if shared.may_exit(number) => return,
        Err(error) => panic!("node {number} with a good disk does not come up: {error}"),
    };
    shared.nodes.lock().insert(number, node.clone());
    shared.clusters.lock().insert(node.identity().cluster);
    shared.orders.lock().remove(&number);
    mark_torn(&shared, &plan);
    runtime.spawn(take_orders(node.clone(), shared.clone(), number));
    runtime.spawn(watch(node.clone(), shared.clone(), look));
    if plan.mount_inside == Some(number) {
        runtime.spawn(mount_inside(node.clone(), shared.clone(), plan));
    }
    let why = end_of(&node, broken).await;
    if runtime.dir().list().is_err() {
        return std::future::pending().await;
    }
    // It ends, and its service manager starts it again.
    shared.nodes.lock().remove(&number);
    assert!(
        shared.may_exit(number),
        "node {number} with a good disk must not go on: {why}"
    );
}

/// `polyfs node` on a machine of that name, with the data directory of another one.
pub(super) async fn copy(runtime: SimRuntime, plan: Arc<Plan>, name: String, of: usize) {
    let came_up = come_up(
        &runtime,
        &plan,
        (of, format!("{name}:7000")),
        plan.role(of),
        |_, _| (),
    )
    .await;
    if let Ok((node, broken, ())) = came_up {
        end_of(&node, broken).await;
    }
}

/// Why a node must not go on, when it comes to that.
async fn end_of(node: &Node<SimRuntime>, mut broken: StopSignal) -> String {
    let over = async { node.health().over().await.to_string() };
    let broken = async { broken.wait().await.to_string() };
    let why = futures::future::select(Box::pin(over), Box::pin(broken));
    why.await.factor_first().0
}

/// A node, what ends it, and what `watched` made of it as soon as it was started.
async fn come_up<T>(
    runtime: &SimRuntime,
    plan: &Plan,
    (number, address): (usize, String),
    role: NodeRole,
    watched: impl FnOnce(&Node<SimRuntime>, Instant) -> T,
) -> Result<(Node<SimRuntime>, StopSignal, T), AnyError> {
    let listener = runtime.net().listen("0.0.0.0:7000").await?;
    let started = runtime.now().mono;
    let mut store = Store::open(runtime, Arc::new(runtime.dir()), config(plan)).await?;
    store.role = role;
    let process = u128::from(runtime.random()) << 64 | u128::from(runtime.random());
    let expect = if plan.expects_all { plan.nodes } else { 1 };
    let config = JoinConfig {
        waypoints: waypoints(plan),
        address: address.clone(),
        zone: plan.zone(number),
        capacity: 0,
        expect: u32::try_from(expect).expect("few"),
        join_only: false,
    };
    let joined = join(runtime, &mut store, config, process).await?;
    let machines = Arc::new(machines::of_group);
    let node = Node::start_on(runtime.clone(), store, (listener, address), machines).await?;
    let look = watched(&node, started);
    if joined.node == NodeId(1) {
        let options = Bootstrap {
            uid: 0,
            gid: 0,
            zone: plan.zone(number),
            capacity: 0,
            process,
        };
        bootstrap::bootstrap_once(&node, &options).await?;
    }
    let broken = joined.stay(node.clone());
    Ok((node, broken, look))
}

/// Replicas that have lost the end of their log leave the votes to others, if there are others.
fn mark_torn(shared: &Shared, plan: &Plan) {
    let nodes = shared.nodes.lock();
    let is_torn = |node: &&Node<SimRuntime>| {
        let groups = node.groups();
        let mut replicas = groups.iter().map(|group| group.replica());
        replicas.any(|held| held.is_held_back() && !node.is_suspect(held.group(), held.id()))
    };
    match nodes.values().filter(is_torn).count() {
        0 => {}
        1 => shared.seen.mark("torn log"),
        all if all == plan.nodes => shared.seen.mark("torn logs on all nodes at once"),
        _ => shared.seen.mark("torn logs on several nodes at once"),
    }
}

/// Notes what the master says, when it is here, who leads, and which replicas are replaced.
async fn watch(node: Node<SimRuntime>, shared: Shared, look: Box<dyn Fn() + Send>) {
    let (mut held, mut step) = (SortedMap::new(), 0);
    loop {
        look();
        let groups = node.groups();
        let regions = groups
            .iter()
            .filter_map(|group| group.replica().state().descriptor());
        let starts = regions
            .filter(|it| it.space == Space::Meta)
            .map(|it| Place(it.places.start));
        step = shared
            .notes
            .note_cuts(starts.filter(|at| at.cuts_bucket()), step);
        for group in groups {
            let (group, id) = (group.replica().group(), group.replica().id());
            if held.insert(group, id).is_some_and(|before| before != id) {
                shared.seen.mark("replica replaced");
            }
        }
        let leads = |replica: polyfs_raft::replica::Replica<SimRuntime>| replica.is_leader();
        if node.replica(GroupId::MASTER).is_some_and(leads)
            && let Some(MasterReply::Status(status)) = node.ask_master(MasterRequest::Status).await
        {
            let mut noted = shared.status.lock();
            *noted = (noted.0 + 1, Some(status));
        }
        node.runtime().sleep(POLL_INTERVAL).await;
    }
}

async fn take_orders(node: Node<SimRuntime>, shared: Shared, number: usize) {
    let mut reported = None;
    loop {
        let tag = shared.tags.lock().get(&number).cloned();
        if tag != reported {
            node.report_tags(tag.iter().cloned().collect());
            reported = tag;
        }
        let orders = shared.orders.lock().remove(&number);
        for order in orders.into_iter().flatten() {
            match order {
                Order::Obey(directive) => node.obey(vec![directive]),
                Order::Purge => purge(&node).await,
                Order::Tell(order, answer) => {
                    node.runtime().spawn(tell(node.clone(), order, answer))
                }
            }
        }
        node.runtime().sleep(POLL_INTERVAL).await;
    }
}

async fn tell(
    node: Node<SimRuntime>,
    order: operator::Order,
    to: oneshot::Sender<operator::Answer>,
) {
    let request = MasterRequest::Operator(operator::Request::Order(order));
    // One that has waited for a node that stood still was given through another by now.
    if !to.is_canceled()
        && let Some(MasterReply::Operator(answer)) = node.ask_master(request).await
    {
        let _ = to.send(answer);
    }
}

pub(super) async fn purge(node: &Node<SimRuntime>) {
    for group in node.groups() {
        group.replica().rouse().await;
        let raft = group.replica().raft();
        let applied = raft.metrics().borrow_watched().last_applied;
        if let (Some(applied), Ok(())) = (applied, node.checkpoint().await) {
            // A replica that is stopping needs no shorter log.
            let _ = raft.trigger().snapshot().await;
            node.runtime().sleep(Duration::from_millis(20)).await;
            let _ = raft.trigger().purge_log(applied.index()).await;
        }
    }
}

pub(super) fn client_config() -> ClientConfig {
    ClientConfig {
        volume: "default".into(),
        read_only: false,
        write_back_bytes_max: WRITE_BACK_BYTES_MAX,
    }
}

async fn until_work(runtime: &SimRuntime, shared: &Shared) {
    while shared.is_in(Phase::Formation) {
        runtime.sleep(POLL_INTERVAL).await;
    }
}

/// `polyfs node --mount`: the part of it that is a mount.
async fn mount_inside(node: Node<SimRuntime>, shared: Shared, plan: Arc<Plan>) {
    let runtime = node.runtime().clone();
    until_work(&runtime, &shared).await;
    if !shared.is_in(Phase::Work) {
        return;
    }
    if let Ok((client, root)) = client::open(node, client_config()).await {
        work(runtime, shared, plan, INSIDE, (client, root)).await;
    }
}

async fn work(
    runtime: SimRuntime,
    shared: Shared,
    plan: Arc<Plan>,
    seat: Seat,
    (client, root): (ClientHandle, Ino),
) {
    let mut random = ChaCha8Rng::seed_from_u64(runtime.random());
    let user = User::new(runtime.clone(), client.clone(), seat, &shared.notes);
    *shared.mounted.lock() += 1;
    if seat == Seat(0) && plan.mix.contains(&super::Fault::LongOutage) {
        let (promises, aside) = (shared.promises.clone(), user.aside(root).await);
        runtime.spawn(promises.write_unsynced(runtime.clone(), client.clone(), aside));
    }
    if plan.bulk {
        let aside = user.aside(root).await;
        runtime.spawn(
            shared
                .promises
                .clone()
                .make(runtime.clone(), client, seat, aside),
        );
    }
    let workload = Workload::new(root, plan.size_max)
        .of(plan.calls)
        .appending(plan.nodes >= 3)
        .rewriting(plan.size_max == REWRITTEN_SIZE_MAX)
        .walking(plan.nodes.is_multiple_of(2));
    user.work(workload, &mut random).await;
}

/// `polyfs mount`, tried until it works; at the end it reads everything back instead.
pub(super) async fn mount(runtime: SimRuntime, shared: Shared, plan: Arc<Plan>, number: usize) {
    until_work(&runtime, &shared).await;
    let access = loop {
        let finder = Finder::waypoints(runtime.clone(), waypoints(&plan));
        match Access::outside(runtime.clone(), finder).await {
            Ok(access) => break access,
            Err(_) => runtime.sleep(POLL_INTERVAL).await,
        }
    };
    let opened = client::open_through(access.clone(), client_config()).await;
    let (client, root) = opened.expect("the volume is there from the founding on");
    let seat = Seat(u32::try_from(number).expect("few"));
    if shared.is_in(Phase::Work) {
        return work(runtime, shared, plan, seat, (client, root)).await;
    }
    let user = User::new(runtime.clone(), client.clone(), seat, &shared.notes);
    if number > 0 {
        return std::future::pending().await;
    }
    user.read_back(root).await;
    let aside = user.aside(root).await;
    let unread = shared.promises.read_back(&client, aside).await.err();
    let mut findings = audit(&runtime, access).await;
    findings.extend(unread.map(|error| format!("a synced file can't be read: {error}")));
    *shared.end.lock() = Some((root, findings));
    while !shared.is_in(Phase::Full) {
        runtime.sleep(POLL_INTERVAL).await;
    }
    match deletes::check(&runtime, &client, aside).await {
        Ok(()) => shared.seen.mark("deleted when full"),
        Err(wrong) => shared.laws.break_one(wrong),
    }
    *shared.phase.lock() = Phase::End;
    std::future::pending::<()>().await;
}

/// `polyfs fsck`, asked again while it can't be made.
pub(crate) async fn audit(runtime: &SimRuntime, access: Access<SimRuntime>) -> Vec<String> {
    let mut last = String::new();
    for _ in 0..20 {
        match fsck::run(access.clone(), &|_| ()).await {
            Ok(report) if report.unsettled == 0 => {
                let findings = report.findings.iter();
                return findings.map(|finding| format!("{finding:?}")).collect();
            }
            Ok(report) => last = format!("{} records do not settle", report.unsettled),
            Err(error) => last = error.to_string(),
        }
        runtime.sleep(POLL_INTERVAL).await;
    }
    vec![format!("no audit can be made: {last}")]
}
