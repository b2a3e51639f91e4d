//! The problems that the checks can find.

use polyfs_schema::messages::HealthReason;

use super::finding::{Check, Finding, Severity};
use crate::advice::Remedy;
use crate::cluster::hosts::HostWarning;
use crate::secure::SecurityWarning;
use crate::volume::recreated::Recreated;
use crate::volume::snapshot_limit::LimitWarning;

#[derive(Clone, Copy)]
pub(super) enum Problem<'a> {
    /// A reason that `polyfs status` gives.
    Health(&'a HealthReason),
    /// A warning that `polyfs status` gives.
    Security(&'a SecurityWarning),
    /// A problem that an agent has reported.
    Host(&'a HostWarning<'a>),
    LocalNodeFailed,
    LocalNodeStopped,
    KernelTooOld,
    CannotMount,
    UnsafeFstab,
    StrandedFiles,
    ContainerBootId,
    DataNotWritable,
    DataInPolyfs,
    LowFreeSpace,
    VolatileFilesystem,
    UnsafeMountOption,
    OverlayFilesystem,
    RemoteFilesystem,
    CopyOnWrite,
    NoFallocate,
    SyncStalled,
    SyncSlow,
    NodeUnreachable,
    NodeNotDialable,
    LinkDown,
    LinkRelayed,
    WaypointUnreachable,
    ClusterUnreachable,
    LinkSlow,
    ClockSkew,
    QuorumInOneZone,
    QuorumOnOneMachine,
    ZoneMissing,
    ZoneSpelling,
    BinaryTooOld,
    LevelHeldBack,
    MixedVersions,
    NodesOutdated,
    SecretRefused,
    MixedEncryption,
    NoCluster,
    ClusterConflict,
    QuotaNearlyFull,
    SnapshotLimit,
    RecreatedVolume,
    MirrorFailing,
    BackupBehind,
}

impl Problem<'_> {
    /// The check that reports it, and its stable code.
    const fn identity(self) -> (Check, &'static str) {
        match self {
            Self::Health(reason @ HealthReason::OldMounts { .. }) => {
                (Check::Versions, reason.code())
            }
            Self::Health(reason) => (Check::Health, reason.code()),
            Self::Security(warning) => (Check::Plaintext, warning.code()),
            Self::Host(warning) => (Check::Hosts, warning.code()),
            Self::LocalNodeFailed => (Check::Hosts, "local_node_failed"),
            Self::LocalNodeStopped => (Check::Hosts, "local_node_stopped"),
            Self::KernelTooOld => (Check::Kernel, "kernel_too_old"),
            Self::CannotMount => (Check::Fuse, "cannot_mount"),
            Self::UnsafeFstab => (Check::Mounts, "unsafe_fstab"),
            Self::StrandedFiles => (Check::Mounts, "stranded_files"),
            Self::ContainerBootId => (Check::Zones, "container_boot_id"),
            Self::DataNotWritable => (Check::Filesystem, "data_not_writable"),
            Self::DataInPolyfs => (Check::Filesystem, "data_in_polyfs"),
            Self::LowFreeSpace => (Check::Filesystem, "low_free_space"),
            Self::VolatileFilesystem => (Check::Filesystem, "volatile_filesystem"),
            Self::UnsafeMountOption => (Check::Filesystem, "unsafe_mount_option"),
            Self::OverlayFilesystem => (Check::Filesystem, "overlay_filesystem"),
            Self::RemoteFilesystem => (Check::Filesystem, "remote_filesystem"),
            Self::CopyOnWrite => (Check::Filesystem, "copy_on_write"),
            Self::NoFallocate => (Check::Filesystem, "no_fallocate"),
            Self::SyncStalled => (Check::SyncLatency, "sync_stalled"),
            Self::SyncSlow => (Check::SyncLatency, "sync_slow"),
            Self::NodeUnreachable => (Check::Reachability, "node_unreachable"),
            Self::NodeNotDialable => (Check::Reachability, "node_not_dialable"),
            Self::LinkDown => (Check::Reachability, "link_down"),
            Self::WaypointUnreachable => (Check::Reachability, "waypoint_unreachable"),
            Self::ClusterUnreachable => (Check::Reachability, "cluster_unreachable"),
            Self::LinkRelayed => (Check::Reachability, crate::status::relays::CODE),
            Self::LinkSlow => (Check::RoundTrip, "link_slow"),
            Self::ClockSkew => (Check::ClockSkew, "clock_skew"),
            Self::QuorumInOneZone => (Check::Zones, "quorum_in_one_zone"),
            Self::QuorumOnOneMachine => (Check::Zones, "quorum_on_one_machine"),
            Self::ZoneMissing => (Check::Zones, "zone_missing"),
            Self::ZoneSpelling => (Check::Zones, "zone_spelling"),
            Self::BinaryTooOld => (Check::Versions, "binary_too_old"),
            Self::LevelHeldBack => (Check::Versions, "level_held_back"),
            Self::MixedVersions => (Check::Versions, "mixed_versions"),
            Self::NodesOutdated => (Check::Versions, "nodes_outdated"),
            Self::SecretRefused => (Check::Plaintext, "secret_refused"),
            Self::MixedEncryption => (Check::Plaintext, "mixed_encryption"),
            Self::NoCluster => (Check::Health, "no_cluster"),
            Self::ClusterConflict => (Check::Health, "cluster_conflict"),
            Self::QuotaNearlyFull => (Check::Health, "quota_nearly_full"),
            Self::SnapshotLimit => (Check::Health, LimitWarning::CODE),
            Self::RecreatedVolume => (Check::Health, Recreated::CODE),
            Self::MirrorFailing => (Check::Health, "mirror_failing"),
            Self::BackupBehind => (Check::Health, "backup_behind"),
        }
    }

    pub(super) fn warning(self, message: String, remedy: impl Into<Remedy>) -> Finding {
        self.finding(Severity::Warning, message, remedy.into())
    }

    pub(super) fn error(self, message: String, remedy: impl Into<Remedy>) -> Finding {
        self.finding(Severity::Error, message, remedy.into())
    }

    fn finding(self, severity: Severity, message: String, remedy: Remedy) -> Finding {
        let (check, code) = self.identity();
        Finding {
            check,
            code: Some(code),
            severity,
            message,
            remedy: Some(remedy),
            site: None,
        }
    }
}
