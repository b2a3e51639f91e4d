//! Scripted runs in which no node is free to replace a dead voter. The seed decides only the order of tasks.

use std::sync::Arc;

use polyfs_master::status::{ClusterStatus, NodeState};
use polyfs_runtime_sim::World;

use super::operator::DEAD_AFTER;
use super::{Cluster, Fault, Plan, Run, programs};

fn run(seed: u64, nodes: usize, script: impl AsyncFnOnce(&Cluster) + Send + 'static) -> Run {
    World::run(seed, async move |world| {
        let plan = Plan {
            nodes,
            elastic: Some(0),
            ..Plan::of(Fault::Loss)
        };
        let cluster = Cluster::new(world, plan);
        let formed = cluster.form().await;
        cluster
            .set("dead_after", format!("{}s", DEAD_AFTER.as_secs()))
            .await;
        script(&cluster).await;
        cluster.finish(formed).await
    })
}

async fn until_status(cluster: &Cluster, what: &str, is_good: fn(&ClusterStatus) -> bool) {
    cluster.shared.status.lock().1 = None;
    let has_status = |it: &Cluster| it.shared.status.lock().1.as_ref().is_some_and(is_good);
    cluster.until(what, has_status).await;
}

/// One of five nodes dies while every group has five voters. They all stay until it is back or removed.
///
/// # Panics
/// When the cluster stops making progress.
#[must_use]
pub fn lose_one_of_five_voters(seed: u64) -> Run {
    run(seed, 5, async |cluster| {
        cluster.set("replicas", 5).await;
        cluster.until_healthy("all groups have five voters").await;
        cluster.lose(0).await;
        cluster.restart_stopped();
        cluster.stabilise().await;
    })
}

/// A fifth node joins four, becomes a voter of the master group, and is lost for good. Only its removal restores the health.
///
/// # Panics
/// When the cluster stops making progress, or gets healthy with fewer voters by itself.
#[must_use]
pub fn lose_the_fifth_node(seed: u64) -> Run {
    run(seed, 4, async |cluster| {
        let (fifth, plan) = (cluster.world.machine("fifth"), Arc::clone(&cluster.plan));
        fifth.start(move |runtime| programs::copy(runtime, Arc::clone(&plan), "fifth".into(), 0));
        *cluster.shared.renewed.lock() += 1;
        until_status(cluster, "the master group has five voters", |it| {
            it.mrg.members.len() == 5
        })
        .await;
        fifth.crash();
        until_status(cluster, "the fifth node is dead", |it| {
            it.nodes.iter().any(|line| line.state == NodeState::Dead)
        })
        .await;
        cluster.stabilise().await;
        assert_eq!(
            *cluster.shared.removed.lock(),
            1,
            "the operator had to remove it"
        );
    })
}
