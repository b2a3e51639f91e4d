//! Reports a loss of writes for a mount that has no client any more.

use futures::future::BoxFuture;
use polyfs_access::mount_health;
use polyfs_driver::health::LAST_REPORT_LIMIT;
use polyfs_net::Runtime as _;
use polyfs_schema::mount_health::{HealthReport, MountName};

use crate::cluster::ClusterAccess;

/// Resolves to whether the master has recorded the loss.
#[inline(never)]
pub fn report_loss(access: ClusterAccess, mount: MountName) -> BoxFuture<'static, bool> {
    Box::pin(async move {
        access.await_level().await;
        let report = HealthReport {
            id: access.runtime().random(),
            mount,
            has_lost_writes: true,
            ..HealthReport::default()
        };
        mount_health::report_within(&access, report, LAST_REPORT_LIMIT).await
    })
}
