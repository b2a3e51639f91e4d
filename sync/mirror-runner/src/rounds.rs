//! Runs the engine's rounds under the lock, with a snapshot where needed, and publishes their results.

use std::collections::BTreeSet;
use std::fmt;

use anyhow::{Context as _, anyhow};
use polyfs_cli_support::output;
use polyfs_master::mirrors::MirrorMode;
use polyfs_mirror::{Engine, Error, Report, Scope, Side, TreePath};

use crate::backlog::{Change, Work};
use crate::connection::Connection;
use crate::lock::MirrorLock;
use crate::summary;
use crate::volume_tree::Frozen;

/// How often `--once` retries the paths that failed. From the second retry on, it reads busy files from a snapshot.
const RETRIES: usize = 3;

/// A round was cancelled because the lock expired. The runner may hold it again by now.
#[derive(Debug)]
pub(crate) struct LockLost;

impl fmt::Display for LockLost {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("the mirror's lock was lost, because the master was unreachable")
    }
}

pub(crate) struct Rounds<'c> {
    pub(crate) connection: &'c Connection,
    pub(crate) lock: &'c MirrorLock<'c>,
    pub(crate) engine: Engine,
    pub(crate) labels: [&'static str; 2],
    /// Rewritten files that have not been compared yet.
    rewritten: BTreeSet<TreePath>,
    /// Each of these is reported once.
    skipped: BTreeSet<TreePath>,
}

impl<'c> Rounds<'c> {
    pub(crate) const fn new(
        connection: &'c Connection,
        lock: &'c MirrorLock<'c>,
        engine: Engine,
        labels: [&'static str; 2],
    ) -> Self {
        Self {
            connection,
            lock,
            engine,
            labels,
            rewritten: BTreeSet::new(),
            skipped: BTreeSet::new(),
        }
    }

    /// Runs one round. Also returns the files that changed while they were read.
    pub(crate) fn run(&mut self, work: &Work) -> anyhow::Result<(Report, BTreeSet<TreePath>)> {
        let tree = self.connection.tree();
        let rewritten = work.changes.iter().filter(|(_, change)| change.rewritten);
        self.rewritten
            .extend(rewritten.map(|(path, _)| path.clone()));
        tree.set_rewritten(
            self.rewritten
                .iter()
                .filter_map(|path| self.engine.base().version(Side::Left, path)),
        );
        let mut report = self.synchronise(work).map_err(|error| match error {
            Error::Cancelled if !self.connection.is_stopping() => anyhow!(LockLost),
            error => explain(error),
        })?;
        let failed: BTreeSet<_> = report.failed.iter().map(|it| &it.path).collect();
        self.rewritten.retain(|path| {
            failed.contains(path) || path.ancestors().any(|it| failed.contains(&it))
        });
        let was_examined = |path: &TreePath| {
            work.is_full
                || work.changes.contains_key(path)
                || path
                    .ancestors()
                    .any(|it| work.changes.get(&it).is_some_and(|it| it.recursive))
        };
        let skipped: Vec<_> = report.skipped.iter().map(|it| it.path.clone()).collect();
        report.skipped.retain(|it| !self.skipped.contains(&it.path));
        self.skipped.retain(|path| !was_examined(path));
        self.skipped.extend(skipped);
        self.lock
            .report_counts(self.engine.pending() as u64, self.skipped.len() as u64);
        let mut busy = tree.take_busy();
        busy.retain(|path| failed.contains(path));
        Ok((report, busy))
    }

    fn synchronise(&mut self, work: &Work) -> Result<Report, Error> {
        let progress = self
            .connection
            .progress(self.labels, false)
            .cancelled_by(self.lock.loss_detector());
        let hints = work.hints();
        let scope = if work.is_full {
            Scope::Full
        } else {
            Scope::Hinted(&hints)
        };
        if !work.frozen.is_empty() {
            match self
                .connection
                .with_snapshot(Frozen::Files(&work.frozen), || {
                    self.engine.round(scope, &progress)
                }) {
                Ok(result) => return result,
                Err(error) => {
                    tracing::warn!(%error, "cannot take a snapshot of the files that are being written")
                }
            }
        }
        self.engine.round(scope, &progress)
    }

    /// Synchronises both trees completely, and returns the totals. A one-way mirror copies one instant of the volume.
    pub(crate) fn run_once(&mut self, mode: MirrorMode) -> anyhow::Result<Report> {
        let (connection, started) = (self.connection, self.connection.now());
        let result = match mode {
            MirrorMode::OneWay => connection
                .with_snapshot(Frozen::Volume, || self.run_with_retries())
                .context("cannot take a snapshot of the volume")
                .flatten(),
            MirrorMode::TwoWay | MirrorMode::Restore => self.run_with_retries(),
        };
        let error = match &result {
            Ok(report) => summary::obstacle(report),
            Err(error) => Some(output::explain(error)),
        };
        if error.is_none() {
            self.lock.report_synced(started);
        }
        self.lock.report_error(error);
        result
    }

    fn run_with_retries(&mut self) -> anyhow::Result<Report> {
        let (mut total, mut busy) = self.run(&Work {
            is_full: true,
            ..Work::default()
        })?;
        for retry in 0..RETRIES {
            if total.failed.is_empty() || (retry > 0 && busy.is_empty()) {
                break;
            }
            let changes = total
                .failed
                .iter()
                .map(|it| (it.path.clone(), Change::RETRY))
                .collect();
            let frozen = if retry == 0 { BTreeSet::new() } else { busy };
            let report;
            (report, busy) = self.run(&Work {
                is_full: false,
                changes,
                frozen,
            })?;
            summary::add_retry(&mut total, report);
        }
        Ok(total)
    }
}

/// Adds the remedy to an engine's error.
pub(crate) fn explain(error: Error) -> anyhow::Error {
    match error {
        Error::Identity(_) => {
            anyhow!("{error}. If you emptied or replaced it, run again with --reset")
        }
        Error::Cancelled => anyhow!("interrupted; run the command again to resume"),
        error => error.into(),
    }
}
