//! Examines the data directories before their nodes start. Each gets a thread, because a failed disk may hang.

use std::fs::DirBuilder;
use std::io::ErrorKind;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use futures::future::join_all;
use nix::unistd::{AccessFlags, access};
use polyfs_cli_support::output::usage;
use polyfs_cli_support::paths::real;
use polyfs_daemon::offline;

use crate::machine::{data_disk, path_checks};
use crate::waypoint;

const TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum Content {
    /// A node that has joined a cluster.
    Member,
    Empty,
    /// No directory can be created at the path.
    Invalid,
    /// The disk is not mounted, or has failed.
    #[default]
    Unknown,
}

impl Content {
    pub(super) const fn is_usable(self) -> bool {
        matches!(self, Self::Member | Self::Empty)
    }
}

#[derive(Default)]
pub(super) struct Disk {
    pub(super) content: Content,
    pub(super) has_waypoint_state: bool,
}

/// Refuses duplicates, and creates the missing directories. Each node reports its own disk's errors later.
pub(super) async fn all(directories: &[PathBuf]) -> anyhow::Result<Vec<Disk>> {
    let resolved = join_all(directories.iter().map(|it| on_thread(it, real))).await;
    for (index, path) in resolved.iter().enumerate().filter(|(_, it)| it.is_some()) {
        if let Some(other) = resolved[..index].iter().position(|it| it == path) {
            let [first, second] = [other, index].map(|it| directories[it].display());
            return Err(usage(format!(
                "{first} and {second} are the same data directory; give --data once for each disk"
            )));
        }
    }
    let disks = join_all(directories.iter().map(|it| on_thread(it, examine))).await;
    Ok(disks.into_iter().map(Option::unwrap_or_default).collect())
}

/// Whether a disk is known not to be mounted. Unlike [`all`], this may run beside the nodes.
pub(super) async fn is_any_unmounted(directories: &[PathBuf]) -> bool {
    let is_unmounted = |data: &Path| data_disk::check(data).is_err();
    let found = join_all(directories.iter().map(|it| on_thread(it, is_unmounted))).await;
    found.contains(&Some(true))
}

pub(super) fn may_have_cluster(disks: &[Disk]) -> bool {
    let mut contents = disks.iter().map(|it| it.content);
    contents.any(|it| matches!(it, Content::Member | Content::Unknown))
}

async fn on_thread<T: Send + 'static>(data: &Path, work: fn(&Path) -> T) -> Option<T> {
    let path = data.to_owned();
    let result = tokio::time::timeout(TIMEOUT, polyfs_threads::unblock(move || work(&path))).await;
    if result.is_err() {
        tracing::warn!(data = %data.display(), "the disk does not respond");
    }
    result.ok()?.ok()
}

fn examine(data: &Path) -> Disk {
    Disk {
        content: content(data),
        has_waypoint_state: data.join(waypoint::NODE_STATE_FILE).exists(),
    }
}

fn content(data: &Path) -> Content {
    if path_checks::check_data(data).is_err() {
        return Content::Invalid;
    }
    if data_disk::check(data).is_err() {
        return Content::Unknown;
    }
    let _checked_below = DirBuilder::new().recursive(true).mode(0o700).create(data);
    if let Err(ErrorKind::NotFound | ErrorKind::NotADirectory) =
        data.read_dir().map_err(|it| it.kind())
    {
        return Content::Invalid;
    }
    // The kernel remounts a failing filesystem read-only.
    match (offline::is_member(data), access(data, AccessFlags::W_OK)) {
        (Ok(true), Ok(())) => Content::Member,
        (Ok(false), Ok(())) => Content::Empty,
        (Ok(false), Err(_)) => Content::Invalid,
        _ => Content::Unknown,
    }
}
