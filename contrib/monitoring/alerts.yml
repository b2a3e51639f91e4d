# Prometheus alert rules for PolyFS, with one job per cluster.
# Every node exports the series of the cluster and its mounts; `max` removes the duplicates.
groups:
  - name: polyfs
    rules:
      - alert: PolyFSNodeDown
        expr: max by (job, node) (polyfs_cluster_node_up) == 0 unless on (job, node) polyfs_cluster_node_copy_only == 1
        for: 30s
        labels: {severity: warning}
        annotations:
          summary: "Node {{ $labels.node }} is unreachable."
          description: "Start it, or run `polyfs node remove {{ $labels.node }}` if it is gone for good."
      - alert: PolyFSNoQuorum
        expr: max by (job) (polyfs_cluster_master_reachable) == 0
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: "No scraped node reaches the master."
          description: "Start the nodes that `polyfs status` lists as unreachable."
      - alert: PolyFSDataUnavailable
        expr: max by (job) (polyfs_cluster_unavailable_groups) > 0
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: "{{ $value }} groups have no quorum, or do not serve their mounts."
          description: "Run `polyfs status` for the cause, and start the nodes that it lists as unreachable."
      - alert: PolyFSBlocksLost
        expr: max by (job) (polyfs_cluster_lost_blocks) > 0
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: "{{ $value }} sealed blocks have too few reachable shards to be read."
          description: "Start the unreachable nodes. `polyfs fsck` names the files."
      - alert: PolyFSBlocksDegraded
        expr: max by (job) (polyfs_cluster_degraded_blocks) > 0
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} sealed blocks have missing or unreachable shards."
          description: "Start or replace the unreachable nodes. Each shard of a block needs a node of its own."
      - alert: PolyFSScrapeFailing
        expr: up == 0 and on (job, instance) last_over_time(polyfs_node_info[1d])
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} no longer serves metrics."
          description: "Check that the node runs with --http."
      - alert: PolyFSMetricsMissing
        expr: absent(polyfs_cluster_master_reachable)
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "No node serves the metrics of the cluster."
          description: "Run `polyfs status`. The whole cluster may be down."
      - alert: PolyFSLoginMissing
        expr: max by (job) (polyfs_cluster_mounts) > 0 unless on (job) polyfs_mount_io_errors_total
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The metrics of volumes, mounts, mirrors and backups are hidden."
          description: "Give Prometheus a new token from `polyfs console --valid-for 1y`."
      - alert: PolyFSRepairBacklog
        expr: max by (job) (polyfs_cluster_repair_backlog_groups) > 0
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} groups have too few replicas."
          description: "Run `polyfs status` to see what the repair waits for."
      - alert: PolyFSNodeAlmostFull
        expr: polyfs_node_free_bytes / polyfs_node_capacity_bytes < 0.1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Node {{ $labels.node }} is over 90% full."
          description: "Add a node, or delete files and snapshots."
      - alert: PolyFSDiskStalled
        expr: polyfs_node_disk_stalled == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "Node {{ $labels.node }} cannot write to its disk."
          description: "Check the disk and the kernel log, or run `polyfs node drain {{ $labels.node }}`."
      - alert: PolyFSDiskSlow
        expr: histogram_quantile(0.9, rate(polyfs_node_disk_sync_duration_seconds_bucket[5m])) > 0.25
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "Node {{ $labels.node }} takes over 250 ms for a tenth of its syncs."
          description: "Run `polyfs doctor`, and look for other users of the disk."
      - alert: PolyFSNodeSlow
        expr: avg_over_time(polyfs_node_slow[5m]) > 0.5
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The {{ $labels.resource }} of node {{ $labels.node }} is much slower than that of its peers."
          description: "Leaders avoid the node. Run `polyfs doctor`."
      - alert: PolyFSReplicaDamaged
        expr: increase(polyfs_node_damaged_replicas_total[1h]) > 0
        labels: {severity: warning}
        annotations:
          summary: "Node {{ $labels.node }} found a damaged replica."
          description: "Check its disk, and run `polyfs scrub`."
      - alert: PolyFSFrequentElections
        expr: sum by (job) (increase(polyfs_node_elections_total[10m])) > 3 * sum by (job) (polyfs_node_leaders)
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "Leaders keep changing."
          description: "Run `polyfs doctor` to find slow disks and links."
      - alert: PolyFSVolumeAlmostFull
        expr: max by (job, volume) (polyfs_volume_used_bytes / polyfs_volume_quota_bytes > 0.9 or polyfs_volume_files / polyfs_volume_quota_files > 0.9)
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Volume {{ $labels.volume }} uses over 90% of a quota."
          description: "Delete files, or raise the quota with `polyfs volume set {{ $labels.volume }} --size SIZE` or --files."
      - alert: PolyFSMirrorBehind
        expr: max by (job, volume, target) ((polyfs_mirror_lag_seconds > 900 and polyfs_mirror_running == 1) or polyfs_mirror_lag_seconds > 26 * 3600 or polyfs_mirror_failing == 1)
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "The mirror of {{ $labels.volume }} to {{ $labels.target }} is behind."
          description: "Run `polyfs status` for its last error."
      - alert: PolyFSBackupBehind
        expr: max by (job, volume, target) (polyfs_backup_age_seconds > polyfs_backup_age_limit_seconds or polyfs_backup_failing == 1)
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "The backup of {{ $labels.volume }} on {{ $labels.target }} is late or failing, or its prune or verification failed."
          description: "Run `polyfs status` for its age and last error. `polyfs backup forget VOLUME TARGET` drops backups that are no longer made."
      - alert: PolyFSMountStalled
        expr: max by (job, volume, host, mountpoint) (polyfs_mount_oldest_operation_seconds) > 5
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "Operations on {{ $labels.volume }} on {{ $labels.host }} are waiting."
          description: "Run `polyfs doctor` on that host."
      - alert: PolyFSCallsStuck
        expr: max by (job, volume, cause, node) (polyfs_mount_stuck_seconds)
        for: 15s
        labels: {severity: critical}
        annotations:
          summary: "Calls on {{ $labels.volume }} are stuck or failing. Cause: {{ $labels.cause }} {{ $labels.node }}"
          description: "Run `polyfs status` for the mounts and the fix."
      - alert: PolyFSMountErrors
        expr: max by (job, volume, host, mountpoint) (increase(polyfs_mount_io_errors_total[10m])) > 0
        labels: {severity: warning}
        annotations:
          summary: "Operations on {{ $labels.volume }} on {{ $labels.host }} failed with EIO."
          description: "Read the log of the mount."
      - alert: PolyFSWritesLost
        # The counter covers mounts whose reports do not reach the master.
        expr: >-
          min by (job, volume, host, mountpoint) (polyfs_mount_write_loss_age_seconds) < 3600
          or max by (job, volume, host, mountpoint) (increase(polyfs_mount_write_losses_total[1h])) > 0
        labels: {severity: critical}
        annotations:
          summary: "Buffered writes to {{ $labels.volume }} on {{ $labels.host }} were lost."
          description: "The log of the mount names the files."
      - alert: PolyFSProblem
        # The problems of `polyfs status` that no rule above covers.
        expr: >-
          max by (job, code) (polyfs_cluster_problems{code!~"node_unreachable|master_unreachable|no_quorum|recovery_hint|under_replicated|blocks_lost|blocks_degraded|node_nearly_full|disk_stalled|(disk|network|processor)_slow|quota_nearly_full|mirror_failing|backup_behind|calls_wait_for_.*|writes_lost"})
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "The cluster has the problem {{ $labels.code }}."
          description: "Run `polyfs status` for the details and the fix."
