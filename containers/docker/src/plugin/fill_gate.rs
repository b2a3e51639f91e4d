//! Lets no container start on a part of an image's files.
//!
//! Docker copies into an empty volume between a mount and an unmount request. A request that may be such a one holds the
//! [fill lock](crate::fill), and all other requests for the volume wait for it, on every host.

use std::collections::BTreeMap;
use std::io;
use std::path::Path;
use std::sync::mpsc::{self, Receiver, RecvTimeoutError, Sender};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use parking_lot::Mutex;
use polyfs_threads::unblock;
use tokio::task::JoinHandle;
use tokio::time::timeout_at;

use super::creations::Creations;
use super::root_options::RootOptions;
use crate::fill::Root;

const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// A request without a copy for this long is a start, which may be waiting for another volume's lock. These limits count
/// polls, so that neither an outage nor a pause of the machine uses them up.
const IDLE_POLLS: u32 = 60;
/// A copy without progress for this long belongs to an engine that has died.
const STALLED_POLLS: u32 = 2400;
/// The time for the last check, after a request's deadline.
const CHECK_MARGIN: Duration = Duration::from_secs(10);
const UNAVAILABLE: &str = "the cluster is unavailable; run `polyfs status` for the cause";

/// A mount request that has got its mount.
pub(super) struct Request {
    pub(super) volume: String,
    /// Docker's mount ID.
    pub(super) id: String,
    pub(super) options: RootOptions,
    pub(super) creations: Creations,
    pub(super) deadline: Instant,
}

/// A request that holds the lock.
struct Holder {
    /// Dropping it without a message abandons the fill.
    unmounted: Sender<()>,
    task: JoinHandle<()>,
}

/// The holders, by volume and mount ID.
#[derive(Default)]
pub(super) struct FillGate(Mutex<BTreeMap<(String, String), Holder>>);

impl FillGate {
    /// Waits until the volume at `path` is complete, or this request may fill it.
    pub(super) async fn on_mount(&self, request: Request, path: &Path) -> Result<()> {
        let (path, limit) = (path.to_owned(), request.deadline + CHECK_MARGIN);
        let entering = unblock(move || anyhow::Ok((request.enter_through_outage(&path)?, request)));
        let entered = timeout_at(limit.into(), entering).await.ok();
        let (Some(root), request) = entered.context(UNAVAILABLE)??? else {
            return Ok(());
        };

        let key = (request.volume.clone(), request.id.clone());
        let (volume, (unmounted, receiver)) = (key.0.clone(), mpsc::channel());
        let holding = unblock(move || request.hold(&root, &receiver));
        let task = tokio::spawn(async move {
            if let Err(error) = holding.await.flatten() {
                tracing::error!(volume, %error, "the first fill from an image was interrupted");
            }
        });
        self.0.lock().insert(key, Holder { unmounted, task });
        Ok(())
    }

    /// Ends the request's fill, if it has one. A copy that has lost its path failed without a call to the mount.
    pub(super) async fn on_unmount(&self, volume: &str, id: &str, has_path: bool) {
        let holder = self.0.lock().remove(&(volume.into(), id.into()));
        if let Some(Holder { unmounted, task }) = holder {
            if has_path {
                let _already_ended = unmounted.send(());
            }
            drop(unmounted);
            let _logged = task.await;
        }
    }

    /// The volumes whose lock a request holds.
    pub(super) fn volumes(&self) -> Vec<String> {
        let mut holders = self.0.lock();
        holders.retain(|_, holder| !holder.task.is_finished());
        holders.keys().map(|(volume, _)| volume.clone()).collect()
    }
}

impl Request {
    /// The mount's calls time out sooner than the request.
    fn enter_through_outage(&self, path: &Path) -> Result<Option<Root>> {
        let errno = |error: &anyhow::Error| error.downcast_ref::<io::Error>()?.raw_os_error();
        loop {
            match self.enter(path) {
                Err(error) if errno(&error) == Some(nix::libc::EIO) => {
                    ensure!(Instant::now() < self.deadline, UNAVAILABLE);
                    std::thread::sleep(POLL_INTERVAL);
                }
                result => return result,
            }
        }
    }

    /// Returns the root, locked and marked, if Docker may copy into it.
    fn enter(&self, path: &Path) -> Result<Option<Root>> {
        let volume = &self.volume;
        let may_copy = |root: &Root| {
            Ok::<_, io::Error>(self.creations.may_include(volume) && root.is_empty()?)
        };
        let mut root = Root::open(path)?;
        loop {
            // In this order: a fill sets its marker before it creates an entry.
            if !may_copy(&root)? && !root.is_marked()? {
                return Ok(None);
            }
            match root.try_lock() {
                Ok(true) => break,
                Ok(false) => {}
                Err(error) if error.kind() == io::ErrorKind::Unsupported => {
                    tracing::warn!(
                        volume,
                        "the mount is of an earlier release; cannot guard the first fill"
                    );
                    return Ok(None);
                }
                Err(error) => return Err(error.into()),
            }
            ensure!(
                Instant::now() < self.deadline,
                "Docker is still copying an image's files into volume {volume} for another container; try again later"
            );
            std::thread::sleep(POLL_INTERVAL);
        }

        if may_copy(&root)? {
            return match root.mark() {
                Err(error) if error.kind() == io::ErrorKind::ReadOnlyFilesystem => Ok(None),
                marked => Ok(marked.map(|()| Some(root))?),
            };
        }
        ensure!(
            !(root.has_copy_begun()? && root.is_empty()?),
            "volume {volume} lacks its image's files, which Docker copies only for a new container; create the container again"
        );
        ensure!(
            !root.has_copy_begun()?,
            "volume {volume} has only a part of its image's files, because Docker's copy was interrupted or failed; run `polyfs docker refill {volume}`, and create the container again"
        );
        root.unmark()?;
        Ok(None)
    }

    /// Keeps the lock until the copy has ended, or the request has proved to be no copy. An error leaves the marker.
    fn hold(&self, root: &Root, unmounted: &Receiver<()>) -> io::Result<()> {
        let (mut has_begun, mut usage, mut quiet_polls) = (false, (0, 0), 0);
        loop {
            let event = unmounted.recv_timeout(POLL_INTERVAL);
            if self.creations.is_start(&self.id) {
                return root.unmark();
            }
            has_begun = has_begun || root.has_copy_begun()?;
            match event {
                Ok(()) if has_begun => break,
                Ok(()) => return root.unmark(),
                Err(RecvTimeoutError::Disconnected) => {
                    return Err(io::Error::other("the mount has ended"));
                }
                Err(RecvTimeoutError::Timeout) => quiet_polls += 1,
            }

            if !has_begun && quiet_polls >= IDLE_POLLS {
                return root.unmark();
            }
            if quiet_polls >= STALLED_POLLS {
                let stats = rustix::fs::statvfs(root.path())?;
                let used = (
                    stats.f_blocks.saturating_sub(stats.f_bfree),
                    stats.f_files.saturating_sub(stats.f_ffree),
                );
                if used == usage {
                    return Err(io::Error::other("the copy has stopped"));
                }
                (usage, quiet_polls) = (used, 0);
            }
        }
        self.options.apply(root.path())?;
        root.commit()?;
        root.unmark()
    }
}
