//! A small disk is filled, overwritten, snapshotted and emptied many times. All space that `df` offers can be written.

use std::collections::BTreeMap;

use polyfs_access::{Access, snapshot};
use polyfs_memory_disk::Rng;
use polyfs_schema::error::FsError;
use polyfs_schema::ids::VolumeId;
use polyfs_schema::vfs::{Call, Reply};
use polyfs_store::wal::LogConfig;

use crate::nodes::rollback::wait;
use crate::nodes::support::cluster::{Cluster, leave_free, store_config};
use crate::nodes::support::mount::Mount;
use crate::nodes::support::{each, sample};

const MIB: usize = 1 << 20;
const CAPACITY: usize = 24 * MIB;
/// The test writes this many times the capacity.
const LIFETIMES: usize = 20;
/// `df` cannot know the metadata of the files to come.
const METADATA_BYTES: usize = MIB / 2;

struct AgingDisk {
    cluster: Cluster,
    mount: Mount,
    rng: Rng,
    /// The byte that fills each file, and its length.
    files: BTreeMap<String, (u8, usize)>,
    created: usize,
    written: usize,
}

impl AgingDisk {
    /// One node, whose log has its final size.
    async fn new(seed: u64) -> Self {
        let log = LogConfig {
            segments_initial: 4,
            segments_max: 4,
            batch_bytes_max: 3 * MIB,
            ..store_config().log
        };
        let cluster = Cluster::bootstrap_with_log(seed, log).await;
        leave_free(&cluster.dirs[&1], CAPACITY as u64);
        // Holes cannot help: a filesystem may lack them, or free nothing when a part of an extent is punched.
        if seed % 2 == 1 {
            cluster.dirs[&1].disable_punch();
        }
        Self {
            mount: cluster.mount(1).await,
            cluster,
            rng: Rng::new(seed),
            files: BTreeMap::new(),
            created: 0,
            written: 0,
        }
    }

    /// What `df` offers once deletions have taken effect.
    async fn offered(&self) -> usize {
        wait(20).await;
        match self.mount.call(Call::StatFs).await {
            Ok(Reply::Stats(stats)) => stats.bytes_free.try_into().expect("the disk is small"),
            other => panic!("statfs: {other:?}"),
        }
    }

    /// Writes this many bytes, in files of these sizes.
    async fn fill(&mut self, mut bytes: usize, sizes: &[usize]) -> Result<(), FsError> {
        while bytes > 0 {
            let size = sizes[self.rng.below_len(sizes.len())].min(bytes);
            self.created += 1;
            let (name, fill) = (self.created.to_string(), self.created.to_le_bytes()[0]);
            let content = vec![fill; size];
            self.mount
                .try_write(self.mount.root, &name, &content)
                .await?;
            self.files.insert(name, (fill, size));
            self.written += size;
            bytes = bytes.saturating_sub(size.next_multiple_of(4096));
        }
        Ok(())
    }

    /// Writes all that `df` offers.
    async fn fill_up(&mut self, sizes: &[usize]) {
        let offered = self.offered().await;
        let filled = self
            .fill(offered.saturating_sub(METADATA_BYTES), sizes)
            .await;
        let room = self.cluster.nodes[&1].room();
        assert_eq!(filled, Ok(()), "df offered {offered} bytes; {room:?}");
    }

    async fn delete(&mut self, is_chosen: impl Fn(&mut Rng, usize) -> bool) {
        for (name, (_, size)) in self.files.clone() {
            if is_chosen(&mut self.rng, size) {
                let (dir, entry) = (self.mount.root, name.as_str().into());
                let deleted = self.mount.call(Call::Unlink { dir, name: entry }).await;
                assert_eq!(deleted, Ok(Reply::Done));
                self.files.remove(&name);
            }
        }
    }

    /// Rewrites a part of some files, up to this many bytes in all.
    async fn overwrite(&mut self, mut bytes: usize) {
        for (name, (fill, size)) in self.files.clone() {
            let (offset, len) = (self.rng.below_len(size / 2 + 1), size.min(40_000) / 2);
            if self.rng.below(3) == 0 && bytes >= len + 8192 {
                self.mount.overwrite(&name, offset, &vec![fill; len]).await;
                (self.written, bytes) = (self.written + len, bytes - len - 8192);
            }
        }
    }

    async fn verify(&self) {
        let mount = self.cluster.mount(1).await;
        for (name, (fill, size)) in &self.files {
            assert!(mount.read_only(mount.root, name).await == vec![*fill; *size]);
        }
        mount.client.unmount(Box::new(|| {}));
    }
}

#[test]
fn all_offered_space_can_be_written_at_any_age_and_returns_in_the_end() {
    each(sample(0..8, 2), async |seed| {
        let mut disk = AgingDisk::new(seed).await;
        let (access, new) = (
            Access::inside(disk.cluster.nodes[&1].clone()),
            disk.offered().await,
        );
        let mixes: [&[usize]; 3] = [&[128 << 10], &[9000, 70_000, 300_000], &[20_000, MIB]];
        while disk.written < LIFETIMES * CAPACITY {
            let sizes = mixes[disk.rng.below_len(mixes.len())];
            disk.fill_up(sizes).await;
            disk.delete(|rng, _| rng.below(2) == 0).await;
            let free = disk.offered().await;
            let kept = snapshot::create(&access, VolumeId::DEFAULT, "kept").await;
            let kept = kept.expect("the disk has space");
            disk.overwrite(free / 4).await;
            disk.delete(|rng, _| rng.below(8) == 0).await;
            disk.fill_up(&[2 * MIB]).await;
            snapshot::remove(&access, kept.id)
                .await
                .expect("it frees space");
            disk.delete(|rng, size| size >= MIB || rng.below(4) == 0)
                .await;
        }
        disk.verify().await;
        disk.delete(|_, _| true).await;
        wait(60).await;
        let offered = disk.offered().await;
        assert!(
            offered + 2 * MIB >= new,
            "{offered} of {new} bytes have returned"
        );
    });
}
