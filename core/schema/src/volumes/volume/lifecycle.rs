//! A volume's phases and names.

use alloc::format;
use alloc::string::String;

use super::{Phase, VolumeInfo, VolumeOptions, VolumeRecord};
use crate::ids::VolumeId;
use crate::place::Salt;
use crate::time::Timestamp;

impl Phase {
    /// Whether the volume holds its name.
    #[must_use]
    pub const fn is_live(self) -> bool {
        matches!(self, Self::Creating | Self::Ready)
    }

    /// The end of the retention period, if the volume is in it.
    #[must_use]
    pub const fn purge_at(self) -> Option<Timestamp> {
        match self {
            Self::Removed { purge_at } => Some(purge_at),
            Self::Creating | Self::Ready | Self::Purging => None,
        }
    }

    /// The word for it in listings and events.
    #[must_use]
    pub const fn word(self) -> &'static str {
        match self {
            Self::Creating => "creating",
            Self::Ready => "ready",
            Self::Removed { .. } => "removed",
            Self::Purging => "purging",
        }
    }
}

impl VolumeInfo {
    /// Whether it has not been removed.
    #[must_use]
    pub const fn is_live(&self) -> bool {
        self.record.phase.is_live()
    }
}

impl VolumeRecord {
    /// A ready volume without a quota.
    #[must_use]
    pub fn plain(name: String) -> Self {
        let options = VolumeOptions::default();
        Self {
            name,
            phase: Phase::Ready,
            quota: options.quota(),
            root: options.root(Salt(0)),
            created: None,
            revision: 0,
            is_superseded: false,
        }
    }

    /// A unique name for commands, reports and salvage: removed volumes may share theirs.
    #[must_use]
    pub fn label(&self, id: VolumeId) -> String {
        match self.phase.is_live() {
            true => self.name.clone(),
            false => format!("{:.200}+{}-{}", self.name, self.phase.word(), id.0),
        }
    }
}
