//! Carrying out a plan in batches that share their syncs: stage, sync, journal intents, install, sync, record.

use std::{
    io,
    time::{Duration, Instant},
};

use parking_lot::Mutex;
use polyfs_collections::{CompactSort as _, SortedSet};
use polyfs_threads::parallel;

use crate::{
    Error, Event, Operation, Side, TreePath,
    base::{Change, Content, Intent, Record},
    commit::{commit, verify_trees},
    copy::{Copy, Prepared, Staged},
    eviction::{BLOCK_BYTES, Evictable},
    install::Installer,
    journal::State,
    links,
    moves::{self, Origins},
    pass::Pass,
    plan::{Action, Item},
    remote::is_full,
    transfer::LARGE_BYTES,
    trash::WatchList,
};

/// A batch starts no transfer after this time, so that files keep appearing over a slow link.
const STAGING_TIME: Duration = Duration::from_secs(2);

#[derive(Clone, Copy)]
struct Step<'a> {
    item: &'a Item,
    action: Action,
}

impl Step<'_> {
    /// Steps of equal rank are independent. Removals come last, so a renamed file is never missing under both names.
    fn rank(&self) -> (u8, usize) {
        let depth = || self.item.path.components().count();
        match self.action {
            Action::CreateDir(_) => (0, depth()),
            Action::Remove(side) if self.item.is_dir(side) => (3, usize::MAX - depth()),
            Action::Remove(_) => (2, 0),
            _ => (1, 0),
        }
    }

    /// The size of the file, if this is a copy.
    fn bytes(&self) -> Option<u64> {
        let Action::Copy(to) = self.action else {
            return None;
        };
        Some(self.item.entries[to.other()]?.size)
    }

    /// The side that it changes.
    fn side(&self) -> Option<Side> {
        match self.action {
            Action::Copy(side)
            | Action::CreateDir(side)
            | Action::Remove(side)
            | Action::Conflict(side) => Some(side),
            _ => None,
        }
    }

    fn intent(&self, staged: Option<&Staged>) -> Option<Intent> {
        let (side, content) = match self.action {
            Action::Copy(to) => (
                to,
                staged
                    .and_then(|staged| Content::of(&staged.entry))
                    .or(Some(Content::UNKNOWN)),
            ),
            Action::CreateDir(to) => (to, Some(Content::DIRECTORY)),
            Action::Remove(side) | Action::Conflict(side) => (side, None),
            _ => return None,
        };
        Some(Intent { side, content })
    }
}

/// How far a pass has got in finding space.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Phase {
    /// Steps run in parallel, and those that lack space are set aside.
    First,
    /// They run one at a time, so that a large file does not take the space of small ones.
    Retry,
    /// The trash has nothing left to give.
    Last,
}

struct Applier<'a> {
    pass: &'a Pass<'a>,
    origins: Origins<'a>,
    watched: &'a WatchList,
    phase: Phase,
    /// Directories that could not be created. Their names may belong to links or to other spellings.
    missing_dirs: Mutex<SortedSet<TreePath>>,
    /// The paths that failed for lack of space.
    cramped: Mutex<SortedSet<TreePath>>,
}

/// Applies the actions, or only reports them in a dry run.
pub(crate) fn apply(
    pass: &Pass<'_>,
    state: &mut State,
    items: &[Item],
    actions: &[Action],
    watched: &WatchList,
) -> Result<(), Error> {
    let mut steps = Vec::new();
    for (item, &action) in items.iter().zip(actions) {
        match action {
            Action::None => {}
            Action::Foreign => pass.outcome().report.foreign += 1,
            Action::Obstructed => pass.skip(
                &item.path,
                "the target has a directory with its own files here; move it aside",
            ),
            _ => steps.push(Step { item, action }),
        }
    }
    steps.sort_by_cached_key(Step::rank);
    let sizes = || steps.iter().filter_map(Step::bytes);
    let (files, bytes) = (sizes().count() as u64, sizes().fold(0, u64::saturating_add));
    if files > 0 {
        pass.observer.event(Event::Planned { files, bytes });
    }
    if pass.options.dry_run {
        pass.outcome().report.bytes = bytes;
        steps.iter().for_each(|step| announce(pass, step));
        return Ok(());
    }
    let mut applier = Applier {
        pass,
        origins: moves::find(pass, items, actions),
        watched,
        phase: Phase::First,
        missing_dirs: Mutex::default(),
        cramped: Mutex::default(),
    };
    applier.record_resolved_intents(state, items)?;
    applier.run(state, &steps)?;
    // A briefcase reclaims its space between rounds.
    for side in Side::BOTH
        .into_iter()
        .filter(|&side| !pass.trees[side].is_transactional())
    {
        applier.retry_cramped(state, side, &steps)?;
    }
    let unlinked = std::mem::take(&mut pass.outcome().unlinked);
    links::restore(pass, state.base(), &unlinked);
    commit(pass, state, Vec::new()).and_then(|()| pass.check())
}

fn announce(pass: &Pass<'_>, step: &Step<'_>) {
    let (item, may_skip_trash) = (step.item, false);
    let merge = (step.action == Action::Agree && item.content(Side::Left).is_some())
        .then(|| {
            pass.attempt(&item.path, || {
                Installer {
                    pass,
                    item,
                    may_skip_trash,
                }
                .merge()
            })
        })
        .flatten();
    for side in Side::BOTH {
        let operation = match step.action {
            Action::Copy(s) if s == side => Operation::Copy,
            Action::CreateDir(s) if s == side => Operation::CreateDir,
            Action::Remove(s) if s == side => Operation::Remove,
            Action::Conflict(s) if s == side => Operation::Conflict,
            Action::Agree
                if merge
                    .as_ref()
                    .is_some_and(|it| it.wanted(side) != it.now[side]) =>
            {
                Operation::SetAttributes
            }
            _ => continue,
        };
        pass.applied(side, operation, &step.item.path);
        // After a change of type, a real round creates the replacement in its next pass.
        if let (Operation::Remove, Some(other)) = (operation, step.item.entries[side.other()]) {
            pass.applied(
                side,
                if other.is_dir() {
                    Operation::CreateDir
                } else {
                    Operation::Copy
                },
                &step.item.path,
            );
        }
    }
}

impl<'a> Applier<'a> {
    fn run(&self, state: &mut State, mut rest: &[Step<'_>]) -> Result<(), Error> {
        let options = self.pass.options;
        while !rest.is_empty() {
            let mut bytes = 0_u64;
            let batch = rest.iter().take(options.batch_files).take_while(|step| {
                bytes = bytes.saturating_add(step.bytes().unwrap_or(0));
                bytes <= options.batch_bytes
            });
            let length = batch.count().max(1);
            rest = &rest[self.run_batch(state, &rest[..length])?..];
        }
        Ok(())
    }

    /// Repeats the steps that lacked space on one side, smallest first, and evicts trash for those that can then fit.
    fn retry_cramped(
        &mut self,
        state: &mut State,
        side: Side,
        steps: &[Step<'_>],
    ) -> Result<(), Error> {
        let (pass, tree) = (self.pass, &self.pass.trees[side]);
        let needed = |step: &Step<'_>| {
            self.copy(step)
                .map_or(0, |it| it.data_bytes())
                .max(BLOCK_BYTES)
        };
        let is_cramped = |step: &&Step<'_>| {
            step.side() == Some(side) && self.cramped.lock().contains(&step.item.path)
        };
        let mut waiting = Vec::from_iter(
            steps
                .iter()
                .filter(is_cramped)
                .map(|step| (needed(step), *step)),
        );
        if waiting.is_empty() {
            return Ok(());
        }
        waiting.compact_sort_by_key(|(bytes, _)| *bytes);
        let mut trash = self.evictable(side)?;
        // Some quotas do not show as free space, so each failure doubles what is evicted.
        let mut least = 0;
        while !waiting.is_empty() {
            let space = tree.remote.space().ok().flatten();
            let available = space.map(|it| it.available_bytes);
            let budget = available.map_or(u64::MAX, |it| it.saturating_add(trash.bytes()));
            let mut total = 0_u64;
            let fitting = waiting.iter().take_while(|(bytes, _)| {
                let fits = total.saturating_add(*bytes) <= budget;
                total = total.saturating_add(if fits { *bytes } else { 0 });
                fits
            });
            let count = fitting.count();
            if count == 0 {
                // Zeros or compression may still let a file fit. Finding out fills the tree, so each version gets one try.
                let version = |step: &Step<'_>| Some(step.item.entries[side.other()]?.version);
                let is_untried = |step: &Step<'_>| {
                    step.bytes().is_none_or(|size| size <= LARGE_BYTES)
                        || version(step).is_none_or(|it| {
                            tree.too_large.lock().insert(step.item.path.clone(), it) != Some(it)
                        })
                };
                waiting.retain(|(_, step)| is_untried(step));
            }
            let lacking = available.map_or(0, |it| total.saturating_sub(it));
            // The control directory needs a few inodes too.
            let files = space
                .and_then(|it| it.files)
                .map_or(0, |(free, _)| (count as u64 + 4).saturating_sub(free));
            let lacking = lacking.max(trash.bytes_of(files));
            let is_last = count == 0 || trash.bytes() == 0;
            if !is_last {
                trash
                    .evict(lacking.max(least))
                    .map_err(Error::Unavailable)?;
            }
            self.phase = if is_last { Phase::Last } else { Phase::Retry };
            let tried =
                Vec::from_iter(waiting.drain(..if is_last { waiting.len() } else { count }));
            let paths = SortedSet::from_iter(tried.iter().map(|(_, step)| &step.item.path));
            pass.outcome()
                .report
                .failed
                .retain(|it| !paths.contains(&it.path));
            self.cramped.lock().retain(|it| !paths.contains(it));
            self.missing_dirs.lock().retain(|it| !paths.contains(it));
            let mut batch = Vec::from_iter(tried.iter().map(|(_, step)| *step));
            batch.compact_sort_by_key(Step::rank);
            // Removals go first here, since they may free what the others need.
            let (others, removals) =
                batch.split_at(batch.partition_point(|it| !matches!(it.action, Action::Remove(_))));
            let before = pass.transferred();
            for steps in [removals, others] {
                tree.expect_space();
                self.run(state, steps)?;
            }
            let failed = tried
                .iter()
                .filter(|(_, step)| !is_last && self.cramped.lock().contains(&step.item.path));
            let mut failed = Vec::from_iter(failed.copied());
            if failed.iter().all(|(_, step)| step.bytes().is_some()) {
                // Where the limit is hidden, no more was free than the failed transfers got through.
                let limit = (pass.transferred() - before).saturating_add(trash.bytes());
                failed.retain(|(bytes, _)| *bytes <= limit);
            }
            least = failed
                .first()
                .map_or(0, |(bytes, _)| (bytes / 4).max(least.saturating_mul(2)));
            waiting.splice(..0, failed);
        }
        Ok(())
    }

    /// The trash that may go, without the files that users have written there.
    fn evictable(&self, side: Side) -> Result<Evictable<'a>, Error> {
        let (pass, tree) = (self.pass, &self.pass.trees[side]);
        let mut trash = Evictable::list(tree).map_err(Error::Unavailable)?;
        let mut written = self.watched.written(pass.trees);
        let displaced = pass.outcome().displaced.clone();
        written.extend(
            displaced
                .into_iter()
                .filter(|it| it.is_written(pass.trees))
                .map(|it| it.place),
        );
        trash.spare(|place| written.contains(place));
        if tree.is_volume() && trash.bytes() > 0 {
            // A volume credits the space of failed transfers about that late.
            std::thread::sleep(pass.options.retry_delay);
        }
        Ok(trash)
    }

    fn copy<'s>(&'s self, step: &Step<'s>) -> Option<Copy<'s>> {
        let (Action::Copy(to) | Action::CreateDir(to)) = step.action else {
            return None;
        };
        let (pass, item) = (self.pass, step.item);
        Some(Copy {
            pass,
            item,
            to,
            origin: self.origins.get(&item.path).copied(),
        })
    }

    fn threads(&self) -> usize {
        if self.phase == Phase::First {
            self.pass.threads()
        } else {
            1
        }
    }

    /// Records the outcome of old intents before new ones replace them.
    fn record_resolved_intents(&self, state: &mut State, items: &[Item]) -> Result<(), Error> {
        let mut changes = Vec::new();
        for item in items
            .iter()
            .filter(|item| !item.blocked && state.base().intent(&item.path).is_some())
        {
            self.mark_unsynced(&item.path);
            changes.push(Change::Record(item.path.clone(), item.base()));
        }
        if !changes.is_empty() {
            verify_trees(self.pass, state)?;
        }
        commit(self.pass, state, changes)
    }

    /// Returns the number of steps that it took on.
    fn run_batch(&self, state: &mut State, steps: &[Step<'_>]) -> Result<usize, Error> {
        let (pass, started) = (self.pass, Instant::now());
        verify_trees(pass, state)?;
        let proceed = || started.elapsed() < STAGING_TIME;
        let staged = parallel::map_while(self.threads(), steps, proceed, |step| {
            self.attempt(step, || {
                self.copy(step)
                    .map(|it| it.prepare(self.phase == Phase::First))
                    .transpose()
            })
        });
        pass.check()?;
        let taken = staged.len();
        let ready: Vec<_> = steps
            .iter()
            .zip(staged)
            .filter_map(|(step, staged)| Some((step, staged?)))
            .collect();

        let mut intents = Vec::new();
        for (step, prepared) in &ready {
            let staged = prepared.as_ref().and_then(|it| it.staged.as_ref());
            let Some(intent) = step.intent(staged) else {
                continue;
            };
            if pass.options.two_way {
                pass.trees[intent.side.other()].mark_unsynced(&step.item.path);
            }
            if !pass.trees[intent.side].is_transactional() {
                intents.push(Change::Intent(step.item.path.clone(), intent));
            }
            if let Some(renamed) = staged.filter(|staged| !staged.path.is_control()) {
                intents.push(Change::Intent(
                    renamed.path.clone(),
                    Intent {
                        content: None,
                        ..intent
                    },
                ));
            }
        }
        commit(pass, state, intents)?;

        // Where `NoReplace` is a lookup and a rename, two spellings of one name must not race.
        let threads = if pass.trees.iter().any(|tree| tree.folds_case()) {
            1
        } else {
            self.threads()
        };
        let mut changes = Vec::new();
        for group in ready.chunk_by(|a, b| a.0.rank() == b.0.rank()) {
            let records = parallel::map(threads, group, |(step, prepared)| {
                self.attempt(step, || self.install(step, prepared.as_ref()))
            });
            for ((Step { item, action }, _), record) in group.iter().zip(records) {
                let Some(record) =
                    record.filter(|new| *action != Action::Agree || *new != item.base())
                else {
                    continue;
                };
                match *action {
                    Action::Copy(side)
                    | Action::CreateDir(side)
                    | Action::Remove(side)
                    | Action::Conflict(side) => {
                        pass.trees[side].mark_unsynced(&item.path);
                    }
                    _ if item.is_unchanged(Side::Left) => {}
                    _ => self.mark_unsynced(&item.path),
                }
                changes.push(Change::Record(item.path.clone(), record));
            }
        }
        let committed = commit(pass, state, changes);
        pass.check().and(committed).map(|()| taken)
    }

    /// Runs work for a step, unless its directory is missing.
    fn attempt<T>(&self, step: &Step<'_>, work: impl FnOnce() -> io::Result<T>) -> Option<T> {
        let path = &step.item.path;
        let result = match path
            .parent()
            .filter(|dir| self.missing_dirs.lock().contains(dir))
        {
            Some(dir) => {
                let mut cramped = self.cramped.lock();
                if cramped.contains(&dir) {
                    cramped.insert(path.clone());
                }
                None
            }
            None => self.pass.attempt(path, || {
                work().inspect_err(|error| {
                    if self.lacks_space(step, error) {
                        self.cramped.lock().insert(path.clone());
                    }
                })
            }),
        };
        if result.is_none() && matches!(step.action, Action::CreateDir(_)) {
            self.missing_dirs.lock().insert(path.clone());
        }
        result
    }

    /// SFTP has one error for most causes, so the free space decides there.
    fn lacks_space(&self, step: &Step<'_>, error: &io::Error) -> bool {
        let is_low = |side: Side| {
            let needed = step.bytes().unwrap_or(0).saturating_add(LARGE_BYTES);
            self.pass.trees[side]
                .available_bytes()
                .is_some_and(|it| it < needed)
        };
        let is_vague = |side: Side| {
            self.pass.trees[side].capabilities.slow_reads && error.kind() == io::ErrorKind::Other
        };
        is_full(error)
            || step
                .side()
                .is_some_and(|side| is_vague(side) && is_low(side))
    }

    fn install(&self, step: &Step<'_>, prepared: Option<&Prepared>) -> io::Result<Option<Record>> {
        let installer = Installer {
            pass: self.pass,
            item: step.item,
            may_skip_trash: self.phase == Phase::Last,
        };
        match self.copy(step).zip(prepared) {
            Some((copy, prepared)) => installer.finish(&copy, prepared).map(Some),
            None => installer.run(step.action),
        }
    }

    /// If a side lost a recorded version in a power failure, that would look like a user's change.
    fn mark_unsynced(&self, path: &TreePath) {
        self.pass.trees[Side::Right].mark_unsynced(path);
        if self.pass.options.two_way {
            self.pass.trees[Side::Left].mark_unsynced(path);
        }
    }
}
