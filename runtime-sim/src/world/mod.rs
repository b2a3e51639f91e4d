//! A world of one test: its machines, its network, its trace.
//!
//! Owns the run itself: one seed, one fresh thread, one madsim runtime. The test's own code runs beside the machines,
//! on true time and without faults.

mod machine;
mod memory;
mod network;

use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;
use std::thread;
use std::time::Duration;

use futures::future::LocalBoxFuture;
use madsim::runtime::{Handle, Runtime};
use parking_lot::Mutex;
use polyfs_store::encryption::StoreCipher;

pub use machine::Machine;
pub use network::Network;

use self::memory::Permit;
use crate::executor::Sleep;
use crate::net::{Fabric, MachineId};
use crate::trace::Trace;
use crate::{chance, context};

/// The world of one run. Clones are the same world.
#[derive(Clone)]
pub struct World {
    inner: Arc<Inner>,
}

struct Inner {
    handle: Handle,
    fabric: Fabric,
    machines: Mutex<u32>,
}

/// True time since the run on this thread began, whatever the clock of a machine says: for those who watch it.
#[must_use]
pub fn true_time() -> Duration {
    Duration::from_nanos(context::true_now())
}

impl World {
    /// Runs a test in a world of its own, on a thread of its own; everything random in it follows from the seed.
    ///
    /// To bound its memory, a process runs only a few worlds at a time. Further calls wait, so runs must not be nested.
    ///
    /// # Panics
    /// If the test panics, or if a [`SimRuntime`](crate::SimRuntime) outlives the tasks of all machines, which indicates
    /// a reference cycle. The seed is printed then.
    pub fn run<F, T>(seed: u64, test: impl FnOnce(Self) -> F + Send + 'static) -> T
    where
        F: Future<Output = T> + 'static,
        T: Send + 'static,
    {
        let result = Arc::new(Mutex::new(None));
        let output = Arc::clone(&result);
        let test = async move |world| {
            let value = test(world).await;
            *output.lock() = Some(value);
        };
        Self::run_boxed(seed, Box::new(|world| Box::pin(test(world))));
        result.lock().take().expect("the test has returned")
    }

    /// Not generic, so that the executor's loop is compiled once.
    #[expect(
        clippy::print_stderr,
        reason = "the seed of a failure is what one needs most"
    )]
    fn run_boxed(seed: u64, test: Box<dyn FnOnce(Self) -> LocalBoxFuture<'static, ()> + Send>) {
        let _permit = Permit::acquire();
        let run = move || {
            context::reset();
            context::encrypt_disks(seed % 3 == 2);
            let runtime = Runtime::with_seed_and_config(seed, madsim::Config::default());
            let handle = runtime.handle().clone();
            runtime.block_on(async move {
                context::cache_time();
                test(Self::new(handle)).await;
                // The executor does not drop tasks that wait for each other, unless their machine is killed.
                context::clean_up();
            });
            let leaks = context::leaks();
            context::reset();
            assert!(leaks.is_empty(), "the run leaked {}", leaks.join("; "));
        };
        let thread = thread::Builder::new()
            .name(format!("seed {seed}"))
            .spawn(run)
            .expect("a test gets its thread");
        thread.join().unwrap_or_else(|panic| {
            eprintln!("the simulation failed with seed {seed}");
            std::panic::resume_unwind(panic)
        });
    }

    fn new(handle: Handle) -> Self {
        Self {
            inner: Arc::new(Inner {
                handle,
                fabric: Fabric::default(),
                machines: Mutex::new(0),
            }),
        }
    }

    /// Sets whether the disks of this run are encrypted, before any machine starts. By default they are in every third seed.
    pub fn encrypt_disks(&self, is_encrypted: bool) {
        context::encrypt_disks(is_encrypted);
    }

    /// The cipher of this run's disks, if they are encrypted.
    #[must_use]
    pub fn disk_cipher(&self) -> Option<StoreCipher> {
        context::disk_cipher()
    }

    /// A further world in this run, with the same time and trace but its own machines and network.
    #[must_use]
    pub fn separate(&self) -> Self {
        Self::new(self.inner.handle.clone())
    }

    /// Adds a machine, without power, at the next address of 10.0.0.0/16.
    ///
    /// # Panics
    /// When the name is taken.
    #[must_use]
    pub fn machine(&self, name: &str) -> Machine {
        let number = *self.inner.machines.lock() + 1;
        let [.., high, low] = number.to_be_bytes();
        self.machine_at(name, Ipv4Addr::new(10, 0, high, low).into())
    }

    /// Adds a machine, without power, at an address.
    ///
    /// # Panics
    /// When the name or the address is taken.
    #[must_use]
    pub fn machine_at(&self, name: &str, ip: IpAddr) -> Machine {
        let id = {
            let mut machines = self.inner.machines.lock();
            *machines += 1;
            MachineId(*machines)
        };
        self.inner.fabric.add(id, name, ip);
        Machine::new(&self.inner.handle, self.inner.fabric.clone(), id, name)
    }

    /// What lies between the machines.
    #[must_use]
    pub fn network(&self) -> Network {
        Network::new(self.inner.fabric.clone())
    }

    /// True time since the run began.
    #[must_use]
    pub fn now(&self) -> Duration {
        true_time()
    }

    /// Lets true time pass.
    pub async fn sleep(&self, span: Duration) {
        Sleep::truly(span).await;
    }

    /// Makes the spawned tasks of all machines share one processor, on which each poll takes `micros` microseconds. By
    /// default computation takes no time.
    pub fn set_poll_micros(&self, micros: u64) {
        crate::executor::cpu::set_poll_nanos(micros * 1000);
    }

    /// Lengthens or shortens the periodic timers of all machines, among them those of probes. Production aligns them to a grid.
    pub fn stretch_periodic_timers(&self, percent: i32) {
        context::set_rest_error(percent);
    }

    /// 64 random bits of the seed, for what a test itself draws.
    #[must_use]
    pub fn random(&self) -> u64 {
        chance::bits()
    }

    /// The fingerprint of all that has happened.
    #[must_use]
    pub fn trace(&self) -> Trace {
        context::trace()
    }

    /// Begins to keep what happens as text; costs memory.
    pub fn keep_trace_text(&self) {
        context::keep_text();
    }

    /// What has happened since, an event a line: true nanoseconds, what, numbers.
    #[must_use]
    pub fn trace_text(&self) -> Vec<String> {
        context::text()
    }
}
