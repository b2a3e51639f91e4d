//! Released items that the product no longer uses. Their modules re-export them.

pub(crate) mod reason_texts;

use alloc::string::String;
use alloc::vec::Vec;

use polyfs_collections::SortedSet;
use polyfs_schema::clone::ImportSeal;
use polyfs_schema::ids::{SessionId, VolumeId};
use polyfs_schema::snapshot::NewSnapshot;
use polyfs_schema::time::Now;

pub use crate::controller::PASS_INTERVAL as LOOK_EVERY;
use crate::sessions::{RETENTION, Sessions};
use crate::snapshot::{Scheduler, SnapshotCatalog};
pub use crate::state::{BootstrapNode as Founder, SPLIT_CHILDREN_MAX as BIRTHS_MAX};
use crate::state::{MasterState, courtesy};
use crate::volume::{Catalog, Sweep};

impl Scheduler {
    /// As [`Self::due_with_random_names`], with names that can be guessed.
    #[deprecated(note = "use `due_with_random_names`")]
    pub fn due(
        &mut self,
        now: Now,
        date: &str,
        volumes: &Catalog,
        snapshots: &SnapshotCatalog,
    ) -> Vec<NewSnapshot> {
        self.due_with_suffix(now, date, volumes, snapshots, &String::new)
    }
}

impl Catalog {
    /// The former name of [`Self::closed_imports`].
    #[must_use]
    #[deprecated(note = "use `closed_imports`")]
    pub fn import_seal(&self, last: VolumeId) -> ImportSeal {
        self.closed_imports(last)
    }
}

impl Sweep {
    /// The former name of [`Self::close_imports`].
    #[must_use]
    #[deprecated(note = "use `close_imports`")]
    pub fn seal(seal: ImportSeal) -> Self {
        Self::close_imports(seal)
    }
}

/// The sessions that have [`courtesy::retentions`].
#[must_use]
pub fn retainable(state: &MasterState, contended: &[VolumeId]) -> SortedSet<SessionId> {
    let retentions = courtesy::retentions(state, contended);
    retentions.keys().copied().collect()
}

impl Sessions {
    /// Reports the sessions that may be retained for 2 minutes.
    #[deprecated(note = "use `limit_retention`")]
    pub fn review(&mut self, retainable: &SortedSet<SessionId>) {
        self.limit_retention(&retainable.iter().map(|id| (*id, RETENTION)).collect());
    }
}
