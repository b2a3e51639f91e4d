//! When a node counts as low on space or nearly full, and how much of its space background work may take.

use super::{NodeLine, Vitals};

/// A node with less free space is low on space: the buffered writes of a few mounts
/// ([`crate::limits::WRITE_BACK_BYTES_MAX`] each) may not fit.
const LOW_SPACE_BYTES: u64 = 1 << 30;
/// A node is nearly full when it is low on space and has less than its capacity divided by this.
const NEARLY_FULL_PART: u64 = 20;

fn headroom_bytes(capacity_bytes: u64) -> u64 {
    LOW_SPACE_BYTES.min(capacity_bytes / NEARLY_FULL_PART)
}

impl NodeLine {
    /// Whether the node has less free space than [`Vitals::headroom_bytes`].
    #[must_use]
    pub fn is_nearly_full(&self) -> bool {
        self.capacity_bytes.saturating_sub(self.used_bytes) < headroom_bytes(self.capacity_bytes)
    }
}

impl Vitals {
    /// The node's free space in bytes.
    #[must_use]
    pub fn free_bytes(&self) -> u64 {
        self.capacity_bytes.saturating_sub(self.used_bytes)
    }

    /// The free space below which a node is nearly full and receives no more replicas.
    #[must_use]
    pub fn headroom_bytes(&self) -> u64 {
        headroom_bytes(self.capacity_bytes)
    }

    /// The free space that background work leaves to applications: a tenth of the capacity, at most 2 GiB.
    #[must_use]
    pub fn margin_bytes(&self) -> u64 {
        2 * self.headroom_bytes()
    }

    /// The free space beyond the margin.
    #[must_use]
    pub fn spare_bytes(&self) -> u64 {
        self.free_bytes().saturating_sub(self.margin_bytes())
    }
}

/// Whether so many nodes are low on space that buffered writes may not fit: half of a region's replicas suffice to
/// refuse them. Also true until the first node has reported.
#[must_use]
pub fn is_low_on_space<'a>(heard: impl Iterator<Item = &'a Vitals>, replicas: usize) -> bool {
    let (mut nodes, mut low) = (0, 0);
    for vitals in heard {
        nodes += 1;
        low += usize::from(vitals.free_bytes() < LOW_SPACE_BYTES);
    }
    2 * low >= nodes.min(replicas)
}
