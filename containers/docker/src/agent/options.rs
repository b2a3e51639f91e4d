//! Surveys the volume options of the swarm's services and of this host's running containers.

use std::collections::BTreeMap;
use std::time::SystemTime;

use anyhow::Result;
use parking_lot::Mutex;
use polyfs_schema::host::HostReport;
use polyfs_supervisor::checks::Checks;
use serde_json::Value;

use crate::declared::{self, Declared, Survey, services};
use crate::engine::{Docker, found};
use crate::host_dir::{Entry, HostDir};

/// By container ID. A container's options never change.
type Inspected = Mutex<BTreeMap<String, Vec<Declared>>>;

pub(super) fn start(docker: Docker, dir: HostDir, checks: Checks) -> Result<()> {
    if dir.read(Entry::OptionsSince)?.is_none() {
        let now_ms = declared::unix_ms(SystemTime::now());
        dir.write(Entry::OptionsSince, &now_ms.to_string())?;
    }
    let reporter = format!("containers/{}", dir.host_id()?);
    tokio::spawn(async move {
        let inspected = Inspected::default();
        tokio::join!(
            declared::watch(&dir, || of_services(&docker, &dir, &checks)),
            declared::watch(&dir, || of_containers(
                &docker, &reporter, &inspected, &checks
            ))
        )
    });
    Ok(())
}

async fn of_services(docker: &Docker, dir: &HostDir, checks: &Checks) -> Result<Option<Survey>> {
    // Only a manager reports missing agents. Any other engine would log an error for each request.
    let report = dir.read(Entry::Report)?.unwrap_or_default();
    match serde_json::from_str::<HostReport>(&report)?.missing_agents {
        Some(_) => {
            let survey = services::survey(docker).await;
            checks.record(declared::SERVICES_CHECK, &survey);
            Ok(survey.ok())
        }
        None => Ok(None),
    }
}

/// A container that cannot be inspected is left out. Other checks report a failure of the list.
async fn of_containers(
    docker: &Docker,
    reporter: &str,
    inspected: &Inspected,
    checks: &Checks,
) -> Result<Option<Survey>> {
    let mut known = std::mem::take(&mut *inspected.lock());
    let (mut current, mut result) = (BTreeMap::new(), Ok(()));
    for container in docker.running_containers().await? {
        let volumes = container.volumes();
        if volumes.is_empty() {
            continue;
        }
        let id = container.id;
        let mut own = match known.remove(&id) {
            Some(own) => own,
            None => match found(docker.inspect_container::<Value>(&id).await) {
                Ok(Some(details)) => declared::of_container(&id, &details, &details["HostConfig"]),
                failed => {
                    result = result.and(failed.map(drop).map_err(Into::into));
                    continue;
                }
            },
        };
        own.retain(|it| volumes.contains(&it.volume));
        current.insert(id, own);
    }
    checks.record("read the volume options of containers", &result);
    let all = current.values().flatten().cloned().collect();
    *inspected.lock() = current;
    Ok(Some(Survey::new(Some(reporter.into()), all)))
}
