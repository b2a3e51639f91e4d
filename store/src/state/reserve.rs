//! The part of the disk that is never counted as free, so that a full disk can still be emptied (P10).
//!
//! A ballast file occupies the reserve. Callers decide which requests to reject while the disk is full. The database
//! draws on the ballast when it must grow on a full disk, because after ENOSPC redb cannot even commit deletions.
//!
//! The directory's *headroom* is free space that belongs to other programs. The disk counts as full when only that is
//! left. The database and the log may still grow into it, so deletes work however little of it remains.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

use polyfs_schema::limits::{RESERVE_BYTES_MAX, RESERVE_BYTES_MIN, RESERVE_PART};

use crate::disk::{Dir, Disk, DiskError, OpenMode};

const NAME: &str = "ballast";

/// How large the reserve is.
#[derive(Clone, Copy, Debug)]
pub struct ReserveConfig {
    /// One part in this many of the disk ...
    pub part: u64,
    /// ... at least this many bytes ...
    pub bytes_min: u64,
    /// ... at most this many ...
    pub bytes_max: u64,
    /// ... and at most one part in this many, which scales the reserve down on a small disk.
    pub part_max: u64,
    /// It is released and refilled in this many steps.
    pub steps: u64,
}

impl Default for ReserveConfig {
    fn default() -> Self {
        Self {
            part: RESERVE_PART,
            bytes_min: RESERVE_BYTES_MIN,
            bytes_max: RESERVE_BYTES_MAX,
            part_max: 4,
            steps: 16,
        }
    }
}

impl ReserveConfig {
    /// The reserve's size on a disk of `total` bytes.
    #[must_use]
    pub fn bytes(&self, total: u64) -> u64 {
        (total / self.part)
            .min(self.bytes_max)
            .max(self.bytes_min)
            .min(total / self.part_max)
            / 4096
            * 4096
    }
}

/// Whether the disk has space for new data.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SpaceLevel {
    /// Everything may be written.
    Normal,
    /// Only deletes, truncates, aborts, membership changes and purges.
    Reserve,
}

/// A user of the reserve.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Share {
    /// The database may use all of it, since freeing any space takes a commit.
    Database,
    /// File data that was accepted before the disk was full may use a quarter. The rest is kept for deletions.
    Data,
}

/// The reserve of one directory's disk.
#[derive(Debug)]
pub struct Reserve<D: Dir> {
    dir: Arc<D>,
    ballast: Mutex<D::Disk>,
    bytes: u64,
    step: u64,
    /// The bytes of headroom that file data has taken since the disk last had space.
    overdrawn: AtomicU64,
}

impl<D: Dir> Reserve<D> {
    /// Opens or creates the ballast, as large as the free space allows.
    ///
    /// # Errors
    /// I/O errors other than being full.
    pub fn open(dir: Arc<D>, config: ReserveConfig) -> Result<Self, DiskError> {
        let bytes = config.bytes(dir.space()?.total);
        let step = (bytes / config.steps.max(1))
            .next_multiple_of(4096)
            .max(4096);
        let disk = dir.open(
            NAME,
            OpenMode {
                create: true,
                direct: false,
            },
        )?;
        if disk.len()? > bytes {
            disk.set_len(bytes)?;
        }
        let reserve = Self {
            dir,
            ballast: Mutex::new(disk),
            bytes,
            step,
            overdrawn: AtomicU64::new(0),
        };
        while reserve.refill_step()? {}
        Ok(reserve)
    }

    /// Bytes free on the disk beyond the reserve and the headroom.
    ///
    /// # Errors
    /// I/O errors.
    pub fn free_beyond(&self) -> Result<u64, DiskError> {
        self.usable(0)
    }

    /// The bytes that new data may take; `free_in_data` is the free space inside the data files.
    ///
    /// # Errors
    /// I/O errors.
    pub fn usable(&self, free_in_data: u64) -> Result<u64, DiskError> {
        Ok(self.beyond_headroom(self.dir.space()?.free.saturating_add(free_in_data)))
    }

    /// What is left of `bytes` after the headroom.
    #[must_use]
    pub fn beyond_headroom(&self, bytes: u64) -> u64 {
        bytes.saturating_sub(self.dir.headroom_bytes())
    }

    /// Whether taking this much more of the disk would reach into the headroom.
    pub(crate) fn reaches_headroom(&self, bytes: u64) -> bool {
        self.dir.headroom_bytes() > 0 && self.free_beyond().is_ok_and(|free| free < bytes)
    }

    /// Permits file data to take this much more of the disk. Writes that were already accepted may borrow a quarter of
    /// the remaining headroom, and at least what [`Share::Data`] gets of the ballast. Without this limit a follower
    /// would fill its host.
    pub(crate) fn admit_data(&self, bytes: u64) -> Result<(), DiskError> {
        if !self.reaches_headroom(bytes) {
            return Ok(());
        }
        let (free, headroom) = (self.dir.space()?.free, self.dir.headroom_bytes());
        let add = |taken: u64| {
            let allowance = headroom.min(free.saturating_add(taken)).max(self.bytes) / 4;
            Some(taken + bytes).filter(|sum| *sum <= allowance)
        };
        let added = self
            .overdrawn
            .try_update(Ordering::AcqRel, Ordering::Acquire, add);
        added.map(drop).map_err(|_| DiskError::Full)
    }

    /// Whether file data has borrowed from the headroom since [`Self::space_level`] last found free space.
    #[must_use]
    pub fn is_overdrawn(&self) -> bool {
        self.overdrawn.load(Ordering::Acquire) > 0
    }

    /// The bytes that the ballast lacks.
    ///
    /// # Errors
    /// I/O errors.
    pub fn missing_bytes(&self) -> Result<u64, DiskError> {
        let ballast = self.ballast.lock().expect("nothing panics under this lock");
        Ok(self.bytes.saturating_sub(ballast.len()?))
    }

    /// How large the reserve is meant to be, in bytes.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    /// How much is released and taken back at a time, in bytes.
    #[must_use]
    pub fn step(&self) -> u64 {
        self.step
    }

    /// Whether the ballast has its full size.
    ///
    /// # Errors
    /// I/O errors.
    pub fn is_whole(&self) -> Result<bool, DiskError> {
        Ok(self.missing_bytes()? == 0)
    }

    /// Gives a step of the ballast back to the disk; false when there is none left.
    ///
    /// # Errors
    /// I/O errors.
    pub fn release_step(&self) -> Result<bool, DiskError> {
        self.release_above(0)
    }

    /// As [`Self::release_step`], if at least `kept` bytes remain.
    fn release_above(&self, kept: u64) -> Result<bool, DiskError> {
        let ballast = self.ballast.lock().expect("nothing panics under this lock");
        let held = ballast.len()?;
        let left = held.saturating_sub(self.step);
        if held == 0 || left < kept {
            return Ok(false);
        }
        ballast.set_len(left)?;
        Ok(true)
    }

    /// Grows the ballast by a step. Returns false if it is complete or the disk has too little space.
    ///
    /// # Errors
    /// I/O errors other than being full.
    pub fn refill_step(&self) -> Result<bool, DiskError> {
        let ballast = self.ballast.lock().expect("nothing panics under this lock");
        let held = ballast.len()?;
        let step = self.step.min(self.bytes.saturating_sub(held));
        if step == 0 || self.dir.space()?.free < step {
            return Ok(false);
        }
        // The first quarter has priority over the headroom: without it, deletes fail once others have filled the disk.
        if held >= self.bytes / 4 && self.reaches_headroom(step) {
            return Ok(false);
        }
        match ballast.allocate(held, step) {
            Ok(()) => Ok(true),
            Err(DiskError::Full) => Ok(false),
            Err(error) => Err(error),
        }
    }

    /// How full the disk is; `free_in_data` is the free space inside the data files. The level is `Reserve` if the
    /// ballast is incomplete or less than a step is free outside it and the headroom.
    ///
    /// # Errors
    /// I/O errors.
    pub fn space_level(&self, free_in_data: u64) -> Result<SpaceLevel, DiskError> {
        self.level_at(self.usable(free_in_data)?)
    }

    /// As [`Self::space_level`], if new data may take `spare` bytes.
    pub(crate) fn level_at(&self, spare: u64) -> Result<SpaceLevel, DiskError> {
        let missing = self.missing_bytes()?;
        // Without hole punching, what data files took from the ballast never returns. Their free space then stands in for up
        // to half of it; otherwise a disk that was full once would refuse writes for ever.
        let tolerated = if self.can_reclaim() {
            0
        } else {
            self.bytes / 2
        };
        let normal = missing <= tolerated && spare >= self.step + missing;
        if normal {
            self.overdrawn.store(0, Ordering::Release);
        }
        Ok(if normal {
            SpaceLevel::Normal
        } else {
            SpaceLevel::Reserve
        })
    }

    /// Whether free space in data files can be moved to the ballast.
    pub(crate) fn can_reclaim(&self) -> bool {
        self.dir.can_punch()
    }

    /// Runs `grow`. Each time it finds the disk full, releases a step of ballast and retries, up to the share.
    pub(crate) fn growing(
        &self,
        share: Share,
        mut grow: impl FnMut() -> Result<(), DiskError>,
    ) -> Result<(), DiskError> {
        let kept = match share {
            Share::Database => 0,
            Share::Data => self.bytes / 4 * 3,
        };
        loop {
            match grow() {
                Err(DiskError::Full) if self.release_above(kept)? => {}
                other => return other,
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::memory::MemoryDir;

    #[test]
    fn without_hole_punching_free_space_in_data_files_ends_a_full_disk() {
        let dir = Arc::new(MemoryDir::new(1));
        dir.set_capacity(1 << 20);
        let reserve = Reserve::open(Arc::clone(&dir), ReserveConfig::default()).unwrap();
        let step = reserve.step();
        let level = |free_in_data| reserve.space_level(free_in_data).unwrap();
        assert!(reserve.release_step().unwrap());
        dir.set_capacity(0);
        assert_eq!(level(2 * step), SpaceLevel::Reserve);
        dir.disable_punch();
        assert_eq!(level(2 * step), SpaceLevel::Normal);
        assert_eq!(level(2 * step - 1), SpaceLevel::Reserve);
        while reserve.release_step().unwrap() {}
        assert_eq!(level(1 << 30), SpaceLevel::Reserve);
    }
}
