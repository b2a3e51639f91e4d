//! `polyfs backup schedule`: backs up each volume once per period, prunes, and verifies a share of the data.
//!
//! The target holds all progress, so a restart neither repeats nor skips a backup. Between backups, the target
//! is left alone.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::{Duration, Instant};

use polyfs_access::snapshot;
use polyfs_access::volume::identity::Identities;
use polyfs_access::volume::{self, staging};
use polyfs_backup::{Error, Group, PruneOptions, Repository, Retention};
use polyfs_cli_support::format::bytes;
use polyfs_cli_support::output::{self, Usage};
use polyfs_command_line::backup_options::ScheduleBackups;
use polyfs_schema::ids::VolumeId;
use polyfs_schema::schedule::Interval;
use polyfs_schema::time::Timestamp;
use polyfs_schema::volume::claim::{Claim, is_claim_name};
use polyfs_schema::volume::{Phase, VolumeError, VolumeInfo};
use serde::Serialize;
use serde_json::json;

use super::bearers::Bearers;
use super::create::{Runner, clip, parse_excludes, tracked};
use super::group::{Applications, Taken};
use super::{Interrupted, Outcome, Site, maintain, now, on_thread};
use crate::cluster::{self, rejection};
use crate::terminal::outcome::{code, failure};
use crate::transfer::outage::Outages;

/// The time between two looks for new volumes.
const POLL_INTERVAL: Duration = Duration::from_secs(30);
/// The pause after a failed backup, unless the next period begins earlier.
const RETRY_PAUSE: Duration = Duration::from_secs(300);
/// The same after a failed prune or verification, which read every manifest.
const MAINTENANCE_RETRY_PAUSE: Duration = Duration::from_secs(3600);
/// A verification stops after half a period, so that it delays no backup, but gets at least this long.
const VERIFICATION_TIME_MIN: Duration = Duration::from_secs(30);
/// After so long without a master, the process exits. Its successor finds a cluster that was recovered.
const OUTAGE_MAX: Duration = Duration::from_secs(600);

/// A volume's last attempt.
struct Attempt {
    /// The volume's name then. A restore finds backups by name, so a renamed volume is due again.
    name: String,
    period: i64,
    /// Set if it failed.
    retry_at: Option<Instant>,
}

#[derive(Clone, Copy)]
enum Task<'a> {
    /// With the volume's name.
    Backup(&'a str),
    Prune,
    Verification,
}

struct Scheduler<'a> {
    options: &'a ScheduleBackups,
    site: &'a Site,
    interval: Interval,
    verify_every: Option<Duration>,
    runner: Runner<'a>,
    attempts: BTreeMap<VolumeId, Attempt>,
    /// The names in `--volume` that have been reported as missing.
    missing: BTreeSet<&'a str>,
    bearers: Bearers,
    /// Whether `bearers` has those that the repository knows.
    has_read_bearers: bool,
    /// The volumes that have been reported as renamed.
    renamed: BTreeSet<VolumeId>,
    /// The period of the last finished verification, and the damage that it found.
    verified: Option<(i64, Option<String>)>,
    /// When the next prune and verification are due. A backup makes them due at once.
    maintain_at: Option<Instant>,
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
    let exclude = parse_excludes(&options.exclude.patterns)?;
    let site = Site::new(&options.location)
        .map_err(permanent)?
        .limited(options.bandwidth);
    let interval = *options
        .keep
        .0
        .keys()
        .next()
        .expect("the parser demands a rule");
    cluster::block_on(async {
        let access = cluster::reach(&options.location.common.cluster).await?;
        let mut runner = Runner::new(&site, &options.location, access, exclude)?;
        runner.interval = Some(interval);
        let mut scheduler = Scheduler {
            options,
            interval,
            site: &site,
            verify_every: options.verify_every,
            runner,
            attempts: BTreeMap::new(),
            missing: BTreeSet::new(),
            bearers: Bearers::default(),
            has_read_bearers: options.volume.is_empty(),
            renamed: BTreeSet::new(),
            verified: None,
            maintain_at: None,
            has_failed: false,
        };
        scheduler.check_names().await?;
        let address = cluster::address(&options.location.common.cluster);
        tokio::select! {
            result = scheduler.run() => result,
            denied = rejection::wait(address) => Err(denied.into()),
        }
    })
}

type Claims = BTreeMap<VolumeId, Claim>;

fn is_named(volume: &VolumeInfo, claims: &Claims, name: &str) -> bool {
    volume.record.name == name || claims.get(&volume.id).is_some_and(|it| it.name == name)
}

impl Scheduler<'_> {
    /// All volumes, and their claims if `--volume` names one.
    async fn list(&self) -> Result<(Vec<VolumeInfo>, Claims), VolumeError> {
        let access = &self.runner.access;
        let claims = match self.options.volume.iter().any(|it| is_claim_name(it)) {
            true => volume::claims::list(access).await?,
            false => Claims::new(),
        };
        Ok((volume::list(access).await?, claims))
    }

    /// Refuses a mistyped `--volume` in a new schedule: a name that neither the cluster nor the repository knows.
    async fn check_names(&mut self) -> anyhow::Result<()> {
        let (access, mut unknown) = (&self.runner.access, self.options.volume.clone());
        if !unknown.is_empty() {
            let (volumes, claims) = self.list().await?;
            unknown.retain(|name| !volumes.iter().any(|it| is_named(it, &claims, name)));
        }
        if unknown.is_empty() {
            return Ok(());
        }
        let series = tracked(access, &self.site.target).await?;
        let mut scheduled = series.iter().filter(|it| it.record.interval.is_some());
        if scheduled.any(|it| self.options.volume.contains(&it.volume)) {
            return Ok(());
        }
        let (remote, passphrase) = self.site.credentials();
        let find = move || match Repository::open(remote, &passphrase) {
            Ok(it) => unknown
                .into_iter()
                .find(|name| matches!(it.has_backups(name), Ok(false))),
            Err(Error::NotARepository) => unknown.into_iter().next(),
            // The first backup reports this.
            Err(_) => None,
        };
        let mistyped = on_thread(&mut self.runner.signals, find).await?;
        mistyped.map_or(Ok(()), |name| Err(VolumeError::NotFound(name).into()))
    }

    async fn run(&mut self) -> anyhow::Result<()> {
        let mut reached = Instant::now();
        loop {
            let period = self.interval.period(now());
            let listed = async {
                let (volumes, claims) = self.list().await?;
                anyhow::Ok((
                    volumes,
                    claims,
                    Identities::fetch(&self.runner.access).await?,
                ))
            };
            match listed.await {
                Ok((volumes, claims, identities)) => {
                    self.round(volumes, (&claims, &identities), period).await?;
                    reached = Instant::now();
                }
                Err(error) if self.options.once || reached.elapsed() >= OUTAGE_MAX => {
                    return Err(error);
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

    async fn round(
        &mut self,
        mut volumes: Vec<VolumeInfo>,
        (claims, identities): (&Claims, &Identities),
        period: i64,
    ) -> anyhow::Result<()> {
        volumes.retain(|it| staging::shown_phase(&it.record) == Phase::Ready);
        if !self.options.volume.is_empty() {
            self.read_bearers().await?;
            let chosen = self.choose(&volumes, claims, identities)?;
            volumes.retain(|it| chosen.contains(&it.id));
        }
        self.back_up_due(&volumes, period).await?;
        let is_due = !volumes.is_empty() && self.maintain_at.is_some_and(|at| at <= Instant::now());
        if is_due {
            self.maintain(&volumes, period).await?;
        }
        self.runner.disconnect();
        if is_due || self.runner.problem.is_some() {
            self.report_problem(&volumes, is_due).await;
        }
        Ok(())
    }

    /// Tries again in the next round if the target cannot be read. The backups report that.
    async fn read_bearers(&mut self) -> anyhow::Result<()> {
        if self.has_read_bearers {
            return Ok(());
        }
        let (remote, passphrase) = self.site.credentials();
        let (cluster, names) = (self.runner.access.cluster(), self.options.volume.clone());
        let read = move || match Repository::open(remote, &passphrase) {
            Err(Error::NotARepository) => Ok(Bearers::default()),
            opened => Bearers::read(&opened?, cluster, &names),
        };
        if let Ok(bearers) = on_thread(&mut self.runner.signals, read).await? {
            self.bearers.extend(bearers);
            self.has_read_bearers = true;
        }
        Ok(())
    }

    /// The volumes that `--volume` stands for. Reports a renamed volume, and a name without any, once.
    fn choose(
        &mut self,
        volumes: &[VolumeInfo],
        claims: &Claims,
        identities: &Identities,
    ) -> anyhow::Result<BTreeSet<VolumeId>> {
        let mut chosen = BTreeSet::new();
        for name in &self.options.volume {
            let mut is_found = false;
            for volume in volumes {
                if volume.record.name == *name {
                    self.bearers.add(name, volume.id);
                } else if !is_named(volume, claims, name) {
                    if is_claim_name(name) || !self.bearers.includes(name, volume, identities) {
                        continue;
                    }
                    if self.renamed.insert(volume.id) {
                        output::notice(&format!(
                            "note: volume {name} is now named {}, and is backed up under that name",
                            volume.record.name
                        ));
                    }
                }
                chosen.insert(volume.id);
                is_found = true;
            }
            if is_found {
                self.missing.remove(name.as_str());
            } else if self.missing.insert(name) {
                let error = VolumeError::NotFound(name.clone());
                self.print(Task::Backup(name), Err(error.into()))?;
            }
        }
        Ok(chosen)
    }

    /// Backs up the volumes that are due at one instant. The other volumes of their applications join them.
    async fn back_up_due(&mut self, volumes: &[VolumeInfo], period: i64) -> anyhow::Result<()> {
        let (mut due, covered_at) = self.find_due(volumes, period).await?;
        if due.is_empty() {
            return Ok(());
        }
        let (access, mut outages) = (&self.runner.access.clone(), Outages::default());
        access.await_level().await;
        outages.refresh(access).await;
        let applications = Applications::fetch(access, !self.options.volume.is_empty()).await;
        // Below feature level 11, each volume has an instant of its own.
        let together = if snapshot::has_groups(access) {
            volumes
        } else {
            &[]
        };
        let available = || due.iter().filter(|it| !outages.contains(it.id));
        let keys = BTreeSet::from_iter(available().map(|it| applications.key(it)));
        let was_interrupted =
            covered_at.is_some() && available().any(|it| it.record.created < covered_at);
        let joining = Vec::from_iter(together.iter().filter(|it| {
            (was_interrupted || keys.contains(applications.key(it)))
                && due.iter().all(|other| other.id != it.id)
        }));
        due.extend(joining);

        let mut taken = Taken::default();
        let result = async {
            if due.len() > 1 && !together.is_empty() {
                let result = taken
                    .take(&mut self.runner, &applications, due.clone(), &mut outages)
                    .await;
                // Each backup meets and reports any other failure.
                result.or_else(|error| {
                    if error.is::<Interrupted>() {
                        Err(error)
                    } else {
                        Ok(())
                    }
                })?;
            }
            let (mut due, mut needs_order) = (VecDeque::from(due), true);
            loop {
                // A failure takes time, so the volumes that are unavailable or have failed before come last.
                if needs_order {
                    outages.refresh(access).await;
                    let rank =
                        |it: &&VolumeInfo| (outages.contains(it.id), self.awaits_retry(it.id));
                    due.make_contiguous().sort_by_key(rank);
                }
                let Some(volume) = due.pop_front() else {
                    return Ok(());
                };
                let group = applications.group(volume, together);
                self.back_up(volume, period, (group, &mut taken), &outages)
                    .await?;
                // A node that has just failed may hold other volumes too.
                needs_order = self.awaits_retry(volume.id) && !outages.contains(volume.id);
            }
        };
        let result = result.await;
        taken.discard(access).await;
        result
    }

    /// Also returns the time of the backups that a process before this one has made in the period, if it has.
    async fn find_due<'v>(
        &mut self,
        volumes: &'v [VolumeInfo],
        period: i64,
    ) -> anyhow::Result<(Vec<&'v VolumeInfo>, Option<Timestamp>)> {
        let (mut due, mut newest) = (Vec::new(), None);
        for volume in volumes {
            let is_due = self.attempts.get(&volume.id).is_none_or(|last| {
                last.period != period
                    || last.name != volume.record.name
                    || last.retry_at.is_some_and(|at| at <= Instant::now())
            });
            if !is_due {
                continue;
            }
            match self.covered_at(volume, period).await {
                Ok(None) => due.push(volume),
                Ok(covered) => {
                    newest = newest.max(covered);
                    self.record(volume, period, false);
                }
                Err(error) => {
                    self.runner.report_failure(volume, &error).await;
                    self.conclude(volume, period, Err(error))?;
                }
            }
        }
        Ok((due, newest))
    }

    fn awaits_retry(&self, volume: VolumeId) -> bool {
        let last = self.attempts.get(&volume);
        last.is_some_and(|it| it.retry_at.is_some())
    }

    async fn back_up(
        &mut self,
        volume: &VolumeInfo,
        period: i64,
        (group, taken): (Group, &mut Taken),
        outages: &Outages,
    ) -> anyhow::Result<()> {
        let snapshot = match outages
            .fail_if_overdue(&self.runner.access, volume.id)
            .await
        {
            Ok(()) => taken.0.remove(&volume.id).transpose().map_err(Into::into),
            Err(error) => Err(error),
        };
        let is_apart = matches!(snapshot, Ok(None)) && group.volumes.len() > 1;
        let result = match snapshot {
            Ok(snapshot) => self.runner.back_up(volume, group, snapshot).await,
            Err(error) => {
                self.runner.report_failure(volume, &error).await;
                Err(error)
            }
        };
        let is_apart = is_apart && result.is_ok();
        self.conclude(volume, period, result)?;
        if is_apart {
            self.has_failed = true;
            self.record(volume, period, true);
            output::notice(&format!(
                "warning: the backup of volume {} is not of the same instant as the others, and must be repeated",
                volume.record.name
            ));
        }
        Ok(())
    }

    /// Returns whether it is not the period's first attempt.
    fn record(&mut self, volume: &VolumeInfo, period: i64, needs_retry: bool) -> bool {
        let attempt = Attempt {
            name: volume.record.name.clone(),
            period,
            retry_at: needs_retry.then(|| Instant::now() + RETRY_PAUSE),
        };
        let previous = self.attempts.insert(volume.id, attempt);
        previous.is_some_and(|it| it.period == period)
    }

    fn conclude(
        &mut self,
        volume: &VolumeInfo,
        period: i64,
        result: Outcome,
    ) -> anyhow::Result<()> {
        let is_retry = self.record(volume, period, result.is_err());
        // Only a prune frees a full target, or removes a damaged list of packs.
        if result.is_ok() || !is_retry {
            self.maintain_at = Some(Instant::now());
        }
        self.print(Task::Backup(&volume.record.name), result)
    }

    /// Prunes and verifies. A failure of one does not stop the other.
    async fn maintain(&mut self, volumes: &[VolumeInfo], period: i64) -> anyhow::Result<()> {
        let mut problems = Vec::new();
        // The series under a volume's new name may have rules of its own.
        let given = volumes.iter().filter(|it| {
            !self.renamed.contains(&it.id) || self.options.volume.contains(&it.record.name)
        });
        // While a volume fails, the rest of its application keeps the backups that are of one instant with its last.
        let applications =
            Applications::fetch(&self.runner.access, !self.options.volume.is_empty()).await;
        let failing = volumes.iter().filter(|it| self.awaits_retry(it.id));
        let failing = BTreeSet::from_iter(failing.map(|it| applications.key(it)));
        let given =
            given.filter(|it| self.awaits_retry(it.id) || !failing.contains(applications.key(it)));
        let names = Vec::from_iter(given.map(|it| it.record.name.clone()));
        // Without names, the rules would apply to every volume in the repository.
        if !names.is_empty() {
            let pruned = self.prune(names).await;
            if let Err(error) = &pruned {
                problems.push(format!("prune failed: {}", self.runner.cause(error)));
            }
            self.print(Task::Prune, pruned)?;
        }
        if let Some(cycle) = self.verify_every
            && self
                .verified
                .as_ref()
                .is_none_or(|(last, _)| *last != period)
        {
            match self.verify(cycle).await {
                Ok(damage) => self.verified = Some((period, damage)),
                Err(error) => {
                    problems.push(format!(
                        "verification failed: {}",
                        self.runner.cause(&error)
                    ));
                    self.print(Task::Verification, Err(error))?;
                }
            }
        }
        self.maintain_at = (!problems.is_empty()).then(|| Instant::now() + MAINTENANCE_RETRY_PAUSE);
        if let Some((_, Some(damage))) = &self.verified {
            problems.push(format!("verification failed: {damage}"));
        }
        self.runner.problem = (!problems.is_empty()).then(|| clip(&problems.join("; ")));
        Ok(())
    }

    /// Records the result of the prune and verification for each volume whose backup has succeeded. Unless the result
    /// `is_new`, it replaces no other error. It is repeated because a manual backup clears it, and a report can be lost.
    async fn report_problem(&self, volumes: &[VolumeInfo], is_new: bool) {
        let (problem, series) = (
            &self.runner.problem,
            tracked(&self.runner.access, &self.site.target).await,
        );
        for info in series.unwrap_or_default() {
            let (id, shown) = (info.key.volume, &info.record.error);
            if shown != problem
                && (is_new || shown.is_none())
                && self
                    .attempts
                    .get(&id)
                    .is_some_and(|it| it.retry_at.is_none())
                && let Some(volume) = volumes.iter().find(|it| it.id == id)
            {
                self.runner.report(volume, None, problem.clone()).await;
            }
        }
    }

    /// The time of the period's backup, if a process before this one has made it.
    async fn covered_at(
        &mut self,
        volume: &VolumeInfo,
        period: i64,
    ) -> anyhow::Result<Option<Timestamp>> {
        if self.attempts.contains_key(&volume.id) {
            return Ok(None);
        }
        let (repository, name) = (self.runner.connect().await?, volume.record.name.clone());
        let newest = self.runner.call(move || repository.newest(&name)).await?;
        let covering = newest.filter(|it| {
            (it.snapshot.cluster, it.snapshot.era.volume)
                == (self.runner.access.cluster(), volume.id)
                && self.interval.period(it.created) == period
        });
        if covering.is_some() {
            // A restart must not hide a failed prune or verification, so it repeats them.
            let mut series = tracked(&self.runner.access, &self.site.target)
                .await?
                .into_iter();
            let error = series
                .find(|it| it.key.volume == volume.id)
                .and_then(|it| it.record.error);
            if error.is_some() {
                self.maintain_at = Some(Instant::now());
            }
            // From now on, the master expects backups at this interval.
            self.runner.report(volume, None, error).await;
        }
        Ok(covering.map(|it| it.created))
    }

    async fn prune(&mut self, volumes: Vec<String>) -> Outcome {
        let retention = Retention {
            rules: self.options.keep.clone(),
            ..Retention::default()
        };
        let options = PruneOptions {
            retention: Some(retention),
            volumes,
            grace: self.options.grace.grace,
            ..PruneOptions::default()
        };
        let repository = self.runner.connect().await?;
        let prune = move || polyfs_backup::prune(&repository, &options, now());
        let pruned = on_thread(&mut self.runner.signals, prune).await?;
        let pruned = pruned.map_err(|error| self.site.failure("prune", &error))?;
        Ok(maintain::describe(&pruned, false))
    }

    /// Verifies one period's share of the data, prints the result, and returns a description of any damage.
    async fn verify(&mut self, cycle: Duration) -> anyhow::Result<Option<String>> {
        let interval = Duration::from_secs(self.interval.0.into());
        let shares = cycle.as_secs() / interval.as_secs().max(1);
        let time_limit = (interval / 2).max(VERIFICATION_TIME_MIN);
        let repository = self.runner.connect().await?;
        let verify = move || polyfs_backup::verify_next(&repository, shares, time_limit, now());
        let share = on_thread(&mut self.runner.signals, verify).await?;
        let share = share.map_err(|error| self.site.failure("verify", &error))?;
        if share.is_cut_short {
            output::notice(
                "warning: the target is too slow to verify all data within --verify-every",
            );
        }
        for path in &share.found.repaired {
            output::notice(&format!(
                "warning: {path} was damaged or missing, and is repaired; check the target's disk"
            ));
        }
        let damage = share.found.problem();
        match &damage {
            Some(text) => self.print(Task::Verification, Err(failure("damaged", text)))?,
            None if self.options.location.common.json => {}
            None => output::print(&format!("verified {}", bytes(share.found.bytes)))?,
        }
        Ok(damage)
    }

    /// Prints a task's result. Fails only with an error that ends the schedule.
    fn print(&mut self, task: Task<'_>, result: Outcome) -> anyhow::Result<()> {
        match result {
            Ok((json, _)) if self.options.location.common.json => output::print(&json.to_string()),
            Ok((_, text)) => output::print(&text),
            Err(error) if error.is::<Interrupted>() => Err(error),
            Err(error) if self.runner.is_refused => Err(permanent(error)),
            Err(error) => {
                self.has_failed = true;
                let (subject, volume) = match task {
                    Task::Backup(name) => (format!("volume {name}"), Some(name)),
                    Task::Prune => ("prune".into(), None),
                    Task::Verification => ("verification".into(), None),
                };
                if self.options.location.common.json {
                    print_failure_json(&error, volume)?;
                }
                output::notice(&format!("polyfs: {subject}: {}", output::explain(&error)));
                Ok(())
            }
        }
    }
}
