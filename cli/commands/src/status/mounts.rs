//! The stuck calls, failed calls and lost writes of mounts in `polyfs status`.

use polyfs_access::mount_health;
use polyfs_access::status::ClusterView;
use polyfs_cli_support::format::table;
use polyfs_schema::escape::escaped;
use polyfs_schema::ids::{GroupId, NodeId};
use polyfs_schema::mount_health::{MountHealth, MountName, MountProblem};
use serde::Serialize;

use crate::cluster::ClusterAccess;

/// The most problems that the text lists.
const LISTED_MAX: usize = 12;

/// What the master knows of all mounts; `None` if it did not respond.
#[derive(Default)]
pub(crate) struct Mounts(pub(crate) Option<MountHealth>);

/// An element of `mount_problems` in `polyfs status --json`.
#[derive(Clone, Serialize)]
pub(crate) struct ProblemRow {
    #[serde(flatten)]
    mount: MountName,
    region: GroupId,
    calls: &'static str,
    cause: &'static str,
    node: Option<NodeId>,
    seconds: u64,
    stuck: u32,
    failed: u32,
}

/// An element of `write_losses` in `polyfs status --json`.
#[derive(Clone, Serialize)]
pub(crate) struct LossRow {
    #[serde(flatten)]
    mount: MountName,
    age_seconds: u64,
}

impl ProblemRow {
    fn new(problem: &MountProblem) -> Self {
        let trouble = &problem.trouble;
        Self {
            mount: problem.mount.clone(),
            region: trouble.region,
            calls: if trouble.is_read { "reads" } else { "changes" },
            cause: problem.culprit.code(),
            node: problem.culprit.node(),
            seconds: trouble.waited.as_secs(),
            stuck: trouble.stuck,
            failed: trouble.failed,
        }
    }
}

impl Mounts {
    pub(crate) async fn fetch(access: &ClusterAccess, known: &ClusterView) -> Self {
        Self(match known {
            ClusterView::Cluster(_) => mount_health::list(access).await,
            ClusterView::Headless(_) => None,
        })
    }

    pub(crate) fn problems(&self) -> Option<Vec<ProblemRow>> {
        let problems = self.0.as_ref()?.problems.iter();
        Some(problems.map(ProblemRow::new).collect())
    }

    /// The latest first.
    pub(crate) fn losses(&self) -> Option<Vec<LossRow>> {
        let losses = self.0.as_ref()?.losses.iter();
        let mut rows = Vec::from_iter(losses.map(|(mount, age)| LossRow {
            mount: mount.clone(),
            age_seconds: age.as_secs(),
        }));
        rows.sort_by_key(|it| it.age_seconds);
        Some(rows)
    }

    /// Empty unless a mount has a problem.
    pub(crate) fn to_text(&self) -> String {
        problems_text(&self.problems().unwrap_or_default())
    }
}

fn problems_text(rows: &[ProblemRow]) -> String {
    if rows.is_empty() {
        return String::new();
    }
    let mut table = table(&[
        "volume", "mount", "calls", "stuck", "failed", "waited", "region", "cause",
    ]);
    for row in rows.iter().take(LISTED_MAX) {
        let node = row.node.map(|it| format!(" {it}")).unwrap_or_default();
        table.add_row([
            escaped(&row.mount.volume).to_string(),
            location(&row.mount),
            row.calls.to_owned(),
            row.stuck.to_string(),
            row.failed.to_string(),
            format!("{} s", row.seconds),
            row.region.to_string(),
            row.cause.replace('_', " ") + &node,
        ]);
    }
    format!("\n\nproblems of mounts: {}\n\n{table}\n", rows.len())
}

pub(crate) fn location(mount: &MountName) -> String {
    let text = match mount.mountpoint.is_empty() {
        true => mount.host.clone(),
        false => format!("{}:{}", mount.host, mount.mountpoint),
    };
    escaped(&text).to_string()
}

#[cfg(test)]
pub(crate) mod tests {
    use std::time::Duration;

    use polyfs_schema::mount_health::{Culprit, Trouble};
    use serde_json::json;

    use super::*;

    /// One mount, whose reads in two regions wait for its link to n2, and which has lost writes.
    pub(crate) fn sample() -> MountHealth {
        let (mut mount, mut health) = (MountName::default(), MountHealth::default());
        (mount.volume, mount.host, mount.mountpoint) = ("db".into(), "a".into(), "/m\x1b".into());
        for (region, seconds) in [(3, 12), (4, 7)] {
            let mut trouble = Trouble::new(GroupId(region), true);
            (trouble.waited, trouble.stuck) = (Duration::from_secs(seconds), 1);
            let problem = MountProblem::new(mount.clone(), trouble, Culprit::Link(NodeId(2)));
            health.problems.push(problem);
        }
        health.losses.push((mount, Duration::from_secs(130)));
        health
    }

    #[test]
    fn the_volume_the_mount_and_the_cause_are_named() {
        assert_eq!(Mounts(Some(MountHealth::default())).to_text(), "");
        let mounts = Mounts(Some(sample()));
        let expected = json!({
            "volume": "db", "host": "a", "mountpoint": "/m\x1b", "region": 3, "calls": "reads",
            "cause": "link", "node": 2, "seconds": 12, "stuck": 1, "failed": 0,
        });
        assert_eq!(json!(mounts.problems())[0], expected);
        assert_eq!(json!(mounts.losses())[0]["age_seconds"], 130);
        let text = mounts.to_text();
        for part in ["link n2", "12 s", r"a:/m\x1b"] {
            assert!(text.contains(part), "{text}");
        }
    }
}
