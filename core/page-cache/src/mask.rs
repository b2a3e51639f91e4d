//! The bytes that a write-back must not write.

use alloc::vec::Vec;
use core::ops::Range;

use crate::ranges::{Ranges, overlap};

/// When a [`Mask`] applies.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Condition {
    Always,
    /// The kernel has zeroed the range.
    Zeroed,
    /// The file no longer has this generation. The stale bytes are then unknown, so the write-back fails.
    ChangedSince(u64),
}

/// Bytes that may be stale in a write-back.
#[derive(Clone, Debug)]
pub(crate) struct Mask {
    pub(crate) range: Range<u64>,
    pub(crate) condition: Condition,
}

impl Mask {
    /// Masks for pages that are current in this generation.
    pub(crate) fn after(generation: u64, pages: &Ranges) -> Vec<Self> {
        let condition = Condition::ChangedSince(generation);
        pages
            .iter()
            .cloned()
            .map(|range| Self { range, condition })
            .collect()
    }

    pub(crate) const fn zeroed(range: Range<u64>) -> Self {
        Self {
            range,
            condition: Condition::Zeroed,
        }
    }

    pub(crate) const fn always(range: Range<u64>) -> Self {
        Self {
            range,
            condition: Condition::Always,
        }
    }
}

/// Removes bytes that are current again, from all masks or `only` from those with one condition.
pub(crate) fn unmask(masks: &mut Vec<Mask>, bytes: &Range<u64>, only: Option<Condition>) {
    let covers =
        |it: &Mask| overlap(&it.range, bytes) && only.is_none_or(|only| it.condition == only);
    while let Some(index) = masks.iter().position(covers) {
        let Mask { range, condition } = masks[index].clone();
        let rest = [range.start..bytes.start, bytes.end..range.end];
        let rest = rest.into_iter().filter(|range| !range.is_empty());
        masks.splice(index..=index, rest.map(|range| Mask { range, condition }));
    }
}
