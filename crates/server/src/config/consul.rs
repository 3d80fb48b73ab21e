//! The flags of Consul's API.

use std::net::{IpAddr, SocketAddr};

use ipnet::IpNet;

use super::error::ConfigError;
use super::settings::Settings;
use super::{Source, Url, optional_listen_urls};

/// The longest label of a DNS name (RFC 1035 §2.3.4).
const LABEL_BYTES_MAX: usize = 63;

/// Where and how a member serves Consul's API.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ConsulConfig {
    /// Listen addresses for HTTP.
    pub listen_urls: Vec<Url>,
    /// Listen addresses for DNS, over UDP and TCP.
    pub listen_dns: Vec<SocketAddr>,
    /// The name of the datacenter, in lower case.
    pub datacenter: String,
    /// The DNS domain, in lower case and without a final dot.
    pub domain: String,
    /// The networks that health checks may connect to.
    pub check_networks: Vec<IpNet>,
    /// Whether the operator has chosen no retention, so that the API turns compaction on.
    pub turns_on_compaction: bool,
}

impl ConsulConfig {
    /// `None` if the API has no address, and so is off.
    pub(super) fn from_settings(settings: &Settings) -> Result<Option<ConsulConfig>, ConfigError> {
        let network =
            |text: &str| text.parse().ok().or(text.parse::<IpAddr>().ok().map(IpNet::from));
        let domain = settings.text("consul-domain").trim_end_matches('.');
        let config = ConsulConfig {
            turns_on_compaction: settings.source("auto-compaction-retention") == Source::Default,
            listen_urls: optional_listen_urls(settings, "listen-consul-urls")?,
            listen_dns: list(
                settings,
                "listen-consul-dns",
                "IP addresses with a port, such as 127.0.0.1:8600",
                |text| text.parse().ok(),
            )?,
            datacenter: name(settings, "consul-datacenter", [settings.text("consul-datacenter")])?,
            domain: name(settings, "consul-domain", domain.split('.'))?,
            check_networks: list(
                settings,
                "consul-check-networks",
                "networks such as 10.0.0.0/8",
                network,
            )?,
        };
        Ok(Some(config)
            .filter(|config| !config.listen_urls.is_empty() || !config.listen_dns.is_empty()))
    }
}

fn list<T>(
    settings: &Settings,
    name: &'static str,
    expected: &str,
    parse: impl Fn(&str) -> Option<T>,
) -> Result<Vec<T>, ConfigError> {
    let item = |text: &String| parse(text).ok_or_else(|| invalid(settings, name, text, expected));
    settings.list(name).iter().map(item).collect()
}

/// The DNS name of these labels, in lower case.
fn name<'a>(
    settings: &Settings,
    name: &'static str,
    labels: impl IntoIterator<Item = &'a str>,
) -> Result<String, ConfigError> {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_');
    let is_label = |label: &&str| {
        (1..=LABEL_BYTES_MAX).contains(&label.len()) && label.bytes().all(is_allowed)
    };
    let labels: Vec<&str> = labels.into_iter().collect();
    match labels.iter().all(is_label) {
        true => Ok(labels.join(".").to_ascii_lowercase()),
        false => Err(invalid(
            settings,
            name,
            settings.text(name),
            "a name for DNS, of letters, digits and dashes",
        )),
    }
}

fn invalid(settings: &Settings, name: &'static str, value: &str, expected: &str) -> ConfigError {
    let (value, expected) = (value.to_owned(), expected.to_owned());
    ConfigError::InvalidValue { name, source: settings.source(name), value, expected }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::super::AutoCompaction;
    use super::super::config_tests::config;

    const ON: &str = "--listen-consul-dns=127.0.0.1:8600";

    #[test]
    fn the_api_is_off_without_an_address() {
        assert_eq!(config("--consul-datacenter=east").map(|config| config.consul), Ok(None));
        let on = config(&format!("{ON} --consul-domain=Example.Org.")).expect("it is valid");
        assert_eq!(on.consul.expect("it has an address").domain, "example.org");
    }

    #[test]
    fn the_api_turns_compaction_on_unless_the_operator_has_chosen() {
        let compaction =
            |flags| config(&format!("{ON} {flags}")).map(|config| config.auto_compaction);
        let kept = |seconds| Ok(Some(AutoCompaction::Periodic(Duration::from_secs(seconds))));
        assert_eq!(compaction(""), kept(300));
        assert_eq!(compaction("--auto-compaction-retention=1"), kept(3600));
        assert_eq!(compaction("--auto-compaction-retention=0"), Ok(None));
    }

    #[test]
    fn invalid_values_are_rejected() {
        for flag in [
            "listen-consul-dns=8600",
            "consul-check-networks=10.0.0.0/33",
            "consul-datacenter=a.b",
            "consul-domain=.",
        ] {
            let error = config(&format!("--{flag}")).expect_err("the value is bad");
            let (name, _) = flag.split_once('=').expect("it has a value");
            assert!(error.contains(&format!("{name} cannot be")), "{error}");
        }
    }
}
