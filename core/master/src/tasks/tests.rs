//! Tests of the rules for claims, against the replicated state and the sessions' timers.

use alloc::string::{String, ToString as _};
use alloc::vec;

use polyfs_schema::limits::SESSION_TERM;
use polyfs_schema::task::{Service, Slot};
use polyfs_schema::time::Now;

use super::*;
use crate::entry::{Entry, Reply};
use crate::sessions::{Input, Output};
use crate::state::StateVersions;
use crate::state::tests::bootstrapped;

const A: MountId = MountId(1);
const B: MountId = MountId(2);
const SECOND: Duration = Duration::from_secs(1);

struct Master {
    state: StateVersions,
    sessions: Sessions,
    now: Now,
    /// The mounts that renew their sessions.
    present: Vec<MountId>,
}

impl Master {
    fn new() -> Self {
        let mut master = Self {
            state: StateVersions::new(bootstrapped()),
            sessions: Sessions::new(1, [], Now::default()),
            now: Now::default(),
            present: vec![A, B],
        };
        master.attend(A);
        master.attend(B);
        master
    }

    fn apply(&mut self, entry: Entry) -> Reply {
        let (reply, _) = self.state.apply(entry).unwrap();
        let state = self.state.latest();
        assert_eq!(
            MasterState::from_pieces(state.pieces()).as_ref(),
            Some(&*state)
        );
        reply
    }

    fn decide(&mut self, request: &TaskRequest) -> Decision {
        decide(
            &self.state.latest(),
            &mut self.sessions,
            self.now.mono,
            request,
        )
    }

    fn ask(&mut self, request: &TaskRequest) -> TaskReply {
        loop {
            match self.decide(request) {
                Decision::Respond(reply) => return reply,
                Decision::Propose(entry) => assert_eq!(self.apply(Entry::Task(entry)), Reply::Done),
            }
        }
    }

    /// Opens a session, and returns the mount's replaced containers.
    fn attend(&mut self, mount: MountId) -> Vec<String> {
        let entry = Entry::CreateSession {
            volume: "default".into(),
            read_only: false,
            nonce: self.state.latest().header.last_session.0,
        };
        let Reply::Session(session, _) = self.apply(entry) else {
            panic!("no session")
        };
        self.sessions
            .handle_input(self.now, Input::Created(session));
        let TaskReply::Replaced(all) = self.ask(&TaskRequest::Attend { mount, session }) else {
            panic!("not attended")
        };
        all
    }

    /// Lets a second pass. The regions forget a session a second after its end.
    fn tick(&mut self) {
        self.now.mono = self.now.mono + SECOND;
        let state = self.state.latest();
        for (&session, _) in state.sessions.iter().filter(|it| it.1.ended) {
            self.apply(Entry::ForgetSession { session });
        }
        let retained = state.sessions.keys().map(|id| (*id, 3600 * SECOND));
        self.sessions.limit_retention(&retained.collect());
        for mount in &self.present {
            let (session, token) = (state.tasks.mounts[mount].session, 0);
            self.sessions
                .handle_input(self.now, Input::Renew { session, token });
        }
        while let Some(output) = self.sessions.poll_output() {
            if let Output::ProposeEnd(session) = output {
                self.apply(Entry::EndSession { session });
                self.sessions.handle_input(self.now, Input::Ended(session));
            }
        }
    }

    /// The final response, and how long it took.
    fn claim(&mut self, mount: MountId, task: &Task) -> (TaskReply, Duration) {
        for waited in (0..80).map(Duration::from_secs) {
            let reply = self.ask(&claim(mount, task, waited));
            if !matches!(reply, TaskReply::Wait(_)) {
                return (reply, waited);
            }
            self.tick();
        }
        panic!("the claim waits for ever")
    }

    fn start(&mut self, mount: MountId, task: &Task) -> Duration {
        let (reply, waited) = self.claim(mount, task);
        assert_eq!(reply, TaskReply::Done);
        waited
    }

    fn report(&mut self, swarm: &str, id: &str, starts_first: bool) {
        let id = id.into();
        self.ask(&TaskRequest::Services(
            swarm.into(),
            vec![Service { id, starts_first }],
        ));
    }
}

fn claim(mount: MountId, task: &Task, waited: Duration) -> TaskRequest {
    let task = Box::new(task.clone());
    TaskRequest::Claim {
        mount,
        task,
        waited,
    }
}

/// Containers are created in the order of their numbers.
fn container(number: u64, image: &str) -> Task {
    Task {
        container: number.to_string(),
        image: image.into(),
        image_id: image.into(),
        created_ms: number,
        ..Task::default()
    }
}

fn task(number: u64, service_id: &str, index: &str) -> Task {
    let slot = Slot {
        service: "web".into(),
        service_id: service_id.into(),
        index: index.into(),
    };
    Task {
        slot: Some(slot),
        ..container(number, "app")
    }
}

fn postgres(task: Task, data_dir: &str) -> Task {
    Task {
        data_dir: Some(data_dir.into()),
        is_postgres: true,
        ..task
    }
}

#[test]
fn a_successor_starts_once_no_region_accepts_the_absent_mount() {
    for (starts_first, service_id) in [(false, "s"), (true, "s"), (false, "redeployed")] {
        let mut master = Master::new();
        master.report("swarm", service_id, starts_first);
        for old in [task(1, "s", "1"), task(2, "s", "2"), container(3, "app")] {
            assert_eq!(master.start(A, &old), Duration::ZERO);
        }
        let session = master.state.latest().tasks.mounts[&A].session;
        master.present = vec![B];
        assert!(master.start(B, &task(4, service_id, "1")) < SESSION_TERM + 4 * SECOND);
        assert!(!master.state.latest().sessions.contains_key(&session));

        master.ask(&TaskRequest::Release(B, "4".into()));
        master.ask(&TaskRequest::Record(A, Box::new(task(1, "s", "1"))));
        for _ in 0..2 {
            assert_eq!(master.attend(A), ["1"], "the fence outlasts the successor");
        }
        assert_eq!(master.claim(A, &task(1, "s", "1")).0, TaskReply::Outdated);
        master.ask(&TaskRequest::Release(A, "1".into()));
        assert!(master.attend(A).is_empty());
    }
}

#[test]
fn a_present_predecessor_has_time_to_stop_and_is_then_fenced() {
    for mount in [A, B] {
        let mut master = Master::new();
        master.start(A, &task(1, "s", "1"));
        let second = claim(mount, &task(2, "s", "1"), STOP_TIME - SECOND);
        master.tick();
        assert!(matches!(master.ask(&second), TaskReply::Wait(Some(_))));
        master.ask(&TaskRequest::Release(A, "1".into()));
        assert_eq!(master.ask(&second), TaskReply::Done);

        assert!(master.start(B, &task(3, "s", "1")) >= STOP_TIME + SESSION_TERM);
        assert_eq!(master.attend(mount), ["2"]);
    }
}

#[test]
fn a_task_that_starts_late_does_not_fence_its_successor() {
    let mut master = Master::new();
    master.start(B, &task(2, "s", "1"));
    assert_eq!(master.claim(A, &task(1, "s", "1")).0, TaskReply::Outdated);
    assert!(master.attend(B).is_empty());
}

#[test]
fn updates_that_start_first_and_services_of_other_swarms_share() {
    for (service_id, starts_first) in [("s", true), ("other", false)] {
        let mut master = Master::new();
        master.report("one", "s", starts_first);
        master.report("two", "other", false);
        master.start(A, &task(1, "s", "1"));
        assert!(master.start(B, &task(2, service_id, "1")) <= SECOND);
        assert!(master.attend(A).is_empty());
    }
}

#[test]
fn a_running_postgres_refuses_only_its_service_its_image_and_other_servers() {
    let holder = postgres(task(1, "s", "1"), "pg");
    for (second, is_refused) in [
        (postgres(task(2, "s", "1"), "pg"), true),
        (postgres(task(2, "s", "2"), "pg"), true),
        (container(2, "app"), true),
        (postgres(container(2, "newer"), "pg"), true),
        (postgres(container(2, "app"), "other"), false),
        (container(2, "backup"), false),
    ] {
        let mut master = Master::new();
        master.report("swarm", "s", true);
        master.start(A, &holder);
        let (reply, waited) = master.claim(B, &second);
        let refusal = TaskReply::HeldByPostgres(Box::new(holder.clone()));
        assert_eq!(reply, if is_refused { refusal } else { TaskReply::Done });
        assert!(waited <= SECOND);
    }
}

#[test]
fn only_a_server_replaces_an_absent_postgres_and_a_client_never_blocks_one() {
    let mut master = Master::new();
    master.start(A, &postgres(container(1, "postgres"), "pg"));
    master.present = vec![B];
    let client = Task {
        is_postgres: false,
        ..postgres(container(2, "postgres"), "pg")
    };
    master.start(B, &client);
    assert!(
        master
            .state
            .latest()
            .tasks
            .claim(A, "1")
            .unwrap()
            .replaced_in
            .is_none()
    );
    master.start(B, &postgres(container(3, "postgres"), "pg"));
    assert_eq!(master.attend(A), ["1"]);
}

#[test]
fn of_two_concurrent_claims_one_is_decided_again() {
    let mut master = Master::new();
    let claims = [(A, 1), (B, 2)].map(|(mount, number)| {
        master.decide(&claim(
            mount,
            &postgres(container(number, "pg"), ""),
            SECOND,
        ))
    });
    let replies = claims.map(|decision| match decision {
        Decision::Propose(entry) => master.apply(Entry::Task(entry)),
        Decision::Respond(reply) => panic!("{reply:?}"),
    });
    assert_eq!(replies, [Reply::Done, Reply::InUse]);
}

#[test]
fn the_table_is_bounded() {
    let mut master = Master::new();
    let long = container(1, &"x".repeat(513));
    assert_eq!(master.claim(A, &long).0, TaskReply::TooLarge);
    for number in 10..300 {
        let mount = MountId(number);
        master.attend(mount);
        master.start(mount, &container(number, "app"));
        let session = master.state.latest().tasks.mounts[&mount].session;
        master.apply(Entry::EndSession { session });
        master.apply(Entry::ForgetSession { session });
    }
    master.attend(A);
    let mounts = &master.state.latest().tasks.mounts;
    assert_eq!(mounts.len(), 2 + 256);
    assert!(mounts.contains_key(&MountId(299)) && !mounts.contains_key(&MountId(10)));
}

#[test]
fn the_running_tasks_are_unknown_while_a_mount_without_claims_can_write() {
    let mut master = Master::new();
    let (running, list) = (container(1, "redis"), TaskRequest::List("default".into()));
    master.start(A, &running);
    let listed = TaskReply::Tasks(vec![running]);
    for (nonce, read_only, expected) in [(100, true, &listed), (101, false, &TaskReply::Unlisted)] {
        let entry = Entry::CreateSession {
            volume: "default".into(),
            read_only,
            nonce,
        };
        let Reply::Session(session, _) = master.apply(entry) else {
            panic!("no session")
        };
        let created = Input::Created(session);
        master.sessions.handle_input(master.now, created);
        assert_eq!(master.ask(&list), *expected);
    }
    (0..=SESSION_TERM.as_secs()).for_each(|_| master.tick());
    assert_eq!(master.ask(&list), listed);
}
