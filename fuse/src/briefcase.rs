//! Mounts a briefcase. It has no other user, so the kernel may cache everything and handles locks itself.

mod adapter;

use std::io;
use std::mem::ManuallyDrop;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use fuser::{Config, Session};
use polyfs_briefcase::{Briefcase, Filesystem};

use crate::mount::flags::MountFlags;
use crate::mount::mountpoint::{self, MountError};
use crate::session;
use adapter::{Adapter, Shared};

/// A briefcase that is mounted for this user alone. Dropping it detaches the mount without saving.
pub struct BriefcaseMount {
    shared: Arc<Shared>,
    path: PathBuf,
    device: Option<String>,
}

impl BriefcaseMount {
    /// Mounts `briefcase` at `path`.
    ///
    /// # Errors
    /// If the mount point or FUSE cannot be used.
    pub fn new(briefcase: Briefcase, path: &Path) -> Result<Self, MountError> {
        let path = mountpoint::prepare(path)?;
        let flags = MountFlags {
            read_only: !briefcase.is_writable(),
            ..MountFlags::default()
        };
        let mut config = Config::default();
        config.mount_options = flags.to_options(false);
        let shared = Arc::new(Shared::new(Filesystem::new(briefcase)));
        let session = Session::new(Adapter::new(Arc::clone(&shared)), &path, &config)
            .and_then(Session::spawn);
        // On drop, fuser would unmount whatever is at the path by then.
        let _ = ManuallyDrop::new(session.map_err(|error| session::failed(&path, error))?);
        Ok(Self {
            shared,
            device: mountpoint::mounted_device(&path),
            path,
        })
    }

    /// The mount point.
    #[must_use]
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Its device (`major:minor`), if the mount table had it.
    #[must_use]
    pub fn device(&self) -> Option<&str> {
        self.device.as_deref()
    }

    /// Whether it has been unmounted.
    #[must_use]
    pub fn is_gone(&self) -> bool {
        self.shared.is_gone()
    }

    /// Commits closed files. Call it a few times a second.
    ///
    /// # Errors
    /// If the medium fails. The mount then refuses new content until a tick succeeds.
    pub fn tick(&self) -> io::Result<()> {
        self.shared.tick()
    }

    /// Detaches the mount and saves everything.
    ///
    /// # Errors
    /// If the medium fails.
    pub fn close(self) -> io::Result<()> {
        let shared = Arc::clone(&self.shared);
        drop(self);
        shared.close()
    }
}

impl Drop for BriefcaseMount {
    fn drop(&mut self) {
        if !self.is_gone()
            && mountpoint::mounted_device(&self.path) == self.device
            && let Err(error) = mountpoint::release(&self.path, true)
        {
            tracing::warn!(%error, "unmount failed");
        }
    }
}
