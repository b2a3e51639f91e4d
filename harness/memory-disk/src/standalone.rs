//! A directory that belongs to no simulated machine: its faults, its restarts, and edits of its files.
//!
//! A method that takes the name of a file panics if there is none.

use std::ops::Range;
use std::sync::Arc;

use parking_lot::MutexGuard;
use polyfs_disk::DiskError;
use polyfs_disk::encryption::StoreCipher;

use crate::chance::{Chance, Rng};
use crate::dir::{Device, MemoryDir};
use crate::faults::Faults;
use crate::media::{File, FileId, Media};
use crate::pages::PAGE;
use crate::power::LossMode;

impl MemoryDir {
    /// An empty directory. `seed` decides what a failed sync leaves behind.
    pub fn new(seed: u64) -> Self {
        Device::new(Media::new(0, Chance::Own(Rng::new(seed)))).boot(None)
    }

    /// Cuts the power, and returns the directory as the next start finds it. Old handles return `PowerLost`. Each further
    /// call draws another outcome of the same cut.
    #[must_use]
    pub fn restart(&self, seed: u64) -> Self {
        self.media().in_use = false;
        let mut media = self.media().clone();
        media.chance = Chance::Own(Rng::new(seed));
        media.lose_power(|_| LossMode::Shuffled);
        media.faults = Faults {
            capacity: media.faults.capacity,
            ..Faults::default()
        };
        (media.boot, media.operations, media.direct_read_bytes) = (0, 0, 0);
        for file in media.files.values_mut() {
            (file.bytes_written, file.cached_writes) = (0, 0);
        }
        let cipher = media.cipher.take();
        Device::new(media).boot(cipher)
    }

    /// Destroys the directory and frees its memory, even if handles remain. They return `PowerLost`.
    pub fn scrap(&self) {
        let mut media = self.media();
        media.in_use = false;
        media.files.clear();
    }

    /// Encrypts the files that are opened from now on, also after a restart.
    pub fn encrypt(&self, cipher: StoreCipher) {
        self.media().cipher = Some(cipher);
    }

    /// Cuts the power at the `after`-th change or sync from now (1 is the next). That call is left half done, and it
    /// and all later ones return `PowerLost`.
    pub fn cut_power_after(&self, after: u64) {
        let mut media = self.media();
        media.faults.stops_at = Some(media.operations + after);
    }

    /// Lets the `after`-th sync of a file from now on fail (1 is the next). Later syncs do not repair its writes.
    pub fn fail_sync_after(&self, after: u64) {
        self.fail_sync_with(after, DiskError::Failed("the sync failed".into()));
    }

    /// As [`Self::fail_sync_after`], with a given error.
    pub fn fail_sync_with(&self, after: u64, error: DiskError) {
        self.media().faults.sync_error = after.checked_sub(1).map(|it| (it, error));
    }

    /// From now on every read of the page with this byte fails, over restarts too.
    pub fn wear_out(&self, name: &str, offset: usize) {
        self.fail_reads(name, offset, 0..u32::MAX);
    }

    /// As [`Self::wear_out`], for only some reads of the page; 0 is the next one.
    pub fn fail_reads(&self, name: &str, offset: usize, which: Range<u32>) {
        let page = (offset / PAGE) as u64;
        self.media().named(name).worn.insert(page, (0, which));
    }

    /// Limits the allocated pages of all files, in bytes.
    pub fn set_capacity(&self, bytes: u64) {
        self.media().faults.capacity = Some(bytes);
    }

    /// Sets [`polyfs_disk::Dir::headroom_bytes`] until the next restart.
    pub fn set_headroom(&self, bytes: u64) {
        self.media().faults.headroom_bytes = bytes;
    }

    /// Until the next restart, the filesystem does not support hole punching.
    pub fn disable_punch(&self) {
        self.media().faults.cannot_punch = true;
    }

    /// Sets whether all files report that their content is not in the page cache.
    pub fn set_cache_cold(&self, is_cold: bool) {
        self.media().faults.is_cache_cold = is_cold;
    }

    /// The number of changes and syncs since the last restart.
    pub fn operations(&self) -> u64 {
        self.media().operations
    }

    /// The number of open files and of clones of this directory.
    pub fn handles(&self) -> usize {
        Arc::strong_count(&self.device)
    }

    /// The bytes read through direct handles since the last call.
    pub fn take_direct_read_bytes(&self) -> usize {
        std::mem::take(&mut self.media().direct_read_bytes)
    }

    /// How many writes of a file went through handles that are not direct. It is 0 if there is no such file.
    pub fn cached_writes(&self, name: &str) -> u64 {
        let media = self.media();
        media
            .names
            .get(name)
            .map_or(0, |id| media.files[id].cached_writes)
    }

    /// The bytes written to a file since the last restart. It is 0 if there is no such file.
    pub fn bytes_written(&self, name: &str) -> usize {
        let media = self.media();
        media
            .names
            .get(name)
            .map_or(0, |id| media.files[id].bytes_written)
    }

    /// Flips bits of a stored byte, to simulate bit rot.
    pub fn flip(&self, name: &str, offset: usize, bits: u8) {
        let mut media = self.media();
        let (file, offset, mut byte) = (media.named(name), offset as u64, [0]);
        assert!(offset < file.view.len(), "the byte exists");
        for pages in [&mut file.view, &mut file.durable] {
            if offset < pages.len() {
                pages.read(offset, &mut byte);
                pages.write(offset, &[byte[0] ^ bits]);
            }
        }
    }

    /// A file's current content.
    pub fn image(&self, name: &str) -> Vec<u8> {
        let view = self.media().named(name).view.clone();
        let mut bytes = vec![0; usize::try_from(view.len()).expect("files in memory are small")];
        view.read(0, &mut bytes);
        bytes
    }

    /// Creates or replaces a file, durably.
    pub fn put_image(&self, name: &str, bytes: Vec<u8>) {
        let (mut media, mut file) = (self.media(), File::default());
        file.view.write(0, &bytes);
        file.durable = file.view.clone();
        media.next_file += 1;
        let id = FileId(media.next_file);
        media.files.insert(id, file);
        media.names.insert(name.into(), id);
        media.durable_names.insert(name.into(), id);
    }

    fn media(&self) -> MutexGuard<'_, Media> {
        self.device.media.lock()
    }
}

#[cfg(test)]
mod tests {
    use polyfs_disk::{Dir as _, Disk as _, OpenMode};

    use super::*;
    use crate::MemoryDisk;

    const CREATE: OpenMode = OpenMode {
        create: true,
        direct: false,
    };

    fn written(seed: u64) -> (MemoryDir, MemoryDisk) {
        let dir = MemoryDir::new(seed);
        let disk = dir.open("file", CREATE).unwrap();
        disk.write_at(0, &[1; 10_000]).unwrap();
        disk.sync_data().unwrap();
        dir.sync().unwrap();
        disk.write_at(0, &[2; 10_000]).unwrap();
        (dir, disk)
    }

    #[test]
    fn unsynced_writes_are_kept_lost_or_torn_and_synced_ones_stay() {
        let (mut kept, mut lost, mut torn_inside_a_page) = (0, 0, 0);
        for seed in 0..400 {
            let (dir, old) = written(seed);
            let after = dir.restart(seed);
            assert_eq!(old.len(), Err(DiskError::PowerLost));
            let image = after.image("file");
            assert!(image.len() == 10_000 && image.iter().all(|byte| [1, 2].contains(byte)));
            kept += u32::from(image.iter().all(|byte| *byte == 2));
            lost += u32::from(image.iter().all(|byte| *byte == 1));
            let page = &image[..4096];
            torn_inside_a_page += u32::from(page.contains(&1) && page.contains(&2));
        }
        assert!(kept > 20 && lost > 20 && torn_inside_a_page > 20);
    }

    #[test]
    fn a_later_sync_does_not_repair_a_failed_one() {
        let lost = (0..100).any(|seed| {
            let (dir, disk) = written(seed);
            dir.fail_sync_after(1);
            assert!(disk.sync_data().is_err());
            disk.sync_data().unwrap();
            assert_eq!(
                dir.image("file"),
                [2; 10_000],
                "the page cache still shows it"
            );
            dir.restart(seed).image("file").contains(&1)
        });
        assert!(lost);
    }

    #[test]
    fn a_full_disk_returns_full_and_keeps_its_data() {
        let (dir, disk) = written(1);
        dir.set_capacity(12_288);
        assert_eq!(disk.write_at(12_287, &[3; 2]), Err(DiskError::Full));
        disk.write_at(12_286, &[3; 2]).unwrap();
        assert_eq!(dir.space().unwrap().free, 0);
    }

    #[test]
    fn a_hole_takes_space_when_it_is_filled() {
        let (dir, disk) = written(1);
        dir.set_capacity(14_000);
        disk.set_len(40_960).unwrap();
        let free = dir.space().unwrap().free;
        assert!(free < 2_000, "{free}");
        assert_eq!(disk.write_at(20_480, &[3; 4096]), Err(DiskError::Full));
        assert_eq!(disk.allocate(20_480, 4096), Err(DiskError::Full));
        dir.set_capacity(17_000);
        disk.write_at(20_480, &[3; 4096]).unwrap();
        disk.write_at(20_480, &[4; 4096]).unwrap();
        disk.set_len(10_000).unwrap();
        assert_eq!(dir.space().unwrap().free, 17_000 - 12_288);
    }

    #[test]
    fn the_power_fails_at_the_requested_operation() {
        let (dir, disk) = written(1);
        dir.cut_power_after(2);
        disk.write_at(0, &[3]).unwrap();
        assert_eq!(disk.sync_data(), Err(DiskError::PowerLost));
        assert_eq!(dir.list(), Err(DiskError::PowerLost));
    }
}
