//! The names, labels and values of all metrics. docs/reference/metrics.md lists them.

use std::collections::{BTreeMap, BTreeSet};

use polyfs_daemon::handle::{NodeHandle, REQUESTS};
use polyfs_master::tolerance::Tolerance;
use polyfs_schema::condition::{Fitness, Resource};
use polyfs_schema::ids::VolumeId;
use polyfs_schema::metrics::{MountReport, OPERATIONS};
use polyfs_schema::mirror::MirrorInfo;
use polyfs_schema::shard_health::ErasureStatus;
use polyfs_schema::status::{ClusterStatus, NodeState, Verdict};
use polyfs_schema::volume::backup::BackupInfo;
use polyfs_schema::volume::claim::Claim;
use polyfs_schema::volume::space::{SpaceStatus, VolumeSpace};
use polyfs_schema::volume::{Phase, Quota, VolumeInfo};

use super::exposition::Exposition;
use crate::problems::Problem;
use crate::status::backups::age_limit_seconds;

const VOLUMES_MAX: usize = 1000;
const MOUNTS_MAX: usize = 256;

pub(super) fn node(out: &mut Exposition, node: &dyn NodeHandle) {
    let (id, sample) = (node.id().to_string(), node.sample());
    let counters = sample.counters;
    out.with(&[("node", &id), ("version", env!("CARGO_PKG_VERSION"))]);
    out.flag("node_info", "The node's version.", true);
    out.with(&[("node", &id)]);
    out.gauge(
        "node_capacity_bytes",
        "Space for file data.",
        sample.capacity_bytes as f64,
    );
    out.gauge(
        "node_free_bytes",
        "Free space for file data.",
        sample.free_bytes as f64,
    );
    out.gauge(
        "node_pinned_bytes",
        "Deleted or overwritten file data that the log still refers to.",
        sample.pinned_bytes as f64,
    );
    out.gauge(
        "node_replicas",
        "Replicas on the node.",
        sample.replicas as f64,
    );
    out.gauge(
        "node_leaders",
        "Groups that the node leads.",
        sample.leaders as f64,
    );
    out.counter(
        "node_damaged_replicas",
        "Replicas that were ever retired as damaged.",
        sample.damaged_replicas as u64,
    );
    out.flag(
        "node_disk_stalled",
        "Whether disk operations are stalled.",
        sample.is_log_stalled,
    );
    out.histogram(
        "node_disk_sync_duration_seconds",
        "Time to write and sync a batch of the log.",
        sample.sync_times,
    );
    out.counter(
        "node_elections",
        "Elections won, including leadership transfers.",
        counters.elections,
    );
    out.counter(
        "node_read_bytes",
        "File data sent in responses.",
        counters.read_bytes,
    );
    out.counter(
        "node_written_bytes",
        "File data received in requests, before replication.",
        counters.written_bytes,
    );
    out.counter(
        "node_refused_requests",
        "Requests that were refused or redirected.",
        counters.refused,
    );
    let culprit = match sample.condition.resource {
        _ if sample.condition.fitness < Fitness::Slow => "",
        Resource::Disk => "disk",
        Resource::Processor => "processor",
        _ => "network",
    };
    for resource in ["disk", "network", "processor"] {
        out.with(&[("node", &id), ("resource", resource)]);
        out.flag(
            "node_slow",
            "Whether this makes the node much slower than its peers.",
            resource == culprit,
        );
    }
    for (operation, latencies) in REQUESTS.into_iter().zip(counters.requests) {
        out.with(&[("node", &id), ("operation", operation)]);
        out.histogram(
            "node_request_duration_seconds",
            "Time to serve a request to a region.",
            latencies,
        );
    }
}

pub(super) fn cluster(out: &mut Exposition, status: &ClusterStatus) {
    for (state, verdict) in [
        ("ok", Verdict::Ok),
        ("degraded", Verdict::Degraded),
        ("unavailable", Verdict::Unavailable),
    ] {
        out.with(&[("state", state)]);
        out.flag(
            "cluster_health",
            "1 for the current health.",
            status.health == verdict,
        );
    }
    let regions = status.regions;
    for (kind, count) in [("metadata", regions.meta), ("data", regions.data)] {
        out.with(&[("kind", kind)]);
        out.gauge("cluster_regions", "The number of regions.", count as f64);
    }
    let bytes_left: u64 = status.moves.iter().map(|it| it.bytes_left).sum();
    out.with(&[]);
    out.gauge(
        "cluster_repair_backlog_groups",
        "Groups with too few live replicas.",
        regions.under_replicated as f64,
    );
    out.gauge(
        "cluster_unavailable_groups",
        "Groups that have no quorum, or do not serve their mounts.",
        regions.unavailable as f64,
    );
    out.gauge(
        "cluster_moves",
        "Replicas that are being copied.",
        status.moves.len() as f64,
    );
    out.gauge(
        "cluster_move_remaining_bytes",
        "Data that running moves have yet to copy.",
        bytes_left as f64,
    );
    out.gauge(
        "cluster_feature_level",
        "The cluster's feature level.",
        status.level.current.0.into(),
    );
    for node in &status.nodes {
        let is_up = !matches!(node.state, NodeState::Silent | NodeState::Dead);
        out.with(&[("node", &node.id.to_string()), ("zone", &node.zone)]);
        out.flag(
            "cluster_node_up",
            "Whether the master receives the node's heartbeats.",
            is_up,
        );
        out.gauge(
            "cluster_node_used_bytes",
            "File data on the node.",
            node.used_bytes as f64,
        );
        out.gauge(
            "cluster_node_capacity_bytes",
            "The node's space for file data.",
            node.capacity_bytes as f64,
        );
    }
}

pub(super) fn problems(out: &mut Exposition, problems: &[Problem]) {
    let mut kinds = BTreeMap::<_, BTreeSet<_>>::new();
    for it in problems {
        let subjects = kinds.entry((it.code, it.severity.name())).or_default();
        subjects.insert(it.subject.to_string());
    }
    for ((code, severity), subjects) in kinds {
        out.with(&[("code", code), ("severity", severity)]);
        let count = subjects.len() as f64;
        out.gauge("cluster_problems", "The number of such problems.", count);
        for subject in subjects.iter().take(VOLUMES_MAX) {
            out.with(&[("code", code), ("severity", severity), ("subject", subject)]);
            out.flag("cluster_problem_info", "1 for each problem.", true);
        }
    }
}

pub(super) fn tolerance(out: &mut Exposition, tolerance: &Tolerance) {
    out.with(&[]);
    out.gauge(
        "cluster_spare_machines",
        "How many machines may stop at once, whichever they are.",
        tolerance.failures() as f64,
    );
    for machine in tolerance.machines() {
        for node in machine.nodes {
            out.with(&[("node", &node.to_string())]);
            out.flag(
                "cluster_machine_may_stop",
                "Whether the machine of this running node may stop now.",
                machine.may_fail,
            );
        }
    }
}

pub(super) fn sealed_blocks(out: &mut Exposition, status: &ErasureStatus) {
    out.with(&[]);
    out.gauge(
        "cluster_sealed_bytes",
        "File data in sealed blocks.",
        status.sealed_bytes as f64,
    );
    out.gauge(
        "cluster_shard_bytes",
        "The space that the shards of sealed blocks take.",
        status.stored_bytes as f64,
    );
    out.gauge(
        "cluster_degraded_blocks",
        "Readable blocks with a missing or unreachable shard.",
        status.degraded_blocks as f64,
    );
    out.gauge(
        "cluster_lost_blocks",
        "Blocks with too few reachable shards to be read.",
        status.lost_blocks as f64,
    );
}

pub(super) fn space(out: &mut Exposition, status: &SpaceStatus) {
    for (kind, bytes) in [
        ("files", status.file_bytes),
        ("snapshots", status.snapshot_bytes),
        ("clone_origins", status.clone_origin_bytes),
        ("deleted_volumes", status.deleted_volume_bytes),
        ("overhead", status.overhead_bytes),
    ] {
        out.with(&[("kind", kind)]);
        out.gauge(
            "cluster_used_bytes",
            "Used space, before replication.",
            bytes as f64,
        );
    }
    out.with(&[]);
    out.gauge(
        "cluster_unmeasured_regions",
        "Regions that the figures of used space lack.",
        status.unmeasured_regions as f64,
    );
}

fn volume_space(out: &mut Exposition, space: &VolumeSpace) {
    out.gauge(
        "volume_snapshot_bytes",
        "The space that the volume's snapshots use.",
        space.snapshot_bytes as f64,
    );
    if let Some(bytes) = space.snapshot_limit {
        out.gauge(
            "volume_snapshot_limit_bytes",
            "The limit on the space of the volume's snapshots.",
            bytes as f64,
        );
        out.flag(
            "volume_snapshots_trimmed",
            "Whether that limit has removed snapshots in the last 24 hours.",
            space.has_trimmed,
        );
    }
}

pub(super) fn volumes(
    out: &mut Exposition,
    mut volumes: Vec<VolumeInfo>,
    space: Option<&SpaceStatus>,
) {
    volumes.retain(|it| it.record.phase == Phase::Ready);
    volumes.sort_by_key(|it| (it.record.quota == Quota::default(), it.id));
    out.with(&[]);
    out.gauge(
        "cluster_volumes",
        "Volumes, including those without series of their own.",
        volumes.len() as f64,
    );
    for volume in volumes.iter().take(VOLUMES_MAX) {
        out.with(&[("volume", &volume.record.name)]);
        out.gauge(
            "volume_used_bytes",
            "The size of the volume's files.",
            volume.usage.bytes as f64,
        );
        out.gauge(
            "volume_files",
            "Files and directories in the volume.",
            volume.usage.files as f64,
        );
        if let Some(space) = space.and_then(|it| it.volumes.get(&volume.id)) {
            volume_space(out, space);
        }
        if let Some(bytes) = volume.record.quota.bytes {
            out.gauge(
                "volume_quota_bytes",
                "The volume's size limit.",
                bytes as f64,
            );
        }
        if let Some(files) = volume.record.quota.files {
            out.gauge(
                "volume_quota_files",
                "The volume's file limit.",
                files as f64,
            );
        }
    }
}

pub(super) fn claims(
    out: &mut Exposition,
    volumes: &[VolumeInfo],
    claims: &BTreeMap<VolumeId, Claim>,
) {
    for volume in volumes.iter().filter(|it| it.is_live()) {
        if let Some(claim) = claims.get(&volume.id) {
            out.with(&[("volume", &volume.record.name), ("claim", &claim.name)]);
            out.flag("volume_claim_info", "The volume's Kubernetes claim.", true);
        }
    }
}

pub(super) fn mirrors(out: &mut Exposition, mirrors: &[MirrorInfo]) {
    for mirror in mirrors {
        out.with(&[
            ("volume", &mirror.key.volume),
            ("target", &mirror.key.target),
        ]);
        out.flag(
            "mirror_running",
            "Whether the mirror is running.",
            mirror.is_running,
        );
        out.flag(
            "mirror_failing",
            "Whether the mirror last reported an error.",
            mirror.record.report.error.is_some(),
        );
        out.gauge(
            "mirror_pending_paths",
            "Paths that wait for a retry.",
            mirror.record.report.pending as f64,
        );
        if let Some(lag_ms) = mirror.lag_ms {
            out.gauge(
                "mirror_lag_seconds",
                "The target has all changes older than this.",
                lag_ms as f64 / 1e3,
            );
        }
    }
}

pub(super) fn backups(out: &mut Exposition, backups: &[BackupInfo]) {
    for backup in backups {
        out.with(&[("volume", &backup.volume), ("target", &backup.key.target)]);
        out.flag(
            "backup_failing",
            "Whether the last backup, prune or verification failed.",
            backup.record.error.is_some(),
        );
        out.gauge(
            "backup_age_limit_seconds",
            "The age from which the last backup is late.",
            age_limit_seconds(backup) as f64,
        );
        if let Some(age) = backup.age_seconds {
            out.gauge(
                "backup_age_seconds",
                "The age of the last complete backup.",
                age as f64,
            );
        }
    }
}

pub(super) fn mounts(out: &mut Exposition, mounts: &[MountReport]) {
    out.with(&[]);
    out.gauge(
        "cluster_mounts",
        "Reporting mounts, including those without series of their own.",
        mounts.len() as f64,
    );
    let mut seen = BTreeMap::new();
    for MountReport { labels, sample, .. } in mounts.iter().take(MOUNTS_MAX) {
        // Cloned machines share a host name, and Prometheus rejects duplicate series.
        let mut host = labels.host.replace('#', "_");
        let count = seen
            .entry((&labels.volume, host.clone(), &labels.mountpoint))
            .or_insert(0);
        *count += 1;
        if *count > 1 {
            host = format!("{host}#{count}");
        }
        let labels = [
            ("volume", labels.volume.as_str()),
            ("host", &host),
            ("mountpoint", &labels.mountpoint),
        ];
        out.with(&labels);
        out.counter(
            "mount_read_bytes",
            "Data read, except from the kernel's cache.",
            sample.total.read_bytes,
        );
        out.counter(
            "mount_written_bytes",
            "Data written.",
            sample.total.written_bytes,
        );
        out.counter(
            "mount_io_errors",
            "Operations that failed with EIO.",
            sample.io_errors,
        );
        out.counter(
            "mount_space_errors",
            "Operations that failed with ENOSPC or EDQUOT.",
            sample.space_errors,
        );
        out.counter(
            "mount_write_losses",
            "Times that buffered writes were discarded.",
            sample.write_losses,
        );
        out.gauge(
            "mount_oldest_operation_seconds",
            "The age of the oldest running operation.",
            sample.oldest_operation_seconds as f64,
        );
        out.gauge(
            "mount_lock_waiters",
            "Lock owners that wait or retry.",
            sample.wanted.len() as f64,
        );
        for (index, latencies) in &sample.latencies {
            if let Some(operation) = OPERATIONS.get(usize::from(*index)) {
                out.with(&[&labels[..], &[("operation", *operation)]].concat());
                out.histogram(
                    "mount_operation_duration_seconds",
                    "Time to serve a filesystem operation.",
                    *latencies,
                );
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::time::Duration;

    use super::*;

    #[test]
    fn the_series_of_mounts_are_escaped_distinct_and_bounded() {
        let mut report = MountReport::default();
        report.labels.mountpoint = "/a\"\\\n".into();
        for micros in [1000, 1001, 99_000_000] {
            report
                .sample
                .latencies
                .entry(10)
                .or_default()
                .observe(Duration::from_micros(micros));
        }
        let mut out = Exposition::default();
        mounts(&mut out, &vec![report; MOUNTS_MAX + 1]);
        let text = out.into_text();
        assert_eq!(
            text.lines().collect::<BTreeSet<_>>().len(),
            text.lines().count()
        );
        assert_eq!(
            text.matches("polyfs_mount_read_bytes_total{").count(),
            MOUNTS_MAX
        );
        for (bound, count) in [
            ("0.00025", " 0"),
            ("0.001", " 1"),
            ("0.0025", " 2"),
            ("+Inf", " 3"),
        ] {
            let line = text
                .lines()
                .find(|line| line.contains(&format!("le=\"{bound}\"")))
                .unwrap();
            assert!(
                line.ends_with(count)
                    && line.contains(r#"mountpoint="/a\"\\\n",operation="fsync""#),
                "{line}"
            );
        }
    }
}
