//! Reads ZooKeeper's configuration, and translates it into Jangada's settings.
//!
//! The code that uses a setting removes it from the [`Properties`]. Any setting that is left at the
//! end has no effect, and causes a warning. If such a setting concerns security, the server refuses
//! to start, because it might otherwise be more open than its operator believes.

mod files;
mod properties;
mod security;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use bytesize::ByteSize;
pub(crate) use files::ServerFiles;
use jangada_listen::{BadBrowserSetting, BrowserGuard};
use jangada_ops::audit::{AuditSettings, Output, Prefixes, WhenFull};
use jangada_ops::backup::{
    BackupError, BackupSettings, Key, Location, Moment, Repository, RestorePlan, Retention,
};
use properties::{Properties, invalid};
pub(crate) use security::{Secret, Tls};

use crate::acl::Rules;
use crate::ensemble::{Ensemble, ServerId};
use crate::import::Trust;
use crate::service::Settings;

/// The least memory that can be configured. Clients get half of that, and the tree the other half.
const MEMORY_LIMIT_MIN: ByteSize = ByteSize::mib(64);

/// ZooKeeper's default for `jute.maxbuffer`.
const FRAME_BYTES_DEFAULT: usize = 0xf_ffff;

/// The lowest `jute.maxbuffer`: the size of a client's handshake.
const FRAME_BYTES_MIN: usize = 45;

/// The highest `jute.maxbuffer`. A request of this size still fits into one log entry,
/// together with the rest of its command.
const FRAME_BYTES_MAX: usize = 32 << 20;

/// The size at which the audit log is rotated, as is the default of the other server.
const AUDIT_BYTES_MAX: u64 = 100 << 20;

/// How many rotated files of the audit log are kept.
const AUDIT_FILES_MAX: u32 = 10;

/// The prefixes of settings that are ignored without a warning, because most files have some of
/// them. None can change a result or a protection.
const IRRELEVANT: [&str; 21] = [
    // Raft has other timers, and one kind of election.
    "initLimit",
    "syncLimit",
    "electionAlg",
    // As in ZooKeeper, the line `server.N` decides whether a server votes.
    "peerType",
    // The log is purged by its size, and has its own preallocation.
    "autopurge.",
    "snapCount",
    "preAllocSize",
    // There is one implementation of connections, which always reloads certificates.
    "serverCnxnFactory",
    "sslQuorumReloadCertFiles",
    "client.certReload",
    "fips-mode",
    // Every session is global, which keeps all promises of a local one.
    "localSessions",
    // These are for clients, which often share the JVM's flags.
    "clientCnxnSocket",
    "client.secure",
    "sasl.client",
    // Kerberos is refused by the JAAS file that asks for it.
    "jaasLoginRenew",
    "kerberos.",
    // There is no JVM.
    "log.",
    "root.logger",
    "java.",
    "com.sun.management.jmxremote",
];

/// The settings that are `--cors` and `--host-whitelist` in the other server.
const CORS: &str = "jangada.cors";
const HOST_WHITELIST: &str = "jangada.hostWhitelist";

/// A setting concerns security if its name contains one of these.
const SECURITY_WORDS: [&str; 8] = ["ssl", "sasl", "auth", "acl", "secur", "audit", "x509", "https"];

/// Why a server does not start with its configuration.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ConfigError {
    /// A file cannot be read.
    #[error("cannot read {}: {error}; check the path and its permissions", path.display())]
    File {
        /// The file.
        path: PathBuf,
        /// The system's error.
        error: std::io::Error,
    },
    /// A setting is missing, or has a wrong value.
    #[error("invalid setting {name}: {problem}")]
    Invalid {
        /// The setting.
        name: String,
        /// What is wrong, and what to do.
        problem: String,
    },
    /// A setting asks for something that Jangada lacks.
    #[error("the setting {name} needs {feature}, which Jangada does not have; {remedy}")]
    Unsupported {
        /// The setting.
        name: String,
        /// What it needs.
        feature: &'static str,
        /// What to do.
        remedy: &'static str,
    },
}

/// A host, which may be a wildcard, and a port.
pub type Address = (String, u16);

/// The configuration of a server.
#[derive(Clone, Debug)]
pub struct Config {
    /// The directory with `myid` and ZooKeeper's snapshots.
    pub data_dir: PathBuf,
    /// Where clients connect without TLS, unless a reconfig has assigned another address.
    pub client_address: Option<Address>,
    /// Makes this server the only voter, after the others are lost for good.
    pub force_new_cluster: bool,
    /// Whether a forced recovery goes on although the backups are newer, or cannot be read.
    pub ignores_backups: bool,
    /// The index of the divergence at which this member's state counts.
    pub trusted_at: Option<u64>,
    /// The backup with which a new ensemble begins.
    pub restore_from: Option<Location>,
    /// Whether `restore_from` may name a file that was not written with the backups' key.
    pub allows_unauthenticated_backup: bool,
    /// The warnings to log at the start, about settings that have no effect.
    pub warnings: Vec<String>,

    /// `zoo.cfg`, and the `dynamicConfigFile` that it names.
    pub(crate) files: (PathBuf, Option<PathBuf>),
    /// Whether the server may begin an empty ensemble without the file `initialize`
    /// (`db.autocreate`).
    pub(crate) may_start_empty: bool,
    /// The folder with ZooKeeper's log, and with Jangada's own data.
    pub(crate) log_dir: PathBuf,
    /// The number in `myid`.
    pub(crate) id: ServerId,
    /// The servers in the file. There are none for a standalone server.
    pub(crate) ensemble: Ensemble,
    pub(crate) service: Settings,
    /// ZooKeeper's `tickTime`, which only sets the default limits of session timeouts.
    pub(crate) tick_ms: i32,
    /// Where clients connect with TLS.
    pub(crate) secure_address: Option<Address>,
    /// Whether the plain port for clients also takes TLS.
    pub(crate) has_unified_port: bool,
    /// Whether the ports for peers ignore the host in this server's line (`quorumListenOnAllIPs`).
    pub(crate) listens_on_all_addresses: bool,
    pub(crate) client_tls: Option<Tls>,
    pub(crate) peer_tls: Option<Tls>,
    pub(crate) secret: Secret,
    pub(crate) admin: Option<Admin>,
    /// Which web pages may send requests to the ports for HTTP.
    pub(crate) browsers: BrowserGuard,
    /// The address of a separate HTTP port that serves only the metrics.
    pub(crate) metrics_address: Option<Address>,
    /// The allowed four-letter words, or `*`.
    pub(crate) words: Vec<String>,
    /// The largest request that a client may send (`jute.maxbuffer`).
    pub(crate) frame_bytes_max: usize,
    /// The memory of the process in bytes, if it is configured or the system tells.
    pub(crate) memory_limit: Option<u64>,
    pub(crate) connections_max: Option<usize>,
    pub(crate) connections_per_address_max: Option<usize>,
    /// Whether a member without a leader still serves reads (`readonlymode.enabled`).
    pub(crate) has_read_only_mode: bool,
    /// How often the leader looks for containers and TTL nodes to delete.
    pub(crate) collection_interval: Duration,
    /// The age at which a container that never had a child is deleted; 0 for never.
    pub(crate) unused_container_ms: i64,
    pub(crate) trust: Trust,
    pub(crate) election_timeout: Duration,
    /// Whether this server keeps the cluster version from rising.
    pub(crate) holds_cluster_version: bool,
    pub(crate) audit: Option<AuditSettings>,
    pub(crate) backup: Option<BackupSettings>,
    pub(crate) backup_key_file: Option<PathBuf>,
}

/// The settings of the admin server, which speaks HTTP.
#[derive(Clone, Debug)]
pub(crate) struct Admin {
    pub(crate) address: Address,
    /// The URL path under which the commands are served, by default `/commands`.
    pub(crate) commands: String,
    pub(crate) tls: Option<Tls>,
    /// Whether the port accepts plain HTTP as well as TLS.
    pub(crate) is_unified: bool,
    /// Whether the command `snapshot` is enabled.
    pub(crate) has_snapshots: bool,
    pub(crate) browsing: Browsing,
}

/// Who may see nodes and sessions on the web page. ACLs apply in any case.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Browsing {
    Nobody,
    ThisMachine,
    Everybody,
}

impl Config {
    /// Reads `zoo.cfg`, and the files that it names. `jvm_flags` are words such as `-Dname=value`.
    ///
    /// # Errors
    /// See [`ConfigError`].
    pub fn read(path: &Path, jvm_flags: &str) -> Result<Config, ConfigError> {
        let properties = &mut Properties::new(&properties::read(path)?, jvm_flags);
        refuse_unreadable(properties, jvm_flags)?;
        refuse_missing_features(properties)?;
        let data_dir: PathBuf =
            properties.text("dataDir").ok_or_else(|| invalid("dataDir", "it must be set"))?.into();
        let allows_one_voter = !properties.switch("standaloneEnabled", true)?;
        let log_dir = properties.text("dataLogDir").map_or_else(|| data_dir.clone(), PathBuf::from);
        if !properties.switch("datadir.autocreate", true)? {
            [&data_dir, &log_dir].into_iter().try_for_each(|folder| check_prepared(folder))?;
        }
        let dynamic_file = properties.text("dynamicConfigFile").map(PathBuf::from);
        let mut ensemble = ensemble(properties, dynamic_file.as_deref())?;
        let id = server_id(&data_dir, &ensemble)?;
        let own_line = ensemble.servers.get(&id).cloned();
        let (own_client, own_secure_client) =
            own_line.map(|own| (own.client, own.secure_client)).unwrap_or_default();
        if ensemble.servers.len() == 1 && !allows_one_voter {
            ensemble = Ensemble::default();
        }
        let client_address = address(properties, "clientPortAddress", "clientPort")?.or(own_client);
        let secure_address = address(properties, "secureClientPortAddress", "secureClientPort")?
            .or(own_secure_client);
        if client_address.is_none() && secure_address.is_none() {
            return Err(invalid(
                "clientPort",
                "set it or secureClientPort, or no client can connect",
            ));
        }
        let has_unified_port = properties.switch("client.portUnification", false)?;
        let mut warnings = Vec::new();
        let has_client_tls = secure_address.is_some() || has_unified_port;
        let client_tls = security::tls(properties, "ssl", has_client_tls, &mut warnings)?;
        let has_peer_tls = properties.switch("sslQuorum", false)?;
        let is_admin_unified = properties.switch("admin.portUnification", false)?;
        let has_admin_tls = properties.switch("admin.forceHttps", false)? || is_admin_unified;
        let quorum_tls =
            security::tls(properties, "ssl.quorum", has_peer_tls || has_admin_tls, &mut warnings)?;

        if properties.text("com.sun.management.jmxremote.port").is_some() {
            warnings.push("there is no JMX, so its port stays closed; use mntr or /metrics".into());
        }
        let login_file = properties.text("java.security.auth.login.config");
        let login_file = login_file.map(|path| properties::read(Path::new(&path))).transpose()?;
        let secret = security::secret(properties, login_file.as_deref(), &mut warnings)?;
        let tick_ms = properties.parsed::<i32>("tickTime")?.unwrap_or(3000);
        if tick_ms <= 0 {
            return Err(invalid("tickTime", "write milliseconds above 0, such as 2000"));
        }
        let authentication = security::authentication(properties, login_file.as_deref())?;
        let service = service(properties, tick_ms, &mut warnings)?;
        let mut service = Settings { server: id, authentication, ..service };
        service.rules.has_x509 |= client_tls.is_some();
        service.rules.allows_one_voter = allows_one_voter;
        let audit = audit(properties, &data_dir)?;
        service.is_audited = audit.is_some();
        let is_open_to_all =
            client_address.is_some() && service.authentication.required_schemes.is_empty();
        let browsing = if is_open_to_all { Browsing::ThisMachine } else { Browsing::Nobody };
        let admin_tls = quorum_tls.clone().filter(|_| has_admin_tls);
        let has_read_only_mode = properties.switch("readonlymode.enabled", false)?;
        if has_read_only_mode && service.has_linearizable_reads {
            return Err(invalid(
                "readonlymode.enabled",
                "it contradicts jangada.linearizableReads",
            ));
        }
        let words = properties.text("4lw.commands.whitelist").unwrap_or_default() + ",srvr";
        let words = words.split(',').map(str::trim).chain(has_read_only_mode.then_some("isro"));
        let own_hosts = ensemble.servers.values().map(|server| server.host.as_str());
        let browsers = BrowserGuard::new(&properties.list(CORS), &properties.list(HOST_WHITELIST))
            .map_err(|error| match error {
                BadBrowserSetting::Origin(_) => invalid(CORS, error),
                BadBrowserSetting::Host(_) => invalid(HOST_WHITELIST, error),
            })?
            .with_hosts(own_hosts)
            .with_settings(CORS, HOST_WHITELIST);
        let mut config = Config {
            browsers,
            files: (path.to_owned(), dynamic_file),
            may_start_empty: properties.switch("db.autocreate", true)?,
            log_dir,
            data_dir,
            client_address,
            force_new_cluster: false,
            ignores_backups: false,
            trusted_at: None,
            restore_from: None,
            allows_unauthenticated_backup: false,
            warnings,
            id,
            ensemble,
            service,
            tick_ms,
            secure_address,
            has_unified_port,
            listens_on_all_addresses: properties.switch("quorumListenOnAllIPs", false)?,
            client_tls,
            secret,
            peer_tls: quorum_tls.filter(|_| has_peer_tls),
            admin: admin(properties, admin_tls, is_admin_unified, browsing)?,
            metrics_address: metrics_address(properties)?,
            words: words.map(str::to_owned).collect(),
            frame_bytes_max: frame_bytes_max(properties)?,
            memory_limit: memory_limit(properties)?,
            connections_max: properties.positive("maxCnxns")?,
            connections_per_address_max: properties.positive("maxClientCnxns")?,
            has_read_only_mode,
            collection_interval: milliseconds(
                properties,
                "znode.container.checkIntervalMs",
                60_000,
            )?,
            unused_container_ms: properties
                .positive("znode.container.maxNeverUsedIntervalMs")?
                .unwrap_or(0),
            trust: Trust {
                skips_verification: !properties.switch("digest.enabled", true)?,
                needs_no_snapshot: properties.switch("snapshot.trust.empty", false)?,
            },
            election_timeout: milliseconds(properties, "jangada.electionTimeout", 1000)?,
            holds_cluster_version: properties.switch("jangada.holdClusterVersion", false)?,
            audit,
            backup: backup(properties)?,
            backup_key_file: properties.text("jangada.backup.keyFile").map(PathBuf::from),
        };
        config.warnings.extend(leftovers(properties)?);
        Ok(config)
    }

    /// Fails if `restore_from` is set, but leads to no backup. This blocks. It does not download
    /// the backup, because the other servers could found an empty ensemble in the meantime.
    pub(crate) fn check_restore(&self) -> Result<(), BackupError> {
        let Some(location) = &self.restore_from else { return Ok(()) };
        let key = self.backup_key_file.as_deref().map(Key::read).transpose()?;
        let is_found = Repository::open(location, key).and_then(|repository| {
            Ok(RestorePlan::of(&repository.with_deleted()?, Moment::Newest)?.is_some())
        });
        let problem = match is_found {
            Ok(true) => return Ok(()),
            Ok(false) => "there is no backup".to_owned(),
            Err(error) => error.to_string(),
        };
        let advice = "--restore-from must name a backup or its directory";
        Err(BackupError::Setting(format!("{location}: {problem}; {advice}")))
    }
}

/// Fails unless somebody has made `folder` a server's, which a volume that is not mounted is not.
fn check_prepared(folder: &Path) -> Result<(), ConfigError> {
    if ["version-2", "jangada"].iter().any(|name| folder.join(name).exists()) {
        return Ok(());
    }
    let missing = folder.join("version-2");
    let advice = "mount its volume or, on a new server, create that directory";
    let problem = format!("it is false, and {} is missing; {advice}", missing.display());
    Err(invalid("datadir.autocreate", problem))
}

/// Fails if a setting is not what its author has written, or is in a file that only Java reads.
fn refuse_unreadable(properties: &Properties, jvm_flags: &str) -> Result<(), ConfigError> {
    let is_garbled = |text: &String| text.contains([char::REPLACEMENT_CHARACTER, '\0']);
    let mut settings = properties.file.iter();
    if let Some((name, _)) = settings.find(|(name, value)| is_garbled(name) || is_garbled(value)) {
        return Err(invalid(&name.replace('\0', ""), jangada_text::NotText));
    }
    match jvm_flags.split_whitespace().find(|flag| flag.starts_with('@')) {
        Some(file) => Err(invalid(file, "Jangada reads no file of flags; move them to zoo.cfg")),
        None => Ok(()),
    }
}

/// Fails if a setting switches on a feature that Jangada does not have, such as weighted quorums.
fn refuse_missing_features(properties: &mut Properties) -> Result<(), ConfigError> {
    for prefix in ["group.", "weight.", "oraclePath"] {
        if let Some((name, _)) =
            properties.all(prefix).into_iter().find(|(_, value)| value != "false")
        {
            let (feature, remedy) = ("weighted quorums", "remove it, and a majority decides");
            return Err(ConfigError::Unsupported { name, feature, remedy });
        }
    }
    Ok(())
}

/// Reads `jangada.memoryLimit`, whose default is the memory of the machine or the cgroup.
fn memory_limit(properties: &mut Properties) -> Result<Option<u64>, ConfigError> {
    const NAME: &str = "jangada.memoryLimit";
    match properties.parsed::<ByteSize>(NAME)? {
        None => Ok(jangada_listen::memory_limit()),
        Some(size) if size >= MEMORY_LIMIT_MIN => Ok(Some(size.as_u64())),
        Some(_) => Err(invalid(NAME, "write a size of at least 64MiB, with its unit")),
    }
}

/// Reads the settings of the audit log; `None` if there is to be none.
fn audit(
    properties: &mut Properties,
    data_dir: &Path,
) -> Result<Option<AuditSettings>, ConfigError> {
    let file = properties.text("jangada.audit.file");
    let output = match (properties.switch("audit.enable", false)?, file) {
        (false, None) => return Ok(None),
        (false, Some(_)) => {
            return Err(invalid("jangada.audit.file", "also set audit.enable=true"));
        }
        (true, Some(file)) if file == "stdout" => Output::Stdout,
        (true, file) => Output::File {
            path: file.map_or_else(|| data_dir.join("audit.log"), PathBuf::from),
            bytes_max: AUDIT_BYTES_MAX,
            rotated_max: AUDIT_FILES_MAX,
        },
    };
    Ok(Some(AuditSettings { output, prefixes: Prefixes::default(), when_full: WhenFull::Drop }))
}

/// Reads the lines `server.N` from `zoo.cfg`, and from its `dynamicConfigFile` if it names one.
fn ensemble(
    properties: &mut Properties,
    dynamic_file: Option<&Path>,
) -> Result<Ensemble, ConfigError> {
    let (mut dynamic, mut ensemble) = (Properties::default(), Ensemble::default());
    if let Some(path) = dynamic_file {
        dynamic.file = properties::parse(&properties::read(path)?);
        refuse_missing_features(&mut dynamic)?;
        ensemble.version = files::version_of(path).unwrap_or(0);
    }
    let (lines, others): (BTreeMap<_, _>, _) = std::mem::take(&mut properties.file)
        .into_iter()
        .partition(|(key, _)| key.starts_with("server."));
    properties.file = others;
    for (key, value) in lines.into_iter().chain(dynamic.all("server.")) {
        ensemble.insert(&key, &value).map_err(|problem| invalid("server.N", problem))?;
    }
    if !ensemble.servers.is_empty() {
        ensemble.check().map_err(|problem| invalid("server.N", problem))?;
    }
    Ok(ensemble)
}

/// Reads the server's ID from the file `myid`, which a single server does not need.
fn server_id(data_dir: &Path, ensemble: &Ensemble) -> Result<ServerId, ConfigError> {
    let path = data_dir.join("myid");
    if ensemble.servers.len() <= 1 && !path.exists() {
        return Ok(ensemble.servers.keys().next().copied().unwrap_or(1));
    }
    let id = properties::read(&path)?.trim().parse().ok();
    let id = id.filter(|id| ensemble.servers.is_empty() || ensemble.servers.contains_key(id));
    id.ok_or_else(|| {
        invalid("myid", format!("{} must hold the N of a line server.N", path.display()))
    })
}

/// Reads the settings for session timeouts, ACLs and authentication. Adds a warning for each
/// authentication provider that Jangada does not have.
fn service(
    properties: &mut Properties,
    tick_ms: i32,
    warnings: &mut Vec<String>,
) -> Result<Settings, ConfigError> {
    let shortest = properties.positive("minSessionTimeout")?.unwrap_or(tick_ms.saturating_mul(2));
    let longest = properties.positive("maxSessionTimeout")?.unwrap_or(tick_ms.saturating_mul(20));
    if shortest > longest {
        return Err(invalid("minSessionTimeout", "it must not exceed maxSessionTimeout"));
    }
    let mut rules = Rules {
        skips_acls: properties.text("skipACL").is_some_and(|value| value == "yes"),
        has_ttls: properties.switch("extendedTypesEnabled", false)?,
        enforces_quotas: properties.switch("enforceQuota", false)?,
        has_reconfig: properties.switch("reconfigEnabled", false)?,
        ..Rules::default()
    };
    if properties.text("ssl.authProvider").is_some_and(|scheme| scheme != "x509") {
        return Err(invalid("ssl.authProvider", "only x509 is supported"));
    }
    for (name, class) in properties.all("authProvider.") {
        match class.strip_prefix("org.apache.zookeeper.server.auth.") {
            Some("SASLAuthenticationProvider") => rules.has_sasl = true,
            Some("X509AuthenticationProvider") => rules.has_x509 = true,
            Some("DigestAuthenticationProvider" | "IPAuthenticationProvider") => {}
            // A warning is enough, because a missing provider can only deny access.
            _ => {
                warnings.push(format!("{name} has no effect: nobody can authenticate with {class}"))
            }
        }
    }
    Ok(Settings {
        session_timeout_ms: shortest..=longest,
        has_linearizable_reads: properties.switch("jangada.linearizableReads", false)?,
        rules,
        ..Settings::default()
    })
}

/// Reads the settings of the admin server; `None` if it is disabled. `browsing` is the default for
/// `jangada.browse`.
fn admin(
    properties: &mut Properties,
    mut tls: Option<Tls>,
    is_unified: bool,
    browsing: Browsing,
) -> Result<Option<Admin>, ConfigError> {
    let needs_certificate = properties.switch("admin.needClientAuth", false)?;
    let is_enabled = properties.switch("admin.enableServer", true)?;
    if is_enabled && needs_certificate && tls.is_none() {
        let problem = "the admin server has no TLS, and would serve anybody; set admin.forceHttps";
        return Err(invalid("admin.needClientAuth", problem));
    }
    if let Some(Tls { acceptor, .. }) = &mut tls {
        acceptor.admits_anonymous = !needs_certificate;
        acceptor.check_origin = false;
    }
    let host = properties.text("admin.serverAddress").unwrap_or_else(|| "0.0.0.0".to_owned());
    let admin = Admin {
        address: (host, properties.parsed("admin.serverPort")?.unwrap_or(8080)),
        commands: properties.text("admin.commandURL").unwrap_or_else(|| "/commands".to_owned()),
        tls,
        is_unified,
        has_snapshots: properties.switch("admin.snapshot.enabled", true)?,
        browsing: match properties.text("jangada.browse").as_deref() {
            None => browsing,
            Some("none") => Browsing::Nobody,
            Some("local") => Browsing::ThisMachine,
            Some("all") => Browsing::Everybody,
            Some(_) => return Err(invalid("jangada.browse", "write none, local or all")),
        },
    };
    Ok(is_enabled.then_some(admin))
}

/// Returns the address for metrics, if the file selects ZooKeeper's Prometheus provider.
fn metrics_address(properties: &mut Properties) -> Result<Option<Address>, ConfigError> {
    let class = properties.text("metricsProvider.className").unwrap_or_default();
    let host = properties.text("metricsProvider.httpHost").unwrap_or_else(|| "0.0.0.0".to_owned());
    let port = properties.parsed("metricsProvider.httpPort")?.unwrap_or(7000);
    Ok(class.ends_with("PrometheusMetricsProvider").then_some((host, port)))
}

/// Reads the schedule of backups; `None` without `jangada.backup.url`.
fn backup(properties: &mut Properties) -> Result<Option<BackupSettings>, ConfigError> {
    if !properties.has("jangada.backup.url") {
        let schedule =
            ["jangada.backup.interval", "jangada.backup.keep", "jangada.backup.keepDaily"];
        properties.refuse(&schedule, "there are no backups without jangada.backup.url")?;
    }
    let interval = properties.duration("jangada.backup.interval")?;
    let interval = interval.unwrap_or(Duration::from_hours(1)).max(Duration::from_secs(1));
    let retention = Retention {
        last: properties.positive("jangada.backup.keep")?.unwrap_or(24),
        daily: properties.parsed("jangada.backup.keepDaily")?.unwrap_or(7),
    };
    let location =
        properties.text("jangada.backup.url").map(|text| Location::of_directory(&text)).transpose();
    let location = location.map_err(|error| invalid("jangada.backup.url", error))?;
    Ok(location.map(|location| BackupSettings {
        location,
        interval,
        incremental_interval: None,
        retention,
    }))
}

/// Reads an address from the settings named `host` and `port`; `None` if the port is not set.
fn address(
    properties: &mut Properties,
    host: &str,
    port: &str,
) -> Result<Option<Address>, ConfigError> {
    let host = properties.text(host).unwrap_or_else(|| "0.0.0.0".to_owned());
    Ok(properties.parsed(port)?.map(|port| (host, port)))
}

/// Reads `jute.maxbuffer`, which may be hexadecimal as in Java.
fn frame_bytes_max(properties: &mut Properties) -> Result<usize, ConfigError> {
    let Some(text) = properties.text("jute.maxbuffer") else { return Ok(FRAME_BYTES_DEFAULT) };
    let bytes = text
        .strip_prefix("0x")
        .map_or_else(|| text.parse(), |digits| usize::from_str_radix(digits, 16));
    bytes.ok().filter(|bytes| (FRAME_BYTES_MIN..=FRAME_BYTES_MAX).contains(bytes)).ok_or_else(|| {
        let problem = format!(
            "{text} is not a number of bytes from {FRAME_BYTES_MIN} to {FRAME_BYTES_MAX}; set one \
             in zoo.cfg, which overrides the JVM's flags; it limits only requests, so clients may \
             keep a higher value for large replies"
        );
        invalid("jute.maxbuffer", problem)
    })
}

fn milliseconds(
    properties: &mut Properties,
    name: &str,
    default: u32,
) -> Result<Duration, ConfigError> {
    Ok(Duration::from_millis(properties.positive(name)?.unwrap_or(default).into()))
}

/// Returns a warning for each setting that no code has used. The warnings omit the values, which
/// may be secret.
///
/// Fails if an unused setting begins with `jangada.`, or if it concerns security and is not
/// `false`.
fn leftovers(properties: &Properties) -> Result<Vec<String>, ConfigError> {
    let mut warnings = Vec::new();
    for (name, value) in properties.file.iter().chain(&properties.flags) {
        // In the file, ZooKeeper ignores a key that begins with `zookeeper.`, and so does Jangada.
        let short_name = name.strip_prefix("zookeeper.").unwrap_or(name);
        if IRRELEVANT.iter().any(|prefix| short_name.starts_with(prefix)) {
            continue;
        }
        if short_name.starts_with("jangada.") {
            return Err(invalid(name, "there is no such setting; check its spelling"));
        }
        let is_switched_off = value == "false";
        if !is_switched_off && SECURITY_WORDS.iter().any(|word| name.to_lowercase().contains(word))
        {
            if short_name != name {
                let problem =
                    "it has no effect in zoo.cfg; write it without 'zookeeper.', or remove it";
                return Err(invalid(name, problem));
            }
            let remedy = "remove it if the server is safe without it";
            return Err(ConfigError::Unsupported {
                name: name.clone(),
                feature: "a security feature",
                remedy,
            });
        }
        warnings.push(format!("the setting {name} has no effect"));
    }
    Ok(warnings)
}
