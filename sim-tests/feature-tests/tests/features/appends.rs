//! Runs of synced appends, whose size only the data region knows until the file's tail is closed (P17).

use std::rc::Rc;

use polyfs_schema::error::FsError;
use polyfs_schema::ids::VolumeId;
use polyfs_schema::volume::Quota;

use super::feature::Feature;
use super::model::{Edit, FileId};
use super::mount::{Mode, Mount, OpenFile};
use super::recovery::{self, CATCH_UP_MS};
use super::scripted::check;
use super::workload::{SMALL, WIDE_QUOTA, Workload};

/// A page in SQLite's write-ahead log.
const FRAME_BYTES: usize = 4_120;

/// A file that the volume's long-lived mount has open.
struct Log {
    volume: VolumeId,
    id: FileId,
    mount: Mount,
    file: OpenFile,
}

impl Log {
    /// Opens an existing file, or else a new one.
    async fn open(workload: &mut Workload, volume: VolumeId, existing: Option<FileId>) -> Self {
        let (new, edits) = workload.draw_file(volume, SMALL);
        if existing.is_none() {
            workload.save(volume, (new, edits)).await;
        }
        let (id, mount) = (existing.unwrap_or(new), workload.take_mount(volume).await);
        let path = workload.volume(volume).tree.file(id).path().to_owned();
        let file = mount.open_file(&path).await.expect("open succeeds");
        Self {
            volume,
            id,
            mount,
            file,
        }
    }

    /// Appends to a random file. Also returns whether its tail is open then.
    async fn appended(workload: &mut Workload) -> (Self, bool) {
        let volume = workload.pick_volume();
        let existing = workload.pick_file(volume);
        let log = Self::open(workload, volume, existing).await;
        let count = workload.cluster.within(3..6);
        log.append(workload, count).await.expect("appends succeed");
        let is_open = workload.cluster.has_open_tail(log.file.ino);
        (log, is_open)
    }

    async fn edit(&self, workload: &mut Workload, edit: Edit) -> Result<(), FsError> {
        self.mount.apply(self.file, "", &edit).await?;
        self.mount.fsync(self.file).await?;
        tracing::info!("synced in {:?}: f{}: {edit:?}", self.volume, self.id);
        workload.volume(self.volume).tree.apply(self.id, &edit);
        Ok(())
    }

    async fn append(&self, workload: &mut Workload, count: usize) -> Result<(), FsError> {
        for _ in 0..count {
            let frame = workload.cluster.bytes(FRAME_BYTES..FRAME_BYTES + 1);
            // Salvage cannot tell zeros at the end from padding.
            let frame = frame.iter().map(|byte| byte | 1).collect();
            self.edit(workload, Edit::Append(frame)).await?;
        }
        Ok(())
    }

    async fn close(self, workload: &mut Workload) {
        self.mount.close(self.file).await.expect("close succeeds");
        workload.volume(self.volume).mount = Some(self.mount);
    }
}

/// Another mount reads the file, a snapshot or a truncation follows, or the next action meets the open tail.
pub(super) async fn leave_open(workload: &mut Workload) {
    let ((log, is_open), cluster) = (Log::appended(workload).await, Rc::clone(&workload.cluster));
    let mark = match cluster.within(0..4) {
        0 => {
            let reader = workload.new_mount(log.volume, Mode::ReadOnly).await;
            log.append(workload, 2).await.expect("appends succeed");
            workload.verify_through(&reader, log.volume).await;
            reader.unmount().await;
            "open tail read elsewhere"
        }
        1 if cluster.has(Feature::Snapshots) => {
            let snapshot = workload.snapshot(log.volume).await;
            log.append(workload, 2).await.expect("appends succeed");
            workload.verify_snapshot(snapshot).await;
            "snapshot with an open tail"
        }
        2 => {
            let size = workload.volume(log.volume).tree.file(log.id).size();
            let edit = Edit::Truncate(size - 3 * FRAME_BYTES + 1);
            log.edit(workload, edit).await.expect("truncate succeeds");
            log.append(workload, 2).await.expect("appends succeed");
            "open tail truncated"
        }
        _ => "tail left open",
    };
    cluster.journal.mark_if(is_open, mark);
    log.close(workload).await;
}

/// The writer crashes or is paused. Readers and snapshots must have every synced append.
pub(super) async fn interrupt(workload: &mut Workload) {
    let ((log, is_open), cluster) = (Log::appended(workload).await, Rc::clone(&workload.cluster));
    let volume = log.volume;
    if cluster.one_in(2) {
        drop(log);
        (cluster.journal).mark_if(is_open, "writer crashed with an open tail");
        if cluster.has(Feature::Snapshots) && cluster.one_in(2) {
            let snapshot = workload.snapshot(volume).await;
            workload.verify_snapshot(snapshot).await;
        }
        workload.verify(volume).await;
        return;
    }
    log.mount.machine.pause();
    let reader = workload.new_mount(volume, Mode::ReadOnly).await;
    workload.verify_through(&reader, volume).await;
    log.mount.machine.resume();
    (cluster.journal).mark_if(is_open, "writer paused with an open tail");
    log.append(workload, 3).await.expect("appends resume");
    workload.verify_through(&reader, volume).await;
    reader.unmount().await;
    log.close(workload).await;
}

pub(super) async fn crash_before_quorum_loss(workload: &mut Workload) {
    let (log, is_open) = Log::appended(workload).await;
    drop(log);
    let cluster = &workload.cluster;
    cluster.sleep_ms(CATCH_UP_MS).await;
    (cluster.journal).mark_if(is_open, "quorum lost with an open tail");
}

async fn new_log(workload: &mut Workload) -> Log {
    let volume = workload.create_volume("data", false, false).await;
    Log::open(workload, volume, None).await
}

/// Crashes a writer whose tail is open.
async fn crash(workload: &mut Workload) -> (VolumeId, FileId, OpenFile) {
    let log = new_log(workload).await;
    log.append(workload, 5).await.expect("appends succeed");
    assert!(workload.cluster.has_open_tail(log.file.ino));
    (log.volume, log.id, log.file)
}

/// The appends cross a chunk boundary, and last several seconds.
async fn count_entries(workload: &mut Workload) {
    const APPENDS: u64 = 300;
    let (log, cluster) = (new_log(workload).await, Rc::clone(&workload.cluster));
    let before = cluster.entries();
    for _ in 0..APPENDS {
        log.append(workload, 1).await.expect("appends succeed");
        cluster.sleep_ms(10).await;
    }
    cluster.sleep_ms(1_200).await;
    let entries = cluster.entries() - before;
    println!("{entries} entries for {APPENDS} synced appends");
    assert!(
        (APPENDS..=APPENDS * 6 / 5).contains(&entries),
        "{entries} entries"
    );
    assert!(
        !cluster.has_open_tail(log.file.ino),
        "an idle tail stays open"
    );
    workload.verify(log.volume).await;
    log.close(workload).await;
}

#[test]
fn a_synced_append_costs_little_more_than_one_entry() {
    check(&[], 3, |workload| Box::pin(count_entries(workload)));
}

#[test]
fn another_mount_has_the_appends_of_a_crashed_writer() {
    check(&[], 3, |workload| {
        Box::pin(async move {
            let (volume, ..) = crash(workload).await;
            workload.verify(volume).await;
        })
    });
}

#[test]
fn a_snapshot_has_the_appends_of_a_crashed_writer() {
    check(&[], 3, |workload| {
        Box::pin(async move {
            let (volume, ..) = crash(workload).await;
            let snapshot = workload.snapshot(volume).await;
            workload.verify_snapshot(snapshot).await;
        })
    });
}

#[test]
fn recover_and_salvage_find_the_appends_of_an_open_tail() {
    check(&[], 3, |workload| {
        Box::pin(async move {
            let (volume, id, file) = crash(workload).await;
            workload.cluster.sleep_ms(CATCH_UP_MS).await;
            assert!(workload.cluster.has_open_tail(file.ino));
            workload.trees().for_each(|tree| tree.forget_history());
            let size = workload.volume(volume).tree.file(id).size();
            workload.must_salvage.push((file.ino, size));
            assert!(recovery::recover_from(workload, vec![0]).await);
        })
    });
}

#[test]
fn appends_near_a_quota_are_charged_before_they_are_acknowledged() {
    check(&[], 3, |workload| {
        Box::pin(async move {
            let (log, cluster) = (new_log(workload).await, Rc::clone(&workload.cluster));
            let bytes = Some(100_000);
            let quota = Quota {
                bytes,
                ..WIDE_QUOTA
            };
            cluster.admin.set_quota("data", quota).await;
            cluster.sleep_ms(3_000).await;
            cluster.may_lose_writes.set(true);
            log.append(workload, 5).await.expect("appends succeed");
            let refused = log.append(workload, 100).await;
            assert_eq!(refused, Err(FsError::QuotaExceeded), "quota not enforced");
            log.mount.unmount().await;
            workload.verify(log.volume).await;
        })
    });
}
