//! Runs a route against a model of the network, in steps of 10 ms.

use alloc::collections::BTreeSet;

use super::*;
use crate::rng::Rng;

const RELAY: NodeId = NodeId(3);
const STEP: Duration = Duration::from_millis(10);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Link {
    Works,
    Rejects,
    Drops,
    DropsLargePackets,
    /// Every so many echoes wait for a retransmission.
    DelaysEchoes(usize),
}

struct Model {
    route: Route,
    now: Instant,
    paths: Paths,
    link: Link,
    is_peer_up: bool,
    is_relay_up: bool,
    /// How callers ask for the peer while it is disconnected.
    demand: Option<Input>,
    pending: Vec<(Instant, Action)>,
    log: Vec<Action>,
}

impl Model {
    fn new(link: Link) -> Self {
        Self {
            route: Route::new(true),
            now: Instant(1),
            paths: Paths::default(),
            link,
            is_peer_up: true,
            is_relay_up: true,
            demand: Some(Input::Wanted),
            pending: Vec::new(),
            log: Vec::new(),
        }
    }

    fn feed(&mut self, input: Input) {
        self.paths.is_stalled =
            self.paths.has_direct && self.paths.relay.is_none() && self.link != Link::Works;
        self.paths.is_losing_packets &= self.paths.relay.is_none();
        for action in self.route.handle_input(self.now, self.paths, input) {
            let millis = match (action, self.link) {
                (Action::Dial, Link::Drops) => 2_000,
                (Action::Probe, Link::Drops | Link::DropsLargePackets) => 1_000,
                (Action::Probe, Link::DelaysEchoes(every))
                    if self.count(|it| *it == Action::Probe) % every == 1 % every =>
                {
                    210
                }
                _ => 0,
            };
            let is_repeated = self.pending.iter().any(|it| it.1 == action);
            assert!(!is_repeated || action == Action::CloseRelayed, "{action:?}");
            self.pending
                .push((self.now + Duration::from_millis(millis), action));
            self.log.push(action);
        }
    }

    fn complete(&mut self, action: Action) -> Input {
        let has_offer = self.is_peer_up && self.is_relay_up;
        match action {
            Action::Dial
                if !self.is_peer_up || matches!(self.link, Link::Rejects | Link::Drops) =>
            {
                return Input::DialFailed { is_denied: false };
            }
            Action::Dial => {
                self.paths.has_direct = true;
                return Input::Dialled;
            }
            Action::Search { .. } => {
                if self.is_relay_up && !self.is_peer_up {
                    self.feed(Input::UnreachableFrom(RELAY));
                }
                return Input::Searched { has_offer };
            }
            Action::TakeOffer => {
                if has_offer {
                    (self.paths.relay, self.paths.has_direct) = (Some(RELAY), false);
                }
                return Input::OfferTaken;
            }
            Action::Probe => {
                let has_passed = matches!(self.link, Link::Works | Link::DelaysEchoes(_));
                return Input::Probed { has_passed };
            }
            Action::CloseDirect => self.paths.has_direct = false,
            Action::CloseRelayed => self.paths.relay = None,
            Action::DropOffer => {}
        }
        Input::Changed
    }

    fn run(&mut self, millis: u64) {
        for _ in 0..millis / 10 {
            self.now = self.now + STEP;
            let before = self.paths;
            self.paths.has_direct &= self.is_peer_up && self.link != Link::Rejects;
            self.paths.relay = before.relay.filter(|_| self.is_peer_up && self.is_relay_up);
            let stalls = before.has_direct && before.relay.is_none() && self.link != Link::Works;
            let is_due = self.route.poll_timeout().is_some_and(|at| at <= self.now);
            if self.paths != before || stalls || before.is_stalled || is_due {
                self.feed(Input::Changed);
            }
            if let Some(demand) = self.demand.filter(|_| !self.paths.is_connected()) {
                self.feed(demand);
            }
            while let Some(index) = self.pending.iter().position(|it| it.0 <= self.now) {
                let action = self.pending.remove(index).1;
                let input = self.complete(action);
                self.feed(input);
            }
        }
    }

    fn count(&self, is_counted: impl Fn(&Action) -> bool) -> usize {
        self.log.iter().filter(|it| is_counted(it)).count()
    }

    fn searches(&self) -> usize {
        self.count(|it| matches!(it, Action::Search { .. }))
    }
}

#[test]
fn a_healthy_route_dials_once_and_has_no_timer() {
    let mut model = Model::new(Link::Works);
    model.run(60_000);
    assert_eq!(model.log, [Action::Dial]);
    assert_eq!(model.route.poll_timeout(), None);
}

#[test]
fn a_broken_link_is_relayed_until_it_has_been_stable() {
    for link in [Link::Rejects, Link::Drops, Link::DropsLargePackets] {
        let mut model = Model::new(link);
        model.run(400);
        assert_eq!(model.paths.relay, Some(RELAY), "{link:?}");
        model.run(120_000);
        assert_eq!(model.count(|it| *it == Action::TakeOffer), 1, "{link:?}");
        model.link = Link::Works;
        model.run(2_900);
        assert_eq!(model.paths.relay, Some(RELAY), "{link:?}");
        model.run(11_000);
        assert_eq!((model.paths.relay, model.paths.has_direct), (None, true));
    }
}

#[test]
fn a_lossy_link_stays_relayed_but_a_distant_one_does_not() {
    for (every, relay) in [(4, Some(RELAY)), (15, Some(RELAY)), (1, None)] {
        let mut model = Model::new(Link::Drops);
        model.run(400);
        model.link = Link::DelaysEchoes(every);
        for _ in 0..1_200 {
            model.run(100);
            if model.paths.relay.is_none() {
                break;
            }
        }
        assert_eq!(model.paths.relay, relay, "one echo in {every} is late");
        model.link = Link::Works;
        model.run(25_000);
        assert_eq!(model.paths.relay, None);
    }
}

#[test]
fn a_pair_returns_although_a_queue_makes_its_echoes_uneven() {
    let mut model = Model::new(Link::Drops);
    model.run(400);
    assert_eq!(model.paths.relay, Some(RELAY));
    model.link = Link::DelaysEchoes(4);
    model.paths.latency = Duration::from_millis(150);
    for _ in 0..100 {
        model.run(100);
        if model.paths.relay.is_none() {
            return;
        }
    }
    panic!("it stays relayed");
}

#[test]
fn a_node_leaves_a_link_that_its_detector_finds_late() {
    let mut model = Model::new(Link::Works);
    model.run(100);
    assert!(!model.route.doubts_direct(model.now));
    model.feed(Input::Late);
    assert!(model.route.doubts_direct(model.now));
    model.run(5_000);
    assert_eq!(model.paths.relay, Some(RELAY));
    assert!(model.route.doubts_direct(model.now));
    model.run(10_000);
    assert_eq!(model.paths.relay, None);
    assert!(!model.route.doubts_direct(model.now));
}

#[test]
fn a_relay_that_stays_late_is_replaced_but_not_by_a_lossy_direct_path() {
    let mut model = Model::new(Link::Drops);
    model.run(400);
    model.link = Link::DelaysEchoes(2);
    let searches = |model: &Model| model.count(|it| matches!(it, Action::Search { .. }));
    let before = searches(&model);
    for second in 1..=20 {
        model.feed(Input::Late);
        let is_tried = second > RELAY_TRIAL.as_secs();
        assert_eq!(model.route.late_relay(), is_tried.then_some(RELAY));
        assert_eq!(searches(&model) > before, is_tried, "at {second} s");
        model.run(1_000);
        assert_eq!(model.paths.relay, Some(RELAY));
    }
}

#[test]
fn a_mount_leaves_a_lossy_link_but_a_node_waits_for_its_detector() {
    for (is_node, relay) in [(false, Some(RELAY)), (true, None)] {
        let mut model = Model::new(Link::Works);
        model.route = Route::new(is_node);
        model.run(100);
        model.paths.is_losing_packets = true;
        model.feed(Input::Changed);
        model.paths.is_losing_packets = false;
        model.run(400);
        assert_eq!(model.paths.relay, relay, "is a node: {is_node}");
    }
}

#[test]
fn an_offer_is_dropped_if_the_direct_path_recovers() {
    let mut model = Model::new(Link::Works);
    model.run(1_000);
    model.link = Link::Drops;
    model.run(50);
    model.link = Link::Works;
    model.run(1_000);
    let search = Action::Search { round: 0 };
    assert_eq!(model.log, [Action::Dial, search, Action::DropOffer]);
}

#[test]
fn a_flapping_link_is_soon_left_alone() {
    let mut model = Model::new(Link::Works);
    for _ in 0..40 {
        model.link = Link::Drops;
        model.run(2_000);
        model.link = Link::Works;
        model.run(13_000);
    }
    let switches = model.count(|it| *it == Action::TakeOffer);
    assert!((2..=4).contains(&switches), "{switches}");
}

#[test]
fn a_killed_peer_seems_exited_at_once_on_either_path() {
    for link in [Link::Works, Link::Rejects, Link::Drops] {
        let mut model = Model::new(link);
        model.run(5_000);
        model.is_peer_up = false;
        model.run(10);
        assert!(model.route.seems_exited(), "{link:?}");
    }
}

#[test]
fn the_death_of_a_relay_is_not_the_peers() {
    let mut model = Model::new(Link::Rejects);
    model.run(5_000);
    model.is_relay_up = false;
    for _ in 0..500 {
        model.run(10);
        model.feed(Input::UnreachableFrom(NodeId(4)));
        assert!(!model.route.seems_exited());
    }
}

#[test]
fn a_dead_peer_is_sought_rarely_and_only_for_own_callers() {
    for (demand, searches) in [
        (Some(Input::Wanted), 150..160),
        (Some(Input::WantedDirect), 0..1),
        (None, 0..1),
    ] {
        let mut model = Model::new(Link::Works);
        model.run(2_000);
        (model.is_peer_up, model.demand) = (false, demand);
        model.run(600_000);
        assert!(searches.contains(&model.searches()), "{demand:?}");
        assert!(!model.route.is_connecting());
    }
}

#[test]
fn a_node_restores_a_lost_connection_for_an_hour() {
    for (seconds, is_restored) in [(100, true), (4_000, false)] {
        let mut model = Model::new(Link::Works);
        model.run(2_000);
        (model.is_peer_up, model.demand) = (false, None);
        model.run(seconds * 1_000);
        model.is_peer_up = true;
        model.run(60_000);
        assert_eq!(model.paths.has_direct, is_restored);
    }
}

#[test]
fn rejected_credentials_start_no_search() {
    let (mut route, now, paths) = (Route::new(false), Instant(1), Paths::default());
    let denied = Input::DialFailed { is_denied: true };
    let actions = [Input::Wanted, denied].map(|it| route.handle_input(now, paths, it));
    assert_eq!(actions.concat(), [Action::Dial]);
}

#[test]
fn after_any_faults_a_reachable_peer_is_reached() {
    let links = [
        Link::Works,
        Link::Rejects,
        Link::Drops,
        Link::DropsLargePackets,
    ];
    for seed in polyfs_seeds::sample(0..2_000, 100) {
        let (mut rng, mut model) = (Rng::new(seed), Model::new(Link::Works));
        for _ in 0..30 {
            model.link = links[usize::try_from(rng.below(4)).unwrap()];
            (model.is_peer_up, model.is_relay_up) = (!rng.one_in(5), !rng.one_in(4));
            let longest = if rng.one_in(2) { 300 } else { 8_000 };
            model.run(rng.below(longest));
        }
        (model.is_peer_up, model.is_relay_up) = (true, true);
        model.run(6_000);
        assert!(model.paths.works(), "seed {seed}");
        model.link = Link::Works;
        model.run(75_000);
        assert_eq!(model.paths.relay, None, "seed {seed}");
        assert_eq!(model.route.poll_timeout(), None, "seed {seed}");
    }
}

#[test]
fn one_search_asks_all_nodes_of_a_small_cluster() {
    let nodes = Vec::from_iter((1..=6).map(NodeId));
    for connected in 3..=6 {
        let (connected, others) = nodes.split_at(connected);
        let mut chosen = choose_relays(0, 77, None, connected, others);
        chosen.sort_unstable();
        assert_eq!(chosen, nodes);
    }
}

#[test]
fn searches_are_small_and_cover_all_candidates() {
    let nodes = Vec::from_iter((1..=300).map(NodeId));
    for connected in [0, 2, 7, 8, 300] {
        let (connected, others) = nodes.split_at(connected);
        let mut asked = BTreeSet::new();
        for round in 0..100 {
            let chosen = choose_relays(round, 77, Some(NodeId(2)), connected, others);
            assert!(chosen.len() <= 7 && chosen[0] == NodeId(2));
            assert!(!chosen[1..].contains(&NodeId(2)));
            asked.extend(chosen);
        }
        assert_eq!(asked.len(), if connected.len() == 8 { 8 } else { 300 });
    }
}
