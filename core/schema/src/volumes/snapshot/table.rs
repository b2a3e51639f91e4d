//! The operations on one volume's table of snapshots.

use alloc::collections::BTreeSet;
use alloc::format;
use alloc::vec::Vec;

use super::{
    Era, Holder, NewSnapshot, SnapshotError, SnapshotInfo, SnapshotList, SnapshotName,
    SnapshotTable, VolumeEra,
};
use crate::time::Timestamp;
use crate::volume::{VolumeSettings, check_name};

/// The most named snapshots of one volume, and the most temporary ones. Their list must fit in one frame.
pub const SNAPSHOTS_MAX: usize = 1024;

impl SnapshotTable {
    /// The era in which a session starts. During an attempt, only a hold may move it to the newest.
    #[must_use]
    pub fn era_for_new_session(&self) -> Era {
        Era(self.era.0.saturating_sub(u64::from(self.attempt.is_some())))
    }

    /// The snapshot with this name.
    #[must_use]
    pub fn named(&self, name: &str) -> Option<&SnapshotInfo> {
        self.snapshots.values().find(|it| it.name == name)
    }

    /// The entries of `.snapshots`, or the one with this name. That directory appears only with the first snapshot, so a
    /// tree with a real one can be copied into a new volume.
    #[must_use]
    pub fn browse(
        &self,
        settings: VolumeSettings,
        name: Option<&str>,
    ) -> Option<Vec<SnapshotName>> {
        let is_on = settings.shows_snapshots();
        let all = self.snapshots.values();
        let shown = all.filter(|it| name.is_none_or(|name| name == it.name) && !it.is_internal());
        let entry = |it: &SnapshotInfo| SnapshotName {
            id: it.id,
            name: it.name.clone(),
        };
        (is_on && self.floor > Era(0)).then(|| shown.map(entry).collect())
    }

    /// The result of a request for a snapshot, if it has succeeded already or cannot succeed.
    #[must_use]
    pub fn outcome(&self, new: &NewSnapshot) -> Option<Result<SnapshotInfo, SnapshotError>> {
        let alike = self
            .snapshots
            .values()
            .filter(|it| it.is_temporary == new.is_temporary);
        Some(match self.named(&new.name) {
            Some(found) if found.nonce == new.nonce => Ok(found.clone()),
            Some(_) => Err(SnapshotError::Exists(new.name.clone())),
            None if check_name(&new.name).is_err() => Err(SnapshotError::InvalidName),
            None if alike.count() >= SNAPSHOTS_MAX => Err(SnapshotError::TooMany),
            None => return None,
        })
    }

    /// The list for regions.
    #[must_use]
    pub fn list(&self) -> SnapshotList {
        SnapshotList {
            revision: self.revision,
            until: self.era_for_new_session(),
            kept: self.snapshots.keys().copied().collect(),
        }
    }

    /// Whether all regions have swept since the last removal.
    #[must_use]
    pub const fn is_swept(&self) -> bool {
        self.swept >= self.revision
    }

    /// Starts a new revision, which every region must then be swept for.
    pub const fn request_sweep(&mut self, is_urgent: bool) {
        self.revision = self.revision.saturating_add(1);
        if is_urgent {
            self.urgent = self.revision;
        }
    }

    /// Regions may have saved versions for the attempt.
    /// Abandons the current attempt, if there is one.
    pub fn abort(&mut self) {
        if self.attempt.take().is_some() {
            self.request_sweep(false);
        }
    }

    /// Completes the current attempt, or abandons it if `new` exists or is refused.
    pub fn commit(&mut self, new: NewSnapshot, created: Timestamp) {
        if self.outcome(&new).is_some() {
            return self.abort();
        }
        let NewSnapshot {
            volume,
            name,
            nonce,
            is_temporary,
        } = new;
        let id = VolumeEra {
            volume,
            era: self.era_for_new_session(),
        };
        let holders = BTreeSet::new();
        self.snapshots.insert(
            id.era,
            SnapshotInfo {
                id,
                name,
                created,
                nonce,
                is_temporary,
                holders,
            },
        );
        (self.attempt, self.floor) = (None, self.era);
    }

    /// Removes a snapshot, or hides it while only clones hold it.
    ///
    /// # Errors
    /// When a mount or a job holds it.
    pub fn remove(&mut self, era: Era) -> Result<(), SnapshotError> {
        // Clones keep the data but not the name. No user can type the new one.
        if let Some(cloned) = self.snapshots.get_mut(&era)
            && !cloned.holders.is_empty()
            && cloned
                .holders
                .iter()
                .all(|it| matches!(it, Holder::Volume(_)))
        {
            (cloned.name, cloned.is_temporary) = (format!("+removed-{}", era.0), true);
            return Ok(());
        }
        if let Some(used) = self.snapshots.get(&era).filter(|it| !it.holders.is_empty()) {
            // Hosts are not replicated: the master that responds adds them.
            return Err(SnapshotError::InUse {
                name: used.name.clone(),
                users: Vec::new(),
            });
        }
        if let Some(removed) = self.snapshots.remove(&era) {
            self.request_sweep(!removed.is_temporary);
        }
        Ok(())
    }
}
