//! `polyfs doctor`: checks this machine and the cluster, and gives a fix for each problem.

pub(crate) mod facts;
pub(crate) mod finding;
pub(crate) mod health;
mod host;
mod network;
mod problem;
pub(crate) mod setup;
#[cfg(test)]
mod tests;
pub(crate) mod tolerance;

use std::process::ExitCode;

use polyfs_args::{Cluster, Doctor};
use polyfs_net::find::FindError;
use polyfs_schema::escape::escaped;
use serde_json::{Value, json};

use self::facts::Facts;
use self::finding::{Check, Finding, Severity};
use self::problem::Problem;
use self::tolerance::Tolerance;
use crate::data_dir::data_dir;
use crate::{cluster, operator};

#[derive(Default)]
struct Report {
    findings: Vec<Finding>,
    /// `None` if no cluster was found.
    tolerance: Option<Tolerance>,
    links: Vec<Value>,
}

/// Exits with 1 after an error, or with `--strict` a warning.
pub(crate) fn run(options: &Doctor) -> anyhow::Result<ExitCode> {
    let mut report = cluster::block_on(async { Ok(examine(&options.common.cluster).await) })?;
    report.findings.extend([host::kernel(), host::fuse()]);
    // Running nodes report on their own disks, and this machine may only mount.
    if options.data.is_some() || report.tolerance.is_none() {
        report
            .findings
            .extend(host::disk(&data_dir(options.data.as_deref())?));
    }
    report.findings.sort_by_key(|it| it.check);
    operator::print(&options.common, &report.to_json(), &report.to_text())?;
    let limit = if options.strict {
        Severity::Warning
    } else {
        Severity::Error
    };
    Ok(ExitCode::from(u8::from(report.worst() >= limit)))
}

async fn examine(named: &Cluster) -> Report {
    let mut report = Report::default();
    let access = match cluster::reach(named).await {
        Ok(access) => access,
        Err(error) => {
            report.findings.push(not_found(&error));
            // A new cluster forms only when all waypoints respond.
            if matches!(error, FindError::NoCluster(_) | FindError::NotYet(_)) {
                report
                    .findings
                    .extend(network::waypoints(&named.waypoint).await);
            }
            return report;
        }
    };
    let facts = Facts::gather(&access, usize::MAX).await;
    let tolerance = Tolerance::of(&facts);
    report.findings = health::check(&facts);
    report.findings.extend(setup::check(&facts, &tolerance));
    report.findings.extend(setup::local_clock(&facts));
    report
        .findings
        .extend(network::waypoints(&named.waypoint).await);
    (report.tolerance, report.links) = (Some(tolerance), facts.links.to_json());
    report
}

fn not_found(error: &FindError) -> Finding {
    let text = error.to_string();
    match error {
        FindError::NobodyToAsk => Check::Health
            .skipped("no cluster was checked; name one with --waypoint or POLYFS_WAYPOINT"),
        FindError::NoCluster(_) | FindError::NotYet(_) => {
            Problem::NoCluster.warning(text, finding::ADD_NODE)
        }
        FindError::Denied { .. } => Problem::SecretRefused.error(
            text,
            (
                "Pass the secret file that the nodes use, or none if they have none.",
                "polyfs doctor --secret-file FILE",
            ),
        ),
        FindError::Level(_) => Problem::BinaryTooOld.error(
            text,
            (
                "Install the cluster's release on this machine.",
                "polyfs --version",
            ),
        ),
        FindError::Conflict(_) => Problem::ClusterConflict.error(
            text,
            (
                "Restart the nodes of one cluster with other waypoints.",
                "polyfs node --waypoint ADDR ...",
            ),
        ),
        FindError::NoWaypoint(_) => {
            Problem::WaypointUnreachable.error(text, finding::START_WAYPOINT)
        }
        FindError::Lost(_) | FindError::NoMember { .. } | FindError::NoNode(_) => {
            Problem::ClusterUnreachable.error(text, finding::START_NODES)
        }
    }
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
            "checks": self.findings.iter().map(Finding::to_json).collect::<Value>(),
            "tolerance": self.tolerance.as_ref().map(Tolerance::to_json),
            "links": self.links,
        })
    }

    fn to_text(&self) -> String {
        let mut text: String = self.findings.iter().map(Finding::to_text).collect();
        if let Some(tolerance) = &self.tolerance {
            text += &format!("\n{}", escaped(&tolerance.summary()));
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
