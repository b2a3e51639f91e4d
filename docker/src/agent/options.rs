//! Surveys the volume options of the swarm's services and of this host's running containers.

use std::collections::BTreeMap;
use std::time::SystemTime;

use anyhow::Result;
use bollard::Docker;
use parking_lot::Mutex;
use polyfs_schema::host::HostReport;

use crate::declared::{self, Declared, Survey, services};
use crate::engine::{self, found};
use crate::host_dir::{Entry, HostDir};

/// By container ID. A container's options never change.
type Inspected = Mutex<BTreeMap<String, Vec<Declared>>>;

pub(super) fn start(docker: Docker, dir: HostDir) -> Result<()> {
    if dir.read(Entry::OptionsSince)?.is_none() {
        let now_ms = declared::unix_ms(SystemTime::now());
        dir.write(Entry::OptionsSince, &now_ms.to_string())?;
    }
    let reporter = format!("containers/{}", dir.host_id()?);
    tokio::spawn(async move {
        let inspected = Inspected::default();
        tokio::join!(
            declared::watch(&dir, || of_services(&docker, &dir)),
            declared::watch(&dir, || of_containers(&docker, &reporter, &inspected))
        )
    });
    Ok(())
}

async fn of_services(docker: &Docker, dir: &HostDir) -> Result<Option<Survey>> {
    // Only a manager reports missing agents. Any other engine would log an error for each request.
    let report = dir.read(Entry::Report)?.unwrap_or_default();
    match serde_json::from_str::<HostReport>(&report)?.missing_agents {
        Some(_) => services::survey(docker).await.map(Some),
        None => Ok(None),
    }
}

async fn of_containers(
    docker: &Docker,
    reporter: &str,
    inspected: &Inspected,
) -> Result<Option<Survey>> {
    let mut known = std::mem::take(&mut *inspected.lock());
    let mut current = BTreeMap::new();
    for container in docker.list_containers(None).await? {
        let volumes = engine::volumes_of(&container);
        let Some(id) = container.id.filter(|_| !volumes.is_empty()) else {
            continue;
        };
        let mut own = match known.remove(&id) {
            Some(own) => own,
            None => {
                let details = found(docker.inspect_container(&id, None).await)?;
                let details = serde_json::to_value(details)?;
                declared::of_container(&id, &details, &details["HostConfig"])
            }
        };
        own.retain(|it| volumes.contains(&it.volume));
        current.insert(id, own);
    }
    let all = current.values().flatten().cloned().collect();
    *inspected.lock() = current;
    Ok(Some(Survey::new(Some(reporter.into()), all)))
}
