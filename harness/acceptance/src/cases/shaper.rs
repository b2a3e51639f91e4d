//! TCP proxies on loopback that give each connection a bandwidth and a delay.
//!
//! Their queue has no bound, which is the worst case for control traffic: only the sender can keep it short.

use std::io::{Read as _, Write as _};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Mutex, MutexGuard, mpsc};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::Result;

/// One link.
#[derive(Clone, Copy, Debug)]
pub(super) struct Shape {
    /// The bandwidth in each direction, in Mbit/s.
    pub(super) mbit: u64,
    pub(super) round_trip_ms: u64,
}

impl Shape {
    /// How long so many bytes occupy the link.
    pub(super) fn time_for(self, bytes: u64) -> Duration {
        Duration::from_nanos(bytes * 8000 / self.mbit)
    }
}

/// A set of proxies, which last until the process ends. Clones share them.
#[derive(Clone)]
pub(super) struct Shaper {
    shape: Shape,
    is_on: Arc<AtomicBool>,
    /// For each connection, the bytes that its dialler has sent.
    sent: Arc<Mutex<Vec<Arc<AtomicU64>>>>,
    /// The traffic of all connections, if it is recorded.
    capture: Option<Arc<Mutex<Vec<u8>>>>,
}

impl Shaper {
    /// Its proxies are transparent until they are turned on.
    pub(super) fn new(shape: Shape) -> Self {
        let (is_on, sent) = Default::default();
        Self {
            shape,
            is_on,
            sent,
            capture: None,
        }
    }

    /// Its proxies keep a copy of all that they forward.
    pub(super) fn recording(self) -> Self {
        let capture = Some(Arc::default());
        Self { capture, ..self }
    }

    pub(super) fn recorded(&self) -> Vec<u8> {
        let capture = self.capture.as_ref().and_then(|bytes| bytes.lock().ok());
        capture.map_or_else(Vec::new, |bytes| bytes.clone())
    }

    pub(super) fn turn(&self, on: bool) {
        self.is_on.store(on, Relaxed);
    }

    fn counters(&self) -> MutexGuard<'_, Vec<Arc<AtomicU64>>> {
        self.sent.lock().expect("nothing panics under this lock")
    }

    /// Leaves the existing connections out of [`Self::bytes_sent`].
    pub(super) fn count_new_connections(&self) {
        self.counters().clear();
    }

    /// The bytes that diallers have sent.
    pub(super) fn bytes_sent(&self) -> u64 {
        self.counters().iter().map(|sent| sent.load(Relaxed)).sum()
    }

    /// Starts a proxy in front of `target`; returns its address.
    pub(super) fn proxy(&self, target: &str) -> Result<String> {
        let listener = TcpListener::bind("127.0.0.1:0")?;
        let address = listener.local_addr()?.to_string();
        let (shaper, target) = (self.clone(), target.to_owned());
        thread::spawn(move || {
            for near in listener.incoming().map_while(Result::ok) {
                // The target may be down: the dialler then sees its connection closed.
                let _ = shaper.connect(near, &target);
            }
        });
        Ok(address)
    }

    fn connect(&self, near: TcpStream, target: &str) -> Result<()> {
        let (far, sent) = (TcpStream::connect(target)?, Arc::default());
        self.counters().push(Arc::clone(&sent));
        self.forward(near.try_clone()?, far.try_clone()?, sent)?;
        self.forward(far, near, Arc::default())
    }

    fn forward(&self, mut from: TcpStream, mut to: TcpStream, sent: Arc<AtomicU64>) -> Result<()> {
        to.set_nodelay(true)?;
        let (shape, is_on) = (self.shape, Arc::clone(&self.is_on));
        let round_trip = Duration::from_millis(shape.round_trip_ms);
        let capture = self.capture.clone();
        let (queue, queued) = mpsc::channel();
        thread::spawn(move || {
            // TCP's handshake takes a round trip.
            let mut free_at = Instant::now() + round_trip;
            let mut buffer = vec![0; 32 << 10];
            while let Ok(bytes @ 1..) = from.read(&mut buffer) {
                sent.fetch_add(bytes as u64, Relaxed);
                if let Some(Ok(mut capture)) = capture.as_ref().map(|bytes| bytes.lock()) {
                    capture.extend_from_slice(&buffer[..bytes]);
                }
                let mut due = Instant::now();
                if is_on.load(Relaxed) {
                    free_at = free_at.max(due) + shape.time_for(bytes as u64);
                    due = free_at + round_trip / 2;
                }
                if queue.send((due, buffer[..bytes].to_vec())).is_err() {
                    break;
                }
            }
        });
        thread::spawn(move || {
            for (due, bytes) in queued {
                thread::sleep(due.saturating_duration_since(Instant::now()));
                if to.write_all(&bytes).is_err() {
                    break;
                }
            }
            let _ = to.shutdown(Shutdown::Write);
        });
        Ok(())
    }
}
