//! The running operations, and what follows when each ends.

use alloc::boxed::Box;
use alloc::collections::VecDeque;
use alloc::vec::Vec;

use polyfs_collections::SortedMap;
use polyfs_schema::attr::{Attr, DirPart};
use polyfs_schema::place::Ino;
use polyfs_schema::request::{MetaOp, RequestBody};
use polyfs_schema::time::Instant;
use polyfs_schema::vfs::{LockOwner, OpenFlags, Outcome};

use super::ids::TaskId;
use super::ops::machine::Op;
use super::requests::pending::Owner;
use crate::port::CallId;

/// How a create or open wants its file.
#[derive(Clone, Copy, Debug)]
pub(super) struct Opening {
    /// `None` for a create.
    pub(super) ino: Option<Ino>,
    pub(super) flags: OpenFlags,
}

impl Opening {
    pub(super) const fn of(ino: Option<Ino>, flags: OpenFlags) -> Self {
        Self { ino, flags }
    }
}

/// The parts of a directory collected so far.
#[derive(Debug)]
pub(super) struct Gathering {
    pub(super) attr: Attr,
    pub(super) parts: Vec<DirPart>,
    /// Outstanding requests.
    pub(super) asked: usize,
}

/// The action that follows a finished operation.
#[derive(Debug)]
pub(super) enum Continuation {
    /// Reply to the call.
    Reply(CallId),
    /// An owner's locks are released: reply to the waiting close, if any. A failure is retried.
    Freed(Option<(CallId, Outcome)>, Ino, LockOwner),
    /// A file is opened for the call.
    Open(CallId, Opening),
    /// A delegation is returned. A failure is retried.
    Returned(Ino, u64, MetaOp),
    /// These unlinked inodes are reported as closed.
    OrphansReported(Vec<Ino>),
}

#[derive(Debug)]
pub(super) struct Task {
    pub(super) op: Box<dyn Op>,
    pub(super) then: Continuation,
    /// Waiting for a directory's salt.
    pub(super) salt: Option<Ino>,
    /// The change that waits until its region has shown that the session is alive.
    pub(super) unsent: Option<Box<MetaOp>>,
    pub(super) sleeping: bool,
    /// When its last timer fires.
    pub(super) wake: Instant,
    /// Its last attribute query, which is repeated if it races with a write.
    pub(super) attr_query: Option<AttrQuery>,
}

/// A query for attributes.
#[derive(Debug)]
pub(super) struct AttrQuery {
    pub(super) body: RequestBody,
    /// The content cache's write count when it was sent.
    pub(super) writes: u64,
    pub(super) tries: u32,
}

/// All running operations.
#[derive(Debug, Default)]
pub(super) struct Tasks {
    running: SortedMap<TaskId, Task>,
    /// Tasks that only wait for the parts of a directory.
    pub(super) gathering: SortedMap<TaskId, Gathering>,
    /// Tasks that the content cache has created, and that have yet to take their first step.
    spawned: VecDeque<TaskId>,
    /// Unlinked inodes that a leader has asked about, and the newest task at that time.
    orphan_query: Option<(u64, Vec<Ino>)>,
    last: u64,
}

impl Tasks {
    pub(super) fn is_idle(&self) -> bool {
        self.running.is_empty()
    }

    /// Whether a call may be about to open this inode. A create may open any.
    pub(super) fn opens(&self, ino: Ino) -> bool {
        self.running.values().any(|task| {
            matches!(&task.then, Continuation::Open(_, opening) if opening.ino.is_none_or(|it| it == ino))
        })
    }

    /// The call that ends with a task.
    pub(super) fn call(&self, id: TaskId) -> Option<CallId> {
        match &self.running.get(&id)?.then {
            Continuation::Reply(call)
            | Continuation::Open(call, _)
            | Continuation::Freed(Some((call, _)), ..) => Some(*call),
            Continuation::Freed(None, ..)
            | Continuation::Returned(..)
            | Continuation::OrphansReported(_) => None,
        }
    }

    /// Whether a task is running for this call.
    pub(super) fn serves(&self, call: CallId) -> bool {
        self.running.keys().any(|id| self.call(*id) == Some(call))
    }

    /// Whether a create with this task number or a lower one is running.
    fn creates_since(&self, task: u64) -> bool {
        let mut so_far = self.running.range(..=TaskId(task));
        so_far
            .any(|(_, task)| matches!(&task.then, Continuation::Open(_, opening) if opening.ino.is_none()))
    }

    /// Whether an open of this inode is running.
    pub(super) fn opens_this(&self, ino: Ino) -> bool {
        let opens = |task: &Task| matches!(&task.then, Continuation::Open(_, opening) if opening.ino == Some(ino));
        self.running.values().any(opens)
    }

    pub(super) fn insert(&mut self, then: Continuation, op: impl Op + 'static) -> TaskId {
        self.last += 1;
        let id = TaskId(self.last);
        let task = Task {
            op: Box::new(op),
            then,
            salt: None,
            unsent: None,
            sleeping: false,
            wake: Instant(0),
            attr_query: None,
        };
        self.running.insert(id, task);
        id
    }

    /// Adds a task that the runner starts before the current input has been handled.
    pub(super) fn spawn(&mut self, then: Continuation, op: impl Op + 'static) {
        let id = self.insert(then, op);
        self.spawned.push_back(id);
    }

    pub(super) fn next_spawned(&mut self) -> Option<TaskId> {
        self.spawned.pop_front()
    }

    pub(super) fn get(&self, id: TaskId) -> Option<&Task> {
        self.running.get(&id)
    }

    pub(super) fn get_mut(&mut self, id: TaskId) -> Option<&mut Task> {
        self.running.get_mut(&id)
    }

    pub(super) fn remove(&mut self, id: TaskId) -> Option<Task> {
        self.running.remove(&id)
    }

    /// The owner of a task's requests.
    pub(super) fn owner(&self, id: TaskId) -> Owner {
        Owner::Task(id, self.call(id))
    }

    /// The task whose outcome is the reply to a call.
    pub(super) fn replying_to(&mut self, call: CallId) -> Option<(TaskId, &mut Task)> {
        let mut tasks = self.running.iter_mut().map(|(id, task)| (*id, task));
        tasks.find(|(_, task)| matches!(task.then, Continuation::Reply(id) if id == call))
    }

    /// Records a leader's query about unlinked inodes, unless one is pending. Leaders repeat their queries.
    pub(super) fn add_orphan_query(&mut self, inos: Vec<Ino>) {
        self.orphan_query.get_or_insert((self.last, inos));
    }

    /// Takes that query once no create that could open one of its inodes is running.
    pub(super) fn take_orphan_query(&mut self) -> Option<Vec<Ino>> {
        if self.creates_since(self.orphan_query.as_ref()?.0) {
            return None;
        }
        self.orphan_query.take().map(|(_, inos)| inos)
    }
}
