//! Reads the settings in the configuration files of a Consul client, which are JSON or HCL.
//!
//! Each setting has one of three fates. The agent honours it; or names it in a warning, if it can
//! change neither a result nor a protection; or refuses to start. Later files override earlier
//! ones, as in Consul. No message quotes a value, because a value may be a secret.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::PathBuf;

use jangada_ops::{Scheme, Url};
use serde_json::Value;

use super::AgentError;
use super::addresses::{Addresses, Interfaces};
use super::hcl::{self, items_of};
use super::unused_settings::{lacking_feature, lacking_protection, why_ignored};
use crate::state::agents::Expected;
use crate::state::paths::Kind;
use crate::state::records::Labels;

/// Consul's default ports for HTTP, HTTPS, DNS and gossip.
const HTTP_PORT: u16 = 8500;
const HTTPS_PORT: u16 = 8501;
const DNS_PORT: u16 = 8600;
const GOSSIP_PORT: u16 = 8301;

/// The tokens of the setting `acl.tokens`.
#[derive(Clone, Default)]
pub(super) struct Tokens {
    pub(super) agent: Option<String>,
    /// For the programs that send none.
    pub(super) default: Option<String>,
    pub(super) dns: Option<String>,
    /// For the services and checks in the files that name none.
    pub(super) registration: Option<String>,
}

/// The definition of a service or a check, not parsed yet.
pub(super) struct Item {
    pub(super) file: String,
    pub(super) kind: Kind,
    pub(super) value: Value,
}

/// Where the agent listens for one protocol.
#[derive(Default)]
struct Listener {
    addresses: Option<Addresses>,
    /// A port below 1 turns the protocol off.
    port: Option<i64>,
}

/// What all files say together.
#[derive(Default)]
pub(super) struct Config {
    pub(super) node: Option<String>,
    pub(super) meta: Labels,
    pub(super) data_dir: Option<PathBuf>,
    pub(super) tokens: Tokens,
    pub(super) allows_scripts: bool,
    pub(super) leaves_on_terminate: bool,
    /// What the files count on in the cluster.
    pub(super) expected: Expected,
    pub(super) items: Vec<Item>,
    /// The file and the name of each setting that has no effect, and why that is harmless.
    pub(super) ignored: Vec<(String, String, &'static str)>,
    advertise_address: Option<Addresses>,
    bind_address: Option<Addresses>,
    client_addresses: Option<Addresses>,
    http: Listener,
    dns: Listener,
    gossip_port: Option<u16>,
    /// The hosts of `retry_join`, each with its port if it has one.
    servers: Vec<(String, Option<u16>)>,
    /// The file and the name of a setting that demands TLS towards the servers.
    needs_tls: Option<(String, String)>,
}

/// What becomes of a setting.
enum Fate {
    Honoured,
    /// The text says why that is harmless.
    Ignored(&'static str),
    /// Ignoring the setting would change a result. The text says what the agent lacks.
    Unsupported(&'static str),
    /// Ignoring the setting would weaken security. The text says what the agent lacks.
    Refused(&'static str),
    /// The value is wrong. The text says what it must be.
    Invalid(&'static str),
}

impl Config {
    pub(super) fn parse(files: &[(String, String)]) -> Result<Config, AgentError> {
        let mut config = Config::default();
        // The last value of each setting, with its file.
        let mut settings = BTreeMap::new();
        for (file, text) in files {
            let mut leaves = Vec::new();
            flatten(String::new(), parse_document(file, text)?, &mut leaves);
            for (name, value) in leaves {
                if let Some(value) = config.accumulate(file, &name, value) {
                    settings.insert(name, (file, value));
                }
            }
        }

        let mut problems = Vec::new();
        for (name, (file, value)) in settings {
            match config.set(file, &name, &value) {
                Fate::Honoured => {}
                Fate::Ignored(why) => config.ignored.push((file.clone(), name, why)),
                Fate::Unsupported(lack) => problems.push(format!(
                    "{file}: the agent cannot honour {name}, because {lack}; remove the setting"
                )),
                Fate::Refused(lack) => problems.push(format!(
                    "{file}: ignoring {name} would weaken security, because {lack}; remove the \
                     setting if you accept that"
                )),
                Fate::Invalid(expected) => {
                    problems.push(format!("{file}: {name} must be {expected}"))
                }
            }
        }
        if problems.is_empty() { Ok(config) } else { Err(AgentError(problems.join("\n"))) }
    }

    /// Fails if a setting demands TLS towards the servers, unless the agent `verifies_members`.
    pub(super) fn require_verified_members(
        &self,
        verifies_members: bool,
    ) -> Result<(), AgentError> {
        match &self.needs_tls {
            Some((file, name)) if !verifies_members => Err(AgentError(format!(
                "{file}: ignoring {name} would weaken security; give --cacert the members' \
                 authority, and use only endpoints with https"
            ))),
            _ => Ok(()),
        }
    }

    /// Returns the node's address, if the files name one.
    pub(super) fn address(&self, host: &Interfaces) -> Result<Option<IpAddr>, AgentError> {
        let Some(given) = self.advertise_address.as_ref().or(self.bind_address.as_ref()) else {
            return Ok(None);
        };
        Ok(given.resolve(host, "--advertise")?.into_iter().find(|own| !own.is_unspecified()))
    }

    pub(super) fn listen_http(&self, host: &Interfaces) -> Result<Vec<SocketAddr>, AgentError> {
        self.sockets(&self.http, HTTP_PORT, |given| given.resolve(host, "--listen-http"))
    }

    pub(super) fn listen_dns(&self, host: &Interfaces) -> Result<Vec<SocketAddr>, AgentError> {
        self.sockets(&self.dns, DNS_PORT, |given| given.resolve(host, "--listen-dns"))
    }

    /// Returns the endpoints that follow from `retry_join`.
    ///
    /// That setting names the servers' port for gossip, or none, but the agent needs the port of
    /// their API. So it tries the usual ports, and the one that it has itself. Any other port that
    /// the setting names is taken as it is.
    pub(super) fn endpoints(&self, scheme: Scheme) -> Vec<Url> {
        let own_port = self.http.port.and_then(|port| u16::try_from(port).ok());
        let (scheme, ports) = match scheme {
            Scheme::Http => {
                ("http", [HTTP_PORT, own_port.filter(|own| *own > 0).unwrap_or(HTTP_PORT)])
            }
            Scheme::Https => ("https", [HTTP_PORT, HTTPS_PORT]),
        };
        let mut urls = Vec::new();
        for (host, port) in &self.servers {
            let port =
                port.filter(|port| ![Some(GOSSIP_PORT), self.gossip_port].contains(&Some(*port)));
            let ports = port.map_or(ports, |port| [port; 2]);
            urls.extend(
                ports.iter().filter_map(|port| format!("{scheme}://{host}:{port}").parse().ok()),
            );
        }
        urls.dedup();
        urls
    }

    fn sockets(
        &self,
        listener: &Listener,
        default_port: u16,
        resolve: impl Fn(&Addresses) -> Result<Vec<IpAddr>, AgentError>,
    ) -> Result<Vec<SocketAddr>, AgentError> {
        let Ok(port @ 1..) = listener.port.map_or(Ok(default_port), u16::try_from) else {
            return Ok(Vec::new());
        };
        let given = listener.addresses.as_ref().or(self.client_addresses.as_ref());
        let addresses = given.map_or_else(|| Ok(vec![Ipv4Addr::LOCALHOST.into()]), resolve)?;
        Ok(addresses.into_iter().map(|address| SocketAddr::new(address, port)).collect())
    }

    /// Takes a setting whose values from all files add up. Returns the value of any other setting.
    fn accumulate(&mut self, file: &str, name: &str, value: Value) -> Option<Value> {
        let kind = match name {
            "service" | "services" => Kind::Service,
            "check" | "checks" => Kind::Check,
            "retry_join" | "start_join" => {
                for server in items_of(&value) {
                    match server.as_str().and_then(host_and_port) {
                        Some(server) => self.servers.push(server),
                        // It is a template, or asks a cloud provider for the servers.
                        None => {
                            let why = "the agent needs another endpoint, and learns the rest there";
                            self.ignored.push((file.to_owned(), format!("an item of {name}"), why));
                        }
                    }
                }
                return None;
            }
            _ => return Some(value),
        };
        let items = items_of(&value).into_iter();
        self.items.extend(items.map(|value| Item { file: file.to_owned(), kind, value }));
        None
    }

    fn set(&mut self, file: &str, name: &str, value: &Value) -> Fate {
        let is_on = is_set(value);
        // Consul's settings for TLS have moved into blocks, of which `defaults` counts for all.
        let blocks = ["tls.defaults.", "tls.internal_rpc.", "tls.https."];
        let plain_name = blocks.iter().find_map(|block| name.strip_prefix(block)).unwrap_or(name);

        match plain_name {
            "node_name" => set_text(&mut self.node, value),
            "datacenter" => set_text(&mut self.expected.datacenter, value),
            "domain" => set_text(&mut self.expected.domain, value),
            "data_dir" => set_text(&mut self.data_dir, value),
            "acl.tokens.agent" | "acl_agent_token" => set_text(&mut self.tokens.agent, value),
            "acl.tokens.default" | "acl_token" => set_text(&mut self.tokens.default, value),
            "acl.tokens.dns" => set_text(&mut self.tokens.dns, value),
            "acl.tokens.config_file_service_registration" => {
                set_text(&mut self.tokens.registration, value)
            }
            "enable_local_script_checks" => set_flag(&mut self.allows_scripts, value),
            "leave_on_terminate" => set_flag(&mut self.leaves_on_terminate, value),
            "advertise_addr" => set_addresses(&mut self.advertise_address, (file, name), value),
            "bind_addr" => set_addresses(&mut self.bind_address, (file, name), value),
            "client_addr" => set_addresses(&mut self.client_addresses, (file, name), value),
            "addresses.http" => set_addresses(&mut self.http.addresses, (file, name), value),
            "addresses.dns" => set_addresses(&mut self.dns.addresses, (file, name), value),
            "ports.http" => set_port(&mut self.http.port, value),
            "ports.dns" => set_port(&mut self.dns.port, value),
            "ports.serf_lan" => {
                self.gossip_port = value.as_u64().and_then(|port| port.try_into().ok());
                Fate::Honoured
            }
            // The cluster decides whether it has authentication, and the agent checks that.
            "acl.default_policy" | "acl_default_policy" if value == "deny" => {
                self.expected.needs_authentication = true;
                Fate::Honoured
            }
            "acl.enabled" if is_on => Fate::Honoured,
            "server" if !is_on => Fate::Honoured,
            "server" => Fate::Invalid("false; to replace a server of Consul, run jangada server"),
            "verify_outgoing"
            | "verify_server_hostname"
            | "auto_encrypt.tls"
            | "auto_config.enabled"
                if is_on =>
            {
                self.needs_tls = Some((file.to_owned(), name.to_owned()));
                Fate::Honoured
            }
            _ => match name.strip_prefix("node_meta.") {
                Some(key) => self.set_label(key, value),
                None => fate_of_unused(plain_name, value),
            },
        }
    }

    fn set_label(&mut self, key: &str, value: &Value) -> Fate {
        let text = match value {
            Value::String(text) => text.clone(),
            Value::Number(_) | Value::Bool(_) => value.to_string(),
            _ => return Fate::Invalid("text"),
        };
        self.meta.insert(key.to_owned(), text);
        Fate::Honoured
    }
}

/// Decides about a setting that the agent does not read.
fn fate_of_unused(name: &str, value: &Value) -> Fate {
    // DNS always allows stale answers, so here it is `false` that asks for something.
    if is_set(value) == (name == "dns_config.allow_stale") {
        return Fate::Ignored("it asks for nothing");
    }
    if let Some(lack) = lacking_protection(name, value) {
        return Fate::Refused(lack);
    }
    if let Some(lack) = lacking_feature(name) {
        return Fate::Unsupported(lack);
    }
    why_ignored(name).map_or(Fate::Unsupported("it knows no such setting"), Fate::Ignored)
}

fn parse_document(file: &str, text: &str) -> Result<Value, AgentError> {
    // HCL 1 includes JSON, and reads an empty file, which templates leave.
    let is_json =
        text.trim_start().starts_with('{') || file.ends_with(".json") && !text.trim().is_empty();
    let document = match is_json {
        true => serde_json::from_str(text).map_err(|error| error.to_string()),
        false => hcl::parse(text),
    };
    match document {
        Ok(document @ Value::Object(_)) => Ok(document),
        Ok(_) => Err(AgentError(format!("{file}: expected an object"))),
        Err(error) => Err(AgentError(format!("{file}: {error}"))),
    }
}

/// Lists the settings within `value` by names such as `acl.tokens.agent`. A definition stays whole.
fn flatten(name: String, value: Value, leaves: &mut Vec<(String, Value)>) {
    let is_whole = matches!(&*name, "service" | "services" | "check" | "checks" | "watches");
    match value {
        Value::Null => {}
        Value::Object(fields) if !is_whole => {
            for (field, value) in fields {
                let name = match &*name {
                    "" => field.to_lowercase(),
                    "node_meta" => format!("{name}.{field}"),
                    _ => format!("{name}.{}", field.to_lowercase()),
                };
                flatten(name, value, leaves);
            }
        }
        // HCL gives an array for a block that is repeated.
        Value::Array(blocks) if !is_whole && blocks.iter().any(Value::is_object) => {
            blocks.into_iter().for_each(|block| flatten(name.clone(), block, leaves));
        }
        value => leaves.push((name, value)),
    }
}

/// Splits an item of `retry_join`. An IPv6 address gets brackets.
fn host_and_port(text: &str) -> Option<(String, Option<u16>)> {
    if let Ok(address) = text.parse::<std::net::Ipv6Addr>() {
        return Some((format!("[{address}]"), None));
    }
    let authority: http::uri::Authority =
        text.parse().ok().filter(|_| !text.contains(['=', '@']))?;
    Some((authority.host().to_owned(), authority.port_u16()))
}

/// Whether a value turns its setting on. Consul also reads a flag that is written as text.
fn is_set(value: &Value) -> bool {
    let is_empty = value.as_array().is_some_and(Vec::is_empty) || value == "";
    !(is_empty || value == false || value == "false")
}

fn set_text<T: From<String>>(target: &mut Option<T>, value: &Value) -> Fate {
    let Some(text) = value.as_str() else { return Fate::Invalid("text") };
    *target = Some(text.to_owned()).filter(|text| !text.is_empty()).map(T::from);
    Fate::Honoured
}

fn set_flag(target: &mut bool, value: &Value) -> Fate {
    let flag = value.as_bool().or_else(|| value.as_str()?.parse().ok());
    let Some(flag) = flag else { return Fate::Invalid("true or false") };
    *target = flag;
    Fate::Honoured
}

fn set_port(target: &mut Option<i64>, value: &Value) -> Fate {
    *target = value.as_i64().filter(|port| *port <= u16::MAX.into());
    if target.is_some() { Fate::Honoured } else { Fate::Invalid("a port, or -1") }
}

fn set_addresses(
    target: &mut Option<Addresses>,
    (file, name): (&str, &str),
    value: &Value,
) -> Fate {
    let Some(text) = value.as_str() else { return Fate::Invalid("text") };
    if text.contains("unix://") {
        return Fate::Refused("the agent has no Unix socket, and any local user reaches its port");
    }
    let setting = format!("{file}: {name}");
    *target = (!text.trim().is_empty()).then(|| Addresses { setting, text: text.to_owned() });
    Fate::Honoured
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(files: &[(&str, &str)]) -> Result<Config, AgentError> {
        let own = |(name, text): &(&str, &str)| ((*name).to_owned(), (*text).to_owned());
        Config::parse(&Vec::from_iter(files.iter().map(own)))
    }

    fn texts(items: &[impl ToString]) -> String {
        Vec::from_iter(items.iter().map(ToString::to_string)).join(" ")
    }

    #[test]
    fn later_files_override_settings_and_add_to_lists() {
        let first = r#"
            node_name = "a"  node_meta { Zone = "b" }  bind_addr = "10.0.0.9"
            client_addr = "10.0.0.9 ::1"  ports { http = 9500 }  ports { dns = -1 }
            retry_join = ["m1", "m2:8301", "::2", "provider=aws secret_access_key=hidden"]
            acl { enabled = true  tokens { agent = "x"  default = "y" } }
            server = false  verify_incoming = true  log_level = "debug""#;
        let second = r#"{"node_name": "b", "retry_join": ["m3:7000"], "verify_incoming": false}"#;
        let config = parse(&[("1.hcl", first), ("2.json", second)]).expect("it is valid");

        assert_eq!((config.node.as_deref(), &*config.meta["Zone"]), (Some("b"), "b"));
        assert_eq!(config.address(&Interfaces::default()), Ok("10.0.0.9".parse().ok()));
        assert_eq!(
            texts(&config.listen_http(&Interfaces::default()).expect("no template")),
            "10.0.0.9:9500 [::1]:9500"
        );
        assert_eq!(config.listen_dns(&Interfaces::default()), Ok(Vec::new()));
        assert_eq!(
            texts(&config.endpoints(Scheme::Http)).replace("http://", ""),
            "m1:8500 m1:9500 m2:8500 m2:9500 [::2]:8500 [::2]:9500 m3:7000"
        );
        let Tokens { agent, default, .. } = &config.tokens;
        assert_eq!((agent.as_deref(), default.as_deref()), (Some("x"), Some("y")));
        let ignored = Vec::from_iter(config.ignored.iter().map(|(_, name, _)| name));
        assert_eq!(ignored, ["an item of retry_join", "log_level", "verify_incoming"]);
    }

    #[test]
    fn json_is_read_under_either_name_and_an_empty_file_says_nothing() {
        let config = parse(&[("a.hcl", r#" {"node_name": "a"}"#), ("b.json", "\n")]);
        assert_eq!(config.expect("it is valid").node.as_deref(), Some("a"));
    }

    #[test]
    fn a_setting_that_is_unknown_or_would_change_an_answer_stops_the_start() {
        for (text, name) in [
            ("node_nmae = \"a\"", "node_nmae"),
            ("recursors = [\"10.0.0.53\"]", "recursors"),
            ("dns_config { only_passing = true }", "dns_config.only_passing"),
            ("dns_config { allow_stale = false }", "dns_config.allow_stale"),
        ] {
            let error = parse(&[("a.hcl", text)]).err().expect(text).to_string();
            assert!(error.contains(&format!("cannot honour {name},")), "{error}");
        }
        let harmless =
            "dns_config { allow_stale = true, node_ttl = \"1s\" }\nui_config { enabled = true }";
        assert_eq!(parse(&[("a.hcl", harmless)]).expect("it is valid").ignored.len(), 3);
    }

    #[test]
    fn a_protection_that_the_agent_lacks_stops_the_start() {
        for (text, name) in [
            ("tls { defaults { verify_incoming = true } }", "tls.defaults.verify_incoming"),
            ("ports { https = 8501, http = -1 }", "ports.https"),
            (r#"addresses { http = "unix:///run/consul.sock" }"#, "addresses.http"),
            (r#"http_config { block_endpoints = ["/v1/kv"] }"#, "http_config.block_endpoints"),
            (r#"acl { down_policy = "deny" }"#, "acl.down_policy"),
            ("verify_outgoing = true", "verify_outgoing"),
            ("auto_encrypt { tls = true }", "auto_encrypt.tls"),
        ] {
            let start =
                parse(&[("a.hcl", text)]).and_then(|own| own.require_verified_members(false));
            let error = start.expect_err(text).to_string();
            assert!(error.starts_with(&format!("a.hcl: ignoring {name} would weaken")), "{error}");
        }

        let config = parse(&[("a.hcl", "verify_outgoing = true\nports { https = -1 }")]);
        assert_eq!(config.and_then(|own| own.require_verified_members(true)), Ok(()));
    }
}
