//! Keeps the options `uid`, `gid` and `mode` in force when Docker copies an image's directory into an empty volume.
//!
//! Docker copies while it creates a container, between a mount and an unmount request that look like any other. Its copy
//! also sets the root's access time, which reading, `chown` and `chmod` do not. So the plugin marks an empty root with an
//! access time, and applies the options again if that has changed at the unmount.

use std::collections::BTreeMap;
use std::fs::{self, File, FileTimes, Permissions};
use std::io;
use std::os::unix::fs::{PermissionsExt as _, chown};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant, SystemTime};

use anyhow::{Context as _, Result};
use parking_lot::Mutex;
use serde_json::Value;

use crate::options::ROOT_KEYS;

const DEFAULT_MODE: u32 = 0o755;
/// During an outage, calls on the mount block.
const CALL_TIMEOUT: Duration = Duration::from_secs(8);
/// A request of this age, for a mount that a container has, is that container's and no copy.
const COPY_TIME: Duration = Duration::from_secs(10);

/// The options that a volume was created with. The cluster does not record whether a default value was given.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct RootOptions {
    uid: Option<u32>,
    gid: Option<u32>,
    mode: Option<u32>,
}

impl RootOptions {
    /// From the key `root` of `polyfs volume list --json`.
    pub(super) fn parse(root: &Value) -> Self {
        let id = |key: &str| {
            u32::try_from(root[key].as_u64()?)
                .ok()
                .filter(|id| *id != 0)
        };
        let mode = root["mode"]
            .as_str()
            .and_then(|mode| u32::from_str_radix(mode, 8).ok());
        Self {
            uid: id("uid"),
            gid: id("gid"),
            mode: mode.filter(|mode| *mode != DEFAULT_MODE),
        }
    }

    /// Warns of the `given` options that will not hold, because they have the default value.
    pub(super) fn warn_of_defaults(self, volume: &str, given: &BTreeMap<String, String>) {
        for (option, value) in ROOT_KEYS.into_iter().zip([self.uid, self.gid, self.mode]) {
            if value.is_none() && given.contains_key(option) {
                tracing::warn!(
                    volume,
                    option,
                    "Docker may replace this default value with the image's; mount the volume with nocopy to keep it"
                );
            }
        }
    }

    fn apply(self, root: &Path) -> io::Result<()> {
        chown(root, self.uid, self.gid)?;
        self.mode.map_or(Ok(()), |mode| {
            fs::set_permissions(root, Permissions::from_mode(mode))
        })
    }
}

/// An empty root that Docker may be copying into.
struct Mark {
    root: PathBuf,
    options: RootOptions,
    accessed: SystemTime,
    since: Instant,
}

impl Mark {
    fn set(root: PathBuf, options: RootOptions) -> io::Result<Option<Self>> {
        if fs::read_dir(&root)?.next().is_some() {
            return Ok(None);
        }
        let directory = File::open(&root)?;
        directory.set_times(FileTimes::new().set_accessed(SystemTime::now()))?;
        Ok(Some(Self {
            accessed: directory.metadata()?.accessed()?,
            since: Instant::now(),
            root,
            options,
        }))
    }

    fn restore(&self) -> io::Result<()> {
        if fs::metadata(&self.root)?.accessed()? == self.accessed {
            return Ok(());
        }
        self.options.apply(&self.root)
    }
}

/// The marks, by volume and Docker's mount ID.
#[derive(Default)]
pub(super) struct RootMarks(Mutex<BTreeMap<(String, String), Mark>>);

impl RootMarks {
    pub(super) async fn on_mount(&self, volume: &str, id: &str, root: &Path, options: RootOptions) {
        if options == RootOptions::default() {
            return;
        }
        let root = root.to_owned();
        match blocking(move || Mark::set(root, options)).await {
            Ok(mark) => self
                .0
                .lock()
                .extend(mark.map(|mark| ((volume.into(), id.into()), mark))),
            Err(error) => warn_of_failure(volume, &error),
        }
    }

    pub(super) async fn on_unmount(&self, volume: &str, id: &str) {
        let mark = self.0.lock().remove(&(volume.into(), id.into()));
        if let Some(mark) = mark
            && let Err(error) = blocking(move || mark.restore()).await
        {
            warn_of_failure(volume, &error);
        }
    }

    /// Drops the marks of running containers, which may set the root as they like, and those of mounts that have ended.
    pub(super) fn sweep(&self, may_be_copying: impl Fn(&str, &Path) -> bool) {
        self.0.lock().retain(|(volume, _), mark| {
            mark.since.elapsed() < COPY_TIME || may_be_copying(volume, &mark.root)
        });
    }
}

fn warn_of_failure(volume: &str, error: &anyhow::Error) {
    tracing::warn!(volume, %error, "cannot keep uid, gid and mode against the image's; mount the volume with nocopy");
}

async fn blocking<T: Send + 'static>(
    call: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> Result<T> {
    let result = tokio::time::timeout(CALL_TIMEOUT, polyfs_threads::unblock(call)).await;
    Ok(result.context("the mount does not respond")???)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_default_value_is_left_to_the_image() {
        let options = RootOptions::parse(&json!({"uid": 7, "gid": 0, "mode": "0755"}));
        assert_eq!(
            (options.uid, options.gid, options.mode),
            (Some(7), None, None)
        );
        assert_eq!(RootOptions::parse(&Value::Null), RootOptions::default());
    }

    #[tokio::test]
    async fn only_a_copy_into_an_empty_root_is_corrected() {
        let (temporary, marks) = (tempfile::tempdir().unwrap(), RootMarks::default());
        let (root, options) = (
            temporary.path(),
            RootOptions::parse(&json!({"mode": "0750"})),
        );
        let mode_after = async |sets_times: bool| {
            marks.on_mount("v", "id", root, options).await;
            fs::set_permissions(root, Permissions::from_mode(0o700)).unwrap();
            if sets_times {
                let times = FileTimes::new().set_accessed(SystemTime::UNIX_EPOCH);
                File::open(root).unwrap().set_times(times).unwrap();
            }
            marks.on_unmount("v", "id").await;
            root.metadata().unwrap().permissions().mode() & 0o7777
        };
        assert_eq!(mode_after(false).await, 0o700, "a container's own chmod");
        assert_eq!(mode_after(true).await, 0o750);
        assert_eq!(mode_after(true).await, 0o750, "the same image again");
        fs::write(root.join("file"), "").unwrap();
        assert_eq!(mode_after(true).await, 0o700, "Docker copies nothing now");
    }
}
