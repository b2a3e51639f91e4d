//! Rounds of synchronisation, and the state that lasts between them.

use std::{
    collections::BTreeSet,
    io::{self, ErrorKind},
    mem,
    sync::Arc,
    time::{Duration, Instant},
};

use parking_lot::Mutex;

use crate::{
    Attributes, Base, Error, Journal, Observer, Options, Poll, Problem, Remote, Report, Scope,
    Side, TreePath,
    apply::apply,
    base::Change,
    checkpoint::{Checkpoint, path_key},
    claim,
    guard::Guard,
    identity,
    journal::State,
    pass::{Outcome, Pass, unix_time, verify_identity},
    pending::{Pending, Reason, Selection},
    plan,
    poll::Poller,
    scan::Scanner,
    trash::{self, WatchList},
    tree::Tree,
};

/// Conflicts, changes of type and races each take another pass.
const MAX_PASSES: usize = 4;
const EXPIRY_INTERVAL: Duration = Duration::from_secs(3600);
/// How long emptying the trash may delay a hinted round.
const EXPIRY_BUDGET: Duration = Duration::from_secs(1);

/// Keeps two trees in agreement. Only one engine may use a base at a time.
pub struct Engine {
    trees: [Tree; 2],
    options: Options,
    state: State,
    /// The scope of the current round. A failed round leaves it to the next.
    selection: Selection,
    pending: Pending,
    guard: Guard,
    watched: WatchList,
    pollers: [Poller; 2],
    /// Whether an interrupted round may have left temporary files.
    has_leftovers: bool,
    next_expiry: Instant,
}

impl Engine {
    /// Does no I/O. `base` is what `journal` last stored. Retries are not stored, so the first round should be full.
    pub fn new(
        left: Arc<dyn Remote>,
        right: Arc<dyn Remote>,
        base: Base,
        journal: Box<dyn Journal>,
        mut options: Options,
    ) -> Result<Self, Error> {
        options.name = options
            .name
            .chars()
            .take(40)
            .map(|c| if c.is_ascii_alphanumeric() { c } else { '-' })
            .collect();
        options.segment_bytes = options.segment_bytes.max(1);
        let trees = [left, right].map(|remote| Tree::new(remote, &options.name));
        if options.two_way && trees.iter().any(|tree| !tree.capabilities.two_way) {
            return Err(Error::OneWayOnly);
        }
        Ok(Self {
            trees,
            options,
            state: State::new(base, journal),
            selection: Selection::default(),
            pending: Pending::default(),
            guard: Guard::default(),
            watched: WatchList::default(),
            pollers: Default::default(),
            has_leftovers: true,
            next_expiry: Instant::now(),
        })
    }

    /// The last agreed state.
    #[must_use]
    pub fn base(&self) -> &Base {
        self.state.base()
    }

    /// The number of paths that failed, or whose deletion is withheld.
    #[must_use]
    pub fn pending(&self) -> usize {
        self.pending.count(|reason| reason != Reason::Unsettled)
    }

    /// Whether a round without hints has work to do.
    #[must_use]
    pub fn is_due(&self) -> bool {
        let now = Instant::now();
        !self.selection.is_empty()
            || self.pending.due(now).next().is_some()
            || self.watched.is_due(now)
            || self.next_expiry <= now
    }

    /// Lists one side for about `budget`, continuing the previous call's walk, and returns hints for a round.
    pub fn poll(&mut self, side: Side, budget: Duration) -> Result<Poll, Error> {
        let (tree, base) = (&mut self.trees[side], self.state.base());
        let result = tree
            .remote
            .begin()
            .map_err(Error::Unavailable)
            .and_then(|()| {
                verify_identity(tree, side, base)?;
                self.pollers[side]
                    .poll(tree, side, base, budget)
                    .map_err(Error::Unavailable)
            });
        tree.end();
        let mut poll = result?;
        poll.hints.retain(|hint| !self.pending.contains(&hint.path));
        Ok(poll)
    }

    /// Synchronises the paths in `scope`. All that the report counts is durable.
    pub fn round(&mut self, scope: Scope<'_>, observer: &dyn Observer) -> Result<Report, Error> {
        match scope {
            Scope::Full => self.selection.add(&TreePath::root(), true),
            Scope::Hinted(hints) => hints
                .iter()
                .for_each(|hint| self.selection.add(&hint.path, hint.recursive)),
        }
        self.pending
            .due(Instant::now())
            .for_each(|path| self.selection.add(path, true));
        self.guard.start_round(&self.pending);
        let outcome = Mutex::default();
        let result = self.run_passes(observer, &outcome);
        let report = self.carry_over(outcome.into_inner());
        let result = result.and_then(|()| self.release_guard());
        if result.is_ok() {
            self.selection = Selection::default();
            self.has_leftovers |= !report.failed.is_empty();
            self.clean_up(scope, observer);
        } else {
            self.has_leftovers = true;
        }
        self.trees.iter_mut().for_each(Tree::end);
        result.map(|()| report)
    }

    /// Forgets a mass deletion once it is permitted or undone. A failed path may still hide part of it.
    fn release_guard(&mut self) -> Result<(), Error> {
        let is_resolved = self.options.allow_mass_delete || self.pending() == 0;
        if is_resolved && !self.options.dry_run && self.base().withheld_peak().is_some() {
            self.state.commit(vec![Change::WithheldPeak(None)])?;
        }
        Ok(())
    }

    fn is_written(&self, side: Side) -> bool {
        !self.options.dry_run && (self.options.two_way || side == Side::Right)
    }

    /// Connects to a tree and checks or creates its identity. Returns whether its root exists.
    fn open(&mut self, side: Side) -> Result<bool, Error> {
        self.trees[side]
            .remote
            .begin()
            .map_err(Error::Unavailable)?;
        verify_identity(&self.trees[side], side, self.state.base())?;
        if self.base().identity(side).is_none() {
            if !self.ensure_root(side).map_err(Error::Unavailable)? {
                return Ok(false);
            }
            let tree = &self.trees[side];
            let identity = match (tree.capabilities.needs_identity, self.is_written(side)) {
                (false, _) => Ok(None),
                (true, false) => identity::read(&*tree.remote),
                (true, true) => identity::ensure(&*tree.remote).map(Some),
            };
            match identity.map_err(Error::Unavailable)? {
                Some(identity) if !self.options.dry_run => {
                    self.state.commit(vec![Change::Identity(side, identity)])?
                }
                _ => return Ok(true),
            }
        }
        self.trees[side].probe().map_err(Error::Unavailable)?;
        Ok(true)
    }

    /// Creates the root of a new target, except in a dry run. Returns whether it exists.
    fn ensure_root(&self, side: Side) -> io::Result<bool> {
        let (remote, root) = (&self.trees[side].remote, TreePath::root());
        match remote.stat(&root)? {
            Some(entry) if entry.is_dir() => Ok(true),
            Some(_) => Err(ErrorKind::NotADirectory.into()),
            None if !self.base().is_empty() || (side == Side::Left && !self.options.two_way) => {
                Err(io::Error::new(
                    ErrorKind::NotFound,
                    "the directory does not exist",
                ))
            }
            None if self.options.dry_run => Ok(false),
            None => {
                // The copy of a private tree must be private too.
                let source = if side == Side::Right {
                    self.trees[Side::Left].remote.stat(&root)?
                } else {
                    None
                };
                remote
                    .create_dir(
                        &root,
                        source.map_or_else(Attributes::default, |entry| entry.attributes),
                    )
                    .map(|()| true)
            }
        }
    }

    fn run_passes(
        &mut self,
        observer: &dyn Observer,
        outcome: &Mutex<Outcome>,
    ) -> Result<(), Error> {
        if observer.cancelled() {
            return Err(Error::Cancelled);
        }
        let present = [self.open(Side::Left)?, self.open(Side::Right)?];
        if self.selection.is_recursive(&TreePath::root()) {
            claim::ensure(&*self.trees[Side::Right].remote, &self.options)?;
        }
        self.watched
            .check(&Pass::new(&self.trees, &self.options, observer, outcome));
        let mut selection = self.selection.clone();
        for _ in 0..MAX_PASSES {
            let pass = Pass::new(&self.trees, &self.options, observer, outcome);
            let removed = {
                let Outcome { again, report, .. } = &mut *pass.outcome();
                for path in mem::take(again) {
                    selection.add(&path, true);
                    self.selection.add(&path, true);
                }
                report
                    .failed
                    .retain(|problem| !selection.covers(&problem.path));
                report
                    .skipped
                    .retain(|problem| !selection.covers(&problem.path));
                report.removed
            };
            self.pending.remove_covered(&selection);
            let items = Scanner {
                pass: &pass,
                base: self.state.base(),
                selection: &selection,
            }
            .scan(present)?;
            let mut actions = plan::plan(&items, self.options.two_way);
            if !self.options.allow_mass_delete {
                let change = self.guard.withhold(
                    &mut self.pending,
                    self.state.base(),
                    &items,
                    &mut actions,
                    self.options.retry_delay,
                );
                if let Some(change) = change.filter(|_| !self.options.dry_run) {
                    self.state.commit(vec![change])?;
                }
            }
            apply(&pass, &mut self.state, &items, &actions)?;
            let Outcome {
                again,
                after_removals,
                report,
                ..
            } = &mut *pass.outcome();
            if report.removed != removed {
                again.extend(after_removals.drain(..));
            }
            if again.is_empty() {
                break;
            }
            selection = Selection::default();
        }
        Ok(())
    }

    /// Schedules what the round left undone.
    fn carry_over(&mut self, outcome: Outcome) -> Report {
        let Outcome {
            mut report,
            again,
            unsettled,
            displaced,
            ..
        } = outcome;
        let (now, delay) = (Instant::now(), self.options.retry_delay);
        report.failed.extend(again.into_iter().map(|path| Problem {
            path,
            reason: "it keeps changing".to_owned(),
        }));
        for problems in [&mut report.failed, &mut report.skipped] {
            problems.sort_by(|a, b| a.path.cmp(&b.path));
        }
        report.failed.dedup_by(|a, b| a.path == b.path);
        // Invalid names are all reported under their directory.
        let mut seen = BTreeSet::new();
        report
            .skipped
            .retain(|it| seen.insert((it.path.clone(), it.reason.clone())));
        for path in unsettled {
            self.pending.add(path, Reason::Unsettled, now, delay);
        }
        for problem in &report.failed {
            self.pending
                .add(problem.path.clone(), Reason::Failed, now, delay);
        }
        self.pending.end_round();
        self.watched.extend(displaced, now + delay);
        report.held_deletes = self.pending.held_files() as u64;
        report
    }

    /// Removes temporary files and expired trash. A failure only wastes space.
    fn clean_up(&mut self, scope: Scope<'_>, observer: &dyn Observer) {
        let (now, full) = (Instant::now(), matches!(scope, Scope::Full));
        let (sweep, expire) = (
            mem::take(&mut self.has_leftovers) || full,
            self.next_expiry <= now,
        );
        let proceed = || !observer.cancelled() && (full || now.elapsed() < EXPIRY_BUDGET);
        let awaits_retry =
            |it: Checkpoint| self.pending.failed().any(|path| path_key(path) == it.path);
        let mut has_kept = false;
        for side in Side::BOTH.into_iter().filter(|&side| self.is_written(side)) {
            let tree = &self.trees[side];
            if sweep {
                match tree.remove_temporaries(awaits_retry) {
                    Ok(kept) => has_kept |= kept,
                    Err(error) => {
                        tracing::warn!(%error, "cannot remove the mirror's temporary files")
                    }
                }
            }
            if expire
                && let Err(error) =
                    trash::expire(tree, unix_time(), self.options.trash_life, &proceed)
            {
                tracing::warn!(%error, "cannot empty the mirror's trash");
            }
        }
        self.has_leftovers = has_kept;
        if expire {
            self.next_expiry = now
                + if proceed() {
                    EXPIRY_INTERVAL
                } else {
                    10 * EXPIRY_BUDGET
                };
        }
    }
}
