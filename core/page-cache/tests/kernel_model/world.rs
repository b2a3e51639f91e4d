//! The state of one run, which all of its tasks share.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::ops::Deref;
use std::rc::Rc;

use crate::adapter::Adapter;
use crate::client::Client;
use crate::inode::{Inode, Linux};
use crate::marks::{Mark, Race, ReadRace};
use crate::pages::Mapping;
use crate::scheduler::Scheduler;

pub(crate) struct State {
    pub(crate) tasks: Scheduler,
    pub(crate) linux: Linux,
    /// The connection has `FUSE_ATOMIC_O_TRUNC`, like one that release 0.4.0 has negotiated.
    pub(crate) truncates_at_open: bool,
    /// The programs are outside the mount's PID namespace.
    pub(crate) hides_callers: bool,
    pub(crate) inode: Inode,
    pub(crate) mapping: Mapping,
    pub(crate) adapter: Adapter,
    pub(crate) client: RefCell<Client>,
    pub(crate) marks: RefCell<BTreeSet<Mark>>,
    /// The first excluded race. From then on, the run checks only that it ends.
    pub(crate) race: Cell<Option<Race>>,
    /// The first broken rule.
    pub(crate) violation: RefCell<Option<String>>,
    /// The threads whose latest read may have returned wrong bytes, by a race that no request reveals.
    pub(crate) racing_readers: RefCell<BTreeMap<u32, ReadRace>>,
    /// The writers lock the file, which must prevent the races between them.
    has_locks: bool,
    last_id: Cell<u64>,
    is_traced: bool,
}

#[derive(Clone)]
pub(crate) struct World(Rc<State>);

impl Deref for World {
    type Target = State;

    fn deref(&self) -> &State {
        &self.0
    }
}

impl World {
    pub(crate) fn new(seed: u64, has_locks: bool, is_traced: bool) -> Self {
        let tasks = Scheduler::new(seed);
        let linux = tasks.pick(&[Linux::V6_1, Linux::V6_12, Linux::V7_3]);
        Self(Rc::new(State {
            linux,
            truncates_at_open: seed % 8 == 5,
            hides_callers: seed % 3 == 1,
            inode: Inode::default(),
            mapping: Mapping::new(!tasks.one_in(4)),
            adapter: Adapter::new(linux),
            client: RefCell::new(Client::new(tasks.one_in(2))),
            marks: RefCell::default(),
            race: Cell::new(None),
            violation: RefCell::default(),
            last_id: Cell::new(0),
            has_locks,
            racing_readers: RefCell::default(),
            is_traced,
            tasks,
        }))
    }

    pub(crate) fn spawn(&self, name: &'static str, task: impl AsyncFnOnce(Self) + 'static) {
        let world = self.clone();
        self.tasks.spawn(name, async move { task(world).await });
    }

    pub(crate) fn next_id(&self) -> u64 {
        self.last_id.replace(self.last_id.get() + 1)
    }

    pub(crate) fn trace(&self, line: fmt::Arguments<'_>) {
        if self.is_traced && self.violation.borrow().is_none() {
            let micros = self.tasks.now().0 / 1000;
            let (kernel, file) = (self.inode.size.get(), self.client.borrow().size());
            eprintln!("{micros} i_size={kernel}/{file} {line}");
        }
    }

    pub(crate) fn mark_if(&self, has_happened: bool, mark: Mark) {
        self.marks.borrow_mut().extend(has_happened.then_some(mark));
    }

    pub(crate) fn exclude_if(&self, has_happened: bool, race: Race) {
        if has_happened
            && (!self.has_locks || race == Race::UndrainedWriteBack)
            && self.race.get().is_none()
        {
            self.trace(format_args!("excluded: {race:?}"));
            self.race.set(Some(race));
        }
    }

    pub(crate) fn excuse_read_if(&self, has_happened: bool, thread: u32, race: ReadRace) {
        self.racing_readers
            .borrow_mut()
            .extend(has_happened.then_some((thread, race)));
    }

    pub(crate) fn check(&self, holds: bool, violation: fmt::Arguments<'_>) {
        if !holds && self.race.get().is_none() {
            let mut first = self.violation.borrow_mut();
            first.get_or_insert_with(|| violation.to_string());
        }
    }
}
