//! Carries the [troubles and losses](polyfs_schema::mount_health) of mounts to and from the master.

use std::time::Duration;

use polyfs_net::runtime::Runtime;
use polyfs_schema::master_rpc::{MasterReply, MasterRequest};
use polyfs_schema::mount_health::{
    HealthReport, MountHealth, MountHealthReply, MountHealthRequest, REPORT_INTERVAL,
};

use crate::Access;

/// Returns whether the master has accepted the report.
pub async fn report<R: Runtime>(access: &Access<R>, report: HealthReport) -> bool {
    let request = MountHealthRequest::Report(Box::new(report));
    ask(access, request).await == Some(MountHealthReply::Done)
}

/// Repeats the last report of a mount for about `limit`. Returns whether the master has accepted it.
pub async fn report_within<R: Runtime>(
    access: &Access<R>,
    last: HealthReport,
    limit: Duration,
) -> bool {
    let give_up = access.runtime().now().mono + limit;
    while access.runtime().now().mono < give_up {
        if report(access, last.clone()).await {
            return true;
        }
        access.runtime().sleep(REPORT_INTERVAL / 4).await;
    }
    false
}

/// `None` if the master does not respond in time.
pub async fn list<R: Runtime>(access: &Access<R>) -> Option<MountHealth> {
    match ask(access, MountHealthRequest::List).await? {
        MountHealthReply::Health(health) => Some(health),
        MountHealthReply::Done | MountHealthReply::Retry => None,
    }
}

async fn ask<R: Runtime>(
    access: &Access<R>,
    request: MountHealthRequest,
) -> Option<MountHealthReply> {
    match access
        .ask_master(MasterRequest::MountHealth(request))
        .await?
    {
        MasterReply::MountHealth(reply) => Some(reply),
        _ => None,
    }
}
