//! Slow disks for real nodes: a preloaded library, `slow_disk.c`, delays their system calls as a control file says.
//! It also gives each node a boot ID, so that they count as separate machines.

use std::fs::File;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Result, ensure};
use polyfs_processes as processes;

const SOURCE: &str = include_str!("../slow_disk.c");
const LIBRARY: &str = "slow_disk.so";
const BUILD_LIMIT: Duration = Duration::from_secs(60);
/// The control file holds [`Latencies`], and then a flag that the library sets at its first sync.
const FLAG_OFFSET: usize = 12;

/// The latencies of a node's disk operations.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Latencies {
    /// Of every sync.
    pub(crate) sync_ms: u32,
    /// Of reads of file data.
    pub(crate) data_read_ms: u32,
    /// Of writes and syncs of file data.
    pub(crate) data_write_ms: u32,
}

/// The library, and a control file and a boot ID for each node.
#[derive(Clone)]
pub(crate) struct SlowDisks {
    home: PathBuf,
}

impl SlowDisks {
    /// Builds the library in `home`. No disk is slow yet.
    pub(crate) fn new(home: &Path, nodes: usize) -> Result<Self> {
        let source = home.join("slow_disk.c");
        std::fs::write(&source, SOURCE)?;
        let mut build = processes::command("cc");
        build.args(["-O", "-shared", "-fPIC", "-o"]);
        build.arg(home.join(LIBRARY)).arg(source);
        processes::check("the C compiler", &mut build, BUILD_LIMIT)?;
        let disks = Self { home: home.into() };
        for node in 0..nodes {
            std::fs::write(disks.control(node), [0; FLAG_OFFSET + 4])?;
            let boot_id = std::fs::read("/proc/sys/kernel/random/uuid")?;
            std::fs::write(disks.boot_id(node), boot_id)?;
        }
        Ok(disks)
    }

    fn control(&self, node: usize) -> PathBuf {
        self.home.join(format!("latencies-{node}"))
    }

    fn boot_id(&self, node: usize) -> PathBuf {
        self.home.join(format!("boot-id-{node}"))
    }

    /// Makes the command of a node load the library.
    pub(crate) fn preload(&self, node: usize, command: &mut Command) {
        command.env("LD_PRELOAD", self.home.join(LIBRARY));
        command.env("POLYFS_SLOW_DISK", self.control(node));
        command.env("POLYFS_BOOT_ID", self.boot_id(node));
    }

    /// Sets the latencies of a node that has started, also for its operations in progress.
    #[expect(clippy::host_endian_bytes, reason = "the node runs on this host")]
    pub(crate) fn set(&self, node: usize, latencies: Latencies) -> Result<()> {
        let file = File::options()
            .read(true)
            .write(true)
            .open(self.control(node))?;
        let mut flag = [0; 4];
        file.read_exact_at(&mut flag, FLAG_OFFSET as u64)?;
        ensure!(
            flag != [0; 4],
            "node {node} bypasses the preloaded library; test a binary that is linked dynamically with glibc"
        );
        let fields = [
            latencies.sync_ms,
            latencies.data_read_ms,
            latencies.data_write_ms,
        ];
        Ok(file.write_all_at(fields.map(u32::to_ne_bytes).as_flattened(), 0)?)
    }
}
