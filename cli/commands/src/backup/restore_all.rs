//! `polyfs backup restore --all`: restores the newest backup of each volume under its own name.
//!
//! The master records that backup as the restored volume's last one. By that record, a repeated command tells the volumes
//! that it has restored from others with the same name.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use polyfs_access::volume::{self, backups};
use polyfs_backup::{Error, Repository, Restore, Summary};
use polyfs_cli_support::format::{bytes, utc};
use polyfs_cli_support::output;
use polyfs_cli_support::signals::{self, ShutdownSignals};
use polyfs_command_line::backup_options::Restore as Options;
use polyfs_command_line::policy_flags::PolicyFlags;
use polyfs_schema::pool::Policy;
use polyfs_schema::snapshot::Era;
use polyfs_schema::volume::backup::{BackupEntry, BackupKey, BackupRecord, FinishedBackup};
use polyfs_schema::volume::{VolumeError, VolumeInfo};
use polyfs_transfer::EntryPath;
use serde_json::{Value, json};

use super::create::{host_name, label};
use super::instants::{self, Instants};
use super::restore::{self, ACTION, Filled, Job};
use super::{Interrupted, Outcome, Site, on_thread, to_json};
use crate::cluster::{self, ClusterAccess};
use crate::terminal::outcome::{Failure, code, failure};
use crate::transfer::problems;

/// Every cluster has this volume, so it is filled in place.
pub(super) const DEFAULT: &str = "default";
/// The snapshot prefix in the record of a restored volume. No snapshot has it.
const RESTORED: &str = "backup-restored/";

pub(super) struct Restorer<'a> {
    site: &'a Site,
    policy: &'a PolicyFlags,
    repository: Arc<Repository>,
    /// The volumes that get their claims back.
    claimed: BTreeSet<String>,
    pub(super) access: ClusterAccess,
    pub(super) signals: ShutdownSignals,
    is_json: bool,
}

pub(super) fn run(options: &Options) -> Outcome {
    let location = &options.location;
    let site = Site::new(location)?.limited(options.bandwidth);
    let failed = |error| site.failure(ACTION, &error);
    let repository = Arc::new(site.open().map_err(failed)?);
    let listing = repository.list(None).map_err(failed)?;
    if listing.backups.is_empty() && listing.damaged.is_empty() {
        return Err(failed(Error::NoBackup(String::new())));
    }
    let claims = repository.claim_names(&listing.backups).map_err(failed)?;
    let group_of = |it: &Summary| instants::group_of(&repository, it);
    let chosen = Instants::new(&listing.backups, &group_of)
        .of_all()
        .map_err(failed)?;
    let (mut rows, mut codes) = (Vec::new(), Vec::new());
    for id in &listing.damaged {
        output::notice(&format!(
            "error: the manifest of backup {id} is damaged, so a volume may be missing or come from an older backup"
        ));
        codes.push("damaged");
    }
    cluster::block_on(async {
        let claimed = last_holders(&listing.backups, &claims);
        let mut restorer = Restorer::new(&site, options, &repository, claimed).await?;
        for backup in chosen {
            let result = restorer.restore(backup).await;
            codes.extend(result.as_ref().err().map(code));
            rows.push(restorer.report(backup, result)?);
        }
        anyhow::Ok(())
    })?;
    let count = rows.len();
    if let Some(code) = codes.first() {
        let done = count + listing.damaged.len() - codes.len();
        let failure = Failure {
            code,
            message: format!("{done} of {count} volumes are restored; see the errors above"),
            details: vec![
                ("volumes", rows.into()),
                ("damaged", json!(listing.damaged)),
            ],
        };
        return Err(failure.into());
    }
    let text = "all volumes are restored. If this cluster replaces the old one, run `polyfs backup create VOLUME TARGET --take-over` once, and start the backup schedule";
    Ok((json!({ "done": true, "volumes": rows }), text.into()))
}

fn occupied(name: &str) -> anyhow::Error {
    let remedy = if name == DEFAULT { "empty" } else { "remove" };
    let text = format!(
        "it already exists, and was left as it is; {remedy} it, replace it with `polyfs backup restore TARGET --stack STACK`, or run `polyfs backup restore TARGET --volume {name} --to-volume NEW`"
    );
    failure("exists", text)
}

/// A claim that was deleted and created again belongs to the volume with its newest backup.
pub(super) fn last_holders(
    backups: &[Summary],
    claims: &BTreeMap<String, String>,
) -> BTreeSet<String> {
    let mut by_age = Vec::from_iter(backups);
    by_age.sort_by_key(|it| it.created);
    let holders = by_age
        .into_iter()
        .filter_map(|it| Some((claims.get(&it.volume)?, it.volume.clone())));
    BTreeMap::from_iter(holders).into_values().collect()
}

impl<'a> Restorer<'a> {
    pub(super) async fn new(
        site: &'a Site,
        options: &'a Options,
        repository: &Arc<Repository>,
        claimed: BTreeSet<String>,
    ) -> anyhow::Result<Self> {
        let common = &options.location.common;
        let access = cluster::reach(&common.cluster).await?;
        access.await_level().await;
        Ok(Self {
            site,
            policy: &options.policy,
            repository: Arc::clone(repository),
            claimed,
            access,
            signals: signals::listen()?,
            is_json: common.json,
        })
    }

    /// Returns false if an earlier command has restored it.
    async fn restore(&mut self, backup: &Summary) -> anyhow::Result<bool> {
        let (access, name) = (&self.access.clone(), backup.volume.as_str());
        let existing = match volume::find(access, name).await {
            Err(VolumeError::NotFound(_)) => {
                let job = self.prepare(backup, None).await?;
                let staged =
                    restore::fill_staged(self.site, access, &job, (name, None), &mut self.signals)
                        .await?;
                self.finish(&job, &staged).await?;
                restore::publish(access, &staged, name).await?;
                return problems::conclude(&job.problems, "restored").map(|()| true);
            }
            found => found?,
        };
        let is_this = |it: &FinishedBackup| it.id == backup.id && it.snapshot_prefix == RESTORED;
        let mut all = backups::list(access).await?.into_iter();
        let known = all.find(|it| {
            it.key.volume == existing.id && it.record.last.as_ref().is_some_and(is_this)
        });
        match &known {
            Some(it) if name != DEFAULT || it.record.error.is_none() => return Ok(false),
            None if name != DEFAULT => return Err(occupied(name)),
            _ => {}
        }
        let job = self.prepare(backup, None).await?;
        let current = volume::policy::get(access, existing.id)
            .await?
            .unwrap_or_default();
        if known.is_none() {
            if job.policy().is_some_and(|it| it.is_encrypted()) && !current.is_encrypted() {
                let text = format!(
                    "volume {name} is filled in place, and must have --disks encrypted first: run `polyfs volume copy {name} --disks encrypted`, or add --disks any"
                );
                return Err(failure("refused", text));
            }
            match restore::fill(access, &job, &existing, &mut self.signals).await? {
                Filled::Complete => {}
                Filled::NotResumable => return Err(occupied(name)),
                Filled::Failed(error) => return Err(self.site.failure(ACTION, &error)),
            }
        }
        self.finish(&job, &existing).await?;
        if let Some(wanted) = job.policy().filter(|it| *it != current) {
            let flags = crate::volume::policy::to_flags(&wanted);
            output::notice(&format!(
                "warning: volume {name} was filled in place; give it its policy with `polyfs volume copy {name} {flags}`"
            ));
        }
        problems::conclude(&job.problems, "restored").map(|()| true)
    }

    /// `current` is the policy of a volume that the backup replaces.
    pub(super) async fn prepare(
        &mut self,
        backup: &Summary,
        current: Option<Policy>,
    ) -> anyhow::Result<Arc<Job>> {
        let (repository, id, is_json) = (
            Arc::clone(&self.repository),
            backup.id.clone(),
            self.is_json,
        );
        let policy = self.policy.clone();
        let prepare = move || {
            let restore = Restore::prepare(&repository, Some(&id), None, EntryPath::default())?;
            let mut job = Job::new(repository, restore, policy, is_json)?;
            job.keep_policy(current);
            Ok(Arc::new(job))
        };
        let job = on_thread(&mut self.signals, prepare).await?;
        job.map_err(|error| self.site.failure(ACTION, &error))
    }

    /// Gives a filled volume its options, and records it as restored unless it lacks files.
    pub(super) async fn finish(&self, job: &Job, volume: &VolumeInfo) -> anyhow::Result<()> {
        if self.claimed.contains(&job.summary().volume) {
            job.apply_claim(&self.access, volume).await?;
        }
        if job.problems.count() > 0 {
            return job.apply_options(&self.access, volume).await;
        }
        let report = |last, error| {
            let key = BackupKey {
                volume: volume.id,
                target: label(&self.site.target),
            };
            let attempt = Some(BackupRecord {
                last,
                host: host_name(),
                interval: None,
                error,
            });
            backups::report(&self.access, BackupEntry { key, attempt })
        };
        let last = FinishedBackup {
            id: job.summary().id.clone(),
            era: Era(0),
            created: job.summary().created,
            snapshot_prefix: RESTORED.into(),
        };
        let pending = "`polyfs backup restore TARGET --all` has not set the volume's options yet";
        report(Some(last), Some(pending.to_owned())).await?;
        job.apply_options(&self.access, volume).await?;
        report(None, None).await?;
        Ok(())
    }

    /// Prints one volume's result, and returns it as JSON. Fails if the command was interrupted.
    pub(super) fn report(
        &self,
        backup: &Summary,
        result: anyhow::Result<bool>,
    ) -> anyhow::Result<Value> {
        let (name, id) = (&backup.volume, &backup.id);
        let mut row = json!({ "volume": name, "backup": to_json(backup), "state": "failed" });
        match result {
            Err(error) if error.is::<Interrupted>() => return Err(error),
            Err(error) => {
                let why = output::explain(&error);
                output::notice(&format!("error: volume {name}: {why}"));
                row["code"] = code(&error).into();
                row["why"] = why.into();
                for (key, value) in error
                    .downcast_ref::<Failure>()
                    .into_iter()
                    .flat_map(|it| &it.details)
                {
                    row[*key] = value.clone();
                }
            }
            Ok(is_new) => {
                let (state, verb) = match is_new {
                    true => ("restored", "restored"),
                    false => ("present", "already restored"),
                };
                row["state"] = state.into();
                if !self.is_json {
                    let (size, created) = (bytes(backup.bytes), utc(backup.created));
                    output::print(&format!(
                        "{verb} volume {name} with {size}, from backup {id} at {created}"
                    ))?;
                }
            }
        }
        Ok(row)
    }
}
