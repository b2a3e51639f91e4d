//! What is remembered of a running call. It never includes file contents or the values of extended attributes.

use std::sync::OnceLock;
use std::time::Duration;

use parking_lot::Mutex;
use polyfs_client::diagnosis::Wait;
use polyfs_client::port::CallId;
use polyfs_schema::attr::{FileKind, Name};
use polyfs_schema::place::Ino;
use polyfs_schema::time::Instant;
use polyfs_schema::vfs::Call;

/// The longest time between two samples of a call's wait.
const SAMPLE_INTERVAL_MAX: Duration = Duration::from_secs(1);

/// One call. It exists even if nobody traces, so that a new reader sees the calls that are already stuck.
#[derive(Debug)]
pub(crate) struct TracedCall {
    pub(super) tid: u32,
    pub(crate) since: Instant,
    pub(super) operation: Operation,
    /// Set when the mount's client accepts the call.
    pub(crate) id: OnceLock<CallId>,
    pub(super) waits: Mutex<WaitSamples>,
}

/// A call's name and operands.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Operation {
    pub(super) name: &'static str,
    /// The directory, if there is an `entry`.
    pub(super) ino: Option<Ino>,
    pub(super) entry: Option<Name>,
    /// The new name of a rename or link.
    pub(super) to: Option<(Ino, Name)>,
    pub(super) offset: Option<u64>,
}

impl Operation {
    pub(crate) fn new(name: &'static str, ino: Option<Ino>) -> Self {
        Self {
            name,
            ino,
            ..Self::default()
        }
    }

    pub(crate) fn of(call: &Call) -> Self {
        let on = |name, ino: &Ino| Self::new(name, Some(*ino));
        let at = |name, ino: &Ino, offset| Self {
            offset,
            ..on(name, ino)
        };
        let within = |name, dir: &Ino, entry: &Name| Self {
            entry: Some(entry.clone()),
            ..on(name, dir)
        };
        match call {
            Call::Lookup { dir, name } => within("lookup", dir, name),
            Call::GetAttr { ino } | Call::Revalidate { ino, .. } => on("getattr", ino),
            Call::SetAttr { ino, size, .. } if size.is_some() => at("truncate", ino, *size),
            Call::SetAttr { ino, .. } => on("setattr", ino),
            Call::ReadLink { ino } => on("readlink", ino),
            Call::Make { dir, name, new } => match new.kind {
                FileKind::Directory => within("mkdir", dir, name),
                FileKind::Symlink => within("symlink", dir, name),
                _ => within("mknod", dir, name),
            },
            Call::Unlink { dir, name } => within("unlink", dir, name),
            Call::RemoveDir { dir, name, .. } => within("rmdir", dir, name),
            Call::Rename {
                dir,
                name,
                to_dir,
                to_name,
                ..
            } => Self {
                to: Some((*to_dir, to_name.clone())),
                ..within("rename", dir, name)
            },
            Call::Link {
                ino,
                to_dir,
                to_name,
            } => Self {
                to: Some((*to_dir, to_name.clone())),
                ..on("link", ino)
            },
            Call::Open { ino, .. } => on("open", ino),
            Call::Create { dir, name, .. } => within("create", dir, name),
            Call::Read { ino, offset, .. } => at("read", ino, Some(*offset)),
            Call::Write { ino, offset, .. } => at("write", ino, *offset),
            Call::Flush { ino, .. } => on("flush", ino),
            Call::Release { ino, .. } => on("release", ino),
            Call::Sync { ino: Ino(0), .. } => Self::new("syncfs", None),
            Call::Sync { ino, data_only, .. } if *data_only => on("fdatasync", ino),
            Call::Sync { ino, .. } => on("fsync", ino),
            Call::OpenDir { ino } => on("opendir", ino),
            Call::ReadDir { ino, .. } => on("readdir", ino),
            Call::ReleaseDir { .. } => Self::new("releasedir", None),
            Call::StatFs => Self::new("statfs", None),
            Call::GetXattr { ino, .. } => on("getxattr", ino),
            Call::ListXattr { ino } => on("listxattr", ino),
            Call::SetXattr { ino, .. } => on("setxattr", ino),
            Call::RemoveXattr { ino, .. } => on("removexattr", ino),
            Call::TestLock { ino, .. } => on("testlock", ino),
            Call::SetLock { ino, .. } => on("lock", ino),
            Call::Unlock { ino, .. } => on("unlock", ino),
            Call::Allocate { ino, offset, .. } => at("fallocate", ino, Some(*offset)),
            Call::Seek { ino, offset, .. } => at("lseek", ino, Some(*offset)),
        }
    }
}

/// How long a call has spent in each wait, estimated from samples.
#[derive(Debug, Default)]
pub(super) struct WaitSamples {
    /// The call's age at the last sample.
    sampled_at: Duration,
    totals: Vec<(Wait, Duration)>,
}

impl WaitSamples {
    /// Samples get rarer as a call ages, because each takes the client's lock.
    pub(super) fn is_due(&self, age: Duration) -> bool {
        age > self.sampled_at + (self.sampled_at / 8).min(SAMPLE_INTERVAL_MAX)
    }

    /// Attributes the time since the last sample to `wait`.
    pub(super) fn add(&mut self, age: Duration, wait: Option<Wait>) {
        let span = age.saturating_sub(self.sampled_at).min(SAMPLE_INTERVAL_MAX);
        self.sampled_at = age;
        match self.totals.iter_mut().find(|(it, _)| Some(*it) == wait) {
            Some((_, total)) => *total += span,
            None => self.totals.extend(wait.map(|wait| (wait, span))),
        }
    }

    pub(super) fn longest(&self) -> Option<Wait> {
        let longest = self.totals.iter().max_by_key(|(_, total)| *total);
        longest.map(|(wait, _)| *wait)
    }
}

#[cfg(test)]
mod tests {
    use polyfs_client::diagnosis::Resource;

    use super::*;

    #[test]
    fn the_longest_wait_counts_and_samples_get_rarer() {
        let (mut samples, mut taken) = (WaitSamples::default(), 0);
        assert_eq!(samples.longest(), None);
        for millis in (10..10_000).step_by(10) {
            let age = Duration::from_millis(millis);
            let resource = match millis {
                2000..8500 => Resource::Lease,
                _ => Resource::Data,
            };
            if samples.is_due(age) {
                samples.add(age, Some(resource.into()));
                taken += 1;
            }
        }
        assert_eq!(samples.longest(), Some(Resource::Lease.into()));
        assert!(taken < 60, "{taken}");
    }
}
