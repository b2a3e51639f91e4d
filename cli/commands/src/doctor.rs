//! `polyfs doctor`: the cluster's problems, and those of this machine, with the checks that passed.

mod host;
mod mounts;
mod supervisor;

use std::process::ExitCode;

use polyfs_access::tolerance::Depth;
use polyfs_cli_support::format::counted;
use polyfs_command_line::Doctor;
use polyfs_schema::escape::escaped;
use polyfs_supervisor::local_host::LocalHost;
use serde_json::{Value, json};

use crate::advice::FIX_RELAYED_LINK;
use crate::cluster;
use crate::cluster::tolerance::{self, ToleranceReport};
use crate::machine::data_dir::data_dir;
use crate::problems::code::{Check, Code};
use crate::problems::{self, Finding, Severity, setup};
use crate::status::facts::Facts;
use crate::terminal::outcome;

/// Exits with 1 after an error, or with `--strict` a warning.
pub(crate) fn run(options: &Doctor) -> anyhow::Result<ExitCode> {
    let (facts, local_node) = cluster::block_on(async {
        let facts = Facts::find(&options.common.cluster, Depth::Full).await;
        Ok((facts, supervisor::check().await))
    })?;
    let mut found = problems::examine(&facts);
    found.extend(local_node.into_iter().chain(setup::local_clock(&facts)));
    found.extend(facts.routes.relayed.iter().map(|(node, relay)| {
        let relay = facts.hosts.label(*relay);
        let text = format!(
            "this machine has no working direct link to {node}; {relay} relays its traffic"
        );
        Code::LinkRelayed.warning(text, FIX_RELAYED_LINK)
    }));
    found.extend([host::kernel(), host::fuse()]);
    found.extend(mounts::check());
    let has_zones = facts.error.is_none() && facts.nodes.iter().all(|it| !it.zone.is_empty());
    if !has_zones && crate::machine::boot_id::is_overridden() {
        found.retain(|it| (it.check, it.severity) != (Check::Zones, Severity::Ok));
        found.push(host::container_boot_id());
    }
    // Running nodes report on their own disks, and this machine may only mount.
    if options.data.is_some() || facts.error.is_some() {
        let installed = LocalHost::detect().map(|host| host.node_data());
        let data = data_dir(options.data.as_deref().or(installed.as_deref()))?;
        found.extend(host::disk(&data));
    }
    found.sort_by_key(|it| it.check);
    let worst = found
        .iter()
        .map(|it| it.severity)
        .fold(Severity::Ok, Ord::max);
    outcome::print(
        &options.common,
        &to_json(&facts, &found, worst),
        &to_text(&facts, &found),
    )?;
    let is_failure = worst == Severity::Error || options.strict && worst == Severity::Warning;
    Ok(ExitCode::from(u8::from(is_failure)))
}

fn to_json(facts: &Facts, found: &[Finding], worst: Severity) -> Value {
    let checks = found.iter().map(|it| match it.problem(&facts.hosts.advisor) {
        Some(problem) => json!(problem),
        None => json!({ "check": it.check, "severity": it.severity, "message": it.message, "code": null, "fix": null, "command": null }),
    });
    let links = facts.round_trips.iter().map(|((a, b), time)| {
        json!({ "nodes": [a, b], "round_trip_seconds": time.map(|it| it.as_secs_f64()) })
    });
    json!({
        "status": worst,
        "checks": Value::from_iter(checks),
        "tolerance": facts.error.is_none().then(|| ToleranceReport::new(&facts.tolerance)),
        "links": Value::from_iter(links),
    })
}

fn to_text(facts: &Facts, found: &[Finding]) -> String {
    let mut text = String::new();
    for finding in found {
        let (severity, check) = (finding.severity.name(), finding.check.name());
        let problem = finding.problem(&facts.hosts.advisor);
        let message = problem.as_ref().map_or(&finding.message, |it| &it.message);
        text += &format!("{severity:<8} {check:<13} {}\n", escaped(message));
        if let Some(problem) = problem {
            let (fix, command) = (escaped(&problem.fix), escaped(&problem.command));
            text += &format!("{:>22} {fix}\n{:>22} {command}\n", "fix:", "$");
        }
    }
    if facts.error.is_none() {
        text += &format!("\n{}", escaped(&tolerance::summary(&facts.tolerance)));
    }
    let count = |severity| found.iter().filter(|it| it.severity == severity).count();
    match (count(Severity::Error), count(Severity::Warning)) {
        (0, 0) => text + "\nno problems found",
        (errors, warnings) => {
            let errors = counted(errors, "error", "errors");
            format!(
                "{text}\n{errors}, {}",
                counted(warnings, "warning", "warnings")
            )
        }
    }
}
