//! The checks, and the stable codes of the problems that each can find. docs/reference/codes.md lists them.

use serde::Serialize;

use super::{Finding, Severity};
use crate::advice::Remedy;

macro_rules! codes {
    ($($check:ident $name:literal: $($code:ident $text:literal),+;)+) => {
        /// In the order of doctor's report.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
        pub(crate) enum Check { $(#[serde(rename = $name)] $check),+ }

        impl Check {
            pub(crate) const fn name(self) -> &'static str {
                match self { $(Self::$check => $name),+ }
            }
        }

        #[derive(Clone, Copy)]
        pub(crate) enum Code {
            /// That of a health reason, which the master reports.
            Reason(Check, &'static str),
            $($($code,)+)+
        }

        impl Code {
            #[cfg(test)]
            pub(super) const NAMES: &[&str] = &[$($($text,)+)+];

            const fn identity(self) -> (Check, &'static str) {
                match self {
                    Self::Reason(check, code) => (check, code),
                    $($(Self::$code => (Check::$check, $text),)+)+
                }
            }
        }
    };
}

codes! {
    Kernel "kernel": KernelTooOld "kernel_too_old";
    Fuse "fuse": CannotMount "cannot_mount";
    Mounts "mounts": UnsafeFstab "unsafe_fstab", StrandedFiles "stranded_files";
    Filesystem "filesystem": DataNotWritable "data_not_writable", DataInPolyfs "data_in_polyfs", LowFreeSpace "low_free_space",
        VolatileFilesystem "volatile_filesystem", UnsafeMountOption "unsafe_mount_option", OverlayFilesystem "overlay_filesystem",
        RemoteFilesystem "remote_filesystem", CopyOnWrite "copy_on_write", NoFallocate "no_fallocate";
    SyncLatency "sync-latency": SyncStalled "sync_stalled", SyncSlow "sync_slow";
    Reachability "reachability": NodeUnreachable "node_unreachable", NodeNotDialable "node_not_dialable", LinkDown "link_down",
        LinkRelayed "link_relayed", WaypointUnreachable "waypoint_unreachable", ClusterUnreachable "cluster_unreachable";
    RoundTrip "round-trip": LinkSlow "link_slow";
    ClockSkew "clock-skew": ClockSkew "clock_skew";
    Zones "zones": QuorumInOneZone "quorum_in_one_zone", QuorumOnOneMachine "quorum_on_one_machine", ZoneMissing "zone_missing",
        ZoneSpelling "zone_spelling", ContainerBootId "container_boot_id";
    Versions "versions": BinaryTooOld "binary_too_old", LevelHeldBack "level_held_back", MixedVersions "mixed_versions",
        NodesOutdated "nodes_outdated";
    Plaintext "plaintext": NoSecret "no_secret", PlaintextPeers "plaintext_peers", PlaintextAllowed "plaintext_allowed",
        SecretRotation "secret_rotation", SecretRefused "secret_refused", MixedEncryption "mixed_encryption";
    Hosts "hosts": LocalNodeFailed "local_node_failed", LocalNodeStopped "local_node_stopped", ShadowedVolume "shadowed_volume",
        MissingAgent "missing_agent", StaleSecret "stale_secret", UnappliedOption "unapplied_option",
        StrandedOnHost "stranded_files", FailingCheck "failing_check";
    Health "health": NoCluster "no_cluster", ClusterConflict "cluster_conflict", NodeNearlyFull "node_nearly_full",
        WritesLost "writes_lost", QuotaNearlyFull "quota_nearly_full", SnapshotLimit "snapshot_limit",
        RecreatedVolume "recreated_volume", MirrorFailing "mirror_failing", BackupBehind "backup_behind", NoBackup "no_backup",
        WebhookFailing "webhook_failing";
}

impl Code {
    pub(crate) const fn name(self) -> &'static str {
        self.identity().1
    }

    pub(crate) fn warning(self, message: String, remedy: impl Into<Remedy>) -> Finding {
        self.finding(Severity::Warning, message, remedy.into())
    }

    pub(crate) fn error(self, message: String, remedy: impl Into<Remedy>) -> Finding {
        self.finding(Severity::Error, message, remedy.into())
    }

    pub(super) fn finding(self, severity: Severity, message: String, remedy: Remedy) -> Finding {
        let (check, code) = self.identity();
        Finding {
            fault: Some((code, remedy)),
            ..check.finding(severity, message)
        }
    }
}

impl Check {
    fn finding(self, severity: Severity, message: String) -> Finding {
        Finding {
            check: self,
            severity,
            message,
            fault: None,
            subject: Default::default(),
            site: None,
            released: None,
            is_past: false,
        }
    }

    pub(crate) fn ok(self, message: &str) -> Finding {
        self.finding(Severity::Ok, message.into())
    }

    pub(crate) fn skipped(self, message: &str) -> Finding {
        self.finding(Severity::Skipped, message.into())
    }

    /// Records a pass, unless this check has found something.
    pub(crate) fn conclude(self, found: &mut Vec<Finding>, message: &str) {
        if found.iter().all(|it| it.check != self) {
            found.push(self.ok(message));
        }
    }
}
