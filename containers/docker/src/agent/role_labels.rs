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

/// A manager's notes. A running node without a label gets an empty one, since another swarm's reports do not name it either.
pub(super) async fn notes(docker: &Docker) -> Result<Vec<HostProblem>> {
    let notes = docker.nodes().await?.into_iter().filter_map(|node| {
        let label = node.spec.labels.get(LABEL).map(String::as_str);
        let role = label.or(node.is_ready().then_some(""))?;
        let role = role.chars().take(VALUE_CHARS_MAX);
        Some(HostProblem::RoleLabel {
            role: role.collect(),
            orchestrator_id: node.id,
        })
    });
    Ok(notes.collect())
}

/// Saves the label of the host with the report `own`, given the cluster's `reports`, oldest first. The saved one stays while
/// no manager names the host.
///
/// # Errors
/// If the host directory is not writable.
pub fn save_role_label(
    dir: &HostDir,
    own: &HostReport,
    reports: &[(Reporter, HostReport)],
) -> Result<()> {
    let mut notes = reports
        .iter()
        .flat_map(|(_, report)| &report.problems)
        .rev();
    let label = notes.find_map(|note| match note {
        HostProblem::RoleLabel {
            orchestrator_id,
            role,
        } => (own.orchestrator_id.as_ref() == Some(orchestrator_id)).then_some(role.as_str()),
        _ => None,
    });
    match label {
        None => Ok(()),
        Some("") => dir.remove(Entry::RoleLabel),
        Some(role) => dir.write(Entry::RoleLabel, role),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::engine::fake;

    async fn manager(nodes: Value) -> (Reporter, HostReport) {
        let (_temporary, docker) = fake::engine([("/nodes", nodes)]).await;
        let report = HostReport {
            problems: notes(&docker).await.unwrap(),
            ..HostReport::default()
        };
        (Reporter::Agent("manager".into()), report)
    }

    #[tokio::test]
    async fn a_worker_follows_the_newest_manager_of_its_own_swarm() {
        let ready = |id| json!({"ID": id, "Status": {"State": "ready"}});
        let witness = json!({"ID": "pi", "Spec": {"Labels": {LABEL: "witness"}}});
        let labelled = manager(json!([ready("server"), witness])).await;
        let unlabelled = manager(json!([ready("server"), ready("pi")])).await;
        let other_swarm = manager(json!([ready("other")])).await;
        let temporary = tempfile::tempdir().unwrap();
        let dir = HostDir::new(temporary.path());
        for (id, reports, label) in [
            ("server", vec![&labelled], None),
            (
                "pi",
                vec![&unlabelled, &labelled, &other_swarm],
                Some("witness"),
            ),
            ("pi", vec![&other_swarm], Some("witness")),
            ("pi", vec![&labelled, &unlabelled], None),
        ] {
            let own = HostReport {
                orchestrator_id: Some(id.into()),
                ..HostReport::default()
            };
            save_role_label(&dir, &own, &Vec::from_iter(reports.into_iter().cloned())).unwrap();
            assert_eq!(dir.read(Entry::RoleLabel).unwrap().as_deref(), label);
        }
    }
}
