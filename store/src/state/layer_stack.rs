//! The current stack of layers, and the locks that serialise its writers.
//!
//! A commit, a view, a freeze and the end of a checkpoint each see or change the stack atomically.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::{Condvar, Mutex};
use redb::{Database, ReadOnlyTable, ReadableDatabase, ReadableTableMetadata};

use super::error::{Poison, StoreError};
use super::lookup_cache::LookupCache;
use super::panic_guard::Guarded;
use super::pending::{Commit, Generation, Tables, Viewed};
use super::record::{Bytes, GROUPS, NODE, PAGES, STATE};

/// In a table of this many rows, each changed row dirties its own leaf page, and soon its own branch.
const MANY_ROWS: u64 = 50_000;
/// This much pending state is replayed in a fraction of a second.
const FEW_BYTES: usize = 2 << 20;

/// One table as a checkpoint left it.
pub(super) struct Table {
    pub(super) rows: Guarded<ReadOnlyTable<Bytes, Bytes>>,
    /// The number of rows.
    count: u64,
    pub(super) recent: LookupCache,
}

/// The tables as a checkpoint left them.
pub(super) struct Base {
    pub(super) state: Table,
    pub(super) pages: Table,
    pub(super) groups: Table,
    pub(super) node: Table,
}

impl Base {
    pub(super) fn open(database: &Database, poison: &Poison) -> Result<Self, StoreError> {
        let txn = poison.guarded(|| database.begin_read())?;
        let txn = Guarded::new(txn, poison);
        let open = |table| {
            let opened = poison.guarded(|| txn.open_table(table))?;
            let rows = Guarded::new(opened, poison);
            Ok::<Table, StoreError>(Table {
                count: poison.guarded(|| rows.len())?,
                rows,
                recent: LookupCache::default(),
            })
        };
        Ok(Self {
            state: open(STATE)?,
            pages: open(PAGES)?,
            groups: open(GROUPS)?,
            node: open(NODE)?,
        })
    }
}

/// The layers as of one commit.
#[derive(Clone)]
pub(super) struct LayerSet {
    pub(super) at: Commit,
    pub(super) active: Arc<Generation>,
    pub(super) frozen: Option<Arc<Generation>>,
    pub(super) base: Arc<Base>,
}

impl LayerSet {
    /// The pending generations, newest first.
    pub(super) fn generations(&self) -> impl Iterator<Item = &Generation> {
        std::iter::once(&*self.active).chain(self.frozen.as_deref())
    }
}

/// The current layers.
pub(super) struct LayerStack {
    now: LayerSet,
    viewed: Viewed,
}

impl LayerStack {
    pub(super) fn new(base: Base) -> Self {
        let now = LayerSet {
            at: 0,
            active: Arc::default(),
            frozen: None,
            base: Arc::new(base),
        };
        Self {
            now,
            viewed: BTreeMap::new(),
        }
    }

    /// The layers for the single writer, which reads the newest version of every row.
    pub(super) fn newest(&self) -> LayerSet {
        LayerSet {
            at: Commit::MAX,
            ..self.now.clone()
        }
    }

    /// The layers for a view, which must call [`Self::leave`] when it ends.
    pub(super) fn enter(&mut self) -> LayerSet {
        *self.viewed.entry(self.now.at).or_default() += 1;
        self.now.clone()
    }

    pub(super) fn leave(&mut self, at: Commit) {
        let views = self.viewed.get_mut(&at).expect("a view leaves once");
        *views -= 1;
        if *views == 0 {
            self.viewed.remove(&at);
        }
    }

    pub(super) fn has_views(&self) -> bool {
        !self.viewed.is_empty()
    }

    /// Makes a batch visible.
    pub(super) fn commit(&mut self, batch: Tables) {
        self.now.at += 1;
        let (at, viewed) = (self.now.at, &self.viewed);
        assert!(
            viewed.keys().next_back() < Some(&at),
            "no view sees a commit before it is complete"
        );
        self.now
            .active
            .change(|tables| tables.take_in(batch, at, viewed));
    }

    /// Freezes the active generation for a checkpoint, and begins a new one.
    ///
    /// # Panics
    /// If a generation is already frozen.
    pub(super) fn freeze(&mut self) -> LayerSet {
        assert!(
            self.now.frozen.is_none(),
            "one checkpoint is made at a time"
        );
        let frozen = std::mem::take(&mut self.now.active);
        let layer_set = LayerSet {
            active: Arc::clone(&frozen),
            ..self.now.clone()
        };
        self.now.frozen = Some(frozen);
        layer_set
    }

    /// The generation that a checkpoint writes.
    pub(super) fn frozen(&self) -> Option<Arc<Generation>> {
        self.now.frozen.clone()
    }

    /// The frozen generation could not be written: the next checkpoint writes it.
    pub(super) fn thaw(&mut self) {
        if let Some(frozen) = self.now.frozen.take() {
            let older = frozen.read();
            self.now.active.change(|tables| tables.put_below(&older));
        }
    }

    /// The frozen generation is durable and in `base`. Returns the old layers, for the caller to drop outside the lock.
    pub(super) fn settle(&mut self, base: Base) -> (Option<Arc<Generation>>, Arc<Base>) {
        let frozen = self.now.frozen.take();
        assert!(
            frozen.is_some(),
            "a checkpoint ends with the generation that it froze"
        );
        (
            frozen,
            std::mem::replace(&mut self.now.base, Arc::new(base)),
        )
    }

    /// About how many bytes of rows were committed since the last freeze.
    pub(super) fn pending_bytes(&self) -> usize {
        self.now.active.read().bytes()
    }

    /// Whether a few rows are pending over very many, and no file data.
    pub(super) fn is_sparse(&self) -> bool {
        let pending = self.now.active.read();
        self.now.base.state.count >= MANY_ROWS
            && (1..FEW_BYTES).contains(&pending.bytes())
            && pending.pages.newest().next().is_none()
    }
}

/// A mutex whose guard is owned and can move between threads. It makes a system call only under contention.
#[derive(Clone, Debug, Default)]
pub(super) struct Turns(Arc<(Mutex<bool>, Condvar)>);

impl Turns {
    /// Waits for the lock, which is held until the result is dropped.
    pub(super) fn take(&self) -> Turn {
        let (taken, free) = &*self.0;
        let mut taken = taken.lock();
        free.wait_while(&mut taken, |taken| *taken);
        *taken = true;
        Turn(self.clone())
    }
}

/// The guard of a [`Turns`] lock.
#[derive(Debug)]
pub(super) struct Turn(Turns);

impl Drop for Turn {
    fn drop(&mut self) {
        let (taken, free) = &*self.0.0;
        *taken.lock() = false;
        free.notify_one();
    }
}
