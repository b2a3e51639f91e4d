//! A writer without a timeout is absent beside every command that needs its volume unmounted (P21).
//!
//! Each must refuse and name the writer's host, until the writer returns or is released.

use std::rc::Rc;

use polyfs_access::volume::clones::{self, CloneError};
use polyfs_access::volume::staging::staged_name;
use polyfs_access::volume::{self, occupants, succession};
use polyfs_access::{Access, snapshot};
use polyfs_runtime_sim::SimRuntime;
use polyfs_schema::ids::VolumeId;
use polyfs_schema::snapshot::SnapshotError;
use polyfs_schema::volume::{Setting, VolumeError};

use super::feature::Feature;
use super::mount::{Mode, Mount};
use super::reused_names;
use super::scripted::check_reaching;
use super::workload::{SMALL, Workload};

/// The session term, and the master's delay in noticing its end.
const EXPIRY_MS: usize = 11_500;
const SNAPSHOT: &str = "before-absence";

#[derive(Clone, Copy, Debug)]
enum Command {
    Remove,
    Purge,
    Rename,
    Restore,
    /// The snapshot of a live copy's pass.
    Pass,
    /// The last pass of a copy into this volume.
    Copy(VolumeId),
    MakeExclusive,
}

#[derive(Clone, Copy, Debug)]
struct Plan {
    /// A snapshot ends the writer's session first.
    is_displaced: bool,
    is_released: bool,
}

pub(super) async fn leave(workload: &mut Workload) {
    let plan = Plan {
        is_displaced: workload.cluster.one_in(2),
        is_released: workload.cluster.one_in(2),
    };
    if let Some(volume) = reused_names::pick(workload) {
        run(workload, volume, plan).await;
    }
}

async fn run(workload: &mut Workload, id: VolumeId, plan: Plan) {
    let cluster = Rc::clone(&workload.cluster);
    let (admin, name) = (&cluster.admin, workload.volumes[&id].name.clone());
    // A new master would give the session a further term.
    cluster.settle().await;
    workload.unmount(id).await;
    let mut snapshots = vec![admin.create_snapshot(id, SNAPSHOT).await];
    let staged = staged_name(&name, workload.next_number().into());
    let staged = admin.create_plain_volume(&staged).await.id;
    let mount = workload.new_mount(id, Mode::Write).await;
    mount.set_timeout(None).await;
    let edits = workload.draw_file(id, SMALL);
    let saved = workload.try_save(&mount, id, edits).await;
    saved.expect("an edit failed although a quorum exists");
    // The mount reports its timeout, and returns its directory leases.
    cluster.sleep_ms(3_000).await;
    tracing::info!("{} is absent: {plan:?}", mount.machine.name());
    let session = mount.client.latest_session();
    let occupants = cluster.master_state().await.occupants;
    let occupant = session.and_then(|it| occupants.get(&it));
    let host = &occupant.expect("the master records the mount").host;
    mount.machine.pause();
    cluster.sleep_ms(EXPIRY_MS + cluster.within(0..5_000)).await;
    if plan.is_displaced {
        snapshots.push(admin.create_snapshot(id, "during-absence").await);
    }
    check_commands(workload, (id, host), staged, plan).await;
    admin.purge(staged).await;
    if plan.is_released {
        release(workload, id, &mount, host).await;
    } else {
        mount.machine.resume();
        let edits = workload.draw_file(id, SMALL);
        let saved = workload.try_save(&mount, id, edits).await;
        if saved.is_err() || (mount.client.latest_session() != session && !plan.is_displaced) {
            let what = format!("a command ended an absent mount's session: {saved:?}, {plan:?}");
            cluster.journal.violation(what);
        }
        cluster.journal.mark("absent mount returned");
    }
    mount.unmount().await;
    // After a release, the name is another volume's.
    if admin.volume(&name).await.mounts.contains(host) {
        (cluster.journal).violation(format!("an unmounted volume is in use: {name}, {plan:?}"));
    }
    for snapshot in snapshots {
        admin.remove_snapshot(snapshot).await;
    }
}

/// Panics if a command succeeds, because the model cannot follow that.
async fn check_commands(
    workload: &mut Workload,
    (id, host): (VolumeId, &str),
    staged: VolumeId,
    plan: Plan,
) {
    use Command::{Copy, MakeExclusive, Pass, Purge, Remove, Rename, Restore};
    let (cluster, name) = (
        Rc::clone(&workload.cluster),
        workload.volumes[&id].name.clone(),
    );
    let mut commands = vec![Remove, Purge, Rename, Restore, Copy(staged)];
    commands.extend((!plan.is_displaced).then_some(Pass));
    commands.extend((!workload.volumes[&id].is_exclusive).then_some(MakeExclusive));
    cluster.shuffle(&mut commands);
    for command in commands {
        let second = match command {
            MakeExclusive => Some(workload.new_mount(id, Mode::Write).await),
            _ => None,
        };
        let attempt = |access, (name, command): (String, Command)| async move {
            holders(execute(&access, &name, command).await)
        };
        let hosts = (cluster
            .admin
            .retry("volume", (name.clone(), command), attempt))
        .await;
        assert!(
            hosts.iter().any(|it| it == host),
            "a command ignores an absent mount: {command:?} names {hosts:?}, {plan:?}"
        );
        if let Some(second) = second {
            second.unmount().await;
        }
    }
    cluster.journal.mark(match plan.is_displaced {
        true => "commands refused after the session's end",
        false => "commands refused for a retained session",
    });
}

async fn execute(
    access: &Access<SimRuntime>,
    name: &str,
    command: Command,
) -> Result<(), CloneError> {
    let found = volume::find(access, name).await?;
    match command {
        Command::Remove => drop(volume::remove(access, name, false).await?),
        Command::Purge => drop(volume::remove(access, name, true).await?),
        Command::Rename => drop(volume::rename(access, &found, "refused").await?),
        Command::Restore => drop(clones::restore(access, name, SNAPSHOT, &|_| ()).await?),
        Command::Pass => drop(snapshot::create_unless_absent(access, found.id, "refused").await?),
        Command::Copy(new) => drop(succession::begin(access, found.id, new).await?),
        Command::MakeExclusive => {
            volume::configure(access, &found, &[(Setting::Exclusive, true)]).await?;
        }
    }
    Ok(())
}

/// The hosts that a refusal names, and none for a success.
fn holders(result: Result<(), CloneError>) -> Result<Vec<String>, CloneError> {
    match result {
        Ok(()) => Ok(Vec::new()),
        Err(
            CloneError::Mounted(_, hosts)
            | CloneError::Snapshot(SnapshotError::Unresponsive(hosts))
            | CloneError::Volume(
                VolumeError::Mounted { hosts, .. } | VolumeError::SeveralWriters { hosts, .. },
            ),
        ) => Ok(hosts),
        Err(error) => Err(error),
    }
}

/// The advised command frees the volume. The mount then returns to find another volume under the name, and must not use that.
async fn release(workload: &mut Workload, id: VolumeId, mount: &Mount, host: &str) {
    let cluster = Rc::clone(&workload.cluster);
    let release = |access, name: String| async move {
        occupants::release(&access, &volume::find(&access, &name).await?).await
    };
    let name = workload.volumes[&id].name.clone();
    let (hosts, after) = cluster.admin.retry("volume release", name, release).await;
    if !hosts.contains(host) || !after.mounts.is_empty() {
        let what = format!("a release does not free the volume: {hosts:?}, {after:?}");
        cluster.journal.violation(what);
    }
    reused_names::replace_name(workload, id, false).await;
    mount.machine.resume();
    cluster.sleep_ms(3_000).await;
    if mount.make_dir("/late").await.is_ok() {
        let what = "a released mount writes after its volume was renamed";
        cluster.journal.violation(what.into());
    }
    cluster.journal.mark("absent mount released");
}

#[test]
fn no_command_takes_an_absent_writer_for_an_unmounted_one() {
    const MARKS: &[&str] = &["absent mount returned", "absent mount released"];
    check_reaching(&[Feature::Snapshots], 3, MARKS, |workload| {
        Box::pin(async {
            let shared = workload.create_volume("shared", false, false).await;
            let exclusive = workload.create_volume("exclusive", true, true).await;
            for (volume, is_displaced, is_released) in [
                (exclusive, false, false),
                (shared, true, false),
                (shared, false, true),
                (exclusive, true, true),
            ] {
                let plan = Plan {
                    is_displaced,
                    is_released,
                };
                run(workload, volume, plan).await;
            }
            workload.verify_all().await;
            workload.unmount_all().await;
        })
    });
}
