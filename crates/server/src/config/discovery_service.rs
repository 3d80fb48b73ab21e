//! The settings of etcd's v3 discovery (`--discovery-endpoints`).

use std::fmt;
use std::path::PathBuf;
use std::time::Duration;

use super::error::ConfigError;
use super::settings::Settings;

/// How to reach the cluster at which the initial members of a new one register.
#[derive(Clone)]
pub struct DiscoveryService {
    /// Its client endpoints.
    pub endpoints: Vec<String>,
    /// The time limit of one request.
    pub timeout: Duration,
    /// The CA certificates, the client certificate and its key.
    pub tls_files: [Option<PathBuf>; 3],
    /// Whether endpoints without a scheme use plain text.
    pub insecure_transport: bool,
    /// Whether any server certificate is accepted.
    pub skip_tls_verify: bool,
    /// The user, as `name` or `name:password`.
    pub user: Option<String>,
    /// The password, unless `user` contains it.
    pub password: Option<String>,
}

impl DiscoveryService {
    pub(super) fn from_settings(settings: &Settings) -> Result<Option<Self>, ConfigError> {
        let text = |name| Some(settings.text(name).to_owned()).filter(|text| !text.is_empty());
        let wrong = |problem: &str| ConfigError::InitialCluster { problem: problem.to_owned() };
        let endpoints = settings.list("discovery-endpoints").to_vec();
        if endpoints.is_empty() != text("discovery-token").is_none() {
            return Err(wrong("both --discovery-token and --discovery-endpoints must be set"));
        }
        if endpoints.is_empty() {
            return Ok(None);
        }
        if text("initial-cluster").or(text("discovery-srv")).is_some() {
            return Err(wrong("set only one of it, --discovery-srv and --discovery-endpoints"));
        }
        Ok(Some(DiscoveryService {
            endpoints,
            timeout: settings.duration("discovery-request-timeout"),
            tls_files: ["discovery-cacert", "discovery-cert", "discovery-key"]
                .map(|name| settings.path(name)),
            insecure_transport: settings.flag("discovery-insecure-transport"),
            skip_tls_verify: settings.flag("discovery-insecure-skip-tls-verify"),
            user: text("discovery-user"),
            password: text("discovery-password"),
        }))
    }
}

/// Leaves out the credentials.
impl fmt::Debug for DiscoveryService {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("DiscoveryService")
            .field("endpoints", &self.endpoints)
            .finish_non_exhaustive()
    }
}
