//! Rounds of synchronisation, and the state that lasts between them.

use std::{
    io::{self, ErrorKind},
    mem,
    sync::Arc,
    time::{Duration, Instant},
};

use parking_lot::Mutex;
use polyfs_collections::{CompactSort as _, SortedSet};

use crate::{
    Base, Error, Journal, Observer, Options, Poll, Problem, Remote, Report, Scope, Side, TreePath,
    apply::apply,
    base::Change,
    checkpoint::{Checkpoint, path_key},
    claim, commit, eviction, generation,
    guard::Guard,
    history, identity,
    journal::State,
    listing,
    pass::{Outcome, Pass, is_fatal, unix_time, verify_identity},
    pending::{Pending, Reason, Selection},
    plan::{self, Item},
    poll::Poller,
    root,
    scan::Scanner,
    trash::{self, WatchList},
    tree::Tree,
    twins,
};

/// Conflicts, changes of type and races each take another pass.
const MAX_PASSES: usize = 4;
/// A round gives up after this many paths have failed as if their side were down.
const QUARANTINED_MAX: usize = 8;
/// It also gives up if a further path fails only after this time, as under throttling that does not end.
const QUARANTINE_TIME: Duration = Duration::from_secs(120);
/// Limits the requests that a continuous one-way mirror spends on its generation counter.
const ADVANCE_INTERVAL: Duration = Duration::from_secs(60);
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
    replaced: [eviction::ReplacedVersions; 2],
    pollers: [Poller; 2],
    /// Whether an interrupted round may have left temporary files.
    has_leftovers: bool,
    next_expiry: Instant,
    second_clock: Box<dyn Fn() -> Option<Duration> + Send + Sync>,
    /// Whether a one-way target's generation counter must advance, and when it may.
    has_outdated_target: bool,
    next_advance: Instant,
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
        let mut trees = [left, right].map(|remote| Tree::new(remote, &options.name));
        for side in Side::BOTH {
            trees[side].is_written = !options.dry_run && (options.two_way || side == Side::Right);
        }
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
            replaced: Default::default(),
            pollers: Default::default(),
            has_leftovers: true,
            next_expiry: Instant::now(),
            second_clock: Box::new(|| Some(unix_time())),
            has_outdated_target: false,
            next_advance: Instant::now(),
        })
    }

    /// Lets the trash expire only as far as `clock` agrees, since this machine's may be wrong. It returns the time since
    /// the Unix epoch, or `None` if that is unknown.
    pub fn set_second_clock(&mut self, clock: Box<dyn Fn() -> Option<Duration> + Send + Sync>) {
        self.second_clock = clock;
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
            || (self.has_outdated_target && self.next_advance <= now)
    }

    /// Lists one side for about `budget`, continuing the previous call's walk, and returns hints for a round.
    pub fn poll(&mut self, side: Side, budget: Duration) -> Result<Poll, Error> {
        let result = self.poll_tree(side, budget);
        self.trees[side].end();
        let mut poll = result?;
        poll.hints.retain(|hint| !self.pending.contains(&hint.path));
        Ok(poll)
    }

    fn poll_tree(&mut self, side: Side, budget: Duration) -> Result<Poll, Error> {
        let tree = &self.trees[side];
        tree.remote.begin().map_err(Error::Unavailable)?;
        // An idle bucket costs one listing and nothing else. Only a difference needs to be trusted.
        let checks_first = !tree.capabilities.brief_listings;
        if checks_first {
            verify_identity(tree, side, self.state.base())?;
        }
        if tree.is_written
            && self.options.two_way
            && tree.remote.has_weak_versions()
            && self.pollers[side].is_at_start()
        {
            let changes = twins::in_changed_dirs(tree, side, self.state.base(), true);
            self.state.commit(changes.map_err(Error::Unavailable)?)?;
        }
        let poll = self.pollers[side].poll(tree, side, self.state.base(), budget);
        if !checks_first && poll.as_ref().is_ok_and(|it| !it.hints.is_empty()) {
            verify_identity(tree, side, self.state.base())?;
        }
        poll.map_err(Error::Unavailable)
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
        let result = self.run_around_outages(observer, &outcome);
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
            let identity = match (tree.capabilities.needs_identity, tree.is_written) {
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
                let source = match side {
                    Side::Right => root::read(&*self.trees[Side::Left].remote)?,
                    Side::Left => Default::default(),
                };
                remote
                    .create_dir(&root, source.without_acl())
                    .map(|()| true)
            }
        }
    }

    /// One path's error can look like an outage. If both trees respond again, the round goes on without that path.
    fn run_around_outages(
        &mut self,
        observer: &dyn Observer,
        outcome: &Mutex<Outcome>,
    ) -> Result<(), Error> {
        let mut known = 0;
        loop {
            let (started, result) = (Instant::now(), self.run_passes(observer, outcome));
            let count = outcome.lock().quarantined.len();
            // A briefcase's medium fails for all files. A timeout comes from its peer.
            let is_local = |error: &io::Error| {
                error.kind() == ErrorKind::TimedOut
                    || !self.trees.iter().any(Tree::is_transactional)
            };
            let may_go_on = count <= QUARANTINED_MAX
                && (count == 1 || started.elapsed() < QUARANTINE_TIME)
                && matches!(&result, Err(Error::Unavailable(error)) if is_local(error));
            if count == mem::replace(&mut known, count) || !may_go_on {
                return result;
            }
            self.trees.iter_mut().for_each(Tree::end);
        }
    }

    /// Fails if a two-way mirror's tree was rolled back. Returns whether a one-way target was, which the round repairs.
    fn check_generations(&self) -> Result<bool, Error> {
        for side in Side::BOTH {
            if self
                .base()
                .is_ahead_of(side, &*self.trees[side].remote)
                .map_err(Error::Unavailable)?
            {
                return if self.options.two_way {
                    Err(generation::rolled_back())
                } else {
                    Ok(true)
                };
            }
        }
        Ok(false)
    }

    /// Keeps a one-way target's counter current, since the next run may be a two-way one.
    fn advance_target(&mut self, is_repaired: bool) -> Result<(), Error> {
        let (side, tree) = (Side::Right, &self.trees[Side::Right]);
        if !commit::counts(tree, side, &self.state) {
            return Ok(());
        }
        match generation::advance(tree, self.base().generation(side), is_repaired) {
            Ok(Some(next)) => self.state.commit(vec![Change::Generation(side, next)]),
            Ok(None) => {
                self.pending.add(
                    TreePath::root(),
                    Reason::Unsettled,
                    Instant::now(),
                    Duration::ZERO,
                );
                Ok(())
            }
            Err(error) if is_fatal(&error) => Err(Error::Unavailable(error)),
            Err(error) => {
                tracing::info!(%error, "cannot advance the target's generation counter");
                Ok(())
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
        let is_full = self.selection.is_recursive(&TreePath::root());
        let is_rolled_back = (self.options.two_way || is_full) && self.check_generations()?;
        if is_full {
            claim::ensure(&*self.trees[Side::Right].remote, &self.options)?;
        }
        self.watched
            .check(&Pass::new(&self.trees, &self.options, observer, outcome));
        let mut selection = self.selection.clone();
        for number in 0..MAX_PASSES {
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
            let items = scan(&pass, &mut self.state, &mut selection, present)?;
            self.selection.extend(&selection);
            self.pending.remove_covered(&selection);
            if number == 0 && !self.options.dry_run {
                reconcile_roots(&pass, &mut self.state)?;
            }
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
            apply(&pass, &mut self.state, &items, &actions, &self.watched)?;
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
        self.has_outdated_target |= outcome.lock().has_outdated_target;
        if is_rolled_back
            || (self.has_outdated_target && (is_full || self.next_advance <= Instant::now()))
        {
            // A file that was not repaired would revert the volume's in a two-way run.
            if !is_rolled_back || outcome.lock().is_complete() {
                self.advance_target(is_rolled_back)?;
            }
            (self.has_outdated_target, self.next_advance) =
                (false, Instant::now() + ADVANCE_INTERVAL);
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
            quarantined,
            ..
        } = outcome;
        let (now, delay) = (Instant::now(), self.options.retry_delay);
        report.failed.extend(
            quarantined
                .into_iter()
                .map(|(path, reason)| Problem { path, reason }),
        );
        report.failed.extend(again.into_iter().map(|path| Problem {
            path,
            reason: "it keeps changing".to_owned(),
        }));
        for problems in [&mut report.failed, &mut report.skipped] {
            problems.compact_sort_by(|a, b| a.path.cmp(&b.path));
        }
        report.failed.dedup_by(|a, b| a.path == b.path);
        // Invalid names are all reported under their directory.
        let mut seen = SortedSet::new();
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
        for file in &displaced {
            self.replaced[file.side].note(file);
        }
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
        for side in Side::BOTH
            .into_iter()
            .filter(|&side| self.trees[side].is_written)
        {
            let tree = &self.trees[side];
            if sweep {
                match tree.remove_temporaries(awaits_retry) {
                    Ok(kept) => has_kept |= kept,
                    Err(error) => {
                        tracing::warn!(%error, "cannot remove the mirror's temporary files")
                    }
                }
            }
            let written = || self.watched.written(&self.trees);
            if tree.is_volume()
                && let Err(error) = self.replaced[side]
                    .limit(tree, || [written(), self.watched.recent()].concat())
                    .and_then(|()| eviction::keep_headroom(tree, written))
            {
                tracing::warn!(%error, "cannot make space in the mirror's trash");
            }
            if expire
                && let Some(time) = (self.second_clock)()
                && let Err(error) = trash::expire(
                    tree,
                    time.min(unix_time()),
                    self.options.trash_life,
                    &proceed,
                )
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

/// Scans, and records what makes the base doubtful. The selection grows by the files that must then be hashed.
fn scan(
    pass: &Pass<'_>,
    state: &mut State,
    selection: &mut Selection,
    present: [bool; 2],
) -> Result<Vec<Item>, Error> {
    let weak = Vec::from_iter(
        Side::BOTH
            .into_iter()
            .filter(|&side| pass.trees[side].remote.has_weak_versions()),
    );
    if pass.options.two_way && selection.is_recursive(&TreePath::root()) {
        for &side in &weak {
            let changes = twins::in_changed_dirs(&pass.trees[side], side, state.base(), false);
            commit::commit(pass, state, changes.map_err(Error::Unavailable)?)?;
        }
    }
    let mut has_learnt = !pass.options.two_way;
    loop {
        let base = state.base();
        let mut items = Scanner {
            pass,
            base,
            selection,
        }
        .scan(present)?;
        let covered = mem::take(&mut pass.outcome().covered);
        let changes = covered
            .iter()
            .flat_map(|(side, path)| base.cover(*side, path))
            .collect();
        commit::commit(pass, state, changes)?;
        let distrusted = Vec::from_iter(
            weak.iter()
                .flat_map(|&side| twins::of_changed(state.base(), side, &items)),
        );
        let mut relisted = Vec::new();
        for side in Side::BOTH.into_iter().filter(|_| !has_learnt) {
            match listing::learn_from_moves(&pass.trees[side], side, &items) {
                Err(error) if is_fatal(&error) => return Err(Error::Unavailable(error)),
                dirs => relisted.extend(dirs.unwrap_or_default()),
            }
        }
        has_learnt = true;
        relisted.iter().for_each(|dir| selection.add(dir, true));
        if distrusted.is_empty() && relisted.is_empty() {
            for side in Side::BOTH {
                if pass.options.two_way && pass.trees[side].is_foreign_filesystem() {
                    commit::commit(pass, state, history::distrust_returned(&mut items, side))?;
                }
            }
            return Ok(items);
        }
        for change in &distrusted {
            if let Change::Amend(path, _) = change {
                selection.add(path, true);
            }
        }
        commit::commit(pass, state, distrusted)?;
    }
}

/// A failure must not keep the files from travelling.
fn reconcile_roots(pass: &Pass<'_>, state: &mut State) -> Result<(), Error> {
    let path = TreePath::root();
    match root::reconcile(pass, state.base().record(&path).copied()) {
        Ok(None) => Ok(()),
        Ok(record) => {
            commit::verify_trees(pass, state)?;
            commit::commit(pass, state, vec![Change::Record(path, record)])
        }
        Err(error) if is_fatal(&error) => Err(Error::Unavailable(error)),
        Err(error) => {
            pass.report_failure(
                &path,
                &format!("cannot copy the root's permissions: {error}"),
            );
            Ok(())
        }
    }
}
