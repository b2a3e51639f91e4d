//! Name resolution for callers whose timeouts are shorter than the system resolver's.
//!
//! Each name has at most one lookup in flight. It outlives its callers, so a retry gets its result. While lookups are slow,
//! callers get the last known addresses, and a name without any is sent to all [`nameservers`] at once.

use std::collections::BTreeMap;
use std::ffi::CStr;
use std::io;
use std::net::{IpAddr, SocketAddr, ToSocketAddrs as _};
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::timeout;

use crate::nameservers;

/// A lookup that takes longer is slow.
const SLOW: Duration = Duration::from_millis(250);
/// The table is cleared when it reaches this many names.
const NAMES_MAX: usize = 4096;

/// Shared by the whole process, like the system resolver's configuration.
static HOSTS: Mutex<BTreeMap<String, Arc<Host>>> = Mutex::new(BTreeMap::new());

/// What is known about one `HOST:PORT`.
#[derive(Debug)]
pub(crate) struct Host {
    name: String,
    state: watch::Sender<State>,
}

#[derive(Debug, Default)]
struct State {
    addresses: Vec<SocketAddr>,
    /// Addresses whose last connection brought no response, the most recent last.
    unresponsive: Vec<SocketAddr>,
    error: Option<String>,
    in_flight: bool,
    is_slow: bool,
}

impl State {
    fn can_answer(&self) -> bool {
        !self.in_flight || (self.is_slow && !self.addresses.is_empty())
    }

    fn finish(&mut self, result: io::Result<Vec<SocketAddr>>, took: Duration) {
        (self.in_flight, self.is_slow) = (false, took >= SLOW);
        self.error = result.as_ref().err().map(ToString::to_string);
        // After a nameserver's timeout, another source in nsswitch.conf(5) may report the name as unknown.
        let is_gone = !self.is_slow && result.as_ref().is_err_and(is_unknown_name);
        if result.is_ok() || is_gone {
            self.addresses = result.unwrap_or_default();
            self.unresponsive.retain(|old| self.addresses.contains(old));
        }
    }

    fn answer(&self) -> Result<Vec<SocketAddr>, String> {
        if self.addresses.is_empty() {
            return Err(self
                .error
                .as_deref()
                .unwrap_or("the name has no address")
                .into());
        }
        let mut addresses = self.addresses.clone();
        addresses.sort_by_key(|address| self.unresponsive.iter().position(|bad| bad == address));
        Ok(addresses)
    }
}

/// Whether a lookup has shown that the name has no address. The standard library keeps only the text of that error.
fn is_unknown_name(error: &io::Error) -> bool {
    let (text, codes) = (error.to_string(), [libc::EAI_NONAME, libc::EAI_NODATA]);
    codes.into_iter().any(|it| text.ends_with(&describe(it)))
}

#[expect(unsafe_code, reason = "no crate in the build wraps gai_strerror(3)")]
fn describe(code: libc::c_int) -> String {
    // SAFETY: for any code, it returns a static string that ends with NUL.
    let text = unsafe { CStr::from_ptr(libc::gai_strerror(code)) };
    text.to_string_lossy().into()
}

impl Host {
    pub(crate) fn named(name: &str) -> Arc<Self> {
        let mut hosts = HOSTS.lock();
        if hosts.len() >= NAMES_MAX {
            hosts.clear();
        }
        let new = || {
            Arc::new(Self {
                name: name.to_owned(),
                state: watch::Sender::default(),
            })
        };
        Arc::clone(hosts.entry(name.to_owned()).or_insert_with(new))
    }

    /// At least one address; unresponsive ones come last.
    pub(crate) async fn resolve(self: &Arc<Self>) -> Result<Vec<SocketAddr>, String> {
        if let Ok(literal) = self.name.parse() {
            return Ok(vec![literal]);
        }
        if self
            .state
            .send_if_modified(|state| !std::mem::replace(&mut state.in_flight, true))
        {
            self.start_lookup();
            tokio::spawn(Arc::clone(self).fall_back_if_slow());
        }
        self.wait_until(State::can_answer).await
    }

    /// Records whether a connection to `address` brought a response.
    pub(crate) fn report(&self, address: SocketAddr, responded: bool) {
        self.state.send_modify(|state| {
            state.unresponsive.retain(|other| *other != address);
            state.unresponsive.extend((!responded).then_some(address));
        });
    }

    async fn wait_until(&self, done: fn(&State) -> bool) -> Result<Vec<SocketAddr>, String> {
        let mut changes = self.state.subscribe();
        changes
            .wait_for(done)
            .await
            .expect("self holds the sender")
            .answer()
    }

    /// Uses a detached thread: getaddrinfo(3) cannot be cancelled, and must not delay the exit of the process.
    fn start_lookup(self: &Arc<Self>) {
        let (host, started) = (Arc::clone(self), Instant::now());
        let lookup = move || {
            let result = host.name.to_socket_addrs().map(Iterator::collect);
            host.state
                .send_modify(|state| state.finish(result, started.elapsed()));
        };
        if let Err(error) = std::thread::Builder::new()
            .name("polyfs-resolve".into())
            .spawn(lookup)
        {
            self.state
                .send_modify(|state| state.finish(Err(error), SLOW));
        }
    }

    async fn fall_back_if_slow(self: Arc<Self>) {
        if timeout(SLOW, self.wait_until(|state| !state.in_flight))
            .await
            .is_ok()
        {
            return;
        }
        self.state.send_modify(|state| state.is_slow = true);
        if self.state.borrow().can_answer() {
            return;
        }
        if let Some((name, port)) = self.name.rsplit_once(':')
            && let Ok(port) = port.parse()
            && let Some(found) = nameservers::lookup(name).await
        {
            tracing::info!(
                name,
                "system resolver is slow; queried all nameservers directly"
            );
            let addresses = found
                .into_iter()
                .map(|ip: IpAddr| SocketAddr::new(ip, port));
            self.state.send_modify(|state| {
                if !state.can_answer() {
                    state.addresses = addresses.collect();
                }
            });
        }
    }
}

/// Counts the delays that the next connections will avoid: slow lookups with a known result, and unresponsive addresses with an
/// alternative. An operation that timed out while this number rose is worth retrying.
#[must_use]
pub fn avoidable_delays() -> usize {
    let delays = |host: &Arc<Host>| {
        let state = host.state.borrow();
        match state.unresponsive.len() {
            skipped if skipped < state.addresses.len() => skipped + usize::from(state.is_slow),
            _ => 0,
        }
    };
    HOSTS.lock().values().map(delays).sum()
}

/// Waits at most `limit` for the slow lookups of names without a known address, or until one of them succeeds.
pub async fn wait_for_lookups(limit: Duration) {
    let is_pending = |host: &&Arc<Host>| {
        let state = host.state.borrow();
        state.is_slow && !state.can_answer()
    };
    let pending: Vec<Arc<Host>> = HOSTS.lock().values().filter(is_pending).cloned().collect();
    if let Some(first) = pending.first() {
        tracing::warn!(
            address = first.name,
            "name lookup is slow; check the nameservers in /etc/resolv.conf"
        );
        let lookups = pending
            .iter()
            .map(|host| Box::pin(host.wait_until(State::can_answer)));
        let _ = timeout(limit, futures::future::select_ok(lookups)).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(port: u16) -> SocketAddr {
        ([127, 0, 0, 1], port).into()
    }

    #[test]
    fn known_addresses_outlast_a_failure_but_not_a_new_answer() {
        let (mut state, failed) = (State::default(), |code| {
            Err(io::Error::other(describe(code)))
        });
        state.finish(Ok(vec![at(1)]), Duration::ZERO);
        state.in_flight = true;
        assert!(!state.can_answer());
        state.finish(failed(libc::EAI_NONAME), SLOW);
        state.in_flight = true;
        assert!(state.can_answer());
        assert_eq!(state.answer(), Ok(vec![at(1)]));
        state.finish(Ok(vec![at(2)]), SLOW);
        for code in [libc::EAI_AGAIN, libc::EAI_FAIL, libc::EAI_SYSTEM] {
            state.finish(failed(code), Duration::ZERO);
            assert_eq!(state.answer(), Ok(vec![at(2)]));
        }
        state.finish(failed(libc::EAI_NONAME), Duration::ZERO);
        assert_eq!(state.answer(), Err(describe(libc::EAI_NONAME)));
    }

    #[test]
    fn unresponsive_addresses_come_last() {
        let host = Host::named("order.invalid:1");
        host.state
            .send_modify(|state| state.addresses = [1, 2, 3].map(at).into());
        for (port, responded, order) in [
            (1, false, [2, 3, 1]),
            (2, false, [3, 1, 2]),
            (1, true, [1, 3, 2]),
        ] {
            host.report(at(port), responded);
            assert_eq!(host.state.borrow().answer().unwrap(), order.map(at));
        }
    }
}
