//! A program that makes random changes one at a time, with the state that each of them leaves.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;

use bytes::Bytes;
use polyfs_memory_disk::Rng;
use polyfs_model::calls;
use polyfs_schema::attr::{FileKind, SetAttr};
use polyfs_schema::place::{Cookie, Ino};
use polyfs_schema::vfs::{Call, LockOwner, RenameMode, Reply};

use crate::nodes::support::mount::Mount;

/// The mode and content of each name in each directory. A subdirectory has no content.
type Tree = BTreeMap<(Ino, String), (u16, Option<Bytes>)>;

pub(super) struct Program {
    dirs: [Ino; 2],
    rng: RefCell<Rng>,
    /// The state before the first change, and after each that has begun.
    states: RefCell<Vec<Tree>>,
    returned: Cell<usize>,
    /// How many changes an fsync has covered, or another mount has seen.
    durable: Cell<usize>,
    /// It only makes changes that need no commit, in the first directory.
    is_hurried: Cell<bool>,
    steps_left: Cell<usize>,
}

/// What a mount shows of one directory.
async fn read_dir(mount: &Mount, dir: Ino) -> Tree {
    let listed = mount
        .call(calls::read_dir(dir, Cookie::DOT_DOT, 1000))
        .await;
    let Ok(Reply::Entries(entries)) = listed else {
        panic!("readdir: {listed:?}");
    };
    let mut tree = Tree::new();
    for entry in entries {
        let name = String::from_utf8(entry.name.clone()).expect("the program chose it");
        tree.insert(
            (dir, name.clone()),
            read(mount, dir, &name).await.expect("it is listed"),
        );
    }
    tree
}

async fn read(mount: &Mount, dir: Ino, name: &str) -> Option<(u16, Option<Bytes>)> {
    let found = mount.call(calls::lookup(dir, name)).await;
    let attr =
        (found != Err(polyfs_schema::error::FsError::NotFound)).then(|| calls::attr(found))?;
    let content = match attr.kind {
        FileKind::Directory => None,
        _ => Some(mount.read_only(dir, name).await),
    };
    Some((attr.mode & 0o777, content))
}

impl Program {
    pub(super) fn new(dirs: [Ino; 2], seed: u64) -> Self {
        Self {
            dirs,
            rng: Rng::new(seed).into(),
            states: vec![Tree::new()].into(),
            returned: 0.into(),
            durable: 0.into(),
            is_hurried: false.into(),
            steps_left: usize::MAX.into(),
        }
    }

    pub(super) fn returned(&self) -> usize {
        self.returned.get()
    }

    pub(super) fn hurry(&self) {
        self.is_hurried.set(true);
    }

    pub(super) fn stop_soon(&self) {
        self.steps_left.set(5);
    }

    fn below(&self, bound: usize) -> usize {
        self.rng.borrow_mut().below_len(bound)
    }

    fn tree(&self) -> Tree {
        self.states.borrow().last().expect("there is one").clone()
    }

    /// Records a change while `call` makes it.
    async fn change<T>(&self, edit: impl FnOnce(&mut Tree), call: impl Future<Output = T>) -> T {
        let mut tree = self.tree();
        edit(&mut tree);
        self.states.borrow_mut().push(tree);
        let result = call.await;
        self.returned.set(self.states.borrow().len() - 1);
        result
    }

    async fn apply(&self, mount: &Mount, call: Call, edit: impl FnOnce(&mut Tree)) -> Reply {
        let outcome = self.change(edit, mount.call(call.clone())).await;
        outcome.unwrap_or_else(|error| panic!("{call:?} fails: {error:?}"))
    }

    async fn sync(&self, mount: &Mount, dir: Ino) {
        let synced = mount.call(calls::fsync(dir, None)).await;
        synced.expect("fsync succeeds");
        self.durable.set(self.returned());
    }

    /// The other mount must show the latest change of a name, which makes that durable.
    async fn observe(&self, theirs: &Mount, key: &(Ino, String)) {
        let shown = read(theirs, key.0, &key.1).await;
        assert_eq!(
            shown.as_ref(),
            self.tree().get(key),
            "another mount misses a change of {key:?}"
        );
        self.durable.set(self.returned());
    }

    pub(super) async fn run(&self, ours: &Mount, theirs: &Mount) {
        let mut dir = self.dirs[0];
        for number in 0.. {
            if self
                .steps_left
                .replace(self.steps_left.get().saturating_sub(1))
                == 0
            {
                break;
            }
            let is_hurried = self.is_hurried.get();
            if is_hurried || self.below(4) == 0 {
                dir = self.dirs[if is_hurried { 0 } else { self.below(2) }];
            }
            let changed = self.step(ours, theirs, (dir, format!("n{number}"))).await;
            match self.below(20) {
                _ if self.is_hurried.get() => {}
                0 => self.sync(ours, self.dirs[self.below(2)]).await,
                1 | 2 => self.observe(theirs, &changed).await,
                3 | 4 => {
                    let mut expected = self.tree();
                    expected.retain(|(of, _), _| *of == dir);
                    assert_eq!(
                        read_dir(ours, dir).await,
                        expected,
                        "a mount misses its own change"
                    );
                }
                5 if self.tree().get(&changed).is_some_and(|it| it.1.is_some()) => {
                    let (unlink, seen) = (calls::unlink(dir, &changed.1), self.returned());
                    self.apply(theirs, unlink, |it| drop(it.remove(&changed)))
                        .await;
                    self.durable.set(seen);
                    self.sync(theirs, dir).await;
                }
                _ => {}
            }
        }
        self.sync(ours, dir).await;
    }

    /// Changes a name in the directory of `new`, which is unused. Returns the name that it has changed.
    async fn step(&self, ours: &Mount, theirs: &Mount, new: (Ino, String)) -> (Ino, String) {
        let (dir, tree) = (new.0, self.tree());
        let names = Vec::from_iter(tree.iter().filter(|((of, _), _)| *of == dir));
        let kind = if names.is_empty() { 0 } else { self.below(9) };
        if kind < 3 {
            self.create(ours, theirs, &new).await;
            return new;
        } else if kind == 3 {
            let make = calls::make(dir, new.1.clone(), FileKind::Directory);
            self.apply(ours, make, |it| drop(it.insert(new.clone(), (0o755, None))))
                .await;
            return new;
        }
        let (old, (mode, content)) = names[self.below(names.len())];
        let value = (*mode, content.clone());
        if kind < 6 {
            let rename = calls::rename((dir, &old.1), (dir, &new.1), RenameMode::Replace);
            let edit = |it: &mut Tree| drop((it.remove(old), it.insert(new.clone(), value)));
            self.apply(ours, rename, edit).await;
            return new;
        } else if kind == 6 {
            let ino = calls::attr(ours.call(calls::lookup(dir, old.1.clone())).await).ino;
            let set = SetAttr {
                mode: Some(mode ^ 0o004),
                ..SetAttr::default()
            };
            let edit = |it: &mut Tree| drop(it.insert(old.clone(), (mode ^ 0o004, value.1)));
            self.apply(ours, calls::set_attr(ino, set), edit).await;
        } else {
            let (name, victim) = (old.1.clone().into(), None);
            let remove = match content {
                Some(_) => Call::Unlink { dir, name },
                None => Call::RemoveDir { dir, name, victim },
            };
            self.apply(ours, remove, |it| drop(it.remove(old))).await;
        }
        old.clone()
    }

    /// Creates a file, and then writes and closes it.
    async fn create(&self, ours: &Mount, theirs: &Mount, key: &(Ino, String)) {
        let with =
            |content| move |it: &mut Tree| drop(it.insert(key.clone(), (0o644, Some(content))));
        let create = calls::create(key.0, &key.1);
        let file = calls::created(Ok(self.apply(ours, create, with(Bytes::new())).await));
        let is_plain = self.is_hurried.get() || self.below(3) > 0;
        let len = if is_plain || self.below(2) == 0 {
            100
        } else {
            70_000
        };
        let content = Bytes::from(vec![self.rng.borrow_mut().roll().to_le_bytes()[0] | 1; len]);
        let save = async {
            let written = ours
                .call(calls::write(file, Some(0), content.clone()))
                .await;
            written.expect("write succeeds");
            if !is_plain && self.below(2) == 0 {
                let shown = theirs.read_only(key.0, &key.1).await;
                assert!(shown == content, "another mount misses a write to {key:?}");
            }
            for call in [calls::flush(file, LockOwner(1)), calls::release(file)] {
                ours.call(call).await.expect("close succeeds");
            }
        };
        self.change(with(content.clone()), save).await;
    }

    /// How many changes a new mount shows.
    async fn surviving(&self, reader: &Mount) -> usize {
        let mut tree = read_dir(reader, self.dirs[0]).await;
        tree.append(&mut read_dir(reader, self.dirs[1]).await);
        let states = self.states.borrow();
        let count = states.iter().rposition(|it| *it == tree);
        let count = count.unwrap_or_else(|| {
            let last = states.last().expect("there is one");
            panic!(
                "the changes are no prefix: {:?} instead of {:?}",
                tree.keys(),
                last.keys()
            )
        });
        println!("{count} of {} changes survive", self.returned());
        count
    }

    pub(super) async fn check_all_returned(&self, reader: &Mount) {
        let count = self.surviving(reader).await;
        assert!(
            count >= self.returned(),
            "a change that has returned is lost"
        );
    }

    pub(super) async fn check_prefix(&self, reader: &Mount) {
        let count = self.surviving(reader).await;
        assert!(
            count >= self.durable.get(),
            "a change that was synced or seen is lost"
        );
    }
}
