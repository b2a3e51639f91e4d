//! A systemd.generator(7), which adds a drop-in to the mount unit of each PolyFS line in fstab.

use std::path::Path;

use anyhow::Context as _;

use super::unit_name;
use crate::machine::fstab::{self, Entry};
use crate::mount::mount_helper::WAIT_FOREVER_VARIABLE;

pub(crate) const TIMEOUT_OPTION: &str = "x-systemd.mount-timeout";
const HEADER: &str = "# Written by polyfs-fstab-generator.\n[Unit]\n";

pub(super) fn run(directory: &Path) -> anyhow::Result<()> {
    let path = std::env::var_os("SYSTEMD_FSTAB").unwrap_or_else(|| fstab::PATH.into());
    let (all, mut result) = (fstab::entries(&fstab::read(path)), Ok(()));
    let entries = all.iter().filter(|it| it.is_polyfs());
    for (path, text) in entries.flat_map(|it| files(it, &all)) {
        let file = directory.join(path);
        let written = std::fs::create_dir_all(file.with_file_name(""))
            .and_then(|()| std::fs::write(&file, text));
        result = result.and(written.with_context(|| format!("cannot write {}", file.display())));
    }
    result
}

/// Whether the running systemd has the drop-ins of this line.
pub(crate) fn is_applied(entry: &Entry, all: &[Entry]) -> bool {
    let mut files = files(entry, all).into_iter();
    files.all(|(path, text)| fstab::read(Path::new("/run/systemd/generator").join(path)) == text)
}

/// The paths and texts of a line's drop-ins. An administrator's sort later, and so take precedence.
fn files(entry: &Entry, all: &[Entry]) -> Vec<(String, String)> {
    if has_long_name(entry) {
        return long_name_files(entry, all);
    }
    let unit = unit_name::of_mount(&entry.real_point());
    vec![(format!("{unit}.d/00-polyfs.conf"), drop_in(entry, all))]
}

/// Whether the mount point does not fit into the names of the helpers' units.
fn has_long_name(entry: &Entry) -> bool {
    let name = unit_name::escape(&entry.real_point());
    format!("polyfs-guard@{name}.service").len() > unit_name::BYTES_MAX
}

/// The directory for the drop-ins of such a mount unit may exceed NAME_MAX too. So the boot starts the helpers, whose
/// own drop-ins name the mount.
fn long_name_files(entry: &Entry, all: &[Entry]) -> Vec<(String, String)> {
    let mount = unit_name::of_mount(&entry.real_point());
    let (id, point) = (unit_name::hash(&mount), argument(&entry.real_point()));
    let mut helpers = vec![(
        "save",
        format!(
            "After={mount}\n[Service]\nExecStop=\nExecStop=polyfs systemd-helper save {point}\n"
        ),
    )];
    if can_guard_early(entry, all) {
        let commands =
            format!("ExecStart=-mkdir -p {point}\nExecStart=-polyfs systemd-helper guard {point}");
        helpers.push(("guard", format!("[Service]\nExecStart=\n{commands}\n")));
    }
    if entry.mounts_at_boot() {
        let commands = format!(
            "ExecCondition=systemctl --quiet is-failed {point}\nExecStart=systemctl start {point}"
        );
        let order = format!("After={mount}\nPartOf={mount}");
        helpers.push((
            "retry",
            format!("{order}\n[Service]\nExecCondition=\nExecStart=\n{commands}\n"),
        ));
    }
    let (mut files, mut wants) = (Vec::new(), HEADER.to_owned());
    for (helper, text) in helpers {
        let unit = format!("polyfs-{helper}@{id}.service");
        wants += &format!("Wants={unit}\n");
        files.push((
            format!("{unit}.d/00-polyfs.conf"),
            format!("{HEADER}{text}"),
        ));
    }
    // This target does not wait for the units that it wants.
    files.push((format!("sysinit.target.d/00-polyfs-{id}.conf"), wants));
    files
}

/// `path` as one argument of a command in a unit, where `%` and `$` are expanded after the escapes.
fn argument(path: &Path) -> String {
    let escape = |&byte: &u8| match byte {
        b'%' => "%%".into(),
        b'$' => "$$".into(),
        _ if byte == b'/' || byte.is_ascii_alphanumeric() => char::from(byte).into(),
        _ => format!("\\x{byte:02x}"),
    };
    path.as_os_str()
        .as_encoded_bytes()
        .iter()
        .map(escape)
        .collect()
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
        && !has_long_name(entry)
        && entry.value("wait").is_none_or(|it| it == "forever")
        && entry.value(TIMEOUT_OPTION).is_none_or(is_unlimited)
}

pub(crate) fn is_unlimited(timeout: &str) -> bool {
    matches!(timeout, "0" | "infinity")
}

fn drop_in(entry: &Entry, all: &[Entry]) -> String {
    let name = unit_name::escape(&entry.real_point());
    let wants = |unit| format!("Wants=polyfs-{unit}@{name}.service\n");
    let mut text = format!("{HEADER}{}", wants("save"));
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

    #[test]
    fn a_mount_point_of_any_length_is_saved_guarded_and_waited_for() {
        for count in 200..255 {
            let all = fstab::entries(&format!("w /a%/{} polyfs nofail", "b".repeat(count)));
            let (paths, texts): (Vec<_>, Vec<_>) = files(&all[0], &all).into_iter().unzip();
            let text = texts.concat();
            let units = text.lines().filter_map(|it| it.strip_prefix("Wants="));
            let mut names = paths.iter().flat_map(|it| it.split('/')).chain(units);
            assert!(names.all(|it| it.len() <= 255), "{count}");
            assert!(text.contains("polyfs-save@") && text.contains("polyfs-guard@"));
            assert_ne!(
                text.contains("infinity"),
                text.contains("systemctl start /a%%/bb")
            );
        }
    }
}
