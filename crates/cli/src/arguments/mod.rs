//! The command line's syntax, except for the server's flags, which have their own table.

pub(crate) mod admin_dir;
mod agent;
mod auth;
mod cert;
mod diagnosis;
mod discovery;
mod gateway;
mod init;
mod leases;
mod maintenance;
mod members;
mod migrate;
mod mirror;
mod quotas;
mod recovery;
pub(crate) mod setup;
mod support;
mod tls;
mod variables;
mod watch;

use std::ffi::OsString;
use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, Parser, Subcommand, ValueEnum};
use jangada_server::config::{Kind, Value};

use crate::failure::Failure;

pub(crate) use agent::Agent;
pub(crate) use auth::{
    Auth, AuthCommand, Login, Passwd, PermissionKind, PermittedKeys, Role, RoleCommand, User,
    UserAdd, UserCommand,
};
pub(crate) use cert::{Cert, CertCommand};
pub(crate) use diagnosis::{DOCTOR_AFTER_HELP, Du, Events, Top};
pub(crate) use discovery::Discover;
pub(crate) use gateway::{Gateway, GatewayStart};
pub(crate) use init::Init;
pub(crate) use leases::{Elect, Lease, LeaseCommand, Lock};
pub(crate) use maintenance::{
    BackupKey, CheckCommand, CheckPerf, ClusterCheck, Completion, Defrag, Endpoint,
    EndpointCommand, PerfLoad, RestoreKey, SnapshotCommand, SnapshotFile, SnapshotRestore,
};
pub(crate) use members::{
    Alarm, AlarmCommand, Member, MemberAdd, MemberCommand, MemberRef, MemberReplace, MemberUpdate,
};
pub(crate) use migrate::{MIGRATE_AFTER_HELP, Migrate};
pub(crate) use mirror::{MIRROR_AFTER_HELP, MakeMirror};
pub(crate) use quotas::{Quota, QuotaCommand};
pub(crate) use recovery::{RECOVER_AFTER_HELP, Recover, UNDELETE_AFTER_HELP, Undelete};
pub(crate) use setup::{CaStep, Setup, SetupCommand};
pub(crate) use support::Support;
pub(crate) use tls::Tls;
pub(crate) use watch::{LeftOut, WATCH_AFTER_HELP, Watch};

/// Flags that may precede a command; any other flag there is the server's.
pub(crate) const CLIENT_FLAGS: &[&str] = &[
    "endpoints",
    "admin-dir",
    "output",
    "o",
    "write-out",
    "w",
    "timeout",
    "command-timeout",
    "d",
    "insecure-discovery",
    "user",
    "password",
    "cacert",
    "cert",
    "key",
    "insecure-skip-tls-verify",
    "insecure-transport",
    "help",
    "h",
];

impl Command {
    /// Whether the command connects to a cluster. The others need neither a password nor endpoints.
    pub(crate) fn asks_a_cluster(&self) -> bool {
        match self {
            Command::Server { .. } | Command::Dev(_) | Command::Completion(_) => false,
            Command::ZooKeeper(_) | Command::Version | Command::Cert(_) => false,
            Command::Log(_) | Command::Agent(_) | Command::Setup(_) => false,
            Command::Snapshot(snapshot) => matches!(snapshot.command, SnapshotCommand::Save { .. }),
            _ => true,
        }
    }

    /// Whether the command would use `--user`. The others must not ask for its password.
    pub(crate) fn logs_in(&self) -> bool {
        !matches!(self, Command::Gateway(_) | Command::Ui(_))
    }

    /// The IDs of the connection options that this server would seem to enforce, but has no use
    /// for.
    pub(crate) fn misleading_options(&self) -> &'static [&'static str] {
        const ALL: [&str; 7] =
            ["user", "password", "admin-dir", "tls-cacert", "tls-cert", "tls-key", "endpoints"];
        match self {
            Command::Server { .. } | Command::Dev(_) | Command::ZooKeeper(_) => &ALL,
            Command::Setup(_) => &ALL,
            Command::Agent(_) => &ALL[..3],
            Command::Gateway(_) => &ALL[..2],
            _ => &[],
        }
    }
}

const AFTER_HELP: &str = "\
Examples:
  jangada dev                               start three members on this machine
  jangada put greeting hello
  jangada get greeting
  jangada --endpoints 10.0.0.1:2379 status
  jangada server --name a --data-dir data   run one server

'jangada COMMAND --help' or 'jangada help COMMAND' shows a command's options.
As in etcdctl, --endpoints and the other connection options may also precede the
command, or come from variables such as JANGADA_ENDPOINTS or ETCDCTL_ENDPOINTS.

Through a link named etcd, etcdctl, etcdutl or zkServer.sh, this program stands
in for that one. It also runs the server if the first flag is a server's flag.

The exit status is 0 for success, 1 for a failure, and 2 for a usage error.";

/// The heading of the connection options.
pub(crate) const CONNECTION: &str = "Connection options";

/// The heading of the options for DNS discovery.
pub(crate) const DNS: &str = "DNS discovery options";

/// The position of global options in the help text: after the command's own, and before --help.
pub(crate) const GLOBAL_ORDER: usize = 900;

/// Jangada is a Raft consensus system in Rust that keeps a cluster's critical data correct and
/// available while machines fail, either as a server in place of etcd, ZooKeeper or Consul, or as a
/// library that replicates your own state machine.
#[derive(Parser, Debug)]
#[command(name = "jangada", after_help = AFTER_HELP, arg_required_else_help = true)]
pub(crate) struct Arguments {
    #[command(flatten)]
    pub(crate) client: Client,
    #[command(subcommand)]
    pub(crate) command: Command,
}

/// The options that every command accepts: the cluster, the credentials and the form of the output.
#[derive(Args, Clone, Debug)]
#[command(about = None, long_about = None)]
pub struct Client {
    /// Client addresses or URLs of the members, separated by commas [default: 127.0.0.1:2379]
    #[arg(long, global = true, value_delimiter = ',', value_name = "LIST",
          help_heading = CONNECTION, display_order = GLOBAL_ORDER - 1)]
    pub(crate) endpoints: Vec<String>,
    /// Directory of 'jangada setup' with the endpoints and a certificate; or JANGADA_ADMIN_DIR
    #[arg(id = "admin-dir", long = "admin-dir", global = true, value_name = "DIR",
          help_heading = CONNECTION, display_order = GLOBAL_ORDER - 1)]
    pub(crate) admin_dir: Option<PathBuf>,
    /// Output format: simple, table or json [default: simple]
    #[arg(long, short, alias = "write-out", short_alias = 'w', global = true, value_enum,
          value_name = "FORMAT", hide_possible_values = true, display_order = GLOBAL_ORDER)]
    pub output: Option<Format>,
    /// How long to wait for the cluster's response, such as 300ms or 1m
    #[arg(
        long,
        alias = "command-timeout",
        global = true,
        default_value = "5s",
        value_parser = duration,
        value_name = "TIME",
        display_order = GLOBAL_ORDER
    )]
    pub(crate) timeout: Duration,
    #[command(flatten)]
    pub(crate) discover: Discover,
    #[command(flatten)]
    pub(crate) login: Login,
    /// How members are connected to.
    #[command(flatten)]
    pub(crate) tls: Tls,
    #[arg(skip)]
    pub(crate) transport: Transport,
}

/// The timers of a connection. Only `etcdctl` has flags for them.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Transport {
    /// How long one attempt to connect may take.
    pub(crate) dial_timeout: Duration,
    /// The silence after which the client sends a ping to detect a frozen member; `None` for never.
    pub(crate) keep_alive_time: Option<Duration>,
    /// How long the client waits for the response to a ping before it closes the connection.
    pub(crate) keep_alive_timeout: Duration,
}

impl Transport {
    /// gRPC's shortest interval. By default, servers allow one ping in five seconds.
    pub(crate) const KEEP_ALIVE_TIME_MIN: Duration = Duration::from_secs(10);
    /// The default of etcdctl.
    pub(crate) const DIAL_TIMEOUT: Duration = Duration::from_secs(2);
}

impl Default for Transport {
    fn default() -> Transport {
        Transport {
            dial_timeout: Transport::DIAL_TIMEOUT,
            keep_alive_time: Some(Transport::KEEP_ALIVE_TIME_MIN),
            keep_alive_timeout: Transport::KEEP_ALIVE_TIME_MIN / 3,
        }
    }
}

impl Client {
    /// Options with endpoints alone, without TLS or a user.
    pub(crate) fn of(endpoints: Vec<String>, timeout: Duration) -> Client {
        Client {
            endpoints,
            admin_dir: None,
            output: None,
            timeout,
            discover: Discover::default(),
            login: Login::default(),
            tls: Tls::default(),
            transport: Transport::default(),
        }
    }

    /// Fails if an option or a variable could not have the effect that it asks for.
    pub(crate) fn check(&self) -> Result<(), Failure> {
        variables::check_switches().map_err(Failure::Usage)?;
        if self.login.lacks_user() {
            return Err(Failure::Usage("--password needs --user".to_owned()));
        }
        self.tls.check(&self.endpoints()).map_err(Failure::Usage)
    }

    /// Finds the endpoints through DNS, if requested.
    pub(crate) fn discover(&mut self) -> Result<(), Failure> {
        if let Some(found) = self.discover.find().map_err(Failure::Failed)? {
            self.endpoints = found.endpoints;
            self.tls.expect(found.server_name);
        }
        Ok(())
    }

    /// The endpoints from the flag, the environment variable, or the default.
    pub(crate) fn endpoints(&self) -> Vec<String> {
        if !self.endpoints.is_empty() {
            return self.endpoints.clone();
        }
        variables::text("ENDPOINTS")
            .unwrap_or_else(|| "127.0.0.1:2379".to_owned())
            .split(',')
            .map(|endpoint| endpoint.trim().to_owned())
            .filter(|endpoint| !endpoint.is_empty())
            .collect()
    }
}

/// The form in which a command prints its results.
#[derive(Clone, Copy, PartialEq, Eq, Debug, ValueEnum)]
pub enum Format {
    /// Bare results, for people and shell scripts.
    Simple,
    /// A table.
    Table,
    /// JSON with etcdctl's keys; keys and values in base64.
    Json,
}

#[derive(Subcommand, Debug)]
pub(crate) enum Command {
    /// Run one member of a cluster, with etcd's flags.
    #[command(disable_help_flag = true)]
    Server {
        /// etcd's flags.
        #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
        flags: Vec<OsString>,
    },
    /// Run a server for ZooKeeper's clients, from its zoo.cfg.
    #[command(
        name = "zookeeper",
        after_help = "\
Examples:
  jangada zookeeper conf/zoo.cfg
  SERVER_JVMFLAGS=-Dzookeeper.enforceQuota=true jangada zookeeper zoo.cfg
  jangada zookeeper zoo.cfg --restore-from /backups/
  jangada zookeeper zoo.cfg --hand-back

At its first start, an ensemble takes over the nodes and the sessions that a
stopped ZooKeeper has left in dataDir. It then sets ZooKeeper's files aside,
and ZooKeeper refuses to start there until you run --hand-back.

Through a link named zkServer.sh, the program takes the commands of that
script: start, start-foreground, stop, restart, status and version."
    )]
    ZooKeeper(ZooKeeper),
    /// Write the files for a production cluster.
    Setup(Setup),
    /// Let servers without data begin an empty cluster, once.
    Init(Init),
    /// Serve Consul's API on this host, and run its health checks.
    Agent(Agent),
    /// Run a durable cluster on this machine, to try things out.
    #[command(after_help = "\
Examples:
  jangada dev
  jangada dev --members 5 --dir /tmp/five
  jangada dev --fresh            delete the data of the last run
  jangada dev --consul           also service discovery, through Consul's API
  jangada dev --zookeeper        an ensemble for ZooKeeper's clients

Members listen on 127.0.0.1. The first has the ports 2379 (clients) and 2380
(peers), the second 22379 and 22380, the third 32379 and 32380, and so on.
With --consul the first also has 8500 (HTTP) and 8600 (DNS), the second 28500
and 28600, and so on. --base-port shifts all of these ports.
With --zookeeper the first has 2181 (clients), 2182 and 2183 (peers) and 2184
(web UI and metrics), the second 22181 to 22184, and so on.
Ctrl-C stops all members. Their data stays for the next run.")]
    Dev(Dev),
    /// Write a key.
    #[command(after_help = "\
Examples:
  jangada put greeting hello
  jangada put config < config.json    read the value from standard input
  jangada put -- -key -value
  jangada put flag ''                 an empty value; empty input is refused")]
    Put(Put),
    /// Read keys.
    #[command(after_help = "\
Examples:
  jangada get greeting
  jangada get services/ --prefix --keys-only
  jangada get a z --limit 10 --order descend --sort-by modify
  jangada get greeting --rev 7 --print-value-only
  jangada get --from-key ''               every key
  jangada get greeting --consistency s    may be stale, works without a quorum")]
    Get(Get),
    /// Delete keys and print their number.
    #[command(
        visible_alias = "delete",
        after_help = "\
Examples:
  jangada del greeting
  jangada del services/ --prefix --prev-kv"
    )]
    Del(Del),
    /// Print changes of keys, or run a program for each change.
    #[command(after_help = WATCH_AFTER_HELP)]
    Watch(Watch),
    /// Run a transaction from standard input.
    #[command(after_help = "\
The input has three parts, separated by empty lines: conditions, operations if
all of them hold, operations if not.

Example:
  jangada txn <<'END'
  version(\"greeting\") = \"0\"
  value(\"other\") != \"x\"

  put greeting hello

  get greeting
  END

A condition compares the value, version, create, mod or lease of a key, by =,
!=, < or >. Key and operand are in quotes. Operations are put, get and del with
their options.")]
    Txn(Txn),
    /// Remove the history before a revision.
    #[command(
        visible_alias = "compaction",
        after_help = "\
Example:
  jangada compact 1000"
    )]
    Compact(Compact),
    /// Grant, renew, list and revoke leases.
    Lease(Lease),
    /// Hold a lock while a command runs, or until interrupted.
    #[command(after_help = "\
Examples:
  jangada lock migrations -- ./migrate.sh
  jangada lock migrations                    print the key, and hold the lock
  timeout 60 jangada lock migrations -- ./migrate.sh

The command's exit status is passed on. The command receives SIGTERM if this
program does, or if the lock is lost: its key is deleted, or --ttl passes
without a connection. On Linux, SIGHUP is passed on, too. After SIGKILL the
command runs on, and the lock ends within --ttl.

The command finds the lock's key in JANGADA_LOCK_KEY, and the create revision of
this key in JANGADA_LOCK_REV. The revision is a fencing token: it is higher than
that of all earlier holders. To protect keys from a holder that has lost the
lock, compare the revision in a transaction:

  create(\"migrations/694d8c0cf1e4a2b3\") = \"42\"")]
    Lock(Lock),
    /// Take part in a leader election, or show its leader.
    #[command(after_help = "\
Examples:
  jangada elect scheduler host-a     print key, value and revision once elected
  jangada elect scheduler --listen   print the leader, and each later one")]
    Elect(Elect),
    /// Show each member's role, version, size and applied index.
    #[command(after_help = "\
Examples:
  jangada status --endpoints 127.0.0.1:2379,127.0.0.1:22379,127.0.0.1:32379
  jangada status --cluster           every member that the first endpoint knows

The exit status is 1 if a member does not answer, has no leader, or lags and
applies nothing for --timeout, or if the members belong to different clusters.")]
    Status(Status),
    /// List, add, remove, replace, promote and update members.
    Member(Member),
    /// Transfer leadership to another member.
    #[command(after_help = "\
Example:
  jangada move-leader m2")]
    MoveLeader(MemberRef),
    /// List or disarm alarms, such as NOSPACE.
    Alarm(Alarm),
    /// Limit the bytes and keys below a prefix.
    Quota(Quota),
    /// Enable or disable authentication.
    Auth(Auth),
    /// Manage users.
    User(User),
    /// Manage roles and their permissions.
    Role(Role),
    /// Save, check and restore snapshots.
    Snapshot(SnapshotFile),
    /// Bring back deleted keys, from the history or the backups.
    #[command(after_help = UNDELETE_AFTER_HELP)]
    Undelete(Undelete),
    /// Continue after a majority of the members is lost.
    #[command(after_help = RECOVER_AFTER_HELP)]
    Recover(Recover),
    /// Migrate from a running etcd, or back, with every revision.
    #[command(after_help = MIGRATE_AFTER_HELP)]
    Migrate(Migrate),
    /// Copy keys to another cluster, and keep them up to date.
    #[command(after_help = MIRROR_AFTER_HELP)]
    MakeMirror(MakeMirror),
    /// Run a TCP proxy in front of the members.
    #[command(subcommand)]
    Gateway(Gateway),
    /// Serve a member's web UI locally, using your certificate.
    #[command(after_help = "\
Example:
  jangada ui --endpoints https://10.0.0.1:2379 \\
    --cacert ca.crt --cert client.crt --key client.key

A browser cannot open the web UI of a member that requires client certificates.
This command prints a local address at which the web UI works. Whoever knows the
address sees what the certificate may see, until the command ends.")]
    Ui(Ui),
    /// Show the health, status or hash of each endpoint.
    Endpoint(Endpoint),
    /// Release the unused disk space of members.
    #[command(after_help = "\
Example:
  jangada defrag --cluster

Members also do this automatically, and keep serving meanwhile.")]
    Defrag(Defrag),
    /// Check a running cluster against the production checklist.
    #[command(after_help = DOCTOR_AFTER_HELP)]
    Doctor,
    /// List what has happened to the cluster, and why.
    Events(Events),
    /// Show which prefixes fill the store.
    Du(Du),
    /// Show which clients load the cluster.
    Top(Top),
    /// Check the performance of the cluster.
    Check(ClusterCheck),
    /// Create TLS certificates for members and clients.
    Cert(Cert),
    /// Collect the facts for a bug report, without secrets.
    Support(Support),
    /// Print a completion script for a shell.
    #[command(after_help = "\
Examples:
  jangada completion bash > /etc/bash_completion.d/jangada
  jangada completion zsh > ~/.zfunc/_jangada
  jangada completion fish > ~/.config/fish/completions/jangada.fish")]
    Completion(Completion),
    /// Print the versions of this program and of the etcd API.
    Version,
    /// Read a member's Raft log offline, even if it is corrupted.
    Log(Log),
}

#[derive(Args, Clone, Copy, Debug)]
pub(crate) struct Ui {
    /// Port to listen on at 127.0.0.1, or 0 for any free port
    #[arg(long, default_value_t = 0)]
    pub(crate) port: u16,
}

#[derive(Args, Clone, Debug)]
pub(crate) struct Dev {
    /// Serve ZooKeeper's clients instead of etcd's
    #[arg(long)]
    pub(crate) zookeeper: bool,
    /// Also serve Consul's HTTP API and DNS
    #[arg(long, conflicts_with = "zookeeper")]
    pub(crate) consul: bool,
    /// Directory for the data of all members [default: jangada-dev, or jangada-dev-zookeeper with
    /// --zookeeper]
    #[arg(
        long,
        default_value = "jangada-dev",
        hide_default_value = true,
        default_value_if("zookeeper", "true", "jangada-dev-zookeeper")
    )]
    pub(crate) dir: PathBuf,
    /// Number of members, from 1 to 6
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u16).range(1..=6))]
    pub(crate) members: u16,
    /// Delete the data of the last run before starting
    #[arg(long)]
    pub(crate) fresh: bool,
    /// Client port of the first member [default: 2379, or 2181 with --zookeeper]
    #[arg(
        long,
        default_value_t = 2379,
        default_value_if("zookeeper", "true", "2181"),
        value_name = "PORT",
        hide_default_value = true
    )]
    pub(crate) base_port: u16,
}

#[derive(Args, Clone, Debug)]
pub(crate) struct ZooKeeper {
    /// ZooKeeper's configuration file
    #[arg(value_name = "ZOO_CFG")]
    pub(crate) config: PathBuf,
    /// Bootstrap a new ensemble from this backup, or from the newest backup in this directory
    #[arg(long, value_name = "URL")]
    pub(crate) restore_from: Option<String>,
    /// Let --restore-from accept a file that was not written with the backup key
    #[arg(long, requires = "restore_from")]
    pub(crate) allow_unauthenticated_backup: bool,
    /// Force a recovery after a majority is lost for good: this server continues as the only
    /// member. Use it on one server, for one start
    #[arg(long)]
    pub(crate) force_new_cluster: bool,
    /// Force the recovery although the backups are newer than this server's log, or cannot be read
    #[arg(long, requires = "force_new_cluster")]
    pub(crate) ignore_backups: bool,
    /// Where servers have diverged and no majority agrees on a tree: let this server's tree count.
    /// Give the index from its log, on one server
    #[arg(long, value_name = "INDEX")]
    pub(crate) trust_state: Option<u64>,
    /// Stop the ensemble and write its data in ZooKeeper's format, so that ZooKeeper can take over
    /// again
    #[arg(long, conflicts_with_all = ["restore_from", "force_new_cluster"])]
    pub(crate) hand_back: bool,
    /// Also log why each connection ends
    #[arg(long)]
    pub(crate) verbose: bool,
}

#[derive(Args, Clone, PartialEq, Eq, Debug)]
pub(crate) struct Put {
    /// The key
    pub(crate) key: OsString,
    /// The value [default: standard input]
    pub(crate) value: Option<OsString>,
    /// Attach the key to the lease with this hexadecimal ID
    #[arg(long, value_parser = hexadecimal, value_name = "ID")]
    pub(crate) lease: Option<i64>,
    /// Print the previous value
    #[arg(long)]
    pub(crate) prev_kv: bool,
    /// Keep the value, and change only the lease
    #[arg(long)]
    pub(crate) ignore_value: bool,
    /// Keep the key's current lease
    #[arg(long)]
    pub(crate) ignore_lease: bool,
}

#[derive(Args, Clone, PartialEq, Eq, Debug)]
pub(crate) struct Get {
    /// The key, or the first key of a range
    pub(crate) key: OsString,
    /// The end of the range, which is not included
    pub(crate) range_end: Option<OsString>,
    /// Select all keys that begin with KEY
    #[arg(long)]
    pub(crate) prefix: bool,
    /// Select KEY and all keys that sort after it
    #[arg(long)]
    pub(crate) from_key: bool,
    /// Maximum number of keys to read, or 0 for no limit
    #[arg(long, default_value_t = 0)]
    pub(crate) limit: i64,
    /// Revision to read at, or 0 for the newest
    #[arg(long, default_value_t = 0)]
    pub(crate) rev: i64,
    /// Sort order: ascend or descend [default: ascend]
    #[arg(long, value_enum, ignore_case = true, hide_possible_values = true)]
    pub(crate) order: Option<Order>,
    /// Field to sort by: create, key, modify, value or version [default: key]
    #[arg(long, value_enum, ignore_case = true, value_name = "FIELD", hide_possible_values = true)]
    pub(crate) sort_by: Option<SortBy>,
    /// Print only keys
    #[arg(long)]
    pub(crate) keys_only: bool,
    /// Print only the number of keys
    #[arg(long)]
    pub(crate) count_only: bool,
    /// Print only values, exactly as stored
    #[arg(long)]
    pub(crate) print_value_only: bool,
    /// Consistency of the read: l for linearizable, or s for serializable, which may be stale
    #[arg(
        long,
        value_enum,
        default_value = "l",
        value_name = "LEVEL",
        hide_possible_values = true
    )]
    pub(crate) consistency: Consistency,
    /// Only keys last modified at this revision or later; 0 for no limit
    #[arg(long, default_value_t = 0, value_name = "REV")]
    pub(crate) min_mod_rev: i64,
    /// Only keys last modified at this revision or earlier; 0 for no limit
    #[arg(long, default_value_t = 0, value_name = "REV")]
    pub(crate) max_mod_rev: i64,
    /// Only keys created at this revision or later; 0 for no limit
    #[arg(long, default_value_t = 0, value_name = "REV")]
    pub(crate) min_create_rev: i64,
    /// Only keys created at this revision or earlier; 0 for no limit
    #[arg(long, default_value_t = 0, value_name = "REV")]
    pub(crate) max_create_rev: i64,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, ValueEnum)]
pub(crate) enum Order {
    /// Smallest first.
    Ascend,
    /// Largest first.
    Descend,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, ValueEnum)]
pub(crate) enum SortBy {
    /// The create revision.
    Create,
    /// The key.
    Key,
    /// The revision of the last change.
    Modify,
    /// The value.
    Value,
    /// The version.
    Version,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, ValueEnum)]
pub(crate) enum Consistency {
    /// Linearizable.
    L,
    /// Serializable.
    S,
}

#[derive(Args, Clone, PartialEq, Eq, Debug)]
pub(crate) struct Del {
    /// The key, or the first key of a range
    pub(crate) key: OsString,
    /// The end of the range, which is not included
    pub(crate) range_end: Option<OsString>,
    /// Select all keys that begin with KEY
    #[arg(long)]
    pub(crate) prefix: bool,
    /// Select KEY and all keys that sort after it
    #[arg(long)]
    pub(crate) from_key: bool,
    /// Print the deleted keys and values
    #[arg(long)]
    pub(crate) prev_kv: bool,
}

#[derive(Args, Clone, Debug)]
pub(crate) struct Txn {
    /// Accepted for compatibility with etcdctl, but only as false, because this command never
    /// prompts
    #[arg(long, short, value_name = "BOOL", hide_possible_values = true, num_args = 0..=1,
          require_equals = true, default_missing_value = "true")]
    pub(crate) interactive: Option<bool>,
}

#[derive(Args, Clone, Debug)]
pub(crate) struct Compact {
    /// The oldest revision to keep
    pub(crate) revision: i64,
    /// Make an etcd server wait until it has removed the history. Jangada does not wait
    #[arg(long)]
    pub(crate) physical: bool,
}

#[derive(Args, Clone, Debug)]
pub(crate) struct Status {
    /// Show all members of the cluster, not only the endpoints
    #[arg(long)]
    pub(crate) cluster: bool,
}

#[derive(Args, Clone, Debug)]
pub(crate) struct Log {
    #[command(subcommand)]
    pub(crate) command: LogCommand,
}

#[derive(Subcommand, Clone, Debug)]
pub(crate) enum LogCommand {
    /// Print the entries of the log.
    #[command(after_help = "\
Examples:
  jangada log dump default.etcd/member/wal
  jangada log dump --commands default.etcd
  jangada log dump --commands --output json default.etcd

--commands is for the log of a key-value store, and not for that of 'jangada
zookeeper'. As text, a command shows its keys. In JSON it also has its values.")]
    Dump {
        /// The member's data directory, or the directory of its log
        dir: PathBuf,
        /// Decode the command in each entry
        #[arg(long)]
        commands: bool,
    },
    /// Check the log for corruption.
    #[command(after_help = "\
Example:
  jangada log check default.etcd/member/wal

Prints what recovery would do. The exit status is 1 if the log is corrupt.")]
    Check {
        /// The member's data directory, or the directory of its log
        dir: PathBuf,
    },
}

fn duration(text: &str) -> Result<Duration, String> {
    match Value::parse(Kind::Duration, text) {
        Ok(Value::Duration(duration)) if !duration.is_zero() => Ok(duration),
        _ => Err("write a duration such as 300ms, 5s or 1m".to_owned()),
    }
}

fn hexadecimal(text: &str) -> Result<i64, String> {
    i64::from_str_radix(text.trim_start_matches("0x"), 16)
        .map_err(|_| "write a lease's id in hexadecimal, as it was granted".to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::extension::{syntax, wide_help_lines};
    use crate::lab::Forwarded;

    fn parse(line: &str) -> Result<Arguments, clap::Error> {
        Arguments::try_parse_from(std::iter::once("jangada").chain(line.split_whitespace()))
    }

    #[test]
    fn the_command_line_is_well_formed() {
        syntax::<Forwarded>().debug_assert();
    }

    #[test]
    fn help_fits_into_80_columns() {
        let found = wide_help_lines::<Forwarded>();
        assert!(found.is_empty(), "{found:#?}");
    }

    #[test]
    fn options_of_the_client_stand_before_and_after_the_command() {
        for line in ["--endpoints a:1,b:2 get k -o json", "get k --endpoints a:1,b:2 -o json"] {
            let arguments = parse(line).expect("a good line");
            assert_eq!(arguments.client.endpoints(), ["a:1", "b:2"]);
            assert_eq!(arguments.client.output, Some(Format::Json));
            assert_eq!(arguments.client.timeout, Duration::from_secs(5));
        }
    }

    #[test]
    fn etcdctls_spellings_are_read() {
        for line in [
            "get k --order=ASCEND --sort-by=MODIFY",
            "get k --consistency=s",
            "txn --interactive=false",
            "compaction 5",
            "delete k --prefix",
            "put k v --lease=1a",
            "member add m4 --peer-urls=http://a:1,http://b:1 --learner",
            "member remove 8211f1d0f64f3269",
            "member remove m4",
            "member update 8211f1d0f64f3269 --peer-urls=http://a:1",
            "member promote 8211f1d0f64f3269",
            "move-leader 8211f1d0f64f3269",
            "alarm disarm",
            "--user root:pw auth enable",
            "auth status --user=root --password=pw",
            "user add u:pw",
            "user add u --interactive=false",
            "user add u --new-user-password=pw",
            "user add u --no-password",
            "user passwd u --interactive=false",
            "user grant-role u r",
            "user get u --detail",
            "role grant-permission r readwrite a b",
            "role grant-permission r READ a --prefix",
            "role revoke-permission r a --from-key",
            "lease grant 60",
            "lease timetolive 694d8c0cf1e4a2b3 --keys",
            "lease keep-alive --once 694d8c0cf1e4a2b3",
            "lock name -- echo -n hello",
            "elect name value",
            "elect -l name",
            "make-mirror --prefix=a --no-dest-prefix --max-txn-ops=1 b:2379",
            "make-mirror b:2379 --dest-prefix x --dest-insecure-transport=false --dest-user=u:p",
        ] {
            assert!(parse(line).is_ok(), "{line}");
        }
    }

    #[test]
    fn invalid_arguments_are_usage_errors() {
        for line in [
            "get",
            "put",
            "compact x",
            "member add m4",
            "member add m4 --peer-urls http://a:1 --learner --at-once",
            "member remove",
            "move-leader",
            "alarm",
            "quota set a/",
            "quota set a/ --bytes 0",
            "quota set a/ --keys 0",
            "lease",
            "lease grant",
            "lease revoke xyz",
            "elect name",
            "elect name value --listen",
            "make-mirror",
            "make-mirror b:1 --dest-prefix x --no-dest-prefix",
            "make-mirror b:1 --max-txn-ops 0",
            "migrate",
            "migrate --from a:1 --finish --undo",
            "snapshot restore file --standby --bump-revision 1",
            "nonsense",
        ] {
            assert_eq!(parse(line).expect_err(line).exit_code(), 2, "{line}");
        }
    }
}
