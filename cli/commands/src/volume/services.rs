//! Refuses `docker volume rm` while a service names the volume. Docker itself counts only this host's containers.
//!
//! `polyfs volume remove` checks this when the plugin runs it, because the plugin's process may be of an earlier release.

use std::collections::BTreeSet;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use polyfs_access::hosts;
use polyfs_docker::declared::{
    Membership, SERVICES_CHECK, SWARM_CHECK, Survey, membership, names_volume,
};
use polyfs_docker::plugin::HOST_DIR;
use polyfs_schema::host::{
    HostProblem, HostReply, HostReport, HostRequest, Installation, Reporter,
};
use polyfs_schema::volume::VolumeError;
use polyfs_supervisor::host_disks::HOST_ROOT;
use polyfs_supervisor::local_host::LocalHost;
use tokio::time::{sleep, timeout};

use crate::advice::polyfs_command;
use crate::cluster::ClusterAccess;
use crate::terminal::outcome::failure;

/// The host name in the reports that a swarm's managers share. No host can have it.
pub(crate) const SWARM_NAME: &str = "(swarm)";
const ELECTION_TIME: Duration = Duration::from_secs(12);
const ENGINE_TIMEOUT: Duration = Duration::from_secs(8);
/// The managers report a new or removed service within this time.
const REPORT_DELAY: Duration = Duration::from_secs(5);

pub(crate) type Reports = Vec<(Reporter, HostReport)>;

pub(crate) async fn reports(access: &ClusterAccess) -> Result<Reports, VolumeError> {
    let deadline = Instant::now() + ELECTION_TIME;
    loop {
        match hosts::request(access, HostRequest::List).await {
            Some(HostReply::Hosts(reports)) => return Ok(reports),
            None if Instant::now() < deadline => {}
            _ => return Err(VolumeError::Unavailable),
        }
    }
}

/// The services that name the volume.
pub(crate) fn services_of<'a>(reports: &'a Reports, name: &str) -> BTreeSet<&'a String> {
    let notes = reports.iter().flat_map(|(_, report)| &report.problems);
    let services = notes.filter_map(|note| match note {
        HostProblem::ServiceVolume { volume, service } if names_volume(volume, name) => {
            Some(service)
        }
        _ => None,
    });
    services.collect()
}

/// One of them.
pub(crate) fn service_of<'a>(reports: &'a Reports, name: &str) -> Option<&'a String> {
    services_of(reports, name).pop_first()
}

/// Each local Docker volume that has files, with its host.
pub(crate) fn local_volumes(reports: &Reports) -> impl Iterator<Item = (&String, &String)> {
    reports.iter().flat_map(|(_, report)| {
        report.problems.iter().filter_map(|note| match note {
            HostProblem::LocalVolume(volume) => Some((volume, &report.name)),
            _ => None,
        })
    })
}

/// The hosts on which a local Docker volume of this name has files.
pub(crate) fn local_copies(reports: &Reports, name: &str) -> Vec<String> {
    let copies = local_volumes(reports).filter(|(volume, _)| *volume == name);
    copies.map(|(_, host)| host.clone()).collect()
}

pub(crate) async fn check(access: &ClusterAccess, name: &str) -> Result<()> {
    let is_plugin =
        |host: &LocalHost| host.tool() == "docker" && host.dir().0 == Path::new(HOST_DIR);
    let Some(host) = LocalHost::detect().filter(is_plugin) else {
        return Ok(());
    };
    let (installation, socket) = (host.installation(), format!("{HOST_ROOT}/run/docker.sock"));
    let mut own = timeout(ENGINE_TIMEOUT, membership(&socket))
        .await
        .context("timed out")
        .flatten();
    // An engine also removes volumes while it boots, and serves no requests.
    if own.is_err()
        && host
            .report()
            .is_ok_and(|(_, it)| it.orchestrator_id.is_none())
    {
        own = Ok(Membership::Standalone);
    }
    if matches!(own, Ok(Membership::Worker)) {
        sleep(REPORT_DELAY).await;
    }
    let reports = reports(access).await?;
    let needs_report = matches!(installation, Installation::Swarm { .. });
    let Some(reason) = objection(own, reports, needs_report, name) else {
        return Ok(());
    };
    let polyfs = polyfs_command(&installation);
    Err(failure(
        "refused",
        format!("{reason}, or run `{polyfs} volume remove {name}`"),
    ))
}

/// Why the volume must stay: a service names it, or that is unknown. A worker that `needs_report` has managers with agents.
fn objection(
    own: Result<Membership>,
    mut reports: Reports,
    needs_report: bool,
    name: &str,
) -> Option<String> {
    let (own, needs_report) = match own {
        Ok(Membership::Manager(survey)) => (survey, false),
        Ok(Membership::Standalone) => (Survey::default(), false),
        Ok(Membership::Worker) => (Survey::default(), needs_report),
        Err(error) => {
            return Some(format!(
                "cannot check whether a service uses volume {name}: {error:#}; try again"
            ));
        }
    };
    let may_be_outdated = reports.iter().flat_map(|(_, it)| &it.problems).any(|it| {
        matches!(it, HostProblem::FailingCheck { check, .. } if check == SERVICES_CHECK || check == SWARM_CHECK)
    });
    let replaced = own.reporter.map(Reporter::Agent);
    reports.retain(|(by, it)| it.name == SWARM_NAME && Some(by) != replaced.as_ref());
    let mut services = own.services.iter().flatten();
    let service = services.find_map(|(pattern, it)| names_volume(pattern, name).then_some(it));
    match service.or(service_of(&reports, name)) {
        Some(service) => Some(format!(
            "volume {name} is in use by the service {service}; remove that first"
        )),
        None if needs_report && (reports.is_empty() || may_be_outdated) => Some(format!(
            "no manager has reported whether a service uses volume {name}; remove it on a manager"
        )),
        None => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_volume_stays_while_the_services_are_unknown() {
        let report = |name: &str, problems| {
            let mut report = HostReport::default();
            (report.name, report.problems) = (name.into(), problems);
            (Reporter::Agent(name.into()), report)
        };
        let (check, error) = (SERVICES_CHECK.into(), String::new());
        let failing = report("a", vec![HostProblem::FailingCheck { check, error }]);
        let unused = report(SWARM_NAME, Vec::new());
        let refuses = |own, reports: &[_]| objection(own, reports.to_vec(), true, "db").is_some();
        let both = [unused, failing];
        assert!(refuses(Err(anyhow::anyhow!("no leader")), &both[..1]));
        assert!(!refuses(Ok(Membership::Worker), &both[..1]));
        assert!(refuses(Ok(Membership::Worker), &both) && refuses(Ok(Membership::Worker), &[]));
        assert!(!refuses(Ok(Membership::Manager(Survey::default())), &both));
    }
}
