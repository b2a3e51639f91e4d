//! Aborts the FUSE connection when this process is killed.
//!
//! A thread that invalidates a page waits uninterruptibly for the READ that has locked it. After SIGKILL no thread serves
//! that READ, and the waiting thread keeps /dev/fuse open: the mount and its users would hang. Only another process can
//! end that, so a sleeping copy of this program holds the connection's `abort` file.

use std::ffi::CString;
use std::fs::File;
use std::io::{self, PipeWriter, Read as _, Write as _};
use std::os::fd::{AsFd as _, AsRawFd as _};
use std::os::unix::process::CommandExt as _;
use std::process::{Child, Command, Stdio};
use std::sync::OnceLock;

use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::prctl;
use nix::sys::signal::{SigSet, Signal};
use nix::sys::signalfd::SignalFd;

use crate::mount::detached;

/// The watcher's `argv[0]`. It lacks the word "polyfs", so that `pkill polyfs` spares it.
const NAME: &str = "fuse-abort-on-exit";

/// Set if this program can act as the watcher.
static AVAILABLE: OnceLock<()> = OnceLock::new();

/// Call it first in `main`. Each mount starts the program again as a watcher that ends the mount if its process is killed; in
/// that process this function does not return. Without the call, mounts have no watcher.
pub fn run_exit_watcher() {
    if std::env::args_os().next().is_some_and(|name| name == NAME) {
        std::process::exit(watch().is_err().into());
    }
    AVAILABLE.get_or_init(|| ());
}

/// Stdout is the `abort` file. A byte on stdin means that the mount has ended normally.
fn watch() -> io::Result<()> {
    prctl::set_name(&CString::new(NAME)?)?;
    let (parent_death, mut input) = (SignalFd::new(&Signal::SIGUSR1.into())?, io::stdin());
    let mut events =
        [input.as_fd(), parent_death.as_fd()].map(|fd| PollFd::new(fd, PollFlags::POLLIN));
    while poll(&mut events, PollTimeout::NONE) == Err(nix::Error::EINTR) {}
    if events[0].any() == Some(true) && input.read(&mut [0])? == 1 {
        return Ok(());
    }
    io::stdout().write_all(b"1\n")
}

/// The watcher process exits, without aborting, when this is dropped.
pub(crate) struct AbortOnExit {
    input: PipeWriter,
    /// `None` if a thread reaps it.
    child: Option<Child>,
}

impl Drop for AbortOnExit {
    fn drop(&mut self) {
        let _ = self.input.write_all(&[0]);
        let _ = self.child.as_mut().map(Child::wait);
    }
}

impl AbortOnExit {
    /// Watches the mount with this `major:minor` number. The mount works without a watcher.
    pub(crate) fn start(device: &str) -> Option<Self> {
        AVAILABLE.get()?;
        let watcher = open_abort_file(connection_number(device)?).and_then(spawn);
        watcher.inspect_err(log_failure).ok()
    }
}

fn log_failure(error: &io::Error) {
    tracing::info!(%error, "cannot start the exit watcher; a killed mount may need `umount -f`");
}

/// The connection's name in fusectl: the device number in the kernel's own encoding.
fn connection_number(device: &str) -> Option<u32> {
    let (major, minor) = device.split_once(':')?;
    Some(major.parse::<u32>().ok()? << 20 | minor.parse::<u32>().ok()?)
}

fn open_abort_file(connection: u32) -> io::Result<File> {
    let open = |root: &str| {
        File::options()
            .write(true)
            .open(format!("{root}/{connection}/abort"))
    };
    open("/sys/fs/fuse/connections").or_else(|_| {
        // Some hosts do not mount fusectl.
        let root = detached::mount(c"fusectl", &[])?;
        open(&format!("/proc/self/fd/{}", root.as_raw_fd()))
    })
}

#[expect(
    unsafe_code,
    reason = "the parent-death signal must be set in the child"
)]
fn spawn(abort: File) -> io::Result<AbortOnExit> {
    let (reader, writer) = io::pipe()?;
    let mut watcher = Command::new("/proc/self/exe");
    watcher.arg0(NAME).current_dir("/").process_group(0);
    watcher.stdin(reader).stdout(abort).stderr(Stdio::null());
    // SAFETY: the closure makes two system calls and does not allocate.
    unsafe {
        watcher.pre_exec(|| {
            SigSet::all().thread_block()?;
            Ok(prctl::set_pdeathsig(Signal::SIGUSR1)?)
        });
    }
    // The kernel signals when the spawning thread ends, so that thread outlives the watcher unless it is killed.
    let child = if nix::unistd::gettid() == nix::unistd::getpid() {
        Some(watcher.spawn()?)
    } else {
        polyfs_threads::spawn("polyfs-exit", move || {
            watcher.status().inspect_err(log_failure)
        })?;
        None
    };
    Ok(AbortOnExit {
        input: writer,
        child,
    })
}
