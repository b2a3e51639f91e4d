//! Validates a volume capability: the access mode, the mount flags and the group.

use nix::mount::MsFlags;

use crate::messages::{Mode, VolumeCapability};
use crate::status::{Code, Result, missing};

/// The supported mount flags, as the mount table spells them.
pub(crate) const MOUNT_FLAGS: [(&str, MsFlags); 6] = [
    ("ro", MsFlags::MS_RDONLY),
    ("nosuid", MsFlags::MS_NOSUID),
    ("nodev", MsFlags::MS_NODEV),
    ("noexec", MsFlags::MS_NOEXEC),
    ("noatime", MsFlags::MS_NOATIME),
    ("nodiratime", MsFlags::MS_NODIRATIME),
];
const DEFAULT_FLAGS: [&str; 4] = ["", "defaults", "rw", "relatime"];

/// The writers that an access mode admits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Writers {
    None,
    OneWorkload,
    OneNode,
    Many,
}

/// A valid capability.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Access {
    pub(crate) writers: Writers,
    pub(crate) flags: MsFlags,
    /// The group that must be able to write to the root.
    pub(crate) group: Option<u32>,
}

impl Access {
    pub(crate) fn parse(capability: &VolumeCapability) -> Result<Self> {
        if capability.block.is_some() {
            return Err(Code::InvalidArgument.with("a PolyFS volume cannot be a block device"));
        }
        let mount = capability.mount.as_ref();
        let mount = mount.ok_or_else(|| missing("access type"))?;
        check_filesystem_type(&mount.fs_type)?;
        let writers = match capability.access_mode.as_ref().map(|it| it.mode()) {
            None | Some(Mode::Unknown) => return Err(missing("known access mode")),
            Some(Mode::SingleNodeReaderOnly | Mode::MultiNodeReaderOnly) => Writers::None,
            Some(Mode::SingleNodeWriter | Mode::SingleNodeSingleWriter) => Writers::OneWorkload,
            Some(Mode::SingleNodeMultiWriter | Mode::MultiNodeSingleWriter) => Writers::OneNode,
            Some(Mode::MultiNodeMultiWriter) => Writers::Many,
        };
        let mut flags = MsFlags::empty();
        for name in mount.mount_flags.iter().flat_map(|list| list.split(',')) {
            flags |= mount_flag(name.trim())?;
        }
        Ok(Self {
            writers,
            flags,
            group: group(&mount.volume_mount_group)?,
        })
    }

    pub(crate) fn parse_all(capabilities: &[VolumeCapability]) -> Result<Vec<Self>> {
        match capabilities {
            [] => Err(missing("volume capabilities")),
            _ => capabilities.iter().map(Self::parse).collect(),
        }
    }

    /// Whether the workload relies on there being no writer on another node.
    pub(crate) const fn needs_exclusive(&self) -> bool {
        matches!(self.writers, Writers::OneWorkload | Writers::OneNode)
    }
}

pub(crate) fn check_filesystem_type(kind: &str) -> Result<()> {
    match kind {
        "" | "polyfs" | "fuse.polyfs" => Ok(()),
        _ => Err(Code::InvalidArgument.with(format!(
            "a PolyFS volume cannot be formatted as {kind:?}; leave the filesystem type empty"
        ))),
    }
}

fn mount_flag(name: &str) -> Result<MsFlags> {
    match MOUNT_FLAGS.iter().find(|(known, _)| *known == name) {
        Some((_, flag)) => Ok(*flag),
        None if DEFAULT_FLAGS.contains(&name) => Ok(MsFlags::empty()),
        None => Err(Code::InvalidArgument.with(format!(
            // A value may be a password that was meant for another driver.
            "unknown mount option {:?}; the options are {}",
            name.split('=').next().unwrap_or_default(),
            MOUNT_FLAGS.map(|(name, _)| name).join(", ")
        ))),
    }
}

fn group(text: &str) -> Result<Option<u32>> {
    match text.parse() {
        _ if text.is_empty() => Ok(None),
        Ok(id) if id != u32::MAX => Ok(Some(id)),
        _ => Err(Code::InvalidArgument.with(format!("the group {text:?} is not a numeric ID"))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(flags: &str) -> Result<Access> {
        let capability = VolumeCapability::filesystem(Mode::SingleNodeWriter, &[flags.into()]);
        Access::parse(&capability)
    }

    #[test]
    fn an_unknown_mount_option_is_named_without_its_value() {
        let flags = parse("rw, noexec,nodev").unwrap().flags;
        assert_eq!(flags, MsFlags::MS_NOEXEC | MsFlags::MS_NODEV);
        let message = parse("nodev,password=hunter2").unwrap_err().message;
        assert!(message.contains("\"password\"") && !message.contains("hunter2"));
    }

    #[test]
    fn unsupported_capabilities_are_invalid_arguments() {
        let changes: [fn(&mut VolumeCapability); 5] = [
            |it| it.block = Some(()),
            |it| it.mount = None,
            |it| it.access_mode.as_mut().unwrap().mode = 99,
            |it| it.mount.as_mut().unwrap().fs_type = "ext4".into(),
            |it| it.mount.as_mut().unwrap().volume_mount_group = "-1".into(),
        ];
        for change in changes {
            let mut capability = VolumeCapability::filesystem(Mode::MultiNodeMultiWriter, &[]);
            assert!(Access::parse(&capability).is_ok());
            change(&mut capability);
            let status = Access::parse(&capability).unwrap_err();
            assert_eq!(status.code, Code::InvalidArgument);
        }
    }
}
