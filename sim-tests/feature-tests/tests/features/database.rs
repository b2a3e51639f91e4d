//! What a database does to a large sparse file: checkpoints, concurrent synced writes, and commits among reads and copies.

use std::cell::RefCell;
use std::cmp::Reverse;
use std::rc::Rc;

use bytes::Bytes;
use futures::future::{Either, join, join_all, select};
use polyfs_schema::ids::VolumeId;
use polyfs_schema::limits::PAGE_BYTES;
use polyfs_schema::vfs::OpenFlags;

use super::cluster::Cluster;
use super::feature::Feature;
use super::model::{CHUNK, Edit, FileId};
use super::mount::{Mode, Mount, OpenFile};
use super::scripted::check;
use super::workload::{SEALABLE, SMALL, Workload};

/// The chunks that get pages, with holes between them.
const NEAR: &[usize] = &[0, 2, 4];
/// The last lies at another place, and so often in another region. It is rare, because the model stores holes too.
const FAR: &[usize] = &[0, 2, 16];
/// Pages are drawn from this many at the start of each chunk, so that they are often overwritten.
const PAGES_PER_CHUNK: usize = 16;
const WRITERS: usize = 4;

/// An offset and its bytes.
type Page = (usize, Bytes);

/// Distinct pages, in random order.
fn draw_pages(cluster: &Cluster, chunks: &[usize], count: usize) -> Vec<Page> {
    let mut offsets = Vec::new();
    for chunk in chunks {
        offsets.extend((0..PAGES_PER_CHUNK).map(|page| chunk * CHUNK + page * PAGE_BYTES));
    }
    cluster.shuffle(&mut offsets);
    let fill = |offset| (offset, cluster.bytes(PAGE_BYTES..PAGE_BYTES + 1));
    offsets.into_iter().take(count).map(fill).collect()
}

/// Whether the work ends within a random time.
async fn is_done_within(cluster: &Cluster, millis_max: usize, work: impl Future) -> bool {
    let timeout = cluster.sleep_ms(cluster.within(0..millis_max));
    matches!(
        select(Box::pin(work), Box::pin(timeout)).await,
        Either::Left(_)
    )
}

/// A file that the volume's long-lived mount has open. Dropping it crashes that mount.
struct Table {
    volume: VolumeId,
    id: FileId,
    mount: Mount,
    file: OpenFile,
}

impl Table {
    /// Opens a random file, which may be inline, sealed or cloned.
    async fn open(workload: &mut Workload, volume: VolumeId, flags: OpenFlags) -> Self {
        let id = match workload.pick_file(volume) {
            Some(id) => id,
            None => {
                let (id, edits) = workload.draw_file(volume, SMALL);
                workload.save(volume, (id, edits)).await;
                id
            }
        };
        let mount = workload.take_mount(volume).await;
        let path = workload.volume(volume).tree.file(id).path().to_owned();
        let file = mount.open_with(&path, flags).await.expect("open succeeds");
        Self {
            volume,
            id,
            mount,
            file,
        }
    }

    async fn write(&self, pages: &[Page]) {
        let edit = Edit::Pages(pages.to_vec());
        self.mount
            .apply(self.file, "", &edit)
            .await
            .expect("writes succeed");
    }

    async fn commit(&self, pages: &[Page]) {
        self.write(pages).await;
        self.mount.fsync(self.file).await.expect("fsync succeeds");
    }

    /// Tells the model that these pages are durable.
    fn record(&self, workload: &mut Workload, pages: Vec<Page>) {
        let edit = Edit::Pages(pages);
        tracing::info!("synced in {:?}: f{}: {edit:?}", self.volume, self.id);
        workload.volume(self.volume).tree.apply(self.id, &edit);
    }

    async fn expect(&self, (offset, bytes): &Page) {
        let found = self
            .mount
            .read(self.file, *offset..offset + bytes.len())
            .await;
        assert!(
            found.as_ref() == Ok(bytes),
            "stale or failed read at {offset} of f{}",
            self.id
        );
    }

    async fn close(self, workload: &mut Workload) {
        self.mount.close(self.file).await.expect("close succeeds");
        workload.volume(self.volume).mount = Some(self.mount);
    }

    /// Any of the unacknowledged pages may survive, but none may appear after the first read.
    /// The first may have grown the file alone, which leaves holes at the others.
    async fn crash(self, workload: &mut Workload, pages: Vec<Page>) {
        let first = Edit::Pages(pages.iter().take(1).cloned().collect());
        let (volume, id, edit) = (self.volume, self.id, Edit::Pages(pages));
        tracing::info!("crashed in {volume:?}: f{id}: {edit:?}");
        drop(self);
        workload.volume(volume).tree.apply_perhaps(id, &first);
        workload.volume(volume).tree.apply_perhaps(id, &edit);
        workload.verify(volume).await;
    }
}

/// Writes pages into holes and over data, and syncs them at once.
pub(super) async fn checkpoint(workload: &mut Workload) {
    let (cluster, volume) = (Rc::clone(&workload.cluster), workload.prefer_clone());
    let table = Table::open(workload, volume, OpenFlags::READ_WRITE).await;
    let is_sealed = cluster.sealed_inodes().contains(&table.file.ino);
    let is_borrowed = std::mem::take(&mut workload.volume(volume).tree.file(table.id).is_borrowed);
    let chunks = if cluster.one_in(8) { FAR } else { NEAR };
    for count in [12, 24] {
        let pages = draw_pages(&cluster, chunks, count);
        table.commit(&pages).await;
        table.record(workload, pages);
    }
    cluster
        .journal
        .mark_if(is_sealed, "checkpoint of a sealed file");
    cluster
        .journal
        .mark_if(is_borrowed, "checkpoint of a cloned file");
    table.close(workload).await;
}

pub(super) async fn crash_in_checkpoint(workload: &mut Workload) {
    let (cluster, volume) = (Rc::clone(&workload.cluster), workload.pick_volume());
    let table = Table::open(workload, volume, OpenFlags::READ_WRITE).await;
    if cluster.one_in(2) {
        // The holes then lie inside the file, where a takeover does not free them.
        let end = draw_pages(&cluster, &[5], 1);
        table.commit(&end).await;
        table.record(workload, end);
    }
    let pages = draw_pages(&cluster, NEAR, 24);
    table.write(&pages).await;
    if is_done_within(&cluster, 30, table.commit(&[])).await {
        table.record(workload, pages.clone());
    } else {
        cluster.journal.mark("writer crashed in a checkpoint");
    }
    table.crash(workload, pages).await;
}

/// Threads share commits through O_DIRECT, O_SYNC or fsync. Each acknowledged page must survive a crash among them.
pub(super) async fn write_concurrently(workload: &mut Workload) {
    let (cluster, volume) = (Rc::clone(&workload.cluster), workload.pick_volume());
    let (direct, sync) = (cluster.one_in(2), cluster.one_in(2));
    let flags = OpenFlags {
        direct,
        sync,
        ..OpenFlags::READ_WRITE
    };
    let table = Table::open(workload, volume, flags).await;
    let (pages, durable) = (
        draw_pages(&cluster, NEAR, 4 * WRITERS),
        RefCell::new(Vec::<Page>::new()),
    );
    let writers = pages.chunks(pages.len() / WRITERS).map(|own| {
        let (table, durable) = (&table, &durable);
        async move {
            for page in own.chunks(1) {
                match direct || sync {
                    true => table.write(page).await,
                    false => table.commit(page).await,
                }
                durable.borrow_mut().extend_from_slice(page);
                table.expect(&page[0]).await;
            }
        }
    });
    let is_done = is_done_within(&cluster, 300, join_all(writers)).await;
    let durable = durable.take();
    let mut in_flight: Vec<Page> = pages
        .chunks(pages.len() / WRITERS)
        .filter_map(|own| own.iter().find(|page| !durable.contains(page)).cloned())
        .collect();
    in_flight.sort_by_key(|page| Reverse(page.0));
    table.record(workload, durable);
    if is_done {
        cluster.journal.mark("concurrent synced writes");
        table.close(workload).await;
    } else {
        cluster.journal.mark("writer crashed among synced writes");
        table.crash(workload, in_flight).await;
    }
}

/// Each read follows a commit at once, when a local follower may lack it.
pub(super) async fn read_between_commits(workload: &mut Workload) {
    let (cluster, volume) = (Rc::clone(&workload.cluster), workload.pick_volume());
    // Only then do the nodes have machine IDs, from 1 to 3.
    let is_local = cluster.has(Feature::SharedMachines);
    if is_local {
        workload.unmount(volume).await;
        let guest = cluster.idle_guests.borrow()[0].clone();
        cluster
            .world()
            .network()
            .set_machine_id(&guest, cluster.within(1..4) as u128);
    }
    let table = Table::open(workload, volume, OpenFlags::READ_WRITE).await;
    let mut pages = draw_pages(&cluster, NEAR, 9);
    table.commit(&pages).await;
    table.record(workload, pages.clone());
    // The mount learns which nodes are local.
    cluster.sleep_ms(1_100).await;
    // A page changes only once, so that the model has every version that a lagging replica may hold.
    for written in [0..1, 1..4, 4..5, 5..8] {
        for page in &mut pages[written.clone()] {
            page.1 = cluster.bytes(PAGE_BYTES..PAGE_BYTES + 1);
        }
        table.commit(&pages[written]).await;
        join_all(pages.iter().map(|page| table.expect(page))).await;
    }
    table.record(workload, pages);
    cluster
        .journal
        .mark_if(is_local, "reads between commits beside a node");
    table.close(workload).await;
}

/// Commits overtake a copy on slow uplinks. The copy comes from the same mount, or from another volume's.
pub(super) async fn commit_beside_copy(workload: &mut Workload) {
    let cluster = Rc::clone(&workload.cluster);
    let (volume, target) = (workload.pick_volume(), workload.pick_volume());
    let table = Table::open(workload, volume, OpenFlags::READ_WRITE).await;
    let other = match target == volume {
        true => None,
        false => Some(workload.new_mount(target, Mode::Write).await),
    };
    let (network, nodes) = (cluster.world().network(), cluster.bed.machines());
    let limit = |rate| nodes.iter().for_each(|it| network.set_uplink(it, rate));
    limit(Some(10_000_000));
    let (copy, edits) = workload.draw_file(target, 3 * CHUNK..4 * CHUNK);
    let pages = draw_pages(&cluster, &[0], 8);
    let commits = async {
        for page in pages.chunks(1) {
            cluster.sleep_ms(cluster.within(0..60)).await;
            table.commit(page).await;
        }
    };
    let copier = other.as_ref().unwrap_or(&table.mount);
    let (saved, ()) = join(workload.try_save(copier, target, (copy, edits)), commits).await;
    saved.expect("a copy failed beside commits");
    limit(None);
    table.record(workload, pages);
    table.close(workload).await;
    if let Some(other) = other {
        cluster.journal.mark("commits beside another volume's copy");
        other.unmount().await;
    } else {
        cluster.journal.mark("commits beside a copy");
    }
    workload.verify(target).await;
    workload
        .save(target, (copy, vec![Edit::Truncate(SMALL.end)]))
        .await;
}

#[test]
fn synced_pages_survive_crashes_reads_and_copies() {
    check(&[Feature::SharedMachines], 3, |workload| {
        Box::pin(async move {
            let volume = workload.create_volume("data", false, false).await;
            crash_in_checkpoint(workload).await;
            write_concurrently(workload).await;
            read_between_commits(workload).await;
            commit_beside_copy(workload).await;
            workload.verify(volume).await;
        })
    });
}

#[test]
fn scattered_pages_reach_a_sealed_chunk() {
    check(&[Feature::Sealing], 4, |workload| {
        Box::pin(async move {
            let cluster = Rc::clone(&workload.cluster);
            let volume = workload.create_volume("data", false, false).await;
            let (id, mut edits) = workload.draw_file(volume, SEALABLE);
            edits.push(Edit::Write(CHUNK, cluster.bytes(SEALABLE)));
            workload.save(volume, (id, edits)).await;
            assert!(
                cluster
                    .soon(30, || cluster.sealed_blocks().len() == 2)
                    .await
            );
            let pages = [0, 1]
                .map(|chunk| draw_pages(&cluster, &[chunk], 2))
                .concat();
            workload.save(volume, (id, vec![Edit::Pages(pages)])).await;
            workload.verify(volume).await;
        })
    });
}
