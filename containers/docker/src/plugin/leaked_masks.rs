//! Uncovers the parts of the host's /sys that the plugin's start has hidden.
//!
//! Docker 24.0.7 and later mask /sys/devices/virtual/powercap with an empty tmpfs. Earlier releases of the agent gave the
//! plugin a shared bind of /sys/devices/virtual, through which the mask reaches the host at each start. Docker cannot
//! reconfigure a plugin that is in use, but an unmount propagates in the same way.

use std::path::Path;

use nix::mount::{MntFlags, umount2};
use polyfs_host::mount_table::{Mount, MountTable};

const SHARED_BIND: &str = "/sys/devices/virtual";

pub(super) fn remove() {
    let table = MountTable::read().unwrap_or_default();
    for path in leaked(table.entries()) {
        match umount2(path, MntFlags::MNT_DETACH) {
            Ok(()) => tracing::info!(path = %path.display(), "removed Docker's mask from the host"),
            Err(error) => {
                tracing::warn!(path = %path.display(), %error, "cannot remove Docker's mask from the host")
            }
        }
    }
}

/// A path occurs once for each mask on it.
fn leaked(table: &[Mount]) -> Vec<&Path> {
    let is_bind = |mount: &Mount| mount.point == Path::new(SHARED_BIND) && mount.shared.is_some();
    let has_bind = table.iter().any(is_bind);
    let masks = table.iter().filter(|mount| {
        has_bind
            && mount.point.parent() == Some(Path::new(SHARED_BIND))
            && mount.kind == "tmpfs"
            && mount.super_options.contains_key("ro")
    });
    masks.map(|mount| mount.point.as_path()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_masks_on_the_shared_bind_are_removed() {
        let table = [
            "5 4 0:9 /devices/virtual /sys/devices/virtual rw shared:2 - sysfs sysfs rw",
            "6 5 0:10 / /sys/devices/virtual/powercap ro shared:3 - tmpfs tmpfs ro",
            "7 6 0:11 / /sys/devices/virtual/powercap ro shared:4 - tmpfs tmpfs ro",
            "8 4 0:12 / /sys/firmware ro - tmpfs tmpfs ro",
        ];
        let table = MountTable::parse(table.join("\n")).into_entries();
        assert_eq!(
            leaked(&table),
            [Path::new("/sys/devices/virtual/powercap"); 2]
        );
        assert!(leaked(&table[1..]).is_empty());
    }
}
