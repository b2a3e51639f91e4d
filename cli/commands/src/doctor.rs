//! `polyfs doctor`: checks this machine and the cluster, and gives a fix for each problem.

pub(crate) mod facts;
pub(crate) mod finding;
pub(crate) mod health;
mod host;
mod mounts;
mod network;
mod problem;
pub(crate) mod setup;
mod supervisor;
#[cfg(test)]
mod tests;

use std::process::ExitCode;

use polyfs_access::tolerance::Depth;
use polyfs_command_line::{Cluster, Doctor};
use polyfs_master::tolerance::Tolerance;
use polyfs_net::find::FindError;
use polyfs_schema::escape::escaped;
use polyfs_supervisor::local_host::LocalHost;
use serde_json::{Value, json};

use self::facts::Facts;
use self::finding::{Check, Finding, Severity};
use self::problem::Problem;
use crate::advice::{Advisor, Remedy};
use crate::cluster::tolerance::{self, ToleranceReport};
use crate::cluster::{self};
use crate::machine::data_dir::data_dir;
use crate::terminal::outcome;

#[derive(Default)]
struct Report {
    findings: Vec<Finding>,
    /// `None` if no cluster was found.
    tolerance: Option<Tolerance>,
    links: Vec<Value>,
    advisor: Advisor,
    /// Whether a cluster was found, all of whose nodes have a zone.
    has_zones: bool,
}

/// Exits with 1 after an error, or with `--strict` a warning.
pub(crate) fn run(options: &Doctor) -> anyhow::Result<ExitCode> {
    let mut report = cluster::block_on(async {
        let mut report = examine(&options.common.cluster).await;
        report.findings.extend(supervisor::check().await);
        Ok(report)
    })?;
    report.findings.extend([host::kernel(), host::fuse()]);
    report.findings.extend(mounts::check());
    if !report.has_zones && crate::machine::boot_id::is_overridden() {
        let is_passed = |it: &Finding| (it.check, it.severity) == (Check::Zones, Severity::Ok);
        report.findings.retain(|it| !is_passed(it));
        report.findings.push(host::container_boot_id());
    }
    // Running nodes report on their own disks, and this machine may only mount.
    if options.data.is_some() || report.tolerance.is_none() {
        let installed = LocalHost::detect().map(|host| host.node_data());
        let data = data_dir(options.data.as_deref().or(installed.as_deref()))?;
        report.findings.extend(host::disk(&data));
    }
    report.findings.sort_by_key(|it| it.check);
    outcome::print(&options.common, &report.to_json(), &report.to_text())?;
    let limit = if options.strict {
        Severity::Warning
    } else {
        Severity::Error
    };
    Ok(ExitCode::from(u8::from(report.worst() >= limit)))
}

async fn examine(named: &Cluster) -> Report {
    let mut report = Report {
        advisor: Advisor::local(),
        ..Report::default()
    };
    let access = match cluster::reach(named).await {
        Ok(access) => access,
        Err(error) => {
            report.findings.push(not_found(&error, &report.advisor));
            // A new cluster forms only when all waypoints respond.
            if matches!(error, FindError::NoCluster(_) | FindError::NotYet(_)) {
                report
                    .findings
                    .extend(network::waypoints(&named.waypoint).await);
            }
            return report;
        }
    };
    let facts = Facts::gather(&access, &named.waypoint, Depth::Full).await;
    report.has_zones = facts.nodes.iter().all(|it| !it.zone.is_empty());
    report.findings = health::check(&facts);
    report.findings.extend(setup::check(&facts));
    report.findings.extend(setup::local_clock(&facts));
    report
        .findings
        .extend(network::waypoints(&named.waypoint).await);
    (report.tolerance, report.links) = (Some(facts.tolerance), facts.links.to_json());
    report.advisor = facts.hosts.advisor;
    report
}

fn not_found(error: &FindError, advisor: &Advisor) -> Finding {
    let text = advisor.describe(error);
    let Some(remedy) = Remedy::of_search(error) else {
        return Check::Health
            .skipped("no cluster was checked; name one with --waypoint or POLYFS_WAYPOINT");
    };
    let problem = match error {
        FindError::NobodyToAsk | FindError::NoCluster(_) | FindError::NotYet(_) => {
            return Problem::NoCluster.warning(text, remedy);
        }
        FindError::Denied { .. } => Problem::SecretRefused,
        FindError::Level(_) => Problem::BinaryTooOld,
        FindError::Conflict(_) => Problem::ClusterConflict,
        FindError::NoWaypoint(_) => Problem::WaypointUnreachable,
        FindError::Lost(_) | FindError::NoMember { .. } | FindError::NoNode(_) => {
            Problem::ClusterUnreachable
        }
    };
    problem.error(text, remedy)
}

impl Report {
    fn worst(&self) -> Severity {
        self.findings
            .iter()
            .map(|it| it.severity)
            .fold(Severity::Ok, Ord::max)
    }

    fn to_json(&self) -> Value {
        json!({
            "status": self.worst().name(),
            "checks": self.findings.iter().map(|it| it.to_json(&self.advisor)).collect::<Value>(),
            "tolerance": self.tolerance.as_ref().map(ToleranceReport::new),
            "links": self.links,
        })
    }

    fn to_text(&self) -> String {
        let mut text: String = self
            .findings
            .iter()
            .map(|it| it.to_text(&self.advisor))
            .collect();
        if let Some(tolerance) = &self.tolerance {
            text += &format!("\n{}", escaped(&tolerance::summary(tolerance)));
        }
        let [errors, warnings] = [Severity::Error, Severity::Warning].map(|severity| {
            let count = self
                .findings
                .iter()
                .filter(|it| it.severity == severity)
                .count();
            format!(
                "{count} {}{}",
                severity.name(),
                if count == 1 { "" } else { "s" }
            )
        });
        match self.worst() {
            Severity::Ok => text + "\nno problems found",
            _ => format!("{text}\n{errors}, {warnings}"),
        }
    }
}
