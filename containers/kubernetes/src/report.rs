//! Tells the commands and the cluster how this node is installed, and notices when the cluster has been recovered.

use std::time::{Duration, Instant};

use anyhow::Result;
use polyfs_schema::host::{HostReport, Installation};
use polyfs_schema::recovery::supersedes;
use polyfs_supervisor::host_dir::{Entry, HostDir};
use polyfs_supervisor::{command, parse_cluster_id};

use crate::agent::Config;
use crate::api::Api;

const INTERVAL: Duration = Duration::from_secs(30);
const RETRY_INTERVAL: Duration = Duration::from_secs(3);
const TIMEOUT: Duration = Duration::from_secs(25);

/// Call before the storage node starts, which reads the file.
pub(crate) fn save(dir: &HostDir, config: &Config, api: &Api) -> Result<()> {
    let report = HostReport {
        name: nix::unistd::gethostname()?.to_string_lossy().into(),
        installation: Installation::Kubernetes {
            dir: config.host_path.display().to_string(),
            namespace: api.namespace.clone(),
        },
        orchestrator_id: Some(config.node_name.clone()),
        problems: api.checks.problems(Instant::now()),
        ..HostReport::default()
    };
    dir.write(Entry::Report, &serde_json::to_string_pretty(&report)?)
}

/// Never returns.
pub(crate) async fn run(dir: &HostDir, config: &Config, api: &Api) {
    let mut has_failed = false;
    loop {
        let result = save(dir, config, api).and(send(dir).await);
        if let (Err(error), false) = (&result, has_failed) {
            tracing::info!("cannot report to the cluster; retrying: {error:#}");
        }
        has_failed = result.is_err();
        tokio::time::sleep(if has_failed { RETRY_INTERVAL } else { INTERVAL }).await;
    }
}

async fn send(dir: &HostDir) -> Result<()> {
    let output = command::output(dir, &["kubernetes", "report"], TIMEOUT).await?;
    // The ID is printed even if the report then fails. When it changes, the supervisor stops the old mounts.
    if let Some(cluster) = parse_cluster_id(&String::from_utf8_lossy(&output.stdout))
        // Old members may still respond.
        && !dir.cluster()?.is_some_and(|known| supersedes(known, cluster))
        // A recovery on this node writes the file itself.
        && !dir.is_recovering()
    {
        dir.set_cluster(cluster)?;
    }
    command::checked(output).map(drop)
}
