//! What the agents of Docker and Kubernetes have in common: their readiness loop, and the flags that they pass on.

use std::convert::Infallible;
use std::fmt::Display;
use std::fs;
use std::time::Duration;

use anyhow::Result;

/// The orchestrator's probe tests for this file. It stays during a later outage, which a new agent would not fix.
pub const READY_FILE: &str = "/run/polyfs-ready";
const READY_INTERVAL: Duration = Duration::from_secs(10);

/// Calls `reconcile` forever, and logs each change of its result. An error gives the reason why the host is not ready.
pub async fn run(
    retry_interval: Duration,
    mut reconcile: impl AsyncFnMut() -> Result<()>,
) -> Infallible {
    let mut logged = None;
    loop {
        let result = reconcile().await;
        let result = result.and_then(|()| Ok(fs::write(READY_FILE, "")?));
        let problem = result.err().map(|error| format!("{error:#}"));
        let interval = problem.as_ref().map_or(READY_INTERVAL, |_| retry_interval);
        if logged.as_ref() != Some(&problem) {
            match &problem {
                Some(reason) => tracing::info!("not ready: {reason}"),
                None => tracing::info!("ready"),
            }
            logged = Some(problem);
        }
        tokio::time::sleep(interval).await;
    }
}

/// The flags of `polyfs node` for an agent's options.
pub fn node_flags(
    capacity: Option<u64>,
    headroom: Option<impl Display>,
    http: Option<String>,
) -> Vec<String> {
    let flags = [
        capacity.map(|bytes| format!("--capacity={bytes}")),
        headroom.map(|value| format!("--headroom={value}")),
        http.map(|address| format!("--http={address}")),
    ];
    flags.into_iter().flatten().collect()
}

/// The flags of `polyfs mount` for an agent's options. `host_dir` is where the supervisor sees the host directory.
pub fn mount_flags(
    timeout: Option<String>,
    cache_size: Option<u64>,
    host_dir: &str,
) -> Vec<String> {
    let flags = [
        timeout.map(|time| format!("--timeout={time}")),
        cache_size.map(|_| format!("--cache-dir={host_dir}/cache")),
        cache_size.map(|bytes| format!("--cache-size={bytes}")),
    ];
    flags.into_iter().flatten().collect()
}

/// The flag of `polyfs node` for the value of a host's zone label.
pub fn zone_flag(zone: Option<&str>) -> String {
    zone.map_or_else(|| "--no-zone".into(), |zone| format!("--zone={zone}"))
}
