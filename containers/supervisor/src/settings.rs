//! The desired state of a host, which the agent writes and the supervisor applies.
//!
//! The supervisor's process outlives upgrades, so it must be able to read what a newer agent writes: only add fields.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use anyhow::{Context as _, Result};
use serde::{Deserialize, Serialize};

use crate::host_dir::{Entry, HostDir};

pub const WAYPOINT_PORT: u16 = 7790;
pub const NODE_PORT: u16 = 7791;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Settings {
    /// A checksum of the installed binary and libraries.
    pub release: String,
    /// The address of this host's waypoint and node, or `None` if the host only mounts.
    pub address: Option<IpAddr>,
    pub waypoints: Vec<String>,
    /// Whether this host holds the bootstrap claim.
    pub bootstrap: bool,
    pub node_flags: Vec<String>,
    pub mount_flags: Vec<String>,
}

impl Settings {
    pub fn load(dir: &HostDir) -> Result<Self> {
        let text = dir.read(Entry::Settings)?;
        let text = text.context("this host has no settings; start the PolyFS agent on it")?;
        serde_json::from_str(&text).context("the settings are corrupt; restart the PolyFS agent")
    }

    pub fn save(&self, dir: &HostDir) -> Result<()> {
        // A JSON array of strings is valid TOML.
        let waypoints = serde_json::to_string(&self.waypoints)?;
        dir.write(Entry::MountConfig, &format!("waypoint = {waypoints}\n"))?;
        dir.write(Entry::Settings, &serde_json::to_string_pretty(self)?)
    }

    /// The address that the node advertises.
    pub fn node_address(&self) -> Option<String> {
        Some(SocketAddr::new(self.address?, NODE_PORT).to_string())
    }

    /// The waypoints on other hosts.
    pub fn other_waypoints(&self) -> Vec<String> {
        let own = self
            .address
            .map(|address| SocketAddr::new(address, WAYPOINT_PORT).to_string());
        let others = self.waypoints.iter().filter(|it| Some(*it) != own.as_ref());
        others.cloned().collect()
    }
}

/// Like Swarm, listen on all interfaces: the advertised address may be behind NAT, or not yet configured at boot.
pub fn listen_ip(advertised: IpAddr) -> IpAddr {
    match advertised {
        _ if advertised.is_loopback() => advertised,
        IpAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
        IpAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
    }
}
