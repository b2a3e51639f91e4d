//! The options of a mount that the kernel enforces or displays.

use fuser::MountOption;
use nix::mount::MsFlags;

/// The default source, and the subtype.
const NAME: &str = "polyfs";

/// A mount's entry in the mount table.
#[derive(Clone, Debug, Default)]
pub struct MountFlags {
    /// Refuse all changes.
    pub read_only: bool,
    /// Ignore set-user-ID and set-group-ID bits. Always in effect unless root mounts.
    pub nosuid: bool,
    /// Refuse to open device files. Always in effect unless root mounts.
    pub nodev: bool,
    /// Refuse to execute files.
    pub noexec: bool,
    /// The source to display instead of `polyfs`. Needs Linux 5.4.
    pub source: Option<String>,
}

impl MountFlags {
    pub(crate) fn source(&self) -> &str {
        self.source.as_deref().unwrap_or(NAME)
    }

    /// The type on a block device. As without one, only a mount with its own source has the subtype.
    pub(crate) const fn block_type(&self) -> &'static str {
        match self.source {
            Some(_) => "fuseblk.polyfs",
            None => "fuseblk",
        }
    }

    /// The flags of root's mount(2).
    pub(crate) fn to_bits(&self) -> MsFlags {
        let mut bits = MsFlags::empty();
        bits.set(MsFlags::MS_RDONLY, self.read_only);
        bits.set(MsFlags::MS_NOSUID, self.nosuid);
        bits.set(MsFlags::MS_NODEV, self.nodev);
        bits.set(MsFlags::MS_NOEXEC, self.noexec);
        bits
    }

    pub(crate) fn to_options(&self, is_root: bool) -> Vec<MountOption> {
        let mut options = vec![
            MountOption::FSName(self.source().into()),
            MountOption::DefaultPermissions,
            if is_root && !self.nodev {
                MountOption::Dev
            } else {
                MountOption::NoDev
            },
            if is_root && !self.nosuid {
                MountOption::Suid
            } else {
                MountOption::NoSuid
            },
        ];
        options.extend(self.read_only.then_some(MountOption::RO));
        options.extend(self.noexec.then_some(MountOption::NoExec));
        // Root's plain mounts have the type `fuse`. With another source, only the subtype identifies a mount as ours.
        if !is_root || self.source.is_some() {
            options.push(MountOption::Subtype(NAME.into()));
        }
        options
    }
}
