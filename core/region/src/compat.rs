//! Released items that the product no longer uses. Their modules re-export them.

pub(crate) mod key_kinds;

use alloc::collections::BTreeSet;
use alloc::string::{String, ToString as _};
use alloc::vec::Vec;

use polyfs_schema::kv::KvError;
use polyfs_schema::level::Level;
use polyfs_schema::master_state::Volume;
use polyfs_schema::request::ChunkName;
use polyfs_spill::Scratch;

pub use crate::audit::Auditor as Census;
use crate::audit::{Auditor, Finding};
use crate::mem::MemKv;
use crate::offline::{Draft, RepairContext, Repairs, Warnings, repair_spilling};
use crate::split::ChildRegion;
pub use crate::split::ChildRegion as Newborn;
pub use crate::split_points::PlaceLoads as Shares;
pub use crate::{bootstrap::bootstrap as found, split_points as cuts};

impl Auditor {
    /// The former name of [`Self::check`].
    #[must_use]
    #[deprecated(note = "use `check`")]
    pub fn judge(&self) -> Vec<Finding> {
        self.check()
    }
}

impl MemKv {
    /// The former name of [`Self::split_off`].
    #[must_use]
    #[deprecated(note = "use `split_off`")]
    pub fn give_birth(&mut self, child: &ChildRegion) -> Self {
        self.split_off(child)
    }
}

/// Repairs all regions of a cluster: metadata regions first, each space in order. `seed` salts new directories.
///
/// # Errors
/// When a record cannot be decoded.
pub fn repair(drafts: &mut [Draft<'_>], volumes: &[Volume], seed: u64) -> Result<Repairs, KvError> {
    let labelled = volumes.iter().map(|it| (it.id.to_string(), it.clone()));
    repair_labelled(
        drafts,
        &labelled.collect::<Vec<_>>(),
        &BTreeSet::new(),
        seed,
    )
}

/// As [`repair`], with each volume's label for the reported paths, and the sealed chunks that have too few shards.
///
/// # Errors
/// If the state cannot be accessed or is corrupt.
pub fn repair_labelled(
    drafts: &mut [Draft<'_>],
    volumes: &[(String, Volume)],
    lost_blocks: &BTreeSet<ChunkName>,
    seed: u64,
) -> Result<Repairs, KvError> {
    let mut context = RepairContext::new(Level::FIRST);
    context.lost_blocks.clone_from(lost_blocks);
    Ok(repair_with(drafts, volumes, &context, seed)?.0)
}

/// As [`repair_labelled`]. It also returns the warnings.
///
/// # Errors
/// If the state cannot be accessed or is corrupt.
pub fn repair_with(
    drafts: &mut [Draft<'_>],
    volumes: &[(String, Volume)],
    context: &RepairContext,
    seed: u64,
) -> Result<(Repairs, Warnings), KvError> {
    repair_spilling(drafts, volumes, context, seed, &Scratch::in_memory())
}
