//! The reports of mounts in the model cluster: whom the master blames, and what a token can achieve.

use polyfs_schema::mount_health::{Culprit, HealthReport, REPORT_LIFE, TROUBLES_MAX, Trouble};
use polyfs_schema::pool::Replicas;
use polyfs_schema::security::{NewToken, PublicKey, TokenEntry};
use polyfs_schema::time::Timestamp;

use super::super::health::Verdict::{self, Degraded, Unavailable};
use super::super::*;
use super::stable;
use super::world::World;
use crate::mount_reports::{MOUNTS_PER_VOLUME_MAX, MountReports};
use crate::sessions::{self, Sessions};

const REGION: GroupId = GroupId(3);
const TOKEN: PublicKey = PublicKey([1; 32]);

struct Fixture {
    world: World,
    reports: MountReports,
}

impl Fixture {
    /// The volume `default` has two mounts, and a read-only token.
    fn new() -> Self {
        let mut world = stable(1, 3);
        world.elastic.is_steady = true;
        for nonce in 0..2 {
            world.state.apply(Entry::CreateSession {
                volume: "default".into(),
                read_only: false,
                nonce,
            });
        }
        let token = NewToken {
            key: TOKEN,
            issuer: PublicKey([0; 32]),
            volume: "default".into(),
            read_only: true,
        };
        let at = Timestamp::default();
        world
            .state
            .apply(Entry::Token(TokenEntry::Create { token, at }));
        let reports = MountReports::default();
        Self { world, reports }
    }

    fn leader(&mut self) -> NodeId {
        self.world.health();
        let leader = self.world.controller.leader(self.world.now().mono, REGION);
        leader.expect("the cluster is stable").0
    }

    fn send(&mut self, token: Option<PublicKey>, report: HealthReport) -> bool {
        let (now, state) = (self.world.now().mono, &self.world.state);
        self.reports.record(now, state, token, report).is_some()
    }

    fn judged_after(&mut self, delay: Duration) -> Vec<(Culprit, Verdict)> {
        self.world.health();
        let (world, now) = (&self.world, self.world.now().mono + delay);
        let problems = world
            .controller
            .mount_problems(now, &world.state, &self.reports);
        problems.iter().map(|it| (it.culprit, it.verdict)).collect()
    }

    fn judged(&mut self) -> Vec<(Culprit, Verdict)> {
        self.judged_after(Duration::ZERO)
    }
}

/// A read has waited for 9 s.
fn report(id: u64, edit: impl FnOnce(&mut Trouble)) -> HealthReport {
    let (mut report, mut trouble) = (HealthReport::default(), Trouble::new(REGION, true));
    (trouble.waited, trouble.stuck) = (Duration::from_secs(9), 1);
    edit(&mut trouble);
    (report.id, report.mount.volume) = (id, "default".into());
    report.troubles.push(trouble);
    report
}

#[test]
fn stuck_reads_are_an_outage_until_their_report_is_replaced_or_expires() {
    let mut it = Fixture::new();
    let leader = it.leader();
    it.send(None, report(1, |it| it.is_read = false));
    it.send(None, report(2, |_| {}));
    let node = Culprit::Node(leader);
    assert_eq!(it.judged(), [(node, Unavailable), (node, Degraded)]);
    assert_eq!(it.judged_after(REPORT_LIFE), []);

    let (now, world) = (it.world.now().mono, &it.world);
    let mut status = world
        .controller
        .typed_status(leader, &world.state, true, now);
    (world.controller).add_mount_problems(now, &world.state, &it.reports, &mut status);
    let codes = Vec::from_iter(status.reasons.iter().map(HealthReason::code));
    assert_eq!(codes, ["reads_failing", "calls_wait_for_node"]);
    assert_eq!(status.status.regions.unavailable, 1);

    let mut clear = report(2, |_| {});
    (clear.sequence, clear.troubles) = (1, Vec::new());
    it.send(None, clear);
    it.send(None, report(2, |_| {}));
    it.world.elastic.stalled.insert(leader);
    assert_eq!(it.judged(), [(Culprit::Disk(leader), Degraded)]);
}

#[test]
fn a_new_master_is_not_ok_until_its_mounts_could_report() {
    let mut it = Fixture::new();
    let (leader, now) = (it.leader(), it.world.now().mono);
    let judge = |world: &World, started: Instant| {
        let (controller, state) = (&world.controller, &world.state);
        let mut status = controller.typed_status(leader, state, true, now);
        controller.add_mount_problems(now, state, &MountReports::new(started, state), &mut status);
        (status.status.health, status.reasons)
    };
    let new = (Degraded, Vec::from([HealthReason::MasterNew]));
    assert_eq!(judge(&it.world, now), new);
    let ok = (Verdict::Ok, Vec::new());
    assert_eq!(judge(&it.world, Instant::default()), ok);
    it.world.state.sessions.clear();
    assert_eq!(judge(&it.world, now), ok, "no mount has to report");
}

#[test]
fn a_broken_link_is_an_outage_only_if_every_mount_has_it() {
    let mut it = Fixture::new();
    let leader = it.leader();
    it.send(None, report(1, |it| it.unreachable.push(leader)));
    assert_eq!(it.judged(), [(Culprit::Link(leader), Degraded)]);
    it.send(None, report(2, |it| it.unreachable.push(leader)));
    assert_eq!(it.judged(), [(Culprit::Link(leader), Unavailable); 2]);
}

#[test]
fn a_mount_that_does_not_reach_the_master_hides_no_outage() {
    let mut it = Fixture::new();
    let (leader, now) = (it.leader(), it.world.now());
    it.send(None, report(1, |it| it.unreachable.push(leader)));
    let ids = Vec::from_iter(it.world.state.sessions.keys().copied());
    let mut sessions = Sessions::new(1, ids.clone(), now);
    for (session, verdict) in [(ids[0], Unavailable), (ids[1], Degraded)] {
        sessions.handle_input(now, sessions::Input::Renew { session, token: 0 });
        it.reports.note_sessions(now.mono, &sessions);
        assert_eq!(it.judged(), [(Culprit::Link(leader), verdict)]);
    }
}

#[test]
fn a_volume_with_one_replica_only_degrades_the_cluster() {
    let mut it = Fixture::new();
    let policy = polyfs_schema::pool::Policy::new(Replicas::Count(1), None, false);
    let (_, region) = it.world.create("fragile", policy);
    it.send(None, report(1, |it| it.region = region));
    assert_eq!(it.judged(), [], "another volume has no data there");
    let mut own = report(1, |it| it.region = region);
    own.mount.volume = "fragile".into();
    assert!(!it.send(Some(TOKEN), own.clone()) && it.send(None, own));
    assert!(matches!(it.judged()[..], [(_, Degraded)]));
}

#[test]
fn data_that_a_recovery_has_lost_is_listed_without_affecting_the_health() {
    let mut it = Fixture::new();
    it.send(None, report(1, |it| it.is_data_lost = true));
    assert_eq!(it.judged(), [(Culprit::LostData, Verdict::Ok)]);
}

#[test]
fn a_token_alone_causes_no_outage_and_fills_no_table() {
    let mut it = Fixture::new();
    let leader = it.leader();
    let (mut loss, mut long) = (report(1, |_| {}), report(1, |_| {}));
    loss.has_lost_writes = true;
    long.troubles = alloc::vec![long.troubles[0].clone(); TROUBLES_MAX + 1];
    assert!(!it.send(Some(TOKEN), loss) && !it.send(Some(TOKEN), long));
    assert!(!it.send(Some(PublicKey([2; 32])), report(1, |_| {})));
    for id in 0..1000 {
        it.send(Some(TOKEN), report(id, |_| {}));
    }
    let unconfirmed = (Culprit::Node(leader), Degraded);
    assert_eq!(it.judged(), [unconfirmed; MOUNTS_PER_VOLUME_MAX]);
    let admitted = [(); 2].map(|()| it.reports.admit_loss(Instant::default(), VolumeId(1)));
    assert_eq!(admitted, [true, false]);
}
