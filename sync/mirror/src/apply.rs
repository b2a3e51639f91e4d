//! Carrying out a plan in batches that share their syncs: stage, sync, journal intents, install, sync, record.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    time::{Duration, Instant},
};

use parking_lot::Mutex;

use crate::{
    Attributes, Error, Event, Hash, Kind, Operation, Side, TreePath,
    base::{Change, Content, Intent},
    install::{Installer, Staged},
    journal::State,
    parallel,
    pass::{Pass, verify_identity},
    plan::{Action, Item},
    planted, transfer,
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

/// Files about to be removed, by side, size and hash. A new file with the same content is renamed instead of copied.
type Reusable<'a> = BTreeMap<(Side, u64), BTreeMap<Hash, Vec<&'a Item>>>;

struct Applier<'a> {
    pass: &'a Pass<'a>,
    reusable: Mutex<Reusable<'a>>,
    /// Directories that could not be created. Their names may belong to links or to other spellings.
    missing_dirs: Mutex<BTreeSet<TreePath>>,
}

/// Applies the actions, or only reports them in a dry run.
pub(crate) fn apply(
    pass: &Pass<'_>,
    state: &mut State,
    items: &[Item],
    actions: &[Action],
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
    let applier = Applier {
        pass,
        reusable: Mutex::new(reusable(pass, &steps)),
        missing_dirs: Mutex::default(),
    };
    applier.record_resolved_intents(state, items)?;
    let mut rest = &steps[..];
    while !rest.is_empty() {
        let mut bytes = 0_u64;
        let batch = rest
            .iter()
            .take(pass.options.batch_files)
            .take_while(|step| {
                bytes = bytes.saturating_add(step.bytes().unwrap_or(0));
                bytes <= pass.options.batch_bytes
            });
        let length = batch.count().max(1);
        rest = &rest[applier.run_batch(state, &rest[..length])?..];
    }
    Ok(())
}

fn announce(pass: &Pass<'_>, step: &Step<'_>) {
    for side in Side::BOTH {
        let operation = match step.action {
            Action::Copy(s) if s == side => Operation::Copy,
            Action::CreateDir(s) if s == side => Operation::CreateDir,
            Action::Remove(s) if s == side => Operation::Remove,
            Action::Conflict(s) if s == side => Operation::Conflict,
            Action::Agree
                if step.item.attribute_changes(side, pass.options.two_way)
                    != Attributes::default() =>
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

fn reusable<'a>(pass: &Pass<'_>, steps: &[Step<'a>]) -> Reusable<'a> {
    let mut files = Reusable::new();
    for step in steps {
        if let Action::Remove(side) = step.action
            && let Some(Content {
                kind: Kind::File,
                size,
                hash,
            }) = step.item.content(side)
            && step.item.is_unchanged(side)
            && size > pass.options.segment_bytes / 256
            && !pass.trees[side.other()].capabilities.slow_reads
        {
            files
                .entry((side, size))
                .or_default()
                .entry(hash)
                .or_default()
                .push(step.item);
        }
    }
    files
}

impl Applier<'_> {
    /// Records the outcome of old intents before new ones replace them.
    fn record_resolved_intents(&self, state: &mut State, items: &[Item]) -> Result<(), Error> {
        let mut changes = Vec::new();
        for item in items
            .iter()
            .filter(|item| !item.blocked && state.base().intent(&item.path).is_some())
        {
            self.mark_unsynced(&item.path);
            changes.push(Change::Record(item.path.clone(), item.base));
        }
        if !changes.is_empty() {
            self.verify_identities(state)?;
        }
        self.commit(state, changes)
    }

    /// Returns the number of steps that it took on.
    fn run_batch(&self, state: &mut State, steps: &[Step<'_>]) -> Result<usize, Error> {
        let (pass, started) = (self.pass, Instant::now());
        self.verify_identities(state)?;
        let proceed = || started.elapsed() < STAGING_TIME;
        let staged = parallel::map_while(pass.threads(), steps, proceed, |step| {
            self.attempt(step, || self.stage(step))
        });
        pass.check()?;
        let taken = staged.len();
        let ready: Vec<_> = steps
            .iter()
            .zip(staged)
            .filter_map(|(step, staged)| Some((step, staged?)))
            .collect();

        let mut intents = Vec::new();
        for (step, staged) in &ready {
            let Some(intent) = step.intent(staged.as_ref()) else {
                continue;
            };
            if pass.options.two_way {
                pass.trees[intent.side.other()].mark_unsynced(&step.item.path);
            }
            if !pass.trees[intent.side].is_transactional() {
                intents.push(Change::Intent(step.item.path.clone(), intent));
            }
            if let Some(renamed) = staged.as_ref().filter(|staged| !staged.path.is_control()) {
                intents.push(Change::Intent(
                    renamed.path.clone(),
                    Intent {
                        content: None,
                        ..intent
                    },
                ));
            }
        }
        self.commit(state, intents)?;

        // Where `NoReplace` is a lookup and a rename, two spellings of one name must not race.
        let threads = if pass.trees.iter().any(|tree| tree.folds_case()) {
            1
        } else {
            pass.threads()
        };
        let mut changes = Vec::new();
        for group in ready.chunk_by(|a, b| a.0.rank() == b.0.rank()) {
            let records = parallel::map(threads, group, |(step, staged)| {
                self.attempt(step, || {
                    Installer {
                        pass,
                        item: step.item,
                    }
                    .run(step.action, staged.as_ref())
                })
            });
            for ((Step { item, action }, _), record) in group.iter().zip(records) {
                let Some(record) =
                    record.filter(|new| *action != Action::Agree || *new != item.base)
                else {
                    continue;
                };
                match *action {
                    _ if planted!("mirror_records_before_sync") => {}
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
        let committed = self.commit(state, changes);
        pass.check().and(committed).map(|()| taken)
    }

    /// Runs work for a step, unless its directory is missing.
    fn attempt<T>(&self, step: &Step<'_>, work: impl FnOnce() -> io::Result<T>) -> Option<T> {
        let path = &step.item.path;
        let orphaned = path
            .parent()
            .is_some_and(|dir| self.missing_dirs.lock().contains(&dir));
        let result = if orphaned {
            None
        } else {
            self.pass.attempt(path, work)
        };
        if result.is_none() && matches!(step.action, Action::CreateDir(_)) {
            self.missing_dirs.lock().insert(path.clone());
        }
        result
    }

    fn stage(&self, step: &Step<'_>) -> io::Result<Option<Staged>> {
        let (Action::Copy(to) | Action::CreateDir(to)) = step.action else {
            return Ok(None);
        };
        let (pass, item) = (self.pass, step.item);
        let installer = Installer { pass, item };
        installer.check_collision(to)?;
        if item.is_dir(to.other()) || !pass.trees[to].is_staged() {
            return Ok(None);
        }
        let transfer = installer.transfer(to);
        let (source, key) = (transfer.source, (to, transfer.source.size));
        if source.kind == Kind::File
            && item.entries[to].is_none()
            && self.reusable.lock().contains_key(&key)
        {
            let hash = source
                .hash
                .map_or_else(|| transfer::hash(pass, to.other(), &item.path, source), Ok)?;
            let old = self
                .reusable
                .lock()
                .get_mut(&key)
                .and_then(|files| files.get_mut(&hash)?.pop());
            if let Some(old) = old
                && let Some(entry) = old.entries[to]
            {
                pass.observer.event(Event::Transferred(entry.size));
                return Ok(Some(Staged {
                    path: old.path.clone(),
                    entry,
                }));
            }
        }
        transfer
            .stage()
            .map(|(path, entry)| Some(Staged { path, entry }))
    }

    /// If a side lost a recorded version in a power failure, that would look like a user's change.
    fn mark_unsynced(&self, path: &TreePath) {
        self.pass.trees[Side::Right].mark_unsynced(path);
        if self.pass.options.two_way {
            self.pass.trees[Side::Left].mark_unsynced(path);
        }
    }

    fn verify_identities(&self, state: &State) -> Result<(), Error> {
        Side::BOTH
            .into_iter()
            .try_for_each(|side| verify_identity(&self.pass.trees[side], side, state.base()))
    }

    fn commit(&self, state: &mut State, changes: Vec<Change>) -> Result<(), Error> {
        self.pass
            .trees
            .iter()
            .try_for_each(|tree| tree.sync())
            .map_err(Error::Unavailable)?;
        state.commit(changes)
    }
}
