// The types of the page's scripts. Fields in snake case are those of the member's responses.

// ---- The cluster -------------------------------------------------------------------------------

interface Load {
  writes_per_s: number; reads_per_s: number; sync_mean_ms: number;
  store_bytes: number; memory_bytes: number;
  [figure: string]: number;
}
interface Sample { at_ms: number; load: Load }
interface Point extends Sample { x: number }
interface Chart { title: string; of: string; write: (value: number) => string; lines: string[] }

interface Backup {
  age_ms: number; bytes: number | null; interval_ms: number; verified_revision: number;
  test_outcome: string | null; test_age_ms: number;
  is_failing: boolean; is_damaged: boolean; has_wrong_key: boolean;
  other_timelines: number; foreign_objects: number;
}
interface Backups extends Backup { failing: Member[]; keyless: Member[] }

interface MemberReport {
  version: string; uptime_ms: number; applied: number; load: Load; backup: Backup;
  is_quarantined: boolean; needs_snapshot: boolean; is_disk_full: boolean;
  is_memory_full: boolean; cannot_serve: boolean;
  stray_clock_ms: number | null; certificate_left_s: number | null; log_stalled_ms: number;
  log_bytes: number; store_file_bytes: number; quota_bytes: number;
  watchers: number; slow_watchers: number;
  notices?: { kind: string | null; text: string }[];
}

interface Member {
  id: string; name: string; client_urls: string[]; peer_urls: string[];
  has_started: boolean; is_learner: boolean; votes: boolean; is_reachable: boolean;
  // These three are null until the member has reported, and `isCurrent` is false then.
  report: MemberReport; report_age_ms: number; behind: number;
  isCurrent: boolean; isLate: boolean; lags: boolean;
}

interface Term { at_ms: number; term: number | string; leader: string | null }
interface Period extends Term { end_ms: number }
interface Alarm { kind: string; member: string }

interface ClusterResponse {
  now_ms: number; user: string | null; auth_revision: number; may_write: boolean;
  cluster: string; own: string; leader: string | null; term: number | string; commit: number;
  revision: number; compact_revision: number; keys: number; is_standby: boolean;
  alarms: Alarm[]; members: Member[]; terms: Term[]; load: Load;
}
interface Cluster extends Omit<ClusterResponse, "own" | "leader"> {
  own: Partial<Member>; leader?: Member; gone: Member[];
  voters: number; needed: number; reached: number;
}

interface Problem { tone: string; what: string; remedy?: string; links?: Child; member?: Member }
type AddProblem = (tone: string, what: string, remedy: string, links?: Child) => unknown;

// ---- Keys, as byte strings ---------------------------------------------------------------------

interface KeyRange { from: string; end: string }
interface Permission extends KeyRange { type: string }
interface KeyValue {
  key: string; value: string; created: number; revision: number; version: number;
  lease?: string; object?: string;
}
type Editable = Pick<KeyValue, "key" | "value" | "revision" | "lease">;
interface Version { revision: number; is_deletion?: boolean }
interface SelectedKey {
  key: string; newest?: KeyValue; versions: Version[]; values: (KeyValue | undefined)[];
  more?: boolean; isCompacted?: boolean; isGone?: boolean; isDenied?: boolean;
}
interface Panel {
  stamp: string; names: string[]; format: string; value: Element; diff?: Element;
  isWhole: unknown;
}
interface FolderEntry { path: string; isFolder: boolean; keys: number; open?: Folder }
interface Folder { prefix: string; limit: number; entries: FolderEntry[]; more: boolean }
interface Matches { text: string; keys: string[]; examined: number; more: boolean }
interface KeysData {
  stamp?: string | null; tree?: Folder; found?: Matches; selected?: SelectedKey; panel?: Panel;
}
interface Draft { of: string; key: string; form: string; text: string; serial: number }

/** The text of a scalar, or an object or an array. */
type JsonNode = any;

// ---- The other views ---------------------------------------------------------------------------

interface Figures {
  keys: number; bytes: number; older_versions: number; older_bytes: number; changes: number;
}
interface UsageData {
  stamp?: string; prefix: string; total: Figures; revisions: number;
  largest: [string, Figures][]; busiest: [string, Figures][];
}

interface ClientLoad {
  client: string; addresses: string[]; connections: number; requests: number;
  memory_bytes: number; rate?: number;
}
interface Incident { client: string; limit: string; action: string; count: number; age_ms: number }
interface SlowCall {
  age_ms: number; took_ms: number; method: string; remote: string | null; request: string | null;
  response_bytes: number; error: string | null;
}
interface ClientsData {
  now_ms: number; count: number; clients: ClientLoad[]; limited: Incident[];
  slow: SlowCall[]; slow_ms: number;
}

interface Change { type: string; key: string; revision: number; value: string }
interface WatchRow extends Change { id: number; time: number; skipped?: number[]; reason?: string }
interface WatchPosition extends KeyRange { next?: number }
interface WatchData {
  prefix: string; events: WatchRow[]; positions: WatchPosition[]; serial: number;
  isOpen: boolean; isFlooded: boolean;
}

interface Lease {
  id: string; ttl_s: number; remaining_s: number | null; keys: string[]; key_count: number;
}
interface LeasesData { leases: Lease[]; count: number }

interface Waiter {
  key: string; value: string; lease: string | null; other_key: string | null;
  remaining_s: number | null; create_revision: number;
}
interface KeyLock { name: string; count: number; queue: Waiter[] }
interface ConsulLock { key: string; session: string; name: string | null }
interface LocksData {
  locks: KeyLock[]; more: boolean; consul: { locks: ConsulLock[]; more: boolean };
}

interface Check { status: string; name: string; output: string }
interface Instance {
  id: string; node: string; address: string; port: number; tags: string; checks: Check[];
}
interface Service { name: string; totals: number[]; instances: Instance[] }
interface ServicesData { services: Service[]; count: number; totals: number[] }

interface UsersData {
  stamp?: number; users: [string, string[]][]; roles: [string, Permission[] | null][];
  seesAll: boolean; more: boolean;
}

// ---- The page ----------------------------------------------------------------------------------

/** A part of an element. Falsy ones are left out. */
type Child = Node | string | number | boolean | null | undefined | Child[];
type Attributes = Record<string, unknown>;
/** A request or a response of etcd's JSON gateway, or a summary. */
type Json = any;
interface TableRow { id: unknown; cells: Child[] }

interface Route {
  view: string; key?: string; find?: string; rev?: string; base?: string; depth?: string;
  format?: string; edit?: string;
}
interface View {
  title: string; isStream?: boolean;
  show: (data: any) => Child; load?: (data: any, signal: AbortSignal) => Promise<unknown>;
}

interface State {
  /** Null before the first response and after a login has ended. No view is drawn then. */
  cluster: Cluster;
  clusterAt: number; watchedSince: number; failure: Error | null;
  samples: Sample[]; recent: Sample[]; samplesAt: number;
  spanMs: number | null; cursor: number | null;
  isPaused: boolean; needsLogin: boolean; loginError: string | null; lastUser: string | null;
  readable: { revision: number; ranges: KeyRange[] } | null;
  folders: Map<string, number>; route: Route; data: Record<string, any>;
  error: Error | null; refused: Error | null; isSaving: boolean; draft: Draft | null;
}
