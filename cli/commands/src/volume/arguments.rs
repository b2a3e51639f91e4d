//! The rules for the arguments of `polyfs volume` that the parser cannot express.

use polyfs_cli_support::output::usage;
use polyfs_command_line::snapshot_flags::SnapshotFlags;
use polyfs_command_line::volume_options::{CloneVolume, Limits, Modes, VolumeCommand};

/// Fails with a usage error.
pub(crate) fn check(command: &VolumeCommand) -> anyhow::Result<()> {
    match command {
        VolumeCommand::Set {
            limits: Limits {
                size: None,
                files: None,
            },
            modes,
            snapshots,
            policy,
            ..
        } if *modes == Modes::default()
            && *snapshots == SnapshotFlags::default()
            && policy.is_empty() =>
        {
            Err(usage(
                "nothing to set: give --size, --files, --for, --metadata, --exclusive, --timeout, --notify, --replicas, --disks, --local, --schedule, --snapshot-dir, --snapshot-limit or --erasure-after",
            ))
        }
        VolumeCommand::Clone(CloneVolume {
            source: (_, Some(_)),
            snapshot: Some(_),
            ..
        }) => Err(usage(
            "name the snapshot once: as VOLUME@SNAPSHOT or with --snapshot",
        )),
        VolumeCommand::Copy(it) if it.source.1.is_some() && it.name.is_none() => Err(usage(
            "the copy of a snapshot needs a name: polyfs volume copy VOLUME@SNAPSHOT NEW",
        )),
        _ => Ok(()),
    }
}
