//! What the master stores for an orchestrator: the claim of a volume, and snapshots that outlive their volume. Level 9.

use alloc::string::String;

use serde::{Deserialize, Serialize};

use super::check_name;
use crate::snapshot::{SnapshotInfo, SnapshotTable};

/// The longest [`Claim::details`].
pub const DETAILS_BYTES_MAX: usize = 4096;
/// A volume is not purged while the name of one of its snapshots has this prefix.
pub const RETAINED_PREFIX: &str = "csi.";

/// The Kubernetes claim that is bound to a volume.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Claim {
    /// `NAMESPACE/CLAIM`. Several volumes may have the same.
    pub name: String,
    /// What the orchestrator needs to create the claim again. The master does not interpret it.
    pub details: String,
}

impl Claim {
    /// A claim with these fields.
    #[must_use]
    pub const fn new(name: String, details: String) -> Self {
        Self { name, details }
    }

    /// Whether the master accepts it.
    #[must_use]
    pub fn is_valid(&self) -> bool {
        is_claim_name(&self.name) && self.details.len() <= DETAILS_BYTES_MAX
    }
}

/// Whether `text` has the form `NAMESPACE/CLAIM`, which no volume's name has.
#[must_use]
pub fn is_claim_name(text: &str) -> bool {
    text.split_once('/')
        .is_some_and(|(namespace, name)| check_name(namespace).and(check_name(name)).is_ok())
}

impl SnapshotInfo {
    /// Whether it keeps its volume from being purged.
    #[must_use]
    pub fn is_retained(&self) -> bool {
        !self.is_temporary && self.name.starts_with(RETAINED_PREFIX)
    }
}

impl SnapshotTable {
    /// Whether a snapshot keeps the volume from being purged.
    #[must_use]
    pub fn has_retained(&self) -> bool {
        !self.is_purged && self.snapshots.values().any(SnapshotInfo::is_retained)
    }
}
