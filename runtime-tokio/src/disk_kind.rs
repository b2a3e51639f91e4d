//! Tells SSDs from hard disks by sysfs.
//!
//! The kernel calls a device rotational unless its driver says otherwise. Virtual disks, RAID controllers and USB bridges
//! often say nothing, so that flag alone does not show a hard disk.

use std::fs::{self, File};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use nix::sys::stat::{major, minor};

use crate::filesystem::mount_of;

/// Parts of the model names of devices that hide their medium, in lower case.
const VIRTUAL_MODELS: [&str; 8] = [
    "qemu",
    "vbox",
    "virtual",
    "vmware",
    "bhyve",
    "elastic block",
    "nvme_card-pd",
    "msft nvme",
];

/// `ssd` or `hdd`, if all devices below the filesystem of `dir` are known to be of that kind.
#[must_use]
pub fn disk_kind(dir: &Path) -> Option<&'static str> {
    let (sys, file) = (Path::new("/sys"), File::open(dir).ok()?);
    if let Some(mount) = mount_of(&file).filter(|it| it.kind == "btrfs") {
        let source = PathBuf::from(mount.source);
        // A container lacks the host's links in /dev.
        let source = source.canonicalize().unwrap_or(source);
        return of_btrfs(sys, source.file_name()?.to_str()?);
    }
    let number = file.metadata().ok()?.dev();
    of_device(&sys.join(format!("dev/block/{}:{}", major(number), minor(number))))
}

/// Btrfs has device numbers of its own, and its mount names only one `member`.
fn of_btrfs(sys: &Path, member: &str) -> Option<&'static str> {
    let is_member = |it: &PathBuf| it.ends_with(member) || attribute(it, "dm/name") == member;
    let mut filesystems = entries(&sys.join("fs/btrfs"))
        .into_iter()
        .map(|it| entries(&it.join("devices")));
    of_all(&filesystems.find(|devices| devices.iter().any(is_member))?)
}

fn of_all(devices: &[PathBuf]) -> Option<&'static str> {
    let (first, others) = devices.split_first()?;
    of_device(first).filter(|kind| others.iter().all(|it| of_device(it) == Some(*kind)))
}

fn of_device(link: &Path) -> Option<&'static str> {
    let mut device = link.canonicalize().ok()?;
    if device.join("partition").exists() {
        device.pop();
    }
    let lower = entries(&device.join("slaves"));
    if !lower.is_empty() {
        return of_all(&lower);
    }
    // Loop, RAM, network and Xen devices and SD cards claim not to rotate, whatever their speed.
    let (name, model) = (
        device.file_name()?.to_str()?,
        attribute(&device, "device/model").to_lowercase(),
    );
    if !["nvme", "sd", "vd"].iter().any(|it| name.starts_with(it))
        || VIRTUAL_MODELS.iter().any(|it| model.contains(it))
    {
        return None;
    }
    match attribute(&device, "queue/rotational").as_str() {
        "0" => Some("ssd"),
        "1" if attribute(&device, "device/vendor") == "ATA" || has_rotation_rate(&device) => {
            Some("hdd")
        }
        _ => None,
    }
}

/// In SCSI's Block Device Characteristics page, 0 means unknown and 1 solid state.
fn has_rotation_rate(device: &Path) -> bool {
    let page = fs::read(device.join("device/vpd_pgb1")).unwrap_or_default();
    matches!(page[..], [_, _, _, _, high, low, ..] if u16::from_be_bytes([high, low]) > 1)
}

fn attribute(device: &Path, name: &str) -> String {
    fs::read_to_string(device.join(name))
        .unwrap_or_default()
        .trim()
        .into()
}

fn entries(dir: &Path) -> Vec<PathBuf> {
    fs::read_dir(dir)
        .into_iter()
        .flatten()
        .flatten()
        .map(|it| it.path())
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    const FILES: &str =
        "nvme0n1/queue/rotational=0 nvme0n1/nvme0n1p2/partition=2 loop0/queue/rotational=0
        sda/queue/rotational=1 sda/device/vendor=ATA sda/sda1/partition=1
        sdb/queue/rotational=1 sdb/device/vpd_pgb1=....\x15\x18
        sdc/queue/rotational=1 sdc/device/vpd_pgb1=....\0\0
        sdd/queue/rotational=1 sdd/device/vendor=ATA sdd/device/model=QEMU_HARDDISK
        vda/queue/rotational=1 dm-0/dm/name=crypt";
    const LINKS: &str = "md0/slaves/sda1=sda/sda1 md0/slaves/sdb=sdb dm-0/slaves/md0=md0
        dm-1/slaves/sdb=sdb dm-1/slaves/nvme0n1=nvme0n1
        fs/btrfs/a/devices/dm-0=dm-0 fs/btrfs/b/devices/nvme0n1p2=nvme0n1/nvme0n1p2
        fs/btrfs/c/devices/sdb=sdb fs/btrfs/c/devices/vda=vda";

    #[test]
    fn a_kind_is_named_only_if_every_device_shows_it() {
        let scratch = tempfile::tempdir().unwrap();
        let sys = scratch.path();
        let prepare = |pair: &'static str| {
            let (name, value) = pair.split_once('=').unwrap();
            fs::create_dir_all(sys.join(name).parent().unwrap()).unwrap();
            (sys.join(name), value)
        };
        for (path, text) in FILES.split_whitespace().map(prepare) {
            fs::write(path, format!("{text}\n")).unwrap();
        }
        for (path, target) in LINKS.split_whitespace().map(prepare) {
            std::os::unix::fs::symlink(sys.join(target), path).unwrap();
        }
        let kind = |name: &str| of_device(&sys.join(name));
        assert_eq!(kind("nvme0n1/nvme0n1p2"), Some("ssd"));
        assert_eq!(["sda/sda1", "sdb", "dm-0"].map(kind), [Some("hdd"); 3]);
        assert_eq!(
            ["sdc", "sdd", "vda", "loop0", "dm-1", "absent"].map(kind),
            [None; 6]
        );
        let kinds = ["crypt", "nvme0n1p2", "sdb"].map(|it| of_btrfs(sys, it));
        assert_eq!(kinds, [Some("hdd"), Some("ssd"), None]);
    }
}
