//! Parses and checks the TLS settings for clients and peers. The files are read later, once the
//! data directory exists.

use std::net::IpAddr;
use std::path::PathBuf;

use jangada_tls::{KeyPair, Protocol, TlsError, TlsVersion, is_weak_suite};

use super::error::ConfigError;
use super::settings::Settings;
use super::warning::Warning;
use super::{Scheme, Url};

/// TLS settings.
#[derive(Clone, Debug)]
pub struct Tls {
    /// Protocol versions and cipher suites.
    pub protocol: Protocol,
    /// Validity of self-signed certificates, in years.
    pub self_signed_years: u32,
    /// Connections from clients.
    pub client: TlsSide,
    /// Connections between members.
    pub peer: TlsSide,
}

/// TLS settings for clients or for peers.
#[derive(Clone, Debug, Default)]
pub struct TlsSide {
    /// The server certificate and its key.
    pub own: Option<KeyPair>,
    /// The certificate for outgoing connections; by default `own`.
    pub dialling: Option<KeyPair>,
    /// The CA file.
    pub trusted: Option<PathBuf>,
    /// The certificate revocation list.
    pub revoked: Option<PathBuf>,
    /// Whether clients must present a certificate.
    pub client_cert_auth: bool,
    /// Whether to create a self-signed certificate.
    pub is_self_signed: bool,
    /// The allowed common names of clients; empty for any.
    pub common_names: Vec<String>,
    /// The allowed host names of clients; empty for any.
    pub host_names: Vec<String>,
    /// Whether a client's address must match its certificate's subject alternative names.
    pub check_origin: bool,
}

/// The names of one side's flags, so that clients and peers share the code below.
struct Names {
    certificate: &'static str,
    key: &'static str,
    dialling_certificate: &'static str,
    dialling_key: &'static str,
    auth: &'static str,
    trusted: &'static str,
    revoked: &'static str,
    auto: &'static str,
    common_names: Option<&'static str>,
    host_names: &'static str,
    listen: &'static [&'static str],
    /// Whether a demand that no listener enforces is only worth a warning.
    may_be_unenforced: bool,
}

const CLIENT: Names = Names {
    certificate: "cert-file",
    key: "key-file",
    dialling_certificate: "client-cert-file",
    dialling_key: "client-key-file",
    auth: "client-cert-auth",
    trusted: "trusted-ca-file",
    revoked: "client-crl-file",
    auto: "auto-tls",
    common_names: None,
    host_names: "client-cert-allowed-hostname",
    listen: &[
        "listen-client-urls",
        "listen-client-http-urls",
        "listen-metrics-urls",
        "listen-consul-urls",
    ],
    may_be_unenforced: false,
};

const PEER: Names = Names {
    certificate: "peer-cert-file",
    key: "peer-key-file",
    dialling_certificate: "peer-client-cert-file",
    dialling_key: "peer-client-key-file",
    auth: "peer-client-cert-auth",
    trusted: "peer-trusted-ca-file",
    revoked: "peer-crl-file",
    auto: "peer-auto-tls",
    common_names: Some("peer-cert-allowed-cn"),
    host_names: "peer-cert-allowed-hostname",
    listen: &["listen-peer-urls"],
    may_be_unenforced: true,
};

impl Tls {
    pub(super) fn from_settings(
        settings: &Settings,
        warnings: &mut Vec<Warning>,
    ) -> Result<Tls, ConfigError> {
        let version = |name| match settings.text(name) {
            "" => Ok(None),
            text => TlsVersion::parse(text).map(Some).map_err(ConfigError::Tls),
        };
        let suites = settings.list("cipher-suites").iter().cloned();
        let (weak, strong): (Vec<_>, Vec<_>) = suites.partition(|name| is_weak_suite(name));
        // If all suites are weak, they are passed on so that the error names one.
        let suites = if strong.is_empty() { &weak } else { &strong };
        let protocol =
            Protocol::new(suites, version("tls-min-version")?, version("tls-max-version")?)
                .map_err(ConfigError::Tls)?;
        if !weak.is_empty() {
            warnings.push(Warning::WeakCipherSuites(weak));
        }
        let years = settings.integer("self-signed-cert-validity");
        let mut peer = side(settings, &PEER, warnings)?;
        peer.check_origin = !settings.flag("peer-skip-client-san-verification");
        Ok(Tls {
            protocol,
            self_signed_years: u32::try_from(years).unwrap_or(u32::MAX),
            client: side(settings, &CLIENT, warnings)?,
            peer,
        })
    }
}

fn invalid(description: impl Into<String>) -> ConfigError {
    ConfigError::Tls(TlsError::Setting(description.into()))
}

/// Reads and checks the settings of one side, and rejects filters that would never be applied.
fn side(
    settings: &Settings,
    names: &Names,
    warnings: &mut Vec<Warning>,
) -> Result<TlsSide, ConfigError> {
    let path = |name| settings.path(name);
    let pair = |certificate, key| match (path(certificate), path(key)) {
        (Some(certificate), Some(key)) => Ok(Some(KeyPair { certificate, key })),
        (None, None) => Ok(None),
        _ => {
            Err(invalid(format!("--{certificate} and --{key} must both be present or both absent")))
        }
    };
    let names_of = |name| settings.list(name).to_vec();
    let found = TlsSide {
        own: pair(names.certificate, names.key)?,
        dialling: pair(names.dialling_certificate, names.dialling_key)?,
        trusted: path(names.trusted),
        revoked: path(names.revoked),
        client_cert_auth: settings.flag(names.auth),
        is_self_signed: settings.flag(names.auto),
        common_names: names.common_names.map(names_of).unwrap_or_default(),
        host_names: names_of(names.host_names),
        check_origin: false,
    };
    if found.own.is_some() && found.client_cert_auth && found.trusted.is_none() {
        return Err(invalid(format!(
            "--{} needs --{}: the authorities that sign the clients' certificates",
            names.auth, names.trusted
        )));
    }
    if !found.common_names.is_empty() && !found.host_names.is_empty() {
        let common_names = names.common_names.expect("they were given under this name");
        return Err(invalid(format!(
            "--{common_names} and --{} are mutually exclusive: remove one",
            names.host_names
        )));
    }
    let asks = found.trusted.is_some() || found.client_cert_auth;
    let filters = [
        (!found.common_names.is_empty(), names.common_names.unwrap_or_default()),
        (!found.host_names.is_empty(), names.host_names),
        (found.revoked.is_some(), names.revoked),
    ];
    if let Some((_, name)) = filters.iter().find(|(is_set, _)| *is_set && !asks) {
        return Err(invalid(format!(
            "--{name} checks client certificates, which are requested only with --{}",
            names.trusted
        )));
    }
    check_urls(settings, names, &found, warnings)?;
    check_enforcement(settings, names, &found, warnings)?;
    Ok(found)
}

/// Fails if the settings demand security that no listener enforces.
///
/// Peers get a warning instead. They switch to TLS one at a time, so each has its files for a while
/// before it has an `https` URL.
fn check_enforcement(
    settings: &Settings,
    names: &Names,
    found: &TlsSide,
    warnings: &mut Vec<Warning>,
) -> Result<(), ConfigError> {
    let mut urls = names.listen.iter().flat_map(|name| settings.urls(name));
    let has_https = urls.any(|url| url.scheme() == Scheme::Https);
    let set = |flags: &[&'static str]| {
        Vec::from_iter(flags.iter().copied().filter(|name| settings.is_changed(name)))
    };

    // The filters need one of these two.
    let asking = set(&[names.auth, names.trusted]);
    let checks_nothing = found.own.is_none() && !asking.is_empty();
    if names.may_be_unenforced {
        let files = names.certificate;
        warnings.extend(
            checks_nothing.then_some(Warning::CertificatesUnchecked { names: asking, files }),
        );
        return Ok(());
    }

    let (unenforced, remedy) = match (checks_nothing, has_https) {
        (true, _) => (
            asking,
            "clients would be served without a certificate; set --cert-file and --key-file instead \
             of any --auto-tls, and use https://",
        ),
        (false, false) => (
            set(&[names.auth, names.trusted, names.certificate, names.auto]),
            "clients would be served in plain text; write https:// in --listen-client-urls",
        ),
        (false, true) => return Ok(()),
    };
    if unenforced.is_empty() {
        return Ok(());
    }
    Err(invalid(format!(
        "no listener enforces --{}, so {remedy}; or remove what has no effect",
        unenforced.join(", --")
    )))
}

/// Checks that the schemes of the listen URLs match the configured files.
fn check_urls(
    settings: &Settings,
    names: &Names,
    found: &TlsSide,
    warnings: &mut Vec<Warning>,
) -> Result<(), ConfigError> {
    for name in names.listen {
        for url in settings.urls(name) {
            match url.scheme() {
                Scheme::Https if found.own.is_none() && !found.is_self_signed => {
                    return Err(invalid(format!(
                        "TLS key/cert (--{}, --{}) must be provided for {url} of --{name}; --{} \
                         makes them, for a trial",
                        names.certificate, names.key, names.auto
                    )));
                }
                Scheme::Http if found.own.is_some() => {
                    let url = url.to_string();
                    warnings.push(Warning::TlsIgnored { name, url, files: names.certificate });
                }
                Scheme::Http | Scheme::Https => {}
            }
        }
    }
    if found.own.is_some() && found.is_self_signed {
        let (name, files) = (names.auto, names.certificate);
        warnings.push(Warning::AutoTlsIgnored { name, files });
    }
    Ok(())
}

/// A warning about the plain-text URLs that other hosts can reach, if there are any.
pub(super) fn plain_text_warning(urls: &[&[Url]]) -> Option<Warning> {
    let is_exposed = |url: &&Url| {
        let is_local = url.host() == "localhost"
            || url.socket_path().is_some()
            || url.host().parse::<IpAddr>().is_ok_and(|address| address.is_loopback());
        url.scheme() == Scheme::Http && !is_local
    };
    let exposed = urls.iter().copied().flatten().filter(is_exposed);
    let addresses: Vec<String> = exposed.map(Url::to_string).collect();
    (!addresses.is_empty()).then_some(Warning::PlainText { addresses })
}
