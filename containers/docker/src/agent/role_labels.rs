//! Passes the role labels of a swarm's nodes to their hosts.
//!
//! Only a manager can read them. It adds them to its report, and each host takes its own from the cluster's reports.

use anyhow::Result;
use polyfs_schema::host::{HostProblem, HostReport, Reporter};
use polyfs_supervisor::host_dir::{Entry, HostDir};

use crate::engine::Docker;

/// The label of a Swarm node, or else of an engine.
pub(super) const LABEL: &str = "polyfs.role";
/// The master refuses a large report. No role is this long.
const VALUE_CHARS_MAX: usize = 32;

/// A manager's notes for the labelled nodes.
pub(super) async fn notes(docker: &Docker) -> Result<Vec<HostProblem>> {
    let notes = docker.nodes().await?.into_iter().filter_map(|node| {
        let role = node.spec.labels.get(LABEL)?.chars().take(VALUE_CHARS_MAX);
        Some(HostProblem::RoleLabel {
            role: role.collect(),
            orchestrator_id: node.id,
        })
    });
    Ok(notes.collect())
}

/// Saves the label of the host with the report `own`, given the cluster's `reports`, oldest first. The saved one stays while
/// no manager can list the nodes.
///
/// # Errors
/// If the host directory is not writable.
pub fn save_role_label(
    dir: &HostDir,
    own: &HostReport,
    reports: &[(Reporter, HostReport)],
) -> Result<()> {
    let mut reports = reports.iter().map(|(_, report)| report);
    let Some(newest) = reports.rfind(|it| it.missing_agents.is_some()) else {
        return Ok(());
    };
    let label = newest.problems.iter().find_map(|note| match note {
        HostProblem::RoleLabel {
            orchestrator_id,
            role,
        } => (own.orchestrator_id.as_ref() == Some(orchestrator_id)).then_some(role),
        _ => None,
    });
    match label {
        Some(role) => dir.write(Entry::RoleLabel, role),
        None => dir.remove(Entry::RoleLabel),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::engine::fake;

    #[tokio::test]
    async fn a_worker_follows_the_newest_manager_that_lists_the_nodes() {
        let nodes = json!([{"ID": "a"}, {"ID": "pi", "Spec": {"Labels": {LABEL: "witness"}}}]);
        let (temporary, docker) = fake::engine([("/nodes", nodes)]).await;
        let dir = HostDir::new(temporary.path());
        let manager = |problems, lists_nodes: bool| {
            let report = HostReport {
                problems,
                missing_agents: lists_nodes.then(Vec::new),
                ..HostReport::default()
            };
            (Reporter::Agent("manager".into()), report)
        };
        let label_after = |id: &str, reports: &[_]| {
            let own = HostReport {
                orchestrator_id: Some(id.into()),
                ..HostReport::default()
            };
            save_role_label(&dir, &own, reports).unwrap();
            dir.read(Entry::RoleLabel).unwrap()
        };
        let labelled = [manager(notes(&docker).await.unwrap(), true)];
        assert_eq!(label_after("a", &labelled), None);
        assert_eq!(label_after("pi", &labelled).as_deref(), Some("witness"));
        let leaderless = [manager(Vec::new(), false)];
        assert_eq!(label_after("pi", &leaderless).as_deref(), Some("witness"));
        let removed = [labelled[0].clone(), manager(Vec::new(), true)];
        assert_eq!(label_after("pi", &removed), None);
    }
}
