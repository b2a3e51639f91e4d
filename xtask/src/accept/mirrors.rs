//! Acceptance tests for mirrors. Each runs one case of `scripts/mirrors.py` or `scripts/mirror_servers.py` in its own namespaces.

use std::time::Duration;

use anyhow::Result;
use polyfs_processes as process;

use super::{Context, Figure, Line, Needs};
use crate::install;

const LIMIT: Duration = Duration::from_secs(1800);

pub(super) const DIRECTORY: Line = Line {
    id: "mirror-directory",
    title: "a directory mirror survives kill -9 and an unmounted target, merges offline work, and restores its volume",
    needs: Needs::Mount,
    packages: &["iproute2", "openssh-client", "python3"],
    limit: Duration::from_secs(500),
    run: |context| case(context, &["directory"]),
};

pub(super) const SFTP: Line = Line {
    id: "mirror-sftp",
    title: "one-way and two-way mirrors on OpenSSH survive kill -9 and outages, and restore their volume",
    run: |context| case(context, &["sftp"]),
    ..DIRECTORY
};

pub(super) const S3: Line = Line {
    id: "mirror-s3",
    title: "one-way and two-way mirrors on SeaweedFS survive kill -9 and outages, and restore their volume",
    run: |context| case(context, &["s3"]),
    ..DIRECTORY
};

pub(super) const FTP: Line = Line {
    id: "mirror-ftp",
    title: "a mirror on vsftpd survives kill -9 and outages, and restores its volume",
    run: |context| case(context, &["ftp"]),
    ..DIRECTORY
};

pub(super) const PURE_FTPD: Line = Line {
    id: "mirror-pure-ftpd",
    title: "a mirror on Pure-FTPd restores its volume, and a truncated listing fails the restore",
    run: |context| script(context, "mirror_servers.py", &["pure-ftpd"]),
    ..DIRECTORY
};

pub(super) const RCLONE: Line = Line {
    id: "mirror-rclone",
    title: "one-way and two-way mirrors work on rclone's SFTP server, which cannot resume a file",
    run: |context| script(context, "mirror_servers.py", &["rclone"]),
    ..DIRECTORY
};

pub(super) const CEPH: Line = Line {
    id: "mirror-ceph",
    title: "one-way and two-way mirrors work on Ceph RGW with Object Lock, virtual hosts and foreign keys",
    run: |context| script(context, "mirror_servers.py", &["ceph"]),
    ..DIRECTORY
};

pub(super) const LOCK: Line = Line {
    id: "mirror-lock",
    title: "a mirror has one runner, which pauses in an outage and stops when replaced; status shows its lag",
    run: |context| case(context, &["lock"]),
    ..DIRECTORY
};

pub(super) const GUARDS: Line = Line {
    id: "mirror-guards",
    title: "busy files arrive untorn, mass deletions are withheld, and wrong usage changes nothing",
    run: |context| case(context, &["guards"]),
    ..DIRECTORY
};

pub(super) const FILESYSTEMS: Line = Line {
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

pub(super) const LARGE: Line = Line {
    id: "mirror-large",
    title: "5,000 files compare equal on every kind of target after kill -9 in mid-transfer",
    limit: LIMIT,
    run: |context| case(context, &["large", "5000"]),
    ..DIRECTORY
};

pub(super) const S3_CLEANUP: Line = Line {
    id: "mirror-cleanup",
    title: "a file that replaces a directory survives SeaweedFS's delayed removal of that directory",
    run: |context| case(context, &["cleanup"]),
    ..DIRECTORY
};

pub(super) const BENCHMARK: Line = Line {
    id: "mirror-bench",
    title: "at 1,000 and 100,000 files, a saved file is mirrored in 2 s, and a first copy takes 1.5 times rsync and 200 MB",
    packages: &["iproute2", "python3", "rsync"],
    run: |context| case(context, &["benchmark", "1000", "100000"]),
    ..LARGE
};

fn case(context: &Context, arguments: &[&str]) -> Result<Figure> {
    script(context, "mirrors.py", arguments)
}

/// Runs a Python script as the first process of new namespaces, and counts its checks.
pub(super) fn script(context: &Context, name: &str, arguments: &[&str]) -> Result<Figure> {
    let mut command = process::command("unshare");
    command.args([
        "--net",
        "--pid",
        "--mount-proc",
        "--kill-child",
        "python3",
        "-B",
    ]);
    command.arg(context.root.join("xtask/src/accept/scripts").join(name));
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
    Ok(Figure::count(checks.count(), "checks", &figures.join("; ")))
}
