//! Mounts an open client, and unmounts it.

use std::io::{self, PipeWriter};
use std::mem::ManuallyDrop;
use std::os::fd::{AsFd as _, AsRawFd as _, BorrowedFd};
use std::path::{Path, PathBuf};
use std::sync::{Arc, mpsc};

use fuser::{Config, Session, SessionACL};
use polyfs_driver::ClientHandle;
use polyfs_schema::place::Ino;

use crate::adapter::Adapter;
use crate::calls::fences::OnFencedProgram;
use crate::calls::requests::Requests;
use crate::calls::syncfs::MountSync;
use crate::context::Context;
use crate::events::Events;
use crate::mount::abort_on_exit::AbortOnExit;
use crate::mount::block::{self, Undo};
use crate::mount::flags::MountFlags;
use crate::mount::mountpoint::{self, MountError};
use crate::mount::table::is_block_device;
use crate::notify::notifier::Notifier;
use crate::notify::refresh::OwnMount;
use crate::protocol::capabilities::READER_THREADS;
use crate::readers::Readers;
use crate::sync_device::SyncDevice;
use crate::trace::TraceServer;

/// The kernel reads this far ahead of a sequential reader; more than its own offer of 128 KiB.
const READ_AHEAD_KIB: u32 = 4096;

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
    requests: Arc<Requests>,
    events: Arc<Events>,
    mount_sync: MountSync,
    /// Under a keeper, the keeper has it.
    sync_device: Option<SyncDevice>,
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
        let cx = Context::start(&client, root).map_err(failed)?;
        cx.requests.follow_programs();
        let flags = MountFlags {
            read_only: options.read_only,
            ..MountFlags::default()
        };
        let mount_sync = cx.mount_sync.clone();
        let on_sync = move |response| mount_sync.for_device(response);
        let device = (!flags.read_only)
            .then(|| SyncDevice::open(on_sync))
            .flatten();
        let (session, readers, undo) =
            mount(&cx, &path, &flags, device.as_ref().map(|it| it.as_fd()))?;
        let descriptor = session.as_fd().as_raw_fd();
        // Never dropped: fuser would unmount by path, and wait for it. Its threads end with the mount, its descriptors with
        // the process.
        let session = ManuallyDrop::new(
            session
                .spawn()
                .map_err(polyfs_threads::refused)
                .map_err(failed)?,
        );
        let mut mounted = Self::attached(&cx, readers, &path, mountpoint::mounted_device(&path));
        mounted.take_charge();
        std::mem::forget(undo);
        mounted.sync_device = device.and_then(|it| it.activate(mounted.device()));
        mounted._abort_on_exit = mounted.device().and_then(AbortOnExit::start);
        let notifier = Notifier::new(session.notifier(), descriptor, None).map_err(failed)?;
        connect(&cx, &mounted, &notifier).map_err(failed)?;
        raise_read_ahead(&path);
        cx.events.start_and_wait();
        Ok(mounted)
    }

    /// A mount that stays attached when this is dropped, until [`Self::take_charge`].
    pub(crate) fn attached(
        cx: &Context,
        readers: Arc<Readers>,
        path: &Path,
        device: Option<String>,
    ) -> Self {
        cx.mount_sync
            .set_delays_unmount(device.as_deref().is_some_and(is_block_device));
        Self {
            readers,
            path: path.to_owned(),
            device,
            stays_attached: true,
            _abort_on_exit: None,
            client: cx.client.clone(),
            requests: Arc::clone(&cx.requests),
            events: Arc::clone(&cx.events),
            mount_sync: cx.mount_sync.clone(),
            sync_device: None,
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

    /// Serves a request of the keeper's [`SyncDevice`].
    pub fn sync_for(&self, response: PipeWriter) {
        self.mount_sync.for_device(response);
    }

    /// From now on no unmount waits, because this process is the one that unmounts.
    fn begin_shutdown(&mut self) {
        self.events.stop();
        self.mount_sync.set_delays_unmount(false);
        self.sync_device = None;
    }

    /// Sets the callback for programs that are fenced, or already were.
    pub fn on_fenced_program(&self, callback: OnFencedProgram) {
        self.requests.fences.set_callback(callback);
    }

    /// Serves `polyfs trace` on the connections that the caller accepts.
    #[must_use]
    pub fn trace_server(&self) -> TraceServer {
        TraceServer(Arc::<Requests>::clone(&self.requests))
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
    pub fn unmount(mut self) -> Result<(), MountError> {
        self.begin_shutdown();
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
        self.requests.close_snapshots();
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
        self.begin_shutdown();
        if self.is_there()
            && let Err(error) = mountpoint::release(&self.path, true)
        {
            tracing::warn!(%error, "unmount failed");
        }
    }
}

/// Passes the client's invalidations on to the kernel.
pub(crate) fn connect(cx: &Context, mounted: &Mounted, notifier: &Notifier) -> io::Result<()> {
    let (path, device) = (mounted.path.clone(), mounted.device.clone());
    cx.client
        .set_mount_point(path.as_os_str().as_encoded_bytes());
    cx.invalidator.start(notifier)?;
    let own = OwnMount { path, device };
    cx.events.connect(notifier.clone(), own.clone());
    cx.pages.start(own);
    let (notifier, numbers) = (notifier.clone(), cx.numbers);
    let drop_attr = move |ino| notifier.drop_attributes(numbers.number(ino));
    cx.client.on_drop_attr(Box::new(drop_attr));
    Ok(())
}

/// Dropping it unmounts.
type NewMount = (Session<Adapter>, Arc<Readers>, Option<Undo>);

/// Mounts on a [`SyncDevice`] if the kernel allows that, and else without one.
pub(crate) fn mount(
    cx: &Arc<Context>,
    path: &Path,
    options: &MountFlags,
    device: Option<BorrowedFd<'_>>,
) -> Result<NewMount, MountError> {
    match device.map(|device| block::mount(device, path, options)) {
        Some(Ok((connection, undo))) => {
            let (adapter, config) = (Adapter::new(cx), config(options, SessionACL::All));
            let readers = Arc::clone(&adapter.readers);
            let session = Session::from_fd(adapter, connection, SessionACL::All, config)
                .map_err(|error| MountError::failed(path, error))?;
            return Ok((session, readers, Some(undo)));
        }
        Some(Err(error)) => {
            tracing::info!(%error, "cannot mount on a loop device; sync(2) and syncfs(2) will not wait for this mount");
        }
        None => {}
    }
    mount_plain(cx, path, options).map(|(session, readers)| (session, readers, None))
}

/// Mounts for all users of this machine, or for this one alone where only root may do the first.
fn mount_plain(
    cx: &Arc<Context>,
    path: &Path,
    options: &MountFlags,
) -> Result<(Session<Adapter>, Arc<Readers>), MountError> {
    let attempt = |acl| {
        let adapter = Adapter::new(cx);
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
    // fuser passes on only the helper's text.
    if error
        .to_string()
        .contains("mount failed: Permission denied")
    {
        return MountError::HelperConfined(path.to_path_buf());
    }
    MountError::failed(path, error)
}

/// Whether fusermount3 refused to let others in.
fn is_about_others(error: &io::Error) -> bool {
    error.kind() == io::ErrorKind::PermissionDenied
        && error.to_string().contains("user_allow_other")
}

fn is_root() -> bool {
    nix::unistd::geteuid().is_root()
}

pub(crate) fn config(options: &MountFlags, acl: SessionACL) -> Config {
    let mut config = Config::default();
    config.mount_options = options.to_options(is_root());
    config.acl = acl;
    config.n_threads = Some(READER_THREADS);
    // The threads share one descriptor: a worker hands over only one, and some emulators cannot clone it.
    config.clone_fd = false;
    config
}

/// Raises the read-ahead of the mount's backing device; a mount without it works, only slower.
pub(crate) fn raise_read_ahead(path: &Path) {
    let Some(device) = mountpoint::mounted_device(path) else {
        return;
    };
    let suffix = if is_block_device(&device) {
        "-fuseblk"
    } else {
        ""
    };
    let setting = format!("/sys/class/bdi/{device}{suffix}/read_ahead_kb");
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

    #[test]
    fn a_refusal_of_the_helper_is_one_line_and_names_apparmor() {
        let text = |said| failed(Path::new("/srv"), io::Error::other(said)).to_string();
        assert!(text("fusermount3: mount failed: Permission denied\n").contains("AppArmor"));
        assert!(text("fusermount3: other\n").ends_with("/srv: fusermount3: other"));
    }

    #[test]
    fn advice_quotes_the_mount_point() {
        let (path, text) = (PathBuf::from("/a b/$(id)"), String::new);
        for error in [
            MountError::Missing(path.clone()),
            MountError::InUse(path.clone()),
            MountError::Hangs {
                path: path.clone(),
                advice: "umount",
            },
            MountError::Busy {
                path: path.clone(),
                users: text(),
            },
            MountError::MountedElsewhere {
                path,
                places: text(),
            },
        ] {
            assert!(error.to_string().ends_with(" '/a b/$(id)'"), "{error}");
        }
    }
}
