//! Interleaves tasks in simulated time. A task is a step machine: only an `await` lets another one run.

use std::cell::{Cell, RefCell};
use std::future::poll_fn;
use std::ops::Range;
use std::panic::Location;
use std::pin::Pin;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use polyfs_schema::time::Instant;
use rand_xoshiro::SplitMix64;
use rand_xoshiro::rand_core::{Rng as _, SeedableRng};

/// A run that lasts longer in simulated time, or in steps, is stuck.
const END: Instant = Instant(120_000_000_000);
const STEPS_MAX: u32 = 200_000;

#[derive(Clone, Copy, Debug)]
enum Wait {
    Time(Instant),
    Condition(&'static Location<'static>),
}

struct Task {
    name: &'static str,
    wait: Wait,
    future: Pin<Box<dyn Future<Output = ()>>>,
}

pub(crate) struct Scheduler {
    rng: RefCell<SplitMix64>,
    now: Cell<Instant>,
    spawned: RefCell<Vec<Task>>,
    /// What the task that was just polled waits for.
    wait: Cell<Wait>,
    has_progressed: Cell<bool>,
}

impl Scheduler {
    pub(crate) fn new(seed: u64) -> Self {
        Self {
            rng: RefCell::new(SplitMix64::seed_from_u64(seed)),
            now: Cell::new(Instant(0)),
            spawned: RefCell::default(),
            wait: Cell::new(Wait::Time(Instant(0))),
            has_progressed: Cell::new(false),
        }
    }

    pub(crate) fn now(&self) -> Instant {
        self.now.get()
    }

    pub(crate) fn draw(&self, range: Range<u64>) -> u64 {
        range.start + self.rng.borrow_mut().next_u64() % (range.end - range.start)
    }

    pub(crate) fn one_in(&self, odds: u64) -> bool {
        self.draw(0..odds) == 0
    }

    pub(crate) fn pick<T: Copy>(&self, items: &[T]) -> T {
        items[crate::index(self.draw(0..items.len() as u64))]
    }

    pub(crate) fn spawn(&self, name: &'static str, future: impl Future<Output = ()> + 'static) {
        let (wait, future) = (Wait::Time(self.now() + self.delay()), Box::pin(future));
        self.spawned.borrow_mut().push(Task { name, wait, future });
    }

    /// Usually short, but sometimes long enough for several system calls of other threads.
    fn delay(&self) -> Duration {
        Duration::from_micros(match self.draw(0..64) {
            0 => self.draw(1..4000),
            1..8 => self.draw(1..400),
            _ => self.draw(1..20),
        })
    }

    /// A point at which the thread may be preempted.
    pub(crate) async fn pause(&self) {
        self.sleep(self.delay()).await;
    }

    pub(crate) async fn sleep(&self, time: Duration) {
        let at = self.now() + time;
        self.suspend(Wait::Time(at), || self.now() >= at).await;
    }

    /// The condition still holds when this returns.
    #[track_caller]
    pub(crate) fn until(&self, holds: impl Fn() -> bool) -> impl Future<Output = ()> {
        self.suspend(Wait::Condition(Location::caller()), holds)
    }

    fn suspend(&self, wait: Wait, holds: impl Fn() -> bool) -> impl Future<Output = ()> {
        poll_fn(move |_| {
            if holds() {
                self.has_progressed.set(true);
                return Poll::Ready(());
            }
            self.wait.set(wait);
            Poll::Pending
        })
    }

    /// Runs until no task or timer remains. `tick` fires the timers that are due, and returns the next one.
    pub(crate) fn run(&self, tick: impl Fn() -> Option<Instant>) -> Result<(), String> {
        let mut tasks = Vec::<Task>::new();
        let mut cx = Context::from_waker(Waker::noop());
        for _ in 0..STEPS_MAX {
            let timer = tick();
            tasks.append(&mut self.spawned.borrow_mut());
            let first = self.draw(0..tasks.len() as u64 + 1);
            tasks.rotate_left(crate::index(first));
            tasks.retain_mut(|task| {
                match task.wait {
                    Wait::Time(at) if at > self.now() => return true,
                    Wait::Time(_) => self.has_progressed.set(true),
                    Wait::Condition(_) => {}
                }
                let is_pending = task.future.as_mut().poll(&mut cx).is_pending();
                task.wait = self.wait.get();
                is_pending
            });
            if self.has_progressed.take() {
                continue;
            }
            let times = tasks.iter().filter_map(|task| match task.wait {
                Wait::Time(at) => Some(at),
                Wait::Condition(_) => None,
            });
            match times.chain(timer).min() {
                Some(at) if at < END => self.now.set(at),
                None if tasks.is_empty() => return Ok(()),
                _ => break,
            }
        }
        let waits = tasks.iter().map(|task| match task.wait {
            Wait::Time(_) => format!("\n  {} is running", task.name),
            Wait::Condition(place) => format!("\n  {} waits at {place}", task.name),
        });
        Err(format!("never idle:{}", String::from_iter(waits)))
    }

    #[track_caller]
    pub(crate) fn lock(&self, is_locked: &Cell<bool>) -> impl Future<Output = ()> {
        let is_free = self.until(|| !is_locked.get());
        async {
            self.pause().await;
            is_free.await;
            is_locked.set(true);
        }
    }
}
