//! A systemd.generator(7), which adds a drop-in to the mount unit of each PolyFS line in fstab.

use std::path::{Path, PathBuf};

use anyhow::Context as _;

use super::unit_name;
use crate::fstab::{self, Entry};
use crate::mount_helper::WAIT_FOREVER_VARIABLE;

pub(crate) const TIMEOUT_OPTION: &str = "x-systemd.mount-timeout";

pub(super) fn run(directory: &Path) -> anyhow::Result<()> {
    let path = std::env::var_os("SYSTEMD_FSTAB").unwrap_or_else(|| fstab::PATH.into());
    let (all, mut result) = (fstab::entries(&fstab::read(path)), Ok(()));
    for entry in all.iter().filter(|it| it.is_polyfs()) {
        let file = drop_in_path(directory, entry);
        let written = std::fs::create_dir_all(file.with_file_name(""))
            .and_then(|()| std::fs::write(&file, drop_in(entry, &all)));
        result = result.and(written.with_context(|| format!("cannot write {}", file.display())));
    }
    result
}

/// Whether the running systemd has the drop-in of this line.
pub(crate) fn is_applied(entry: &Entry, all: &[Entry]) -> bool {
    fstab::read(drop_in_path(Path::new("/run/systemd/generator"), entry)) == drop_in(entry, all)
}

/// An administrator's drop-ins sort later, and so take precedence.
fn drop_in_path(directory: &Path, entry: &Entry) -> PathBuf {
    let name = unit_name::escape(&entry.real_point());
    directory.join(format!("{name}.mount.d/00-polyfs.conf"))
}

fn is_awaited(entry: &Entry, all: &[Entry]) -> bool {
    entry.delays_boot() || needs_limit(entry, all)
}

/// Whether the boot waits for this mount even with `nofail`, or a unit does that may be the one to start the nodes.
pub(crate) fn needs_limit(entry: &Entry, all: &[Entry]) -> bool {
    let is_inside = |path: &str| Path::new(path).starts_with(&entry.target);
    let precedes_unit =
        |it: &String| it.starts_with("x-systemd.before=") && !fstab::precedes_target(it);
    let mut awaited = all
        .iter()
        .filter(|it| it.line != entry.line && it.delays_boot());
    ["/home", "/tmp", "/var/tmp"].into_iter().any(is_inside)
        || entry.options.iter().any(precedes_unit)
        || awaited.any(|it| is_inside(&it.target) || is_inside(&it.source))
}

/// Creating a mount point inside a filesystem that is mounted later would fill that one's bare mount point.
fn can_guard_early(entry: &Entry, all: &[Entry]) -> bool {
    let is_late = |it: &Entry| it.is_polyfs() || it.has("_netdev") || !it.delays_boot();
    let (point, mut others) = (
        entry.real_point(),
        all.iter().filter(|it| it.line != entry.line),
    );
    entry.mounts_at_boot()
        && !entry.options.iter().any(|it| fstab::permits_users(it))
        && !others.any(|it| is_late(it) && point.starts_with(it.real_point()))
}

/// Whether the drop-in makes the mount wait for the cluster without a limit. A line's own limits stay.
pub(crate) fn waits_forever(entry: &Entry, all: &[Entry]) -> bool {
    entry.mounts_at_boot()
        && !is_awaited(entry, all)
        && entry.value("wait").is_none_or(|it| it == "forever")
        && entry.value(TIMEOUT_OPTION).is_none_or(is_unlimited)
}

pub(crate) fn is_unlimited(timeout: &str) -> bool {
    matches!(timeout, "0" | "infinity")
}

fn drop_in(entry: &Entry, all: &[Entry]) -> String {
    let name = unit_name::escape(&entry.real_point());
    let wants = |unit| format!("Wants=polyfs-{unit}@{name}.service\n");
    let mut text = format!(
        "# Written by polyfs-fstab-generator.\n[Unit]\n{}",
        wants("save")
    );
    if can_guard_early(entry, all) {
        text += &wants("guard");
    }
    // Other mounts may precede local-fs.target, and would form an ordering cycle.
    if entry.has("nofail") && !is_awaited(entry, all) {
        text += "Wants=network-online.target\n";
        text += "After=network-online.target polyfs-node.service polyfs-waypoint.service\n";
    }
    if waits_forever(entry, all) {
        text += &format!("[Mount]\nTimeoutSec=infinity\nEnvironment={WAIT_FOREVER_VARIABLE}=1\n");
    } else if entry.mounts_at_boot() {
        text += &wants("retry");
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_mount_waits_without_a_limit_only_if_the_boot_does_not_wait_for_it() {
        for (rest, expected) in [
            ("_netdev,nofail", "save guard After infinity"),
            ("nofail,user,wait=forever", "save After infinity"),
            ("nofail,wait=5", "save guard After retry"),
            ("nofail,x-systemd.mount-timeout=9", "save guard After retry"),
            ("_netdev", "save guard retry"),
            (
                "nofail,x-systemd.before=remote-fs.target",
                "save guard retry",
            ),
            ("nofail\n/srv/web/a /b none bind", "save guard retry"),
            ("nofail\n/dev/a /srv/web2 xfs", "save guard After infinity"),
            ("nofail,x-systemd.automount", "save After"),
            ("nofail,x-systemd.before=k3s.service", "save guard retry"),
            ("nofail\nw /srv polyfs nofail", "save After infinity"),
            ("noauto", "save"),
        ] {
            let all = fstab::entries(&format!("w /srv/web/ polyfs {rest}"));
            let text = drop_in(&all[0], &all);
            let mut words = vec!["save", "guard", "After", "infinity", "retry"];
            words.retain(|it| text.contains(it));
            assert_eq!(words.join(" "), expected, "{rest}");
            assert!(text.contains("@srv-web.service"), "{text}");
        }
    }
}
