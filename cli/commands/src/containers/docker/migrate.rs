//! `polyfs docker migrate`: copies this host's local volumes into the cluster under their own names.
//!
//! A local volume keeps its name until the cluster's has all its files. Until then, no container starts on the cluster's.

use std::collections::BTreeSet;

use anyhow::{Context as _, Result, bail, ensure};
use polyfs_access::hosts;
use polyfs_access::volume::{self, policy, succession};
use polyfs_cli_support::output;
use polyfs_command_line::docker_options::Migrate;
use polyfs_docker::local_volumes::{self, LocalVolume};
use polyfs_schema::host::{HostProblem, HostRequest};
use polyfs_schema::level::Level;
use polyfs_schema::volume::{VolumeError, VolumeInfo};
use polyfs_supervisor::local_host::LocalHost;

use crate::cluster::ClusterAccess;
use crate::volume::policy::to_flags;
use crate::volume::{replacement, services};

pub(super) async fn run(host: &LocalHost, options: &Migrate) -> Result<()> {
    let name = &options.name;
    let mut all = local_volumes::of_stack(host.dir(), &options.engine.docker_socket, name).await?;
    let access = &super::connect(host).await?;
    access.await_level().await;
    let (reporter, mut report) = host.report()?;
    let mut reports = services::reports(access).await?;
    reports.retain(|(by, _)| *by != reporter);
    // Such a volume of a stack is on a server or in a directory of its own, and may well stay there.
    for volume in all.extract_if(.., |it| it.has_driver_options() && it.name() != name) {
        output::notice(&format!(
            "warning: volume {} has driver options, and stays as it is",
            volume.name()
        ));
    }
    let prefix = format!("{name}_");
    let elsewhere = services::local_volumes(&reports).filter(|(volume, _)| {
        (*volume == name || volume.starts_with(&prefix)) && !local_volumes::is_kept(volume)
    });
    let elsewhere =
        BTreeSet::from_iter(elsewhere.map(|(volume, host)| format!("{volume} on {host}")));
    let elsewhere = Vec::from_iter(elsewhere).join(", ");
    match (all.is_empty(), elsewhere.is_empty()) {
        (true, true) => bail!(
            "this host has no local volume of a stack {name}, and none of that name; see `docker volume ls`"
        ),
        (true, false) => bail!(
            "this host has no local volume of {name}; run this command where they are: {elsewhere}"
        ),
        (false, _) => {}
    }
    ensure!(
        access.links().gate().level() >= Some(Level::LOCAL_VOLUMES)
            || all.iter().all(|it| it.name() == name),
        "below feature level 11, other hosts do not report their local volumes; finish the upgrade, or migrate each volume by its own name"
    );
    for volume in &all {
        let (own, others) = (
            volume.name(),
            services::local_copies(&reports, volume.name()),
        );
        ensure!(
            others.is_empty() || own == name || volume.is_empty(),
            "nothing was changed: a local volume {own} also has files on {}; run `polyfs docker migrate {own}` on the host with the right ones",
            others.join(", ")
        );
        volume.vacate().await?;
        if !volume.is_empty() && !is_copied(access, volume).await? {
            placeholder(access, own).await?;
        }
    }
    for mut volume in all {
        migrate(access, &mut volume).await?;
        // The agent would take some seconds to report this.
        report.problems.retain(|it| {
            !matches!(it, HostProblem::LocalVolume(name) | HostProblem::ShadowedVolume(name) if name == volume.name())
        });
        hosts::request(
            access,
            HostRequest::Report(reporter.clone(), report.clone()),
        )
        .await;
    }
    if !elsewhere.is_empty() {
        output::notice(&format!(
            "warning: other hosts still have local volumes; migrate those there: {elsewhere}"
        ));
    }
    Ok(())
}

/// The empty cluster volume of this name, which a deployment has created.
async fn placeholder(access: &ClusterAccess, name: &str) -> Result<Option<VolumeInfo>> {
    // Only the list waits for the usage after a failover.
    let mut all = volume::list(access).await?.into_iter();
    let found = all.find(|it| it.is_live() && it.record.name == name);
    ensure!(
        found.as_ref().is_none_or(|it| it.usage.files <= 1),
        "the cluster's volume {name} already has files; `polyfs docker unshadow {name}` imports the local ones under another name"
    );
    Ok(found)
}

async fn migrate(access: &ClusterAccess, local: &mut LocalVolume) -> Result<()> {
    let name = &local.name().to_owned();
    // Another host may have the files, and a deployment creates the volume anyway.
    if local.is_empty() {
        local.set_aside().await?;
        return output::print(&format!("removed the empty local volume {name}"));
    }
    if !is_copied(access, local).await? {
        copy(access, local, name).await?;
    }
    let kept = local.set_aside().await.with_context(|| {
        format!("the cluster has volume {name}, but the local one still hides it; run this command again")
    })?;
    output::print(&format!(
        "migrated volume {name}; the original is now the local volume {}",
        kept.unwrap_or_default()
    ))
}

/// Whether an interrupted migration has got as far as giving the cluster's volume the files.
async fn is_copied(access: &ClusterAccess, local: &LocalVolume) -> Result<bool> {
    match volume::find(access, local.name()).await {
        Err(VolumeError::NotFound(_)) => Ok(false),
        found => local.has_copy(found?.id),
    }
}

async fn copy(access: &ClusterAccess, local: &mut LocalVolume, name: &str) -> Result<()> {
    let temporary = &format!("{name:.200}.migrating");
    match volume::remove(access, temporary, false).await {
        Ok(_) | Err(VolumeError::NotFound(_)) => {}
        Err(error) => return Err(error.into()),
    }
    // The other options pass to the new volume with the name.
    let wanted = match placeholder(access, name).await? {
        Some(old) => policy::get(access, old.id).await?,
        None => None,
    };
    let flags = wanted.as_ref().map(to_flags).unwrap_or_default();
    ensure!(
        local
            .import(temporary, &Vec::from_iter(flags.split_whitespace()))
            .await?,
        "the import of {name} failed, and the local volume is unchanged"
    );
    let new = volume::find(access, temporary).await?;
    local.record_copy(new.id)?;
    match placeholder(access, name).await? {
        Some(old) => {
            let old = succession::begin(access, old.id, new.id).await?;
            replacement::finish(access, &old, &new).await?;
        }
        None => drop(volume::rename(access, &new, name).await?),
    }
    Ok(())
}
