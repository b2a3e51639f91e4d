//! The master's side: it polls the nodes, and adds sealed blocks to status and to the checks of admin commands.

use std::sync::Arc;

use openraft_rt::watch::WatchReceiver as _;
use polyfs_master::erasure::{Holders, holders};
use polyfs_master::operator::Order;
use polyfs_master::state::MasterState;
use polyfs_net::runtime::Runtime;
use polyfs_net::wire::{Call, Reply};
use polyfs_schema::diagnosis::Quorum;
use polyfs_schema::ids::GroupId;
use polyfs_schema::messages::RefusalReason;
use polyfs_schema::shard_health::ErasureStatus;
use polyfs_schema::time::Instant;
use polyfs_schema::typed_reasons::TypedStatus;

use crate::erasure::health::ShardReporter;
use crate::master::leader::MasterLeader;
use crate::master::term_state::TermState;

/// Sends the plans if they are due. `None` if they are not, or this node is not the master.
pub(super) fn poll<R: Runtime>(
    master: &Arc<MasterLeader<R>>,
    reporter: &Arc<ShardReporter<R>>,
) -> Option<()> {
    let (state, replica) = (master.state()?, master.groups.replica(GroupId::MASTER)?);
    let term = replica.metrics().borrow_watched().current_term;
    let (sent, plans) = master.with_term(
        |TermState {
             shards, controller, ..
         },
         now| {
            let now = now.mono;
            // Until a new master has had every heartbeat, its plans would make blocks too narrow.
            let is_due = shards.is_poll_due(now, &state) && controller.can_judge(now, &state);
            is_due.then(|| {
                controller.set_sealed(shards.sealed_pool_regions(&state));
                (
                    now,
                    shards.plans((term, now), &state, &holders(now, &state, controller)),
                )
            })
        },
    )??;
    for (node, plan) in plans {
        let (owned, reporter) = (Arc::clone(master), Arc::clone(reporter));
        master.context.runtime().spawn(async move {
            let report = match node == owned.context.identity().node {
                true => reporter.respond(plan),
                false => match owned
                    .master_client
                    .ask_node(node, Call::SealPlan(plan))
                    .await
                {
                    Some(Reply::ShardReport(report)) => report,
                    _ => return,
                },
            };
            polyfs_log::debug!(%node, regions = report.len(), "received a shard report");
            owned.with_term(|term_state, _| term_state.shards.receive(sent, report));
        });
    }
    Some(())
}

/// `None` if this node is not the master; the default if the cluster has never used erasure coding.
fn read<R: Runtime, T: Default>(
    master: &MasterLeader<R>,
    read: impl FnOnce(&TermState, Instant, &MasterState, &Holders) -> T,
) -> Option<T> {
    let state = master.state()?;
    if state.catalog.erasure_policies().is_none() {
        return Some(T::default());
    }
    master.with_term(|term_state, now| {
        let holders = holders(now.mono, &state, &term_state.controller);
        read(term_state, now.mono, &state, &holders)
    })
}

pub(super) fn status<R: Runtime>(master: &MasterLeader<R>) -> Option<Option<ErasureStatus>> {
    read(master, |term_state, now, state, holders| {
        let groups = term_state.controller.quorums(now, state);
        Some(term_state.shards.status(now, state, holders, &groups))
    })
}

pub(crate) fn quorums<R: Runtime>(master: &MasterLeader<R>) -> Option<Vec<Quorum>> {
    read(master, |term_state, now, state, holders| {
        term_state.shards.quorums(now, state, holders)
    })
}

pub(super) fn annotate<R: Runtime>(
    master: &MasterLeader<R>,
    mut status: TypedStatus,
) -> Option<TypedStatus> {
    let problems = read(master, |term_state, now, state, holders| {
        term_state.shards.health_reasons(now, state, holders)
    })?;
    for (verdict, reason) in problems {
        status.add_reason(verdict, reason);
    }
    Some(status)
}

/// What a removal would lose, or the warning for a drain.
pub(super) fn risks<R: Runtime>(
    master: &MasterLeader<R>,
    order: &Order,
) -> Option<Vec<RefusalReason>> {
    read(master, |term_state, now, state, holders| match order {
        Order::Remove { node, .. } => term_state.shards.removal_risks(now, state, holders, *node),
        Order::Drain { node, .. } => {
            Vec::from_iter(term_state.shards.drain_risk(state, holders, *node))
        }
        Order::Undrain { .. } | Order::Set { .. } | Order::MarkDead { .. } => Vec::new(),
    })
}
