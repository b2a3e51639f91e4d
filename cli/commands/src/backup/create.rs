//! `polyfs backup create` and `forget`: the cluster's part of a backup, which is its snapshots and its status.

use std::ffi::OsStr;
use std::sync::Arc;

use polyfs_access::snapshot;
use polyfs_access::volume::{self, backups, erasure, history};
use polyfs_args::CommonOptions;
use polyfs_args::backup_options::{Create, Location};
use polyfs_backup::{Baseline, Error, Progress, Repository, SnapshotId, Summary, VolumeOptions};
use polyfs_cli_support::format::bytes;
use polyfs_cli_support::paths::real;
use polyfs_cli_support::signals::{self, ShutdownSignals};
use polyfs_cli_support::{container, output};
use polyfs_connect::client;
use polyfs_connect::snapshot_queries::SnapshotQueries;
use polyfs_net::runtime::Runtime as _;
use polyfs_remotes::Target;
use polyfs_schema::level::Level;
use polyfs_schema::schedule::Interval;
use polyfs_schema::snapshot::SnapshotInfo;
use polyfs_schema::volume::VolumeInfo;
use polyfs_schema::volume::backup::{
    BackupEntry, BackupKey, BackupRecord, FinishedBackup, TEXT_BYTES_MAX,
};
use serde_json::json;

use super::reader::ClusterReader;
use super::{Interrupted, Meter, Outcome, Site, on_thread, parse_target, to_json};
use crate::cluster::{self, ClusterAccess};
use crate::passphrase;
use crate::transfer::{Session, failure};

/// A concurrent backup holds its snapshot within this many seconds of taking it.
const UNHELD_SECONDS_MAX: i64 = 60;

pub(super) fn run(options: &Create) -> Outcome {
    let site = Site::new(&options.location)?;
    cluster::block_on(async {
        let access = cluster::reach(&options.location.common.cluster).await?;
        let volume = volume::find(&access, &options.volume).await?;
        let mut runner = Runner::new(&site, &options.location, access)?;
        (runner.take_over, runner.read_all) = (options.take_over, options.read_all);
        runner.back_up(&volume).await
    })
}

fn clip(text: &str) -> String {
    text[..text.floor_char_boundary(TEXT_BYTES_MAX)].into()
}

fn host_name() -> String {
    let name = nix::unistd::gethostname().unwrap_or_default();
    name.to_string_lossy().into_owned()
}

/// A target as the master knows it. The same path on two machines names two targets.
fn label(target: &Target) -> String {
    clip(&match target.directory() {
        Some(_) => format!("{}:{target}", host_name()),
        None => target.to_string(),
    })
}

/// Makes backups on one target.
pub(super) struct Runner<'a> {
    site: &'a Site,
    location: &'a Location,
    pub(super) access: ClusterAccess,
    pub(super) signals: ShutdownSignals,
    /// Kept between backups, because unlocking it takes time and memory.
    repository: Option<Arc<Repository>>,
    take_over: bool,
    read_all: bool,
    /// Set by a schedule.
    pub(super) interval: Option<Interval>,
    /// Whether the last attempt has failed in a way that only the operator can fix.
    pub(super) is_refused: bool,
}

impl<'a> Runner<'a> {
    pub(super) fn new(
        site: &'a Site,
        location: &'a Location,
        access: ClusterAccess,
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
            interval: None,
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
        let repository = match self.repository.clone() {
            Some(known) => self.call(move || known.reconnect().map(|()| known)).await?,
            None => Arc::new(self.open().await?),
        };
        self.repository = Some(Arc::clone(&repository));
        let (cluster, take_over) = (self.access.cluster(), self.take_over);
        self.call(move || repository.claim(cluster, take_over).map(|()| repository))
            .await
    }

    pub(super) fn disconnect(&self) {
        self.repository.iter().for_each(|it| it.disconnect());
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
        let (target, all) = (label(&self.site.target), backups::list(&self.access).await?);
        if all
            .iter()
            .any(|it| it.key.target == target && it.record.last.is_some())
        {
            let text = format!("{} had backups, and now has none", self.site.target);
            // Nobody would notice that a schedule fills the disk below a mount point.
            if self.interval.is_some() {
                let advice =
                    "check that its disk is mounted, or start again with `polyfs backup create`";
                return Err(failure("not_found", format!("{text}; {advice}")));
            }
            output::notice(&format!("warning: {text}; check that its disk is mounted"));
        }
        let file = self.location.passphrase_file.as_deref();
        passphrase::confirm(file, &self.site.passphrase)?;
        let (remote, passphrase) = self.site.credentials();
        self.call(move || Repository::init(remote, &passphrase))
            .await
    }

    /// Makes a backup, and tells the master how that ended.
    pub(super) async fn back_up(&mut self, volume: &VolumeInfo) -> Outcome {
        let (summary, done, snapshot_prefix) = match self.attempt(volume).await {
            Ok(finished) => finished,
            Err(error) => {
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
        self.report(volume, Some(last), None).await;
        let json = json!({
            "done": true,
            "backup": to_json(&summary),
            "read_bytes": done.read_bytes,
            "sent_bytes": done.sent_bytes,
        });
        let [size, read, sent] = [done.bytes, done.read_bytes, done.sent_bytes].map(bytes);
        let text = format!(
            "backup {} of volume {} has {} entries with {size}; read {read}, sent {sent}",
            summary.id, summary.volume, summary.entries
        );
        Ok((json, text))
    }

    /// A single command's failure is recorded only for a known series, so that a mistyped target leaves no alert.
    pub(super) async fn report_failure(&self, volume: &VolumeInfo, error: &anyhow::Error) {
        if error.is::<Interrupted>() {
            return;
        }
        let key = self.key(volume);
        let is_tracked = self.interval.is_some()
            || (backups::list(&self.access).await)
                .is_ok_and(|all| all.iter().any(|it| it.key == key));
        if is_tracked {
            let text = output::explain(error);
            let prefix = format!("cannot back up to {}: ", self.site.target);
            self.report(volume, None, Some(clip(text.trim_start_matches(&prefix))))
                .await;
        }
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
            host: clip(&host_name()),
            interval: self.interval,
            error,
        });
        let key = self.key(volume);
        let recorded = backups::report(&self.access, BackupEntry { key, attempt }).await;
        if recorded != Ok(true) {
            output::notice(
                "warning: `polyfs status` does not show this backup; that needs feature level 8, a reachable master, and fewer than 1,024 tracked volumes and targets",
            );
        }
    }

    /// Also returns the prefix of the snapshots' names.
    async fn attempt(
        &mut self,
        volume: &VolumeInfo,
    ) -> anyhow::Result<(Summary, Progress, String)> {
        let (repository, access) = (self.connect().await?, &self.access.clone());
        let prefix = repository.snapshot_prefix(&volume.record.name);
        access.await_level().await;
        let is_incremental = access.links().gate().level() >= Some(Level::INTEGRITY);
        // A failure here must leave no snapshot, since only the baseline shows which ones the next attempt may remove.
        let baseline = self.load_baseline(&repository, volume, is_incremental);
        let baseline = baseline.await?;
        let options = options_of(access, volume).await?;
        let name = format!("{prefix}{:08x}", access.runtime().random() >> 32);
        let taken = tokio::select! {
            taken = snapshot::create(access, volume.id, &name) => taken?,
            () = self.signals.wait() => return Err(Interrupted.into()),
        };
        // Failed attempts must not pile up snapshots.
        let useful = baseline.useful_snapshots();
        let is_useless = |it: &SnapshotInfo| {
            it.created.seconds + UNHELD_SECONDS_MAX < taken.created.seconds
                && !useful.contains(&it.id)
        };
        remove_snapshots(access, volume, &prefix, &is_useless).await;
        // The session keeps the snapshot from being removed.
        let config = Session::config(&volume.record.name, true);
        let session = Session::open(client::open_snapshot(access.clone(), config, name)).await?;
        let summary = Summary::new(
            &volume.record.name,
            self.id_of(&taken),
            taken.created,
            options,
        );
        let result = self.copy(repository, volume, summary, baseline).await;
        session.close().await;
        let is_obsolete = |it: &SnapshotInfo| match is_incremental {
            true => result.is_ok() && it.id < taken.id,
            false => it.id <= taken.id,
        };
        remove_snapshots(access, volume, &prefix, &is_obsolete).await;
        result.map(|(summary, done)| (summary, done, prefix))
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
        is_incremental: bool,
    ) -> anyhow::Result<Baseline> {
        let mut comparable = Vec::new();
        if is_incremental && !self.read_all {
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
        baseline: Baseline,
    ) -> anyhow::Result<(Summary, Progress)> {
        let meter = Meter::new("backing up", self.location.common.json);
        let reader = ClusterReader(SnapshotQueries::new(self.access.clone()));
        let total = volume.usage.bytes;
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
            polyfs_backup::create(&repository, baseline, summary, &reader, &show)
        };
        self.call(work).await
    }
}

async fn options_of(access: &ClusterAccess, volume: &VolumeInfo) -> anyhow::Result<VolumeOptions> {
    let mut options = VolumeOptions::default();
    options.quota = volume.record.quota;
    options.schedule =
        (volume::schedule::list(access).await?.remove(&volume.id)).unwrap_or_default();
    options.settings = (volume::settings(access).await?.remove(&volume.id)).unwrap_or_default();
    options.erasure_after = erasure::policies(access).await?.remove(&volume.id);
    Ok(options)
}

/// Removes some snapshots of a series, also from the volumes that a restore has replaced. Returns whether all went. One that
/// another backup holds stays for the next time.
async fn remove_snapshots(
    access: &ClusterAccess,
    volume: &VolumeInfo,
    prefix: &str,
    is_chosen: &dyn Fn(&SnapshotInfo) -> bool,
) -> bool {
    let Ok(all) = history::list(access, volume).await else {
        return false;
    };
    let mut is_complete = true;
    for it in all.iter().map(|it| &it.snapshot) {
        if it.name.starts_with(prefix) && is_chosen(it) {
            is_complete &= snapshot::remove(access, it.id).await.is_ok();
        }
    }
    is_complete
}

pub(super) async fn forget(name: &str, target: &OsStr, common: &CommonOptions) -> Outcome {
    let access = &cluster::reach(&common.cluster).await?;
    let volume = volume::find(access, name).await?;
    // `HOST:PATH` is no valid target, and is matched as typed.
    let canonical = parse_target(target).ok().map(|it| label(&it));
    let all = backups::list(access).await?.into_iter();
    let mut series = all.filter(|it| it.key.volume == volume.id);
    let Some(found) =
        series.find(|it| *target == *it.key.target || canonical.as_ref() == Some(&it.key.target))
    else {
        let text = format!("volume {name} has no backups on that target; see `polyfs status`");
        return Err(failure("not_found", text));
    };
    if let Some(last) = &found.record.last
        && !remove_snapshots(access, &volume, &last.snapshot_prefix, &|_| true).await
    {
        let text = format!("a backup of volume {name} is running; stop it first");
        return Err(failure("mounted", text));
    }
    let text = format!(
        "the backups of volume {name} on {} are no longer tracked",
        found.key.target
    );
    let (key, attempt) = (found.key, None);
    backups::report(access, BackupEntry { key, attempt }).await?;
    Ok((json!({ "done": true }), text))
}
