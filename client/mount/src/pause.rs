//! Pauses a worker for as long as its keeper is stopped.
//!
//! SIGSTOP cannot be handled, but it interrupts system calls. A thread blocks in a read that holds the last reference to a
//! socket. Stopping the keeper therefore closes the socket, whose peer is set up to send the worker SIGSTOP (F_SETSIG). When
//! the thread runs again, SIGCONT follows. That order is fixed, so the worker never stays paused while the keeper runs.

use std::fs::File;
use std::io;
use std::os::fd::{AsRawFd as _, OwnedFd};
use std::os::unix::net::UnixStream;
use std::sync::{Arc, Barrier};
use std::time::Duration;

use nix::fcntl::OFlag;
use nix::libc;
use nix::sys::signal::{SigSet, Signal, kill};
use nix::unistd::{Pid, dup3};
use parking_lot::Mutex;

/// Saves the thread where a PID limit is tight and no shell does job control.
const DISABLING_VARIABLE: &str = "POLYFS_MOUNT_NO_PAUSE";
/// From asm-generic/fcntl.h.
const F_SETSIG: libc::c_int = 10;
/// For the thread to enter its read. If it is late, the worker pauses for an instant and the relay starts over.
const ARMING_DELAY: Duration = Duration::from_millis(5);

struct Target {
    worker: Pid,
    /// Closing it wakes the blocked thread.
    trigger: Option<UnixStream>,
}

/// Drop it before the worker is reaped.
pub(crate) struct PauseRelay(Arc<Mutex<Option<Target>>>);

impl PauseRelay {
    /// The mount works without a relay, so failures are only logged.
    pub(crate) fn start(worker: Pid) -> Self {
        if std::env::var_os(DISABLING_VARIABLE).is_some() {
            return Self(Arc::default());
        }
        let target = Arc::new(Mutex::new(Some(Target {
            worker,
            trigger: None,
        })));
        let shared = Arc::clone(&target);
        let log = |error: &io::Error| tracing::info!(%error, "SIGSTOP will not pause the worker");
        let thread = std::thread::Builder::new().name("polyfs-pause".into());
        let _ = thread
            .spawn(move || relay(&shared).inspect_err(log))
            .inspect_err(log);
        Self(target)
    }
}

impl Drop for PauseRelay {
    fn drop(&mut self) {
        *self.0.lock() = None;
    }
}

fn relay(target: &Mutex<Option<Target>>) -> io::Result<()> {
    SigSet::all().thread_block()?;
    loop {
        let (held, trigger) = UnixStream::pair()?;
        match &mut *target.lock() {
            Some(target) => {
                stop_on_hangup(&trigger, target.worker)?;
                target.trigger = Some(trigger);
            }
            None => return Ok(()),
        }
        let result = hold_until_interrupted(held.into());
        if let Some(target) = &mut *target.lock() {
            let disarmed = target
                .trigger
                .take()
                .map_or(Ok(()), |trigger| control(&trigger, libc::F_SETOWN, 0));
            kill(target.worker, Signal::SIGCONT)?;
            disarmed?;
        }
        result?;
    }
}

fn stop_on_hangup(socket: &UnixStream, worker: Pid) -> io::Result<()> {
    control(socket, libc::F_SETOWN, worker.as_raw())?;
    control(socket, F_SETSIG, libc::SIGSTOP)?;
    control(socket, libc::F_SETFL, libc::O_ASYNC)
}

#[expect(unsafe_code, reason = "nix has neither F_SETOWN nor F_SETSIG")]
fn control(socket: &UnixStream, command: libc::c_int, value: libc::c_int) -> io::Result<()> {
    // SAFETY: the commands of this module take an integer.
    nix::Error::result(unsafe { libc::fcntl(socket.as_raw_fd(), command, value) })?;
    Ok(())
}

#[expect(unsafe_code, reason = "the descriptor is replaced during the read")]
fn hold_until_interrupted(mut socket: OwnedFd) -> io::Result<()> {
    let (number, null, started) = (
        socket.as_raw_fd(),
        File::open("/dev/null")?,
        Barrier::new(2),
    );
    std::thread::scope(|scope| {
        let replacer = std::thread::Builder::new().spawn_scoped(scope, || {
            started.wait();
            std::thread::sleep(ARMING_DELAY);
            // The kernel restarts the interrupted read, which then finds the end of this file.
            dup3(&null, &mut socket, OFlag::O_CLOEXEC)
        })?;
        let mut byte = 0_u8;
        started.wait();
        // SAFETY: the buffer has one byte, and the number stays open until the scope ends.
        unsafe { libc::read(number, (&raw mut byte).cast(), 1) };
        Ok(replacer.join().expect("dup3 does not panic")?)
    })
}
