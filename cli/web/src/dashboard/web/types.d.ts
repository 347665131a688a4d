// The JSON that the dashboard serves. `cli/web/src/live/snapshot.rs` defines and documents it.

type Health = "HEALTHY" | "DEGRADED" | "WAITING" | "NO QUORUM";
type Tone = "good" | "warn" | "bad" | "busy" | "idle";
type Child = Node | string | number | null | undefined | false | Child[];

interface Io {
  read_iops: number;
  write_iops: number;
  read_bytes_per_second: number;
  write_bytes_per_second: number;
  read_latency_us: number | null;
  write_latency_us: number | null;
}

interface Finding { health: Health; cause: string; next: string | null }
interface Space { capacity: number; used: number | null; allotted: number }
interface Pool { name: string; kind: string; class: string | null; space: Space; replicas: number; has_problem: boolean; worst_finding: Health | null; io: Io | null }

interface Disk {
  pool: string;
  device: string;
  serial: string;
  model: string | null;
  has_smart: boolean;
  used_percent: number | null;
  uncorrected_errors: number | null;
  celsius: number | null;
  findings: string[];
}

interface Member {
  name: string;
  role: "node" | "witness" | "gateway";
  address: string;
  state: "up" | "down" | "unreachable" | "unknown";
  worst_finding: Health | null;
  zone: string | null;
  in_maintenance: boolean;
  draining: boolean;
  io: Io | null;
  pools: Pool[];
  disks: Disk[];
}

interface Replica {
  node: string;
  pool: string;
  state: "in-sync" | "resyncing" | "creating" | "out-of-sync" | "missing" | "failed";
  cause?: string;
  done?: number;
}

interface Mirror { replicas: Replica[]; waiting?: string }

interface Limit {
  resource: "iops" | "bandwidth";
  direction: "total" | "read" | "write";
  limit: number;
  permitted: number | null;
  share_in_use: number | null;
  burst_balance: number | null;
}

interface VolumeSnapshots {
  count: number;
  damaged: number;
  bytes: number | null;
  origin: string | null;
  schedule: { every_ms: number; last_unix_ms: number | null; missed: string | null } | null;
}

interface Share {
  state: "served" | "starting" | "not-served" | "stopped" | "unknown";
  addresses: string[];
  port: number;
  allow: string[];
  trust_root: boolean;
  allow_read_only: string[];
  read_only: boolean;
  any_port: boolean;
  manage_gids: boolean;
  nfs_4_2: boolean;
  clients: number | null;
  size_bytes: number | null;
  used_bytes: number | null;
  reason: string | null;
}

interface Volume {
  name: string;
  claim: string | null;
  size: number;
  used_bytes: number | null;
  chunk_size: number;
  replicas: number;
  state: "healthy" | "degraded" | "waiting" | "unknown" | "unexported" | "creating" | "deleting" | "kept-for-clones";
  worst_finding: Health | null;
  gateway: string | null;
  owner_is_local: boolean | null;
  share: Share | null;
  io: Io | null;
  p99_latency_us: number | null;
  queue_depth: number | null;
  limits: Limit[];
  snapshots: VolumeSnapshots;
  classes: string[];
  backups: { repository: string; unix_ms: number | null; problem: string | null }[];
  findings: Finding[];
  mirrors: Mirror[];
}

interface Rebuild {
  volume: string;
  node: string;
  kind: string;
  replicas: number;
  done: number;
  bytes_per_second: number;
  eta_ms: number | null;
  waiting: string | null;
}

interface Initiator {
  name: string;
  alias: string;
  address: string;
  volume: string;
  gateway: string;
  read_only: boolean;
  age_ms: number;
}

interface ClusterEvent { unix_ms: number; severity: "info" | "warning" | "error"; volume: string | null; node: string | null; caller: string | null; message: string }

interface HostLink { from: string; to: string; state: string; packet_bytes: number | null }

interface NetworkCheck {
  ok: boolean;
  hosts: { name: string }[];
  links: (HostLink & { port: string; address: string; round_trip_us: number | null })[];
  findings: { cause: string }[];
}

interface Snapshot {
  network: { hosts: { name: string; reporting: boolean }[]; broken: (HostLink & { addresses: string[] })[] };
  cluster: string;
  unix_ms: number;
  health: Health | "UNKNOWN";
  stale: string | null;
  leader: string | null;
  host_failures_survived: number | null;
  findings: Finding[];
  notes: string[];
  io: Io | null;
  space: Space;
  members: Member[];
  volumes: Volume[];
  rebuilds: Rebuild[];
  initiators: Initiator[];
  events: ClusterEvent[];
}

/** The time, then IOPS, bytes per second and latency, each for reads and for writes. */
type Point = [number, ...(number | null)[]];

/** Everything that a page is drawn from. */
interface View {
  snapshot: Snapshot;
  /** Of the volume that the page shows, or else of the cluster. */
  history: Point[];
  /** The page's name, and the object that it shows. */
  path: string[];
  query: URLSearchParams;
  /** The pointer's place in the plots, from 0 to 1. */
  pointer: number | null;
}

// The REST API's resources, as far as the page uses them. `api/v1/openapi.json` documents them.

/** It has no value until the first answer. After an error it keeps its last value. */
interface Resource<T> { value?: T; problem?: unknown }

interface Identity { name: string; role: "viewer" | "provisioner" | "admin" }

interface ApiToken {
  name: string;
  role: string;
  state: string;
  quota_bytes: number | null;
  used_bytes: number;
  pool_quota_bytes: number | null;
  pool_used_bytes: number;
  backup_quota_bytes: number | null;
  max_lock_ms: number | null;
  expires_unix_ms: number | null;
  volumes: string[];
}

interface VolumeSettings {
  protected: boolean;
  name: string;
  replicas: number;
  min_in_sync: number;
  read_only: boolean;
  encrypted: boolean;
  gateway: string | null;
  partner: string | null;
  protocol: string;
  origin: string | null;
  write_path: string;
  read_from: string;
  class: string;
  node_timeout_ms: number;
  limits: Record<string, number>;
  labels: Record<string, string>;
}

interface Notifier {
  name: string;
  kind: string;
  target: string;
  format: string;
  get: boolean;
  heartbeat_ms: number | null;
  open: string[];
  state: string;
  failure: string | null;
}

interface ListedFinding { id: string; health: Health; cause: string; present: boolean; muted_until_unix_ms: number | null; mute_is_kept: boolean }
interface NodeSettings { name: string; maintenance: boolean; draining: boolean; stop_risks: string[] }
interface Connection { iqn: string; nqn: string | null; portals: { gateway: string; address: string; role: string }[]; url: string | null; command: string }
interface AccessEntry { initiator: string; networks: string[]; read_only: boolean; chap_user: string | null; mutual_chap_user: string | null }
interface AccessList { restricted: boolean; initiators: AccessEntry[] }

interface ListedSnapshot {
  volume: string;
  name: string;
  created_unix_ms: number;
  size_bytes: number;
  clones: string[];
  keep_until_unix_ms: number | null;
  scheduled: boolean;
  damaged: boolean;
  pending: boolean;
}

interface Schedule {
  every_ms: number;
  keep_last: number;
  keep_hourly: number;
  keep_daily: number;
  keep_weekly: number;
  when_full: "refuse" | "delete-oldest";
  together_with: string[];
  backup_to: string | null;
  backup_limit: number | null;
}

interface Repository {
  name: string;
  location: string;
  encrypted: boolean;
  gateways: string[];
  pruning_failure: string | null;
  damaged_backups: string[];
  missing: boolean;
  verification: Verification | null;
}

interface Verification {
  every_ms: number | null;
  read_all_every_ms: number | null;
  drill_every_ms: number | null;
  limit: number;
  last_unix_ms: number | null;
  failure: string | null;
}

interface BackupState {
  repository: string;
  scheduled: boolean;
  age_ms: number | null;
  proven_age_ms: number | null;
  late: boolean;
  failure: string | null;
  drill_failure: string | null;
}

interface Standby { volume: string; repository: string; source: string; state: string; lag_ms: number | null; final: boolean; failure: string | null }

interface Backup {
  name: string;
  volume: string;
  volume_id: string;
  cluster: string;
  damaged: boolean;
  keep_until_unix_ms: number | null;
  unix_ms: number;
  size_bytes: number;
  added_bytes: number;
  group_size: number;
  scheduled: boolean;
  final: boolean;
  encrypted: boolean;
}

interface Job {
  id: string;
  kind: string;
  title: string;
  volume: string | null;
  state: string;
  progress: number | null;
  eta_ms: number | null;
  summary: string;
  cancellable: boolean;
}
