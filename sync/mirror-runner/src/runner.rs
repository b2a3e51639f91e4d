//! The loop of a continuous mirror: follows the volume's changes, polls the target, and retries through outages.

use std::time::Duration;

use polyfs_cli_support::output;
use polyfs_mirror::Side;
use polyfs_remotes::Target;
use polyfs_schema::time::Instant;

use crate::backlog::{Backlog, Change, Work};
use crate::config::MirrorConfig;
use crate::follower::Follower;
use crate::rounds::{self, LockLost, Rounds};
use crate::schedule::{LISTING_SLICE, ListingSchedule};
use crate::state::State;
use crate::summary;

const RETRY_MIN: Duration = Duration::from_millis(500);
const RETRY_MAX: Duration = Duration::from_secs(15);
/// How often a waiting runner checks for signals and for its lock.
const CHECK_INTERVAL: Duration = Duration::from_millis(100);
const CURSOR_SAVE_INTERVAL: Duration = Duration::from_secs(10);

pub(crate) struct Runner<'c> {
    rounds: Rounds<'c>,
    follower: Follower<'c>,
    backlog: Backlog,
    listing: ListingSchedule,
    state: &'c State,
    json: bool,
    /// Whether this mirror has ever reached its target. Until then an error is probably a typo, and final.
    is_established: bool,
    /// Why paths are pending.
    obstacle: Option<String>,
    next_cursor_save: Instant,
}

impl<'c> Runner<'c> {
    pub(crate) fn start(
        options: &MirrorConfig,
        target: &Target,
        state: &'c State,
        rounds: Rounds<'c>,
    ) -> anyhow::Result<Self> {
        let now = rounds.connection.now();
        Ok(Self {
            follower: Follower::open(rounds.connection, &options.volume, state.cursor())?,
            backlog: Backlog::default(),
            listing: ListingSchedule::new(options.two_way, target.directory().is_some(), now),
            state,
            json: options.json,
            is_established: false,
            obstacle: None,
            next_cursor_save: now,
            rounds,
        })
    }

    /// Runs until a signal. Fails if another runner takes the lock, or if the volume is removed.
    pub(crate) fn run(mut self) -> anyhow::Result<()> {
        let (connection, lock) = (self.rounds.connection, self.rounds.lock);
        self.backlog.rescan();
        while self.wait(Duration::ZERO)? {
            let is_lost = lock.loss_detector();
            let gives_up = || connection.is_stopping() || is_lost();
            self.follower.poll(&mut self.backlog, gives_up)?;
            if gives_up() {
                continue;
            }
            if connection.now() >= self.listing.due()
                && self.is_established
                && !self.retry(Self::list_target)?
            {
                break;
            }
            let work = self.backlog.take(connection.now());
            if (!work.is_empty() || self.rounds.engine.is_due())
                && !self.retry(|runner| runner.round(&work))?
            {
                break;
            }
            self.publish();
        }
        Ok(())
    }

    /// Waits for `pause`, and then for the lock. Returns `false` after a signal.
    fn wait(&self, pause: Duration) -> anyhow::Result<bool> {
        let (connection, lock) = (self.rounds.connection, self.rounds.lock);
        let (end, mut has_warned) = (connection.now() + pause, false);
        while !connection.is_stopping() {
            let is_held = lock.is_held()?;
            if is_held && connection.now() >= end {
                return Ok(true);
            }
            if !is_held && !std::mem::replace(&mut has_warned, true) {
                tracing::warn!("mirror lock expired; pausing until the master grants it again");
            }
            std::thread::sleep(CHECK_INTERVAL);
        }
        Ok(false)
    }

    /// Repeats `step` until it succeeds. New changes wait in the cluster's log meanwhile. Returns `false` after a signal.
    fn retry(&mut self, step: impl Fn(&mut Self) -> anyhow::Result<()>) -> anyhow::Result<bool> {
        let mut pause = RETRY_MIN;
        while let Err(error) = step(self) {
            if self.rounds.connection.is_stopping() {
                return Ok(false);
            }
            if !self.is_established
                && !error.is::<LockLost>()
                && self.rounds.engine.base().is_empty()
                && self.rounds.lock.is_held()?
            {
                return Err(error);
            }
            let error = output::explain(&error);
            if self.rounds.lock.report_error(Some(error.clone())) {
                tracing::warn!(%error, "cannot synchronise; retrying");
            }
            if !self.wait(pause)? {
                return Ok(false);
            }
            pause = RETRY_MAX.min(pause * 2);
        }
        Ok(true)
    }

    fn list_target(&mut self) -> anyhow::Result<()> {
        let started = self.rounds.connection.now();
        let poll = self
            .rounds
            .engine
            .poll(Side::Right, LISTING_SLICE)
            .map_err(rounds::explain)?;
        let now = self.rounds.connection.now();
        for hint in self.listing.record(started, now, poll) {
            self.backlog.add(
                now,
                hint.path,
                Change {
                    recursive: hint.recursive,
                    rewritten: false,
                },
            );
        }
        Ok(())
    }

    fn round(&mut self, work: &Work) -> anyhow::Result<()> {
        let started = self.rounds.connection.now();
        let (mut report, busy) = self.rounds.run(work)?;
        let now = self.rounds.connection.now();
        if !work.frozen.is_empty() {
            self.backlog.snapshot_ended(now, now.since(started));
        }
        // A busy file is a problem only if a snapshot did not help.
        report
            .failed
            .retain(|it| !busy.contains(&it.path) || work.frozen.contains(&it.path));
        let is_settled = busy.is_empty();
        for path in busy {
            self.backlog.add_busy(now, path);
        }
        if report.copied[Side::Left] + report.removed[Side::Left] + report.updated[Side::Left] > 0 {
            self.listing.note_activity(now);
        }
        let obstacle = summary::obstacle(&report);
        let is_news = obstacle.is_some() && obstacle != self.obstacle;
        self.obstacle = obstacle.or(self.obstacle.take());
        let is_first = !std::mem::replace(&mut self.is_established, true);
        if (is_first && is_settled) || is_news || report.changes() > 0 || !report.skipped.is_empty()
        {
            // A full log disk must not stop the mirror.
            let _ = summary::print(&report, self.rounds.labels, false, self.json);
        }
        Ok(())
    }

    /// Updates the status. The lag and the cursor advance only when nothing is left over.
    fn publish(&mut self) {
        let is_complete = self.rounds.engine.pending() == 0;
        self.obstacle.take_if(|_| is_complete);
        self.rounds.lock.report_error(self.obstacle.clone());
        let Some(at) = self
            .follower
            .current_at
            .filter(|_| is_complete && self.backlog.is_empty())
        else {
            return;
        };
        self.rounds.lock.report_synced(at);
        if let Some(cursor) = self
            .follower
            .cursor
            .as_ref()
            .filter(|_| at >= self.next_cursor_save)
        {
            self.next_cursor_save = at + CURSOR_SAVE_INTERVAL;
            if self.state.cursor().as_ref() != Some(cursor) {
                self.state.save_cursor(cursor);
            }
        }
    }
}
