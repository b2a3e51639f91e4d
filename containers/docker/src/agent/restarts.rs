//! Restarts containers whose mount has died. They would otherwise stay "Up" and get ENOTCONN forever. The same goes for
//! one that has a bare mount point.
//!
//! A container that was fenced is killed instead. [`super::retry`] starts it again unless its successor runs.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use futures::future::join_all;
use polyfs_supervisor::checks::Checks;

use super::retry::{Run, Verdict, Verdicts};
use crate::control::{self, Container, Request, Response};
use crate::engine::models::Details;
use crate::engine::{Docker, found};
use crate::host_dir::HostDir;

const INTERVAL: Duration = Duration::from_secs(2);
/// How many rounds follow a mount's death. A container that was starting at that moment is listed only later.
const ROUNDS: u32 = 5;

pub(super) async fn watch(docker: Docker, dir: HostDir, verdicts: Arc<Verdicts>, checks: Checks) {
    let (mut epoch, mut rounds_left) = (String::new(), 0);
    loop {
        tokio::time::sleep(INTERVAL).await;
        let Ok(response) = control::call(&dir, &Request::default()).await else {
            continue;
        };
        if response.mount_epoch != epoch {
            (epoch, rounds_left) = (response.mount_epoch, ROUNDS);
        }
        if rounds_left > 0 {
            let result = restart_disconnected(&docker, &dir, &verdicts).await;
            checks.record("restart containers with dead mounts", &result);
            rounds_left -= u32::from(result.is_ok());
        }
    }
}

async fn restart_disconnected(docker: &Docker, dir: &HostDir, verdicts: &Verdicts) -> Result<()> {
    let (mut runs, mut inspected) = (BTreeMap::new(), Ok(()));
    let (mut request, mut tasks) = (Request::default(), BTreeSet::new());
    for container in docker.running_containers().await? {
        let (id, volumes) = (container.id.clone(), container.volumes());
        if volumes.is_empty() {
            continue;
        }
        if container.is_task() {
            tasks.insert(id.clone());
        }
        match found(docker.inspect_container::<Details>(&id).await) {
            Ok(Some(details)) => {
                let pid = details.state.pid;
                runs.insert(id.clone(), Run::of(&details));
                request.containers.push(Container { id, pid, volumes });
            }
            Ok(None) => {}
            // The other containers must not wait for this one.
            Err(error) => inspected = Err(error.into()),
        }
    }
    let response = control::call(dir, &request).await?;
    let remedies = Vec::from_iter(remedies(&response, &tasks));
    // Saved first, because the start may fail, or the host may lose power after the stop.
    for &(id, remedy) in &remedies {
        match (runs.remove(id), remedy) {
            (Some(run), Remedy::Restart) => verdicts.set(id, run, Verdict::Start),
            (Some(run), Remedy::KillFenced) => {
                let verdict = run.verdict_if_fenced();
                verdicts.set(id, run, verdict);
            }
            _ => {}
        }
    }
    let results = join_all(remedies.iter().map(|&(id, it)| apply(docker, id, it))).await;
    results.into_iter().chain([inspected]).collect()
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Remedy {
    Restart,
    /// Swarm replaces a task that fails. Restarting it here as well would run it twice.
    KillTask,
    /// A restart could put it beside its successor. No restart policy follows a kill.
    KillFenced,
}

fn remedies<'a>(
    response: &'a Response,
    tasks: &BTreeSet<String>,
) -> impl Iterator<Item = (&'a str, Remedy)> {
    let ids: BTreeSet<_> = response
        .fenced
        .iter()
        .chain(&response.disconnected)
        .collect();
    ids.into_iter().map(move |id| {
        let remedy = if response.fenced.contains(id) {
            Remedy::KillFenced
        } else if tasks.contains(id) {
            Remedy::KillTask
        } else {
            Remedy::Restart
        };
        (id.as_str(), remedy)
    })
}

async fn apply(docker: &Docker, id: &str, remedy: Remedy) -> Result<()> {
    if remedy == Remedy::KillFenced {
        tracing::warn!(container = id, "mount was fenced; stopping the container");
    } else {
        tracing::info!(container = id, "mount died; restarting the container");
    }
    if remedy == Remedy::Restart {
        found(docker.restart_container(id).await)?;
    } else {
        docker.kill_container(id).await?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_fenced_container_is_killed_even_if_its_mount_has_died() {
        let tasks = BTreeSet::from(["task".to_owned()]);
        let json = r#"{"disconnected":["db","task","web"],"fenced":["db"]}"#;
        let response: Response = serde_json::from_str(json).unwrap();
        assert_eq!(
            Vec::from_iter(remedies(&response, &tasks)),
            [
                ("db", Remedy::KillFenced),
                ("task", Remedy::KillTask),
                ("web", Remedy::Restart)
            ]
        );
        let older: Response = serde_json::from_str(r#"{"disconnected":["db"]}"#).unwrap();
        assert!(remedies(&older, &tasks).eq([("db", Remedy::Restart)]));
    }
}
