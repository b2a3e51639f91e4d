//! The mount's end of a trace. Each reader has a thread, which samples the running calls and writes to its socket.

use std::io::{self, BufWriter, Read as _, Write as _};
use std::os::fd::AsRawFd as _;
use std::os::unix::net::UnixStream;
use std::sync::Arc;
use std::time::Duration;

use nix::errno::Errno;
use nix::sys::socket::sockopt::PeerCredentials;
use nix::sys::socket::{MsgFlags, UnixCredentials, getsockopt, recv};
use nix::unistd::geteuid;
use polyfs_schema::time::Instant;

use super::call::TracedCall;
use super::record::{CallRecord, Message};
use super::tracer::Tracer;

const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
const SAMPLE_INTERVAL: Duration = Duration::from_millis(10);
/// Bounds the use of the client's lock in one round.
const SAMPLES_MAX: usize = 32;
/// A running call is first reported at this age, or at the reader's threshold if that is higher.
const STUCK_AFTER: Duration = Duration::from_secs(1);
const STUCK_REPEAT_SECONDS: u64 = 10;
/// Stands for every user that a user namespace does not map.
const OVERFLOW_UID: u32 = 65_534;

/// The owner of a mount's running calls.
pub(crate) trait CallSource: Send + Sync {
    fn tracer(&self) -> &Tracer;
    fn running(&self) -> Vec<Arc<TracedCall>>;
}

/// Serves the connections to a mount's trace socket.
pub struct TraceServer(pub(crate) Arc<dyn CallSource>);

impl TraceServer {
    /// Streams calls until the reader leaves, if it is root or this process's user. Returns at once.
    ///
    /// # Errors
    /// If the reader has gone, or no thread can be started.
    pub fn serve(&self, mut socket: UnixStream) -> io::Result<()> {
        if !may_trace(getsockopt(&socket, PeerCredentials)?) {
            // This fits into the socket's buffer.
            return socket.write_all(&Message::Denied.encode());
        }
        let source = Arc::clone(&self.0);
        let work = move || {
            if let Err(error) = stream(&*source, &socket) {
                polyfs_log::debug!(%error, "a trace ended");
            }
        };
        polyfs_threads::spawn("polyfs-trace", work).map(drop)
    }
}

fn may_trace(peer: UnixCredentials) -> bool {
    let own = geteuid().as_raw();
    let is_owner = peer.uid() == own && own != OVERFLOW_UID;
    // A container with host networking reaches the socket, but its users are not the host's. PID 0 is a process outside
    // our PID namespace, as on the host of a container that mounts.
    let is_contained = peer.pid() != 0
        && match namespace_depth(&peer.pid().to_string()) {
            Some(depth) => Some(depth) > namespace_depth("self"),
            // The peer has exited, or `hidepid` hides it from an ordinary user.
            None => own == 0,
        };
    (peer.uid() == 0 || is_owner) && !is_contained
}

/// The number of nested PID namespaces that contain a process.
fn namespace_depth(process: &str) -> Option<usize> {
    let status = std::fs::read(format!("/proc/{process}/status")).ok()?;
    let status = String::from_utf8_lossy(&status);
    let pids = status.lines().find_map(|it| it.strip_prefix("NSpid:"));
    Some(pids.map_or(1, |it| it.split_whitespace().count()))
}

fn stream(source: &dyn CallSource, mut socket: &UnixStream) -> io::Result<()> {
    socket.set_nonblocking(false)?;
    socket.set_read_timeout(Some(REQUEST_TIMEOUT))?;
    let mut request = [0; 8];
    socket.read_exact(&mut request)?;
    let threshold = Duration::from_micros(u64::from_le_bytes(request));
    let Some(subscription) = source.tracer().subscribers.subscribe(threshold) else {
        return socket.write_all(&Message::Busy.encode());
    };
    socket.write_all(&Message::Accepted.encode())?;

    let (mut out, mut sampled) = (BufWriter::new(socket), Instant::default());
    loop {
        // A reader that shuts down its sending side still gets the calls so far.
        let received = recv(socket.as_raw_fd(), &mut [0], MsgFlags::MSG_DONTWAIT);
        let mut backlog = subscription.take(SAMPLE_INTERVAL);
        let now = source.tracer().client.now();
        if now.since(sampled) >= SAMPLE_INTERVAL {
            backlog
                .calls
                .extend(sample(source, threshold, sampled, now));
            sampled = now;
        }

        for call in backlog.calls {
            out.write_all(&Message::Call(Box::new(call)).encode())?;
        }
        if backlog.dropped > 0 {
            out.write_all(&Message::Dropped(backlog.dropped).encode())?;
        }
        out.flush()?;
        if received != Err(Errno::EAGAIN) {
            return Ok(());
        }
    }
}

/// Samples the waits of running calls. Returns those whose report has become due since `previous`.
fn sample(
    source: &dyn CallSource,
    threshold: Duration,
    previous: Instant,
    now: Instant,
) -> Vec<CallRecord> {
    let (tracer, mut samples, mut stuck) = (source.tracer(), 0, Vec::new());
    for call in source.running() {
        let age = now.since(call.since);
        let is_reported =
            reports_due(age, threshold) > reports_due(previous.since(call.since), threshold);
        if is_reported || (samples < SAMPLES_MAX && call.waits.lock().is_due(age)) {
            samples += 1;
            let wait = tracer.wait_of(&call);
            call.waits.lock().add(age, wait);
            stuck.extend(is_reported.then(|| tracer.running(&call, age, wait)));
        }
    }
    stuck
}

/// How often a call is reported as running until it reaches `age`.
fn reports_due(age: Duration, threshold: Duration) -> u64 {
    let overdue = age.checked_sub(threshold.max(STUCK_AFTER));
    overdue.map_or(0, |it| 1 + it.as_secs() / STUCK_REPEAT_SECONDS)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stuck_call_is_reported_at_intervals() {
        let ages = [0, 1, 5, 11, 15].map(Duration::from_secs);
        let due = |threshold| ages.map(|age| reports_due(age, threshold));
        assert_eq!(due(Duration::ZERO), [0, 1, 1, 2, 2]);
        assert_eq!(due(Duration::from_secs(5)), [0, 0, 1, 1, 2]);
        assert_eq!(due(Duration::MAX), [0; 5]);
    }
}
