//! A mount with locks is absent for longer than its session. It must lose exactly those that another mount takes (P21).
//!
//! Without a timeout it must also keep its session, and so its unlinked files and its uncommitted changes, unless it is in the way.

use std::rc::Rc;

use futures::future::join;
use polyfs_schema::ids::VolumeId;
use polyfs_schema::limits::LOCK_CALLS_ASKED;
use polyfs_schema::vfs::LockOwner;

use super::actions;
use super::feature::Feature;
use super::model::Edit;
use super::mount::{Mode, Mount, OpenFile, READ_ONLY};
use super::scripted::check_reaching;
use super::workload::{SMALL, Workload};

const OWNER: LockOwner = LockOwner(1);
/// The session term, and the master's delay in noticing its end.
const EXPIRY_MS: usize = 11_500;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Meanwhile {
    Nothing,
    /// Another mount takes and releases the first of the locks.
    Conflict,
    Snapshot,
    Revocation,
}

#[derive(Clone, Copy, Debug)]
struct Plan {
    meanwhile: Meanwhile,
    has_timeout: bool,
    is_delegated: bool,
    /// Nodes fail and regions split during the absence.
    has_faults: bool,
}

pub(super) async fn leave(workload: &mut Workload) {
    let cluster = &workload.cluster;
    let mut kinds = vec![Meanwhile::Nothing, Meanwhile::Conflict, Meanwhile::Conflict];
    kinds.extend(
        cluster
            .has(Feature::Snapshots)
            .then_some(Meanwhile::Snapshot),
    );
    kinds.extend(
        cluster
            .has(Feature::Tokens)
            .then_some(Meanwhile::Revocation),
    );
    let plan = Plan {
        meanwhile: kinds[cluster.within(0..kinds.len())],
        has_timeout: cluster.one_in(2),
        is_delegated: cluster.one_in(2),
        has_faults: cluster.one_in(2),
    };
    run(workload, workload.pick_volume(), plan).await;
}

async fn run(workload: &mut Workload, volume: VolumeId, plan: Plan) {
    let cluster = Rc::clone(&workload.cluster);
    // A new master would give the session a further term.
    cluster.settle().await;
    let mut files = Vec::new();
    for _ in 0..3 {
        let (id, edits) = workload.draw_file(volume, SMALL);
        workload.save(volume, (id, edits)).await;
        files.push((id, workload.volume(volume).tree.file(id).path().to_owned()));
    }
    workload.unmount(volume).await;
    let mount = workload.new_mount(volume, Mode::Write).await;
    if !plan.has_timeout {
        mount.set_timeout(None).await;
    }
    let mut opened = Vec::new();
    for (_, path) in &files {
        opened.push(mount.open_file(path).await.expect("open succeeds"));
    }
    let [wanted, unwanted, unlinked] = opened[..] else {
        unreachable!("there are three files");
    };
    for file in [wanted, unwanted] {
        for _ in 0..if plan.is_delegated {
            LOCK_CALLS_ASKED
        } else {
            1
        } {
            mount.lock(file, OWNER).await.expect("it is free");
        }
    }
    // The mount reports its timeout and its volume.
    cluster.sleep_ms(3_000).await;
    mount.unlink(&files[2].1).await.expect("unlink succeeds");
    mount.fsync(unwanted).await.expect("fsync succeeds");
    workload
        .volume(volume)
        .tree
        .apply(files[2].0, &Edit::Delete);
    // Its directory leases are returned, which the rival would demand.
    cluster.sleep_ms(3_000).await;
    let rival = workload.new_mount(volume, Mode::ReadOnly).await;

    tracing::info!("{} is absent: {plan:?}", mount.machine.name());
    let session = mount.client.latest_session();
    let keeps_session = plan.meanwhile == Meanwhile::Nothing && !plan.has_timeout;
    // The change is in flight or deferred. A split would demand its directory's lease.
    let dir = (keeps_session && !plan.has_faults).then(|| format!("/{}", workload.next_number()));
    let change = async {
        match &dir {
            Some(dir) => mount.make_dir(dir).await.and(mount.fsync(unwanted).await),
            None => Ok(()),
        }
    };
    let absence = async {
        cluster.sleep_ms(cluster.within(1..20)).await;
        mount.machine.pause();
        stay_away(workload, volume, plan, (&rival, &files[0].1)).await;
        mount.machine.resume();
    };
    let (changed, ()) = join(change, absence).await;
    workload.volume(volume).tree.dirs.extend(dir);
    cluster.sleep_ms(3_000).await;

    let journal = &cluster.journal;
    let keeps = check_locks(workload, (volume, &mount), [wanted, unwanted], plan).await;
    let is_retained = mount.client.latest_session() == session;
    if keeps_session {
        let outcome = changed.and(mount.read(unlinked, 0..1).await);
        if !is_retained || outcome.is_err() {
            journal.violation(format!(
                "an unwanted session was ended: {outcome:?} after {plan:?}"
            ));
        }
        journal.mark("session retained beside another mount");
    }
    let has_reclaimed = keeps[1] && !is_retained;
    journal.mark_if(has_reclaimed && !plan.is_delegated, "lock reclaimed");
    journal.mark_if(
        has_reclaimed && plan.is_delegated,
        "delegated lock reclaimed",
    );
    for file in opened {
        let closed = mount.close(file).await;
        tracing::info!("close after the absence: {closed:?}");
    }
    mount.unmount().await;
    rival.unmount().await;
}

/// Each file must be usable and locked, or neither. Returns which of them the mount should have kept.
async fn check_locks(
    workload: &mut Workload,
    (volume, mount): (VolumeId, &Mount),
    files: [OpenFile; 2],
    plan: Plan,
) -> [bool; 2] {
    let mut found = Vec::new();
    for file in files {
        let is_usable = mount.read(file, 0..1).await.is_ok();
        found.push((is_usable, is_locked(workload, volume, file).await));
    }
    let keeps = match plan.meanwhile {
        Meanwhile::Nothing | Meanwhile::Snapshot => [true, true],
        Meanwhile::Conflict => [false, true],
        Meanwhile::Revocation => [false, false],
    };
    if found != keeps.map(|it| (it, it)) {
        let what = format!("mutual exclusion across an absence: {found:?} after {plan:?}");
        workload.cluster.journal.violation(what);
    }
    keeps
}

/// What the cluster does while the mount is paused.
async fn stay_away(
    workload: &mut Workload,
    volume: VolumeId,
    plan: Plan,
    (rival, wanted): (&Mount, &str),
) {
    let cluster = Rc::clone(&workload.cluster);
    cluster.sleep_ms(EXPIRY_MS + cluster.within(0..5_000)).await;
    match plan.meanwhile {
        Meanwhile::Nothing => {}
        Meanwhile::Conflict => {
            let file = rival.open_with(wanted, READ_ONLY).await;
            let file = file.expect("open succeeds");
            let taken = rival.try_share(file, OWNER).await;
            if taken.is_err() {
                let what = format!("an absent mount's lock is in the way: {taken:?}, {plan:?}");
                cluster.journal.violation(what);
            }
            rival.close(file).await.expect("close succeeds");
            cluster.journal.mark("lock lost to a released one");
        }
        Meanwhile::Snapshot => drop(workload.snapshot(volume).await),
        Meanwhile::Revocation => {
            let token = workload.volume(volume).token.take();
            cluster
                .admin
                .revoke_token(token.expect("the mount has one"))
                .await;
            cluster.journal.mark("absent mount revoked");
        }
    }
    if plan.has_faults {
        actions::split(workload).await;
        cluster.bed.fault_round().await;
        cluster.settle().await;
    }
}

/// Whether a third mount finds the file locked.
async fn is_locked(workload: &mut Workload, volume: VolumeId, file: OpenFile) -> bool {
    let observer = workload.new_mount(volume, Mode::ReadOnly).await;
    let is_locked = observer.is_locked(file.ino).await;
    observer.unmount().await;
    is_locked.expect("the test of a lock succeeds")
}

#[test]
fn an_absent_mount_loses_only_what_another_takes() {
    const FEATURES: &[Feature] = &[Feature::Tokens, Feature::Snapshots, Feature::Splits];
    const MARKS: &[&str] = &["lock reclaimed", "delegated lock reclaimed"];
    check_reaching(FEATURES, 3, MARKS, |workload| {
        Box::pin(async {
            let shared = workload.create_volume("shared", false, false).await;
            let exclusive = workload.create_volume("exclusive", true, true).await;
            for (volume, meanwhile, has_timeout, is_delegated, has_faults) in [
                (shared, Meanwhile::Conflict, false, false, false),
                (exclusive, Meanwhile::Conflict, false, true, false),
                (shared, Meanwhile::Conflict, true, true, true),
                (shared, Meanwhile::Nothing, false, true, true),
                (exclusive, Meanwhile::Nothing, false, false, false),
                (exclusive, Meanwhile::Snapshot, false, false, false),
                (shared, Meanwhile::Revocation, false, false, false),
            ] {
                let plan = Plan {
                    meanwhile,
                    has_timeout,
                    is_delegated,
                    has_faults,
                };
                run(workload, volume, plan).await;
            }
            workload.verify_all().await;
            workload.unmount_all().await;
        })
    });
}
