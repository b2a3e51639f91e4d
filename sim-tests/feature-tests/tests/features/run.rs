//! One seed: its plan, its phases and its final checks.
//!
//! ```text
//! volumes and files ─▶ actions, rounds of faults ─┬─▶ power cut of all nodes ─┬─▶ delete everything ─▶ checkers
//!                                                 └─▶ lost quorum, recover ───┘
//! ```

use std::cell::Cell;
use std::collections::BTreeSet;
use std::panic::AssertUnwindSafe;
use std::rc::Rc;
use std::time::Duration;

use futures::future::{Either, LocalBoxFuture, join, select};
use polyfs_model::failure::said;
use polyfs_model::marks::Marks;
use polyfs_net::log_event::LogEvent;
use polyfs_runtime_sim::World;
use polyfs_schema::ids::VolumeId;
use polyfs_schema::security::Principal;
use polyfs_sim_tests::cluster::testbed::Testbed;
use polyfs_sim_tests::cluster::{Fault, Plan};

use super::cluster::{Cluster, is_repaired};
use super::feature::{self, Feature};
use super::journal::Journal;
use super::model::{CHUNK, Edit};
use super::mount::{Mode, Mount};
use super::voters::Voters;
use super::workload::{INLINE, LARGE_INLINE, SEALABLE, SMALL, Workload};
use super::{actions, maintenance, pools, recovery, unequal_disks};

/// For the commands, a long-lived mount of each volume, and two more mounts.
const GUESTS: usize = 11;
const LIMIT: Duration = Duration::from_secs(900);
/// The faults that destroy no disk. Actions and `recover` add those.
const FAULTS: [Fault; 26] = [
    Fault::NodeCrash,
    Fault::LeaderCrash,
    Fault::LeaderCrash,
    Fault::VoterCrash,
    Fault::StartCrash,
    Fault::Blackout,
    Fault::NodeKill,
    Fault::Restart,
    Fault::Pause,
    Fault::Isolation,
    Fault::PairCut,
    Fault::Halves,
    Fault::Weather,
    Fault::Slow,
    Fault::Clocks,
    Fault::Stall,
    Fault::Handover,
    Fault::SnapshotCut,
    Fault::SlowSyncs,
    Fault::SlowDataDisk,
    Fault::SlowReads,
    Fault::Starved,
    Fault::Lossy,
    Fault::LargeFramesLost,
    Fault::AllSlow,
    Fault::AllDataDisksHang,
];

pub(super) struct Outcome {
    pub(super) summary: String,
    pub(super) violations: Vec<String>,
    pub(super) log: String,
    pub(super) marks: Marks,
    /// Every event, if that was asked for.
    pub(super) trace: Vec<String>,
}

/// What a run does in its cluster, before the final checks.
pub(super) type Script = for<'a> fn(&'a mut Workload) -> LocalBoxFuture<'a, ()>;

/// A run with features, a number of nodes and steps that the seed draws.
pub(super) fn run(seed: u64, keeps_trace: bool) -> Outcome {
    run_script(seed, keeps_trace, None, |workload| {
        Box::pin(phases(workload))
    })
}

/// `fixed` gives the features and the number of nodes, unless the seed draws them.
pub(super) fn run_script(
    seed: u64,
    keeps_trace: bool,
    fixed: Option<(&'static [Feature], usize)>,
    script: Script,
) -> Outcome {
    let journal = Journal::new();
    let theirs = journal.clone();
    let simulate = async move |world: World| {
        if keeps_trace {
            world.keep_trace_text();
        }
        let _recording = theirs.record();
        let (features, nodes): (BTreeSet<_>, _) = match fixed {
            Some((features, nodes)) => (features.iter().copied().collect(), nodes),
            None => draw(&world, seed),
        };
        let plan = Plan {
            nodes,
            mounts_outside: 0,
            expects_all: true,
            singly: false,
            fills: features.contains(&Feature::UnequalDisks),
            mix: FAULTS.into(),
            ..Plan::of(Fault::LeaderCrash)
        };
        let summary = format!("{} nodes, {features:?}", plan.nodes);
        tracing::info!("seed {seed}: {summary}");
        world.encrypt_disks(features.contains(&Feature::Encryption));
        let bed = Testbed::form(world.clone(), plan, GUESTS).await;
        let mut workload = Workload::new(Rc::new(Cluster::new(bed, features, theirs)));
        let phases = Box::pin(async {
            if workload.cluster.has(Feature::Pools) {
                pools::tag_nodes(&workload.cluster);
            }
            if workload.cluster.has(Feature::SharedMachines) {
                maintenance::share_machines(&workload.cluster).await;
            }
            script(&mut workload).await;
            run_checkers(&workload.cluster).await;
        });
        let ended = select(phases, Box::pin(world.sleep(LIMIT))).await;
        assert!(matches!(ended, Either::Left(_)), "the run does not end");
        let summary = format!("{summary}, {} s simulated", world.now().as_secs());
        (summary, world.trace_text())
    };
    let result = std::panic::catch_unwind(AssertUnwindSafe(|| World::run(seed, simulate)));
    let mut violations = journal.violations();
    let (summary, trace) = result.unwrap_or_else(|panic| {
        violations.push(said(panic.as_ref()));
        ("panicked".into(), Vec::new())
    });
    Outcome {
        summary,
        violations,
        log: journal.log(),
        marks: journal.marks(),
        trace,
    }
}

/// The features and the number of nodes.
fn draw(world: &World, seed: u64) -> (BTreeSet<Feature>, usize) {
    let features = feature::draw(world, seed);
    let sizes = match features.contains(&Feature::Sealing) {
        true => [4, 4, 4, 5, 5, 6],
        false => [3, 3, 4, 4, 4, 5],
    };
    (features, sizes[(world.random() % 6) as usize])
}

async fn phases(workload: &mut Workload) {
    let cluster = Rc::clone(&workload.cluster);
    populate(workload).await;
    work(workload).await;
    (cluster.journal).mark_if(cluster.replies_early(), "replies before the commit");
    super::session_ends::probe(&cluster).await;
    let is_recovered = cluster.has(Feature::Recover) && recovery::lose_quorum(workload).await;
    if !is_recovered {
        if cluster.has(Feature::UnequalDisks) {
            unequal_disks::fill(workload).await;
        }
        super::margins::fill(workload).await;
        restart_and_verify(workload).await;
        super::webhook::check(workload).await;
        super::session_ends::probe(&cluster).await;
        super::attribution::check(&cluster).await;
        if cluster.has(Feature::Pools) {
            pools::check_placement(workload).await;
        }
    }
    if cluster.one_in(2) {
        delete_everything(workload, is_recovered).await;
    } else if !is_recovered {
        // The restarts must not repair anything before it is checked.
        run_checkers(&cluster).await;
        super::stale::read_from_one_node(workload).await;
    }
}

async fn run_checkers(cluster: &Cluster) {
    pools::check_dropped(cluster).await;
    let expected = (cluster.may_lose_writes.get()).then_some(LogEvent::WritesLost);
    let fenced = cluster.has_fenced.get().then_some("this mount is fenced");
    let errors = (cluster
        .bed
        .check_errors(expected.as_slice(), fenced.as_slice()))
    .err();
    for finding in cluster.bed.findings().await.into_iter().chain(errors) {
        cluster.journal.violation(finding);
    }
}

/// Creates files of every representation, one of them sparse and in two chunks.
async fn populate(workload: &mut Workload) {
    let cluster = Rc::clone(&workload.cluster);
    let (has_volumes, is_deferred) = (
        cluster.has(Feature::Volumes),
        cluster.has(Feature::Deferred),
    );
    let name = if has_volumes { "data" } else { "default" };
    let volume = workload
        .create_volume(name, is_deferred, cluster.has(Feature::Exclusive))
        .await;
    // Inline files are what makes a metadata region large enough to split.
    let inline = vec![INLINE; if cluster.has(Feature::Splits) { 10 } else { 1 }];
    for size in [
        vec![SEALABLE],
        vec![SMALL; 4],
        vec![LARGE_INLINE; 2],
        inline,
    ]
    .concat()
    {
        let edits = workload.draw_file(volume, size);
        workload.save(volume, edits).await;
    }
    let (file, mut edits) = workload.draw_file(volume, SMALL);
    edits.push(Edit::Write(CHUNK, cluster.bytes(SEALABLE)));
    workload.save(volume, (file, edits)).await;
    if has_volumes && cluster.one_in(3) {
        let other = workload.create_volume("other", false, false).await;
        let edits = workload.draw_file(other, SEALABLE);
        workload.save(other, edits).await;
    }
    if cluster.has(Feature::Sealing) && !cluster.soon(30, || cluster.is_all_sealed()).await {
        (cluster.journal).violation("a healthy cluster does not seal".into());
    }
}

/// Runs the actions. A round of faults begins just after the start of one, and further actions run until it ends.
async fn work(workload: &mut Workload) {
    let cluster = Rc::clone(&workload.cluster);
    let mut actions = actions::draw(&cluster, false);
    let mut rounds = if cluster.has(Feature::Recover) { 1 } else { 2 };
    while let Some(first) = actions.pop() {
        let voters = Voters::count(&cluster);
        if !(first.tolerates_faults && rounds > 0 && cluster.one_in(8)) {
            tracing::info!("== {}", first.name);
            (first.run)(workload).await;
            voters.check(&cluster);
            continue;
        }
        rounds -= 1;
        let is_over = Cell::new(false);
        let faults = async {
            cluster.sleep_ms(cluster.within(0..100)).await;
            select(
                Box::pin(cluster.bed.fault_round()),
                Box::pin(cluster.bed.check_status(&|| cluster.calls.by_mount())),
            )
            .await;
            is_over.set(true);
        };
        let meanwhile = async {
            let mut next = Some(first);
            while let Some(action) = next {
                tracing::info!("== {}, during faults", action.name);
                (action.run)(workload).await;
                cluster.journal.mark("action during a fault");
                cluster.sleep_ms(cluster.within(0..1_500)).await;
                next = actions.pop_if(|it| it.tolerates_faults && !is_over.get());
            }
        };
        join(faults, meanwhile).await;
        cluster.settle().await;
        voters.check(&cluster);
    }
    for fault in cluster.bed.faults() {
        cluster.journal.mark(match fault {
            Fault::SlowSyncs | Fault::SlowDataDisk | Fault::SlowReads => {
                "action beside a slow disk"
            }
            Fault::Starved => "action beside a starved node",
            Fault::Lossy | Fault::LargeFramesLost | Fault::PairCut => "action beside a faulty link",
            Fault::AllSlow | Fault::AllDataDisksHang => "action while all nodes were slow",
            _ => continue,
        });
    }
}

async fn restart_and_verify(workload: &mut Workload) {
    let cluster = Rc::clone(&workload.cluster);
    tracing::info!("all nodes lose power and restart");
    let nodes = (0..cluster.bed.machines().len()).collect();
    let voters = Voters::count(&cluster);
    cluster.bed.cut_power(&nodes).await;
    cluster.bed.restart_stopped();
    cluster.settle().await;
    voters.check(&cluster);
    workload.verify_all().await;
    workload.unmount_all().await;
    let deadline = cluster.world().now() + Duration::from_secs(90);
    loop {
        let (status, findings) = (cluster.settle().await, cluster.admin.fsck().await);
        // A node that was rolled back lacks shards until they are rebuilt.
        let is_repairing = findings.iter().all(|it| it.kind() == "shard-damaged");
        if is_repaired(&status) && findings.is_empty() {
            return;
        } else if !is_repairing || cluster.world().now() > deadline {
            let what = format!("unhealthy at the end: {findings:?}, {:?}", status.why);
            return cluster.journal.violation(what);
        }
        cluster.sleep_ms(3_000).await;
    }
}

/// No chunk, old page or shard may outlive the files, and fsck must then have nothing to report.
async fn delete_everything(workload: &mut Workload, is_recovered: bool) {
    let cluster = Rc::clone(&workload.cluster);
    let Cluster { admin, journal, .. } = &*cluster;
    // A restored `default` is a clone that cannot be purged, so its origin's data stays.
    if admin.volume("default").await.id != VolumeId::DEFAULT {
        return;
    }
    tracing::info!("deleting everything");
    for volume in admin.volumes().await {
        if volume.id != VolumeId::DEFAULT {
            admin.purge(volume.id).await;
        }
    }
    for snapshot in admin.snapshots(VolumeId::DEFAULT).await {
        admin.remove_snapshot(snapshot.id).await;
    }
    let mount = Mount::open_when_free(&cluster, Principal::Cluster, "default", Mode::Write).await;
    let mount = mount.expect("default can be mounted");
    for (id, file) in mount.list().await.files {
        for path in file.paths {
            if let Err(error) = mount.save(&path, id, &[Edit::Delete]).await {
                journal.violation(format!("cannot delete: {path}: {error:?}"));
            }
        }
    }
    mount.unmount().await;
    if !cluster.soon(60, || cluster.stored_data().is_empty()).await {
        return journal.violation(format!("leaked data: {:?}", cluster.stored_data()));
    }
    for finding in admin.fsck().await {
        journal.violation(format!("finding in an empty cluster: {finding:?}"));
    }
    journal.mark(match is_recovered {
        true => "all space returned after recover",
        false => "all space returned",
    });
}
