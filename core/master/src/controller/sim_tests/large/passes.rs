//! Passes that run on a copy of the controller.

use super::scale::filled;
use super::*;
use crate::controller::lag;
use crate::controller::pass::PASS_TIME_MAX;
use crate::controller::survey::Survey;

/// A settled cluster that is just large enough.
fn cluster() -> Cluster {
    let mut cluster = filled(130, MANY_GROUPS as u64);
    cluster.controller = cluster.controller.with_detached_passes();
    cluster.settle();
    cluster
}

impl Cluster {
    /// Lets time pass, delivers the heartbeats, and begins a pass if one is due.
    fn begin_after(&mut self, time: Duration) -> Option<Pass> {
        self.now.mono = self.now.mono + time;
        self.report();
        let state = Arc::new(self.state.clone());
        self.controller.begin_pass(self.now, &state)
    }

    fn finish(&mut self, pass: Pass) -> Vec<Output> {
        self.controller.finish_pass(self.now.mono, pass.run());
        self.controller.outputs.drain(..).collect()
    }
}

#[test]
fn a_detached_pass_decides_the_same_whatever_arrives_meanwhile() {
    for seed in polyfs_seeds::wanted(0..3) {
        let (mut cluster, mut rng, mut count) = (cluster(), Rng::new(seed), 0);
        cluster.kill(NodeId(11 + rng.below(110)));
        for _ in 0..8 {
            let passes = cluster.controller.passes;
            cluster.now.mono = cluster.now.mono + IDLE_PASS_INTERVAL;
            cluster.report();
            assert_eq!(cluster.controller.passes, passes, "an input ran a pass");
            let mut inline = cluster.controller.clone();
            inline.run_pass(cluster.now.mono, &cluster.state);

            let pass = cluster.begin_after(Duration::ZERO).expect("it is due");
            let node = NodeId(11 + rng.below(110));
            let replicas = Vec::new();
            let input = Input::Report(NodeReport { node, replicas });
            (cluster.controller).handle_input(cluster.now, &cluster.state, input);
            let outputs = cluster.finish(pass);
            assert_eq!(inline.outputs, outputs, "seed {seed}");
            assert_eq!(inline.faults, cluster.controller.faults);
            assert_eq!(inline.transferred, cluster.controller.transferred);
            count += outputs.len();
            cluster.carry_out(outputs, &mut Effort::default());
        }
        assert!(count > 0, "nothing was decided");
        cluster.settle();
    }
}

#[test]
fn superseded_foreign_and_late_decisions_are_ignored() {
    let mut cluster = cluster();
    cluster.kill(NodeId(50));
    let dead_after = cluster.state.chosen().dead_after;
    let [superseded, latest] = [(); 2].map(|()| cluster.begin_after(dead_after).unwrap());
    assert_eq!(cluster.finish(superseded), []);
    assert_ne!(cluster.finish(latest), []);

    let late = cluster.begin_after(dead_after).unwrap();
    cluster.now.mono = cluster.now.mono + PASS_TIME_MAX + PASS_INTERVAL;
    assert_eq!(cluster.finish(late), []);

    let foreign = cluster.begin_after(dead_after).unwrap();
    let passes = cluster.controller.passes;
    cluster.controller = Controller::new(cluster.now);
    cluster.controller.passes = passes;
    assert_eq!(cluster.finish(foreign), []);
}

#[test]
fn a_slow_pass_is_ignored_if_a_node_fell_silent_meanwhile() {
    let mut cluster = cluster();
    cluster.kill(NodeId(50));
    let dead_after = cluster.state.chosen().dead_after;
    for another_fails in [false, true] {
        let pass = cluster.begin_after(dead_after).unwrap();
        cluster.nodes.get_mut(&NodeId(51)).unwrap().is_down = another_fails;
        cluster.now.mono = cluster.now.mono + IDLE_PASS_INTERVAL;
        cluster.report();
        assert_eq!(cluster.finish(pass).is_empty(), another_fails);
    }
}

#[test]
fn a_voter_lags_only_if_a_pass_finds_it_behind_its_old_target() {
    for is_stuck in [false, true] {
        let mut cluster = cluster();
        for last_log in (10..50).step_by(10) {
            cluster.now.mono = cluster.now.mono + 2 * IDLE_PASS_INTERVAL;
            for (vitals, mut report) in cluster.heartbeats() {
                for held in &mut report.replicas {
                    let Some(leader) = &mut held.leader else {
                        continue;
                    };
                    leader.last_log = last_log;
                    for member in &mut leader.members {
                        member.matched = if is_stuck { 5 } else { last_log - 1 };
                    }
                }
                for input in [Input::Vitals(report.node, vitals), Input::Report(report)] {
                    (cluster.controller).handle_input(cluster.now, &cluster.state, input);
                }
            }
            let state = Arc::new(cluster.state.clone());
            let pass = cluster.controller.begin_pass(cluster.now, &state);
            cluster.finish(pass.expect("it is due"));
        }
        let survey = Survey::new(&cluster.controller, cluster.now.mono, &cluster.state, None);
        assert_eq!(!lag::reasons(&survey).is_empty(), is_stuck);
    }
}

/// Polls as the master does, and returns the number of passes.
fn passes_within(cluster: &mut Cluster, time: Duration) -> usize {
    let polls = time.as_secs() / IDLE_PASS_INTERVAL.as_secs();
    let passes = (0..polls).filter_map(|_| {
        let pass = cluster.begin_after(IDLE_PASS_INTERVAL)?;
        let outputs = cluster.finish(pass);
        Some(cluster.carry_out(outputs, &mut Effort::default()))
    });
    passes.count()
}

#[test]
fn an_idle_cluster_has_one_pass_a_minute_until_something_changes() {
    let (mut idle, minute) = (cluster(), Duration::from_secs(60));
    passes_within(&mut idle, 10 * minute);
    assert_eq!(passes_within(&mut idle, 3 * minute), 3);
    while passes_within(&mut idle, IDLE_PASS_INTERVAL) == 0 {}

    // Each change, and the passes that the next two polls begin.
    type Change = fn(&mut Cluster);
    let changes: [(Change, usize); 5] = [
        (|_| {}, 0),
        (|it| of(&mut it.groups, GroupId::MASTER).term += 1, 2),
        (|it| it.nodes.get_mut(&NodeId(50)).unwrap().capacity = 1, 2),
        (
            |it| it.nodes.get_mut(&NodeId(50)).unwrap().is_down = true,
            1,
        ),
        (
            |it| {
                it.controller
                    .handle_input(it.now, &it.state, Input::MountOverdue)
            },
            2,
        ),
    ];
    for (index, (change, passes)) in changes.into_iter().enumerate() {
        let mut cluster = idle.clone();
        change(&mut cluster);
        assert_eq!(
            passes_within(&mut cluster, 2 * IDLE_PASS_INTERVAL),
            passes,
            "change {index}"
        );
    }
}
