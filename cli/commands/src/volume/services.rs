//! Refuses `docker volume rm` while a service names the volume. Docker itself counts only this host's containers.
//!
//! `polyfs volume remove` checks this when the plugin runs it, because the plugin's process may be of an earlier release.

use std::path::Path;
use std::time::Duration;

use anyhow::Result;
use polyfs_access::hosts;
use polyfs_docker::declared::{Membership, membership, names_volume};
use polyfs_docker::plugin::HOST_DIR;
use polyfs_schema::host::{
    HostProblem, HostReply, HostReport, HostRequest, Installation, Reporter,
};
use polyfs_schema::level::Level;
use polyfs_schema::volume::VolumeError;
use polyfs_supervisor::host_disks::HOST_ROOT;
use polyfs_supervisor::local_host::LocalHost;
use tokio::time::{sleep, timeout};

use crate::advice::polyfs_command;
use crate::cluster::ClusterAccess;
use crate::transfer::failure;

/// The host name in the reports that a swarm's managers share. No host can have it.
pub(crate) const SWARM_NAME: &str = "(swarm)";
const ENGINE_TIMEOUT: Duration = Duration::from_secs(8);
/// The managers report a new or removed service within this time.
const REPORT_DELAY: Duration = Duration::from_secs(5);

pub(crate) type Reports = Vec<(Reporter, HostReport)>;

pub(crate) fn is_supported(access: &ClusterAccess) -> bool {
    access.links().gate().level() >= Some(Level::DECLARED_OPTIONS)
}

/// Below feature level 10, they name no services.
pub(crate) async fn reports(access: &ClusterAccess) -> Result<Reports, VolumeError> {
    access.await_level().await;
    match hosts::request(access, HostRequest::List).await {
        Some(HostReply::Hosts(reports)) => Ok(reports),
        _ if is_supported(access) => Err(VolumeError::Unavailable),
        _ => Ok(Vec::new()),
    }
}

/// A service that names the volume.
pub(crate) fn service_of<'a>(reports: &'a Reports, name: &str) -> Option<&'a String> {
    let mut notes = reports.iter().flat_map(|(_, report)| &report.problems);
    notes.find_map(|note| match note {
        HostProblem::ServiceVolume { volume, service } if names_volume(volume, name) => {
            Some(service)
        }
        _ => None,
    })
}

pub(crate) async fn check(access: &ClusterAccess, name: &str) -> Result<()> {
    let is_plugin =
        |host: &LocalHost| host.tool() == "docker" && host.dir().0 == Path::new(HOST_DIR);
    let Some(installation) = LocalHost::detect()
        .filter(is_plugin)
        .map(|it| it.installation())
    else {
        return Ok(());
    };
    let socket = format!("{HOST_ROOT}/run/docker.sock");
    let (own, needs_report) = match timeout(ENGINE_TIMEOUT, membership(&socket)).await {
        Ok(Ok(Membership::Manager(survey))) => (survey, false),
        Ok(Ok(Membership::Standalone)) => (Default::default(), false),
        _ => {
            sleep(REPORT_DELAY).await;
            (
                Default::default(),
                matches!(installation, Installation::Swarm { .. }),
            )
        }
    };
    let (mut reports, outdated) = (reports(access).await?, own.reporter.map(Reporter::Agent));
    reports.retain(|(by, it)| it.name == SWARM_NAME && Some(by) != outdated.as_ref());
    let mut services = own.services.iter().flatten();
    let service = services.find_map(|(pattern, it)| names_volume(pattern, name).then_some(it));
    let reason = match service.or(service_of(&reports, name)) {
        Some(service) => {
            format!("volume {name} is in use by the service {service}; remove that first")
        }
        None if needs_report && reports.is_empty() && is_supported(access) => {
            format!(
                "no manager has reported whether a service uses volume {name}; remove it on a manager"
            )
        }
        None => return Ok(()),
    };
    let polyfs = polyfs_command(&installation);
    Err(failure(
        "refused",
        format!("{reason}, or run `{polyfs} volume remove {name}`"),
    ))
}
