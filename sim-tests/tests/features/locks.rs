//! Two programs take turns at a locked file. Each must find what the other wrote, and never hold the lock beside it.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::join;
use polyfs_schema::error::FsError;
use polyfs_schema::vfs::LockOwner;

use super::cluster::Cluster;
use super::model::Edit;
use super::mount::{Mode, Mount};
use super::workload::{SMALL, Workload};

const RECORD_BYTES: usize = 100;
/// How long each turn of a program keeps the lock. The short turns earn delegations, and the long ones make the other wait.
const TURNS_MS: [usize; 6] = [0, 0, 0, 700, 700, 700];
/// A waiter polls at intervals of 100 to 500 ms, so it is seldom this prompt unless it is notified.
const PROMPT: Duration = Duration::from_millis(60);
/// So many prompt hand-overs are no coincidence.
const PROMPT_MIN: usize = 4;

/// What the programs share.
struct Contest<'a> {
    cluster: &'a Cluster,
    path: String,
    /// The start of the file.
    record: RefCell<Bytes>,
    is_locked: Cell<bool>,
    /// When the last turn began to unlock, if it was a long one.
    released: Cell<Option<Duration>>,
    prompt_hand_overs: Cell<usize>,
}

impl Contest<'_> {
    async fn run(&self, mount: &Mount, owner: LockOwner) -> Result<(), FsError> {
        let (cluster, file) = (self.cluster, mount.open_file(&self.path).await?);
        for millis in TURNS_MS {
            let asked = cluster.world().now();
            mount.lock(file, owner).await?;
            let now = cluster.world().now();
            if (self.released.take()).is_some_and(|at| asked < at && now <= at + PROMPT) {
                self.prompt_hand_overs.update(|count| count + 1);
            }
            if self.is_locked.replace(true) {
                (cluster.journal).violation(format!("two lock holders: of {}", self.path));
            }
            let found = mount.read(file, 0..RECORD_BYTES).await?;
            let record = cluster.bytes(RECORD_BYTES..RECORD_BYTES + 1);
            if found != self.record.replace(record.clone()) {
                (cluster.journal).violation(format!("stale read under a lock: {}", self.path));
            }
            (mount.apply(file, &self.path, &Edit::Write(0, record))).await?;
            mount.fsync(file).await?;
            cluster.sleep_ms(millis).await;
            self.is_locked.set(false);
            (self.released).set((millis > 0).then(|| cluster.world().now()));
            mount.unlock(file, owner).await?;
            cluster.sleep_ms(millis / 4).await;
        }
        mount.close(file).await
    }
}

/// The programs use two mounts, or the only one of an exclusive volume.
pub(super) async fn take_turns(workload: &mut Workload) {
    let (cluster, volume) = (Rc::clone(&workload.cluster), workload.pick_volume());
    let (file, mut edits) = workload.draw_file(volume, SMALL);
    let record = cluster.bytes(RECORD_BYTES..RECORD_BYTES + 1);
    edits.push(Edit::Write(0, record.clone()));
    workload.save(volume, (file, edits)).await;
    let first = workload.take_mount(volume).await;
    let second = match workload.volumes[&volume].is_exclusive {
        true => None,
        false => Some(workload.new_mount(volume, Mode::Write).await),
    };
    let contest = Contest {
        cluster: &cluster,
        path: workload.volume(volume).tree.file(file).path().into(),
        record: record.into(),
        is_locked: false.into(),
        released: None.into(),
        prompt_hand_overs: 0.into(),
    };
    let results = join(
        contest.run(&first, LockOwner(2)),
        contest.run(second.as_ref().unwrap_or(&first), LockOwner(3)),
    );
    assert_eq!(
        results.await,
        (Ok(()), Ok(())),
        "a call on a locked file failed"
    );
    let prompt = contest.prompt_hand_overs.get();
    tracing::info!("{}: {prompt} prompt hand-overs of the lock", contest.path);
    let mark = match second {
        Some(second) => {
            second.unmount().await;
            "lock waiters notified by the region"
        }
        None => "lock waiters of one mount notified",
    };
    cluster.journal.mark_if(prompt >= PROMPT_MIN, mark);
    let model = workload.volume(volume);
    model
        .tree
        .apply(file, &Edit::Write(0, contest.record.take()));
    model.mount = Some(first);
}
