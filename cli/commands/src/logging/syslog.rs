//! Copies the log of a background mount to syslog, because it gives up its stderr.

use std::io::{self, Write};
use std::os::unix::net::UnixDatagram;
use std::sync::atomic::{AtomicBool, Ordering};

/// The facility `daemon`, with the severity `warning`.
const PRIORITY: u8 = 3 * 8 + 4;
/// A much larger datagram would be refused.
const MESSAGE_BYTES_MAX: usize = 32 << 10;

static IS_ENABLED: AtomicBool = AtomicBool::new(false);

/// Has no effect on a process with a log file.
pub(crate) fn enable() {
    IS_ENABLED.store(true, Ordering::Relaxed);
}

/// Takes one event in each write.
pub(super) struct StderrAndSyslog;

impl Write for StderrAndSyslog {
    fn write(&mut self, event: &[u8]) -> io::Result<usize> {
        if IS_ENABLED.load(Ordering::Relaxed) {
            // A missing or stalled log daemon must not affect the mount.
            let _ = send(event);
        }
        io::stderr().write_all(event).map(|()| event.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

fn send(event: &[u8]) -> io::Result<usize> {
    let mut message = format!("<{PRIORITY}>polyfs[{}]: ", std::process::id()).into_bytes();
    message.extend(event.iter().take(MESSAGE_BYTES_MAX));
    let socket = UnixDatagram::unbound()?;
    socket.set_nonblocking(true)?;
    socket.send_to(&message, "/dev/log")
}
