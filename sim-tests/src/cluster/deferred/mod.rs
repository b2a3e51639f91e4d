//! Clusters with deferred metadata, under the usual faults.
//!
//! The usual workload runs on the default volume. On a second volume two more mounts run bursts, in the middle of which
//! they crash or are partitioned, the disks fill up, or the option is switched off.

mod writer;

use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt as _;
use futures::channel::mpsc;
use futures::future::{Either, join, select};
use polyfs_model::deferred;
use polyfs_model::marks::{Marks, Table};
use polyfs_model::reference::Tree;
use polyfs_runtime_sim::{Machine, World};
use polyfs_schema::limits::{LEASE_TERM, SESSION_TERM};

use self::writer::{Board, Stage};
use super::{Cluster, PATIENCE, Plan, Run, programs};
use crate::verdict;
use crate::workload::Seat;

/// The marks of these runs.
pub const MARKS: &Table = &[(
    "P12",
    &[
        "change deferred",
        "mount died with deferred changes",
        "loss of deferred changes reported",
        "tail lost",
    ],
)];

const WRITERS: Seat = Seat(201);
/// Faults that hit a burst.
const ROUNDS: usize = 5;
/// Low enough that regions recall their directory leases.
const LOW_BYTES: u64 = 256 << 20;

/// Runs a seed. [`Run::marks`] are those of [`MARKS`].
///
/// # Panics
/// When the cluster stops making progress.
#[must_use]
pub fn run(seed: u64) -> Run {
    World::run(seed, async move |world| {
        let drawn = Plan::draw(&world);
        let drawn = if seed.is_multiple_of(2) {
            drawn.made_elastic(&world)
        } else {
            drawn
        };
        // A mount that dies with its node keeps its directories for longer than the bound on failover.
        let plan = Plan {
            mount_inside: None,
            ..drawn
        };
        let mut cluster = Cluster::new(world, plan);
        cluster.shared.notes.defer_metadata();
        cluster.machines.guests = ["admin", "writer0", "writer1"]
            .map(|name| cluster.world.machine(name))
            .into();
        let formed = cluster.form().await;
        cluster.disturbed.lock().insert(WRITERS);
        let (exposed, victims) = mpsc::unbounded();
        let board = Arc::new(Board::new(
            programs::waypoints(&cluster.plan),
            cluster.shared.clone(),
            exposed,
        ));
        let theirs = Arc::clone(&board);
        let (admin, writers) = (&cluster.machines.guests[0], &cluster.machines.guests[1..]);
        admin.start(move |runtime| writer::administer(runtime, Arc::clone(&theirs)));
        cluster
            .until("the volumes defer metadata", |_| {
                board.state.lock().stage == Stage::Write
            })
            .await;
        for (number, machine) in writers.iter().enumerate() {
            let board = Arc::clone(&board);
            machine.start(move |runtime| writer::write(runtime, Arc::clone(&board), number));
        }
        let work = join(cluster.work(), disturb(&cluster, &board, writers, victims));
        cluster.with_operator(work).await;
        cluster.stabilise().await;
        // Dead mounts hold their directories until their sessions end.
        cluster.world.sleep(SESSION_TERM + LEASE_TERM).await;
        board.state.lock().stage = Stage::Read;
        cluster
            .until("the bursts are read back", |_| {
                board.state.lock().stage == Stage::Done
            })
            .await;
        let mut run = cluster.finish(formed).await;
        run.marks = judge(&board, &mut run.findings);
        run
    })
}

async fn disturb(
    cluster: &Cluster,
    board: &Board,
    writers: &[Machine],
    mut victims: mpsc::UnboundedReceiver<usize>,
) {
    for _ in 0..ROUNDS {
        cluster
            .world
            .sleep(Duration::from_millis(cluster.world.random() % 10_000))
            .await;
        board.begin_burst(10 + cluster.below(100));
        let victim = select(victims.next(), Box::pin(cluster.world.sleep(PATIENCE))).await;
        let Either::Left((Some(number), _)) = victim else {
            cluster.fail_liveness("a burst makes its calls");
        };
        let (machine, span) = (
            &writers[number],
            Duration::from_millis(2_000 + cluster.world.random() % 16_000),
        );
        match cluster.below(8) {
            0..3 => {
                cluster.note(format!("{} crashes", machine.name()));
                machine.crash();
                board.crashed(number);
                machine.restart();
            }
            3..6 => {
                cluster.note(format!("{} is partitioned for {span:?}", machine.name()));
                board.partitioned(number);
                cluster.world.network().isolate(machine);
                cluster.world.sleep(span).await;
                cluster.reconnect(machine);
            }
            6 if !cluster.plan.mix.contains(&super::Fault::Full) => {
                cluster.note("all disks are nearly full");
                cluster
                    .machines
                    .nodes
                    .iter()
                    .for_each(|node| node.disk().leave_free(LOW_BYTES));
                cluster.world.sleep(span).await;
                cluster
                    .machines
                    .nodes
                    .iter()
                    .for_each(|node| node.disk().set_capacity(1 << 40));
            }
            _ => {
                cluster.note("the volumes become durable");
                board.state.lock().is_deferred = false;
                cluster.world.sleep(span).await;
                board.state.lock().is_deferred = true;
            }
        }
    }
}

fn judge(board: &Board, findings: &mut Vec<String>) -> Marks {
    let mut state = board.state.lock();
    state.history.cut_everywhere();
    findings.append(&mut state.errors);
    findings.extend(deferred::incomplete_files(&state.history));
    let start = Tree::new(state.root, 0o755, 0, 0);
    let surviving = deferred::check(&start, &state.history);
    if surviving.lost_changes > 0 {
        state.marks.note("tail lost");
    }
    findings.extend(verdict::describe(surviving).err());
    state.marks.clone()
}
