//! Uncovers the parts of the host's /sys that the plugin's start has hidden.
//!
//! Docker 24.0.7 and later mask /sys/devices/virtual/powercap with an empty tmpfs. Earlier releases of the agent gave the
//! plugin a shared bind of /sys/devices/virtual, through which the mask reaches the host at each start. Docker cannot
//! reconfigure a plugin that is in use, but an unmount propagates in the same way.

use std::path::Path;

use nix::mount::{MntFlags, umount2};
use procfs::process::{MountInfo, MountOptFields, Process};

const SHARED_BIND: &str = "/sys/devices/virtual";

pub(super) fn remove() {
    let table = Process::myself().and_then(|process| process.mountinfo());
    for path in leaked(&table.map_or_else(|_| Vec::new(), |table| table.0)) {
        match umount2(path, MntFlags::MNT_DETACH) {
            Ok(()) => tracing::info!(path = %path.display(), "removed Docker's mask from the host"),
            Err(error) => {
                tracing::warn!(path = %path.display(), %error, "cannot remove Docker's mask from the host")
            }
        }
    }
}

/// A path occurs once for each mask on it.
fn leaked(table: &[MountInfo]) -> Vec<&Path> {
    let is_bind = |mount: &MountInfo| {
        let mut fields = mount.opt_fields.iter();
        mount.mount_point == Path::new(SHARED_BIND)
            && fields.any(|field| matches!(field, MountOptFields::Shared(_)))
    };
    let has_bind = table.iter().any(is_bind);
    let masks = table.iter().filter(|mount| {
        has_bind
            && mount.mount_point.parent() == Some(Path::new(SHARED_BIND))
            && mount.fs_type == "tmpfs"
            && mount.super_options.contains_key("ro")
    });
    masks.map(|mount| mount.mount_point.as_path()).collect()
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
        let table = table.map(|line| MountInfo::from_line(line).unwrap());
        assert_eq!(
            leaked(&table),
            [Path::new("/sys/devices/virtual/powercap"); 2]
        );
        assert!(leaked(&table[1..]).is_empty());
    }
}
