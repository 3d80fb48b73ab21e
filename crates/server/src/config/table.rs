//! The table of settings: every flag of etcd, and Jangada's own.
//!
//! Invariants (tested below): 1. names are unique; 2. each default is a valid value of its setting.

use super::setting::Kind::{Bool, Choice, Duration, Integer, List, Path, Secret, Size, Text, Urls};
use super::setting::{Group, Kind, Setting, State};

/// The type of a number that cannot be negative.
const COUNT: Kind = Integer { min: 0, max: i64::MAX };
/// The type of a size that cannot be negative.
const SIZE: Kind = Size { min: 0, max: i64::MAX };
/// The type of `--client-memory`. Its maximum is more than any machine has to spare, so a larger
/// value is a mistake, such as a number of bytes with a unit after it.
const CLIENT_MEMORY: Kind = Size { min: 0, max: 16 << 40 };
/// The type of a rate of sampling.
const PER_MILLION: Kind = Integer { min: 0, max: 1_000_000 };
/// The type of the Raft timers: from a millisecond to ten minutes.
const MILLISECONDS: Kind = Integer { min: 1, max: 600_000 };

const OLD_CA: &str = "use --trusted-ca-file and --client-cert-auth, or the same with --peer-";
const DISCOVERY: &str = "v2 discovery is gone; use --initial-cluster or --discovery-endpoints";
const DISCOVERY_POLLS: &str = "--discovery-request-timeout limits each request";
const PROXY: &str = "there is no v2 proxy; any member takes any request";
const GONE: &str = "etcd no longer has it";
const NO_BBOLT: &str = "the storage engine is not bbolt";
const NO_PROXY_EFFECT: &str = "there is no v2 proxy";
const NO_LEASE: &str =
    "a new leader always knows the remaining time of leases to within five minutes";
const NO_CHECK: &str = "members always compare their running hash";
const NO_SNAPSHOT: &str = "the log is purged by size; see --snapshot-catchup-bytes";
const PACED: &str = "compaction is paced automatically";
const FIXED_TIMEOUT: &str = "heartbeats monitor peer connections";

/// All settings, grouped as in the help text.
pub(crate) const GROUPS: &[Group] = &[
    Group { title: "Member", settings: MEMBER },
    Group { title: "Clustering", settings: CLUSTERING },
    Group { title: "Limits", settings: LIMITS },
    Group { title: "Security", settings: SECURITY },
    Group { title: "Logging and monitoring", settings: MONITORING },
    Group { title: "Backups", settings: BACKUPS },
    Group { title: "Audit log", settings: AUDIT },
    Group { title: "Consul's API", settings: CONSUL },
    Group { title: "Features", settings: FEATURES },
    Group { title: "Deprecated flags", settings: OLDER },
];

const MEMBER: &[Setting] = &[
    Setting::supported("name", Text, "default", "name of this member"),
    Setting::supported(
        "data-dir",
        Path,
        "",
        "data directory; if empty, NAME.etcd in the working directory",
    ),
    Setting::supported(
        "wal-dir",
        Path,
        "",
        "directory for the Raft log; if empty, the log is in the data directory",
    ),
    Setting::supported(
        "listen-peer-urls",
        Urls,
        "http://localhost:2380",
        "URLs to listen on for other members",
    ),
    Setting::supported(
        "listen-client-urls",
        Urls,
        "http://localhost:2379",
        "URLs or unix:// sockets to listen on for clients, with gRPC and HTTP",
    ),
    Setting::supported(
        "heartbeat-interval",
        MILLISECONDS,
        "100",
        "milliseconds between a leader's heartbeats",
    ),
    Setting::supported(
        "election-timeout",
        MILLISECONDS,
        "1000",
        "milliseconds without a leader after which a member starts an election; at least 5 \
         heartbeat intervals, and at most 50000",
    ),
    Setting::supported(
        "leader-priority",
        Integer { min: 0, max: u32::MAX as i64 },
        "0",
        "priority of this member; leadership moves to the healthy member with the highest priority",
    ),
    Setting::supported(
        "hold-cluster-version",
        Bool,
        "false",
        "keep new formats out of use after an upgrade, so that you can go back to the previous \
         release",
    ),
    Setting::supported(
        "config-file",
        Path,
        "",
        "configuration file in YAML or JSON, which replaces all flags and environment variables",
    ),
    Setting::supported(
        "relative-to-config-file",
        Bool,
        "false",
        "in a configuration file: let its relative paths begin at its own directory, and not at \
         the working directory",
    ),
    Setting::supported(
        "force-new-cluster",
        Bool,
        "false",
        "force a recovery after the quorum is lost for good: this member continues as the only \
         one; use it on one member, for one start",
    ),
    Setting::supported(
        "force-new-cluster-on",
        Text,
        "",
        "like --force-new-cluster, but only on the member with this name, for members that share \
         their flags",
    ),
    Setting::supported(
        "ignore-backups",
        Bool,
        "false",
        "let --force-new-cluster go on although the cluster's backups are newer than this \
         member's log, or cannot be read",
    ),
    Setting::supported(
        "trust-state",
        COUNT,
        "0",
        "where members have diverged and no majority agrees on a state: let this member's state \
         count; give the index from its log, on one member",
    ),
    Setting::supported("socket-reuse-port", Bool, "false", "set SO_REUSEPORT on listening sockets"),
    Setting::supported(
        "socket-reuse-address",
        Bool,
        "false",
        "set SO_REUSEADDR on listening sockets, which Jangada always does",
    ),
    Setting::supported(
        "reported-version",
        Text,
        "3.7.5",
        "etcd version that Status, /version and --version report",
    ),
    Setting::supported(
        "snapshot-catchup-bytes",
        SIZE,
        "64MiB",
        "size of the log that is kept for lagging members; a member that lags further receives a \
         snapshot",
    ),
    Setting::ignored("snapshot-count", COUNT, "10000", NO_SNAPSHOT),
    Setting::ignored("snapshot-catchup-entries", COUNT, "5000", NO_SNAPSHOT),
    Setting::ignored("max-snapshots", COUNT, "5", NO_SNAPSHOT),
    Setting::ignored("max-wals", COUNT, "5", NO_SNAPSHOT),
    Setting::ignored("initial-election-tick-advance", Bool, "true", "there are no election ticks"),
    Setting::ignored(
        "memory-mlock",
        Bool,
        "false",
        "the store limits its memory; see --memory-budget",
    ),
    Setting::ignored("backend-bbolt-freelist-type", Text, "map", NO_BBOLT),
    Setting::ignored("backend-batch-interval", Duration, "0s", NO_BBOLT),
    Setting::ignored("backend-batch-limit", COUNT, "0", NO_BBOLT),
    Setting::ignored("raft-read-timeout", Duration, "5s", FIXED_TIMEOUT),
    Setting::ignored("raft-write-timeout", Duration, "5s", FIXED_TIMEOUT),
    Setting::supported(
        "enable-grpc-gateway",
        Bool,
        "true",
        "also serve the API as JSON over HTTP, under /v3/",
    ),
    Setting::supported(
        "feature-gates",
        List,
        "",
        "etcd's feature gates, as NAME=true or NAME=false; SetMemberLocalAddr=true connects to \
         peers from the advertised address",
    ),
    Setting::ignored("unsafe-no-fsync", Bool, "false", "the log is always synced"),
    Setting::supported(
        "listen-client-http-urls",
        Urls,
        "",
        "additional URLs to listen on for clients, with HTTP but without gRPC",
    ),
];

const CLUSTERING: &[Setting] = &[
    Setting::supported(
        "initial-advertise-peer-urls",
        Urls,
        "http://localhost:2380",
        "URLs at which other members reach this member; if they change, the member list is \
         updated automatically",
    ),
    Setting::supported(
        "initial-cluster",
        Text,
        "",
        "all initial members, as name=url,name=url; if empty, only this member",
    ),
    Setting::supported(
        "initial-cluster-state",
        Choice(&["new", "existing", "auto"]),
        "new",
        "new to bootstrap a cluster, existing to join one, or auto to let the members decide \
         automatically, after one 'jangada init'",
    ),
    Setting::supported(
        "initial-cluster-file",
        Path,
        "",
        "file with the list of --initial-cluster, whose changes the cluster follows; needs \
         --initial-cluster-state=auto",
    ),
    Setting::supported(
        "cluster-secret-file",
        Path,
        "",
        "file with a shared secret by which members without certificates authenticate each other \
         when they join; needs --initial-cluster-state=auto",
    ),
    Setting::supported(
        "initial-cluster-token",
        Text,
        "etcd-cluster",
        "token that distinguishes this cluster from others with the same URLs",
    ),
    Setting::supported(
        "advertise-client-urls",
        Urls,
        "http://localhost:2379",
        "URLs at which clients reach this member",
    ),
    Setting::supported(
        "strict-reconfig-check",
        Bool,
        "true",
        "refuse membership changes that leave too few healthy members",
    ),
    Setting::ignored("pre-vote", Bool, "true", "pre-vote is always on"),
    Setting::supported("max-learners", COUNT, "1", "maximum number of learners"),
    Setting::supported(
        "auto-compaction-mode",
        Choice(&["", "periodic", "revision"]),
        "periodic",
        "whether --auto-compaction-retention is a time (periodic) or a number of revisions \
         (revision)",
    ),
    Setting::supported(
        "auto-compaction-retention",
        Text,
        "0",
        "history that automatic compaction keeps: a number of hours, a duration such as 30m, or a \
         number of revisions; 0 keeps all history",
    ),
    Setting::rejected("discovery", Text, "", DISCOVERY),
    Setting::supported(
        "discovery-token",
        Secret,
        "",
        "name of this cluster at the discovery service",
    ),
    Setting::supported(
        "discovery-endpoints",
        List,
        "",
        "endpoints of the discovery service, which is another cluster at which the initial \
         members register",
    ),
    Setting::supported(
        "discovery-srv",
        Text,
        "",
        "domain whose DNS SRV records (_etcd-server-ssl._tcp) name the initial members",
    ),
    Setting::supported(
        "discovery-srv-name",
        Text,
        "",
        "use the SRV records of _etcd-server-NAME._tcp, for a domain with several clusters",
    ),
    Setting::supported(
        "discovery-srv-resolver",
        Text,
        "",
        "address and port of the DNS server to ask for the SRV records; if empty, the system's",
    ),
    Setting::rejected("discovery-proxy", Text, "", DISCOVERY),
    Setting::ignored("discovery-fallback", Text, "exit", DISCOVERY),
    Setting::ignored("discovery-dial-timeout", Duration, "2s", DISCOVERY_POLLS),
    Setting::supported(
        "discovery-request-timeout",
        Duration,
        "5s",
        "time limit of a request to the discovery service",
    ),
    Setting::ignored("discovery-keepalive-time", Duration, "2s", DISCOVERY_POLLS),
    Setting::ignored("discovery-keepalive-timeout", Duration, "6s", DISCOVERY_POLLS),
    Setting::supported(
        "discovery-insecure-transport",
        Bool,
        "true",
        "allow connections to the discovery service without TLS",
    ),
    Setting::supported(
        "discovery-insecure-skip-tls-verify",
        Bool,
        "false",
        "do not verify the certificate of the discovery service",
    ),
    Setting::supported("discovery-cert", Path, "", "client certificate for the discovery service"),
    Setting::supported("discovery-key", Path, "", "private key of --discovery-cert"),
    Setting::supported(
        "discovery-cacert",
        Path,
        "",
        "CA certificates that verify the discovery service",
    ),
    Setting::supported("discovery-user", Secret, "", "user to log in as at the discovery service"),
    Setting::supported("discovery-password", Secret, "", "password of --discovery-user"),
];

const LIMITS: &[Setting] = &[
    Setting::supported(
        "quota-backend-bytes",
        Size { min: i64::MIN, max: i64::MAX },
        "0",
        "size of the data above which writes are refused; 0 means 2GiB, and -1 means no limit",
    ),
    Setting::supported(
        "memory-limit",
        SIZE,
        "0",
        "RAM from which this member derives its other limits, at least 64MiB; 0 means that of the \
         machine or cgroup",
    ),
    Setting::supported(
        "memory-budget",
        SIZE,
        "0",
        "memory for the store's caches and buffers, at least 64MiB; 0 means a quarter of the RAM, \
         up to 1GiB",
    ),
    Setting::supported(
        "client-memory",
        CLIENT_MEMORY,
        "0",
        "memory for the calls and watchers of all clients, at least 32MiB; 0 means a quarter of \
         the RAM",
    ),
    Setting::supported(
        "client-threads",
        Integer { min: 0, max: 4096 },
        "0",
        "number of threads that serve clients; 0 means one for each processor",
    ),
    Setting::supported(
        "client-connections",
        Integer { min: 0, max: u32::MAX as i64 },
        "0",
        "maximum number of open client connections; 0 means as many as the RAM and the limit of \
         open files allow",
    ),
    Setting::supported(
        "client-rates",
        List,
        "",
        "maximum requests per second for each listed user or certificate name, as in \
         ada=100,bob=20",
    ),
    Setting::supported(
        "max-txn-ops",
        Integer { min: 1, max: u32::MAX as i64 },
        "128",
        "maximum number of operations in a transaction",
    ),
    Setting::supported(
        "max-request-bytes",
        Size { min: 1, max: 1 << 30 },
        "1.5MiB",
        "maximum size of a request",
    ),
    Setting::supported(
        "max-concurrent-streams",
        Integer { min: 1, max: u32::MAX as i64 },
        "4294967295",
        "maximum number of open calls on a client connection",
    ),
    Setting::supported(
        "grpc-keepalive-interval",
        Duration,
        "2h",
        "time between pings on an idle client connection; 0 turns pings off",
    ),
    Setting::supported(
        "grpc-keepalive-timeout",
        Duration,
        "20s",
        "time after which an unanswered ping closes the connection",
    ),
    Setting::supported(
        "grpc-keepalive-min-time",
        Duration,
        "5s",
        "minimum time that an idle client must leave between its pings; 0 means no minimum",
    ),
];

const SECURITY: &[Setting] = &[
    Setting::supported(
        "cert-file",
        Path,
        "",
        "certificate that this member presents to clients, in PEM; reloaded when it changes",
    ),
    Setting::supported("key-file", Path, "", "private key of --cert-file, in PEM"),
    Setting::supported(
        "client-cert-auth",
        Bool,
        "false",
        "require client certificates that --trusted-ca-file has signed",
    ),
    Setting::supported(
        "client-cert-file",
        Path,
        "",
        "certificate with which etcd connects to itself as a client; Jangada does not need one",
    ),
    Setting::supported("client-key-file", Path, "", "private key of --client-cert-file"),
    Setting::supported(
        "client-crl-file",
        Path,
        "",
        "revocation list for client certificates, in PEM or DER",
    ),
    Setting::supported(
        "client-cert-allowed-hostname",
        List,
        "",
        "accept only client certificates that have one of these host names",
    ),
    Setting::supported(
        "trusted-ca-file",
        Path,
        "",
        "CA certificates that verify clients, in PEM; makes client certificates mandatory",
    ),
    Setting::supported(
        "auto-tls",
        Bool,
        "false",
        "generate a self-signed certificate to present to clients, and keep it in the data \
         directory",
    ),
    Setting::supported(
        "peer-cert-file",
        Path,
        "",
        "certificate that this member presents to other members, in PEM",
    ),
    Setting::supported("peer-key-file", Path, "", "private key of --peer-cert-file, in PEM"),
    Setting::supported(
        "peer-client-cert-auth",
        Bool,
        "false",
        "require peer certificates that --peer-trusted-ca-file has signed",
    ),
    Setting::supported(
        "peer-client-cert-file",
        Path,
        "",
        "certificate for outgoing peer connections; if empty, --peer-cert-file",
    ),
    Setting::supported("peer-client-key-file", Path, "", "private key of --peer-client-cert-file"),
    Setting::supported(
        "peer-crl-file",
        Path,
        "",
        "revocation list for peer certificates, in PEM or DER",
    ),
    Setting::supported(
        "peer-trusted-ca-file",
        Path,
        "",
        "CA certificates that verify other members, in PEM; if empty, the system's",
    ),
    Setting::supported(
        "peer-auto-tls",
        Bool,
        "false",
        "generate a self-signed certificate to present to other members, and keep it in the data \
         directory",
    ),
    Setting::supported(
        "peer-proof",
        Bool,
        "true",
        "require members to prove their identity with their peer keys; set it to false only to \
         readmit a member",
    ),
    Setting::supported(
        "peer-cert-allowed-cn",
        List,
        "",
        "accept only peer certificates that have one of these common names",
    ),
    Setting::supported(
        "peer-cert-allowed-hostname",
        List,
        "",
        "accept only peer certificates that have one of these host names",
    ),
    Setting::supported(
        "peer-skip-client-san-verification",
        Bool,
        "false",
        "do not compare a peer's address with its certificate",
    ),
    Setting::supported(
        "self-signed-cert-validity",
        COUNT,
        "1",
        "years for which --auto-tls and --peer-auto-tls certificates are valid",
    ),
    Setting::supported(
        "cipher-suites",
        List,
        "",
        "allowed cipher suites of TLS 1.2; if empty, all secure ones; those of TLS 1.3 are fixed",
    ),
    Setting::supported(
        "tls-min-version",
        Text,
        "TLS1.2",
        "oldest version of TLS to accept: TLS1.2 or TLS1.3",
    ),
    Setting::supported(
        "tls-max-version",
        Text,
        "",
        "newest version of TLS to accept: TLS1.2 or TLS1.3; if empty, the newest that is supported",
    ),
    Setting::supported(
        "cors",
        List,
        "",
        "origins of other web pages that may call the API; * allows all",
    ),
    Setting::supported(
        "host-whitelist",
        List,
        "",
        "host names that HTTP requests without TLS may use, besides IP addresses and the names of \
         this machine; if empty, only browsers and loopback ports are checked; * allows all",
    ),
    Setting::supported(
        "auth-token",
        Text,
        "simple",
        "type of authentication tokens: simple, or jwt with options, as in \
         jwt,sign-method=RS256,pub-key=FILE,priv-key=FILE,ttl=5m",
    ),
    Setting::supported(
        "auth-token-ttl",
        COUNT,
        "300",
        "seconds after which an unused simple token expires; 0 means 300",
    ),
    Setting::supported(
        "bcrypt-cost",
        Integer { min: 4, max: 31 },
        "10",
        "bcrypt cost of password hashes, from 4 to 31; each step doubles the work",
    ),
    Setting::supported(
        "root-password-file",
        Path,
        "",
        "file with the password of the user root; enables authentication at the start",
    ),
];

const MONITORING: &[Setting] = &[
    Setting::supported(
        "log-level",
        Choice(&["debug", "info", "warn", "error", "dpanic", "panic", "fatal"]),
        "info",
        "lowest level to log",
    ),
    Setting::supported(
        "log-format",
        Choice(&["json", "console"]),
        "json",
        "format of log lines: json or console",
    ),
    Setting::supported(
        "log-outputs",
        List,
        "default",
        "where to write the log: stderr, stdout, default (which is stderr), or file paths",
    ),
    Setting::supported(
        "listen-metrics-urls",
        Urls,
        "",
        "additional URLs to listen on for metrics and health checks",
    ),
    Setting::supported(
        "ui",
        Choice(&["off", "read", "write"]),
        "read",
        "mode of the web UI at /: off, read, or write to let it change keys and leases",
    ),
    Setting::ignored("logger", Text, "zap", "there is only one logger"),
    Setting::ignored(
        "enable-log-rotation",
        Bool,
        "false",
        "use logrotate (with copytruncate) or journald",
    ),
    Setting::ignored(
        "log-rotation-config-json",
        Text,
        "",
        "use logrotate (with copytruncate) or journald",
    ),
    Setting::ignored("enable-pprof", Bool, "false", "there is no Go runtime; use perf"),
    Setting::supported(
        "metrics",
        Choice(&["basic", "extensive"]),
        "basic",
        "level of detail of the metrics; extensive adds grpc_server_handling_seconds, the \
         duration of calls",
    ),
    Setting::supported(
        "warning-apply-duration",
        Duration,
        "100ms",
        "log a warning for each request that takes longer than this to apply or to read",
    ),
    Setting::supported(
        "warning-unary-request-duration",
        Duration,
        "300ms",
        "log a warning, with the client and the keys, for each call that takes longer than this",
    ),
    Setting::supported(
        "enable-distributed-tracing",
        Bool,
        "false",
        "send OpenTelemetry traces of calls to a collector",
    ),
    Setting::supported(
        "distributed-tracing-address",
        Text,
        "localhost:4317",
        "host and port at which the collector accepts OTLP over gRPC",
    ),
    Setting::supported(
        "distributed-tracing-service-name",
        Text,
        "etcd",
        "name of the service in traces",
    ),
    Setting::supported(
        "distributed-tracing-instance-id",
        Text,
        "",
        "name of this instance in traces; if empty, --name",
    ),
    Setting::supported(
        "distributed-tracing-sampling-rate",
        PER_MILLION,
        "0",
        "number of calls per million to trace, among those that are not part of a client's trace",
    ),
];

const BACKUPS: &[Setting] = &[
    Setting::supported(
        "backup-url",
        Text,
        "",
        "directory or s3://, gs:// or az:// URL for scheduled backups; if empty, no backups are \
         made",
    ),
    Setting::supported("backup-interval", Duration, "1h", "time between two full backups"),
    Setting::supported(
        "backup-continuous",
        Bool,
        "false",
        "also make incremental backups between the full ones",
    ),
    Setting::supported(
        "backup-continuous-interval",
        Duration,
        "5s",
        "time between two incremental backups",
    ),
    Setting::supported(
        "backup-keep",
        Integer { min: 1, max: 100_000 },
        "24",
        "number of the newest full backups to keep",
    ),
    Setting::supported(
        "backup-keep-daily",
        Integer { min: 0, max: 100_000 },
        "7",
        "number of days for which the last full backup of each day is kept as well",
    ),
    Setting::supported(
        "backup-key-file",
        Path,
        "",
        "file with the key that encrypts and authenticates backups, as written by age-keygen; if \
         empty, backups are not encrypted",
    ),
    Setting::supported(
        "external-backup-url",
        Text,
        "",
        "directory or URL into which a timer saves this cluster's snapshots; while it has any, a \
         server without data begins no empty cluster; --config-file does not replace it",
    ),
    Setting::supported(
        "restore-from",
        Text,
        "",
        "backup, or directory of backups, from which a new cluster bootstraps; needs \
         --initial-cluster-state=auto",
    ),
    Setting::supported(
        "restore-to",
        Text,
        "newest",
        "point that --restore-from restores: a revision, a time such as 2027-01-31T10:41:00Z, or \
         newest",
    ),
    Setting::supported(
        "restore-standby",
        Bool,
        "false",
        "make the cluster that --restore-from restores a standby for jangada migrate",
    ),
    Setting::supported(
        "allow-unauthenticated-backup",
        Bool,
        "false",
        "let --restore-from accept a file that was not written with the key in --backup-key-file",
    ),
];

const AUDIT: &[Setting] = &[
    Setting::supported(
        "audit-log",
        Path,
        "",
        "file for the audit log, or stdout; if empty, there is no audit log",
    ),
    Setting::supported(
        "audit-log-max-bytes",
        Size { min: 64 << 10, max: i64::MAX },
        "100MiB",
        "size at which the audit log is rotated",
    ),
    Setting::supported(
        "audit-log-max-backups",
        Integer { min: 1, max: 10_000 },
        "10",
        "number of rotated files of the audit log to keep",
    ),
    Setting::supported(
        "audit-log-prefixes",
        List,
        "",
        "record changes only of keys with these prefixes; if empty, of all keys",
    ),
    Setting::supported(
        "audit-log-exclude-prefixes",
        List,
        "",
        "do not record changes of keys with these prefixes",
    ),
    Setting::supported(
        "audit-log-when-full",
        Choice(&["drop", "refuse"]),
        "drop",
        "what to do while the audit log cannot be written: drop its lines, or refuse changes",
    ),
];

const CONSUL: &[Setting] = &[
    Setting::supported(
        "listen-consul-urls",
        Urls,
        "",
        "URLs to listen on for Consul's HTTP API, such as http://127.0.0.1:8500",
    ),
    Setting::supported(
        "listen-consul-dns",
        List,
        "",
        "addresses to listen on for DNS queries about services, such as 127.0.0.1:8600",
    ),
    Setting::supported(
        "consul-check-networks",
        List,
        "",
        "networks that health checks may connect to; if empty, only TTL checks are allowed",
    ),
    Setting::supported("consul-datacenter", Text, "dc1", "name of the datacenter"),
    Setting::supported("consul-domain", Text, "consul", "DNS domain of the services"),
];

const FEATURES: &[Setting] = &[
    Setting::ignored("corrupt-check-time", Duration, "0s", NO_CHECK),
    Setting::ignored("compact-hash-check-time", Duration, "1m", NO_CHECK),
    Setting::ignored("compaction-batch-limit", COUNT, "1000", PACED),
    Setting::ignored("compaction-sleep-interval", Duration, "10ms", PACED),
    Setting::supported(
        "watch-progress-notify-interval",
        Duration,
        "10m",
        "time between progress notifications, for watches that request them",
    ),
    Setting::ignored(
        "bootstrap-defrag-threshold-megabytes",
        COUNT,
        "0",
        "members defragment automatically",
    ),
    Setting::ignored("downgrade-check-time", Duration, "5s", "etcd cannot read this server's data"),
];

const OLDER: &[Setting] = &[
    Setting::ignored("enable-v2", Bool, "false", GONE),
    Setting::ignored(
        "v2-deprecation",
        Choice(&["", "write-only", "write-only-skip-check", "write-only-drop-data", "gone"]),
        "",
        GONE,
    ),
    Setting::ignored("debug", Bool, "false", "use --log-level=debug"),
    Setting::ignored("log-output", Text, "default", "use --log-outputs"),
    Setting::ignored("log-package-levels", Text, "", "use --log-level"),
    Setting::rejected("proxy", Choice(&["off", "readonly", "on"]), "off", PROXY),
    Setting::ignored("proxy-failure-wait", COUNT, "5000", NO_PROXY_EFFECT),
    Setting::ignored("proxy-refresh-interval", COUNT, "30000", NO_PROXY_EFFECT),
    Setting::ignored("proxy-dial-timeout", COUNT, "1000", NO_PROXY_EFFECT),
    Setting::ignored("proxy-write-timeout", COUNT, "5000", NO_PROXY_EFFECT),
    Setting::ignored("proxy-read-timeout", COUNT, "0", NO_PROXY_EFFECT),
    Setting::rejected("ca-file", Path, "", OLD_CA),
    Setting::rejected("peer-ca-file", Path, "", OLD_CA),
    Setting::ignored("experimental-enable-v2v3", Text, "", GONE),
    Setting::ignored("experimental-initial-corrupt-check", Bool, "false", NO_CHECK),
    Setting::ignored("experimental-corrupt-check-time", Duration, "0s", NO_CHECK),
    Setting::ignored("experimental-compact-hash-check-enabled", Bool, "false", NO_CHECK),
    Setting::ignored("experimental-compact-hash-check-time", Duration, "1m", NO_CHECK),
    Setting::ignored("experimental-enable-lease-checkpoint", Bool, "false", NO_LEASE),
    Setting::ignored("experimental-enable-lease-checkpoint-persist", Bool, "false", NO_LEASE),
    Setting::ignored("experimental-compaction-batch-limit", COUNT, "1000", PACED),
    Setting::ignored("experimental-compaction-sleep-interval", Duration, "10ms", PACED),
    Setting::supported(
        "experimental-watch-progress-notify-interval",
        Duration,
        "10m",
        "same as --watch-progress-notify-interval",
    ),
    Setting::supported(
        "experimental-peer-skip-client-san-verification",
        Bool,
        "false",
        "same as --peer-skip-client-san-verification",
    ),
    Setting::supported(
        "experimental-warning-apply-duration",
        Duration,
        "100ms",
        "same as --warning-apply-duration",
    ),
    Setting::supported(
        "experimental-warning-unary-request-duration",
        Duration,
        "300ms",
        "same as --warning-unary-request-duration",
    ),
    Setting::ignored("experimental-backend-bbolt-freelist-type", Text, "map", NO_BBOLT),
    Setting::ignored("experimental-memory-mlock", Bool, "false", NO_BBOLT),
    Setting::ignored(
        "experimental-txn-mode-write-with-shared-buffer",
        Bool,
        "true",
        "transactions copy nothing",
    ),
    Setting::ignored(
        "experimental-bootstrap-defrag-threshold-megabytes",
        COUNT,
        "0",
        "members defragment automatically",
    ),
    Setting::supported("experimental-max-learners", COUNT, "1", "same as --max-learners"),
    Setting::supported(
        "experimental-wait-cluster-ready-timeout",
        Duration,
        "5s",
        "time to wait for a leader before systemd is notified (READY=1)",
    ),
    Setting::ignored(
        "experimental-stop-grpc-service-on-defrag",
        Bool,
        "false",
        "defragmentation stops nothing",
    ),
    Setting::supported(
        "experimental-enable-distributed-tracing",
        Bool,
        "false",
        "same as --enable-distributed-tracing",
    ),
    Setting::supported(
        "experimental-distributed-tracing-address",
        Text,
        "localhost:4317",
        "same as --distributed-tracing-address",
    ),
    Setting::supported(
        "experimental-distributed-tracing-service-name",
        Text,
        "etcd",
        "same as --distributed-tracing-service-name",
    ),
    Setting::supported(
        "experimental-distributed-tracing-instance-id",
        Text,
        "",
        "same as --distributed-tracing-instance-id",
    ),
    Setting::supported(
        "experimental-distributed-tracing-sampling-rate",
        PER_MILLION,
        "0",
        "same as --distributed-tracing-sampling-rate",
    ),
    Setting::ignored("experimental-snapshot-catchup-entries", COUNT, "5000", NO_SNAPSHOT),
    Setting::ignored("experimental-snapshot-catch-up-entries", COUNT, "5000", NO_SNAPSHOT),
    Setting::ignored("experimental-downgrade-check-time", Duration, "5s", GONE),
    Setting::supported(
        "experimental-set-member-localaddr",
        Bool,
        "false",
        "same as --feature-gates=SetMemberLocalAddr=true",
    ),
];

/// All settings, in the order of their groups.
pub fn all() -> impl Iterator<Item = &'static Setting> {
    GROUPS.iter().flat_map(|group| group.settings)
}

/// The setting with this name.
#[must_use]
pub fn find(name: &str) -> Option<&'static Setting> {
    all().find(|setting| setting.name == name)
}

/// A command line with `***` for the values that [may be secret](Setting::may_reveal_secret).
pub(crate) fn without_secrets(words: impl Iterator<Item = String>) -> Vec<String> {
    let setting_of =
        |flag: &str| find(flag.trim_start_matches('-')).filter(|_| flag.starts_with('-'));
    let mut awaits_value: Option<&Setting> = None;
    let redacted = words.map(|word| {
        if let Some(setting) = awaits_value.take() {
            return if setting.may_reveal_secret(&word) { "***".to_owned() } else { word };
        }
        match word.split_once('=') {
            Some((flag, value))
                if setting_of(flag).is_some_and(|own| own.may_reveal_secret(value)) =>
            {
                return format!("{flag}=***");
            }
            Some(_) => {}
            None => awaits_value = setting_of(&word).filter(|setting| setting.kind != Bool),
        }
        word
    });
    redacted.collect()
}

/// Whether a setting guards the data against strangers or against a loss.
pub(super) fn is_protection(name: &str) -> bool {
    let titles = ["Security", "Backups", "Audit log"];
    let groups = GROUPS.iter().filter(|group| titles.contains(&group.title));
    groups.flat_map(|group| group.settings).any(|setting| setting.name == name)
}

/// Flags that print something and exit.
pub(crate) const ACTIONS: &[&str] = &["help", "version", "print-config"];

/// The name most similar to a mistyped one. Supported settings win a tie.
#[must_use]
pub(crate) fn nearest(name: &str) -> Option<&'static str> {
    let used = all().filter(|s| s.state == State::Supported).map(|s| s.name);
    let others = all().filter(|s| s.state != State::Supported).map(|s| s.name);
    super::suggest::nearest(name, used.chain(ACTIONS.iter().copied()).chain(others))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;
    use crate::config::value::Value;

    #[test]
    fn secrets_are_hidden_in_both_forms_of_a_flag() {
        let line = "--discovery-token=a --name b -discovery-password c=d --debug";
        let redacted = without_secrets(line.split(' ').map(str::to_owned)).join(" ");
        assert_eq!(redacted, "--discovery-token=*** --name b -discovery-password *** --debug");
        let line = "--auto-tls --initial-cluster-token t --discovery-endpoints=http://u:p@a";
        let redacted = without_secrets(line.split(' ').map(str::to_owned)).join(" ");
        assert_eq!(redacted, "--auto-tls --initial-cluster-token *** --discovery-endpoints=***");
    }

    #[test]
    fn names_are_unique() {
        let names: BTreeSet<_> = all().map(|setting| setting.name).collect();
        assert_eq!(names.len(), all().count(), "table invariant 1");
    }

    #[test]
    fn each_default_is_a_value_of_its_kind() {
        for setting in all() {
            let parsed = Value::parse(setting.kind, setting.default);
            assert!(parsed.is_ok(), "table invariant 2: {} {parsed:?}", setting.name);
        }
    }

    #[test]
    fn a_mistyped_name_gets_the_nearest_suggestion() {
        assert_eq!(nearest("listen-client-url"), Some("listen-client-urls"));
        assert_eq!(nearest("datadir"), Some("data-dir"));
        assert_eq!(nearest("inital-cluster"), Some("initial-cluster"));
        assert_eq!(nearest("zzzzzzzzzzzz"), None);
    }
}
