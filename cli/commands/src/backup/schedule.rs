//! `polyfs backup schedule`: backs up each volume once per period, and prunes.
//!
//! The backups themselves are the only stored progress, so a restart neither repeats nor skips one. Between backups, the
//! target is left alone.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use polyfs_access::volume::{self, staging};
use polyfs_args::backup_options::ScheduleBackups;
use polyfs_backup::{PruneOptions, Retention};
use polyfs_cli_support::output::{self, Usage};
use polyfs_schema::ids::VolumeId;
use polyfs_schema::schedule::Interval;
use polyfs_schema::volume::{Phase, VolumeInfo};
use serde::Serialize;
use serde_json::json;

use super::create::Runner;
use super::{Interrupted, Outcome, Site, maintain, now};
use crate::cluster;
use crate::volume::code;

/// The time between two looks for new volumes.
const POLL_INTERVAL: Duration = Duration::from_secs(30);
/// The pause after a failed backup, unless the next period begins earlier.
const RETRY_PAUSE: Duration = Duration::from_secs(300);
/// After so long without a master, the process exits. Its successor finds a cluster that was recovered.
const OUTAGE_MAX: Duration = Duration::from_secs(600);

/// A volume's last attempt.
struct Attempt {
    period: i64,
    /// Set if it failed.
    retry_at: Option<Instant>,
}

struct Scheduler<'a> {
    options: &'a ScheduleBackups,
    interval: Interval,
    runner: Runner<'a>,
    attempts: BTreeMap<VolumeId, Attempt>,
    has_failed: bool,
}

pub(super) fn run(options: &ScheduleBackups) -> anyhow::Result<()> {
    match schedule(options) {
        Err(error) if error.is::<Interrupted>() && !options.once => Ok(()),
        Err(error) if options.location.common.json => {
            print_failure_json(&error, None)?;
            Err(error)
        }
        result => result,
    }
}

/// Gives an error that a restart cannot fix the exit code 2, at which the systemd unit stops. It keeps its text and `code`.
fn permanent(error: anyhow::Error) -> anyhow::Error {
    let text = output::explain(&error);
    error.context(Usage(text))
}

#[derive(Serialize)]
struct FailureReport<'a> {
    done: bool,
    code: &'static str,
    why: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    volume: Option<&'a str>,
}

fn print_failure_json(error: &anyhow::Error, volume: Option<&str>) -> anyhow::Result<()> {
    let report = FailureReport {
        done: false,
        code: code(error),
        why: output::explain(error),
        volume,
    };
    output::print(&json!(report).to_string())
}

fn schedule(options: &ScheduleBackups) -> anyhow::Result<()> {
    let site = Site::new(&options.location).map_err(permanent)?;
    let interval = *options
        .keep
        .0
        .keys()
        .next()
        .expect("the parser demands a rule");
    cluster::block_on(async {
        let access = cluster::reach(&options.location.common.cluster).await?;
        for name in &options.volume {
            volume::find(&access, name).await?;
        }
        let mut runner = Runner::new(&site, &options.location, access)?;
        runner.interval = Some(interval);
        let mut scheduler = Scheduler {
            options,
            interval,
            runner,
            attempts: BTreeMap::new(),
            has_failed: false,
        };
        scheduler.run().await
    })
}

impl Scheduler<'_> {
    async fn run(&mut self) -> anyhow::Result<()> {
        let mut reached = Instant::now();
        loop {
            let period = self.interval.period(now());
            match volume::list(&self.runner.access).await {
                Ok(volumes) => {
                    self.round(volumes, period).await?;
                    reached = Instant::now();
                }
                Err(error) if self.options.once || reached.elapsed() >= OUTAGE_MAX => {
                    return Err(error.into());
                }
                Err(error) => tracing::warn!(%error, "cannot list the volumes; retrying"),
            }
            if self.options.once {
                anyhow::ensure!(
                    !self.has_failed,
                    "not everything was done; see the errors above"
                );
                return Ok(());
            }
            let waiting = Instant::now();
            while waiting.elapsed() < POLL_INTERVAL && self.interval.period(now()) == period {
                tokio::select! {
                    () = tokio::time::sleep(Duration::from_secs(1)) => {}
                    () = self.runner.signals.wait() => return Ok(()),
                }
            }
        }
    }

    async fn round(&mut self, mut volumes: Vec<VolumeInfo>, period: i64) -> anyhow::Result<()> {
        let chosen = &self.options.volume;
        volumes.retain(|it| {
            let is_due = self.attempts.get(&it.id).is_none_or(|last| {
                last.period != period || last.retry_at.is_some_and(|at| at <= Instant::now())
            });
            is_due
                && staging::shown_phase(&it.record) == Phase::Ready
                && (chosen.is_empty() || chosen.contains(&it.record.name))
        });
        let mut to_prune = Vec::new();
        for volume in volumes {
            let result = match self.is_covered(&volume, period).await {
                Ok(true) => None,
                Ok(false) => Some(self.runner.back_up(&volume).await),
                Err(error) => {
                    self.runner.report_failure(&volume, &error).await;
                    Some(Err(error))
                }
            };
            let has_failed = matches!(result, Some(Err(_)));
            let retry_at = has_failed.then(|| Instant::now() + RETRY_PAUSE);
            let attempt = Attempt { period, retry_at };
            let previous = self.attempts.insert(volume.id, attempt);
            let is_retry = previous.is_some_and(|it| it.period == period);
            if let Some(result) = result {
                self.print(Some(&volume.record.name), result)?;
                // Only a prune frees a full target, or removes a damaged list of packs.
                to_prune.extend((!has_failed || !is_retry).then_some(volume.record.name));
            }
        }
        if !to_prune.is_empty() {
            let pruned = self.prune(to_prune).await;
            self.print(None, pruned)?;
        }
        self.runner.disconnect();
        Ok(())
    }

    /// Whether a process before this one has made the period's backup.
    async fn is_covered(&mut self, volume: &VolumeInfo, period: i64) -> anyhow::Result<bool> {
        if self.attempts.contains_key(&volume.id) {
            return Ok(false);
        }
        let (repository, name) = (self.runner.connect().await?, volume.record.name.clone());
        let newest = self.runner.call(move || repository.newest(&name)).await?;
        let is_covered = newest.is_some_and(|it| {
            (it.snapshot.cluster, it.snapshot.era.volume)
                == (self.runner.access.cluster(), volume.id)
                && self.interval.period(it.created) == period
        });
        if is_covered {
            // From now on, the master expects backups at this interval.
            self.runner.report(volume, None, None).await;
        }
        Ok(is_covered)
    }

    async fn prune(&mut self, volumes: Vec<String>) -> Outcome {
        let mut retention = Retention::default();
        retention.rules = self.options.keep.clone();
        let mut options = PruneOptions::default();
        (options.retention, options.volumes) = (Some(retention), volumes);
        options.grace = self.options.grace.grace;
        let repository = self.runner.connect().await?;
        let prune = move || polyfs_backup::prune(&repository, &options, now());
        Ok(maintain::describe(&self.runner.call(prune).await?, false))
    }

    /// Prints the result of a volume's backup, or else of a prune. Fails only with an error that ends the schedule.
    fn print(&mut self, volume: Option<&str>, result: Outcome) -> anyhow::Result<()> {
        match result {
            Ok((json, _)) if self.options.location.common.json => output::print(&json.to_string()),
            Ok((_, text)) => output::print(&text),
            Err(error) if error.is::<Interrupted>() => Err(error),
            Err(error) if self.runner.is_refused => Err(permanent(error)),
            Err(error) => {
                self.has_failed = true;
                if self.options.location.common.json {
                    print_failure_json(&error, volume)?;
                }
                let subject = volume.map_or_else(|| "prune".into(), |it| format!("volume {it}"));
                output::notice(&format!("polyfs: {subject}: {}", output::explain(&error)));
                Ok(())
            }
        }
    }
}
