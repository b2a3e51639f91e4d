//! What the snapshot workload needs from a simulator.

use std::time::Duration;

use futures::future::LocalBoxFuture;
use polyfs_change_feed::Event;
use polyfs_region::mem::MemKv;
use polyfs_schema::place::Ino;
use polyfs_schema::snapshot::VolumeEra;
use polyfs_schema::vfs::{Call, Outcome};

/// A mount of a volume or snapshot.
#[derive(Clone, Copy, Debug)]
pub struct Mount {
    /// The simulator's number for it.
    pub id: u32,
    /// Its root directory.
    pub root: Ino,
}

/// An admin command on a volume.
#[derive(Clone, Debug)]
pub enum Command {
    /// Creates the volume.
    Create,
    /// Takes a snapshot with this name.
    Snapshot(String),
    /// Removes a snapshot, and usually waits for the sweep.
    Remove(String),
    /// Clones a snapshot.
    Clone {
        /// The snapshot's name.
        snapshot: String,
        /// The new volume's name.
        new: String,
    },
    /// Deletes the volume with its snapshots, and waits until its live records are gone.
    Purge,
}

/// A simulated cluster. It injects its own faults meanwhile.
pub trait Cluster {
    /// Lets simulated time pass.
    fn sleep(&self, span: Duration) -> LocalBoxFuture<'_, ()>;
    /// Waits for the end of any faults that were aimed at earlier commands.
    fn settle(&self) -> LocalBoxFuture<'_, ()> {
        Box::pin(async {})
    }
    /// Repeats a command until it has succeeded.
    fn administer<'a>(&'a self, volume: &'a str, command: Command) -> LocalBoxFuture<'a, ()>;
    /// Mounts a volume or one of its snapshots on a new machine.
    fn mount<'a>(&'a self, volume: &'a str, snapshot: Option<&'a str>)
    -> LocalBoxFuture<'a, Mount>;
    /// Makes a call. It fails with EIO if the mount has crashed.
    fn call(&self, mount: Mount, call: Call) -> LocalBoxFuture<'_, Outcome>;
    /// Unmounts gracefully.
    fn unmount(&self, mount: Mount) -> LocalBoxFuture<'_, ()>;
    /// Cuts the power of a mount's machine.
    fn crash(&self, mount: Mount);
    /// The events in a volume's change feed since the last call. The first call starts the feed. `None` in a run without feeds.
    fn changes<'a>(&'a self, _volume: &'a str) -> LocalBoxFuture<'a, Option<Vec<Event>>> {
        Box::pin(async { None })
    }
    /// The IDs of all snapshots, and a copy of each region. `None` if some are unavailable.
    fn inspect(&self) -> Option<(Vec<VolumeEra>, Vec<MemKv>)>;
}
