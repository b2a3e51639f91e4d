//! The queries of an incremental backup. A page that it would not read again must equal that of the earlier snapshot.

use std::collections::BTreeSet;
use std::rc::Rc;

use polyfs_schema::clone::{CloneQuery, CloneReply};
use polyfs_schema::limits::PAGE_BYTES;
use polyfs_schema::old_pages::PageMask;
use polyfs_schema::place::Ino;
use polyfs_schema::request::{
    Answer, ChunkName, DataQuery, DataReply, MetaQuery, MetaReply, RequestBody, Space,
};
use polyfs_schema::snapshot::VolumeEra;

use super::admin::Admin;
use super::model::{CHUNK, Found, overwrite};
use super::workload::Workload;

/// Compares a new snapshot with an earlier one, and then removes that. Any other action may lie between the two.
pub(super) async fn increment(workload: &mut Workload) {
    let (cluster, volume) = (Rc::clone(&workload.cluster), workload.pick_volume());
    let snapshots = workload.snapshots.keys().copied();
    let earlier = match cluster.pick(snapshots.filter(|it| it.volume == volume)) {
        Some(id) => id,
        None => workload.snapshot(volume).await,
    };
    let sealed = cluster.sealed_inodes();
    for _ in 0..3 {
        let edits = workload.draw_edit(volume);
        workload.save(volume, edits).await;
    }
    let later = workload.snapshot(volume).await;
    let edits = workload.draw_edit(volume);
    workload.save(volume, edits).await;

    let old = workload.verify_snapshot(earlier).await;
    let new = workload.verify_snapshot(later).await;
    let (admin, journal) = (&cluster.admin, &cluster.journal);
    for (id, file) in &new.files {
        let Some(before) = old.files.get(id) else {
            continue;
        };
        let stored = chunks(admin, earlier, before.ino).await;
        let current = chunks(admin, later, file.ino).await;
        for (chunk, origin) in stored.intersection(&current) {
            let changed = match origin {
                Some(_) => PageMask::NONE,
                None => changed_pages(admin, earlier, later, *chunk).await,
            };
            let different = different_pages(before, file, chunk.number);
            if different.without(changed) != PageMask::NONE {
                journal.violation(format!(
                    "a backup misses a change: {chunk:?}, {earlier:?} to {later:?}, {different:?}, reported {changed:?}"
                ));
            }
            if different != PageMask::NONE {
                journal.mark("changed pages reported");
                journal.mark_if(sealed.contains(&file.ino), "changed pages of a sealed file");
            }
        }
    }
    admin.remove_snapshot(earlier).await;
    workload.snapshots.remove(&earlier);
}

/// A file's chunks, each with the snapshot that it is borrowed from.
async fn chunks(
    admin: &Admin,
    snapshot: VolumeEra,
    ino: Ino,
) -> BTreeSet<(ChunkName, Option<VolumeEra>)> {
    let query = RequestBody::MetaQuery(MetaQuery::Clone(CloneQuery::Inode {
        snapshot,
        ino,
        from: 0,
    }));
    let answer = admin.query(snapshot, (Space::Meta, ino.place()), query);
    let image = match answer.await {
        Answer::Meta(Ok(MetaReply::Clone(CloneReply::Inode(image)))) => image,
        other => panic!("cannot export {ino:?} at {snapshot:?}: {other:?}"),
    };
    let mut all = BTreeSet::new();
    for base in &image.layout.bases {
        let origin = Some(base.origin.snapshot).filter(|it| *it != snapshot);
        all.extend(base.chunks().map(|it| (base.origin.chunk(it), origin)));
    }
    all
}

async fn changed_pages(
    admin: &Admin,
    earlier: VolumeEra,
    later: VolumeEra,
    chunk: ChunkName,
) -> PageMask {
    let chunks = vec![(chunk, earlier.era)];
    let query = RequestBody::DataQuery(DataQuery::Changed { chunks });
    match admin
        .query(later, (Space::Data, chunk.place()), query)
        .await
    {
        Answer::Data(Ok(DataReply::Changed(masks))) => masks[0],
        other => panic!("cannot compare {chunk:?} at {later:?}: {other:?}"),
    }
}

/// The pages of a chunk that differ within the shorter size. A backup reads what lies beyond that in any case.
fn different_pages(old: &Found, new: &Found, number: u64) -> PageMask {
    let start = usize::try_from(number).expect("files are small") * CHUNK;
    let [old, new] = [old, new].map(|file| {
        let mut content = Vec::new();
        for (offset, bytes) in &file.parts {
            overwrite(&mut content, *offset, bytes);
        }
        content.resize(old.size.min(new.size).clamp(start, start + CHUNK), 0);
        content.split_off(start)
    });
    let pages = (0..).zip(old.chunks(PAGE_BYTES).zip(new.chunks(PAGE_BYTES)));
    let different = pages.filter(|(_, (old, new))| old != new);
    different.fold(PageMask::NONE, |all, (page, _)| {
        all.with(PageMask::of(page..page + 1))
    })
}
