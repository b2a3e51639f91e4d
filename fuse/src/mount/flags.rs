//! The options of a mount that the kernel enforces or displays.

use fuser::MountOption;

/// The default source, and the subtype.
const NAME: &str = "polyfs";

/// A mount's entry in the mount table.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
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
    pub(crate) fn to_options(&self, is_root: bool) -> Vec<MountOption> {
        let mut options = vec![
            MountOption::FSName(self.source.as_deref().unwrap_or(NAME).into()),
            MountOption::Subtype(NAME.into()),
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
        if self.source.is_some() {
            // Now only the subtype identifies the mount as ours, and fuser passes `Subtype` only to fusermount.
            options.push(MountOption::CUSTOM(format!("subtype={NAME}")));
        }
        options
    }
}
