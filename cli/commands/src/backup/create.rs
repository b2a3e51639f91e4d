//! `polyfs backup create` and `forget`: the cluster's part of a backup, which is its snapshots and its status.

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::sync::Arc;

use polyfs_access::snapshot;
use polyfs_access::volume::{self, backups};
use polyfs_backup::{
    Baseline, Error, Exclude, Extras, Group, Progress, Repository, SnapshotId, Summary,
};
use polyfs_cli_support::format::bytes;
use polyfs_cli_support::paths::real;
use polyfs_cli_support::signals::{self, ShutdownSignals};
use polyfs_cli_support::{container, output};
use polyfs_command_line::CommonOptions;
use polyfs_command_line::backup_options::{Create, Location};
use polyfs_connect::client;
use polyfs_connect::snapshot_queries::SnapshotQueries;
use polyfs_remotes::Target;
use polyfs_schema::ids::VolumeId;
use polyfs_schema::schedule::Interval;
use polyfs_schema::snapshot::{SnapshotError, SnapshotInfo};
use polyfs_schema::volume::VolumeInfo;
use polyfs_schema::volume::backup::{
    BackupEntry, BackupInfo, BackupKey, BackupRecord, FinishedBackup, TEXT_BYTES_MAX,
};
use serde_json::json;

use super::group::{Applications, Taken};
use super::snapshots::Snapshots;
use super::{Interrupted, Meter, Outcome, Site, on_thread, parse_target, to_json};
use crate::cluster::{self, ClusterAccess};
use crate::snapshot::group::{blame, find_all};
use crate::terminal::outcome::failure;
use crate::terminal::passphrase;
use crate::transfer::outage::Outages;
use crate::transfer::reader::ClusterReader;
use crate::transfer::{Session, outage, volume_options};

/// A concurrent backup holds its snapshot within this many seconds of taking it.
const UNHELD_SECONDS_MAX: i64 = 60;
/// How long the snapshot for a disk that was swapped out stays, so that its next backup reads only the changes.
const SWAPPED_OUT_SECONDS_MAX: i64 = 32 * 86_400;
/// A failed attempt that has sent less is not worth its snapshot.
const RESUMABLE_BYTES_MIN: u64 = 4 << 20;

pub(super) fn run(options: &Create) -> Outcome {
    let exclude = parse_excludes(&options.exclude.patterns)?;
    let site = Site::new(&options.location)?.limited(options.bandwidth);
    cluster::block_on(async {
        let access = cluster::reach(&options.location.common.cluster).await?;
        let volumes = find_all(&access, &options.volume).await?;
        let applications = Applications::fetch(&access, true).await;
        let mut runner = Runner::new(&site, &options.location, access, exclude)?;
        (runner.take_over, runner.read_all) = (options.take_over, options.read_all);
        if let [volume] = &volumes[..] {
            return runner
                .back_up(volume, applications.group(volume, &[]), None)
                .await;
        }
        let mut taken = Taken::default();
        let result = back_up_together(&mut runner, &applications, &volumes, &mut taken).await;
        taken.discard(&runner.access).await;
        result
    })
}

async fn back_up_together(
    runner: &mut Runner<'_>,
    applications: &Applications,
    volumes: &[VolumeInfo],
    taken: &mut Taken,
) -> Outcome {
    taken
        .take(
            runner,
            applications,
            volumes.iter().collect(),
            &mut Outages::default(),
        )
        .await?;
    for volume in volumes {
        let error = match taken.0.get(&volume.id) {
            Some(Ok(_)) => continue,
            Some(Err(error)) => error.clone(),
            None => SnapshotError::Unavailable,
        };
        return Err(blame(&[&volume.record.name], error));
    }
    let (mut results, mut lines) = (Vec::new(), Vec::new());
    for volume in volumes {
        let (group, snapshot) = (
            applications.group(volume, volumes),
            taken.0.remove(&volume.id),
        );
        let (json, text) = runner
            .back_up(volume, group, snapshot.and_then(Result::ok))
            .await?;
        results.push(json);
        lines.push(text);
    }
    Ok((
        json!({ "done": true, "results": results }),
        lines.join("\n"),
    ))
}

pub(super) fn parse_excludes(patterns: &[String]) -> anyhow::Result<Vec<Exclude>> {
    let parse = |text: &String| {
        Exclude::parse(text)
            .map_err(|why| output::usage(format!("invalid --exclude {text:?}: {why}")))
    };
    patterns.iter().map(parse).collect()
}

pub(super) fn clip(text: &str) -> String {
    text[..text.floor_char_boundary(TEXT_BYTES_MAX)].into()
}

pub(super) fn host_name() -> String {
    let name = nix::unistd::gethostname().unwrap_or_default();
    clip(&name.to_string_lossy())
}

/// A target as the master knows it. The same path on two machines names two targets.
pub(super) fn label(target: &Target) -> String {
    clip(&match target.directory() {
        Some(_) => format!("{}:{target}", host_name()),
        None => target.to_string(),
    })
}

/// The master's records of the backups on a target.
pub(super) async fn tracked(
    access: &ClusterAccess,
    target: &Target,
) -> anyhow::Result<Vec<BackupInfo>> {
    let (target, mut all) = (label(target), backups::list(access).await?);
    all.retain(|it| it.key.target == target);
    Ok(all)
}

/// Makes backups on one target.
pub(super) struct Runner<'a> {
    pub(super) site: &'a Site,
    location: &'a Location,
    pub(super) access: ClusterAccess,
    pub(super) signals: ShutdownSignals,
    /// Kept between backups, because unlocking it takes time and memory.
    repository: Option<Arc<Repository>>,
    take_over: bool,
    read_all: bool,
    exclude: Vec<Exclude>,
    /// The patterns that matched nothing in each volume's last backup.
    unmatched: BTreeMap<VolumeId, Vec<String>>,
    /// Set by a schedule.
    pub(super) interval: Option<Interval>,
    /// Why the schedule's prune or verification failed. A successful backup does not clear it.
    pub(super) problem: Option<String>,
    /// Whether the last attempt has failed in a way that only the operator can fix.
    pub(super) is_refused: bool,
}

impl<'a> Runner<'a> {
    pub(super) fn new(
        site: &'a Site,
        location: &'a Location,
        access: ClusterAccess,
        exclude: Vec<Exclude>,
    ) -> anyhow::Result<Self> {
        site.target
            .directory()
            .map_or(Ok(()), container::require_persistent)?;
        if let Some(path) = site.target.directory()
            && let Some(mount) = polyfs_fuse::polyfs_around(&real(path))
        {
            output::notice(&format!(
                "warning: the target is inside the PolyFS mount at {}, and is lost with that cluster",
                mount.display()
            ));
        }
        Ok(Self {
            site,
            location,
            access,
            signals: signals::listen()?,
            repository: None,
            take_over: false,
            read_all: false,
            exclude,
            unmatched: BTreeMap::new(),
            interval: None,
            problem: None,
            is_refused: false,
        })
    }

    /// Runs blocking work on the repository.
    pub(super) async fn call<T: Send + 'static>(
        &mut self,
        work: impl FnOnce() -> Result<T, Error> + Send + 'static,
    ) -> anyhow::Result<T> {
        on_thread(&mut self.signals, work).await?.map_err(|error| {
            self.is_refused = matches!(
                error,
                Error::WrongPassphrase
                    | Error::NotEmpty
                    | Error::NewerFormat
                    | Error::OtherCluster(_)
            );
            self.site.failure("back up to", &error)
        })
    }

    /// Connects to the repository, which is created if need be, and checks that this cluster owns it.
    pub(super) async fn connect(&mut self) -> anyhow::Result<Arc<Repository>> {
        let (cluster, take_over) = (self.access.cluster(), self.take_over);
        if let Some(known) = self.repository.clone() {
            let resume = move || match known.reconnect() {
                Ok(()) => known.claim(cluster, take_over).map(|()| Some(known)),
                // The disk may have been swapped. Otherwise, opening it fails for the same reason.
                Err(_) => Ok(None),
            };
            if let Some(known) = self.call(resume).await? {
                return Ok(known);
            }
        }
        let opened = match self.open().await {
            Ok(new) => {
                let new = Arc::new(new.with_bandwidth_limit(self.site.bandwidth_limit));
                self.call(move || new.claim(cluster, take_over).map(|()| new))
                    .await
            }
            Err(error) => Err(error),
        };
        // A wrong disk does not end a running schedule, because the right one may return.
        self.is_refused &= self.repository.is_none();
        Ok(Arc::clone(self.repository.insert(opened?)))
    }

    pub(super) fn disconnect(&self) {
        self.site.remote.end();
    }

    async fn open(&mut self) -> anyhow::Result<Repository> {
        let (remote, passphrase) = self.site.credentials();
        let open = move || match Repository::open(remote, &passphrase) {
            Err(Error::NotARepository) => Ok(None),
            result => result.map(Some),
        };
        if let Some(repository) = self.call(open).await? {
            return Ok(repository);
        }
        let all = tracked(&self.access, &self.site.target).await?;
        if self.repository.is_some() || all.iter().any(|it| it.record.last.is_some()) {
            let text = format!("{} had backups, and now has none", self.site.target);
            // Nobody would notice that a schedule fills the disk below a mount point.
            if self.interval.is_some() {
                let advice = "check that its disk is mounted, or start again with `polyfs backup create VOLUME TARGET`";
                return Err(failure("not_found", format!("{text}; {advice}")));
            }
            output::notice(&format!("warning: {text}; check that its disk is mounted"));
        }
        let file = self.location.passphrase_file.as_deref();
        passphrase::confirm(file, &self.site.passphrase)?;
        let (remote, passphrase) = self.site.credentials();
        let init = move || Repository::init(remote, &passphrase);
        let repository = self.call(init).await?;
        // A mistyped target would otherwise go unnoticed.
        output::notice(&format!(
            "note: created a new repository at {}",
            self.site.target
        ));
        Ok(repository)
    }

    /// Makes a backup of the snapshot `taken`, or else of a new one, and tells the master how that ended.
    pub(super) async fn back_up(
        &mut self,
        volume: &VolumeInfo,
        group: Group,
        mut taken: Option<SnapshotInfo>,
    ) -> Outcome {
        let (summary, done, snapshot_prefix) = match self.attempt(volume, group, &mut taken).await {
            Ok(finished) => finished,
            Err(error) => {
                if let Some(unused) = taken {
                    let _left_to_the_next_backup = snapshot::remove(&self.access, unused.id).await;
                }
                self.report_failure(volume, &error).await;
                return Err(error);
            }
        };
        let last = FinishedBackup {
            id: summary.id.clone(),
            era: summary.snapshot.era.era.next(),
            created: summary.created,
            snapshot_prefix,
        };
        self.report(volume, Some(last), self.problem.clone()).await;
        self.forget_failed_commands(volume).await;
        let json = json!({
            "done": true,
            "backup": to_json(&summary),
            "read_bytes": done.read_bytes,
            "sent_bytes": done.sent_bytes,
            "unmatched_excludes": self.unmatched.get(&volume.id),
        });
        let [size, read, sent] = [done.bytes, done.read_bytes, done.sent_bytes].map(bytes);
        let text = format!(
            "backup {} of volume {} has {} entries with {size}; read {read}, sent {sent}",
            summary.id, summary.volume, summary.entries
        );
        Ok((json, text))
    }

    /// A single command's failure is recorded only for a known series, or a volume without any. So a mistyped target leaves
    /// no alert once the volume has a backup.
    pub(super) async fn report_failure(&self, volume: &VolumeInfo, error: &anyhow::Error) {
        if error.is::<Interrupted>() {
            return;
        }
        let key = self.key(volume);
        let is_tracked = self.interval.is_some()
            || backups::list(&self.access).await.is_ok_and(|mut all| {
                all.retain(|it| it.key.volume == volume.id);
                all.is_empty() || all.iter().any(|it| it.key == key)
            });
        if is_tracked {
            self.report(volume, None, Some(self.cause(error))).await;
        }
    }

    /// Drops the record of a single command that failed to make the volume's first backup.
    async fn forget_failed_commands(&self, volume: &VolumeInfo) {
        for BackupInfo { key, record, .. } in backups::list(&self.access).await.unwrap_or_default()
        {
            if key.volume == volume.id && record.last.is_none() && record.interval.is_none() {
                drop(backups::report(&self.access, BackupEntry { key, attempt: None }).await);
            }
        }
    }

    /// The text of an error for `polyfs status`, which shows the target beside it.
    pub(super) fn cause(&self, error: &anyhow::Error) -> String {
        let text = output::explain(error);
        let parts = text.split_once(&format!(" {}: ", self.site.target));
        clip(parts.map_or(text.as_str(), |(_, cause)| cause))
    }

    fn key(&self, volume: &VolumeInfo) -> BackupKey {
        BackupKey {
            volume: volume.id,
            target: label(&self.site.target),
        }
    }

    pub(super) async fn report(
        &self,
        volume: &VolumeInfo,
        last: Option<FinishedBackup>,
        error: Option<String>,
    ) {
        let attempt = Some(BackupRecord {
            last,
            host: host_name(),
            interval: self.interval,
            error,
        });
        let key = self.key(volume);
        let recorded = backups::report(&self.access, BackupEntry { key, attempt }).await;
        if recorded != Ok(true) {
            output::notice(
                "warning: `polyfs status` does not show this backup; that needs a reachable master, and fewer than 1,024 tracked volumes and targets",
            );
        }
    }

    /// Also returns the prefix of the snapshots' names.
    async fn attempt(
        &mut self,
        volume: &VolumeInfo,
        group: Group,
        taken: &mut Option<SnapshotInfo>,
    ) -> anyhow::Result<(Summary, Progress, String)> {
        let (repository, access) = (self.connect().await?, &self.access.clone());
        tokio::select! {
            available = outage::check(access, volume.id) => available?,
            () = self.signals.wait() => return Err(Interrupted.into()),
        }
        let prefix = repository.snapshot_prefix(&volume.record.name);
        access.await_level().await;
        // A failure here must leave no snapshot, since only the baseline shows which ones the next attempt may remove.
        let baseline = self.load_baseline(&repository, volume);
        let baseline = baseline.await?;
        let (options, mut extras) = volume_options::read(access, volume).await?;
        extras.group = Some(group).filter(|it| *it != Group::default());
        let snapshots = Snapshots::new(access, volume, &label(&self.site.target));
        self.release_other_repositories(&snapshots, volume, &prefix, baseline.has_backup())
            .await?;
        // The target may have another repository than when the group's snapshots were taken.
        let given = taken.take_if(|it| it.name.starts_with(&prefix));
        anyhow::ensure!(
            taken.is_none(),
            "the target's repository has changed during the backups"
        );
        // A snapshot waits for the volume's writers, which an outage blocks.
        let take = async {
            match given {
                Some(given) => Ok(given),
                None => {
                    Ok(snapshot::create(access, volume.id, &snapshots.new_name(&prefix)).await?)
                }
            }
        };
        let taken = tokio::select! {
            taken = outage::guard(access, volume.id, take) => taken?,
            () = self.signals.wait() => return Err(Interrupted.into()),
        };
        // Failed attempts must not pile up snapshots.
        let useful = baseline.useful_snapshots();
        let is_useless = |it: &SnapshotInfo| {
            it.name.starts_with(&prefix)
                && it.created.seconds + UNHELD_SECONDS_MAX < taken.created.seconds
                && !useful.contains(&it.id)
        };
        snapshots.clean_up(&is_useless).await;
        // The session keeps the snapshot from being removed.
        let config = Session::config(&volume.record.name, true);
        let opened = client::open_snapshot(access.clone(), config, taken.name.clone());
        let session = Session::open(opened).await?;
        let summary = Summary::new(
            &volume.record.name,
            self.id_of(&taken),
            taken.created,
            options,
        );
        let sent_before = repository.sent_bytes();
        let work = self.copy(Arc::clone(&repository), volume, summary, extras, baseline);
        let result = outage::guard(access, volume.id, work).await;
        session.close().await;
        let is_resumable = repository.sent_bytes() - sent_before >= RESUMABLE_BYTES_MIN;
        let is_obsolete = |it: &SnapshotInfo| {
            it.name.starts_with(&prefix)
                && match result.is_ok() {
                    true => it.id < taken.id,
                    false => it.id == taken.id && !is_resumable,
                }
        };
        snapshots.clean_up(&is_obsolete).await;
        result.map(|(summary, done)| (summary, done, prefix))
    }

    /// Removes the snapshots for the repositories that the target held earlier. If the present one already has a backup,
    /// several disks take turns, so the others keep theirs for a while.
    async fn release_other_repositories(
        &self,
        snapshots: &Snapshots<'_>,
        volume: &VolumeInfo,
        prefix: &str,
        has_backup: bool,
    ) -> anyhow::Result<()> {
        let mut all = tracked(&self.access, &self.site.target).await?.into_iter();
        let last = all
            .find(|it| it.key.volume == volume.id)
            .and_then(|it| it.record.last);
        let is_released = |it: &SnapshotInfo| {
            let is_recent = |last: &FinishedBackup| {
                last.created.seconds - it.created.seconds < SWAPPED_OUT_SECONDS_MAX
            };
            match snapshots.is_tagged(it) {
                _ if it.name.starts_with(prefix) => false,
                true => !(has_backup && last.as_ref().is_some_and(is_recent)),
                // Nothing identifies it once the master's record is replaced.
                false => is_of_series(it, last.as_ref()),
            }
        };
        snapshots.clean_up(&is_released).await;
        Ok(())
    }

    fn id_of(&self, snapshot: &SnapshotInfo) -> SnapshotId {
        SnapshotId {
            cluster: self.access.cluster(),
            era: snapshot.id,
            nonce: snapshot.nonce,
        }
    }

    async fn load_baseline(
        &mut self,
        repository: &Arc<Repository>,
        volume: &VolumeInfo,
    ) -> anyhow::Result<Baseline> {
        let mut comparable = Vec::new();
        if !self.read_all {
            let all = snapshot::list(&self.access, volume.id).await?;
            comparable.extend(all.iter().map(|it| self.id_of(it)));
        }
        let (name, repository) = (volume.record.name.clone(), Arc::clone(repository));
        self.call(move || Baseline::load(&repository, &name, &comparable))
            .await
    }

    async fn copy(
        &mut self,
        repository: Arc<Repository>,
        volume: &VolumeInfo,
        summary: Summary,
        extras: Extras,
        baseline: Baseline,
    ) -> anyhow::Result<(Summary, Progress)> {
        let meter = Meter::new("backing up", self.location.common.json);
        let reader = ClusterReader(SnapshotQueries::new(self.access.clone()));
        let patterns = Arc::new(self.exclude.clone());
        let (total, exclude) = (volume.usage.bytes, Arc::clone(&patterns));
        let work = move || {
            let show = |done: Progress| {
                let detail = || {
                    format!(
                        "({} entries, sent {})",
                        done.entries,
                        bytes(done.sent_bytes)
                    )
                };
                meter.show(done.bytes, total, &detail);
            };
            polyfs_backup::create_with(
                &repository,
                baseline,
                summary,
                extras,
                &exclude,
                &reader,
                &show,
            )
        };
        let finished = self.call(work).await?;
        self.warn_of_unmatched(volume, &patterns);
        Ok(finished)
    }

    /// A schedule does not repeat a warning while the pattern stays without a match.
    fn warn_of_unmatched(&mut self, volume: &VolumeInfo, patterns: &[Exclude]) {
        let unmatched = patterns.iter().filter(|it| !it.has_matched());
        let unmatched = Vec::from_iter(unmatched.map(|it| it.as_str().to_owned()));
        let known = self.unmatched.entry(volume.id).or_default();
        for pattern in unmatched.iter().filter(|it| !known.contains(it)) {
            output::notice(&format!(
                "warning: --exclude {pattern:?} matches nothing in volume {}; give one pattern per flag, without the mount point",
                volume.record.name
            ));
        }
        *known = unmatched;
    }
}

fn is_of_series(snapshot: &SnapshotInfo, last: Option<&FinishedBackup>) -> bool {
    last.is_some_and(|it| snapshot.name.starts_with(&it.snapshot_prefix))
}

/// Forgets the series of the volume `name` on a target, or else those of all volumes.
pub(super) async fn forget(name: Option<&str>, target: &OsStr, common: &CommonOptions) -> Outcome {
    let access = &cluster::reach(&common.cluster).await?;
    let volumes = match name {
        Some(name) => vec![volume::find(access, name).await?],
        None => volume::list(access).await?,
    };
    let mut all = backups::list(access).await?;
    // `HOST:PATH` is no valid target, and is matched as typed.
    let typed = target.to_string_lossy().into_owned();
    let target = match parse_target(target) {
        Ok(parsed) if all.iter().all(|it| it.key.target != typed) => label(&parsed),
        _ => typed,
    };
    all.retain(|it| it.key.target == target);
    let mut count = 0;
    for volume in volumes.iter().filter(|it| it.is_live()) {
        let series = all.iter().find(|it| it.key.volume == volume.id);
        count += usize::from(forget_series(access, volume, &target, series).await?);
    }
    let subject = name.map_or("the cluster".into(), |it| format!("volume {it}"));
    if count == 0 {
        let text = format!("{subject} has no backups on that target; see `polyfs status`");
        return Err(failure("not_found", text));
    }
    let text = format!("the backups of {subject} on {target} are no longer tracked");
    Ok((json!({ "done": true }), text))
}

/// Returns whether there was anything to forget. A first backup that was killed has a snapshot, but no record.
async fn forget_series(
    access: &ClusterAccess,
    volume: &VolumeInfo,
    target: &str,
    series: Option<&BackupInfo>,
) -> anyhow::Result<bool> {
    let snapshots = Snapshots::new(access, volume, target);
    let last = series.and_then(|it| it.record.last.as_ref());
    let is_ours = |it: &SnapshotInfo| snapshots.is_tagged(it) || is_of_series(it, last);
    match snapshots.remove(&is_ours).await {
        Ok(0) if series.is_none() => return Ok(false),
        Ok(_) => {}
        Err(error) if matches!(error.downcast_ref(), Some(SnapshotError::InUse { .. })) => {
            let name = &volume.record.name;
            let text = format!("a backup of volume {name} is running; stop it first");
            return Err(failure("mounted", text));
        }
        Err(error) => return Err(error),
    }
    let (volume, target, attempt) = (volume.id, target.into(), None);
    let key = BackupKey { volume, target };
    backups::report(access, BackupEntry { key, attempt }).await?;
    Ok(true)
}
