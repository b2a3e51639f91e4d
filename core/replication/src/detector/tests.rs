//! The detectors of three nodes, under faults of disks, links and processors.

use super::*;
use crate::rng::Rng;
use crate::uplink::UplinkMeter;

const STEP: Duration = Duration::from_millis(10);
const TICK_STEPS: u64 = 25;
const QUICK_STEPS: u64 = (QUICK_PROBES.subsec_millis() / STEP.subsec_millis()) as u64;
const NODES: [usize; 3] = [0, 1, 2];

const fn millis(count: u64) -> Duration {
    Duration::from_millis(count)
}

/// Each node does one kind of disk work without a break, and probes the others.
struct World {
    rng: Rng,
    now: Instant,
    steps: u64,
    nodes: [Detector; 3],
    work: DiskWork,
    disk_times: [Duration; 3],
    began: [Option<Instant>; 3],
    timer_lateness: [Duration; 3],
    /// The percentage of probes that wait for a retransmission, and the usual round trip, for each pair.
    links: [[(u64, Duration); 3]; 3],
    /// For how long each node's links have moved no bulk data.
    idle: [Duration; 3],
    /// The nodes that run release 0.4.0, and have recently filled a slow uplink.
    old_and_loaded: &'static [usize],
    /// Each node is idle until then, and sends no probe.
    idle_until: [Instant; 3],
    /// When each ends, its nodes, and its wait for retransmissions, during which no bulk data moves either.
    probes: Vec<(Instant, usize, usize, Duration)>,
    /// The worst verdict of each node so far.
    worst: [Fitness; 3],
}

impl World {
    fn new(seed: u64, work: DiskWork) -> Self {
        Self {
            rng: Rng::new(seed),
            now: Instant(0),
            steps: 0,
            nodes: NODES.map(|_| Detector::new(Instant(0))),
            work,
            disk_times: [STEP; 3],
            began: [None; 3],
            timer_lateness: [Duration::ZERO; 3],
            links: Default::default(),
            idle: [Duration::MAX; 3],
            old_and_loaded: &[],
            idle_until: Default::default(),
            probes: Vec::new(),
            worst: Default::default(),
        }
    }

    fn warm(seed: u64, work: DiskWork) -> Self {
        let mut world = Self::new(seed, work);
        world.run(millis(2000));
        world
    }

    fn set_link(&mut self, (a, b): (usize, usize), percent: u64, round_trip: Duration) {
        (self.links[a][b], self.links[b][a]) = ((percent, round_trip), (percent, round_trip));
    }

    fn run(&mut self, span: Duration) -> [Fitness; 3] {
        let end = self.now + span;
        while self.now < end {
            (self.now, self.steps) = (self.now + STEP, self.steps + 1);
            for node in NODES {
                self.work(node);
                let steps = match self.nodes[node].suspects_loss(self.now) {
                    true => QUICK_STEPS,
                    false => TICK_STEPS,
                };
                if self.steps.is_multiple_of(steps) && self.now >= self.idle_until[node] {
                    self.tick(node);
                }
            }
            let now = self.now;
            let as_sent_by = |node, report| match self.old_and_loaded.contains(&node) {
                true => legacy_report(PeerReport {
                    response: Duration::ZERO,
                    delays_links: true,
                    ..report
                }),
                false => report,
            };
            for (_, from, to, lost) in self.probes.extract_if(.., |it| it.0 <= now) {
                let report = as_sent_by(from, self.nodes[from].report(now));
                let response = self.nodes[to].respond(now, NodeId(from as u64), report);
                let peer = (NodeId(to as u64), self.idle[from].max(lost));
                self.nodes[from].probe_ended(now, peer, Some(as_sent_by(to, response)));
            }
        }
        NODES.map(|node| self.nodes[node].condition().fitness)
    }

    fn work(&mut self, node: usize) {
        let (now, detector) = (self.now, &mut self.nodes[node]);
        detector.note_request(now);
        if self.began[node].is_some_and(|at| now.since(at) >= self.disk_times[node]) {
            detector.end(now, self.work);
            self.began[node] = None;
        }
        if self.began[node].is_none() {
            detector.begin(now, self.work);
            self.began[node] = Some(now);
        }
    }

    fn tick(&mut self, node: usize) {
        let (now, detector) = (self.now, &mut self.nodes[node]);
        detector.timer_fired(now, self.timer_lateness[node]);
        let others = [1, 2].map(|offset| (NodeId((node as u64 + offset) % 3), self.idle[node]));
        for peer in detector.begin_probes(now, &others, &[]) {
            let peer = usize::try_from(peer.0).unwrap();
            let (percent, mut delay) = self.links[node][peer];
            delay += self.timer_lateness[node] + self.timer_lateness[peer];
            let mut lost = Duration::ZERO;
            while self.rng.below(100) < percent {
                lost += millis(210);
            }
            self.probes.push((now + delay + lost, node, peer, lost));
        }
        self.worst[node] = self.worst[node].max(detector.judge(now, false).fitness);
    }

    fn resource(&self, node: usize) -> Resource {
        self.nodes[node].condition().resource
    }
}

use Fitness::{Healthy, Recovering, Slow, Stalled};

#[test]
fn every_kind_of_disk_work_can_stall_a_node() {
    use DiskWork::{Checkpoint, Log, Lookup, Payloads, Read};
    let small = [Log, Payloads(1 << 20), Read, Lookup].map(|it| (it, 1));
    for (work, seconds) in (small.into_iter()).chain([(Payloads(48 << 20), 2), (Checkpoint, 8)]) {
        let mut world = World::warm(0, work);
        world.disk_times[0] = Duration::MAX;
        let limit = Duration::from_secs(seconds);
        assert_eq!(world.run(limit - millis(100)), [Healthy; 3], "{work:?}");
        assert_eq!(world.run(millis(400)), [Stalled, Healthy, Healthy]);
        assert!(world.nodes[0].yields_to(world.now, NodeId(1)));
        world.disk_times[0] = STEP;
        assert_eq!(world.run(millis(300))[0], Recovering);
        assert_eq!(world.run(HOLD_DOWN_MIN), [Healthy; 3]);
    }
}

#[test]
fn two_late_timers_in_a_row_make_an_outlier() {
    for (lateness, fitness) in [([0, 400, 400], Slow), ([400, 0, 400], Healthy)] {
        let mut world = World::warm(0, DiskWork::Log);
        for lateness in lateness.map(millis) {
            world.nodes[0].timer_fired(world.now, lateness);
        }
        assert_eq!(world.nodes[0].judge(world.now, false).fitness, fitness);
    }
}

#[test]
fn a_peer_is_unresponsive_after_two_late_probes_or_a_very_late_one_unless_all_are() {
    for (late, round_trip) in [
        (&[1][..], 700),
        (&[1], 2000),
        (&[1, 2], 700),
        (&[1, 2], 2000),
    ] {
        let mut world = World::warm(0, DiskWork::Log);
        for peer in late {
            world.set_link((0, *peer), 0, millis(round_trip));
        }
        let first = (1..=150).find(|_| {
            world.run(STEP);
            world.nodes[0].unresponsive_peers(world.now) == [NodeId(1)]
        });
        assert_eq!(first.is_some(), late.len() == 1, "{late:?}, {round_trip}");
        assert!(first.is_none_or(|steps| STEP * steps >= millis(800)));
    }
}

#[test]
fn an_outlier_and_one_more_late_link_make_no_second_outlier() {
    let mut world = World::warm(0, DiskWork::Log);
    world.timer_lateness[1] = millis(400);
    assert_eq!(world.run(millis(3000)), [Healthy, Slow, Healthy]);
    // Node 0 fills its uplink, so only node 2 counts the waits between them.
    world.nodes[0].note_uplink(true);
    for _ in 0..4 {
        let wait = world.now - millis(900)..world.now;
        world.nodes[2].note_retransmission(world.now, NodeId(0), wait);
        world.run(millis(1000));
    }
    assert_eq!(world.worst, [Healthy, Slow, Healthy]);
}

#[test]
fn a_follower_finds_its_leader_unresponsive_among_any_number_of_peers() {
    let peers = Vec::from_iter((1..20).map(|it| (NodeId(it), Duration::MAX)));
    let (leader, mut now) = (NodeId(12), Instant(0));
    let mut follower = Detector::new(now);
    for (is_starved, expected) in [(false, &[][..]), (true, &[leader])] {
        for _ in 0..5 {
            now = now + millis(250);
            for peer in follower.begin_probes(now, &peers, &[leader]) {
                if !(is_starved && peer == leader) {
                    follower.probe_ended(now, (peer, Duration::MAX), Some(PeerReport::default()));
                }
            }
        }
        assert_eq!(follower.unresponsive_peers(now), expected);
    }
}

#[test]
fn an_outlier_probes_all_its_peers() {
    let peers = Vec::from_iter((10..20).map(|it| (NodeId(it), Duration::MAX)));
    let mut world = World::warm(0, DiskWork::Log);
    world.disk_times[0] = millis(300);
    assert_eq!(world.run(millis(3000)), [Slow, Healthy, Healthy]);
    let probed = [0, 1].map(|it| world.nodes[it].begin_probes(world.now, &peers, &[]).len());
    assert_eq!(probed, [10, 4]);
}

#[test]
fn disks_that_are_slow_everywhere_extend_the_deadlines_instead() {
    for sync in [200, 500, 2000, 5000].map(millis) {
        let mut world = World::warm(0, DiskWork::Log);
        world.disk_times = [sync, sync * 3 / 4, sync * 5 / 4];
        world.run(millis(60_000));
        assert_eq!(world.worst, [Healthy; 3], "a node yields to equal peers");
        assert!(world.nodes[0].allowance(world.now).commit() >= sync * 3);
        assert_eq!(
            world.nodes[0].are_syncs_overdue(world.now),
            sync >= STALLED_DISK
        );
    }
}

#[test]
fn a_slow_disk_is_an_outlier_but_one_hiccup_is_not() {
    let mut world = World::warm(0, DiskWork::Log);
    world.disk_times[1] = millis(600);
    world.run(millis(700));
    world.disk_times[1] = STEP;
    world.run(WINDOW);
    assert_eq!(world.worst, [Healthy; 3]);
    world.disk_times[1] = millis(200);
    assert_eq!(world.run(millis(1500)), [Healthy, Slow, Healthy]);
}

#[test]
fn a_stall_is_found_although_the_peers_have_had_stalls() {
    let mut world = World::warm(0, DiskWork::Log);
    for node in NODES {
        world.disk_times[node] = Duration::MAX;
        assert_eq!(world.run(COMMON_STALL + millis(500))[node], Stalled);
        world.disk_times[node] = STEP;
        world.run(millis(1000));
    }
}

#[test]
fn a_lossy_node_takes_the_blame_for_its_links() {
    for seed in polyfs_seeds::wanted(0..50) {
        let mut world = World::warm(seed, DiskWork::Log);
        for peer in [1, 2] {
            world.set_link((0, peer), 28, Duration::ZERO);
        }
        let verdicts = world.run(millis(8000));
        assert_eq!(verdicts[0], Slow, "seed {seed}");
        assert_eq!(world.resource(0), Resource::Network, "seed {seed}");
        world.run(millis(60_000));
        assert_eq!(world.worst, [Slow, Healthy, Healthy], "seed {seed}");
        let now = world.now;
        assert_eq!(world.nodes[0].bad_links(now), [], "no relay can help");
        assert_eq!(world.nodes[1].bad_links(now), [], "no relay can help");
        assert!(
            world.nodes[0].report(now).delays_links,
            "0.4.0 blames itself"
        );
        assert!(!world.nodes[1].report(now).delays_links);
    }
}

#[test]
fn the_verdict_on_a_lossy_node_follows_its_first_loss_within_a_second_and_a_half() {
    for seed in polyfs_seeds::wanted(0..200) {
        let mut world = World::warm(seed, DiskWork::Log);
        for peer in [1, 2] {
            world.set_link((0, peer), 28, Duration::ZERO);
        }
        while !world.nodes[0].suspects_loss(world.now) && world.worst[0] == Healthy {
            world.run(STEP);
        }
        assert_eq!(world.run(millis(1500))[0], Slow, "seed {seed}");
        assert!(!world.nodes[0].suspects_loss(world.now));
    }
}

#[test]
fn one_loss_makes_probes_quick_for_two_seconds_and_no_outlier() {
    let mut world = World::warm(0, DiskWork::Log);
    let wait = world.now - millis(210)..world.now;
    world.nodes[0].note_retransmission(world.now, NodeId(1), wait);
    assert!(world.nodes[0].suspects_loss(world.now));
    world.run(millis(2000));
    assert!(!world.nodes[0].suspects_loss(world.now));
    assert_eq!(world.worst, [Healthy; 3]);
}

#[test]
fn both_ends_of_one_lossy_link_look_for_a_relay_and_name_the_link_if_none_helps() {
    for seed in polyfs_seeds::wanted(0..20) {
        let mut world = World::warm(seed, DiskWork::Log);
        world.set_link((0, 1), 40, Duration::ZERO);
        world.run(WINDOW);
        assert_eq!(world.worst, [Healthy; 3], "seed {seed}");
        // A few seconds without a loss start the wait again.
        let is_named = (0..2).any(|_| world.run(WINDOW) == [Slow, Slow, Healthy]);
        assert!(is_named && world.worst[2] == Healthy, "seed {seed}");
        let named = [0, 1].map(|node| world.resource(node));
        assert_eq!(named, [1, 0].map(|it| Resource::Link(NodeId(it))));
        let bad = NODES.map(|node| world.nodes[node].bad_links(world.now));
        assert_eq!(bad, [&[NodeId(1)][..], &[NodeId(0)], &[]], "seed {seed}");
    }
}

#[test]
fn a_lossy_link_that_a_relay_replaces_makes_no_outlier() {
    for seed in polyfs_seeds::wanted(0..20) {
        let mut world = World::warm(seed, DiskWork::Log);
        world.set_link((0, 1), 40, Duration::ZERO);
        while (world.nodes.iter_mut()).all(|it| it.bad_links(world.now).is_empty()) {
            world.run(millis(250));
        }
        world.run(millis(1500));
        world.links = Default::default();
        world.run(WINDOW * 2);
        assert_eq!(world.worst, [Healthy; 3], "seed {seed}");
    }
}

#[test]
fn a_distant_node_is_healthy_and_a_new_distance_becomes_the_norm() {
    let set_distance = |world: &mut World| {
        for peer in [1, 2] {
            world.set_link((0, peer), 0, millis(300));
        }
    };
    let mut world = World::new(0, DiskWork::Log);
    set_distance(&mut world);
    world.run(millis(30_000));
    assert_eq!(world.worst, [Healthy; 3]);
    let mut world = World::warm(0, DiskWork::Log);
    set_distance(&mut world);
    assert_eq!(world.run(millis(5000)), [Slow, Healthy, Healthy]);
    assert_eq!(world.run(millis(660_000)), [Healthy; 3]);
}

#[test]
fn a_node_that_starts_while_all_links_are_slow_makes_no_outliers() {
    for before in [0, 5000] {
        let mut world = World::warm(0, DiskWork::Log);
        for link in [(0, 1), (0, 2), (1, 2)] {
            world.set_link(link, 0, millis(300));
        }
        world.run(millis(before));
        (world.nodes[2], world.began[2]) = (Detector::new(world.now), None);
        world.probes.retain(|(_, from, ..)| *from != 2);
        world.run(millis(30_000));
        assert_eq!(world.worst, [Healthy; 3], "after {before} ms");
    }
}

#[test]
fn a_node_that_notices_first_that_all_links_have_slowed_down_is_no_outlier() {
    let mut world = World::warm(0, DiskWork::Log);
    let peers_wake = world.now + millis(10_800);
    world.idle_until = [world.now, peers_wake, peers_wake];
    world.run(millis(10_000));
    for link in [(0, 1), (0, 2), (1, 2)] {
        world.set_link(link, 0, millis(300));
    }
    for _ in 0..40 {
        world.run(millis(250));
        for peer in [1, 2] {
            let wait = world.now - millis(250)..world.now;
            world.nodes[0].note_retransmission(world.now, NodeId(peer), wait);
        }
    }
    assert_eq!(world.worst, [Healthy; 3]);
}

#[test]
fn a_link_that_is_first_measured_while_all_are_slow_makes_no_outliers() {
    let mut world = World::new(0, DiskWork::Log);
    world.set_link((1, 2), 0, millis(300));
    world.run(millis(2000));
    for link in [(0, 1), (0, 2)] {
        world.set_link(link, 0, millis(300));
    }
    world.run(millis(30_000));
    assert_eq!(world.worst, [Healthy; 3]);
}

#[test]
fn a_starved_node_is_an_outlier_beside_a_sole_peer() {
    let mut world = World::new(0, DiskWork::Log);
    for link in [(0, 1), (0, 2)] {
        world.set_link(link, 0, millis(3_600_000));
    }
    world.run(millis(2000));
    world.timer_lateness[2] = millis(300);
    assert_eq!(world.run(millis(30_000))[1..], [Healthy, Slow]);
}

#[test]
fn bulk_data_excuses_a_queue_while_it_moves_but_no_loss() {
    for (idle, percent, queue, verdict) in [
        (millis(50), 0, 400, Healthy),
        (Duration::MAX, 0, 400, Slow),
        (millis(50), 40, 0, Slow),
    ] {
        let mut world = World::warm(0, DiskWork::Log);
        world.idle[0] = idle;
        for peer in [1, 2] {
            world.set_link((0, peer), percent, millis(queue));
        }
        world.run(millis(10_000));
        assert_eq!(world.worst, [verdict, Healthy, Healthy]);
    }
}

#[test]
fn a_slow_uplink_excuses_delays_only_while_it_is_full() {
    let (slow, fast) = (1_250_000, 125_000_000);
    for (rate, percent, verdict) in [(slow, 90, Healthy), (slow, 20, Slow), (fast, 90, Slow)] {
        let (mut world, mut uplink) = (World::new(0, DiskWork::Log), UplinkMeter::default());
        let mut send = |world: &mut World, percent: u64, span| {
            for _ in 0..span / 10 {
                world.run(STEP);
                for peer in [1, 2].map(|it| Some(NodeId(it))) {
                    uplink.acknowledged(world.now, peer, rate * percent / 20_000, percent == 100);
                }
                world.nodes[0].note_uplink(uplink.is_slow_and_full(world.now));
            }
        };
        send(&mut world, 100, 5000);
        for step in 0..40 {
            for peer in [1, 2] {
                world.set_link((0, peer), 0, millis(250 * (step % 2)));
            }
            send(&mut world, percent, 400);
        }
        assert_eq!(world.worst[0], verdict, "{percent}% of {rate} B/s in use");
    }
}

#[test]
fn the_queue_of_a_sole_peer_makes_no_bad_link() {
    let mut world = World::new(0, DiskWork::Log);
    for link in [(0, 1), (0, 2)] {
        world.set_link(link, 0, millis(3_600_000));
    }
    world.run(millis(2000));
    world.nodes[2].note_uplink(true);
    world.set_link((1, 2), 0, millis(300));
    world.run(millis(30_000));
    assert_eq!(world.worst, [Healthy; 3]);
}

#[test]
fn the_queues_of_peers_of_an_earlier_release_make_no_outlier() {
    let mut world = World::warm(0, DiskWork::Log);
    world.old_and_loaded = &[1, 2];
    for peer in [1, 2] {
        world.set_link((0, peer), 0, millis(300));
    }
    world.run(millis(3000));
    world.links = Default::default();
    world.run(millis(3000));
    assert_eq!(world.worst[0], Healthy);
    assert_eq!(world.nodes[0].bad_links(world.now), []);
}

#[test]
fn late_timers_make_no_outlier_among_equally_slow_disks() {
    let mut world = World::warm(0, DiskWork::Log);
    world.disk_times = [140, 120, 160].map(millis);
    world.run(millis(1000));
    world.timer_lateness[0] = SATURATED_DELAY;
    world.run(millis(30_000));
    assert_eq!(world.worst, [Healthy; 3]);
}

#[test]
fn a_disk_is_an_outlier_once_the_late_timers_of_all_nodes_do_not_explain_it() {
    let mut world = World::warm(0, DiskWork::Log);
    (world.timer_lateness, world.disk_times[0]) = ([millis(90); 3], millis(400));
    assert_eq!(world.run(millis(3000)), [Slow, Healthy, Healthy]);
    assert_eq!(world.resource(0), Resource::Disk);
}

/// The peers fill their uplinks, and the node itself is idle.
#[test]
fn the_queues_of_its_peers_make_no_outlier_and_hide_no_loss() {
    for (percent, queue, verdict) in [(0, 300, Healthy), (28, 80, Slow)] {
        let mut world = World::warm(0, DiskWork::Log);
        world.idle = [Duration::MAX, Duration::ZERO, Duration::ZERO];
        for (link, percent) in [((0, 1), percent), ((0, 2), percent), ((1, 2), 0)] {
            world.set_link(link, percent, millis(queue));
        }
        world.run(millis(10_000));
        world.links = Default::default();
        world.run(WINDOW);
        assert_eq!(world.worst, [verdict, Healthy, Healthy]);
    }
}

#[test]
fn a_starved_node_is_not_blamed_on_its_disk() {
    let mut world = World::warm(0, DiskWork::Log);
    (world.timer_lateness[0], world.disk_times[0]) = (millis(90), millis(100));
    assert_eq!(world.run(millis(3000)), [Slow, Healthy, Healthy]);
    assert_eq!(world.resource(0), Resource::Processor);
    assert!(world.nodes[0].responds_late());
    // Under equal quotas, only the leader has work for its disk.
    let mut world = World::warm(0, DiskWork::Log);
    (world.timer_lateness, world.disk_times[0]) = ([millis(90); 3], millis(100));
    world.run(millis(10_000));
    assert_eq!(world.worst, [Healthy; 3]);
}

#[test]
fn the_delays_of_a_nodes_links_count_together_but_one_hiccup_counts_once() {
    let delay_one_probe = |world: &mut World, delays: [u64; 2]| {
        for peer in [1, 2] {
            world.set_link((0, peer), 0, millis(delays[peer - 1]));
        }
        world.run(millis(250));
        world.links = Default::default();
        world.run(millis(1000))[0]
    };
    let mut world = World::warm(0, DiskWork::Log);
    assert_eq!(delay_one_probe(&mut world, [300, 900]), Healthy);
    assert_eq!(delay_one_probe(&mut world, [0, 300]), Healthy);
    assert_eq!(delay_one_probe(&mut world, [300, 0]), Slow);
}

#[test]
fn retransmissions_on_most_links_make_a_node_slow_unless_something_explains_them() {
    let verdict = |peers: &[u64], each_tick: fn(&mut World)| {
        let mut world = World::warm(0, DiskWork::Log);
        for _ in 0..8 {
            each_tick(&mut world);
            world.run(millis(250));
            for peer in peers {
                let wait = world.now - millis(200)..world.now;
                world.nodes[0].note_retransmission(world.now, NodeId(*peer), wait);
            }
        }
        world.worst[0]
    };
    assert_eq!(verdict(&[1, 2], |_| ()), Slow, "both links lose packets");
    assert_eq!(verdict(&[1], |_| ()), Healthy);
    let is_short_of_cpu = |world: &mut World| world.timer_lateness[0] = SATURATED_DELAY;
    assert_eq!(verdict(&[1, 2], is_short_of_cpu), Healthy);
    let all_are_throttled = |world: &mut World| {
        world.timer_lateness = [millis(90); 3];
    };
    assert_eq!(verdict(&[1, 2], all_are_throttled), Healthy);
    let fills_its_uplink = |world: &mut World| world.nodes[0].note_uplink(true);
    assert_eq!(verdict(&[1, 2], fills_its_uplink), Healthy);
    let peers_queue = |world: &mut World| {
        for (peer, link) in [(1, (0, 1)), (2, (0, 2)), (2, (1, 2))] {
            world.nodes[peer].note_uplink(true);
            world.set_link(link, 0, millis(200));
        }
    };
    assert_eq!(verdict(&[1, 2], peers_queue), Healthy, "its peers queue");
}

#[test]
fn a_starved_node_is_an_outlier_unless_all_are_starved() {
    let mut world = World::warm(0, DiskWork::Log);
    world.timer_lateness[2] = millis(300);
    assert_eq!(world.run(millis(3000)), [Healthy, Healthy, Slow]);
    assert_eq!(world.resource(2), Resource::Processor);
    assert!(world.nodes[0].allowance(world.now).request().is_zero());
    let mut world = World::warm(0, DiskWork::Log);
    world.timer_lateness = [millis(300); 3];
    // Until the first late responses arrive, each node compares itself with the earlier reports of its peers.
    world.run(millis(2000));
    world.worst = [Healthy; 3];
    assert_eq!(world.run(millis(30_000)), [Healthy; 3]);
    assert!(world.worst.iter().all(|it| *it < Slow));
    assert!(world.nodes[0].allowance(world.now).request() >= millis(1200));
}

#[test]
fn a_pause_of_the_process_is_not_blamed_on_the_disk() {
    let mut world = World::warm(0, DiskWork::Log);
    world.now = world.now + millis(35_000);
    assert!(!world.nodes[0].is_disk_overdue(world.now));
    world.run(WINDOW);
    assert_eq!(world.worst, [Healthy; 3]);
}

/// Reads are slow wherever the leader is, as on equal hard disks.
#[test]
fn a_delay_that_follows_the_leader_moves_it_ever_more_rarely() {
    let mut world = World::warm(0, DiskWork::Read);
    let (mut leader, mut moves) = (0, 0);
    for _ in 0..3600 {
        world.disk_times = NODES.map(|node| if node == leader { millis(200) } else { STEP });
        let verdicts = world.run(millis(1000));
        if verdicts[leader] >= Slow {
            leader = NODES.into_iter().min_by_key(|it| verdicts[*it]).unwrap();
            moves += 1;
        }
    }
    assert!(
        (2..=30).contains(&moves),
        "leaders flap: {moves} moves in an hour"
    );
}

#[test]
fn an_idle_node_probes_only_for_a_busy_peer() {
    let (mut idle, mut busy) = (Detector::new(Instant(0)), Detector::new(Instant(0)));
    let mut now = Instant(0);
    idle.respond(now, NodeId(1), busy.report(now));
    assert!(!idle.is_active(now));
    busy.note_request(now);
    assert!(!idle.respond(now, NodeId(1), busy.report(now)).is_busy);
    assert!(idle.is_active(now));
    while busy.is_active(now) {
        now = now + GAP_MAX;
        idle.judge(now, false);
    }
    assert!(!idle.is_active(now) && now.since(Instant(0)) <= BUSY_FOR);
}
