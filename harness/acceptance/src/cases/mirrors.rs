//! Acceptance tests for mirrors. Each runs one case of `scripts/mirrors.py` or `scripts/mirror_servers.py` in its own namespaces.

use std::time::Duration;

use anyhow::Result;
use polyfs_processes as process;
use polyfs_tooling::install;

use super::{Context, Measurement, Requires, TestCase};

const LIMIT: Duration = Duration::from_secs(1800);

pub(super) const DIRECTORY: TestCase = TestCase {
    id: "mirror-directory",
    title: "a directory mirror survives kill -9 and an unmounted target, merges offline work, and restores its volume",
    requires: Requires::Mount,
    packages: &["iproute2", "openssh-client", "python3"],
    limit: Duration::from_secs(500),
    run: |context| case(context, &["directory"]),
};

pub(super) const SFTP: TestCase = TestCase {
    id: "mirror-sftp",
    title: "one-way and two-way mirrors on OpenSSH survive kill -9 and outages, and restore their volume",
    run: |context| case(context, &["sftp"]),
    ..DIRECTORY
};

pub(super) const S3: TestCase = TestCase {
    id: "mirror-s3",
    title: "one-way and two-way mirrors on SeaweedFS survive kill -9 and outages, and restore their volume",
    run: |context| case(context, &["s3"]),
    ..DIRECTORY
};

pub(super) const FTP: TestCase = TestCase {
    id: "mirror-ftp",
    title: "a mirror on vsftpd survives kill -9 and outages, and restores its volume",
    run: |context| case(context, &["ftp"]),
    ..DIRECTORY
};

pub(super) const PURE_FTPD: TestCase = TestCase {
    id: "mirror-pure-ftpd",
    title: "a mirror on Pure-FTPd restores its volume, and a truncated listing fails the restore",
    run: |context| script(context, "mirror_servers.py", &["pure-ftpd"]),
    ..DIRECTORY
};

pub(super) const RCLONE: TestCase = TestCase {
    id: "mirror-rclone",
    title: "one-way and two-way mirrors work on rclone's SFTP server, which cannot resume a file",
    run: |context| script(context, "mirror_servers.py", &["rclone"]),
    ..DIRECTORY
};

pub(super) const CEPH: TestCase = TestCase {
    id: "mirror-ceph",
    title: "one-way and two-way mirrors work on Ceph RGW with Object Lock, virtual hosts and foreign keys",
    run: |context| script(context, "mirror_servers.py", &["ceph"]),
    ..DIRECTORY
};

pub(super) const LOCK: TestCase = TestCase {
    id: "mirror-lock",
    title: "a mirror has one runner, which pauses in an outage and stops when replaced; status shows its lag",
    run: |context| case(context, &["lock"]),
    ..DIRECTORY
};

pub(super) const GUARDS: TestCase = TestCase {
    id: "mirror-guards",
    title: "busy files arrive untorn, mass deletions are withheld, and wrong usage changes nothing",
    run: |context| case(context, &["guards"]),
    ..DIRECTORY
};

pub(super) const FILESYSTEMS: TestCase = TestCase {
    id: "mirror-filesystems",
    title: "backups, mount points and changes of case delete nothing; ACLs, links and holes stay; the trash gives way",
    packages: &[
        "acl",
        "exfat-fuse",
        "exfatprogs",
        "iproute2",
        "openssh-client",
        "python3",
    ],
    run: |context| script(context, "mirror_filesystems.py", &["filesystems"]),
    ..DIRECTORY
};

pub(super) const LARGE: TestCase = TestCase {
    id: "mirror-large",
    title: "5,000 files compare equal on every kind of target after kill -9 in mid-transfer",
    limit: LIMIT,
    run: |context| case(context, &["large", "5000"]),
    ..DIRECTORY
};

pub(super) const S3_CLEANUP: TestCase = TestCase {
    id: "mirror-cleanup",
    title: "a file that replaces a directory survives SeaweedFS's delayed removal of that directory",
    run: |context| case(context, &["cleanup"]),
    ..DIRECTORY
};

pub(super) const BENCHMARK: TestCase = TestCase {
    id: "mirror-bench",
    title: "at 1,000 and 100,000 files, a saved file is mirrored in 2 s, and a first copy takes 1.5 times rsync and 200 MB",
    packages: &["iproute2", "python3", "rsync"],
    run: |context| case(context, &["benchmark", "1000", "100000"]),
    ..LARGE
};

fn case(context: &Context, arguments: &[&str]) -> Result<Measurement> {
    script(context, "mirrors.py", arguments)
}

/// Runs a Python script as the first process of new namespaces, and counts its checks.
pub(super) fn script(context: &Context, name: &str, arguments: &[&str]) -> Result<Measurement> {
    let mut command = process::command("unshare");
    command.args([
        "--net",
        "--pid",
        "--mount-proc",
        "--kill-child",
        "python3",
        "-B",
    ]);
    command.arg(context.root.join("harness/acceptance/scripts").join(name));
    command
        .args([&context.binary, &install::cache()])
        .args(arguments);
    command.current_dir(context.directory("mirror")?);
    let output = process::check(arguments[0], &mut command, LIMIT)?;
    let checks = output.lines().filter(|line| line.starts_with("ok "));
    let figures: Vec<_> = output
        .lines()
        .filter_map(|line| line.strip_prefix("figure "))
        .collect();
    Ok(Measurement::count(
        checks.count(),
        "checks",
        &figures.join("; "),
    ))
}
