//! `polyfs docker apply-options`: applies the edits in a survey of declared options, and reports the other differences.
//!
//! Each survey has a report of its own, beside the agent's. All managers of a swarm share one.

mod plan;
mod state;

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::time::SystemTime;

use anyhow::{Context as _, Result, bail};
use polyfs_access::tasks;
use polyfs_access::volume::{self, declarations};
use polyfs_access::{hosts, status};
use polyfs_cli_support::output;
use polyfs_docker::declared::{Declared, Survey, names_volume, unix_ms};
use polyfs_master::operator::{Answer, Request};
use polyfs_master::settings::Settings;
use polyfs_schema::escape::escaped;
use polyfs_schema::host::{
    HostProblem, HostReply, HostReport, HostRequest, Reporter, UnappliedCause, UnappliedOption,
};
use polyfs_schema::task::{TaskReply, TaskRequest};
use polyfs_schema::volume::{Phase, VolumeError, VolumeInfo};
use polyfs_supervisor::host_dir::Entry;
use polyfs_supervisor::local_host::LocalHost;
use polyfs_supervisor::options::set_command;
use polyfs_supervisor::volumes::{self, Cause};

use crate::cluster::ClusterAccess;
use crate::cluster::hosts::unapplied;
use crate::volume::services::{Reports, SWARM_NAME, reports, service_of};
use plan::Context;
use state::VolumeState;

/// These keep a report below the master's limit.
const WARNINGS_MAX: usize = 50;
const TEXT_BYTES_MAX: usize = 300;

pub(super) async fn run(host: &LocalHost) -> Result<()> {
    let survey = serde_json::from_reader(std::io::stdin().lock());
    let mut survey: Survey = survey.context("the survey on standard input is invalid")?;
    // Of each source, only the newest counts.
    survey
        .declared
        .sort_by_key(|it| (Reverse(it.time_ms), it.is_undeployed));
    let access = &super::connect(host).await?;
    if let Some((swarm, services)) = survey.swarm {
        let reply = tasks::request(access, TaskRequest::Services(swarm, services)).await;
        if reply.context("cannot reach the master")? == TaskReply::TooLarge {
            output::print(
                "the master cannot keep so many services, so it does not know their update orders",
            )?;
        }
    }
    let reports = reports(access).await?;
    let mut report = HostReport {
        name: host.report().map(|it| it.1.name).unwrap_or_default(),
        installation: host.installation(),
        ..HostReport::default()
    };
    let mut published = Ok(());
    if let (Some(reporter), Some(services)) = (&survey.reporter, survey.services) {
        report.name = SWARM_NAME.into();
        let notes = services.into_iter().chain(survey.other_services);
        let notes = notes.map(|(volume, service)| HostProblem::ServiceVolume { volume, service });
        let problems = notes.collect();
        let report = HostReport {
            problems,
            ..report.clone()
        };
        published = publish(access, Reporter::Agent(reporter.clone()), report).await;
    }
    let mut warnings = BTreeSet::new();
    if !survey.declared.is_empty() {
        for (volume, mut context) in contexts(access, host, &reports).await? {
            let (all, mut sources) = (survey.declared.iter(), Vec::new());
            for new in all.filter(|it| names_volume(&it.volume, &volume.record.name)) {
                if !sources.contains(&&new.source) {
                    sources.push(&new.source);
                    warnings.extend(apply(access, host, &volume, &mut context, new).await?);
                }
            }
        }
    }
    for warning in &warnings {
        let (advice, command) = unapplied::fix(&report, warning);
        let line = format!("{}. {advice} {command}", unapplied::text(warning));
        output::print(&escaped(&line).to_string())?;
    }
    let warnings = warnings.into_iter().take(WARNINGS_MAX);
    report.problems = warnings.map(HostProblem::UnappliedOption).collect();
    if let Some(reporter) = survey.reporter.map(|it| Reporter::Agent(it + "/options")) {
        let had_any = reports
            .iter()
            .any(|(by, it)| *by == reporter && !it.problems.is_empty());
        if had_any || !report.problems.is_empty() {
            publish(access, reporter, report).await?;
        }
    }
    published
}

async fn publish(access: &ClusterAccess, reporter: Reporter, report: HostReport) -> Result<()> {
    match hosts::request(access, HostRequest::Report(reporter, report)).await {
        Some(HostReply::TooLarge) => bail!("the report is too large for the master to keep"),
        reply => reply.map(drop).context("cannot reach the master"),
    }
}

async fn contexts(
    access: &ClusterAccess,
    host: &LocalHost,
    reports: &Reports,
) -> Result<Vec<(VolumeInfo, Context)>> {
    // An edit is recorded after it is applied. In this order, another host's edit never looks like a manual change.
    let mut last = declarations::list(access).await?;
    let (volumes, mut settings, erasure, mut policies, space) = tokio::try_join!(
        volume::list(access),
        volume::settings(access),
        volume::erasure::policies(access),
        volume::policy::list(access),
        volume::space::status(access)
    )?;
    let mut schedules = volume::schedule::list(access).await?;
    let Some(Answer::Settings(lines)) = status::operate(access, &Request::Settings).await else {
        return Err(VolumeError::Unavailable.into());
    };
    let cluster = Settings::of(&lines.into_iter().map(|it| (it.name, it.value)).collect());
    let since = host.dir().read(Entry::OptionsSince)?;
    let since_ms = since.and_then(|it| it.parse().ok());
    let ready = volumes
        .into_iter()
        .filter(|it| it.record.phase == Phase::Ready);
    let contexts = ready.map(|volume| {
        let (id, record) = (&volume.id, &volume.record);
        let (space, root) = (space.volumes.get(id), &record.root);
        let created = record.created.and_then(|it| u64::try_from(it.seconds).ok());
        let context = Context {
            lacks_policy: !policies.contains_key(id),
            state: VolumeState {
                quota: record.quota,
                settings: settings.remove(id).unwrap_or_default(),
                schedule: schedules.remove(id).unwrap_or_default(),
                erasure_after: erasure.get(id).copied(),
                snapshot_limit: space.and_then(|it| it.snapshot_limit),
                policy: policies.remove(id).unwrap_or_default(),
                root: created.map(|_| (root.uid, root.gid, root.mode)),
                snapshot_bytes: space.map_or(0, |it| it.snapshot_bytes),
                default_replicas: cluster.replicas,
            },
            last: last.remove(id),
            created_ms: created.map_or(0, |seconds| (seconds + 1).saturating_mul(1000)),
            since_ms: since_ms.unwrap_or(u64::MAX),
            now_ms: unix_ms(SystemTime::now()),
            has_service: service_of(reports, &record.name).is_some(),
        };
        (volume, context)
    });
    Ok(contexts.collect())
}

/// Sets each edited option alone, so that a refusal does not hold up the others. Returns the warnings.
async fn apply(
    access: &ClusterAccess,
    host: &LocalHost,
    volume: &VolumeInfo,
    context: &mut Context,
    new: &Declared,
) -> Result<Vec<UnappliedOption>> {
    let (name, mut refusals) = (&volume.record.name, Vec::new());
    for (key, value) in context.plan(new).edits {
        let words = set_command(name, &[(key.clone(), value.clone())].into())?;
        match volumes::change(host.dir(), &words).await {
            Ok(_) => {
                context.state = context
                    .state
                    .with(&key, &value)
                    .expect("the plan has parsed it")
            }
            Err(failure) if failure.cause == Cause::Unavailable => return Err(failure.into()),
            Err(failure) => {
                refusals.push((key, value, UnappliedCause::Refused(clip(&failure.why))))
            }
        }
    }
    let plan = context.plan(new);
    if let Some(record) = plan.record {
        declarations::set(access, volume, record.clone()).await?;
        context.last = Some(record);
    }
    let warning = |(key, value, cause): (String, String, _)| UnappliedOption {
        volume: name.clone(),
        option: clip(&key),
        wanted: clip(&value),
        cause,
    };
    Ok(plan
        .warnings
        .into_iter()
        .chain(refusals)
        .map(warning)
        .collect())
}

fn clip(text: &str) -> String {
    text[..text.floor_char_boundary(TEXT_BYTES_MAX)].into()
}
