//! Reads etcd's flags, environment variables and configuration file into a [`Config`].
//!
//! One table (`table.rs`) drives parsing, the help text and the printed configuration.
//!
//! Invariants of a [`Config`]:
//! 1. `initial` has at least one member.
//! 2. Every listen URL has an IP address, `localhost` or a path; with TLS, it has certificates.
//! 3. The election timeout is at least five heartbeat intervals.

mod arguments;
mod audit;
mod client_limits;
pub(crate) mod cluster;
mod compaction;
mod consul;
mod directory;
pub mod discovery;
mod discovery_service;
mod dns;
mod environment;
mod error;
mod feature_gates;
mod file;
mod help;
mod joining;
mod listen;
mod log;
mod log_output;
mod setting;
mod settings;
mod source;
mod suggest;
pub mod table;
mod tls;
mod value;
mod warning;

#[cfg(test)]
mod config_tests;

use std::ffi::OsString;
use std::net::IpAddr;
use std::path::PathBuf;
use std::time::Duration;

use jangada_etcd::Jwt;
use jangada_etcd::settings::{AuthSettings, TokenSettings, UiMode};
use jangada_kv::MEMORY_BUDGET_MIN;
use jangada_listen::{BadBrowserSetting, BrowserGuard};
use jangada_ops::audit::AuditSettings;
use jangada_ops::backup::{BackupSettings, Location};
use jangada_ops::traces::TraceSettings;
use jangada_store::MEMORY_LIMIT_MIN;

pub use client_limits::ClientLimits;
pub use cluster::{InitialCluster, Member};
pub use compaction::AutoCompaction;
pub use consul::ConsulConfig;
pub use directory::default_wal_dir;
pub(crate) use directory::{Directories, RESTORING, real};
pub use discovery_service::DiscoveryService;
pub use environment::variable_of;
pub use error::ConfigError;
pub use jangada_ops::{ClusterId, FATAL_TARGET, MemberId, Scheme, Url, UrlError};
pub use joining::Joining;
pub(crate) use listen::{ConsulListeners, Listener, Listeners};
pub(crate) use log::flush_log;
pub(crate) use log::set_log_level;
pub use log::{LogConfig, LogFormat, LogGuard, LogLevel, install_log};
pub use setting::{Kind, Setting, State};
use settings::Settings;
pub use source::Source;
pub use tls::{Tls, TlsSide};
pub use value::Value;
use value::size_text;
pub use warning::Warning;

use crate::config::discovery::Discovery;

/// The longest `--election-timeout`, as in etcd.
const ELECTION_MS_MAX: u64 = 50_000;
/// The fewest heartbeats per election timeout, so that some may be lost. It is etcd's factor.
const HEARTBEATS_PER_ELECTION: u64 = 5;
/// The quota if `--quota-backend-bytes` is 0, as in etcd.
const QUOTA_BYTES_DEFAULT: u64 = 2 << 30;
/// A token's lifetime if `--auth-token-ttl` is 0, as in etcd.
const TOKEN_TTL_DEFAULT: Duration = Duration::from_secs(300);
/// etcd warns above this quota.
const QUOTA_BYTES_SUGGESTED: u64 = 8 << 30;
/// etcd warns above this request size.
const REQUEST_BYTES_SUGGESTED: usize = 10 << 20;

/// The action that a command line requests.
#[derive(Debug)]
pub enum Invocation {
    /// Run the server.
    Serve(Box<Config>),
    /// Print this text and exit.
    Print(String),
}

impl Invocation {
    /// Parses the arguments after `server`, and the environment.
    ///
    /// # Errors
    ///
    /// The first problem found in the flags, the variables or the configuration file.
    pub fn parse(
        words: impl IntoIterator<Item = OsString>,
        variables: impl IntoIterator<Item = (String, String)>,
    ) -> Result<Invocation, ConfigError> {
        let settings = Settings::gather(words, variables)?;
        Ok(match settings.action() {
            Some("help") => Invocation::Print(help::help()),
            Some("version") => Invocation::Print(help::version(settings.text("reported-version"))),
            Some(_) => {
                // The table checks the range of all other numbers.
                memory_size(&settings, "memory-limit", MEMORY_LIMIT_MIN)?;
                memory_size(&settings, "memory-budget", MEMORY_BUDGET_MIN)?;
                ClientLimits::from_settings(&settings)?;
                Invocation::Print(help::print_config(&settings))
            }
            None => Invocation::Serve(Box::new(Config::from_settings(&settings)?)),
        })
    }
}

/// Whether to bootstrap a new cluster or join an existing one.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ClusterState {
    /// Members without data bootstrap a cluster.
    New,
    /// A member without data joins the cluster.
    Existing,
    /// A member without data finds out which of the two to do ([`Joining`]).
    Auto,
}

/// Limits for clients.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Limits {
    /// The largest request.
    pub request_bytes_max: usize,
    /// The most operations per transaction.
    pub transaction_operations_max: usize,
    /// The data size at which writes are rejected; `None` for no limit.
    pub quota_backend_bytes: Option<u64>,
    /// The most streams per connection.
    pub concurrent_streams_max: u32,
    /// The idle time before a client is pinged; `None` disables pings.
    pub keepalive_interval: Option<Duration>,
    /// How long a client may take to answer a ping.
    pub keepalive_timeout: Duration,
    /// The minimum interval between an idle client's pings; zero for no limit.
    pub keepalive_interval_min: Duration,
    /// The most learners.
    pub learners_max: usize,
    /// The interval of progress notifications.
    pub watch_progress_interval: Duration,
    /// How long to wait for a leader before reporting readiness to the service manager.
    pub ready_timeout: Duration,
}

/// A validated configuration, without open files or sockets.
#[derive(Clone, Debug)]
pub struct Config {
    /// This member's name.
    pub name: String,
    /// The data directory, which may not exist yet.
    pub data_dir: PathBuf,
    /// The log's directory: by default `member/wal` in the data directory.
    pub wal_dir: PathBuf,
    /// Listen addresses for peers.
    pub listen_peer_urls: Vec<Url>,
    /// Listen addresses for clients.
    pub listen_client_urls: Vec<Url>,
    /// Listen addresses for clients, without gRPC.
    pub listen_client_http_urls: Vec<Url>,
    /// Listen addresses for metrics and health.
    pub listen_metrics_urls: Vec<Url>,
    /// Consul's API; `None` if it is off.
    pub consul: Option<ConsulConfig>,
    /// The URLs that peers connect to.
    pub advertise_peer_urls: Vec<Url>,
    /// Whether `advertise_peer_urls` was set explicitly.
    pub advertise_peer_urls_set: bool,
    /// The URLs that clients connect to.
    pub advertise_client_urls: Vec<Url>,
    /// The initial members, which matter only until this member has data.
    pub initial: InitialCluster,
    /// Finds the initial members through DNS. Until then, `initial` has only this member.
    pub discovery: Option<Discovery>,
    /// The v3 discovery service. The caller of [`run`](crate::run) registers there, and calls
    /// [`Config::set_initial_members`].
    pub discovery_service: Option<DiscoveryService>,
    /// The local address for dialling peers; `None` lets the system choose.
    pub peer_source_address: Option<IpAddr>,
    /// Whether the settings name a cluster, as opposed to this member alone by default.
    pub names_cluster: bool,
    /// Distinguishes clusters with the same URLs.
    pub cluster_token: String,
    /// Whether to bootstrap a cluster.
    pub cluster_state: ClusterState,
    /// Set if that state is [`ClusterState::Auto`].
    pub joining: Option<Joining>,
    /// Whether to drop all other members and continue alone with the existing data.
    pub force_new_cluster: bool,
    /// Whether that goes on although the backups are newer, or cannot be read.
    pub ignores_backups: bool,
    /// The index of the divergence at which this member's state counts.
    pub trusted_at: Option<u64>,
    /// Whether peers with a known key must prove that they have it.
    pub peer_proof: bool,
    /// The heartbeat interval.
    pub heartbeat_interval: Duration,
    /// The minimum election timeout.
    pub election_timeout: Duration,
    /// How much this member is preferred as the leader.
    pub leader_priority: u32,
    /// Whether this member keeps the cluster version from rising.
    pub holds_cluster_version: bool,
    /// Limits for clients.
    pub limits: Limits,
    /// Which web pages may send requests.
    pub browsers: BrowserGuard,
    /// Tokens and passwords.
    pub auth: AuthSettings,
    /// TLS settings.
    pub tls: Tls,
    /// Whether to serve the JSON gateway.
    pub grpc_gateway: bool,
    /// What the web UI may do.
    pub ui: UiMode,
    /// Whether to reject membership changes that leave too few running members.
    pub strict_reconfig: bool,
    /// How much history automatic compaction keeps; `None` disables it.
    pub auto_compaction: Option<AutoCompaction>,
    /// How much of the log to keep for lagging members.
    pub snapshot_catchup_bytes: u64,
    /// The member's memory in bytes, by default that of the machine or cgroup; `None` if unknown.
    pub memory_limit: Option<u64>,
    /// The store's memory for values and buffers, in bytes; `None` derives it from the host.
    pub memory_budget: Option<u64>,
    /// The configured totals of the limiter for clients.
    pub client_limits: ClientLimits,
    /// Whether to time every call.
    pub metrics_extensive: bool,
    /// The duration above which a call is logged.
    pub warning_unary_request: Duration,
    /// The duration above which an apply or a read is logged.
    pub warning_apply: Duration,
    /// Whether listeners set `SO_REUSEPORT`.
    pub reuse_port: bool,
    /// The etcd version that the API reports, as `major.minor.patch`.
    pub reported_version: String,
    /// Configuration of the log.
    pub log: LogConfig,
    /// The audit log; `None` for none.
    pub audit: Option<AuditSettings>,
    /// The schedule of backups; `None` for none.
    pub backup: Option<BackupSettings>,
    /// Where another program, such as the Debian package's timer, saves snapshots.
    pub external_backups: Option<Location>,
    /// The file with the key for writing and reading backups.
    pub backup_key_file: Option<PathBuf>,
    /// The file with the password of root, if the member enables authentication itself.
    pub root_password_file: Option<PathBuf>,
    /// Where traces go; `None` for none.
    pub traces: Option<TraceSettings>,
    /// Warnings to log once the log is set up.
    pub warnings: Vec<Warning>,
}

impl Config {
    /// Validates the settings and their combination.
    pub(crate) fn from_settings(settings: &Settings) -> Result<Config, ConfigError> {
        let name = settings.text("name").to_owned();
        let data_dir = settings.path("data-dir").unwrap_or_else(|| format!("{name}.etcd").into());
        let wal_dir = settings.path("wal-dir").unwrap_or_else(|| default_wal_dir(&data_dir));
        let (heartbeat_interval, election_timeout) = timers(settings)?;
        let listen_peer_urls = listen_urls(settings, "listen-peer-urls")?;
        let listen_client_urls = listen_urls(settings, "listen-client-urls")?;
        let advertise_client_urls = advertised(settings)?;
        let advertise_peer_urls = advertised_to_peers(settings)?;
        let discovery_service = DiscoveryService::from_settings(settings)?;
        let token = cluster_token(settings, discovery_service.as_ref());
        let discovery = discovery(settings)?;
        let initial = first_members(settings, &name, &advertise_peer_urls, token)?;
        let mut warnings = settings.warnings().to_vec();
        let limits = limits(settings, &mut warnings);
        let tls = Tls::from_settings(settings, &mut warnings)?;
        let listen_metrics_urls = optional_listen_urls(settings, "listen-metrics-urls")?;
        let listen_client_http_urls = optional_listen_urls(settings, "listen-client-http-urls")?;
        let consul = ConsulConfig::from_settings(settings)?;
        warnings.extend(tls::plain_text_warning(&[
            &listen_client_urls,
            &listen_client_http_urls,
            &listen_peer_urls,
            &listen_metrics_urls,
            settings.urls("listen-consul-urls"),
        ]));
        let joining = Joining::from_settings(settings, &tls)?;
        let own_urls = advertise_client_urls.iter().chain(&advertise_peer_urls);
        let browsers = BrowserGuard::new(settings.list("cors"), settings.list("host-whitelist"))
            .map_err(|error| match error {
                BadBrowserSetting::Origin(_) => ConfigError::unusable("cors", &error),
                BadBrowserSetting::Host(_) => ConfigError::unusable("host-whitelist", &error),
            })?
            .with_hosts(own_urls.map(Url::host));
        Ok(Config {
            data_dir,
            wal_dir,
            listen_peer_urls,
            listen_client_urls,
            listen_client_http_urls,
            listen_metrics_urls,
            peer_source_address: feature_gates::peer_source_address(settings, &mut warnings)?,
            advertise_peer_urls,
            advertise_peer_urls_set: settings.source("initial-advertise-peer-urls")
                != Source::Default,
            advertise_client_urls,
            initial,
            names_cluster: !settings.text("initial-cluster").is_empty()
                || joining.is_some()
                || discovery.is_some()
                || discovery_service.is_some(),
            discovery_service,
            discovery,
            cluster_token: token.to_owned(),
            cluster_state: cluster_state(settings),
            joining,
            force_new_cluster: settings.flag("force-new-cluster")
                || settings.is_changed("force-new-cluster-on")
                    && settings.text("force-new-cluster-on") == settings.text("name"),
            ignores_backups: settings.flag("ignore-backups"),
            trusted_at: settings
                .is_changed("trust-state")
                .then(|| settings.integer("trust-state").unsigned_abs()),
            peer_proof: settings.flag("peer-proof"),
            heartbeat_interval,
            election_timeout,
            leader_priority: u32::try_from(settings.integer("leader-priority"))
                .expect("the table checks the range"),
            holds_cluster_version: settings.flag("hold-cluster-version"),
            limits,
            browsers,
            auth: auth(settings)?,
            memory_limit: memory_size(settings, "memory-limit", MEMORY_LIMIT_MIN)?
                .or_else(jangada_listen::memory_limit),
            memory_budget: memory_size(settings, "memory-budget", MEMORY_BUDGET_MIN)?,
            client_limits: ClientLimits::from_settings(settings)?,
            snapshot_catchup_bytes: settings.integer("snapshot-catchup-bytes").unsigned_abs(),
            tls,
            grpc_gateway: settings.flag("enable-grpc-gateway"),
            ui: ui_mode(settings),
            strict_reconfig: settings.flag("strict-reconfig-check"),
            auto_compaction: AutoCompaction::from_settings(settings, consul.as_ref())?,
            consul,
            metrics_extensive: settings.text("metrics") == "extensive",
            warning_unary_request: settings.duration("warning-unary-request-duration"),
            warning_apply: settings.duration("warning-apply-duration"),
            reuse_port: settings.flag("socket-reuse-port"),
            reported_version: reported_version(settings)?,
            log: LogConfig::from_settings(settings),
            audit: audit::from_settings(settings)?,
            backup: joining::backup(settings)?,
            external_backups: joining::external_backups(settings)?,
            backup_key_file: settings.path("backup-key-file"),
            root_password_file: settings.path("root-password-file"),
            traces: traces(settings)?,
            warnings,
            name,
        })
    }

    /// This member among the initial ones. Only a member without data needs to be among them.
    ///
    /// # Errors
    ///
    /// [`ConfigError::NameNotInCluster`] or [`ConfigError::PeerUrlsDiffer`].
    pub fn own(&self) -> Result<&Member, ConfigError> {
        self.initial.own(&self.name, &self.advertise_peer_urls)
    }

    /// This member's initial peer URLs. Unnamed members are all called "default", so a joining
    /// member is identified by its URLs alone.
    ///
    /// # Errors
    ///
    /// As [`Config::own`].
    pub(crate) fn own_urls(&self) -> Result<&[Url], ConfigError> {
        let own = self.own().map(|own| own.peer_urls.as_slice());
        let joins = self.cluster_state == ClusterState::Existing;
        match own {
            Err(ConfigError::PeerUrlsDiffer { .. })
                if joins && self.initial.has_all(&self.name, &self.advertise_peer_urls) =>
            {
                Ok(&self.advertise_peer_urls)
            }
            own => own,
        }
    }

    /// Finds the initial members through DNS if `--discovery-srv` is set. It blocks for as long as
    /// the resolver takes.
    pub(crate) fn discover(&mut self) -> Result<(), ConfigError> {
        let Some(discovery) = &self.discovery else { return Ok(()) };
        let members = discovery.members(&self.name, &self.advertise_peer_urls);
        let members = members.map_err(ConfigError::Discovery)?;
        tracing::info!(domain = discovery.domain, "the records name the members {members}");
        self.set_initial_members(&members)
    }

    /// Takes the initial members from `--initial-cluster-file`, if that is set.
    pub(crate) fn read_members_file(&mut self) -> Result<(), ConfigError> {
        if let Some(path) = self.joining.as_ref().and_then(|joining| joining.members_file.as_ref())
        {
            self.initial = InitialCluster::read(path, &self.cluster_token)?;
        }
        Ok(())
    }

    /// Replaces the initial members, given in the form of `--initial-cluster`.
    ///
    /// # Errors
    ///
    /// [`ConfigError::InitialCluster`].
    pub fn set_initial_members(&mut self, members: &str) -> Result<(), ConfigError> {
        self.initial = InitialCluster::parse(members, &self.cluster_token)?;
        Ok(())
    }
}

/// The heartbeat interval and the election timeout (invariant 3).
fn timers(settings: &Settings) -> Result<(Duration, Duration), ConfigError> {
    let milliseconds = |name| settings.integer(name).unsigned_abs();
    let heartbeat_ms = milliseconds("heartbeat-interval");
    let election_ms = milliseconds("election-timeout");
    if election_ms < heartbeat_ms * HEARTBEATS_PER_ELECTION {
        return Err(ConfigError::ElectionTooShort { election_ms, heartbeat_ms });
    }
    if election_ms > ELECTION_MS_MAX {
        return Err(ConfigError::ElectionTooLong { election_ms, limit_ms: ELECTION_MS_MAX });
    }
    Ok((Duration::from_millis(heartbeat_ms), Duration::from_millis(election_ms)))
}

fn listen_urls(settings: &Settings, name: &'static str) -> Result<Vec<Url>, ConfigError> {
    let urls = optional_listen_urls(settings, name)?;
    if urls.is_empty() {
        return Err(ConfigError::InvalidValue {
            name,
            source: settings.source(name),
            value: String::new(),
            expected: "at least one URL".to_owned(),
        });
    }
    Ok(urls)
}

fn optional_listen_urls(settings: &Settings, name: &'static str) -> Result<Vec<Url>, ConfigError> {
    let urls = settings.urls(name);
    urls.iter().try_for_each(|url| listen::check(name, url))?;
    Ok(urls.to_vec())
}

/// The advertised client URLs. As in etcd, explicit listen URLs require explicit advertised ones.
fn advertised(settings: &Settings) -> Result<Vec<Url>, ConfigError> {
    let name = "advertise-client-urls";
    if settings.source("listen-client-urls") != Source::Default
        && settings.source(name) == Source::Default
    {
        return Err(ConfigError::AdvertiseMissing);
    }
    let urls = settings.urls(name);
    match urls.iter().find(|url| url.host().is_empty() && url.socket_path().is_none()) {
        Some(url) => Err(ConfigError::UnusableUrl {
            name,
            url: url.to_string(),
            problem: "it names no host; clients must be able to reach it".to_owned(),
        }),
        None => Ok(urls.to_vec()),
    }
}

fn advertised_to_peers(settings: &Settings) -> Result<Vec<Url>, ConfigError> {
    let name = "initial-advertise-peer-urls";
    let urls = settings.urls(name);
    for url in urls {
        cluster::check_peer_url(name, url)?;
    }
    Ok(urls.to_vec())
}

fn cluster_token<'a>(settings: &'a Settings, service: Option<&DiscoveryService>) -> &'a str {
    settings.text(if service.is_some() { "discovery-token" } else { "initial-cluster-token" })
}

fn cluster_state(settings: &Settings) -> ClusterState {
    match settings.text("initial-cluster-state") {
        "existing" => ClusterState::Existing,
        "auto" => ClusterState::Auto,
        _ => ClusterState::New,
    }
}

fn traces(settings: &Settings) -> Result<Option<TraceSettings>, ConfigError> {
    if !settings.flag("enable-distributed-tracing") {
        return Ok(None);
    }
    let name = "distributed-tracing-address";
    let address = settings.text(name).to_owned();
    if !format!("http://{address}").parse::<Url>().is_ok_and(|url| !url.host().is_empty()) {
        let expected = "a host and a port without a scheme, such as localhost:4317".to_owned();
        let source = settings.source(name);
        return Err(ConfigError::InvalidValue { name, source, value: address, expected });
    }
    let instance =
        Some(settings.text("distributed-tracing-instance-id")).filter(|id| !id.is_empty());
    let rate = settings.integer("distributed-tracing-sampling-rate");
    Ok(Some(TraceSettings {
        address,
        service_name: settings.text("distributed-tracing-service-name").to_owned(),
        instance_id: instance.unwrap_or(settings.text("name")).to_owned(),
        samples_per_million: u32::try_from(rate).expect("the table bounds the setting"),
    }))
}

fn ui_mode(settings: &Settings) -> UiMode {
    match settings.text("ui") {
        "off" => UiMode::Off,
        "write" => UiMode::Write,
        _ => UiMode::Read,
    }
}

fn discovery(settings: &Settings) -> Result<Option<Discovery>, ConfigError> {
    let (domain, resolver) =
        (settings.text("discovery-srv"), settings.text("discovery-srv-resolver"));
    if domain.is_empty() {
        return Ok(None);
    }
    if !settings.text("initial-cluster").is_empty() {
        return Err(ConfigError::InitialCluster {
            problem: "--discovery-srv also names the members; set only one of the two".to_owned(),
        });
    }
    let resolver = match resolver {
        "" => None,
        address => Some(address.parse().map_err(|_| ConfigError::InvalidValue {
            name: "discovery-srv-resolver",
            source: settings.source("discovery-srv-resolver"),
            value: address.to_owned(),
            expected: "an address with a port, such as 10.0.0.53:53".to_owned(),
        })?),
    };
    let name = settings.text("discovery-srv-name").to_owned();
    Ok(Some(Discovery { domain: domain.trim_end_matches('.').to_owned(), name, resolver }))
}

/// The members of `--initial-cluster`. Without the flag, this member alone with its advertised
/// URLs.
fn first_members(
    settings: &Settings,
    name: &str,
    advertised: &[Url],
    token: &str,
) -> Result<InitialCluster, ConfigError> {
    match settings.text("initial-cluster") {
        "" => {
            let alone: Vec<String> = advertised.iter().map(|url| format!("{name}={url}")).collect();
            InitialCluster::parse(&alone.join(","), token)
        }
        text => InitialCluster::parse(text, token),
    }
}

fn auth(settings: &Settings) -> Result<AuthSettings, ConfigError> {
    let ttl = match settings.integer("auth-token-ttl").unsigned_abs() {
        0 => TOKEN_TTL_DEFAULT,
        seconds => Duration::from_secs(seconds),
    };
    let problem = |problem: String| ConfigError::AuthToken { problem };
    let tokens = match settings.text("auth-token").split_once(',') {
        Some(("jwt", options)) => {
            let jwt = Jwt::of_options(options).map_err(|error| problem(error.to_string()))?;
            TokenSettings::Jwt(jwt)
        }
        None if settings.text("auth-token") == "simple" => TokenSettings::Simple { ttl },
        _ => return Err(problem("there are no such tokens".to_owned())),
    };
    let cost = settings.integer("bcrypt-cost");
    Ok(AuthSettings {
        tokens,
        bcrypt_cost: u32::try_from(cost).expect("the table bounds the setting"),
        certificates: settings.flag("client-cert-auth"),
        ..AuthSettings::default()
    })
}

/// An amount of memory of at least `bytes_min`; `None` for 0, which selects the default.
fn memory_size(
    settings: &Settings,
    name: &'static str,
    bytes_min: u64,
) -> Result<Option<u64>, ConfigError> {
    match settings.integer(name).unsigned_abs() {
        0 => Ok(None),
        bytes if bytes >= bytes_min => Ok(Some(bytes)),
        bytes => Err(ConfigError::InvalidValue {
            name,
            source: settings.source(name),
            value: size_text(bytes),
            expected: format!("0, or at least {}", size_text(bytes_min)),
        }),
    }
}

fn limits(settings: &Settings, warnings: &mut Vec<Warning>) -> Limits {
    let count =
        |name| usize::try_from(settings.integer(name)).expect("the table bounds the setting");
    let quota_backend_bytes = match settings.integer("quota-backend-bytes") {
        0 => Some(QUOTA_BYTES_DEFAULT),
        bytes => u64::try_from(bytes).ok(),
    };
    if let Some(bytes) = quota_backend_bytes.filter(|bytes| *bytes > QUOTA_BYTES_SUGGESTED) {
        warnings.push(Warning::LargeQuota { bytes, suggested: QUOTA_BYTES_SUGGESTED });
    }
    let request_bytes_max = count("max-request-bytes");
    if request_bytes_max > REQUEST_BYTES_SUGGESTED {
        let suggested = REQUEST_BYTES_SUGGESTED;
        warnings.push(Warning::LargeRequests { bytes: request_bytes_max, suggested });
    }
    let keepalive = settings.duration("grpc-keepalive-interval");
    Limits {
        request_bytes_max,
        transaction_operations_max: count("max-txn-ops"),
        quota_backend_bytes,
        concurrent_streams_max: u32::try_from(settings.integer("max-concurrent-streams"))
            .expect("the table bounds the setting"),
        keepalive_interval: (!keepalive.is_zero()).then_some(keepalive),
        keepalive_timeout: settings.duration("grpc-keepalive-timeout"),
        keepalive_interval_min: settings.duration("grpc-keepalive-min-time"),
        learners_max: count("max-learners"),
        watch_progress_interval: settings
            .duration("watch-progress-notify-interval")
            .max(WATCH_PROGRESS_INTERVAL_MIN),
        ready_timeout: settings.duration("experimental-wait-cluster-ready-timeout"),
    }
}

/// The shortest interval of progress notifications, as in etcd.
const WATCH_PROGRESS_INTERVAL_MIN: Duration = Duration::from_millis(100);

/// Checks `--reported-version`, whose three parts clients parse as integers.
fn reported_version(settings: &Settings) -> Result<String, ConfigError> {
    let name = "reported-version";
    let text = settings.text(name);
    let parts: Vec<&str> = text.split('.').collect();
    let numeric = |part: &&str| part.parse::<u16>().is_ok_and(|n| n.to_string() == **part);
    if parts.len() == 3 && parts.iter().all(numeric) {
        return Ok(text.to_owned());
    }
    Err(ConfigError::InvalidValue {
        name,
        source: settings.source(name),
        value: text.to_owned(),
        expected: "three numbers divided by dots, such as 3.7.5".to_owned(),
    })
}
