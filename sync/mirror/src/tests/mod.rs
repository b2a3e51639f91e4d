//! Tests of the engine, and their fixture.

mod directories;
mod doubts;
mod formats;
mod holes;
mod owners;
mod permissions;
mod progress;
mod quirks;
mod restores;
mod scenarios;
mod seeded;

use std::{io, sync::Arc, time::Duration};

use parking_lot::Mutex;

use self::quirks::{Quirks, Quirky};
use crate::{
    Base, Engine, Hint, Journal, Options, Report, Scope, TreePath,
    memory::{Memory, Traits},
};

fn path(text: &str) -> TreePath {
    TreePath::new(text).unwrap()
}

fn contents(tree: &Memory) -> Vec<String> {
    tree.files()
        .into_values()
        .map(|bytes| String::from_utf8(bytes).unwrap())
        .collect()
}

fn names(tree: &Memory) -> Vec<String> {
    tree.files().keys().map(TreePath::to_string).collect()
}

fn hint(text: &str) -> [Hint; 1] {
    [Hint {
        path: path(text),
        recursive: false,
    }]
}

/// A journal whose bytes outlive the engine.
#[derive(Clone)]
struct SharedJournal {
    bytes: Arc<Mutex<Vec<u8>>>,
    fault: Arc<dyn Fn() -> io::Result<()> + Send + Sync>,
}

impl Journal for SharedJournal {
    fn commit(&mut self, _: &Base, delta: &[u8]) -> io::Result<()> {
        (self.fault)()?;
        self.bytes.lock().extend(delta);
        (self.fault)()
    }
}

/// Two in-memory trees and their mirror's persistent state.
struct Pair {
    left: Arc<Memory>,
    right: Arc<Memory>,
    /// How the mirror sees the right.
    quirks: Arc<Mutex<Quirks>>,
    journal: SharedJournal,
    options: Options,
}

impl Pair {
    fn new(two_way: bool, traits: Traits) -> Self {
        Self {
            left: Arc::new(Memory::new()),
            right: Arc::new(Memory::with_traits(traits)),
            quirks: Arc::default(),
            journal: SharedJournal {
                bytes: Arc::new(Mutex::new(Base::default().encode())),
                fault: Arc::new(|| Ok(())),
            },
            options: Options {
                two_way,
                retry_delay: Duration::ZERO,
                segment_bytes: 16,
                ..Options::new("test")
            },
        }
    }

    /// Starts an engine as a new process would.
    fn start(&self) -> Engine {
        let base = Base::decode(&self.journal.bytes.lock()).unwrap();
        Engine::new(
            self.left.clone(),
            Arc::new(Quirky {
                inner: self.right.clone(),
                quirks: self.quirks.clone(),
            }),
            base,
            Box::new(self.journal.clone()),
            self.options.clone(),
        )
        .unwrap()
    }

    /// Discards the state, as `--reset` does.
    fn reset(&self) {
        *self.journal.bytes.lock() = Base::default().encode();
    }

    fn sync(&self) -> Report {
        self.start().round(Scope::Full, &()).unwrap()
    }
}
