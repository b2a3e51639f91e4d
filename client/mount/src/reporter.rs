//! Sends a mount's measurements to a node, if possible over a connection that the mount already has.

use std::path::Path;
use std::time::{Duration, Instant};

use polyfs_access::metrics::{COMMAND_BYTES_MAX, label};
use polyfs_connect::cluster::ClusterAccess;
use polyfs_connect::metrics::{clock, request};
use polyfs_driver::{ClientHandle, health, meter};
use polyfs_net::Runtime as _;
use polyfs_net::wire::{Call, Refused, Reply};
use polyfs_schema::ids::NodeId;
use polyfs_schema::metrics::{MountLabels, MountReport, MountSample};
use polyfs_schema::mount_health::MountName;

use crate::config::MountConfig;

const INTERVAL: Duration = Duration::from_secs(1);
/// An unchanged sample is repeated this often.
const IDLE_INTERVAL: Duration = Duration::from_secs(5);
/// The longest pause after nodes have refused reports because they keep too many.
const BACKOFF_MAX: Duration = Duration::from_secs(60);

/// Stores a report in the node of this process, and returns whether it was accepted.
type ReportSink = Box<dyn Fn(MountReport) -> bool + Send + Sync>;

/// Reports a mount in a worker process until it ends.
pub(crate) fn start(client: &ClientHandle, access: &ClusterAccess, options: &MountConfig) {
    // A stale mount has no session, and leaves nothing on the nodes.
    if crate::stale::is_enabled() {
        return;
    }
    let labels = MountLabels {
        snapshot: options.snapshot.clone(),
        read_only: options.read_only || options.snapshot.is_some(),
        ..labels(&options.volume, &options.mountpoint)
    };
    meter::start(client, clock);
    health::set_name(client, &labels.host, &labels.mountpoint);
    access
        .runtime()
        .spawn(run(client.clone(), access.clone(), None, labels));
}

/// Reports a mount to the node in its own process.
pub(crate) fn start_inside(
    client: &ClientHandle,
    access: &ClusterAccess,
    store: ReportSink,
    volume: &str,
    mountpoint: &Path,
) {
    let labels = labels(volume, mountpoint);
    meter::start(client, clock);
    health::set_name(client, &labels.host, &labels.mountpoint);
    access
        .runtime()
        .spawn(run(client.clone(), access.clone(), Some(store), labels));
}

/// The name of a mount in its reports to the master.
pub(crate) fn mount_name(options: &MountConfig) -> MountName {
    let (labels, mut name) = (
        labels(&options.volume, &options.mountpoint),
        MountName::default(),
    );
    (name.volume, name.host, name.mountpoint) = (labels.volume, labels.host, labels.mountpoint);
    name
}

fn labels(volume: &str, mountpoint: &Path) -> MountLabels {
    // Resolving links could call into this very mount.
    let path = std::path::absolute(mountpoint).unwrap_or_else(|_| mountpoint.into());
    let name = std::env::var_os("POLYFS_MOUNT_LABEL").unwrap_or_else(|| path.into());
    MountLabels {
        volume: volume.into(),
        host: label(
            nix::unistd::gethostname()
                .unwrap_or_default()
                .as_encoded_bytes(),
        ),
        mountpoint: label(name.as_encoded_bytes()),
        ..MountLabels::default()
    }
}

async fn run(
    client: ClientHandle,
    access: ClusterAccess,
    local: Option<ReportSink>,
    labels: MountLabels,
) {
    let id = access.runtime().random();
    let mut recipient = Recipient::default();
    let (mut sampled, mut due, mut sent) = (Instant::now(), Instant::now(), MountSample::default());
    for sequence in 0.. {
        let Some((session, sample)) = meter::sample(&client) else {
            return;
        };
        let window = std::mem::replace(&mut sampled, Instant::now()).elapsed();
        let is_unchanged = sample == sent;
        if !is_unchanged || sampled >= due {
            let report = MountReport {
                id,
                sequence,
                session,
                labels: labels.clone(),
                window,
                sample: with_commands(sample.clone()),
            };
            let is_accepted = match &local {
                Some(store) => store(report),
                None => recipient.send(&access, report).await,
            };
            if is_accepted {
                (sent, due) = (sample, sampled + IDLE_INTERVAL);
            }
        }
        if !recipient.backoff.is_zero() {
            tokio::time::sleep(recipient.backoff).await;
            continue;
        }
        if is_unchanged && sampled < due {
            tokio::select! {
                () = access.runtime().rest(due.saturating_duration_since(Instant::now())) => continue,
                // The next sample's load begins here.
                () = meter::next_call(&client) => sampled = Instant::now(),
            }
        }
        tokio::time::sleep_until((sampled + INTERVAL).into()).await;
    }
}

/// The node that receives a mount's reports.
#[derive(Default)]
struct Recipient {
    /// It accepted the last report.
    node: Option<NodeId>,
    /// Zero unless the last report found no room.
    backoff: Duration,
}

impl Recipient {
    /// Returns whether the report was accepted.
    async fn send(&mut self, access: &ClusterAccess, report: MountReport) -> bool {
        let is_responsive = |node: &NodeId| {
            let link = access.links().stats(*node);
            link.is_some_and(|link| link.is_responsive())
        };
        let node = self.node.take().filter(is_responsive).or_else(|| {
            let mut nodes: Vec<_> = access.links().addresses().into_keys().collect();
            // All idle mounts are connected to the same few nodes, which may be full.
            nodes.retain(|node| !self.backoff.is_zero() || is_responsive(node));
            let choice = usize::try_from(access.runtime().random() >> 32).ok()?;
            Some(nodes[choice.checked_rem(nodes.len())?])
        });
        let Some(node) = node else {
            return false;
        };
        access.keep_connected(node);
        let reply = request(access.clone(), node, Call::ReportMount(Box::new(report))).await;
        self.backoff = match reply {
            Some(Reply::Refused(Refused::Overloaded)) => {
                (self.backoff * 2).clamp(INTERVAL, BACKOFF_MAX)
            }
            _ => Duration::ZERO,
        };
        self.node = matches!(reply, Some(Reply::Reported)).then_some(node);
        self.node.is_some()
    }
}

/// Reads `comm`, because reading `cmdline` can wait for a page fault on this mount.
fn with_commands(mut sample: MountSample) -> MountSample {
    for lock in sample
        .held
        .iter_mut()
        .chain(sample.wanted.iter_mut().map(|(lock, _)| lock))
    {
        let name =
            std::fs::read_to_string(format!("/proc/{}/comm", lock.range.pid)).unwrap_or_default();
        lock.command = name[..name.floor_char_boundary(COMMAND_BYTES_MAX)]
            .trim_end()
            .into();
    }
    sample
}
