//! The API's settings, with the defaults of etcd 3.7.

use std::time::Duration;

use jangada_kv::ReadHandle;
use jangada_kv::auth::AuthInfo;
use jangada_listen::{BrowserGuard, Limits, Share};

use crate::jwt::Jwt;

/// Returns JSON with what a user may see of the things that a search text selects. It may block.
pub type CatalogSummary = fn(&ReadHandle, &Share, AuthInfo, &str) -> Result<String, String>;

/// The summaries of Consul's data.
#[derive(Clone, Copy, Debug)]
pub struct CatalogSummaries {
    /// The services whose names begin with the text.
    pub services: CatalogSummary,
    /// The locked keys that contain the text.
    pub locks: CatalogSummary,
}

/// How many bytes beyond the request limit the transport accepts, as in etcd. A slightly larger
/// request thus gets the error about requests, not the one about messages.
pub(crate) const MESSAGE_OVERHEAD_BYTES: usize = 512 << 10;

/// The versions that the API reports.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Versions {
    /// The compatible etcd version, as `major.minor.patch`.
    pub server: String,
    /// The cluster version, as `major.minor.0`.
    pub cluster: String,
    /// The storage version, as `major.minor.0`.
    pub storage: String,
}

/// How watch events are split into responses.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct WatchResponseLimits {
    /// A response with events of several revisions ends at this size, because some clients accept
    /// messages of only four megabytes.
    pub response_bytes: usize,
    /// The largest response with several events for a watcher that accepts fragments; `None` for
    /// the largest message.
    pub fragment_bytes: Option<usize>,
}

impl Default for WatchResponseLimits {
    fn default() -> WatchResponseLimits {
        WatchResponseLimits { response_bytes: 1 << 20, fragment_bytes: None }
    }
}

/// What the member's web UI may do (`--ui`).
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum UiMode {
    /// No page, and no samples for it.
    Off,
    /// The web UI changes nothing.
    Read,
    /// The web UI can also write and delete keys, and revoke leases.
    Write,
}

/// The API's settings.
#[derive(Clone, Debug)]
pub struct Settings {
    /// The reported versions.
    pub version: Versions,
    /// The command line that `/debug/vars` shows, without secrets.
    pub command_line: Vec<String>,
    /// The largest request (`--max-request-bytes`).
    pub max_request_bytes: usize,
    /// The most operations in a transaction (`--max-txn-ops`).
    pub max_txn_ops: usize,
    /// The most concurrent streams of one connection (`--max-concurrent-streams`).
    pub max_concurrent_streams: u32,
    /// How long a connection may be idle before the server pings it (`--grpc-keepalive-interval`).
    pub keepalive_interval: Duration,
    /// How long a client may take to answer a ping (`--grpc-keepalive-timeout`).
    pub keepalive_timeout: Duration,
    /// The least time between an idle client's pings (`--grpc-keepalive-min-time`); zero for no
    /// limit.
    pub keepalive_interval_min: Duration,
    /// How often an idle watcher receives a progress notification, if it has asked for them
    /// (`--watch-progress-notify-interval`).
    pub watch_progress_interval: Duration,
    /// Sizes of watch responses.
    pub watch_response_limits: WatchResponseLimits,
    /// The minimum election timeout (`--election-timeout`).
    pub election_timeout: Duration,
    /// What all clients may use together.
    pub limits: Limits,
    /// How long a graceful shutdown waits for requests in flight.
    pub stop_timeout: Duration,
    /// Whether to reject membership changes that leave too few running members
    /// (`--strict-reconfig-check`).
    pub strict_reconfig: bool,
    /// The most learners (`--max-learners`).
    pub learners_max: usize,
    /// Whether to serve the JSON gateway (`--enable-grpc-gateway`).
    pub grpc_gateway: bool,
    /// What the web UI may do (`--ui`). It is served only together with the gateway.
    pub ui: UiMode,
    /// How the web UI gets the services and locks of Consul's API.
    pub catalog: Option<CatalogSummaries>,
    /// What `jangada doctor` checks of the server's flags and files.
    pub installation: jangada_ops::health::Installation,
    /// Which web pages may send requests (`--cors` and `--host-whitelist`).
    pub browsers: BrowserGuard,
    /// Authentication: tokens and passwords.
    pub auth: AuthSettings,
}

impl Versions {
    /// Derives the versions from `major.minor.patch`.
    #[must_use]
    pub fn compatible_with(server: &str) -> Versions {
        let minor = minor_of(server);
        Versions {
            server: server.to_owned(),
            cluster: format!("{minor}.0"),
            storage: format!("{minor}.0"),
        }
    }

    pub(crate) fn is_before(&self, major: u32, minor: u32) -> bool {
        self.server.split('.').map_while(|part| part.parse::<u32>().ok()).lt([major, minor])
    }

    /// The cluster version as `major.minor`.
    #[must_use]
    pub(crate) fn cluster_minor(&self) -> String {
        minor_of(&self.cluster).to_owned()
    }
}

fn minor_of(version: &str) -> &str {
    version.rsplit_once('.').map_or(version, |(minor, _)| minor)
}

impl Default for Versions {
    fn default() -> Versions {
        Versions::compatible_with("3.7.5")
    }
}

impl Settings {
    /// Whether the web UI is served. It is a client of the gateway, so with the gateway disabled
    /// it would reopen the API to browsers.
    #[must_use]
    pub fn has_page(&self) -> bool {
        self.grpc_gateway && self.ui != UiMode::Off
    }
}

impl Default for Settings {
    fn default() -> Settings {
        Settings {
            version: Versions::default(),
            command_line: Vec::new(),
            max_request_bytes: 3 << 19,
            max_txn_ops: 128,
            max_concurrent_streams: u32::MAX,
            keepalive_interval: Duration::from_secs(2 * 60 * 60),
            keepalive_timeout: Duration::from_secs(20),
            keepalive_interval_min: Duration::from_secs(5),
            watch_progress_interval: Duration::from_secs(10 * 60),
            watch_response_limits: WatchResponseLimits::default(),
            election_timeout: Duration::from_secs(1),
            limits: Limits::default(),
            stop_timeout: Duration::from_secs(1),
            strict_reconfig: true,
            learners_max: 1,
            grpc_gateway: true,
            installation: Default::default(),
            catalog: None,
            ui: UiMode::Read,
            browsers: BrowserGuard::default(),
            auth: AuthSettings::default(),
        }
    }
}

/// The type of auth token.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum TokenSettings {
    /// Signed with a key in the replicated state (`--auth-token simple`).
    Simple {
        /// How long a token is valid after its last use (`--auth-token-ttl`).
        ttl: Duration,
    },
    /// JSON Web Tokens, signed with the operator's key (`--auth-token jwt,...`).
    Jwt(Jwt),
}

/// Settings for authentication.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct AuthSettings {
    /// The type of token.
    pub tokens: TokenSettings,
    /// The cost of a password hash, as a power of two (`--bcrypt-cost`).
    pub bcrypt_cost: u32,
    /// The most concurrent password hashes.
    pub hashes_at_once: usize,
    /// Whether a certificate's common name identifies the user of a request without a token
    /// (`--client-cert-auth`).
    pub certificates: bool,
}

impl Default for AuthSettings {
    fn default() -> AuthSettings {
        let tokens = TokenSettings::Simple { ttl: Duration::from_secs(300) };
        AuthSettings {
            tokens,
            bcrypt_cost: BCRYPT_COST_DEFAULT,
            hashes_at_once: hashes_at_once(),
            certificates: false,
        }
    }
}

/// etcd's default cost.
const BCRYPT_COST_DEFAULT: u32 = 10;

/// The most concurrent password hashes by default, so that a flood of logins leaves processors to
/// other requests.
const HASHES_AT_ONCE_MAX: usize = 4;

fn hashes_at_once() -> usize {
    let processors = std::thread::available_parallelism().map_or(1, usize::from);
    (processors / 2).clamp(1, HASHES_AT_ONCE_MAX)
}
