//! Aborts the FUSE connection when this process is killed.
//!
//! A thread that invalidates a page waits uninterruptibly for the READ that has locked it. After SIGKILL no thread serves
//! that READ, and the waiting thread keeps /dev/fuse open: the mount and its users would hang. Only another process can
//! end that, so a sleeping shell holds the connection's `abort` file.

use std::fs::File;
use std::io::{self, PipeWriter};
use std::os::fd::{AsRawFd as _, FromRawFd as _, OwnedFd};
use std::os::unix::process::CommandExt as _;
use std::process::{Command, Stdio};

const SCRIPT: &str = "trap 'echo 1; exit' USR1; trap '' TERM; read -r _";

/// The watcher process exits, without aborting, when this is dropped.
pub(crate) struct AbortOnExit {
    _input: PipeWriter,
}

impl AbortOnExit {
    /// Watches the mount with this `major:minor` number. The mount works without a watcher.
    pub(crate) fn start(device: &str) -> Option<Self> {
        let watcher = open_abort_file(device.strip_prefix("0:")?).and_then(spawn);
        watcher.inspect_err(log_failure).ok()
    }
}

fn log_failure(error: &io::Error) {
    tracing::info!(%error, "cannot start the exit watcher; a killed mount may need `umount -f`");
}

fn open_abort_file(connection: &str) -> io::Result<File> {
    let open = |root: &str| {
        File::options()
            .write(true)
            .open(format!("{root}/{connection}/abort"))
    };
    open("/sys/fs/fuse/connections").or_else(|_| {
        let root = detached_fusectl()?;
        open(&format!("/proc/self/fd/{}", root.as_raw_fd()))
    })
}

/// For hosts that do not mount fusectl. It appears in no mount table.
#[expect(unsafe_code, reason = "fsopen(2) has no safe wrapper in std or nix")]
fn detached_fusectl() -> io::Result<OwnedFd> {
    // FSOPEN_CLOEXEC, FSMOUNT_CLOEXEC and FSCONFIG_CMD_CREATE of linux/mount.h.
    const CLOEXEC: libc::c_uint = 1;
    const CREATE: libc::c_uint = 6;
    let null = std::ptr::null::<u8>();
    // SAFETY: the only non-null pointer is a C string literal, and both descriptors are new.
    unsafe {
        let fd = checked(libc::syscall(
            libc::SYS_fsopen,
            c"fusectl".as_ptr(),
            CLOEXEC,
        ))?;
        let _context = OwnedFd::from_raw_fd(fd);
        checked(libc::syscall(libc::SYS_fsconfig, fd, CREATE, null, null, 0))?;
        let root = checked(libc::syscall(libc::SYS_fsmount, fd, CLOEXEC, 0))?;
        Ok(OwnedFd::from_raw_fd(root))
    }
}

fn checked(result: libc::c_long) -> io::Result<i32> {
    let value = i32::try_from(result).ok().filter(|value| *value >= 0);
    value.ok_or_else(io::Error::last_os_error)
}

#[expect(
    unsafe_code,
    reason = "the parent-death signal must be set in the child"
)]
fn spawn(abort: File) -> io::Result<AbortOnExit> {
    let (reader, writer) = io::pipe()?;
    let mut shell = Command::new("/bin/sh");
    shell.args(["-c", SCRIPT, "fuse-abort-on-exit"]);
    shell.env_clear().current_dir("/").process_group(0);
    shell.stdin(reader).stdout(abort).stderr(Stdio::null());
    // SAFETY: the closure makes one system call and does not allocate.
    unsafe {
        shell.pre_exec(|| {
            checked(libc::prctl(libc::PR_SET_PDEATHSIG, libc::c_long::from(libc::SIGUSR1)).into())
                .map(drop)
        });
    }
    // The kernel signals when the spawning thread ends, so that thread outlives the shell unless it is killed.
    std::thread::Builder::new()
        .name("polyfs-exit".into())
        .spawn(move || shell.status().inspect_err(log_failure))?;
    Ok(AbortOnExit { _input: writer })
}
