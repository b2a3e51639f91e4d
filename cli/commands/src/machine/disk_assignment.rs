//! How the node of one disk differs from the command line that it shares with the others.

use std::ffi::OsString;

use anyhow::{Result, ensure};
use nix::sys::prctl;
use nix::sys::signal::Signal;
use polyfs_cli_support::output::usage;
use polyfs_command_line::NodeOptions;
use polyfs_command_line::configuration::{PIPED, PIPED_VARIABLE};
use polyfs_command_line::values::WAYPOINT_PORT;
use polyfs_mount::kept_secret;
use serde::{Deserialize, Serialize};
use tokio::process::Command;

use crate::machine::listen::{advertised_address, at_port};

const VARIABLE: &str = "POLYFS_NODE_ASSIGNMENT";

/// Whether another `polyfs node` started this process for one of its disks.
pub(crate) fn is_child() -> bool {
    Assignment::inherited().is_some()
}

/// The number of nodes that share this command's resources.
pub(crate) fn count() -> u16 {
    Assignment::inherited().map_or(1, |it| it.count)
}

#[derive(Serialize, Deserialize)]
pub(crate) struct Assignment {
    pub(crate) data: OsString,
    /// The directory's position, which is added to each port.
    pub(crate) index: u16,
    pub(crate) count: u16,
    pub(crate) parent: u32,
    pub(crate) waypoints: Vec<String>,
    pub(crate) join_only: bool,
    /// Whether this node serves `--mount`.
    pub(crate) mounts: bool,
}

impl Assignment {
    pub(crate) fn inherited() -> Option<Self> {
        serde_json::from_str(&std::env::var(VARIABLE).ok()?).ok()
    }

    /// Runs this very binary, even if a package has replaced its file.
    pub(crate) fn command(&self) -> Result<Command> {
        let (mut command, mut words) = (Command::new("/proc/self/exe"), std::env::args_os());
        command.arg0(words.next().unwrap_or_default()).args(words);
        command.env(VARIABLE, serde_json::to_string(self)?);
        command.envs(PIPED.get().map(|text| (PIPED_VARIABLE, text)));
        command.env_remove("NOTIFY_SOCKET");
        kept_secret::offer(command.as_std_mut());
        Ok(command)
    }

    /// In the child: ties the process to its parent, and adjusts its options.
    pub(crate) fn enter(self, options: &mut NodeOptions) -> Result<()> {
        prctl::set_name(c"polyfs")?;
        prctl::set_pdeathsig(Signal::SIGKILL)?;
        ensure!(
            std::os::unix::process::parent_id() == self.parent,
            "the parent process has exited"
        );
        options.advertise = advertised_address(options)?;
        let optional = options.advertise.iter_mut().chain(&mut options.http);
        for address in optional.chain([&mut options.listen]) {
            if let Some(port) = fixed_port(address) {
                *address = at_port(address, port.saturating_add(self.index));
            }
        }
        options.data = self.data.into();
        options.waypoint = self.waypoints;
        options.serve_waypoint = None;
        options.join_only |= self.join_only;
        options.mount.take_if(|_| !self.mounts);
        Ok(())
    }
}

/// `None` if the kernel chooses the port.
fn fixed_port(address: &str) -> Option<u16> {
    address
        .rsplit_once(':')?
        .1
        .parse()
        .ok()
        .filter(|port| *port != 0)
}

/// Checks that `count` nodes have ports of their own, and returns that number.
pub(crate) fn check_ports(options: &NodeOptions, count: usize) -> Result<u16> {
    let range = |flag: &'static str, address: Option<&String>, count: usize| {
        let first = usize::from(fixed_port(address?)?);
        Some((flag, first..first + count))
    };
    let default = at_port(&options.listen, WAYPOINT_PORT);
    let waypoint = options
        .serve_waypoint
        .as_ref()
        .map(|it| it.as_ref().unwrap_or(&default));
    let local = [
        range("--listen", Some(&options.listen), count),
        range("--http", options.http.as_ref(), count),
        range("--serve-waypoint", waypoint, 1),
    ];
    let advertised = range("--advertise", advertised_address(options)?.as_ref(), count);
    let refuse = |flag: &str, problem: &str| {
        Err(usage(format!(
            "{count} disks need as many consecutive ports from that of {flag}, which {problem}; choose another port"
        )))
    };
    for (flag, ports) in local.iter().flatten().chain(&advertised) {
        if ports.end > usize::from(u16::MAX) + 1 {
            return refuse(flag, "would exceed 65535");
        }
    }
    for (flag, ports) in local.iter().flatten() {
        let mut others = local.iter().flatten().filter(|(other, _)| other != flag);
        if let Some((other, _)) = others.find(|(_, it)| ports.contains(&it.start)) {
            return refuse(flag, &format!("would include that of {other}"));
        }
    }
    Ok(u16::try_from(count)?)
}
