//! Three hosts with a node each, two mounts under load, and an operator who runs `status` every second.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

use futures::future::{Either, select};
use polyfs_access::status::{self, ClusterView};
use polyfs_model::availability::{Kind, Record};
use polyfs_net::Runtime as _;
use polyfs_runtime_sim::{Machine, World, true_time};
use polyfs_schema::condition::{Condition, Fitness};
use polyfs_schema::ids::GroupId;
use polyfs_schema::security::Principal;
use polyfs_schema::status::Verdict;
use polyfs_sim_tests::cluster::gray::GrayFault;
use polyfs_sim_tests::cluster::testbed::{Process, Testbed};
use polyfs_sim_tests::cluster::{Fault, Plan};

use super::load::{self, Mount};

const HOSTS: usize = 3;
/// The guest of the operator. The others each share a host with the node of their number.
const OPERATOR: usize = HOSTS;
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The time for which the rates are measured before the fault.
const BASELINE: Duration = Duration::from_secs(5);

/// What the victim's node leads when the fault begins.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Role {
    /// The master group and all regions, as the first node of a new cluster does.
    Master,
    /// All regions, but not the master group.
    RegionLeader,
    /// Nothing.
    Follower,
}

/// Where a fault strikes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Target {
    /// The victim's host, or all its links. The mounts are on the two other hosts.
    Host,
    /// The link between the victim and its peer. The mounts are at its ends.
    Link,
    /// All hosts, or all links between them.
    Everywhere,
}

pub(super) struct Scenario {
    pub(super) bed: Testbed,
    pub(super) record: Record,
    pub(super) victim: usize,
    /// The leader if the victim follows, or else the host after the victim.
    pub(super) peer: usize,
    /// When the healthy cluster was measured.
    pub(super) baseline: Range<Duration>,
    /// When the fault began.
    pub(super) began: Duration,
    /// The latest verdict that has made each node an outlier.
    pub(super) outliers: RefCell<BTreeMap<usize, Condition>>,
    /// How long the fault can delay the reports of all mounts to the master.
    pub(super) report_delay: Cell<Duration>,
    target: Target,
    mounts: Vec<(Process, Mount)>,
    /// The operator, and any further reader.
    processes: RefCell<Vec<Process>>,
    fault: Cell<Option<GrayFault>>,
    violations: RefCell<Vec<String>>,
}

/// Runs `script` on a cluster under load, ends its fault, and checks the rules that always apply.
///
/// # Panics
/// If the run has violated a rule.
pub(super) fn run<F>(seed: u64, role: Role, target: Target, script: F)
where
    F: AsyncFnOnce(&Scenario) + Send + 'static,
{
    let violations = World::run(seed, async move |world| {
        let stretch = [0, -10, 10][(seed / 3 % 3) as usize];
        world.stretch_periodic_timers(stretch);
        let scenario = Scenario::start(world, role, target).await;
        let (victim, peer, began) = (scenario.victim, scenario.peer, scenario.began);
        println!(
            "seed {seed}: {role:?} on node {victim}, peer {peer}, {target:?}, timers {stretch:+}%, at {began:.1?}"
        );
        script(&scenario).await;
        scenario.finish().await
    });
    assert!(violations.is_empty(), "{role:?}: {}", violations.join("; "));
}

fn start_operator(bed: &Testbed, record: Record) -> (Process, impl Future<Output = ()> + use<>) {
    let process = bed.start_process(&bed.guests()[OPERATOR], Principal::Cluster);
    let started = process.clone().run(|access| async move {
        access.runtime().clone().spawn(async move {
            loop {
                let began = true_time();
                let (view, reasons) = status::look_with_reasons(&access).await;
                tracing::info!(?began, ?reasons, "status");
                let verdict = match view {
                    ClusterView::Cluster(status) => status.health,
                    ClusterView::Headless(_) => Verdict::Unavailable,
                };
                record.note_status(began, verdict);
                access.runtime().sleep(Duration::from_secs(1)).await;
            }
        });
    });
    (process, started)
}

impl Scenario {
    async fn start(world: World, role: Role, target: Target) -> Self {
        let plan = Plan {
            mounts_outside: 0,
            ..Plan::of(Fault::LeaderCrash)
        };
        let (bed, record) = (
            Testbed::form(world, plan, HOSTS + 1).await,
            Record::new(true_time),
        );
        let (operator, started) = start_operator(&bed, record.clone());
        started.await;
        let mut scenario = Self {
            bed,
            record,
            victim: 0,
            peer: 0,
            began: Duration::ZERO,
            outliers: RefCell::default(),
            report_delay: Cell::default(),
            target,
            mounts: Vec::new(),
            processes: vec![operator].into(),
            baseline: Range::default(),
            fault: None.into(),
            violations: RefCell::default(),
        };
        scenario.choose_victim(role).await;
        let leaders = scenario.record.leaders();
        scenario.start_mounts().await;
        // The cold files reach the data disks with a checkpoint.
        scenario.wait(Duration::from_secs(2)).await;
        let since = true_time();
        scenario.wait(BASELINE).await;
        scenario.began = true_time();
        scenario.baseline = since..scenario.began;
        assert_eq!(scenario.record.leaders(), leaders, "healthy leaders stay");
        scenario
    }

    async fn choose_victim(&mut self, role: Role) {
        self.wait(POLL_INTERVAL).await;
        let leaders = self.record.leaders();
        let first = leaders[&GroupId::MASTER];
        assert!(leaders.values().all(|it| *it == first), "{leaders:?}");
        let [next, last] = [1, 2].map(|step| (first + step) % HOSTS);
        (self.victim, self.peer) = match role {
            Role::Master | Role::RegionLeader => (first, next),
            Role::Follower => (next, first),
        };
        if role == Role::RegionLeader {
            let master = [next, last][usize::from(self.bed.world().random().is_multiple_of(2))];
            self.bed.make_master(master).await;
            self.wait(Duration::from_secs(2)).await;
            assert_eq!(self.record.leaders()[&GroupId::MASTER], master);
        }
    }

    async fn start_mounts(&mut self) {
        let third = (0..HOSTS).find(|it| ![self.victim, self.peer].contains(it));
        let other = match self.target {
            Target::Link => self.victim,
            Target::Host | Target::Everywhere => third.expect("there are three"),
        };
        // The first mount may read from its own host's replica. The second does not know its host, and reads from leaders.
        for machine in self.host(self.peer) {
            self.bed.world().network().set_machine_id(machine, 1);
        }
        for host in [self.peer, other] {
            let (guest, record) = (&self.bed.guests()[host], self.record.clone());
            let process = self.bed.start_process(guest, Principal::Cluster);
            let mount = (process.clone()).run(move |access| Mount::prepare(access, host, record));
            self.mounts.push((process, mount.await));
        }
        for ((process, mount), (_, other)) in self.mounts.iter().zip(self.mounts.iter().rev()) {
            let (mount, watched) = (mount.clone(), other.locked_file());
            (process.clone())
                .run(move |access| async move { mount.start(access.runtime(), watched) })
                .await;
        }
    }

    /// The simulated machines that stand for one host: its node's, and its mount's.
    fn host(&self, number: usize) -> [&Machine; 2] {
        [&self.bed.machines()[number], &self.bed.guests()[number]]
    }

    /// Starts a third mount, on the victim's host, which reads another mount's file.
    pub(super) async fn add_reader(&self) {
        let (host, record, ino) = (
            self.victim,
            self.record.clone(),
            self.mounts[0].1.cold_file(),
        );
        let process = (self.bed).start_process(&self.bed.guests()[host], Principal::Cluster);
        self.processes.borrow_mut().push(process.clone());
        let started = process.run(move |access| load::start_reader(access, host, record, ino));
        let limit = self.bed.world().sleep(Duration::from_secs(60));
        if let Either::Right(_) = select(Box::pin(started), Box::pin(limit)).await {
            self.violation("a new mount does not start".to_owned());
        }
    }

    /// Gives the mounts `--timeout never`.
    pub(super) async fn disable_timeouts(&self) {
        for (process, mount) in &self.mounts {
            let client = mount.client.clone();
            let set = move |_| async move { client.set_timeout(None) };
            process.clone().run(set).await;
        }
    }

    pub(super) fn begin(&self, fault: GrayFault) {
        self.fault.set(Some(fault));
        self.set(fault, true);
    }

    pub(super) fn end_fault(&self) {
        if let Some(fault) = self.fault.take() {
            self.set(fault, false);
        }
    }

    fn set(&self, fault: GrayFault, is_on: bool) {
        let is_everywhere = self.target == Target::Everywhere;
        for host in (0..HOSTS).filter(|it| is_everywhere || *it == self.victim) {
            let others = (0..HOSTS).filter(|it| *it != host);
            let peers: Vec<_> = match self.target {
                Target::Link => self.host(self.peer).into(),
                Target::Host | Target::Everywhere => (others.flat_map(|it| self.host(it)))
                    .chain([&self.bed.guests()[OPERATOR]])
                    .collect(),
            };
            for machine in self.host(host) {
                fault.set(is_on, &self.bed.world().network(), machine, &peers);
            }
        }
    }

    /// Lets time pass, and records the leaders and the outliers.
    pub(super) async fn wait(&self, span: Duration) {
        let end = true_time() + span;
        while true_time() < end {
            self.bed.world().sleep(POLL_INTERVAL).await;
            for (number, node) in self.bed.nodes() {
                let condition = Some(node.condition()).filter(|it| it.fitness >= Fitness::Slow);
                (self.outliers.borrow_mut()).extend(condition.map(|it| (number, it)));
                for group in node.groups().iter().filter(|it| it.replica().is_leader()) {
                    let replica = group.replica();
                    (self.record).note_leader(replica.group(), replica.term(), number);
                }
            }
        }
    }

    /// Waits until every worker has completed a new call. It is a violation if that takes longer than `limit`.
    pub(super) async fn expect_progress(&self, limit: Duration, when: &str) {
        let since = true_time();
        loop {
            self.wait(Duration::from_secs(1)).await;
            let idle = self.record.idle_workers(since);
            let waited = true_time() - since;
            if idle.is_empty() {
                return println!("  {when}, every worker completed a new call in {waited:.0?}");
            }
            if waited >= limit {
                return self.violation(format!("{when}, no progress in {limit:?}: {idle:?}"));
            }
        }
    }

    pub(super) fn violation(&self, what: String) {
        self.violations.borrow_mut().push(what);
    }

    pub(super) fn expect_no_failures(&self, kinds: &[Kind]) {
        let failures = self.record.failures(kinds);
        if !failures.is_empty() {
            self.violation(format!("failures: {failures:.1?}"));
        }
    }

    /// Ends the fault, and restarts the killed node.
    pub(super) async fn recover(&self) {
        self.end_fault();
        self.bed.restart_stopped();
        self.bed.machines()[self.victim]
            .disk()
            .set_capacity(1 << 40);
        (self.expect_progress(Duration::from_secs(15), "after the fault")).await;
    }

    async fn finish(self) -> Vec<String> {
        let is_down = |it: &Machine| !it.is_running();
        if self.fault.get().is_some() || self.bed.machines().iter().any(is_down) {
            self.recover().await;
        }
        println!("  status: {:.0?}", self.record.verdicts(self.began));
        let mut violations = self.violations.take();
        violations.extend(self.record.untrue_reports(self.report_delay.get()));
        violations.extend(self.bed.broken_invariants());
        violations
    }
}
