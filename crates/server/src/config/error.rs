//! Errors in the configuration. Each message names its remedy.

use std::io::{self, ErrorKind};
use std::path::PathBuf;

use jangada_tls::TlsError;

use crate::config::discovery::DiscoveryError;

use super::source::Source;

/// Why the server cannot start with its settings.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ConfigError {
    /// An unknown flag.
    #[error("there is no flag --{name}; {}", flag_advice(*.nearest))]
    UnknownFlag {
        /// The flag without dashes.
        name: String,
        /// The most similar flag.
        nearest: Option<&'static str>,
    },
    /// A word that is neither a flag nor a value.
    #[error(
        "'{argument}' is not a flag; the server takes flags only, as --name value or \
         --name=value, and a boolean flag takes its value after '=' alone"
    )]
    UnexpectedArgument {
        /// The word.
        argument: String,
    },
    /// The last flag needs a value.
    #[error("--{name} needs a value: write --{name}=<value>")]
    MissingValue {
        /// The flag.
        name: &'static str,
    },
    /// An argument that is not UTF-8.
    #[error("the argument '{argument}' is not UTF-8; rename what it refers to")]
    NotUtf8 {
        /// The argument, converted lossily.
        argument: String,
    },
    /// An invalid value.
    #[error("{} cannot be '{value}'; it takes {expected}", .r#source.label(.name))]
    InvalidValue {
        /// The setting.
        name: &'static str,
        /// Where the value came from.
        // The raw name keeps `thiserror` from taking this field for the error's cause.
        r#source: Source,
        /// The value.
        value: String,
        /// The valid values.
        expected: String,
    },
    /// A flag and its environment variable differ, which etcd rejects too.
    #[error(
        "conflicting environment variable \"{variable}\" is shadowed by corresponding \
         command-line flag --{flag} (either unset environment variable or disable flag)"
    )]
    Shadowed {
        /// The environment variable.
        variable: String,
        /// The flag that shadows it.
        flag: &'static str,
    },
    /// A flag or a variable that the configuration file would silently undo.
    #[error(
        "{} cannot be honoured, because the configuration file {} replaces flags and environment; \
         set '{name}' in that file instead",
        .r#source.label(.name),
        .path.display()
    )]
    ReplacedByFile {
        /// The setting.
        name: &'static str,
        /// Where it was set.
        r#source: Source,
        /// The configuration file.
        path: PathBuf,
    },
    /// A setting's current and older names have different values.
    #[error("cannot set both --{name} and --{older} to different values; remove --{older}")]
    TwoValues {
        /// The current name.
        name: &'static str,
        /// The `experimental-` name.
        older: &'static str,
    },
    /// An unsupported setting that would be dangerous to ignore.
    #[error("{} cannot be honoured: {reason}", .r#source.label(.name))]
    Refused {
        /// The setting.
        name: &'static str,
        /// Where it was set.
        r#source: Source,
        /// The reason and the remedy.
        reason: &'static str,
    },
    /// The configuration file cannot be read.
    #[error(
        "the configuration file {} cannot be read ({error}); check --config-file",
        .path.display()
    )]
    FileUnreadable {
        /// The file.
        path: PathBuf,
        /// The system's error.
        #[source]
        error: io::Error,
    },
    /// The configuration file is not a YAML or JSON map.
    #[error(
        "the configuration file {} is not a YAML or JSON map of settings: {problem}",
        .path.display()
    )]
    FileMalformed {
        /// The file.
        path: PathBuf,
        /// The parser's error.
        problem: String,
    },
    /// The configuration file has an unknown key.
    #[error(
        "the configuration file {} has the unknown setting '{key}'; {}",
        .path.display(), key_advice(*.nearest)
    )]
    UnknownKey {
        /// The file.
        path: PathBuf,
        /// The key.
        key: String,
        /// The most similar key.
        nearest: Option<&'static str>,
    },
    /// The election timeout is less than five heartbeat intervals.
    #[error(
        "--election-timeout[{election_ms}ms] should be at least as 5 times as \
         --heartbeat-interval[{heartbeat_ms}ms]; raise the first or lower the second"
    )]
    ElectionTooShort {
        /// The election timeout.
        election_ms: u64,
        /// The heartbeat interval.
        heartbeat_ms: u64,
    },
    /// The election timeout exceeds the maximum.
    #[error("--election-timeout[{election_ms}ms] is too long; at most {limit_ms}ms are allowed")]
    ElectionTooLong {
        /// The election timeout.
        election_ms: u64,
        /// The maximum.
        limit_ms: u64,
    },
    /// `--listen-client-urls` without `--advertise-client-urls`.
    #[error(
        "--advertise-client-urls is required when --listen-client-urls is set explicitly; \
         give the URLs by which clients reach this member"
    )]
    AdvertiseMissing,
    /// `--initial-cluster` is invalid.
    #[error(
        "--initial-cluster cannot be used: {problem}; write \
         name1=http://host1:2380,name2=http://host2:2380"
    )]
    InitialCluster {
        /// The reason.
        problem: String,
    },
    /// DNS discovery failed.
    #[error(transparent)]
    Discovery(DiscoveryError),
    /// `--initial-cluster` does not contain this member.
    #[error(
        "couldn't find local name \"{name}\" in the initial cluster configuration, which \
         names {}; set --name to one of them or add this member to --initial-cluster",
        .members.join(", ")
    )]
    NameNotInCluster {
        /// This member's name.
        name: String,
        /// The names in `--initial-cluster`.
        members: Vec<String>,
    },
    /// This member's initial and advertised peer URLs differ.
    #[error(
        "--initial-cluster has {name}={} but --initial-advertise-peer-urls is {}; the two \
         must name the same URLs",
        .cluster.join(","), .advertised.join(",")
    )]
    PeerUrlsDiffer {
        /// This member's name.
        name: String,
        /// The URLs in `--initial-cluster`.
        cluster: Vec<String>,
        /// The URLs in `--initial-advertise-peer-urls`.
        advertised: Vec<String>,
    },
    /// A URL that its setting does not allow.
    #[error("--{name} cannot use {url}: {problem}")]
    UnusableUrl {
        /// The setting.
        name: &'static str,
        /// The URL.
        url: String,
        /// The reason and the remedy.
        problem: String,
    },
    /// The TLS settings or files are unusable.
    #[error(transparent)]
    Tls(TlsError),
    /// A listen address cannot be opened.
    #[error("listen {url}: {}", listen_problem(.name, .error))]
    Listen {
        /// The setting.
        name: &'static str,
        /// The URL.
        url: String,
        /// The system's error.
        #[source]
        error: io::Error,
    },
    /// A directory cannot be created or used.
    #[error("the directory {} (--{name}) cannot be used: {problem}", .path.display())]
    Directory {
        /// The setting.
        name: &'static str,
        /// The directory.
        path: PathBuf,
        /// The reason.
        problem: String,
    },
    /// A log output cannot be opened.
    #[error("--log-outputs cannot use '{output}': {problem}")]
    LogOutput {
        /// The output.
        output: String,
        /// The reason.
        problem: String,
    },
    /// Flags shape an audit log, but there is none.
    #[error(
        "there is no audit log to filter or to refuse changes for; set --audit-log, or leave out \
         the other --audit-log flags"
    )]
    NoAuditLog,
    /// The audit log cannot be opened.
    #[error(
        "--audit-log cannot be opened: {0}; name a file in a directory that exists and can be \
         written, or stdout"
    )]
    AuditLog(io::Error),
    /// A location or a file that a flag names cannot be used.
    #[error("--{name} cannot be used: {problem}")]
    Unusable {
        /// The flag.
        name: &'static str,
        /// The reason and the remedy.
        problem: String,
    },
    /// `--auth-token` is invalid.
    #[error(
        "--auth-token cannot be used: {problem}; write simple, or \
         jwt,sign-method=RS256,pub-key=file,priv-key=file"
    )]
    AuthToken {
        /// The reason.
        problem: String,
    },
    /// `etcd gateway` or `etcd grpc-proxy`, which are unsupported.
    #[error(
        "'{command}' is not part of this server; point clients at the members directly, \
         any member takes any request"
    )]
    SubCommand {
        /// The command.
        command: String,
    },
}

impl ConfigError {
    pub(crate) fn unusable(name: &'static str, problem: &dyn std::fmt::Display) -> ConfigError {
        ConfigError::Unusable { name, problem: problem.to_string() }
    }

    /// Whether the settings are at fault rather than the host (exit status 2).
    #[must_use]
    pub fn is_usage(&self) -> bool {
        !matches!(
            self,
            ConfigError::FileUnreadable { .. }
                | ConfigError::Listen { .. }
                | ConfigError::Directory { .. }
                | ConfigError::Discovery(_)
                | ConfigError::LogOutput { .. }
                | ConfigError::AuditLog(_)
        )
    }
}

fn flag_advice(nearest: Option<&str>) -> String {
    match nearest {
        Some(nearest) => format!("did you mean --{nearest}?"),
        None => "--help lists all flags".to_owned(),
    }
}

fn key_advice(nearest: Option<&str>) -> String {
    match nearest {
        Some(nearest) => format!("did you mean '{nearest}'?"),
        None => "remove it, or see --help for the settings there are".to_owned(),
    }
}

/// Why an address of the setting `name` cannot be opened, and the remedy.
fn listen_problem(name: &str, error: &io::Error) -> String {
    match error.kind() {
        ErrorKind::AddrInUse => format!(
            "address already in use; another process has this port: stop it, or choose another \
             port with --{name}"
        ),
        ErrorKind::AddrNotAvailable => format!(
            "this machine has no such address; set --{name} to one of its own addresses or to \
             0.0.0.0"
        ),
        ErrorKind::PermissionDenied => format!(
            "permission denied; ports below 1024 need a privilege, choose a higher one with \
             --{name}"
        ),
        _ => format!("{error}; check --{name}"),
    }
}
