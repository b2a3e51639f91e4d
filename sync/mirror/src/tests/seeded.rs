//! The invariants of mirrors, checked over seeded edits, races, errors, kills and power failures,
//! on plain targets and on troubled ones.

mod troubles;

use std::{
    collections::BTreeSet,
    io::{self, ErrorKind},
    ops::Range,
    sync::Arc,
    time::Duration,
};

use parking_lot::Mutex;
use rand::{RngExt, SeedableRng, rngs::StdRng};

use super::{Pair, path};
use crate::{
    Engine, Error, Hint, Report, Scope, Side, TreePath,
    memory::{Memory, Traits},
};

/// The users and the faults of one run.
struct World {
    rng: StdRng,
    trees: [Arc<Memory>; 2],
    two_way: bool,
    /// The components of new paths.
    names: &'static [&'static str],
    /// A name that the target lists differently.
    disguised: Option<&'static str>,
    /// The number of calls that a throttling target still refuses, if it ever does.
    throttled: Option<u32>,
    /// The side on which a file named `log` grows whenever it is read.
    logger: Option<Side>,
    /// Whether users act between the engine's calls.
    races: bool,
    faults: bool,
    /// The engine's process is dead, so all its calls fail.
    killed: bool,
    /// Every version is unique.
    written: BTreeSet<Vec<u8>>,
    /// The versions that no user replaced or deleted.
    live: BTreeSet<Vec<u8>>,
    /// The change feed of the left side.
    hints: Vec<Hint>,
    history: Vec<String>,
}

impl World {
    fn pick_path(&mut self, side: Side) -> String {
        let existing = self.trees[side].files();
        if let Some(path) = existing
            .keys()
            .filter(|path| path.as_bytes() != b"log")
            .nth(self.rng.random_range(0..=2 * existing.len()))
        {
            return path.to_string();
        }
        let depth = self.rng.random_range(1..=3);
        Vec::from_iter((0..depth).map(|_| self.names[self.rng.random_range(0..self.names.len())]))
            .join("/")
    }

    fn act(&mut self, side: Side) {
        let (tree, name, other) = (
            self.trees[side].clone(),
            self.pick_path(side),
            self.pick_path(side),
        );
        // A name that only the target has ever had can reach the volume only as it is listed.
        let is_disguised = |path: &str| path.split('/').any(|name| Some(name) == self.disguised);
        let is_known = |name: &str| tree.files().contains_key(&path(name));
        if side == Side::Right
            && (is_disguised(&other)
                || (is_disguised(&name) && !is_known(&name))
                || tree.files().keys().any(|it| {
                    it.starts_with(&path(&name)) && is_disguised(&it.to_string()[name.len()..])
                }))
        {
            return;
        }
        let mut gone = Vec::from_iter(tree.files().into_values());
        let mut touched = vec![&name];
        match self.rng.random_range(0..10) {
            0 | 1 => tree.delete(&name),
            2 | 3 => {
                tree.move_to(&name, &other);
                touched.push(&other);
            }
            kind => {
                let version = format!("{:04}", self.written.len())
                    .repeat([2, 2, 13][self.rng.random_range(0..3)])
                    .into_bytes();
                if kind == 4 {
                    tree.put_link(&name, &version)
                } else {
                    tree.put(&name, &version)
                }
                self.written.insert(version.clone());
                self.live.insert(version);
            }
        }
        for kept in tree.files().values() {
            if let Some(index) = gone.iter().position(|version| version == kept) {
                gone.swap_remove(index);
            }
        }
        self.live.retain(|version| !gone.contains(version));
        self.history
            .push(format!("user {side:?} {touched:?}: {}", describe(&tree)));
        if side == Side::Left {
            self.hints.extend(touched.iter().map(|name| Hint {
                path: path(name),
                recursive: true,
            }));
        }
    }

    fn append_to_log(&mut self, side: Side) {
        let mut log = self.trees[side]
            .files()
            .remove(&path("log"))
            .unwrap_or_default();
        self.live.remove(&log);
        log.extend(b"line");
        self.trees[side].put("log", &log);
        self.written.insert(log.clone());
        self.live.insert(log);
        if side == Side::Left {
            self.hints.extend(super::hint("log"));
        }
    }

    fn act_anywhere(&mut self) {
        let side = if self.two_way && self.rng.random() {
            Side::Right
        } else {
            Side::Left
        };
        self.act(side);
    }

    fn before_call(&mut self, call: String) -> io::Result<()> {
        if self.races && self.rng.random_ratio(1, 50) {
            self.act_anywhere();
        }
        if let Some(side) = self.logger.filter(|_| call.ends_with("read log")) {
            self.append_to_log(side);
        }
        if let Some(calls) = self
            .throttled
            .as_mut()
            .filter(|_| self.faults && call.starts_with("right"))
        {
            if self.rng.random_ratio(1, 200) {
                *calls = self.rng.random_range(1..20);
            }
            if let Some(left) = calls.checked_sub(1) {
                *calls = left;
                self.history.push(format!("{call} throttled"));
                return Err([ErrorKind::TimedOut, ErrorKind::ResourceBusy]
                    [self.rng.random_range(0..2)]
                .into());
            }
        }
        self.killed |= self.faults && self.rng.random_ratio(1, 150);
        let result = if self.killed {
            Err(ErrorKind::NotConnected.into())
        } else if self.faults && self.rng.random_ratio(1, 100) {
            Err(if self.rng.random() {
                ErrorKind::PermissionDenied
            } else {
                ErrorKind::TimedOut
            }
            .into())
        } else {
            Ok(())
        };
        self.history.push(format!("{call} {result:?}"));
        result
    }

    /// Returns whether the engine must restart, possibly after power failures.
    fn may_crash(&mut self) -> bool {
        if !(std::mem::take(&mut self.killed) || (self.faults && self.rng.random_ratio(1, 6))) {
            return false;
        }
        self.history.push("restart".to_owned());
        for side in Side::BOTH {
            if self.rng.random() {
                let lost = self.rng.random_range(0..6);
                self.history
                    .push(format!("power failure {side:?} undoes {lost} steps"));
                self.trees[side].lose_power(lost);
            }
        }
        true
    }

    fn require(&self, holds: bool, violation: &str) {
        assert!(
            holds,
            "{}\nleft: {}\nright: {}\n{violation}",
            self.history.join("\n"),
            describe(&self.trees[0]),
            describe(&self.trees[1])
        );
    }

    fn check_whole_files(&self) {
        let whole = self
            .trees
            .iter()
            .flat_map(|tree| tree.files().into_values())
            .all(|content| self.written.contains(&content));
        self.require(whole, "a file is not whole");
    }

    fn check_survival(&self, trash_counts: bool) {
        let mut found = BTreeSet::new();
        for tree in &self.trees {
            found.extend(tree.files().into_values());
            found.extend(tree.trash().into_values().filter(|_| trash_counts));
        }
        let lost = Vec::from_iter(
            self.live
                .difference(&found)
                .map(|version| version.escape_ascii().to_string()),
        );
        self.require(lost.is_empty(), &format!("a version was lost: {lost:?}"));
    }

    /// A one-way target may also hold its own files, and a directory of them obstructs a file.
    fn check_convergence(&self, foreign: Option<BTreeSet<Vec<u8>>>, report: &Report) {
        let [mut left, mut right] = self.trees.each_ref().map(|tree| tree.files());
        if let Some(foreign) = foreign {
            left.retain(|path, _| report.skipped.iter().all(|problem| problem.path != *path));
            right.retain(|_, content| !foreign.contains(content));
        }
        self.require(left == right, "the sides did not converge");
    }
}

fn describe(tree: &Memory) -> String {
    Vec::from_iter(
        tree.files()
            .iter()
            .map(|(path, content)| format!("{path}={:.4}", String::from_utf8_lossy(content))),
    )
    .join(" ")
}

fn set_hooks(pair: &Pair, world: &Arc<Mutex<World>>) {
    for (side, tree) in [("left", &pair.left), ("right", &pair.right)] {
        let weak = Arc::downgrade(world);
        tree.set_hook(move |call: &str, path: &TreePath| {
            weak.upgrade()
                .unwrap()
                .lock()
                .before_call(format!("{side} {call} {path}"))
        });
    }
}

fn set_up(seed: u64, two_way: bool) -> (Pair, Traits, Arc<Mutex<World>>) {
    let mut rng = StdRng::seed_from_u64(seed);
    let atomic = rng.random_ratio(1, 5);
    let traits = Traits {
        atomic,
        coarse_clock: !atomic && rng.random_ratio(1, 3),
        folds_case: !atomic && rng.random_ratio(1, 6),
        lacks_exchange: rng.random(),
    };
    let mut pair = Pair::new(two_way, traits);
    (pair.options.batch_files, pair.options.allow_mass_delete) = (rng.random_range(1..8), true);
    let world = Arc::new(Mutex::new(World {
        rng,
        trees: [pair.left.clone(), pair.right.clone()],
        two_way,
        names: &["a", "b", "c.txt"],
        disguised: None,
        throttled: None,
        logger: None,
        races: seed & 1 != 0,
        faults: seed & 2 != 0,
        killed: false,
        written: BTreeSet::new(),
        live: BTreeSet::new(),
        hints: Vec::new(),
        history: vec![format!("{traits:?}")],
    }));
    let weak = Arc::downgrade(&world);
    let before_call = move |call| weak.upgrade().unwrap().lock().before_call(call);
    set_hooks(&pair, &world);
    pair.journal.fault = Arc::new(move || before_call("commit".to_owned()));
    (pair, traits, world)
}

/// A round as a continuous mirror runs it: full after a start, and then driven by the feed and by polling.
fn round(engine: &mut Engine, world: &Mutex<World>, started: &mut bool) -> Result<Report, Error> {
    world.lock().history.push("round".to_owned());
    if std::mem::take(started) {
        return engine.round(Scope::Full, &());
    }
    let two_way = world.lock().two_way;
    let mut hints = if two_way {
        engine.poll(Side::Right, Duration::MAX)?.hints
    } else {
        Vec::new()
    };
    hints.append(&mut world.lock().hints);
    engine.round(Scope::Hinted(&hints), &())
}

fn run(seed: u64, two_way: bool) {
    println!("seed {seed}");
    let (pair, traits, shared) = set_up(seed, two_way);
    let earlier_edits = seed % 3 * 2;
    (0..earlier_edits).for_each(|_| shared.lock().act(Side::Right));
    let foreign =
        (!two_way && earlier_edits > 0).then(|| pair.right.files().into_values().collect());
    let (mut engine, mut started) = (pair.start(), true);
    for step in 0..12 {
        (0..=step % 4).for_each(|_| shared.lock().act_anywhere());
        let result = round(&mut engine, &shared, &mut started);
        let mut world = shared.lock();
        world.require(result.is_ok() || world.faults, &format!("{result:?}"));
        if world.may_crash() {
            (engine, started) = (pair.start(), true);
        }
        if world.rng.random() {
            pair.right.tick();
        }
        world.check_whole_files();
        world.check_survival(true);
    }
    let races = std::mem::take(&mut shared.lock().races);
    let faults = std::mem::take(&mut shared.lock().faults);
    let report = round(&mut engine, &shared, &mut started).unwrap();
    let further = pair.sync();
    let world = shared.lock();
    world.check_whole_files();
    // Only a write that races with its file's displacement may end in the trash, and only if it cannot be checked there.
    world.check_survival(!two_way || (races && (faults || traits.atomic || traits.coarse_clock)));
    world.check_convergence(foreign, &further);
    world.require(
        report.is_complete() && further.changes() == 0,
        &format!("a further round has work: {report:?} {further:?}"),
    );
    world.require(
        (races && two_way) || pair.left.escapes() + pair.right.escapes() == 0,
        "a write went through a link",
    );
}

fn seeds() -> Range<u64> {
    polyfs_seeds::sample(0..200, 12)
}

#[test]
fn one_way() {
    seeds().for_each(|seed| run(seed, false));
}

#[test]
fn two_way() {
    seeds().for_each(|seed| run(seed, true));
}
