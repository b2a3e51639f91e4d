//! Two programs take turns at a locked file. Each must find what the other wrote, and never hold the lock beside it.
//! A lock on an exclusive volume must also outlast an outage.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::join;
use polyfs_schema::error::FsError;
use polyfs_schema::ids::VolumeId;
use polyfs_schema::limits::LOCK_CALLS_ASKED;
use polyfs_schema::vfs::LockOwner;

use super::cluster::Cluster;
use super::model::{Edit, FileId};
use super::mount::{Mode, Mount, OpenFile};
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

/// A lock that the writer of an exclusive volume holds through an outage. The master retains the session, unless a snapshot
/// ends it: then the mount reclaims the lock (P21).
pub(super) struct HeldLock {
    volume: VolumeId,
    file: OpenFile,
}

impl HeldLock {
    const OWNER: LockOwner = LockOwner(2);

    pub(super) async fn if_exclusive(
        workload: &mut Workload,
        mount: &Mount,
        volume: VolumeId,
        id: FileId,
    ) -> Option<Self> {
        if !workload.volumes[&volume].is_exclusive {
            return None;
        }
        let path = workload.volume(volume).tree.file(id).path();
        let file = mount.open_file(path).await.expect("open succeeds");
        let is_delegated = workload.cluster.one_in(2);
        for _ in 0..if is_delegated { LOCK_CALLS_ASKED } else { 1 } {
            mount.lock(file, Self::OWNER).await.expect("it is free");
        }
        Some(Self { volume, file })
    }

    /// The lock excludes local and remote programs, unless deferred changes were lost: then its owner gets EIO.
    pub(super) async fn check_and_release(self, workload: &mut Workload, mount: &Mount) {
        let Self { volume, file } = self;
        let reader = workload.new_mount(volume, Mode::ReadOnly).await;
        let found = (
            mount.is_locked(file.ino).await,
            reader.is_locked(file.ino).await,
            mount.lock(file, Self::OWNER).await,
            mount.unlock(file, Self::OWNER).await,
            reader.is_locked(file.ino).await,
        );
        let expected = match mount.client.deferred_stats().losses {
            0 => (Ok(true), Ok(true), Ok(()), Ok(()), Ok(false)),
            _ => (Ok(false), Ok(false), Err(FsError::Io), Ok(()), Ok(false)),
        };
        if found != expected {
            (workload.cluster.journal)
                .violation(format!("wrong lock state after an outage: {found:?}"));
        }
        let closed = mount.close(file).await;
        tracing::info!("close of the locked file: {closed:?}");
        reader.unmount().await;
    }
}
