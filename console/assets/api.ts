// The parts of the node's JSON that the page uses. Only the type checker reads this file.
// The browser test checks real responses against it.

/** /api/status */
export interface Status {
  cluster_id: string;
  health: "ok" | "degraded" | "unavailable";
  headline: string;
  /** No master responds, so the nodes' details, the space, volumes, mirrors, backups and events are the last known. */
  stale: boolean;
  /** When the master last listed the volumes. */
  known_at: string | null;
  master: number | null;
  tolerance: { summary: string; machines: FailureDomain[]; zones: FailureDomain[] };
  /** Errors first. */
  problems: Problem[];
  /** Absent unless a volume has had erasure coding. */
  erasure?: { sealed_bytes: number; stored_bytes: number };
  nodes: StorageNode[];
  volumes: Volume[] | null;
  /** Null until a master has responded. */
  space: {
    used_bytes: number;
    file_bytes: number;
    snapshot_bytes: number;
    clone_origin_bytes: number;
    deleted_volume_bytes: number;
    overhead_bytes: number;
    unmeasured_regions: number;
  } | null;
  mirrors: { volume: string; target: string; state: string; lag_seconds: number | null }[] | null;
  backups: Backup[] | null;
  moves: { group: number; from: number | null; to: number; why: string; bytes_left: number; seconds_left: number }[];
  events: { time: string; what: string; why: string; more: number }[];
}

export interface Problem {
  code: string;
  severity: "error" | "warning";
  subject: string;
  message: string;
  fix: string;
  command: string;
  /** The command has no placeholder. */
  runnable: boolean;
}

export interface Backup {
  volume: string;
  target: string;
  state: "scheduled" | "unscheduled" | "overdue" | "failing";
  age_seconds: number | null;
  error: string | null;
}

export interface FailureDomain {
  name: string;
  nodes: number[];
  may_fail: boolean;
}

export interface StorageNode {
  id: number | null;
  address: string;
  host: string | null;
  zone: string;
  tags: string[] | null;
  state: "alive" | "silent" | "dead" | "draining" | "stalled";
  version: string;
  used_bytes: number;
  capacity_bytes: number;
  replicas: number;
  shards?: number;
}

export interface Volume {
  id: number;
  name: string;
  claim: string | null;
  state: string;
  size: number | null;
  files: number | null;
  used_bytes: number;
  used_files: number;
  snapshot_bytes: number | null;
  snapshot_limit: number | null;
  /** The address of each mount's machine. */
  mounts: string[];
  policy: { replicas: number | "all" | "default"; disks: string | null; local: boolean } | null;
  placement?: { health: Status["health"] };
}

/** /api/load */
export interface Load {
  step_seconds: number;
  /** Oldest first. */
  history: Sample[];
  mounts: (Sample & { host: string; mountpoint: string; volume: string; snapshot: string | null; oldest_operation_seconds: number })[];
  missing_nodes: number[];
  locks: { volume: string; path: string; holders: LockOwner[]; waiters: LockOwner[] }[];
}

export interface Sample {
  ops_per_second: number;
  read_bytes_per_second: number;
  write_bytes_per_second: number;
  latency_mean_seconds: number | null;
  latency_max_seconds: number | null;
}

export interface LockOwner {
  host: string;
  pid: number;
  command: string;
}

/** /api/snapshots, by volume ID */
export type Snapshots = Partial<Record<number, { count: number; newest: { name: string; created: string }[] }>>;
