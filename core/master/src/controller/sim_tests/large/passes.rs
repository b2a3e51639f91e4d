//! Passes that run on a copy of the controller.

use super::scale::filled;
use super::*;
use crate::controller::pass::PASS_TIME_MAX;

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
