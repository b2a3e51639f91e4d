//! The wall clock of a node or a mount is a year off, and is then corrected. File times must return to real time.

use std::rc::Rc;
use std::time::Duration;

use polyfs_region::offline;
use polyfs_schema::attr::Attr;
use polyfs_schema::ids::VolumeId;
use polyfs_schema::place::Places;
use polyfs_schema::request::Space;
use polyfs_schema::time::Timestamp;
use polyfs_schema::vfs::Call;

use super::cluster::Cluster;
use super::feature::Feature;
use super::model::{Edit, FileId};
use super::workload::{SMALL, Workload};
use super::{outage, scripted};

const YEAR_NANOS: i64 = 365 * 86_400 * 1_000_000_000;
/// Longer than a mount waits after a region has declined to set a file's times back.
const RETRY_MS: usize = 11_000;
/// Enough new files to reach every data region of a volume.
const FILES_MAX: usize = 200;

pub(super) async fn and_back(workload: &mut Workload) {
    let cluster = &workload.cluster;
    let node = (!cluster.one_in(3)).then(|| cluster.within(0..cluster.bed.machines().len()));
    let offset = if cluster.one_in(3) {
        -YEAR_NANOS
    } else {
        YEAR_NANOS
    };
    jump(workload, node, offset).await;
}

/// Without a node, the mount's clock jumps.
async fn jump(workload: &mut Workload, node: Option<usize>, offset_nanos: i64) {
    let (cluster, volume) = (Rc::clone(&workload.cluster), workload.pick_volume());
    let (mount, journal) = (workload.take_mount(volume).await, &cluster.journal);
    let machine = node
        .map_or(&mount.machine, |it| &cluster.bed.machines()[it])
        .clone();
    workload.volume(volume).mount = Some(mount);
    let now = || machine.clock().now().wall;

    tracing::info!(?node, offset_nanos, "a clock jumps");
    machine.clock().set_wall_skew(offset_nanos);
    journal.mark_if(offset_nanos < 0, "clock behind");
    for _ in 0..2 {
        let edits = workload.draw_edit(volume);
        workload.save(volume, edits).await;
    }
    let misdated = [
        create(workload, volume).await,
        create(workload, volume).await,
    ];
    let snapshot = outage::maybe_snapshot(workload, volume).await;
    cluster.sleep_ms(2_000).await;

    machine.clock().set_wall_skew(0);
    cluster.sleep_ms(RETRY_MS).await;
    journal.mark_if(
        is_ahead(&cluster, (Space::Meta, Places::ALL), now()),
        "region clock ahead",
    );
    let corrected = now();
    let check = |attr: Attr| {
        let is_wrong = |it: Timestamp| it.is_far_after(now()) || corrected.is_far_after(it);
        if is_wrong(attr.mtime) || is_wrong(attr.ctime) {
            journal.violation(format!(
                "file times do not return to real time: {attr:?} at {:?}",
                now()
            ));
        }
    };
    for file in misdated {
        let before = stat(workload, volume, file).await;
        journal.mark_if(
            before.mtime.is_far_after(now()),
            "file from the future written",
        );
        let write = Edit::Write(0, cluster.bytes(1..3_000));
        workload.save(volume, (file, vec![write])).await;
        check(stat(workload, volume, file).await);
    }
    // A data region's clock returns with its next write. Until then, `recover` could not find missed appends by it.
    let mut volumes = Vec::from_iter(workload.volumes.keys().copied());
    volumes.sort_by_key(|it| *it != volume);
    for id in volumes {
        let is_wrong = || {
            is_ahead(
                &cluster,
                (Space::Data, id.pool().unwrap_or(Places::ALL)),
                now(),
            )
        };
        for count in 0..FILES_MAX {
            if (count >= 3 || id != volume) && !is_wrong() {
                break;
            }
            let file = create(workload, id).await;
            check(stat(workload, id, file).await);
            workload.save(id, (file, vec![Edit::Delete])).await;
        }
        if is_wrong() {
            journal.violation("a data region's clock does not return to real time".into());
        }
    }
    if let Some(snapshot) = snapshot {
        workload.verify_snapshot(snapshot).await;
    }
}

async fn create(workload: &mut Workload, volume: VolumeId) -> FileId {
    let (file, edits) = workload.draw_file(volume, SMALL);
    workload.save(volume, (file, edits)).await;
    file
}

async fn stat(workload: &mut Workload, volume: VolumeId, file: FileId) -> Attr {
    let ino = workload.volume(volume).tree.file(file).ino;
    let (ino, mount) = (
        ino.expect("it was saved"),
        workload.take_mount(volume).await,
    );
    let attr = mount.attr(Call::GetAttr { ino }).await;
    workload.volume(volume).mount = Some(mount);
    attr.expect("a stat failed although a quorum exists")
}

/// Whether the clock of any region within these places is more than a day ahead.
fn is_ahead(cluster: &Cluster, (space, places): (Space, Places), now: Timestamp) -> bool {
    let clocks = cluster.collect(|state| {
        let region = polyfs_region::descriptor(state)?;
        let is_wanted = region.space == space && places.covers(region.places);
        Ok(Vec::from_iter(
            offline::last_entry_time(state)?.filter(|_| is_wanted),
        ))
    });
    clocks
        .iter()
        .any(|it| *it > now + Duration::from_secs(86_400))
}

#[test]
fn file_times_return_after_each_clock_was_a_year_ahead() {
    scripted::check(&[Feature::Snapshots], 3, |workload| {
        Box::pin(async {
            workload.create_volume("data", false, false).await;
            for node in [Some(0), Some(1), Some(2), None] {
                jump(workload, node, YEAR_NANOS).await;
            }
            workload.unmount_all().await;
        })
    });
}
