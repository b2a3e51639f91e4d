//! Detects a boot ID that is not the kernel's. LXC and systemd-nspawn mount one of their own in each container.

use std::path::Path;

pub(crate) const PROBLEM: &str = "this container has its own boot ID, as in LXC, so nodes in several containers of one machine count as separate machines, and may hold all replicas";

pub(crate) fn is_overridden() -> bool {
    polyfs_host::mount_table::mount_at(Path::new("/proc/sys/kernel/random/boot_id")).is_some()
}

/// Warns a node that has no zone to name its machine instead.
pub(crate) fn warn_without(zone: &str) {
    if zone.is_empty() && is_overridden() {
        tracing::warn!("{PROBLEM}; give each node the name of its physical machine as its zone");
    }
}
