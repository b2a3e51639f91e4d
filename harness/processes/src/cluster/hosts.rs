//! Where the processes of a cluster run.

use std::io::ErrorKind;
use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::atomic::{AtomicU16, Ordering};

use anyhow::Result;

/// Above the ports of common services, and below the ephemeral range (32768 and up, see ip(7)).
const FIRST_PORT: u16 = 20_000;

/// The job of a host.
#[derive(Clone, Copy, Debug)]
pub enum Host {
    /// Runs the waypoint and admin commands.
    Waypoint,
    /// Runs the node with this index.
    Node(usize),
    /// Runs mounts.
    Client(usize),
}

/// A set of hosts that share this process's files.
pub trait Hosts: Send + Sync {
    /// A command that runs on `host`.
    fn command(&self, host: Host, program: &Path) -> Command;

    /// An address at which a server on `host` can listen. Each call may return a new one.
    fn listen_address(&self, host: Host) -> Result<String>;

    /// A node's data directory, relative to the cluster's home.
    fn data_directory(&self, node: usize) -> PathBuf;

    /// A node's name in messages and in the names of its logs.
    fn node_name(&self, node: usize) -> String;
}

/// Runs everything on this machine's loopback interface, with data in `n1`, `n2` and so on.
pub struct Loopback;

impl Hosts for Loopback {
    fn command(&self, _: Host, program: &Path) -> Command {
        crate::command(program)
    }

    fn listen_address(&self, _: Host) -> Result<String> {
        free_address()
    }

    fn data_directory(&self, node: usize) -> PathBuf {
        format!("n{}", node + 1).into()
    }

    fn node_name(&self, node: usize) -> String {
        format!("node-{}", node + 1)
    }
}

/// An unused loopback address. No two calls in one process return the same.
pub fn free_address() -> Result<String> {
    static NEXT: AtomicU16 = AtomicU16::new(FIRST_PORT);
    loop {
        let port = NEXT.fetch_add(1, Ordering::Relaxed);
        match TcpListener::bind(("127.0.0.1", port)) {
            Ok(probe) => return Ok(probe.local_addr()?.to_string()),
            Err(error) if error.kind() == ErrorKind::AddrInUse => {}
            Err(error) => return Err(error.into()),
        }
    }
}
