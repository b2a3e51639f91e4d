//! Checks this machine. It needs no cluster, and leaves no file behind.

use std::fs::File;
use std::io;
use std::os::unix::fs::{FileExt as _, MetadataExt as _};
use std::path::Path;
use std::time::{Duration, Instant};

use nix::sys::{stat::makedev, statvfs::fstatvfs, utsname::uname};
use polyfs_cli_support::format::bytes;
use polyfs_cli_support::paths;
use procfs::KernelVersion;
use procfs::process::Process;

use crate::advice::Remedy;
use crate::machine::path_checks;
use crate::problems::Finding;
use crate::problems::code::{Check, Code};
use crate::problems::setup::{flaw, slow_sync};

const FUSE_DEVICE: u64 = makedev(10, 229);
const CAP_SYS_ADMIN: u64 = 1 << 21;
const SYNC_SAMPLES: u8 = 15;
const SYNC_BUDGET: Duration = Duration::from_secs(2);
const DISK_TIMEOUT: Duration = Duration::from_secs(20);
/// A new node takes half of this for its log and reserve.
const FREE_BYTES_MIN: u64 = 1 << 30;
const OTHER_DISK: Remedy = Remedy::MoveData("Keep the data on a local SSD with ext4 or XFS.");

pub(super) fn kernel() -> Finding {
    let release = uname().map(|it| it.release().to_string_lossy().into_owned());
    kernel_release(&release.unwrap_or_default())
}

fn kernel_release(release: &str) -> Finding {
    match release
        .parse()
        .map(|it: KernelVersion| (it.major, it.minor))
    {
        Err(_) => Check::Kernel.skipped(&format!("unrecognised release {release:?}")),
        Ok(version) if version < (5, 10) => Code::KernelTooOld.error(
            format!("Linux {release} is older than 5.10, the oldest supported kernel"),
            (
                "Install a newer kernel and reboot. On Debian:",
                "apt install linux-image-$(dpkg --print-architecture)",
            ),
        ),
        Ok(version) if version < (6, 1) => {
            Check::Kernel.ok(&format!("Linux {release}; O_TMPFILE needs 6.1"))
        }
        Ok(_) => Check::Kernel.ok(&format!("Linux {release}")),
    }
}

pub(super) fn container_boot_id() -> Finding {
    Code::ContainerBootId.warning(
        crate::machine::boot_id::PROBLEM.into(),
        Remedy::SetZone("Give each node the name of its physical machine as its zone."),
    )
}

pub(super) fn fuse() -> Finding {
    let fail = |cause: &str, fix: (&str, &str)| {
        Code::CannotMount.error(format!("this machine cannot mount: {cause}"), fix)
    };
    let load = (
        "Load the FUSE module, or start the container with --device /dev/fuse --cap-add SYS_ADMIN.",
        "modprobe fuse",
    );
    match File::options()
        .read(true)
        .write(true)
        .open("/dev/fuse")
        .and_then(|it| it.metadata())
    {
        Err(error) if error.raw_os_error() == Some(nix::libc::EACCES) => {
            return fail(
                "this user may not open /dev/fuse",
                ("Restore its usual mode, as root.", "chmod 666 /dev/fuse"),
            );
        }
        Err(error) => return fail(&format!("cannot open /dev/fuse: {error}"), load),
        Ok(device) if device.rdev() != FUSE_DEVICE => {
            return fail("/dev/fuse is not the FUSE device", load);
        }
        Ok(_) => {}
    }
    let Ok(process) = Process::myself().and_then(|it| it.status()) else {
        return fail(
            "/proc is unreadable",
            ("Mount it.", "mount -t proc proc /proc"),
        );
    };
    let path = std::env::var_os("PATH").unwrap_or_default();
    if process.capeff & CAP_SYS_ADMIN != 0 {
        Check::Fuse.ok("/dev/fuse is usable")
    } else if process
        .capbnd
        .is_some_and(|bound| bound & CAP_SYS_ADMIN == 0)
    {
        fail(
            "CAP_SYS_ADMIN is not available",
            (
                "Give the container or service that capability.",
                "docker run --device /dev/fuse --cap-add SYS_ADMIN ...",
            ),
        )
    } else if std::env::split_paths(&path).any(|dir| dir.join("fusermount3").is_file()) {
        Check::Fuse.ok(&through_helper(Path::new("/")))
    } else {
        fail(
            "fusermount3 is missing",
            ("Install it, or mount as root.", "apt install fuse3"),
        )
    }
}

/// Describes mounts without root, with the restrictions of the system at `root`. Ubuntu has both by default.
fn through_helper(root: &Path) -> String {
    let read = |path| std::fs::read_to_string(root.join(path)).unwrap_or_default();
    let mut text = "/dev/fuse is usable through fusermount3".to_owned();
    if read("sys/module/apparmor/parameters/enabled").trim() == "Y"
        && root.join("etc/apparmor.d/fusermount3").exists()
    {
        text += "; AppArmor permits only some mount points, such as those below your home directory, /mnt and /media";
    }
    if !matches!(read("proc/sys/kernel/yama/ptrace_scope").trim(), "" | "0") {
        text += "; Yama hides the callers from such a mount, so the kernel caches no listings, and a handled signal ends no stuck read";
    }
    text
}

/// Checks a data directory, or the place where it would be created.
pub(super) fn disk(data: &Path) -> Vec<Finding> {
    let ((sender, receiver), path) = (std::sync::mpsc::channel(), data.to_owned());
    // A stalled disk must not hold up the report.
    let check = move || drop(sender.send(probe(&path)));
    if polyfs_threads::spawn("polyfs-probe", check.clone()).is_err() {
        check();
    }
    let name = data.display();
    match receiver.recv_timeout(DISK_TIMEOUT) {
        Ok(Ok(found)) => found,
        Ok(Err(error)) => vec![Code::DataNotWritable.error(
            format!("cannot write in {name}: {error}"),
            (
                "Name a writable directory on a disk with free space, and run as the node's user.",
                "polyfs doctor --data DIR",
            ),
        )],
        Err(_) => vec![Code::SyncStalled.error(
            format!("the disk of {name} is stalled"),
            ("Look for I/O errors.", "dmesg --level=err,warn"),
        )],
    }
}

fn probe(data: &Path) -> io::Result<Vec<Finding>> {
    if let Err(error) = path_checks::check_data(data) {
        return Ok(vec![
            Code::DataInPolyfs.error(error.to_string(), OTHER_DISK),
        ]);
    }
    let (name, real) = (data.display().to_string(), paths::real(data));
    let dir = real.ancestors().find(|it| it.exists()).unwrap_or(&real);
    let file = tempfile::tempfile_in(dir)?;
    let flaws = polyfs_runtime_tokio::filesystem_flaws(&file);
    let mut found: Vec<_> = flaws.iter().map(|it| flaw(&name, it, OTHER_DISK)).collect();
    let space = fstatvfs(&file)?;
    let free = space
        .blocks_available()
        .saturating_mul(space.fragment_size());
    if space.blocks() > 0 && free < FREE_BYTES_MIN {
        found.push(Code::LowFreeSpace.warning(
            format!("{name} has only {} free", bytes(free)),
            Remedy::MoveData("Free at least 1 GiB, or use a larger disk."),
        ));
    }
    let time = median_sync(&file)?;
    found.extend(slow_sync(&name, time));
    Check::Filesystem.conclude(
        &mut found,
        &format!("{name} is suitable, with {} free", bytes(free)),
    );
    Check::SyncLatency.conclude(&mut found, &format!("{time:.1?} in {name}"));
    Ok(found)
}

/// Overwrites an allocated block, as the log does.
fn median_sync(file: &File) -> io::Result<Duration> {
    let mut times = Vec::new();
    for sample in 1..=SYNC_SAMPLES {
        let started = Instant::now();
        file.write_all_at(&[sample; 4096], 0)?;
        file.sync_data()?;
        times.push(started.elapsed());
        if sample >= 3 && times.iter().sum::<Duration>() > SYNC_BUDGET {
            break;
        }
    }
    times.sort_unstable();
    Ok(times[times.len() / 2])
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::problems::Severity;

    #[test]
    fn kernel_releases_are_compared_as_numbers() {
        for (release, expected) in [
            ("5.4.0-150-generic", Severity::Error),
            ("5.10.0-28-amd64", Severity::Ok),
            ("5.15.167.4-microsoft-standard-WSL2", Severity::Ok),
            ("10.0.1+rpt", Severity::Ok),
            ("", Severity::Skipped),
        ] {
            assert_eq!(kernel_release(release).severity, expected, "{release}");
        }
    }

    #[test]
    fn the_restrictions_of_mounts_without_root_are_named() {
        let root = tempfile::tempdir().unwrap();
        for (path, content, expected) in [
            ("proc/sys/kernel/yama/ptrace_scope", "0\n", [false, false]),
            (
                "sys/module/apparmor/parameters/enabled",
                "Y\n",
                [false, false],
            ),
            ("etc/apparmor.d/fusermount3", "", [true, false]),
            ("proc/sys/kernel/yama/ptrace_scope", "1\n", [true, true]),
        ] {
            let file = root.path().join(path);
            std::fs::create_dir_all(file.parent().unwrap()).unwrap();
            std::fs::write(file, content).unwrap();
            let text = through_helper(root.path());
            assert_eq!(["AppArmor", "Yama"].map(|it| text.contains(it)), expected);
        }
    }
}
