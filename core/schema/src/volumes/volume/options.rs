//! What a user chooses for a new volume.

use alloc::vec::Vec;

use crate::place::Salt;
use crate::volume::{MountTimeout, Quota, RootSpec, VolumeError, VolumeRecord, VolumeSettings};

const ROOT_MODE: u16 = 0o755;

/// Checks a volume name. Valid names are safe as file names and in mount options.
///
/// # Errors
/// [`VolumeError::InvalidName`].
pub fn check_name(name: &str) -> Result<(), VolumeError> {
    let is_valid = name.len() <= crate::limits::NAME_BYTES_MAX
        && name.starts_with(|c: char| c.is_ascii_alphanumeric())
        && name
            .chars()
            .all(|c| c.is_ascii_alphanumeric() || "_.-".contains(c));
    is_valid.then_some(()).ok_or(VolumeError::InvalidName)
}

/// A behaviour of a volume's mounts. The discriminant is its stored bit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Setting {
    /// Metadata changes become durable in order, at the latest at an fsync.
    DeferredMetadata = 0,
    /// The cluster admits one writable mount, and each new one fences its predecessor. Level 8.
    Exclusive = 1,
    /// Mounts show the snapshots in `.snapshots`. Level 9.
    SnapshotDir = 2,
    /// Mounts show `.snapshots`, and only root may enter it. Set it in place of [`Self::SnapshotDir`], so that a release
    /// that does not know it shows nothing. Level 10. Only an upgrade sets both.
    RootSnapshotDir = 3,
    /// Mounts raise inotify events for the changes of other mounts. Level 10; from level 11, they do so anyway.
    Notify = 4,
    /// Metadata calls return once all voters have the change in memory, unless [`Self::DeferredMetadata`] is on. Below level
    /// 11, they wait until it is durable.
    ReplicatedMetadata = 5,
    /// They raise none, unless [`Self::Notify`] is on. A release that does not know it raises none either.
    NoNotify = 8,
    /// In a backup: the cluster had feature level 11, so [`Self::SnapshotDir`] was a choice and not the default.
    ChosenSnapshotDir = 16,
    /// In a backup: the volume had `--disks encrypted`. That must outlast the loss of the file with its policy.
    HadEncryptedDisks = 17,
}

impl VolumeSettings {
    /// Whether a setting is on.
    #[must_use]
    pub const fn has(self, setting: Setting) -> bool {
        self.0 & (1 << setting as u32) != 0
    }

    /// Whether mounts show `.snapshots`, at least to root.
    #[must_use]
    pub const fn shows_snapshots(self) -> bool {
        self.has(Setting::SnapshotDir) || self.has(Setting::RootSnapshotDir)
    }

    /// Whether mounts raise inotify events for each other's changes, at this feature level.
    #[must_use]
    pub fn notifies(self, level: crate::level::Level) -> bool {
        let is_default = level >= crate::level::Level::MOUNT_LOGS && !self.has(Setting::NoNotify);
        is_default || self.has(Setting::Notify)
    }

    /// Restricts a `.snapshots` that may be on only by the default of an earlier release.
    #[must_use]
    pub const fn with_snapshot_dir_closed(self) -> Self {
        self.with(Setting::RootSnapshotDir, self.shows_snapshots())
    }

    /// Whether [`Self::with_snapshot_dir_closed`] has restricted `.snapshots`, and no command has chosen its access since.
    #[must_use]
    pub const fn is_snapshot_dir_closed(self) -> bool {
        self.has(Setting::SnapshotDir) && self.has(Setting::RootSnapshotDir)
    }

    /// Turns a setting on or off.
    #[must_use]
    pub const fn with(self, setting: Setting, is_on: bool) -> Self {
        let bit = 1 << setting as u32;
        Self(if is_on { self.0 | bit } else { self.0 & !bit })
    }

    /// Turns several settings on or off.
    #[must_use]
    pub fn with_all(self, choices: &[(Setting, bool)]) -> Self {
        choices
            .iter()
            .fold(self, |all, (setting, is_on)| all.with(*setting, *is_on))
    }
}

/// The parts of [`VolumeSettings`] that a command chooses. The others stay as they are.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SettingChoices {
    /// The settings to turn on or off.
    pub switches: Vec<(Setting, bool)>,
    /// The timeout of the mounts.
    pub timeout: Option<MountTimeout>,
}

impl SettingChoices {
    /// Choices with these fields.
    #[must_use]
    pub fn new(switches: &[(Setting, bool)], timeout: Option<MountTimeout>) -> Self {
        let switches = switches.to_vec();
        Self { switches, timeout }
    }

    /// `base` with the chosen parts. An exclusive volume that becomes shared gets durable metadata, unless another mode is chosen.
    #[must_use]
    pub fn over(&self, mut base: VolumeSettings) -> VolumeSettings {
        if base.has(Setting::Exclusive) && self.switches.contains(&(Setting::Exclusive, false)) {
            base = base.with(Setting::DeferredMetadata, false);
            base = base.with(Setting::ReplicatedMetadata, false);
        }
        base.with_all(&self.switches)
            .with_timeout(self.timeout.unwrap_or(base.timeout()))
    }
}

/// The options of `polyfs volume create`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct VolumeOptions {
    /// The limit on bytes.
    pub size: Option<u64>,
    /// The limit on inodes.
    pub files: Option<u64>,
    /// The root's owner; 0 by default.
    pub uid: Option<u32>,
    /// The root's group; 0 by default.
    pub gid: Option<u32>,
    /// The root's permission bits; 0755 by default.
    pub mode: Option<u16>,
}

impl VolumeOptions {
    /// The new volume's limits.
    #[must_use]
    pub const fn quota(&self) -> Quota {
        Quota {
            bytes: self.size,
            files: self.files,
        }
    }

    /// The new volume's root.
    #[must_use]
    pub fn root(&self, salt: Salt) -> RootSpec {
        RootSpec {
            uid: self.uid.unwrap_or(0),
            gid: self.gid.unwrap_or(0),
            mode: self.mode.unwrap_or(ROOT_MODE),
            salt,
        }
    }

    /// Whether an existing volume agrees with every option that was given.
    #[must_use]
    pub fn matches(&self, VolumeRecord { quota, root, .. }: &VolumeRecord) -> bool {
        self.size.or(quota.bytes) == quota.bytes
            && self.files.or(quota.files) == quota.files
            && self.uid.is_none_or(|uid| uid == root.uid)
            && self.gid.is_none_or(|gid| gid == root.gid)
            && self.mode.is_none_or(|mode| mode == root.mode)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_volume_that_becomes_shared_defers_metadata_only_if_that_is_chosen() {
        use Setting::{DeferredMetadata, Exclusive, Notify};
        let shared = VolumeSettings::default().with(DeferredMetadata, true);
        let exclusive = shared.with(Exclusive, true);
        for (base, switches, defers) in [
            (exclusive, &[(Exclusive, false)][..], false),
            (
                exclusive,
                &[(DeferredMetadata, true), (Exclusive, false)],
                true,
            ),
            (exclusive, &[(Notify, true)], true),
            (shared, &[(Exclusive, false)], true),
        ] {
            let after = SettingChoices::new(switches, None).over(base);
            assert_eq!(after.has(DeferredMetadata), defers, "{switches:?}");
        }
    }

    #[test]
    fn names_are_safe_as_file_names() {
        for good in ["a", "7", "Stack_db-1.old", &"x".repeat(255)] {
            assert_eq!(check_name(good), Ok(()), "{good}");
        }
        for bad in [
            "",
            "..",
            "-a",
            "a/b",
            "a b",
            "a,b",
            "é",
            "a\n",
            &"x".repeat(256),
        ] {
            assert_eq!(check_name(bad), Err(VolumeError::InvalidName), "{bad}");
        }
    }
}
