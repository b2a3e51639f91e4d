//! Moves the swarm's backup schedules to the agent's image after an upgrade.
//!
//! They are in stacks of their own, and the cluster refuses one of an earlier release once its feature level has risen.

use std::time::Duration;

use anyhow::Result;
use polyfs_schema::host::{HostReport, Installation};
use polyfs_supervisor::checks::Checks;
use serde_json::Value;

use crate::declared::parse_time_ms;
use crate::engine::Docker;
use crate::host_dir::{Entry, HostDir};

const INTERVAL: Duration = Duration::from_secs(20);
const IMAGE: &str = "/TaskTemplate/ContainerSpec/Image";

pub(super) async fn watch(docker: Docker, dir: HostDir, checks: Checks) {
    loop {
        tokio::time::sleep(INTERVAL).await;
        checks.record("upgrade the backup services", &upgrade(&docker, &dir).await);
    }
}

async fn upgrade(docker: &Docker, dir: &HostDir) -> Result<()> {
    let report: HostReport = serde_json::from_str(&dir.read(Entry::Report)?.unwrap_or_default())?;
    // Only a manager reports missing agents. Another check reports a failure of the list.
    let (Installation::Swarm { service, .. }, Some(_)) =
        (report.installation, report.missing_agents)
    else {
        return Ok(());
    };
    let services: Vec<Value> = docker.services().await.unwrap_or_default();
    for (old, spec) in upgraded(&services, &service).unwrap_or_default() {
        let (id, version) = (old["ID"].as_str(), old["Version"]["Index"].as_u64());
        // With the listed version, only one manager succeeds.
        docker
            .update_service(id.unwrap_or_default(), version.unwrap_or(0), &spec)
            .await?;
        tracing::info!(service = spec["Name"].as_str(), "upgraded a backup service");
    }
    Ok(())
}

/// The schedules that have had the agent's previous image since before its last update, with their new specifications.
fn upgraded<'a>(services: &'a [Value], agent: &str) -> Option<Vec<(&'a Value, Value)>> {
    let agent = services.iter().find(|it| it["Spec"]["Name"] == agent)?;
    let (old, new) = (
        agent["PreviousSpec"].pointer(IMAGE)?,
        agent["Spec"].pointer(IMAGE)?,
    );
    let update =
        Some(&agent["UpdateStatus"]).filter(|it| it["State"] == "completed" && old != new)?;
    let upgrade = |service: &'a Value| {
        let mut spec = service["Spec"].clone();
        let words = &spec["TaskTemplate"]["ContainerSpec"]["Args"];
        let is_due = words[0] == "backup"
            && words[1] == "schedule"
            && parse_time_ms(&service["UpdatedAt"]) < parse_time_ms(&update["CompletedAt"]);
        *spec.pointer_mut(IMAGE).filter(|it| is_due && *it == old)? = new.clone();
        Some((service, spec))
    };
    Some(services.iter().filter_map(upgrade).collect())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_a_schedule_that_a_finished_upgrade_has_left_behind_follows_it() {
        let time = |second: u8| format!("2027-01-01T00:00:0{second}Z");
        let spec = |name, image, verb| json!({"Name": name, "TaskTemplate": {"ContainerSpec": {"Image": image, "Args": ["backup", verb]}}});
        let service = |name, image, verb, second| json!({"Spec": spec(name, image, verb), "UpdatedAt": time(second)});
        let specs = |state| {
            let update = json!({"State": state, "CompletedAt": time(5)});
            let services = [
                json!({"Spec": spec("agent", "new", ""), "PreviousSpec": spec("agent", "old", ""), "UpdateStatus": update}),
                service("due", "old", "schedule", 1),
                service("job", "old", "restore", 1),
                service("custom", "other", "schedule", 1),
                service("deployed later", "old", "schedule", 9),
            ];
            Vec::from_iter(
                upgraded(&services, "agent")
                    .into_iter()
                    .flatten()
                    .map(|it| it.1),
            )
        };
        assert_eq!(specs("completed"), [spec("due", "new", "schedule")]);
        assert!(specs("updating").is_empty());
    }
}
