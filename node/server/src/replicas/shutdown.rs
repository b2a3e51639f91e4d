//! Shuts a node down, gracefully or after a disk fault.
//!
//! A graceful shutdown first transfers the node's leaderships, so that groups need not wait for an election timeout.
//! That is only an optimisation: the remaining groups elect leaders as after a crash.

use std::cmp::Reverse;
use std::time::Duration;

use futures::future::join_all;
use openraft_rt::AsyncRuntime as _;
use openraft_rt::watch::WatchReceiver as _;
use polyfs_master::entry::Role;
use polyfs_net::runtime::{Lane, Runtime};
use polyfs_raft::health::NodeFailure;
use polyfs_raft::replica::Replica;
use polyfs_raft::retired;
use polyfs_schema::condition::Fitness;
use polyfs_schema::ids::NodeId;
use polyfs_schema::limits::UNPACED_REPLICAS_MAX;

use crate::context::Context;
use crate::group::Group;
use crate::groups::{Groups, leader_report};

/// After this time an election would have begun anyway.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(1);

/// Hands the groups that are led here to other voters, but only a few of the quiescent ones. It takes at most a second and a
/// few round trips.
pub(crate) async fn transfer_leaderships<R: Runtime>(context: &Context<R>, groups: &Groups<R>) {
    transfer_leaderships_to(context, groups, &|_| true).await;
}

/// The same, but only to the nodes that `may_lead` accepts.
pub(crate) async fn transfer_leaderships_to<R: Runtime>(
    context: &Context<R>,
    groups: &Groups<R>,
    may_lead: &(dyn Fn(NodeId) -> bool + Sync),
) {
    let fitness = |node| {
        let report = context.detector().with(|it, now| it.peer(now, node));
        may_lead(node).then_some(report.unwrap_or_default().fitness)
    };
    let groups = groups.all();
    let led = groups
        .iter()
        .map(Group::replica)
        .filter(|it| it.is_leader());
    let (quiescent, mut chosen): (Vec<_>, Vec<_>) = led.partition(|it| it.is_quiet());
    chosen.extend(quiescent.into_iter().take(UNPACED_REPLICAS_MAX));
    let all = join_all(
        chosen
            .into_iter()
            .map(|it| transfer_leadership(context, it, &fitness)),
    );
    let _ = R::Async::timeout(context.links().deadline(TRANSFER_TIMEOUT), all).await;
}

/// Transfers to the fittest responsive voter, preferring a long log, and waits until another replica leads.
async fn transfer_leadership<R: Runtime>(
    context: &Context<R>,
    replica: &Replica<R>,
    fitness: &(dyn Fn(NodeId) -> Option<Fitness> + Sync),
) -> Option<()> {
    leader_report(replica)?;
    replica.rouse().await;
    let (own, answering) = (replica.id(), replica.answering());
    let others = leader_report(replica)?.members.into_iter();
    let others = others.filter(|member| member.role == Role::Voter && member.replica != own);
    let others = others.filter(|member| !member.replica.is_witness());
    let ranked = others.filter_map(|member| {
        let node = context.links().node_of(replica.group(), member.replica)?;
        // Lossy links and a starved processor delay all responses, so an earlier one to a probe suffices.
        let is_responsive = answering.contains(&member.replica.0)
            || (context.detector())
                .with(|it, now| it.responds_late() && it.peer(now, node).is_some());
        let fitness = fitness(node).filter(|_| is_responsive)?;
        Some((Reverse(fitness), member.matched, member.replica))
    });
    let (.., target) = ranked.max()?;
    let mut metrics = replica.metrics();
    replica.transfer_leadership(target).await;
    loop {
        let leader = metrics.borrow_watched().current_leader;
        if leader.is_some_and(|leader| leader != own.0) {
            return Some(());
        }
        metrics.changed().await.ok()?;
    }
}

/// Closes the connections, the replicas and the log, and cancels the background tasks.
pub(crate) async fn stop<R: Runtime>(context: &Context<R>, groups: &Groups<R>) {
    context.set_stopped();
    context.links().stop();
    context.log().leave();
    let groups = std::mem::take(&mut *groups.lock());
    for group in groups.into_values() {
        group.stop();
        group.replica().close().await;
    }
    context.log().stop();
    context.links().close_mounts();
    context.cancel_tasks();
}

/// P10: stops the node after a fault. A failed sync is also recorded for the next start.
pub(crate) async fn halt<R: Runtime>(context: &Context<R>, groups: &Groups<R>, end: &NodeFailure) {
    context.links().stop();
    context.log().leave();
    for group in groups.all() {
        group.stop();
        group.replica().close().await;
    }
    if let NodeFailure::Poisoned(why) = end {
        let (dir, why) = (context.dir(), why.clone());
        let written = context
            .runtime()
            .blocking(Lane::Checkpoint, move || retired::write_poison(&*dir, &why));
        if let Err(error) = written.await {
            tracing::warn!(%error, "cannot write the POISON file");
        }
    }
    stop(context, groups).await;
    context.health().silent();
}
