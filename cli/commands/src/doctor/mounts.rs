//! Checks this machine's permanent mounts: their lines in fstab, and the directories below them.

use std::collections::BTreeSet;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::time::Duration;

use polyfs_schema::escape::quoted;
use polyfs_supervisor::host_disks::resolve;

use crate::advice::Remedy;
use crate::machine::fstab::{self, Entry};
use crate::mount::guard::BareDirectory;
use crate::mount::mount_helper::FOREVER;
use crate::mount::systemd_helper::generator::{self, TIMEOUT_OPTION};
use crate::mount::systemd_helper::unit_name;
use crate::problems::Finding;
use crate::problems::code::{Check, Code};

const AFTER_NETWORK: &str = "x-systemd.after=network-online.target";
const AFTER_NODE: &str = "x-systemd.after=polyfs-node.service";
const TIMEOUT: Duration = Duration::from_secs(10);

pub(super) fn check() -> Vec<Finding> {
    let (sender, receiver) = std::sync::mpsc::channel();
    // A mount point may be inside another mount that hangs.
    let send = move || drop(sender.send(examine()));
    if polyfs_threads::spawn("polyfs-mounts", send).is_err() {
        return examine();
    }
    let stalled = |_| vec![Check::Mounts.skipped("a mount point does not respond")];
    receiver.recv_timeout(TIMEOUT).unwrap_or_else(stalled)
}

fn examine() -> Vec<Finding> {
    let all = fstab::entries(&fstab::read(fstab::PATH));
    let own = || all.iter().filter(|it| it.is_polyfs());
    let mut found = Vec::from_iter(own().filter_map(|it| unsafe_line(it, &all)));
    let points = BTreeSet::from_iter(own().map(Entry::real_point).chain(unit_points()));
    found.extend(points.iter().filter_map(|it| stranded_files(it)));
    if !points.is_empty() {
        Check::Mounts.conclude(&mut found, "the permanent mounts are set up correctly");
    }
    found
}

/// The mount points of the enabled and the running instances of polyfs-mount@.service.
fn unit_points() -> impl Iterator<Item = PathBuf> {
    let directories = [
        "/etc/systemd/system/multi-user.target.wants",
        "/run/systemd/units",
    ];
    let links = directories.into_iter().flat_map(std::fs::read_dir);
    links.flatten().filter_map(|link| {
        let name = link.ok()?.file_name().into_string().ok()?;
        let instance = name
            .split_once("polyfs-mount@")?
            .1
            .strip_suffix(".service")?;
        Some(resolve(Path::new("/"), &unit_name::unescape(instance)?))
    })
}

fn unsafe_line(entry: &Entry, all: &[Entry]) -> Option<Finding> {
    let risks = risks(entry, all, generator::is_applied(entry, all));
    let (path, line) = (fstab::PATH, entry.line);
    let message = format!(
        "line {line} of {path}, for {}, is unsafe: {}",
        entry.target,
        risks.join("; ")
    );
    let remedy = Remedy::Fixed(
        format!("Replace it with: {}", corrected(entry, all)),
        format!("sudoedit {path} && sudo systemctl daemon-reload"),
    );
    (!risks.is_empty()).then(|| Code::UnsafeFstab.warning(message, remedy))
}

fn risks(entry: &Entry, all: &[Entry], has_drop_in: bool) -> Vec<&'static str> {
    let waits_forever = has_drop_in && generator::waits_forever(entry, all)
        || entry.value("wait") == Some("forever")
            && entry
                .value(TIMEOUT_OPTION)
                .is_some_and(generator::is_unlimited);
    let is_ordered = has_drop_in || entry.has(AFTER_NETWORK) && entry.has(AFTER_NODE);
    let risks = [
        (
            !entry.has("_netdev"),
            "without _netdev it counts as a local disk",
        ),
        (
            entry.delays_boot(),
            "the boot and logins wait while the cluster is down",
        ),
        (
            entry.mounts_at_boot() && !waits_forever && !generator::needs_limit(entry, all),
            "if the cluster is late, the mount fails, and so do the services that require it",
        ),
        (
            !is_ordered,
            "at shutdown, the network or the local node may stop before the writes are saved",
        ),
    ];
    let present = risks.into_iter().filter(|(is_present, _)| *is_present);
    present.map(|(_, text)| text).collect()
}

fn corrected(entry: &Entry, all: &[Entry]) -> String {
    let mut options = Vec::from_iter(entry.options.iter().map(String::as_str));
    let mut needed = vec!["_netdev", "nofail"];
    options.retain(|it| !fstab::precedes_target(it));
    if entry.mounts_at_boot() && !generator::needs_limit(entry, all) {
        let is_limit = |it: &str| it.starts_with("wait=") || it.starts_with(TIMEOUT_OPTION);
        options.retain(|it| !is_limit(it));
        needed.extend([FOREVER, "x-systemd.mount-timeout=infinity"]);
    }
    needed.extend([AFTER_NETWORK, AFTER_NODE]);
    options.retain(|it| !needed.contains(it));
    options.extend(needed);
    format!(
        "{} {} polyfs {} 0 0",
        entry.source,
        entry.target,
        options.join(",")
    )
}

fn stranded_files(point: &Path) -> Option<Finding> {
    let (parent, name) = (point.parent()?, point.to_string_lossy());
    let examined = BareDirectory::open(point).and_then(|it| Ok((it.is_empty()?, it.is_hidden())));
    let list = match examined {
        Ok((true, _)) => return None,
        Ok((false, false)) => format!("sudo ls -lAR {}", quoted(&name)),
        Ok((false, true)) => format!(
            r#"sudo unshare --mount sh -c 'mount --bind "$0" /mnt && ls -lAR "/mnt/$1"' {} {}"#,
            quoted(parent.to_string_lossy()),
            quoted(point.file_name()?.to_string_lossy())
        ),
        Err(error) if error.kind() == ErrorKind::NotFound => return None,
        Err(error) => {
            let text =
                format!("cannot look below the mount point {name}, which needs root: {error}");
            return Some(Check::Mounts.skipped(&text));
        }
    };
    let advice = "While nothing is mounted there, move them aside, after chattr -i on the directory. Then mount, and copy in those that you need. To list them:";
    Some(Code::StrandedFiles.warning(
        format!("the mount point {name} has stranded files: they are only on this machine's disk, and prevent the next mount"),
        Remedy::Fixed(advice.into(), list),
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_mount_that_logins_wait_for_keeps_its_limit() {
        let all = fstab::entries("w /home polyfs wait=5");
        let expected =
            format!("w /home polyfs wait=5,_netdev,nofail,{AFTER_NETWORK},{AFTER_NODE} 0 0");
        assert_eq!(corrected(&all[0], &all), expected);
    }

    #[test]
    fn a_corrected_line_is_safe_and_keeps_its_other_options() {
        for (options, expected) in [
            ("_netdev,nofail", [2, 0]),
            ("defaults", [4, 3]),
            ("_netdev,nofail,wait=5,x-systemd.mount-timeout=9", [2, 1]),
            ("_netdev,nofail,x-systemd.before=remote-fs.target", [3, 2]),
            ("_netdev,x-systemd.automount", [1, 0]),
        ] {
            let start = r"a,b /my\040web polyfs volume=web,";
            let all = fstab::entries(&format!("{start}{options}"));
            let counts = [false, true].map(|has_drop_in| risks(&all[0], &all, has_drop_in).len());
            assert_eq!(counts, expected, "{options}");
            let line = corrected(&all[0], &all);
            let all = fstab::entries(&line);
            assert!(
                line.starts_with(start) && risks(&all[0], &all, false).is_empty(),
                "{line}"
            );
        }
    }
}
