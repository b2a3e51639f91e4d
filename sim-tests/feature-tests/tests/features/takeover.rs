//! Another mount uses two programs' files while their mount is absent. Only the one that it replaces may be fenced (P22).

use std::rc::Rc;
use std::sync::Arc;

use polyfs_client::programs::{Program, ProgramId};
use polyfs_schema::error::FsError;
use polyfs_schema::ids::VolumeId;

use super::actions;
use super::feature::Feature;
use super::model::{Edit, FileId};
use super::mount::{Mode, Mount};
use super::scripted::check_reaching;
use super::workload::{SMALL, Workload};

/// The session term, and the master's delay in noticing its end.
const EXPIRY_MS: usize = 11_500;

#[derive(Clone, Copy, Debug)]
struct Plan {
    is_replaced: bool,
    /// A snapshot ends the absent mount's session.
    has_snapshot: bool,
    /// Nodes fail and regions split during the absence.
    has_faults: bool,
}

pub(super) async fn replace(workload: &mut Workload) {
    let (cluster, volume) = (&workload.cluster, workload.pick_volume());
    let plan = Plan {
        is_replaced: !cluster.one_in(3),
        has_snapshot: cluster.has(Feature::Snapshots) && cluster.one_in(2),
        has_faults: cluster.one_in(2),
    };
    // An exclusive volume fences the whole mount (P16).
    if !workload.volume(volume).is_exclusive {
        run(workload, volume, plan).await;
    }
}

/// Starts a program that saves two files in a new directory. Further calls of `mount` are that program's.
async fn start(
    workload: &mut Workload,
    volume: VolumeId,
    mount: &mut Mount,
) -> (Arc<Program>, [FileId; 2]) {
    let number = workload.next_number();
    let (id, dir) = (ProgramId(number.into()), format!("/p{number}"));
    let client = mount.client.clone();
    let started = mount
        .process()
        .run(|_| async move { client.wall_time() })
        .await;
    let program = Arc::new(Program::new(id, Vec::new(), started));
    mount.client = mount.client.with_program(Arc::clone(&program));
    mount.make_dir(&dir).await.expect("mkdir succeeds");
    workload.volume(volume).tree.dirs.insert(dir.clone());
    let files = [workload.next_number(), workload.next_number()];
    for id in files {
        let create = Edit::Create(format!("{dir}/f{id}"));
        let edits = vec![create, Edit::Write(0, workload.cluster.bytes(SMALL))];
        let saved = workload.try_save(mount, volume, (id, edits)).await;
        saved.expect("a new file is saved");
    }
    (program, files)
}

async fn run(workload: &mut Workload, volume: VolumeId, plan: Plan) {
    let cluster = Rc::clone(&workload.cluster);
    cluster.settle().await;
    let mut mount = workload.new_mount(volume, Mode::Write).await;
    mount.set_timeout(None).await;
    let (database, [control, table]) = start(workload, volume, &mut mount).await;
    let (server, [log, rotated]) = start(workload, volume, &mut mount).await;
    let append = |id| (id, vec![Edit::Append(cluster.bytes(1..9_000))]);
    workload.save(volume, append(log)).await;
    // Its directory leases are returned.
    cluster.sleep_ms(3_000).await;

    tracing::info!("{} is absent: {plan:?}", mount.machine.name());
    mount.machine.pause();
    cluster.sleep_ms(EXPIRY_MS + cluster.within(0..5_000)).await;
    workload.save(volume, append(log)).await;
    workload
        .save(volume, (rotated, vec![Edit::Truncate(0)]))
        .await;
    if plan.is_replaced {
        let overwrite = Edit::Write(0, cluster.bytes(1..500));
        workload.save(volume, (control, vec![overwrite])).await;
    }
    if plan.has_snapshot {
        workload.snapshot(volume).await;
    }
    if plan.has_faults {
        actions::split(workload).await;
        cluster.bed.fault_round().await;
        cluster.settle().await;
    }
    mount.machine.resume();

    mount.client = mount.client.with_program(database);
    let outcome = if plan.is_replaced {
        // The model keeps the file, so a later verification finds it missing if this succeeds.
        let path = workload.volume(volume).tree.file(table).path().to_owned();
        mount.unlink(&path).await
    } else {
        workload.try_save(&mount, volume, append(table)).await
    };
    mount.client = mount.client.with_program(server);
    let shared = workload.try_save(&mount, volume, append(log)).await;
    if outcome.err() != plan.is_replaced.then_some(FsError::Io) || shared.is_err() {
        let what =
            format!("exactly a replaced program is fenced: {outcome:?}, {shared:?} after {plan:?}");
        cluster.journal.violation(what);
    }
    cluster
        .journal
        .mark_if(plan.is_replaced, "replaced program fenced");
    mount.unmount().await;
}

#[test]
fn only_a_replaced_program_is_fenced() {
    const FEATURES: &[Feature] = &[Feature::Tokens, Feature::Snapshots, Feature::Splits];
    check_reaching(FEATURES, 3, &["replaced program fenced"], |workload| {
        Box::pin(async {
            let durable = workload.create_volume("durable", false, false).await;
            let deferred = workload.create_volume("deferred", true, false).await;
            for (volume, is_replaced, has_snapshot, has_faults) in [
                (durable, true, false, false),
                (deferred, true, true, true),
                (deferred, false, false, true),
            ] {
                let plan = Plan {
                    is_replaced,
                    has_snapshot,
                    has_faults,
                };
                run(workload, volume, plan).await;
            }
            workload.verify_all().await;
            workload.unmount_all().await;
        })
    });
}
