//! `polyfs backup restore --stack`: brings a stack's volumes back to one instant, in place of any that exist.
//!
//! No name changes until all volumes are staged, and no existing one is in use. An interruption after that may leave only some
//! replaced, so a repeated command replaces all again.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use polyfs_access::volume::{policy, succession};
use polyfs_backup::Summary;
use polyfs_cli_support::output;
use polyfs_command_line::backup_options::Restore as Options;
use polyfs_schema::level::Level;
use serde_json::{Value, json};

use super::instants::{self, Instants};
use super::restore::{self, ACTION};
use super::restore_all::{DEFAULT, Restorer, last_holders};
use super::{Outcome, Site};
use crate::advice::Advisor;
use crate::cluster::{self, ClusterAccess};
use crate::terminal::outcome::failure;
use crate::transfer::problems;
use crate::volume::host_names::HostNames;
use crate::volume::{replacement, services};

/// Swarm stops the tasks of a stack some seconds after its removal.
const STOP_TIME: Duration = Duration::from_secs(30);
/// The managers report that removal within this time.
const REPORT_TIME: Duration = Duration::from_secs(6);

pub(super) fn run(options: &Options, stack: &str) -> Outcome {
    let site = Site::new(&options.location)?.limited(options.bandwidth);
    let failed = |error| site.failure(ACTION, &error);
    let repository = Arc::new(site.open().map_err(failed)?);
    let listing = repository.list(None).map_err(failed)?;
    for id in &listing.damaged {
        output::notice(&format!(
            "warning: the manifest of backup {id} is damaged, so the stack may come from an older backup"
        ));
    }
    let group_of = |it: &Summary| instants::group_of(&repository, it);
    let instants = Instants::new(&listing.backups, &group_of);
    let chosen = match &options.backup {
        Some(id) => instants.of_stack_at(stack, id),
        None => instants.of_stack(stack),
    };
    let mut chosen = chosen.map_err(failed)?;
    if chosen.extract_if(.., |it| it.volume == DEFAULT).count() > 0 {
        output::notice("warning: volume default is permanent, and stays as it is");
    }
    if chosen.is_empty() {
        let text = format!(
            "{} has no backup of a stack {stack}; see `polyfs backup list TARGET`",
            site.target
        );
        return Err(failure("not_found", text));
    }
    let claims = repository.claim_names(&listing.backups).map_err(failed)?;
    let rows = cluster::block_on(async {
        let claimed = last_holders(&listing.backups, &claims);
        let restorer = Restorer::new(&site, options, &repository, claimed).await?;
        let advisor = Advisor::local().with_waypoints(&options.location.common.cluster.waypoint);
        restore_all(&site, restorer, stack, &chosen, &advisor).await
    })?;
    let text = format!("stack {stack} is restored; deploy it, or start its services");
    Ok((json!({ "done": true, "volumes": rows }), text))
}

async fn restore_all(
    site: &Site,
    mut restorer: Restorer<'_>,
    stack: &str,
    backups: &[&Summary],
    advisor: &Advisor,
) -> anyhow::Result<Vec<Value>> {
    let access = &restorer.access.clone();
    await_unused(access, stack, backups).await?;
    let mut staged = Vec::new();
    for backup in backups {
        let name = backup.volume.as_str();
        let old = restore::find(access, name).await?;
        let current = match &old {
            Some(old) => policy::get(access, old.id).await?,
            None => None,
        };
        let job = restorer.prepare(backup, current).await?;
        let destination = (name, old.as_ref().map(|it| it.id));
        let new =
            restore::fill_staged(site, access, &job, destination, &mut restorer.signals).await?;
        problems::conclude(
            &job.problems,
            &format!(
                "restored to volume {}; no volume was replaced",
                new.record.name
            ),
        )?;
        if old.is_none() {
            restorer.finish(&job, &new).await?;
        }
        staged.push((old, new));
    }
    await_unused(access, stack, backups).await?;
    for (old, new) in &mut staged {
        if let Some(old) = old {
            *old = succession::begin(access, old.id, new.id).await?;
        }
    }
    let (mut rows, mut undo) = (Vec::new(), Vec::new());
    for (backup, (old, new)) in backups.iter().zip(staged) {
        let name = &backup.volume;
        let previous = match &old {
            Some(old) => replacement::finish(access, old, &new).await.map(Some),
            None => restore::publish(access, &new, name).await.map(|()| None),
        };
        let previous = previous.inspect_err(|_| {
            output::notice("warning: the stack is only partly restored; run this command again before you start it");
        })?;
        let mut row = restorer.report(backup, Ok(true))?;
        undo.extend(previous.iter().zip(&old).map(|(previous, old)| {
            // The first step fails once the volume is back, so that a repeated command does not remove it.
            let check = format!("polyfs volume show {previous:.200}+removed-{}", old.id.0);
            format!("{check} && polyfs volume remove {name} && polyfs volume restore {previous} --as {name}")
        }));
        row["previous"] = json!(previous);
        rows.push(row);
    }
    if !undo.is_empty() {
        let command = advisor.complete(&undo.join(" && "));
        let more = match access.links().gate().level() >= Some(Level::UNDONE_REPLACEMENTS) {
            true => "",
            false => ", and renew the tokens and snapshot schedules",
        };
        output::notice(&format!(
            "note: to undo that within a day, stop the stack and run `{command}`{more}"
        ));
    }
    Ok(rows)
}

/// Fails with the services to stop. It waits for the containers of a stack that has just been removed.
async fn await_unused(
    access: &ClusterAccess,
    stack: &str,
    backups: &[&Summary],
) -> anyhow::Result<()> {
    let started = Instant::now();
    loop {
        let reports = services::reports(access).await?;
        let (mut used, mut running) = (Vec::new(), BTreeSet::new());
        for Summary { volume, .. } in backups {
            let found = restore::find(access, volume).await?;
            if let Some(found) = found.filter(|it| !it.mounts.is_empty()) {
                let hosts = HostNames::of_nodes(access, &reports).of(&found);
                used.push(format!("volume {volume} is in use on {hosts}"));
                running.extend(services::services_of(&reports, volume).into_iter().cloned());
            }
        }
        let (patience, advice) = match (used.is_empty(), running.is_empty()) {
            (true, _) => return Ok(()),
            (false, true) => (STOP_TIME, "stop its containers, or release a dead host's mount with `polyfs volume release VOLUME`".into()),
            (false, false) => (REPORT_TIME, format!("stop the services {}, as with `docker stack rm {stack}`", Vec::from_iter(running).join(", "))),
        };
        if started.elapsed() >= patience {
            let text = format!("no volume was replaced: {}; {advice}", used.join("; "));
            return Err(failure("mounted", text));
        }
        tokio::time::sleep(Duration::from_millis(500)).await;
    }
}
