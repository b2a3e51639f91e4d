//! `polyfs backup restore`: fills a directory, or a staged volume that it then publishes.

use std::io::{self, ErrorKind};
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use polyfs_access::volume::allowance::Allowance;
use polyfs_access::volume::{self, staging};
use polyfs_backup::{Error, Extras, Repository, Restore, Summary};
use polyfs_cli_support::container;
use polyfs_cli_support::format::{bytes, utc};
use polyfs_cli_support::output;
use polyfs_cli_support::signals::{self, ShutdownSignals};
use polyfs_command_line::backup_options::Restore as Options;
use polyfs_command_line::policy_flags::PolicyFlags;
use polyfs_connect::client;
use polyfs_schema::ids::VolumeId;
use polyfs_schema::limits::SESSION_TERM;
use polyfs_schema::placement::ENCRYPTED;
use polyfs_schema::pool::{Policy, Replicas};
use polyfs_schema::volume::{Setting, VolumeError, VolumeInfo, VolumeOptions};
use polyfs_transfer::{EntryPath, Problems, Resumable, Totals, directory};
use serde_json::json;

use super::{Meter, Outcome, Site, on_thread, parse_path, to_json};
use crate::cluster::{self, ClusterAccess};
use crate::terminal::outcome::failure;
use crate::transfer::{Session, local_failure, margin, problems, volume_options};
use crate::volume::policy::{is_never_met, to_flags};

/// An interrupted restore repeats at most this much work, and the file that it was writing.
const CHECKPOINT_INTERVAL: Duration = Duration::from_secs(10);
/// Half a mount's buffer, which leaves memory for the packs.
const WRITE_BACK_BYTES: usize = 32 << 20;
pub(super) const ACTION: &str = "restore from";

/// A restore that is ready to run.
pub(super) struct Job {
    repository: Arc<Repository>,
    pub(super) problems: Problems,
    restore: Restore,
    extras: Extras,
    policy_flags: PolicyFlags,
    is_json: bool,
}

impl Job {
    pub(super) fn new(
        repository: Arc<Repository>,
        restore: Restore,
        policy_flags: PolicyFlags,
        is_json: bool,
    ) -> Result<Self, Error> {
        let Summary { id, volume, .. } = restore.summary();
        let extras = match repository.extras(id) {
            Err(error) if error.is_damage() => {
                output::notice(&format!(
                    "warning: the claim, the policy, the snapshot limit and the excluded paths of volume {volume} are unknown: {error}"
                ));
                Extras::default()
            }
            extras => extras?,
        };
        if !extras.exclude.is_empty() {
            output::notice(&format!(
                "backup {id} of volume {volume} excludes {}",
                extras.exclude.join(", ")
            ));
        }
        Ok(Self {
            repository,
            problems: problems::collector(),
            restore,
            extras,
            policy_flags,
            is_json,
        })
    }

    pub(super) const fn summary(&self) -> &Summary {
        self.restore.summary()
    }

    /// The policy that the restored volume should have.
    pub(super) fn policy(&self) -> Option<Policy> {
        let settings = self.summary().options.settings;
        let is_exclusive = settings.has(Setting::Exclusive);
        let encrypted = Policy::new(Replicas::Default, Some(ENCRYPTED.into()), is_exclusive);
        let fallback = settings
            .has(Setting::HadEncryptedDisks)
            .then_some(encrypted);
        match self.extras.policy.clone().or(fallback) {
            Some(original) => Some(self.policy_flags.over(original)),
            None => self.policy_flags.for_new(is_exclusive),
        }
    }

    /// Prefers the policy of the volume that it replaces, unless that would drop encryption.
    pub(super) fn keep_policy(&mut self, current: Option<Policy>) {
        let needs_encryption = self.policy().is_some_and(|it| it.is_encrypted());
        if let Some(current) = current.filter(|it| it.is_encrypted() || !needs_encryption) {
            self.extras.policy = Some(current);
        }
    }

    /// Gives a restored volume the original's options.
    pub(super) async fn apply_options(
        &self,
        access: &ClusterAccess,
        restored: &VolumeInfo,
    ) -> anyhow::Result<()> {
        let Summary {
            volume, options, ..
        } = self.summary();
        volume_options::apply(access, restored, volume, options, &self.extras).await
    }

    /// Gives the original's claim to a restored volume that takes its place.
    pub(super) async fn apply_claim(
        &self,
        access: &ClusterAccess,
        restored: &VolumeInfo,
    ) -> anyhow::Result<()> {
        let Some(claim) = &self.extras.claim else {
            return Ok(());
        };
        let current = volume::find(access, &restored.record.name).await?;
        volume::claims::set(access, &current, Some(claim.clone())).await?;
        Ok(())
    }

    fn run(&self, sink: &mut dyn Resumable) -> Result<(), Error> {
        let total = self.restore.totals();
        if sink.position() > 0 {
            let stored = sink.position();
            output::notice(&format!(
                "continuing after {stored} of {} entries",
                total.entries
            ));
        }
        let meter = Meter::new("restoring", self.is_json);
        let show = |done: Totals| {
            let detail = || format!("({} of {} entries)", done.entries, total.entries);
            meter.show(done.bytes, total.bytes, &detail);
        };
        self.restore.run_tolerant(
            &self.repository,
            sink,
            CHECKPOINT_INTERVAL,
            &show,
            &self.problems,
        )
    }

    fn warn_of_incomplete(&self, what: &str) {
        let id = &self.restore.summary().id;
        output::notice(&format!(
            "warning: {what} is incomplete; restoring backup {id} again continues it"
        ));
    }
}

pub(super) fn run(options: &Options) -> Outcome {
    let paths = options.path.iter().map(|it| parse_path(it));
    let paths = paths.collect::<anyhow::Result<Vec<_>>>()?;
    options
        .to_dir
        .as_deref()
        .map_or(Ok(()), container::require_persistent)?;
    let site = Site::new(&options.location)?.limited(options.bandwidth);
    let job = prepare(&site, options, &paths).map_err(|error| site.failure(ACTION, &error))?;
    let job = Arc::new(job);
    let destination = match (&options.to_dir, &options.to_volume) {
        (Some(dir), _) => to_directory(&site, &job, dir).map(|()| dir.display().to_string())?,
        (None, name) => {
            let name = name.as_deref().expect("the parser demands a destination");
            cluster::block_on(to_volume(&site, &job, options, name))?;
            format!("volume {name}")
        }
    };
    if job.problems.has_damage() {
        let advice = match options.to_dir {
            Some(_) => format!(
                "restore the same backup again. Until then, {destination} stays private; to use it as it is, delete .polyfs-incomplete-* in it, and set its owner and mode"
            ),
            None => {
                "restore to another volume, or fetch single files with --path and --to-dir".into()
            }
        };
        output::notice(&format!("if the lost data becomes readable, {advice}"));
    }
    problems::conclude(&job.problems, &format!("restored to {destination}"))?;
    let (summary, totals) = (job.restore.summary(), job.restore.totals());
    let json = json!({
        "done": true,
        "backup": to_json(summary),
        "entries": totals.entries,
        "bytes": totals.bytes,
    });
    let text = format!(
        "restored {} entries with {} to {destination}, from backup {} of volume {} at {}",
        totals.entries,
        bytes(totals.bytes),
        summary.id,
        summary.volume,
        utc(summary.created)
    );
    Ok((json, text))
}

fn prepare(site: &Site, options: &Options, paths: &[EntryPath]) -> Result<Job, Error> {
    let (repository, id) = (site.open()?, options.backup.as_deref());
    let prepare = |volume| Restore::prepare_paths(&repository, id, volume, paths);
    let restore = match (prepare(options.volume.as_deref()), &options.to_volume) {
        (Err(several @ Error::SeveralVolumes(_)), Some(name)) => match prepare(Some(name.as_str()))
        {
            Err(Error::NoBackup(_)) => Err(several),
            result => result,
        },
        (result, _) => result,
    }?;
    let is_json = options.location.common.json;
    Job::new(
        Arc::new(repository),
        restore,
        options.policy.clone(),
        is_json,
    )
}

fn to_directory(site: &Site, job: &Job, dir: &Path) -> anyhow::Result<()> {
    // Each level of a path holds a descriptor.
    polyfs_connect::open_files::raise_limit();
    let sink = directory::resumable_writer(dir, job.restore.stream_id());
    let mut sink = sink.map_err(|error| match error.kind() {
        ErrorKind::DirectoryNotEmpty => {
            let advice = "name a new or empty directory, or continue an interrupted restore with its --backup and --path";
            let text = format!("cannot restore to {}: it is not empty; {advice}", dir.display());
            failure("exists", text)
        }
        _ => local_failure("restore to", dir, &error),
    })?;
    job.run(&mut *sink).map_err(|error| {
        job.warn_of_incomplete(&dir.display().to_string());
        site.failure(ACTION, &error)
    })
}

/// How filling a staged volume ended.
pub(super) enum Filled {
    Complete,
    /// An earlier attempt got as far as removing its marker.
    NotResumable,
    Failed(Error),
}

async fn to_volume(
    site: &Site,
    job: &Arc<Job>,
    options: &Options,
    name: &str,
) -> anyhow::Result<()> {
    let access = &cluster::reach(&options.location.common.cluster).await?;
    access.await_level().await;
    let staged = fill_staged(site, access, job, (name, None), &mut signals::listen()?).await?;
    job.apply_options(access, &staged).await?;
    if name == job.summary().volume {
        job.apply_claim(access, &staged).await?;
    }
    publish(access, &staged, name).await
}

/// Returns a staged volume for `name` with the backup's files. The name must be free, or that of the volume `replaced`.
pub(super) async fn fill_staged(
    site: &Site,
    access: &ClusterAccess,
    job: &Arc<Job>,
    (name, replaced): (&str, Option<VolumeId>),
    signals: &mut ShutdownSignals,
) -> anyhow::Result<VolumeInfo> {
    let nonce = job.restore.stream_id();
    loop {
        let staged = stage(access, (name, replaced), job, nonce).await?;
        let error = match fill(access, job, &staged, signals).await {
            Ok(Filled::Complete) => return Ok(staged),
            Ok(Filled::NotResumable) => {
                staging::discard(access, &staged).await?;
                continue;
            }
            Ok(Filled::Failed(error)) if !matches!(error, Error::Target(..)) => {
                // If this fails, the next restore or import of this name removes the volume.
                drop(staging::discard(access, &staged).await);
                return Err(site.failure(ACTION, &error));
            }
            Ok(Filled::Failed(error)) => site.failure(ACTION, &error),
            Err(error) if margin::is_shortage(&error) => {
                if staging::discard(access, &staged).await.is_ok() {
                    return Err(error);
                }
                error
            }
            Err(error) => error,
        };
        job.warn_of_incomplete(&format!("volume {}", staged.record.name));
        return Err(error);
    }
}

/// Finds the staged volume of an interrupted attempt, or creates one. It has no quota yet, which the original may have
/// exceeded.
async fn stage(
    access: &ClusterAccess,
    (name, replaced): (&str, Option<VolumeId>),
    job: &Job,
    nonce: u64,
) -> anyhow::Result<VolumeInfo> {
    let exists = || {
        let advice = "choose another name, mount an empty volume and use --to-dir, or remove that volume first, which can be undone for a day";
        let text =
            format!("volume {name} already exists, and a restore only creates volumes; {advice}");
        failure("exists", text)
    };
    let staged_name = staging::staged_name(name, nonce);
    // A volume that is exclusive from the start would get a policy.
    // Only exclusivity keeps two equal commands from resuming the same volume.
    let choices = [
        (Setting::Exclusive, true),
        (Setting::DeferredMetadata, true),
    ];
    if find(access, name)
        .await?
        .is_some_and(|it| Some(it.id) != replaced)
    {
        return Err(exists());
    }
    // Only a younger volume can replace another.
    if let Some(staged) = find(access, &staged_name)
        .await?
        .filter(|it| Some(it.id) > replaced)
        && job
            .policy_flags
            .change(volume::policy::get(access, staged.id).await?)
            .is_none()
    {
        return Ok(volume::configure(access, &staged, &choices).await?);
    }
    match staging::discard_abandoned(access, name, &|_| {}).await {
        Err(VolumeError::Exists(_)) if replaced.is_some() => {}
        Err(VolumeError::Exists(_)) => return Err(exists()),
        Err(VolumeError::Mounted { hosts, .. }) => {
            let text = format!(
                "another restore or import of volume {name} is running on {}",
                hosts.join(", ")
            );
            return Err(failure("mounted", text));
        }
        result => result?,
    }
    let staged = create_with_policy(access, &staged_name, job).await?;
    Ok(volume::configure(access, &staged, &choices).await?)
}

pub(super) async fn find(
    access: &ClusterAccess,
    name: &str,
) -> Result<Option<VolumeInfo>, VolumeError> {
    match volume::find(access, name).await {
        Err(VolumeError::NotFound(_)) => Ok(None),
        found => found.map(Some),
    }
}

/// Unless flags choose the policy, the parts that this cluster cannot meet are dropped with a warning. Encryption never is.
async fn create_with_policy(
    access: &ClusterAccess,
    name: &str,
    job: &Job,
) -> Result<VolumeInfo, VolumeError> {
    let (extras, mut policy) = (&job.extras, job.policy());
    let root = VolumeOptions {
        uid: Some(extras.uid),
        gid: Some(extras.gid),
        mode: Some(extras.mode),
        ..VolumeOptions::default()
    };
    loop {
        let result = volume::policy::create(access, name, &root, &[], policy.as_ref()).await;
        let (refused, error) = match (policy, result) {
            (Some(refused), Err(error)) if refused.is_encrypted() && is_never_met(&error) => {
                output::notice(&format!(
                    "note: to restore volume {} onto disks that are not encrypted, add --disks any",
                    job.summary().volume
                ));
                return Err(error);
            }
            (Some(refused), Err(error)) if job.policy_flags.is_empty() && is_never_met(&error) => {
                (refused, error)
            }
            (policy, result) => {
                crate::volume::policy::warn(access, policy.as_ref().filter(|_| result.is_ok()))
                    .await;
                return result;
            }
        };
        output::notice(&format!(
            "warning: volume {} cannot keep {}: {error}",
            job.summary().volume,
            to_flags(&refused)
        ));
        let weaker =
            [refused.replicas, Replicas::Default].map(|it| Policy::new(it, None, refused.is_local));
        policy = weaker.into_iter().find(|it| *it != refused);
    }
}

pub(super) async fn fill(
    access: &ClusterAccess,
    job: &Arc<Job>,
    staged: &VolumeInfo,
    signals: &mut ShutdownSignals,
) -> anyhow::Result<Filled> {
    let mut config = Session::config(&staged.record.name, false);
    config.write_back_bytes_max = WRITE_BACK_BYTES;
    // The session of a killed restore expires within this time.
    let expiry = Instant::now() + SESSION_TERM * 2;
    let open = async || Session::open(client::open(access.clone(), config.clone())).await;
    let session = client::wait_for_volume(Some(expiry), open).await?;
    let (job, client, root) = (Arc::clone(job), session.client.clone(), session.root);
    let (allowance, stream) = (Allowance::default(), job.restore.stream_id());
    allowance.announce((job.restore.totals().bytes).saturating_sub(staged.usage.bytes));
    let admission = margin::admission(&allowance);
    let work = move || -> io::Result<Filled> {
        match polyfs_transfer::volume::resumable_writer(client, root, stream, admission) {
            Err(error) if error.kind() == ErrorKind::DirectoryNotEmpty => Ok(Filled::NotResumable),
            sink => Ok(job
                .run(&mut *sink?)
                .map_or_else(Filled::Failed, |()| Filled::Complete)),
        }
    };
    let filled = margin::guard(access, staged.id, &allowance, on_thread(signals, work)).await;
    session.close().await;
    filled?.map_err(|error| {
        let text =
            format!("cannot write to the new volume: {error}; run `polyfs status` for the cause");
        failure("unavailable", text)
    })
}

/// Gives the volume its name.
pub(super) async fn publish(
    access: &ClusterAccess,
    staged: &VolumeInfo,
    name: &str,
) -> anyhow::Result<()> {
    match staging::publish(access, staged, name).await {
        Err(VolumeError::NameTaken(_)) => {
            let other = format!("{name:.200}.restored-{}", staged.id.0);
            staging::publish(access, staged, &other).await?;
            let text = format!(
                "another volume named {name} was created meanwhile; the complete restore is in volume {other}"
            );
            Err(failure("exists", text))
        }
        result => Ok(result.map(drop)?),
    }
}
