//! Scripted runs in which no node is free to replace a dead voter. The seed decides only the order of tasks.

use std::sync::Arc;

use polyfs_master::status::{ClusterStatus, NodeState};
use polyfs_runtime_sim::World;

use super::operator::DEAD_AFTER;
use super::{Course, Fault, Plan, Run, Witnesses, programs};

fn run(seed: u64, nodes: usize, script: impl AsyncFnOnce(&Course) + Send + 'static) -> Run {
    World::run(seed, async move |world| {
        let plan = Plan {
            nodes,
            elastic: Some(0),
            ..Plan::of(Fault::Loss)
        };
        let course = Course::begin(world, plan, Witnesses::default());
        let _listening = course.shared.seen.listen();
        let formed = course.form().await;
        course
            .set("dead_after", format!("{}s", DEAD_AFTER.as_secs()))
            .await;
        script(&course).await;
        let served = course.recover().await;
        course.end(formed, served).await
    })
}

async fn until_status(course: &Course, what: &str, is_good: fn(&ClusterStatus) -> bool) {
    course.shared.status.lock().1 = None;
    let has_status = |it: &Course| it.shared.status.lock().1.as_ref().is_some_and(is_good);
    course.until(what, has_status).await;
}

/// One of five nodes dies while every group has five voters. They all stay until it is back or removed.
///
/// # Panics
/// When the cluster stops making progress.
#[must_use]
pub fn lose_one_of_five_voters(seed: u64) -> Run {
    run(seed, 5, async |course| {
        course.set("replicas", 5).await;
        course.until_well("all groups have five voters").await;
        course.lose(0).await;
        course.start_what_ended();
        course.come_to_rest().await;
    })
}

/// A fifth node joins four, becomes a voter of the master group, and is lost for good. Only its removal restores the health.
///
/// # Panics
/// When the cluster stops making progress, or gets healthy with fewer voters by itself.
#[must_use]
pub fn lose_the_fifth_node(seed: u64) -> Run {
    run(seed, 4, async |course| {
        let (fifth, plan) = (course.world.machine("fifth"), Arc::clone(&course.plan));
        fifth.start(move |runtime| programs::copy(runtime, Arc::clone(&plan), "fifth".into(), 0));
        *course.shared.renewed.lock() += 1;
        until_status(course, "the master group has five voters", |it| {
            it.mrg.members.len() == 5
        })
        .await;
        fifth.crash();
        until_status(course, "the fifth node is dead", |it| {
            it.nodes.iter().any(|line| line.state == NodeState::Dead)
        })
        .await;
        course.come_to_rest().await;
        assert_eq!(
            *course.shared.removed.lock(),
            1,
            "the operator had to remove it"
        );
    })
}
