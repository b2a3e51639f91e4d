//! The state that the operator and the writers share.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::time::Duration;

use rand::{RngExt as _, SeedableRng as _};
use rand_chacha::ChaCha8Rng;

use super::cluster::Cluster;
use super::ledger::{Ledger, Time};
use crate::marks::{Marks, Table};

/// The marks of the snapshot workload.
pub const MARKS: &Table = &[(
    "P13",
    &[
        "snapshot amid changes",
        "snapshot of unsynced changes",
        "snapshot of a clone",
        "snapshot reread after a sweep",
        "clone written",
        "clone outlived its origin",
        "writer crashed",
    ],
)];

/// The size and conditions of a run.
#[derive(Clone, Copy, Debug)]
pub struct Plan {
    /// The number of snapshots.
    pub snapshots: usize,
    /// Some files reach into a second chunk.
    pub has_large_files: bool,
    /// Writers crash, and calls may fail.
    pub has_faults: bool,
}

pub(super) struct Scenario<'a> {
    pub(super) cluster: &'a dyn Cluster,
    pub(super) plan: Plan,
    pub(super) random: RefCell<ChaCha8Rng>,
    /// The volumes that the writers change.
    pub(super) ledgers: RefCell<BTreeMap<String, Ledger>>,
    /// The volume on which the writers concentrate, and for how many more turns. They are slow otherwise.
    pub(super) burst: RefCell<(String, usize)>,
    pub(super) is_over: Cell<bool>,
    /// The volume of the snapshot that is about to be requested, until a writer decides to wait for it.
    pub(super) upcoming: RefCell<Option<String>>,
    /// The number of snapshots taken.
    pub(super) taken: Cell<usize>,
    clock: Cell<Time>,
    marks: RefCell<Marks>,
}

impl<'a> Scenario<'a> {
    pub(super) fn new(cluster: &'a dyn Cluster, plan: Plan, seed: u64) -> Self {
        Self {
            cluster,
            plan,
            random: ChaCha8Rng::seed_from_u64(seed).into(),
            ledgers: RefCell::default(),
            burst: RefCell::default(),
            is_over: false.into(),
            upcoming: RefCell::default(),
            taken: 0.into(),
            clock: 0.into(),
            marks: Marks::of(MARKS).into(),
        }
    }

    /// A time that is later than all earlier ones.
    pub(super) fn now(&self) -> Time {
        self.clock.update(|time| time + 1);
        self.clock.get()
    }

    pub(super) fn below(&self, bound: usize) -> usize {
        self.random.borrow_mut().random_range(0..bound)
    }

    pub(super) async fn pause(&self, most_ms: usize) {
        self.cluster
            .sleep(Duration::from_millis(self.below(most_ms) as u64))
            .await;
    }

    /// Sometimes keeps one writer from its fsync until the next snapshot exists, however long faults delay that.
    pub(super) async fn postpone_sync(&self, volume: &str) {
        let is_chosen = |it: &mut String| it == volume && self.below(24) == 0;
        let waits = self.upcoming.borrow_mut().take_if(is_chosen).is_some();
        let taken = self.taken.get();
        while waits && self.taken.get() == taken {
            self.pause(200).await;
        }
    }

    pub(super) fn any_volume(&self) -> String {
        let ledgers = self.ledgers.borrow();
        ledgers
            .keys()
            .nth(self.below(ledgers.len()))
            .expect("the index is in range")
            .clone()
    }

    pub(super) fn mark(&self, mark: &str) {
        self.marks.borrow_mut().note(mark);
    }

    pub(super) fn marks(&self) -> Marks {
        self.marks.borrow().clone()
    }
}
