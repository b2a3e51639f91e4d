//! Receives and lists the [troubles and losses](polyfs_schema::mount_health) of mounts.

use std::net::SocketAddr;

use polyfs_master::state::write_losses;
use polyfs_net::runtime::Runtime;
use polyfs_schema::mount_health::{
    HealthReport, MountHealth, MountHealthReply, MountHealthRequest,
};
use polyfs_schema::security::PublicKey;

use crate::master::leader::MasterLeader;

/// The most problems in a response, which must fit into one frame.
const LISTED_MAX: usize = 256;

/// `peer` is the sender's address, or empty in this process. `None` means that the caller must retry.
pub(super) async fn respond<R: Runtime>(
    master: &MasterLeader<R>,
    token: Option<PublicKey>,
    peer: &str,
    request: MountHealthRequest,
) -> Option<MountHealthReply> {
    let state = master.state()?;
    match request {
        MountHealthRequest::Report(mut report) => {
            if report.mount.host.is_empty() {
                let address = peer.parse::<SocketAddr>();
                report.mount.host = address.map_or_else(
                    |_| master.context.address(),
                    |it| it.ip().to_canonical().to_string(),
                );
            }
            record(master, token, *report).await
        }
        MountHealthRequest::List => master.with_mounts(|term, now| {
            let mut problems = (term.controller).mount_problems(now.mono, &state, &term.mounts);
            problems.truncate(LISTED_MAX);
            let health = MountHealth {
                problems,
                losses: write_losses::list(&state, now.wall),
            };
            MountHealthReply::Health(health)
        }),
    }
}

async fn record<R: Runtime>(
    master: &MasterLeader<R>,
    token: Option<PublicKey>,
    report: HealthReport,
) -> Option<MountHealthReply> {
    let state = master.state()?;
    let lost = report.has_lost_writes.then(|| report.mount.clone());
    let needed = master.with_term(|term, now| {
        let volume = term.mounts.record(now.mono, &state, token, report)?;
        let entry = write_losses::entry(&state, now.wall, volume, &lost?)?;
        Some((entry, term.mounts.admit_loss(now.mono, volume)))
    })?;
    match needed {
        Some((_, false)) => return Some(MountHealthReply::Retry),
        Some((entry, true)) => drop(master.propose(entry).await?),
        None => {}
    }
    Some(MountHealthReply::Done)
}
