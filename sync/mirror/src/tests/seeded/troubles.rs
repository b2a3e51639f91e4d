//! The invariants on targets that misbehave as real ones do. Each seed draws a subset of the troubles.

use std::{collections::BTreeSet, io::ErrorKind, sync::Arc, time::Duration};

use parking_lot::Mutex;
use rand::RngExt;

use super::{World, seeds, set_hooks, set_up};
use crate::{
    Engine, Error, Report, Scope, Side, TreePath,
    memory::{Memory, Traits},
    tests::{
        Pair, path,
        quirks::{Backup, back_up, restore},
    },
};

/// The troubles that come and go between rounds.
#[derive(Clone, Copy, Debug)]
struct Troubles {
    restores: bool,
    mounts: bool,
    truncates: bool,
    fills: bool,
}

struct Run {
    pair: Pair,
    traits: Traits,
    world: Arc<Mutex<World>>,
    troubles: Troubles,
    engine: Engine,
    is_new: bool,
    backup: Option<Backup>,
    /// Whether a backup has replaced the target since the last `--reset`.
    is_restored: bool,
    /// What backups have brought back, which a one-way mirror takes for the target's own files.
    returned: BTreeSet<Vec<u8>>,
}

impl Run {
    fn new(seed: u64, two_way: bool) -> Self {
        let (pair, traits, shared) = set_up(seed, two_way);
        let (mut world, mut quirks) = (shared.lock(), pair.quirks.lock());
        let (races, is_filesystem) = (world.races, !traits.atomic);
        let mut draw = |is_possible: bool| world.rng.random_ratio(1, 3) && is_possible;
        let troubles = Troubles {
            restores: draw(true),
            mounts: draw(is_filesystem),
            truncates: draw(is_filesystem),
            // A write that races with its file's displacement may end in the trash, which a full target gives up.
            fills: draw(!races),
        };
        let [aliases, hides, breaks, hangs, throttles, logs, in_target] = [
            is_filesystem && !(two_way && troubles.restores),
            true,
            true,
            true,
            true,
            !troubles.restores,
            two_way,
        ]
        .map(&mut draw);
        quirks.aliases.extend(aliases.then_some(("b", "B~1")));
        quirks.has_weak_versions = traits.coarse_clock;
        quirks.hides_capacity = hides;
        quirks.broken = breaks.then(|| {
            (
                path("c.txt"),
                if hangs {
                    ErrorKind::TimedOut
                } else {
                    ErrorKind::Other
                },
            )
        });
        world.disguised = aliases.then_some("b");
        world.throttled = throttles.then_some(0);
        world.logger = logs.then_some(if in_target { Side::Right } else { Side::Left });
        if let Some(side) = world.logger {
            world.append_to_log(side);
        }
        if traits.folds_case {
            world.names = &["a", "A", "b", "c.txt"];
        }
        world.history.push(format!(
            "{troubles:?} aliases: {aliases}, broken: {:?}",
            quirks.broken
        ));
        drop((world, quirks));
        Self {
            engine: pair.start(),
            pair,
            traits,
            world: shared,
            troubles,
            is_new: true,
            backup: None,
            is_restored: false,
            returned: BTreeSet::new(),
        }
    }

    fn restart(&mut self) {
        (self.engine, self.is_new) = (self.pair.start(), true);
    }

    /// Backs the target up, or restores it. What only the target had is then lost through no fault of the mirror.
    fn use_backup(&mut self) {
        let (right, mut world) = (&self.pair.right, self.world.lock());
        right.set_hook(|_, _| Ok(()));
        if let Some(backup) = self.backup.take() {
            // Copying a backup from before the mirror's first change over the target cannot be told from editing it.
            let series = |backup: &Backup| {
                let dirs = backup.iter().filter_map(|it| it.0.parent());
                BTreeSet::from_iter(dirs.filter(|it| it.name().starts_with(b"generation-")))
            };
            let deletes = world.rng.random() || series(&backup) != series(&back_up(right));
            restore(right, &backup, deletes);
            let kept = BTreeSet::from_iter(self.pair.left.files().into_values());
            world.live.retain(|it| kept.contains(it));
            world
                .history
                .push(format!("restore: {}", super::describe(right)));
            self.returned.extend(backup.into_iter().map(|it| it.2));
            self.is_restored = true;
        } else {
            world.history.push("backup".to_owned());
            self.backup = Some(back_up(right));
        }
        set_hooks(&self.pair, &self.world);
    }

    fn change_troubles(&mut self) {
        if self.troubles.restores && self.world.lock().rng.random_ratio(1, 3) {
            self.use_backup();
        }
        let (mut world, mut quirks) = (self.world.lock(), self.pair.quirks.lock());
        let files = self.pair.right.files();
        let dir = files
            .keys()
            .find_map(|it| it.ancestors().find(|dir| dir.components().count() == 1));
        // A user who moved the mount point away would meet EBUSY.
        quirks.mount = dir
            .filter(|_| self.troubles.mounts && !world.races && world.rng.random())
            .map(|dir| {
                let disk = Memory::new();
                disk.put("a", b"another disk");
                (dir, Arc::new(disk))
            });
        quirks.listing_limit = (self.troubles.truncates && world.rng.random()).then_some(2);
        let own = self
            .pair
            .right
            .trash()
            .keys()
            .filter(|it| it.to_string().contains("/preserved-"))
            .count();
        quirks.capacity = self
            .troubles
            .fills
            .then(|| files.len() + self.pair.left.files().len() + own + 1);
        world.history.push(format!(
            "mount {:?}, limit {:?}, capacity {:?}",
            quirks.mount.as_ref().map(|it| &it.0),
            quirks.listing_limit,
            quirks.capacity
        ));
    }

    /// A round of a continuous mirror. If it refuses a restored target, its user follows the advice.
    fn round(&mut self) -> Result<Report, Error> {
        self.world.lock().history.push("round".to_owned());
        let result = if std::mem::take(&mut self.is_new) {
            self.engine.round(Scope::Full, &())
        } else {
            self.engine
                .poll(Side::Right, Duration::MAX)
                .and_then(|mut poll| {
                    poll.hints.append(&mut self.world.lock().hints);
                    self.engine.round(Scope::Hinted(&poll.hints), &())
                })
        };
        if result
            .as_ref()
            .is_err_and(|it| matches!(it, Error::Identity(_)) || it.to_string().contains("--reset"))
        {
            self.world
                .lock()
                .require(self.is_restored, "a target was wrongly refused");
            self.world.lock().history.push("reset".to_owned());
            self.is_restored = false;
            self.pair.reset();
            self.restart();
            return self.round();
        }
        result
    }

    /// Checks that the sides agree, apart from the subtrees in `excused` and those that were reported as skipped.
    fn check_convergence(&self, mut excused: Vec<TreePath>, report: &Report) {
        excused.extend(report.skipped.iter().map(|it| it.path.clone()));
        let world = self.world.lock();
        let [mut left, mut right] = world.trees.each_ref().map(|tree| tree.files());
        for files in [&mut left, &mut right] {
            files.retain(|path, _| !excused.iter().any(|it| path.starts_with(it)));
        }
        right.retain(|path, content| {
            world.two_way || left.contains_key(path) || !self.returned.contains(content)
        });
        world.require(
            left == right,
            &format!("the sides did not converge: {report:?}"),
        );
    }

    fn check_safety(&self, trash_counts: bool) {
        let world = self.world.lock();
        world.check_whole_files();
        world.check_survival(trash_counts);
        let has_alias = self
            .pair
            .left
            .files()
            .keys()
            .any(|it| it.to_string().contains('~'));
        world.require(!has_alias, "an alias has reached the volume");
    }
}

fn run(seed: u64, two_way: bool) {
    println!("seed {seed}");
    let mut run = Run::new(seed, two_way);
    for step in 0..10 {
        (0..=step % 4).for_each(|_| run.world.lock().act_anywhere());
        run.change_troubles();
        let result = run.round();
        let mut world = run.world.lock();
        world.require(result.is_ok() || world.faults, &format!("{result:?}"));
        if world.rng.random() {
            run.pair.right.tick();
        }
        let has_crashed = world.may_crash();
        drop(world);
        if has_crashed {
            run.restart();
        }
        run.check_safety(true);
    }
    let races = std::mem::take(&mut run.world.lock().races);
    let faults = std::mem::take(&mut run.world.lock().faults);
    // A broken file, a growing one and a full target do not stop the rest.
    (
        run.troubles.restores,
        run.troubles.mounts,
        run.troubles.truncates,
    ) = (false, false, false);
    for _ in 0..3 {
        run.change_troubles();
        run.round().unwrap();
        run.pair.right.tick();
    }
    run.restart();
    let (report, broken) = (run.round().unwrap(), run.pair.quirks.lock().broken.take());
    run.check_convergence(
        Vec::from_iter(broken.map(|it| it.0).into_iter().chain([path("log")])),
        &report,
    );
    let logger = run.world.lock().logger.take();
    let has_log = |tree: &Memory| tree.files().contains_key(&path("log"));
    run.world.lock().require(
        logger.is_none() || (has_log(&run.pair.left) && has_log(&run.pair.right)),
        "the log did not arrive",
    );

    run.change_troubles();
    let (report, further) = (run.round().unwrap(), run.pair.sync());
    run.check_safety(
        !two_way || (races && (faults || run.traits.atomic || run.traits.coarse_clock)),
    );
    run.check_convergence(Vec::new(), &further);
    let is_idle = report.is_complete() && further.changes() == 0;
    run.world.lock().require(
        is_idle,
        &format!("a further round has work: {report:?} {further:?}"),
    );
}

#[test]
fn one_way() {
    seeds().for_each(|seed| run(seed, false));
}

#[test]
fn two_way() {
    seeds().for_each(|seed| run(seed, true));
}
