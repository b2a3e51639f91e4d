//! A mounted filesystem: from an open client to the kernel and back down.
//!
//! Owns the mount options, the kernel's settings and the threads that tell the kernel to drop what it caches. Nothing
//! is told from a handler or under a lock: an invalidation waits for requests in flight (P11).

use std::io;
use std::mem::ManuallyDrop;
use std::os::fd::{AsFd as _, AsRawFd as _};
use std::path::{Path, PathBuf};
use std::sync::{Arc, mpsc};

use fuser::{BackgroundSession, Config, INodeNo, Session, SessionACL};
use parking_lot::Mutex;
use polyfs_driver::ClientHandle;
use polyfs_schema::place::Ino;

use crate::abort_on_exit::AbortOnExit;
use crate::cached_names::CachedNames;
use crate::calls::Adapter;
use crate::convert::Numbers;
use crate::invalidator::Invalidator;
use crate::known::Known;
use crate::locks::Locks;
use crate::mount_flags::MountFlags;
use crate::mountpoint::{self, MountError};
use crate::notifier::Notifier;
use crate::old_names::InTheWay;
use crate::readers::{Readers, THREADS};
use crate::requests::Requests;
use crate::whereabouts::Place;

/// The kernel reads this far ahead of a sequential reader; more than its own offer of 128 KiB.
const READ_AHEAD_KIB: u32 = 4096;
/// So many inodes can wait for the kernel to drop their pages, each for a read that goes on, before others wait for them.
const DROPPERS: usize = 16;

/// How to mount.
#[derive(Clone, Debug, Default)]
pub struct Options {
    /// Nothing may be changed through this mount.
    pub read_only: bool,
}

/// A mounted filesystem. Dropping it unmounts, but leaves alone what else may be mounted there by then.
pub struct Mounted {
    readers: Arc<Readers>,
    path: PathBuf,
    /// By which the mount table knows it from others at the same path.
    device: Option<String>,
    /// See [`Self::stay_attached`].
    stays_attached: bool,
    _abort_on_exit: Option<AbortOnExit>,
    client: ClientHandle,
}

impl Mounted {
    /// Mounts the tree of an open client at `path`; `root` is the volume's root.
    ///
    /// # Errors
    /// When the mountpoint can't be used, or FUSE can't.
    pub fn new(
        client: ClientHandle,
        root: Ino,
        path: &Path,
        options: &Options,
    ) -> Result<Self, MountError> {
        let path = mountpoint::prepare(path)?;
        let failed = |error: io::Error| MountError::failed(&path, error);
        let parts = Parts::start(&client, root).map_err(failed)?;
        let flags = MountFlags {
            read_only: options.read_only,
            ..MountFlags::default()
        };
        let (session, readers) = mount(|| parts.adapter(), &path, &flags)?;
        let descriptor = session.as_fd().as_raw_fd();
        // Never dropped: fuser would unmount by path, and wait for it. Its threads end with the mount, its descriptors with
        // the process.
        let session = ManuallyDrop::new(session.spawn().map_err(failed)?);
        let mut mounted =
            Self::attached(&client, readers, &path, mountpoint::mounted_device(&path));
        mounted.take_charge();
        mounted._abort_on_exit = mounted.device().and_then(AbortOnExit::start);
        let notifier = Notifier::new(session.notifier(), descriptor, None);
        parts.connect(&path, &session, &notifier).map_err(failed)?;
        raise_read_ahead(&path);
        Ok(mounted)
    }

    /// A mount that stays attached when this is dropped, until [`Self::take_charge`].
    pub(crate) fn attached(
        client: &ClientHandle,
        readers: Arc<Readers>,
        path: &Path,
        device: Option<String>,
    ) -> Self {
        Self {
            readers,
            path: path.to_owned(),
            device,
            stays_attached: true,
            _abort_on_exit: None,
            client: client.clone(),
        }
    }

    pub(crate) fn take_charge(&mut self) {
        self.stays_attached = false;
    }

    /// Where it is mounted.
    #[must_use]
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// The client that serves it.
    #[must_use]
    pub fn client(&self) -> &ClientHandle {
        &self.client
    }

    /// Its device (`major:minor`), if the mount table had it.
    #[must_use]
    pub fn device(&self) -> Option<&str> {
        self.device.as_deref()
    }

    /// Leaves the mount attached when this process ends, as a crash does. Programs then get ENOTCONN instead of writing into
    /// the directory underneath, and the next mount replaces it.
    pub fn stay_attached(&mut self) {
        self.stays_attached = true;
    }

    /// Whether the kernel has let go of it: somebody unmounted it from outside.
    #[must_use]
    pub fn is_gone(&self) -> bool {
        self.readers.ended.get().is_some()
    }

    /// Writes everything back, gives everything back and unmounts. A mount that is in use is detached: its users get
    /// errors from then on.
    ///
    /// # Errors
    /// When the kernel does not let go.
    pub fn unmount(self) -> Result<(), MountError> {
        let detached = !self.is_there()
            || matches!(
                mountpoint::release(&self.path, false),
                Ok(()) | Err(MountError::NotMounted(_))
            );
        let (done, wait) = mpsc::channel();
        self.client.unmount(Box::new(move || {
            let _ = done.send(());
        }));
        // The client ends once everything is saved, or at its timeout.
        let _ = wait.recv();
        if !detached && self.is_there() {
            mountpoint::release(&self.path, true)?;
        }
        Ok(())
    }

    /// Whether what is mounted at its path is this one, and is to be detached. What lies there once the kernel has let go, or somebody has detached
    /// it, is somebody else's, perhaps the next mount.
    fn is_there(&self) -> bool {
        !self.stays_attached
            && mountpoint::is_ours(&self.path)
            && mountpoint::mounted_device(&self.path) == self.device
            // The next mount may get the same number, but it answers; one that was aborted stays there and does not.
            && (!self.is_gone() || mountpoint::is_dead(&self.path))
    }
}

impl Drop for Mounted {
    fn drop(&mut self) {
        if self.is_there()
            && let Err(error) = mountpoint::release(&self.path, true)
        {
            tracing::warn!(%error, "unmount failed");
        }
    }
}

/// What an adapter is made of, apart from the kernel's connection.
pub(crate) struct Parts {
    pub(crate) client: ClientHandle,
    pub(crate) requests: Arc<Requests>,
    pub(crate) drops: mpsc::Sender<Stale>,
    queued_drops: Arc<Mutex<mpsc::Receiver<Stale>>>,
    numbers: Numbers,
    locks: Arc<Locks>,
    names: Arc<CachedNames>,
    invalidator: Invalidator,
}

impl Parts {
    pub(crate) fn start(client: &ClientHandle, root: Ino) -> io::Result<Self> {
        let (numbers, requests) = (Numbers { root }, Requests::start(client.clone())?);
        let (drops, queued) = mpsc::channel();
        Ok(Self {
            client: client.clone(),
            locks: Locks::start(client.clone(), Arc::clone(&requests), numbers)?,
            names: CachedNames::start(client.clone())?,
            invalidator: Invalidator::new(requests.activity.clone()),
            queued_drops: Arc::new(Mutex::new(queued)),
            requests,
            drops,
            numbers,
        })
    }

    pub(crate) fn adapter(&self) -> Adapter {
        Adapter::new(
            self.client.clone(),
            self.numbers,
            Arc::new(Known::default()),
            (Arc::clone(&self.requests), Arc::clone(&self.locks)),
            self.drops.clone(),
            self.invalidator.clone(),
            Arc::clone(&self.names),
        )
    }

    /// Passes the client's invalidations on to the kernel.
    pub(crate) fn connect(
        &self,
        path: &Path,
        session: &BackgroundSession,
        notifier: &Notifier,
    ) -> io::Result<()> {
        let (client, drops) = (&self.client, self.drops.clone());
        client.set_mount_point(path.as_os_str().as_encoded_bytes());
        self.invalidator.start(notifier)?;
        start_droppers(&self.queued_drops, notifier, self.numbers, client)?;
        client.on_invalidate(Box::new(move |ino| drop(drops.send(Stale::Pages(ino)))));
        client.on_drop_attr(Box::new(drop_attr(session.notifier(), self.numbers)));
        Ok(())
    }
}

/// Mounts for all users of this machine, or for this one alone where only root may do the first.
pub(crate) fn mount(
    adapter: impl Fn() -> Adapter,
    path: &Path,
    options: &MountFlags,
) -> Result<(Session<Adapter>, Arc<Readers>), MountError> {
    let attempt = |acl| {
        let adapter = adapter();
        let readers = Arc::clone(&adapter.readers);
        Session::new(adapter, path, &config(options, acl)).map(|session| (session, readers))
    };
    match attempt(SessionACL::All) {
        Err(error) if is_about_others(&error) => {
            tracing::warn!(
                path = %path.display(),
                "only this user can use the mount: for all users, add the line user_allow_other to /etc/fuse.conf, or run polyfs as root"
            );
            attempt(SessionACL::Owner).map_err(|error| failed(path, error))
        }
        mounted => mounted.map_err(|error| failed(path, error)),
    }
}

pub(crate) fn failed(path: &Path, error: io::Error) -> MountError {
    // The only program that is started to mount.
    if error.kind() == io::ErrorKind::NotFound && !is_root() {
        return MountError::NoHelper(path.to_path_buf());
    }
    MountError::failed(path, error)
}

/// Whether fusermount3 refused to let others in.
fn is_about_others(error: &io::Error) -> bool {
    error.kind() == io::ErrorKind::PermissionDenied
        && error.to_string().contains("user_allow_other")
}

fn is_root() -> bool {
    user() == 0
}

/// The id of the user this process works for.
#[expect(unsafe_code, reason = "geteuid(2) has no safe wrapper in std")]
pub(crate) fn user() -> u32 {
    // SAFETY: it takes nothing and always succeeds.
    unsafe { libc::geteuid() }
}

pub(crate) fn config(options: &MountFlags, acl: SessionACL) -> Config {
    let mut config = Config::default();
    config.mount_options = options.to_options(is_root());
    config.acl = acl;
    config.n_threads = Some(THREADS);
    // The threads share one descriptor: a worker hands over only one, and some emulators cannot clone it.
    config.clone_fd = false;
    config
}

/// What the kernel is to drop. It waits for locks that requests in flight hold, so no handler tells it.
#[derive(Debug)]
pub(crate) enum Stale {
    /// Pages and attributes of an inode; the client hears when they are.
    Pages(Ino),
    /// Pages that a crashed worker has filled.
    Inherited(Ino),
    /// A name; lookups of the directory that had it may wait for that.
    Name(Place, Option<InTheWay>),
}

/// Starts the threads that make the kernel drop things, one each at a time. The kernel waits for a page that is being read:
/// one that no node answers for holds up no other inode.
fn start_droppers(
    drops: &Arc<Mutex<mpsc::Receiver<Stale>>>,
    notifier: &Notifier,
    numbers: Numbers,
    client: &ClientHandle,
) -> io::Result<()> {
    for _ in 0..DROPPERS {
        let (drops, notifier, client) = (Arc::clone(drops), notifier.clone(), client.clone());
        let next = move || drops.lock().recv();
        std::thread::Builder::new()
            .name("polyfs-notify".into())
            .spawn(move || {
                while let Ok(what) = next() {
                    match what {
                        Stale::Pages(ino) => {
                            drop_pages(&notifier, numbers.number(ino));
                            client.invalidated(ino);
                        }
                        Stale::Inherited(ino) => drop_pages(&notifier, numbers.number(ino)),
                        Stale::Name(place, _until_then) => drop_name(&notifier, &place),
                    }
                }
            })?;
    }
    Ok(())
}

fn drop_name(notifier: &Notifier, (dir, name): &Place) {
    // ENOENT: it is not there any more.
    if let Err(error) = notifier.inval_entry(*dir, name)
        && error.kind() != io::ErrorKind::NotFound
    {
        tracing::info!(?dir, ?name, %error, "cannot invalidate the kernel's directory entry");
    }
}

fn drop_pages(notifier: &Notifier, number: INodeNo) {
    // ENOENT: the kernel does not know the inode, so it caches nothing of it.
    if let Err(error) = notifier.inval_inode(number, 0, 0)
        && error.kind() != io::ErrorKind::NotFound
    {
        tracing::info!(?number, %error, "cannot invalidate the kernel's inode");
    }
}

/// Makes the kernel drop the attributes of an inode. With a negative offset no page is looked at, so it takes no lock but the
/// inode's own (fuse_reverse_inval_inode) and can be done under a lock.
fn drop_attr(notifier: fuser::Notifier, numbers: Numbers) -> impl Fn(Ino) + Send + Sync {
    move |ino| {
        // ENOENT: the kernel does not know the inode, so it keeps nothing of it.
        if let Err(error) = notifier.inval_inode(numbers.number(ino), -1, 0)
            && error.kind() != io::ErrorKind::NotFound
        {
            tracing::info!(?ino, %error, "cannot invalidate the kernel's attributes");
        }
    }
}

/// Raises the read-ahead of the mount's backing device; a mount without it works, only slower.
pub(crate) fn raise_read_ahead(path: &Path) {
    let Some(device) = mountpoint::mounted_device(path) else {
        return;
    };
    let setting = format!("/sys/class/bdi/{device}/read_ahead_kb");
    if let Err(error) = std::fs::write(&setting, READ_AHEAD_KIB.to_string()) {
        tracing::info!(setting, %error, "cannot set the kernel's read-ahead");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_refusal_of_others_is_told_from_other_refusals() {
        let said = "fusermount3: option allow_other only allowed if 'user_allow_other' is set in /etc/fuse.conf";
        let refused = io::Error::new(io::ErrorKind::PermissionDenied, said);
        assert!(is_about_others(&refused));
        let other = io::Error::new(io::ErrorKind::PermissionDenied, "no");
        assert!(!is_about_others(&other));
    }
}
