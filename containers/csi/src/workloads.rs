//! The one question that the Node service has for its orchestrator.

use std::path::PathBuf;
use std::pin::Pin;

/// The result of a check. Its error gives the reason for a refusal.
pub type Verdict<'a> = Pin<Box<dyn Future<Output = anyhow::Result<()>> + Send + 'a>>;

/// The orchestrator's workloads on this host.
///
/// The workloads of one host share a mount, so fencing cannot separate an abandoned one from its replacement.
pub trait Workloads: Send + Sync {
    /// Fails if one of these mount points belongs to a workload that the orchestrator has abandoned, but that may still run.
    fn check_not_abandoned<'a>(&'a self, mount_points: &'a [PathBuf]) -> Verdict<'a>;
}
