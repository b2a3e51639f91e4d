//! The other side of a sync, and the ID that selects its base.

use std::fs::{self, DirBuilder, File, TryLockError};
use std::io;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::Path;
use std::sync::Arc;
use std::time::UNIX_EPOCH;

use polyfs_mirror::{CONTROL_DIR, Directory, Remote, identity};

/// A tree that a briefcase syncs with.
pub struct Peer {
    pub(crate) id: String,
    pub(crate) remote: Arc<dyn Remote>,
    _lock: Option<File>,
}

impl Peer {
    /// `id` must differ between trees, also between a tree and its copy: against the original's base, a stale copy
    /// would seem to have undone every later change. A new ID is always safe.
    pub fn new(id: String, remote: Arc<dyn Remote>) -> Self {
        Self {
            id,
            remote,
            _lock: None,
        }
    }

    /// A directory. Except in a dry run, it and its identity file are created if they are missing.
    pub fn directory(path: &Path, dry_run: bool) -> io::Result<Self> {
        let remote = Arc::new(Directory::new(path));
        let identity = if dry_run {
            identity::read(&*remote)?
        } else {
            DirBuilder::new().recursive(true).mode(0o700).create(path)?;
            Some(identity::ensure(&*remote)?)
        };
        let id = match identity {
            Some(identity) => format!("directory {identity} {}", instance(path)?),
            None => String::new(),
        };
        // Copies of a briefcase share their temporary files. Where locks are unsupported, the sync goes ahead.
        let lock = File::open(path.join(CONTROL_DIR).join("id")).ok();
        if let Some(Err(TryLockError::WouldBlock)) = lock.as_ref().map(File::try_lock) {
            return Err(io::Error::new(
                io::ErrorKind::ResourceBusy,
                "it is in use by another sync; wait until that ends",
            ));
        }
        Ok(Self {
            id,
            remote,
            _lock: lock,
        })
    }
}

/// Distinguishes a directory from a copy or restored backup, which has the same identity file.
fn instance(path: &Path) -> io::Result<String> {
    let created = fs::metadata(path.join(CONTROL_DIR).join("id"))?
        .created()
        .ok();
    Ok(
        match created.and_then(|time| time.duration_since(UNIX_EPOCH).ok()) {
            Some(time) if !time.is_zero() => time.as_nanos().to_string(),
            _ => format!(
                "{}:{}",
                nix::unistd::gethostname()?.display(),
                path.canonicalize()?.display()
            ),
        },
    )
}
