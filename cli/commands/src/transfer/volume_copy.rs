//! `polyfs volume copy`: copies a snapshot into a staged volume with a pool, which then gets a new name or the original's.

use std::time::Duration;

use polyfs_access::snapshot;
use polyfs_access::volume::clones::CloneError;
use polyfs_access::volume::history::{self, Found};
use polyfs_access::volume::{self, policy, staging, succession};
use polyfs_cli_support::output;
use polyfs_cli_support::signals::{self, ShutdownSignals};
use polyfs_command_line::transfer_options::CopyVolume;
use polyfs_connect::client;
use polyfs_master::volume::original_name;
use polyfs_net::runtime::Runtime as _;
use polyfs_schema::ids::VolumeId;
use polyfs_schema::level::Level;
use polyfs_schema::pool::{Policy, Replicas};
use polyfs_schema::volume::{Setting, VolumeError, VolumeInfo, VolumeOptions};
use polyfs_transfer::Totals;
use serde_json::{Value, json};

use super::{Session, copy, describe, failure, on_thread, outage, progress_bar};
use crate::backup::volume_options;
use crate::cluster::{self, ClusterAccess};
use crate::volume::{Settings, report, to_row};

const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Runs the command and prints its result.
pub(crate) fn run(options: &CopyVolume) -> anyhow::Result<()> {
    report(&options.common, cluster::block_on(execute(options)))
}

/// Returns the result as JSON and as text.
async fn execute(options: &CopyVolume) -> anyhow::Result<(Value, String)> {
    let access = &cluster::reach(&options.common.cluster).await?;
    access.await_level().await;
    if access.links().gate().level() < Some(Level::VOLUME_COPIES) {
        return Err(VolumeError::PolicyUnsupported.into());
    }
    let source = &volume::find(access, &options.source.0).await?;
    let named = match &options.source.1 {
        Some(snapshot) => Some(history::find(access, source, snapshot).await?),
        None => None,
    };
    outage::check(
        access,
        named.as_ref().map_or(source.id, |it| it.snapshot.id.volume),
    )
    .await?;
    let staged = &stage(access, source, options).await?;
    let mut job = Job {
        access,
        source,
        staged,
        is_json: options.common.json,
        signals: signals::listen()?,
    };
    let result = match &options.name {
        Some(name) => job.copy_beside(named, name).await,
        None => job.copy_in_place().await,
    };
    if result.is_err() && staging::discard(access, staged).await.is_err() {
        let staged = &staged.record.name;
        output::notice(&format!(
            "warning: the next attempt deletes the incomplete copy; so does `polyfs volume remove {staged} --now`"
        ));
    }
    let (totals, new) = result?;
    let previous = options
        .name
        .is_none()
        .then(|| original_name(&new.record.name, source.id));
    let mut text = format!(
        "copied {} into volume {}",
        describe(totals),
        new.record.name
    );
    if let Some(previous) = &previous {
        text += &format!(
            "; the original and its snapshots are now volume {previous}. Remove that when you need neither"
        );
    }
    let volume = to_row(&new, &Settings::fetch(access).await?);
    let json = json!({ "done": true, "volume": volume, "previous": previous, "entries": totals.entries, "bytes": totals.bytes });
    Ok((json, text))
}

/// Creates the volume to fill. It has no quota yet, which the source may have exceeded.
async fn stage(
    access: &ClusterAccess,
    source: &VolumeInfo,
    options: &CopyVolume,
) -> anyhow::Result<VolumeInfo> {
    let name = options.name.as_ref().unwrap_or(&source.record.name);
    let on_wait =
        |_: &VolumeInfo| output::notice("waiting for the session of an earlier copy to expire");
    match staging::discard_abandoned(access, name, &on_wait).await {
        Err(VolumeError::Exists(_)) if options.name.is_none() => {}
        Err(VolumeError::Exists(_)) => {
            let text = format!(
                "volume {name} already exists; choose another name, or give none to replace the source"
            );
            return Err(failure("exists", text));
        }
        Err(VolumeError::Mounted { hosts, .. }) => {
            let text = format!(
                "another copy to volume {name} is running on {}",
                hosts.join(", ")
            );
            return Err(failure("mounted", text));
        }
        result => result?,
    }
    let (kept, extras) = volume_options::read(access, source).await?;
    let default = Policy::new(
        Replicas::Default,
        None,
        kept.settings.has(Setting::Exclusive),
    );
    let wanted = options.policy.over(extras.policy.unwrap_or(default));
    crate::policy::check(name, &wanted)?;
    let root = VolumeOptions {
        uid: Some(extras.uid),
        gid: Some(extras.gid),
        mode: Some(extras.mode),
        ..VolumeOptions::default()
    };
    let name = staging::staged_name(name, access.runtime().random());
    let choices = [(Setting::DeferredMetadata, true)];
    let staged = policy::create(access, &name, &root, &choices, Some(&wanted)).await?;
    if staged.id.pool().is_none() {
        staging::discard(access, &staged).await?;
        return Err(VolumeError::TooManyPools.into());
    }
    crate::policy::warn(access, Some(&wanted)).await;
    Ok(staged)
}

struct Job<'a> {
    access: &'a ClusterAccess,
    source: &'a VolumeInfo,
    staged: &'a VolumeInfo,
    is_json: bool,
    signals: ShutdownSignals,
}

impl Job<'_> {
    async fn copy_beside(
        &mut self,
        named: Option<Found>,
        name: &str,
    ) -> anyhow::Result<(Totals, VolumeInfo)> {
        let (access, source) = (self.access, self.source);
        let from = &source.record.name;
        if named.is_none() && !source.mounts.is_empty() {
            output::notice(&format!(
                "warning: volume {from} is mounted; the copy will lack what is written from now on"
            ));
        }
        let (kept, extras) = volume_options::read(access, source).await?;
        let totals = self.fill(named, None).await?;
        volume_options::apply(access, self.staged, from, &kept, &extras).await?;
        Ok((totals, staging::publish(access, self.staged, name).await?))
    }

    async fn copy_in_place(&mut self) -> anyhow::Result<(Totals, VolumeInfo)> {
        let (access, new) = (self.access, self.staged.id);
        let original = succession::begin(access, self.source.id, new).await?;
        let totals = self.fill(None, Some(&original)).await?;
        let mut shown = Vec::new();
        loop {
            match succession::finish(access, &original, new).await {
                Err(CloneError::Mounted(name, hosts)) if hosts != shown && !hosts.is_empty() => {
                    output::notice(&format!(
                        "waiting for the readers of volume {name} on {} to unmount it",
                        hosts.join(", ")
                    ));
                    shown = hosts;
                }
                Err(CloneError::Mounted(..)) => {}
                Err(CloneError::Volume(VolumeError::Conflict(_))) => {
                    return Err(outdated(&original));
                }
                result => return Ok((totals, result?)),
            }
            tokio::select! {
                () = tokio::time::sleep(POLL_INTERVAL) => {}
                () = self.signals.wait() => return Err(failure("refused", "interrupted; the volume is unchanged")),
            }
        }
    }

    /// Copies the `named` snapshot or a temporary one. It gives up when `original` changes.
    async fn fill(
        &mut self,
        named: Option<Found>,
        original: Option<&VolumeInfo>,
    ) -> anyhow::Result<Totals> {
        let access = self.access;
        let found = match named {
            Some(found) => found,
            None => Found {
                volume: self.source.record.name.clone(),
                snapshot: snapshot::create_temporary(access, self.source.id).await?,
            },
        };
        let config = Session::config(&found.volume, true);
        let from = Session::open(client::open_snapshot(
            access.clone(),
            config,
            found.snapshot.name,
        ))
        .await?;
        let result = self
            .fill_from(&from, found.snapshot.id.volume, original)
            .await;
        from.close().await;
        if found.snapshot.is_temporary {
            // If this fails, the master removes the snapshot once it is unused.
            drop(snapshot::remove(access, found.snapshot.id).await);
        }
        result
    }

    async fn fill_from(
        &mut self,
        from: &Session,
        holder: VolumeId,
        original: Option<&VolumeInfo>,
    ) -> anyhow::Result<Totals> {
        let (access, config) = (
            self.access,
            Session::config(&self.staged.record.name, false),
        );
        let to = Session::open(client::open(access.clone(), config)).await?;
        let mut reader = polyfs_transfer::volume::reader(from.client.clone(), from.root);
        let bar = progress_bar("copying", self.is_json);
        bar.set_length(self.source.usage.bytes);
        let (client, root, shown) = (to.client.clone(), to.root, bar.clone());
        let work = move || {
            let mut sink = polyfs_transfer::volume::writer(client, root, VolumeOptions::default())?;
            copy(&mut *reader, &mut *sink, &bar)
        };
        let result = tokio::select! {
            result = outage::guard(access, holder, on_thread(&mut self.signals, work)) => result,
            Some(error) = until_outdated(access, original) => Err(error),
        };
        shown.finish_and_clear();
        to.close().await;
        result
    }
}

/// This only saves time: the master would refuse the finished copy.
async fn until_outdated(
    access: &ClusterAccess,
    original: Option<&VolumeInfo>,
) -> Option<anyhow::Error> {
    let original = original?;
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        let current = volume::find(access, &original.record.name).await;
        if current.is_ok_and(|it| it.record != original.record) {
            return Some(outdated(original));
        }
    }
}

fn outdated(original: &VolumeInfo) -> anyhow::Error {
    let name = &original.record.name;
    failure(
        "mounted",
        format!(
            "volume {name} was mounted for writing or changed during the copy, so it was not replaced; stop its users, and run the command again"
        ),
    )
}
