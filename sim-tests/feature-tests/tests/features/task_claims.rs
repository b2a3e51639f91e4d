//! A container starts on a shared volume that another host's containers use. It must fence exactly the task that it
//! replaces (P23).
//!
//! The newcomer first reads the whole volume, which leaves the model with one state. A change of the replaced task that
//! is applied afterwards therefore fails a later read.

use std::rc::Rc;
use std::sync::Arc;

use futures::future::join;
use polyfs_client::programs::{Program, ProgramId};
use polyfs_driver::ClientHandle;
use polyfs_schema::error::FsError;
use polyfs_schema::ids::VolumeId;
use polyfs_schema::security::Principal;
use polyfs_schema::task::{MountId, Service, Slot, Task, TaskReply, TaskRequest};
use polyfs_schema::time::Timestamp;

use super::feature::Feature;
use super::model::{Edit, FileId};
use super::mount::{Mode, Mount};
use super::scripted::check_reaching;
use super::workload::{SMALL, Workload};
use super::{actions, outage};

/// The time to stop, a session term, and any fault.
const CLAIM_POLLS: usize = 240;

/// What happens to the first host.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Host {
    Paused,
    Isolated,
    /// Only Swarm has lost it, if anything.
    Present,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Newcomer {
    SameSlot,
    /// The same, in a service whose updates start the new task first.
    StartsFirst,
    OtherSlot,
}

#[derive(Clone, Copy, Debug)]
struct Plan {
    host: Host,
    newcomer: Newcomer,
    /// Nodes fail and regions split while it starts.
    has_faults: bool,
}

impl Plan {
    fn replaces(self) -> bool {
        self.newcomer == Newcomer::SameSlot
            || self.newcomer == Newcomer::StartsFirst && self.host != Host::Present
    }
}

pub(super) async fn start_task(workload: &mut Workload) {
    let cluster = &workload.cluster;
    let shared = workload.volumes.iter().filter(|(_, it)| !it.is_exclusive);
    let Some(volume) = cluster.pick(shared.map(|(id, _)| *id)) else {
        return;
    };
    let host = [Host::Paused, Host::Isolated, Host::Present][cluster.within(0..3)];
    let newcomers = [
        Newcomer::SameSlot,
        Newcomer::StartsFirst,
        Newcomer::OtherSlot,
    ];
    let plan = Plan {
        host,
        newcomer: newcomers[cluster.within(0..3)],
        // A fault would heal the partition, or make a present host absent.
        has_faults: host == Host::Paused && cluster.one_in(2),
    };
    run(workload, volume, plan).await;
}

fn new_task(workload: &mut Workload, service: &str, index: Option<&str>) -> Task {
    let number = u64::from(workload.next_number());
    Task {
        container: format!("{number:016x}").repeat(4),
        created_ms: number,
        slot: index.map(|index| Slot {
            service: service.into(),
            service_id: service.into(),
            index: index.into(),
        }),
        ..Task::default()
    }
}

fn client_of(mount: &ClientHandle, task: &Task) -> ClientHandle {
    let container = ProgramId::of_container(&task.container).expect("the ID is valid");
    let process = ProgramId(!container.0);
    mount.with_program(Arc::new(Program::new(
        process,
        vec![container],
        Timestamp::default(),
    )))
}

/// As the plugin makes it.
async fn new_mount(workload: &mut Workload, volume: VolumeId) -> (MountId, Mount) {
    let id = MountId(workload.next_number().into());
    let name = &workload.volumes[&volume].name;
    let mount = Mount::open(&workload.cluster, Principal::Cluster, name, Mode::Write).await;
    let mount = mount.expect("the volume is shared");
    mount.client.set_mount_id(id);
    mount.set_timeout(None).await;
    workload.volume(volume).was_mounted = true;
    (id, mount)
}

async fn claim(workload: &Workload, mount: MountId, task: &Task) {
    let cluster = &workload.cluster;
    let started = cluster.world().now();
    for _ in 0..CLAIM_POLLS {
        let request = TaskRequest::Claim {
            mount,
            task: Box::new(task.clone()),
            waited: cluster.world().now() - started,
        };
        match cluster.admin.task_request(request).await {
            TaskReply::Done => return,
            TaskReply::Wait(_) => cluster.sleep_ms(500).await,
            refusal => panic!("{task:?} was refused: {refusal:?}"),
        }
    }
    panic!("{task:?} never starts");
}

/// Saves a new file as a container.
async fn write_as(
    workload: &mut Workload,
    volume: VolumeId,
    mut mount: Mount,
    task: &Task,
) -> (FileId, Mount) {
    let own = client_of(&mount.client, task);
    let plain = std::mem::replace(&mut mount.client, own);
    let (file, edits) = workload.draw_file(volume, SMALL);
    if let Err(error) = workload.try_save(&mount, volume, (file, edits)).await {
        let what = format!("a task that nobody replaced cannot write: {error:?}, {task:?}");
        workload.cluster.journal.violation(what);
    }
    mount.client = plain;
    (file, mount)
}

async fn run(workload: &mut Workload, volume: VolumeId, plan: Plan) {
    let cluster = Rc::clone(&workload.cluster);
    cluster.settle().await;
    workload.unmount(volume).await;
    let service = format!("service{}", workload.next_number());
    let services = vec![Service {
        id: service.clone(),
        starts_first: plan.newcomer == Newcomer::StartsFirst,
    }];
    let report = TaskRequest::Services("swarm".into(), services);
    cluster.admin.task_request(report).await;

    // A task, another one of its service, and a sidecar.
    let tasks = [Some("1"), Some("2"), None].map(|index| new_task(workload, &service, index));
    let (id, old) = new_mount(workload, volume).await;
    for task in &tasks {
        claim(workload, id, task).await;
    }
    let (file, mut old) = write_as(workload, volume, old, &tasks[0]).await;
    tracing::info!("a container starts beside {}: {plan:?}", old.machine.name());
    let newcomer = match plan.replaces() {
        true => {
            let own = client_of(&old.client, &tasks[0]);
            let plain = std::mem::replace(&mut old.client, own);
            let newcomer = replace(workload, (volume, file), &old, &service, plan).await;
            old.client = plain;
            if workload.volumes[&volume].is_deferred {
                // The mount's next fsync reports the replaced task's deferred changes as lost, unless that task has seen it.
                let reported = old.sync_root().await;
                assert!(
                    matches!(reported, Ok(()) | Err(FsError::Io)),
                    "{reported:?}"
                );
            }
            newcomer
        }
        false => arrive(workload, volume, &old, &service, plan).await,
    };

    for task in &tasks[usize::from(plan.replaces())..] {
        old = write_as(workload, volume, old, task).await.1;
    }
    (cluster.journal).mark_if(!plan.replaces(), "task shares with a newcomer");
    for task in tasks {
        let release = TaskRequest::Release(id, task.container);
        cluster.admin.task_request(release).await;
    }
    old.unmount().await;
    workload.verify_through(&newcomer, volume).await;
    newcomer.unmount().await;
}

/// Starts the newcomer on another host, which reads the volume and may write to it. Then the first host returns.
async fn arrive(
    workload: &mut Workload,
    volume: VolumeId,
    old: &Mount,
    service: &str,
    plan: Plan,
) -> Mount {
    let cluster = Rc::clone(&workload.cluster);
    match plan.host {
        Host::Paused => old.machine.pause(),
        Host::Isolated => cluster.world().network().isolate(&old.machine),
        Host::Present => {}
    }
    cluster.sleep_ms(cluster.within(0..15_000)).await;
    let index = if plan.newcomer == Newcomer::OtherSlot {
        "3"
    } else {
        "1"
    };
    let task = new_task(workload, service, Some(index));
    let (id, mut mount) = new_mount(workload, volume).await;
    if plan.has_faults {
        actions::split(workload).await;
        join(cluster.bed.fault_round(), claim(workload, id, &task)).await;
        cluster.settle().await;
    } else {
        claim(workload, id, &task).await;
    }
    workload.verify_through(&mount, volume).await;
    if cluster.one_in(2) {
        mount = write_as(workload, volume, mount, &task).await.1;
    }
    // The fence must outlast the successor.
    if cluster.one_in(3) {
        let release = TaskRequest::Release(id, task.container);
        cluster.admin.task_request(release).await;
    }
    old.machine.resume();
    cluster.world().network().heal();
    mount
}

/// The old task has unsynced changes, and a call that waits for its host's return.
async fn replace(
    workload: &mut Workload,
    (volume, file): (VolumeId, FileId),
    old: &Mount,
    service: &str,
    plan: Plan,
) -> Mount {
    let cluster = Rc::clone(&workload.cluster);
    outage::change(workload, old, volume, [file, file]).await;
    cluster.may_lose_writes.set(true);
    // The model never learns of these files, so no read may find them.
    let [waiting, later] = [(); 2].map(|()| workload.draw_file(volume, SMALL));
    let save = async |(file, edits): &(FileId, Vec<Edit>)| {
        let Edit::Create(path) = &edits[0] else {
            unreachable!("a new file is created first");
        };
        old.save(path, *file, edits).await.is_ok()
    };
    let old_program = async {
        cluster.sleep_ms(1).await;
        plan.host != Host::Present && save(&waiting).await
    };
    let arrival = arrive(workload, volume, old, service, plan);
    let (has_saved, newcomer) = join(old_program, arrival).await;
    // A call under the ended session fails anyway, so only the second one shows the fence.
    if has_saved || save(&later).await || save(&later).await {
        let what = format!("a replaced task has written again: {plan:?}");
        cluster.journal.violation(what);
    }
    cluster.journal.mark(match plan.host {
        Host::Present => "present task replaced",
        Host::Paused | Host::Isolated => "absent task replaced",
    });
    newcomer
}

#[test]
fn a_task_is_fenced_exactly_if_it_is_replaced() {
    const FEATURES: &[Feature] = &[Feature::Splits];
    const MARKS: &[&str] = &["absent task replaced", "present task replaced"];
    check_reaching(FEATURES, 3, MARKS, |workload| {
        Box::pin(async {
            let volume = workload.create_volume("shared", false, false).await;
            for (host, newcomer, has_faults) in [
                (Host::Isolated, Newcomer::SameSlot, false),
                (Host::Paused, Newcomer::StartsFirst, true),
                (Host::Present, Newcomer::SameSlot, false),
                (Host::Present, Newcomer::StartsFirst, false),
                (Host::Isolated, Newcomer::OtherSlot, false),
            ] {
                let plan = Plan {
                    host,
                    newcomer,
                    has_faults,
                };
                run(workload, volume, plan).await;
            }
            workload.verify_all().await;
            workload.unmount_all().await;
        })
    });
}
