//! The arithmetic of usage and quotas.

use alloc::collections::BTreeMap;

use crate::ids::VolumeId;
use crate::vfs::FsStats;
use crate::volume::{Quota, QuotaTable, Usage, VolumeStats};

/// With fewer bytes left, buffered writes may not fit. Mounts learn of it only every two seconds.
const LOW_BYTES: u64 = 1 << 30;

impl Usage {
    /// The saturating sum.
    #[must_use]
    pub const fn plus(self, other: Self) -> Self {
        Self {
            bytes: self.bytes.saturating_add(other.bytes),
            files: self.files.saturating_add(other.files),
        }
    }

    /// The saturating difference.
    #[must_use]
    pub const fn minus(self, other: Self) -> Self {
        Self {
            bytes: self.bytes.saturating_sub(other.bytes),
            files: self.files.saturating_sub(other.files),
        }
    }
}

impl Quota {
    /// Whether either limit is set.
    #[must_use]
    pub const fn is_limited(self) -> bool {
        self.bytes.is_some() || self.files.is_some()
    }

    /// How much may be added to `used`.
    #[must_use]
    pub fn left(self, used: Usage) -> Usage {
        let [bytes, files] = [self.bytes, self.files].map(|limit| limit.unwrap_or(u64::MAX));
        Usage { bytes, files }.minus(used)
    }

    /// Whether close must wait for write-back, so that it can return EDQUOT.
    #[must_use]
    pub fn is_low(self, used: Option<Usage>) -> bool {
        self.bytes.is_some() && used.is_none_or(|used| self.left(used).bytes < LOW_BYTES)
    }
}

impl From<VolumeStats> for FsStats {
    fn from(stats: VolumeStats) -> Self {
        let used = stats.usage;
        let unlimited = used.bytes.saturating_add(stats.cluster_free);
        let bytes_total = stats.quota.bytes.unwrap_or(unlimited);
        Self {
            bytes_total,
            bytes_free: bytes_total.saturating_sub(used.bytes),
            inodes_used: used.files,
        }
    }
}

/// How much a volume may grow.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Allowance {
    /// It has no quota.
    Unlimited,
    /// This much.
    Left(Usage),
    /// This node has not received the volume's quota yet.
    Unknown,
}

/// Where a region's leader looks up quotas.
pub trait QuotaSource: core::fmt::Debug + Send + Sync {
    /// The allowance after all entries that this node has applied.
    fn allowance(&self, volume: VolumeId) -> Allowance;
}

impl QuotaTable {
    /// A volume's allowance, given its current usage in the regions of the node's report.
    #[must_use]
    pub fn allowance(&self, volume: VolumeId, local: impl FnOnce() -> Usage) -> Allowance {
        match self.limited.get(&volume) {
            Some((quota, elsewhere)) => Allowance::Left(quota.left(elsewhere.plus(local()))),
            // `default` must not wait for the first table.
            None if volume > self.last_volume.max(VolumeId::DEFAULT) => Allowance::Unknown,
            None => Allowance::Unlimited,
        }
    }
}

/// Signed sums of bytes and inodes by volume: a region's usage, or a change to it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Tally {
    sums: BTreeMap<VolumeId, [i128; 2]>,
    /// The bytes that count against the region's [budget for inline files](crate::inline::budget_bytes).
    inline_bytes: i128,
}

impl Tally {
    /// Counts a change to what one inode takes of the budget for inline files.
    pub fn replace_inline(&mut self, before_bytes: u64, after_bytes: u64) {
        self.inline_bytes += i128::from(after_bytes) - i128::from(before_bytes);
    }

    /// Whether a region with these sums has used up its budget for inline files.
    #[must_use]
    pub fn is_inline_full(&self) -> bool {
        let inodes = self.volumes().map(|(_, usage)| usage.files).sum();
        self.inline_bytes >= i128::from(crate::inline::budget_bytes(inodes))
    }

    /// Counts a change to one inode; `None` where it does not exist.
    pub fn replace(&mut self, before: Option<(VolumeId, Usage)>, after: Option<(VolumeId, Usage)>) {
        if before == after {
            return;
        }
        for (inode, sign) in [(before, -1), (after, 1)] {
            if let Some((volume, usage)) = inode {
                self.shift(
                    volume,
                    [usage.bytes, usage.files].map(|n| sign * i128::from(n)),
                );
            }
        }
    }

    /// Adds all of another tally.
    pub fn merge(&mut self, other: &Self) {
        self.inline_bytes += other.inline_bytes;
        for (volume, by) in &other.sums {
            self.shift(*volume, *by);
        }
    }

    /// One volume's sums; negative ones read as zero.
    #[must_use]
    pub fn of(&self, volume: VolumeId) -> Usage {
        let sums = self.sums.get(&volume).copied().unwrap_or_default();
        let [bytes, files] = sums.map(|sum| u64::try_from(sum.max(0)).unwrap_or(u64::MAX));
        Usage { bytes, files }
    }

    /// The sums of all volumes that have any.
    pub fn volumes(&self) -> impl Iterator<Item = (VolumeId, Usage)> {
        self.sums.keys().map(|volume| (*volume, self.of(*volume)))
    }

    fn shift(&mut self, volume: VolumeId, [bytes, files]: [i128; 2]) {
        let sums = self.sums.entry(volume).or_default();
        *sums = [sums[0] + bytes, sums[1] + files];
        if *sums == [0, 0] {
            self.sums.remove(&volume);
        }
    }
}
