//! `polyfs up`: a filesystem of its own, in one process.
//!
//! Owns the order of coming up and going down: data directory, node, founding, client, mount, and back. Run again on the
//! same data it resumes.

use std::net::SocketAddr;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Context as _;
use polyfs_client::ClientConfig;
use polyfs_fuse::Mounted;
use polyfs_node::access::Access;
use polyfs_node::client::{self, ClientHandle};
use polyfs_node::join::{JoinConfig, JoinError};
use polyfs_node::node::Node;
use polyfs_node::waypoint::{self, WaypointError};
use polyfs_runtime_tokio::TokioRuntime;
use polyfs_schema::limits::WRITE_BACK_BYTES_MAX;
use tokio::task::spawn_blocking;

use crate::arguments::{NODES_MAX, Up};
use crate::farewell::Door;
use crate::http::Http;
use crate::mount_options::MountOptions;
use crate::output::usage;
use crate::serving::{Ground, Serving, warn_if_open};
use crate::signals::End;
use crate::timeout;
use crate::{apart, cluster, signals};

/// The volume that every cluster is founded with.
const VOLUME: &str = "default";
/// How often is looked whether somebody unmounted the filesystem from outside.
const LOOK_EVERY: Duration = Duration::from_millis(500);
/// ... and while somebody waits for that.
const LOOK_SOON: Duration = Duration::from_millis(20);
/// Who waits for a cluster says so this often.
const PATIENCE: Duration = Duration::from_secs(10);

/// Runs until told to stop.
pub(crate) fn run(options: &Up) -> anyhow::Result<()> {
    // What is wrong with the command is said before anything is asked of the machine.
    let addresses = Addresses::of(options)?;
    addresses.node(options.nodes - 1)?;
    polyfs_fuse::check(&options.mountpoint)?;
    let data = data_dir(options.data.as_deref())?;
    apart::check(&data, &options.mountpoint)?;
    apart::check_data(&data)?;
    // Raft, the peers and the client share one thread: two were slower.
    cluster::block_on(up(options, &addresses, &data))
}

async fn up(options: &Up, addresses: &Addresses, data: &Path) -> anyhow::Result<()> {
    none_is_left_out(data, options.nodes)?;
    let runtime = TokioRuntime::new();
    if options.listen.is_some() {
        runtime.keep_log_apart();
    }
    let http = Http::listen(options.http.as_deref()).await?;
    let mut end = signals::end()?;
    let mut nodes = tokio::select! {
        biased;
        () = end.wait() => return Ok(()),
        nodes = start_nodes(&runtime, options, addresses, data) => nodes?,
    };
    http.attach(&nodes);
    let first = nodes.first_mut().context("there is at least one node")?;
    let (node, over) = (first.node.clone(), first.over());
    let result = mount_and_serve(node, over, &options.mountpoint, options.mounting, &mut end).await;
    if options.listen.is_some() && matches!(result, Ok(Ended::Unmounted)) {
        tracing::warn!(
            "unmounted; this node and its waypoint are stopping too. Run polyfs up again if other nodes depend on them"
        );
    }
    for serving in nodes {
        serving.stop().await;
    }
    result.map(|_| ())
}

/// How a mount came to its end.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Ended {
    /// This process was told to end.
    Told,
    /// Somebody unmounted it from outside.
    Unmounted,
}

/// An unmount from outside could not save everything. A node in the same process keeps running.
#[derive(Debug)]
pub(crate) struct UnmountedWithLoss(anyhow::Error);

impl std::fmt::Display for UnmountedWithLoss {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.0.fmt(f)
    }
}

/// Mounts a cluster by a node of this process, until the end of either.
pub(crate) async fn mount_and_serve(
    node: Node<TokioRuntime>,
    over: impl Future<Output = anyhow::Error>,
    mountpoint: &Path,
    options: MountOptions,
    end: &mut End,
) -> anyhow::Result<Ended> {
    let mut over = std::pin::pin!(over);
    let access = Access::inside(node.clone());
    let mut opening = std::pin::pin!(async {
        let opened = client::open_through(access.clone(), client_config(false)).await;
        access.await_level().await;
        opened
    });
    let (client, root) = loop {
        tokio::select! {
            biased;
            () = end.wait() => return Ok(Ended::Told),
            why = &mut over => return Err(why),
            opened = &mut opening => break opened?,
            () = tokio::time::sleep(PATIENCE) => tracing::warn!(
                "not mounted yet: the cluster has no quorum; start the nodes that polyfs status lists as unreachable"
            ),
        }
    };
    options.apply(&client);
    crate::metrics::reporter::start_inside(&client, &node, VOLUME, mountpoint);
    let mounted = mount(client, root, mountpoint, false).await?;
    serve(mounted, over, end).await
}

/// A directory that held more nodes has their replicas: the first alone is no majority, and would wait for them.
fn none_is_left_out(data: &Path, nodes: u16) -> anyhow::Result<()> {
    let others = (nodes..NODES_MAX).map(|number| (number + 1, data.join(node_directory(number))));
    let mut left = others.filter(|(_, directory)| directory.is_dir());
    match left.next_back() {
        None => Ok(()),
        Some((count, _)) => Err(usage(format!(
            "{} holds {count} nodes; pass --nodes {count}, or move the unused ones away",
            data.display()
        ))),
    }
}

/// Where the data of another node than the first lie.
pub(crate) fn node_directory(number: u16) -> String {
    format!("node-{}", number + 1)
}

/// The first node's data lie in the directory itself, so that it can go on alone; those of the others below it.
async fn start_nodes(
    runtime: &TokioRuntime,
    options: &Up,
    addresses: &Addresses,
    data: &Path,
) -> anyhow::Result<Vec<Serving>> {
    let mut grounds = Vec::new();
    for number in 0..options.nodes {
        let data = match number {
            0 => data.to_path_buf(),
            _ => data.join(node_directory(number)),
        };
        grounds.push(Ground::open(runtime, &data, &addresses.node(number)?, None).await?);
    }
    let is_new = !grounds.iter().any(Ground::is_member);
    // Where no other machine can have part of the cluster nobody else can be founding: the only waypoint does not answer yet.
    if is_new && options.listen.is_none() {
        grounds[0].found_alone()?;
    }
    let waypoint = serve_waypoint(runtime, options.listen).await?;
    // Members first: it is they who let in one whose data were lost.
    let (members, fresh): (Vec<_>, Vec<_>) = grounds.into_iter().partition(Ground::is_member);
    let mut nodes = Vec::new();
    for ground in members.into_iter().chain(fresh) {
        let joining = JoinConfig {
            waypoints: vec![waypoint.clone()],
            address: ground.address.clone(),
            zone: ground.zone(None)?,
            capacity: 0,
            expect: 1,
            // Another machine may know the cluster that this one has lost: the first asks before it founds.
            join_only: !(is_new && nodes.is_empty()),
        };
        nodes.push(ground.serve(joining).await?);
    }
    Ok(nodes)
}

/// Where `--listen` says, else where this machine's other commands look. When something else is there, as another
/// `polyfs up` is, they must be told.
async fn serve_waypoint(
    runtime: &TokioRuntime,
    listen: Option<SocketAddr>,
) -> Result<String, WaypointError> {
    if let Some(listen) = listen {
        return waypoint::serve(runtime, &listen.to_string(), None).await;
    }
    let taken = match waypoint::serve(runtime, cluster::HERE, None).await {
        Err(WaypointError::Net(error)) => error,
        served => return served,
    };
    let address = waypoint::serve(runtime, "127.0.0.1:0", None).await?;
    tracing::warn!(
        "{taken}: polyfs status, fsck and mount find this filesystem with --waypoint {address}"
    );
    Ok(address)
}

/// Where nodes listen: on loopback at any port, or at the ports after that of `--listen`.
struct Addresses {
    listen: Option<SocketAddr>,
}

impl Addresses {
    fn of(options: &Up) -> anyhow::Result<Self> {
        if let Some(listen) = options.listen {
            if listen.ip().is_unspecified() || listen.port() == 0 {
                return Err(usage(format!(
                    "--listen {listen}: use a local address that other machines can reach, with a port from 1 to 65535"
                )));
            }
            warn_if_open(&listen.to_string());
        }
        Ok(Self {
            listen: options.listen,
        })
    }

    fn node(&self, number: u16) -> anyhow::Result<String> {
        let Some(listen) = self.listen else {
            return Ok("127.0.0.1:0".into());
        };
        let port = listen.port().checked_add(number + 1);
        let port = port.ok_or_else(|| {
            usage("--listen: too few ports above this one for the nodes; choose a lower port")
        })?;
        Ok(SocketAddr::new(listen.ip(), port).to_string())
    }
}

pub(crate) fn client_config(read_only: bool) -> ClientConfig {
    ClientConfig {
        volume: VOLUME.into(),
        read_only,
        write_back_bytes_max: WRITE_BACK_BYTES_MAX,
    }
}

pub(crate) async fn mount(
    client: ClientHandle,
    root: polyfs_schema::place::Ino,
    mountpoint: &Path,
    read_only: bool,
) -> anyhow::Result<Mounted> {
    let path = mountpoint.to_path_buf();
    let options = polyfs_fuse::Options { read_only };
    let made = spawn_blocking(move || {
        let mounted = Mounted::new(client, root, &path, &options)?;
        // It answers: only then it is called mounted.
        std::fs::metadata(mounted.path())
            .map(|_| mounted)
            .map_err(anyhow::Error::from)
    });
    made.await?
}

/// Says that it is mounted and waits for the end: a signal, or an unmount from outside.
///
/// `over` completes with the reason when what it stands on has ended.
pub(crate) async fn serve(
    mut mounted: Mounted,
    over: impl Future<Output = anyhow::Error>,
    told: &mut End,
) -> anyhow::Result<Ended> {
    // Until this is dropped whoever unmounts waits.
    let mut door = mounted.device().and_then(Door::open);
    signals::say("mounted", &mounted.path().display().to_string())?;
    let mut over = std::pin::pin!(over);
    let end = loop {
        let awaited = door.as_mut().is_some_and(Door::is_awaited);
        let knocked = async {
            match &mut door {
                Some(door) => door.knocked().await,
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            biased;
            () = told.wait() => break Ok(Ended::Told),
            why = &mut over => break Err(why),
            () = knocked => {}
            () = tokio::time::sleep(if awaited { LOOK_SOON } else { LOOK_EVERY }) => {
                if mounted.is_gone() {
                    break Ok(Ended::Unmounted);
                }
                door = door.or_else(|| mounted.device().and_then(Door::open));
            }
        }
    };
    // The removal of a node is a planned stop, not a failure.
    if end
        .as_ref()
        .is_err_and(|why| !matches!(why.downcast_ref(), Some(JoinError::Removed)))
    {
        mounted.stay_attached();
        tracing::warn!(
            "the node failed; {0} stays attached and returns errors, so that programs cannot write to the local disk instead. Start polyfs again, or run: polyfs umount {0}",
            mounted.path().display()
        );
    }
    if let Some(door) = &mut door {
        if matches!(end, Ok(Ended::Unmounted)) {
            door.close();
        }
        door.say_saving().await;
    }
    let unmounted = timeout::unmount(mounted, told).await;
    if let (Some(door), Err(error)) = (&mut door, &unmounted) {
        door.say_failed(&error.to_string()).await;
    }
    match (end?, unmounted) {
        (Ended::Unmounted, Err(error)) => Err(anyhow::Error::msg(UnmountedWithLoss(error))),
        (end, unmounted) => unmounted.map(|()| end),
    }
}

/// Where data is kept: as asked, else the system's place for root and the user's own for others (XDG).
pub(crate) fn data_dir(asked: Option<&Path>) -> anyhow::Result<PathBuf> {
    if let Some(asked) = asked {
        return Ok(asked.to_path_buf());
    }
    let is_root = std::fs::metadata("/proc/self")?.uid() == 0;
    if is_root {
        return Ok(PathBuf::from("/var/lib/polyfs"));
    }
    // What is relative is to be ignored, says the XDG Base Directory Specification: it would mean another place tomorrow.
    let absolute = |name| {
        let path = std::env::var_os(name).map(PathBuf::from);
        path.filter(|path| path.is_absolute())
    };
    let home = || absolute("HOME").map(|home| home.join(".local/share"));
    match absolute("XDG_DATA_HOME").or_else(home) {
        Some(base) => Ok(base.join("polyfs")),
        None => Err(usage(
            "no default data directory: neither XDG_DATA_HOME nor HOME is usable; pass --data DIR",
        )),
    }
}
