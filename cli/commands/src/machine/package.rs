//! Detects the packaged systemd units on this host.

use std::fs;
use std::path::Path;

use polyfs_command_line::installed::{DIRECTORY, Installed};
use polyfs_connect::cluster::LOCAL_WAYPOINT;
use procfs::net::TcpState;

pub(crate) const NODE_UNIT: &str = "polyfs-node.service";

/// Whether a unit has been set up. The package alone does not show that.
pub(crate) fn is_configured() -> bool {
    let files = ["node.env", "mount.env", "waypoint.env"];
    files
        .iter()
        .any(|it| Path::new(DIRECTORY).join(it).exists())
}

/// Whether this process belongs to [`NODE_UNIT`].
pub(crate) fn is_node_unit() -> bool {
    let groups = fs::read_to_string("/proc/self/cgroup").unwrap_or_default();
    groups.split(['/', '\n']).any(|it| it == NODE_UNIT)
}

/// The units' settings, for root. A command that is meant for a running `polyfs up` must not reach their cluster instead.
pub(crate) fn settings() -> Option<Installed> {
    if !nix::unistd::geteuid().is_root() {
        return None;
    }
    let installed = Installed::load(Path::new(DIRECTORY))?;
    let is_local = [LOCAL_WAYPOINT, "localhost:7790"]
        .iter()
        .any(|it| installed.has_waypoint(it));
    (is_local || !is_up_running()).then_some(installed)
}

/// The units listen on all addresses, and `polyfs up` only on the loopback.
fn is_up_running() -> bool {
    let mut sockets = procfs::net::tcp().into_iter().flatten();
    sockets.any(|it| it.state == TcpState::Listen && it.local_address.to_string() == LOCAL_WAYPOINT)
}
