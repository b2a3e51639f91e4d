//! Tests of raising the level in a cluster of three nodes.

use alloc::format;
use std::string::{String, ToString};
use std::vec::Vec;

use polyfs_schema::ids::{BootNumber, ClusterId, SessionId, StoreId};
use polyfs_schema::level::Level;
use polyfs_schema::place::Ino;
use polyfs_schema::time::Now;

use super::super::mounts::RECONNECT_GRACE;
use super::super::{ALIVE_WITHIN, Input, MountInfo, NodeReport, PASS_INTERVAL};
use super::*;
use crate::entry::Reply;
use crate::state::{BootstrapNode, Piece};

const OLD: Level = Level::BASE;
const NEW: Level = Levels::BUILD.newest;

struct Mixed {
    state: MasterState,
    controller: Controller,
    now: Now,
}

impl Mixed {
    /// The state of a release without feature levels, after its migration.
    fn new() -> Self {
        let first_node = BootstrapNode {
            store: StoreId(1),
            boot: BootNumber(1),
            process: 0,
            address: "1".into(),
            zone: String::new(),
            capacity: 1,
        };
        let state = MasterState::found(ClusterId(1), first_node, Ino(1));
        let pieces = state.pieces();
        let pieces = pieces.filter(|piece| !matches!(piece, Piece::Level(_)));
        let mut mixed = Self {
            state: MasterState::from_pieces(pieces).expect("the header is there"),
            controller: Controller::new(Now::default()),
            now: Now::default(),
        };
        let migration = crate::legacy::migration(&mixed.state);
        mixed
            .state
            .apply(migration.expect("it is at the first level"));
        assert_eq!(mixed.state.level, OLD);
        mixed.start(2, 1);
        mixed.start(3, 1);
        mixed
    }

    fn start(&mut self, node: u64, boot: u64) {
        let joined = self.state.apply(Entry::Join {
            store: StoreId(node.into()),
            boot: BootNumber(boot),
            process: 0,
            address: node.to_string(),
            zone: String::new(),
            capacity: 1,
        });
        assert_eq!(joined, Reply::Joined(NodeId(node)));
    }

    fn report(&mut self, node: u64, boot: u64, newest: Level) {
        let (node, replicas) = (NodeId(node), Vec::new());
        let vitals = Vitals {
            boot: BootNumber(boot),
            levels: Levels::BUILD.up_to(newest),
            ..Vitals::default()
        };
        let report = NodeReport { node, replicas };
        for input in [Input::Vitals(node, vitals), Input::Report(report)] {
            self.controller.handle_input(self.now, &self.state, input);
        }
    }

    /// The raise that the next pass proposes.
    fn run_pass(&mut self) -> Option<Entry> {
        self.now.mono = self.now.mono + PASS_INTERVAL;
        let controller = &mut self.controller;
        controller.handle_input(self.now, &self.state, Input::Tick);
        core::iter::from_fn(|| controller.poll_output()).find_map(|output| match output {
            Output::Propose(entry @ Entry::Raise { .. }) => Some(entry),
            Output::Propose(_) | Output::Direct(..) => None,
        })
    }

    fn held_back_by(&self) -> Vec<u64> {
        let status = self.controller.level_status(self.now.mono, &self.state);
        status.held_back_by.iter().map(|node| node.0).collect()
    }

    fn raise_with_new_nodes(&mut self) -> Entry {
        self.with_new_nodes().expect("all nodes support it")
    }

    fn with_new_nodes(&mut self) -> Option<Entry> {
        (1..=3).for_each(|node| self.report(node, 1, NEW));
        self.run_pass()
    }

    fn open_session(&mut self) -> SessionId {
        self.state.apply(Entry::CreateSession {
            volume: "default".into(),
            read_only: false,
            nonce: self.state.header.last_session.0,
        });
        self.state.header.last_session
    }

    fn renew(&mut self, session: SessionId, newest: Level) {
        let address = format!("host-{newest}");
        let input = Input::Mount(session, MountInfo { newest, address });
        self.controller.handle_input(self.now, &self.state, input);
    }
}

#[test]
fn the_level_is_raised_only_when_all_nodes_support_it() {
    let mut mixed = Mixed::new();
    mixed.report(1, 1, NEW);
    mixed.report(2, 1, OLD);
    assert_eq!(
        (mixed.run_pass(), mixed.held_back_by()),
        (None, [2, 3].into())
    );
    mixed.report(3, 1, NEW);
    assert_eq!(mixed.run_pass(), None, "an old node holds it back");
    assert_eq!(mixed.held_back_by(), [2]);

    mixed.now.mono = mixed.now.mono + ALIVE_WITHIN;
    mixed.report(1, 1, NEW);
    mixed.report(2, 1, NEW);
    assert_eq!(mixed.run_pass(), None, "an unreachable node holds it back");
    assert_eq!(mixed.held_back_by(), [3]);

    let raise = mixed.raise_with_new_nodes();
    let twice = [raise.clone(), raise].into();
    assert_eq!(mixed.state.apply_all(mixed.now.wall, twice), Reply::Done);
    assert_eq!((mixed.state.level, mixed.state.events.len()), (NEW, 1));
    assert_eq!((mixed.run_pass(), mixed.held_back_by()), (None, Vec::new()));
    let stored = MasterState::from_pieces(mixed.state.pieces());
    assert_eq!(stored, Some(mixed.state));
}

#[test]
fn a_restart_between_report_and_commit_invalidates_the_raise() {
    for (node, boot) in [(3, 2), (4, 1)] {
        let mut mixed = Mixed::new();
        let raise = mixed.raise_with_new_nodes();
        mixed.start(node, boot);
        mixed.state.apply(raise);
        assert_eq!(mixed.state.level, OLD, "the restarted node may be old");
        assert_eq!(
            (mixed.run_pass(), mixed.held_back_by()),
            (None, [node].into())
        );
        mixed.report(node, boot, NEW);
        let raise = mixed.run_pass().expect("all nodes support it");
        mixed.state.apply(raise);
        assert_eq!(mixed.state.level, NEW);
    }
}

#[test]
fn a_dead_node_holds_the_level_back_until_it_is_removed() {
    let (mut mixed, node) = (Mixed::new(), NodeId(3));
    mixed.state.apply(Entry::SetDead { node, dead: true });
    mixed.report(1, 1, NEW);
    mixed.report(2, 1, NEW);
    assert_eq!(mixed.run_pass(), None);
    mixed.state.apply(Entry::Remove { node });
    assert!(mixed.run_pass().is_some());
}

#[test]
fn the_level_is_never_lowered() {
    let mut mixed = Mixed::new();
    let raise = mixed.raise_with_new_nodes();
    mixed.state.apply(raise);
    (1..=3).for_each(|node| mixed.report(node, 1, OLD));
    assert_eq!(mixed.run_pass(), None);
    let known_by = (1..=3).map(|node| (NodeId(node), BootNumber(1))).collect();
    mixed.state.apply(Entry::Raise { to: OLD, known_by });
    assert_eq!(mixed.state.level, NEW);
}

#[test]
fn an_old_mount_limits_the_level_and_is_named_until_it_unmounts() {
    let mut mixed = Mixed::new();
    let (session, new) = (mixed.open_session(), mixed.open_session());
    mixed.renew(session, OLD);
    mixed.renew(new, NEW);
    assert_eq!(mixed.with_new_nodes(), None);
    let level = mixed.controller.level_status(mixed.now.mono, &mixed.state);
    let text = mixed.controller.old_mounts(&mixed.state, &level);
    let text = text.expect("the status names the mount");
    assert!(
        text.released_text()
            .ends_with(&format!(": session {session} from host-10")),
        "{text}"
    );
    mixed.state.apply(Entry::EndSession { session });
    let unmounted = Input::Unmounted(session);
    mixed
        .controller
        .handle_input(mixed.now, &mixed.state, unmounted);
    assert!(mixed.with_new_nodes().is_some());
}

#[test]
fn a_new_master_waits_for_every_live_session() {
    let mut mixed = Mixed::new();
    let session = mixed.open_session();
    mixed.renew(session, NEW);
    mixed.controller = Controller::new(mixed.now);
    assert_eq!(mixed.with_new_nodes(), None, "the mount may be old");
    mixed.renew(session, NEW);
    assert!(mixed.with_new_nodes().is_some());
}

#[test]
fn an_old_mount_whose_session_expired_gets_time_to_reconnect() {
    let mut mixed = Mixed::new();
    let session = mixed.open_session();
    mixed.renew(session, OLD);
    mixed.state.apply(Entry::EndSession { session });
    mixed.state.apply(Entry::ForgetSession { session });
    assert_eq!(mixed.with_new_nodes(), None);
    mixed.now.mono = mixed.now.mono + RECONNECT_GRACE;
    assert!(mixed.with_new_nodes().is_some());
}

#[test]
fn a_session_opened_after_the_decision_fails_the_second_check() {
    let mut mixed = Mixed::new();
    mixed.raise_with_new_nodes();
    assert!(mixed.controller.mounts_support(&mixed.state, NEW));
    mixed.open_session();
    assert!(!mixed.controller.mounts_support(&mixed.state, NEW));
}
