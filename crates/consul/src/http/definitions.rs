//! Parses and validates the definitions of services, checks, sessions and transactions in a
//! request's body.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};
use std::time::Duration;

use base64::prelude::{BASE64_STANDARD, Engine};
use http::{HeaderName, HeaderValue, Method, StatusCode};
use serde_json::Value;

use super::fields::{Fields, texts_of};
use super::known_fields as known;
use super::parameters::check_datacenter;
use crate::error::{Error, Result};
use crate::settings::Settings;
use crate::state::catalog::{Change, Registration};
use crate::state::kv::{Operation, Verb};
use crate::state::paths::Kind;
use crate::state::records::{
    Check, HttpProbe, Instance, NamedPort, Node, Probe, Protocol, Source, Status, TaggedAddress,
    Target, Weights, cut_output, fits_definition,
};
use crate::state::sessions::{Behavior, SERF_HEALTH, Session};

/// The most operations of a transaction, as in Consul since 1.14.
const OPERATIONS_MAX: usize = 128;

/// The most checks in a registration or a session. Each TTL check needs a lease, and so costs a
/// proposal of its own.
const CHECKS_MAX: usize = 128;

/// The longest name or ID, in bytes. A name is part of several keys, and the store keeps all keys
/// in memory.
pub(super) const NAME_BYTES_MAX: usize = 1024;

/// The most bytes of the names of a node and an instance that the checks of one registration may
/// repeat.
const REPEATED_BYTES_MAX: usize = 16 << 10;

/// The most values of one header in a probe. Each repeats the header's name.
const HEADER_VALUES_MAX: usize = 16;

/// The longest TTL of a session, as in Consul.
const SESSION_TTL_MAX: Duration = Duration::from_secs(24 * 60 * 60);
/// The lock-delay of a session that names none, as in Consul.
const LOCK_DELAY_DEFAULT: Duration = Duration::from_secs(15);

/// A numeric lock-delay below this value counts as seconds, and any other as nanoseconds, as in
/// Consul.
const LOCK_DELAY_SECONDS_BELOW: u64 = 1000;

/// The timeout of a probe whose check names none, as in Consul.
const PROBE_TIMEOUT_DEFAULT: Duration = Duration::from_secs(10);
/// The same for a script.
const SCRIPT_TIMEOUT_DEFAULT: Duration = Duration::from_secs(30);
/// The shortest interval between probes, as in Consul. A shorter one is raised to this.
const PROBE_INTERVAL_MIN: Duration = Duration::from_secs(1);

/// The longest TTL of a check. Ten years are far beyond any use, and within the limit for a lease.
const CHECK_TTL_MAX: Duration = Duration::from_secs(10 * 365 * 24 * 60 * 60);

/// The fields that ask for an unsupported kind of check.
const UNSUPPORTED_CHECKS: [&str; 8] = [
    "ScriptArgs",
    "Script",
    "DockerContainerID",
    "AliasService",
    "AliasNode",
    "H2PING",
    "UDP",
    "OSService",
];

/// Parses the bodies whose meaning depends on the caller's address or on the member's settings.
#[derive(Clone, Copy)]
pub(crate) struct BodyParser<'a> {
    /// The address of the caller's node.
    pub(crate) origin: IpAddr,
    pub(crate) settings: &'a Settings,
    /// Set only for an agent's own files, and only if its operator has asked for it.
    pub(crate) allows_scripts: bool,
}

impl BodyParser<'_> {
    /// Parses the body of `/v1/agent/service/register`. A check without an ID gets `service:ID`, or
    /// `service:ID:1` and so on if there are several.
    pub(crate) fn service(self, fields: Fields<'_>, replaces_checks: bool) -> Result<Change> {
        known::SERVICE.check(fields)?;
        let node = Node::of_agent(self.origin);
        let mut instance = instance(fields, &node.node, "Name")?;
        // Consul's agent adds these tagged addresses, for clients that choose one by its family.
        if let Ok(address) = instance.address.parse::<IpAddr>() {
            let family = if address.is_ipv4() { "ipv4" } else { "ipv6" };
            for network in ["lan", "wan"] {
                let tagged =
                    TaggedAddress { address: instance.address.clone(), port: instance.port };
                instance.tagged_addresses.entry(format!("{network}_{family}")).or_insert(tagged);
            }
        }
        let definitions = checks_in(fields, &node, Some(&instance))?;
        let mut checks = Vec::new();
        for (number, fields) in (1..).zip(&definitions) {
            let suffix = if definitions.len() > 1 { format!(":{number}") } else { String::new() };
            let id = non_empty_or(fields.first_text(&["CheckID", "ID"])?, || {
                format!("service:{}{suffix}", instance.id)
            });
            let name = non_empty_or(fields.text("Name")?, || {
                format!("Service '{}' check", instance.service)
            });
            let service_id = instance.id.clone();
            checks.push(Check { id, name, service_id, ..self.agent_check(*fields)? });
        }
        register(Registration {
            node,
            keeps_node: true,
            instance: Some(instance),
            checks,
            replaces_checks,
        })
    }

    /// Parses the body of `/v1/agent/check/register`.
    pub(crate) fn check(self, fields: Fields<'_>) -> Result<Change> {
        let name = required(fields.text("Name")?, "Missing check name")?;
        let id = non_empty_or(fields.first_text(&["ID", "CheckID"])?, || name.clone());
        let check =
            Check { id, name, service_id: fields.text("ServiceID")?, ..self.agent_check(fields)? };
        let node = Node::of_agent(self.origin);
        register(Registration {
            node,
            keeps_node: true,
            instance: None,
            checks: vec![check],
            replaces_checks: false,
        })
    }

    /// Parses a check that Consul's agent would run. The caller fills in the check's ID, name and
    /// instance.
    fn agent_check(self, fields: Fields<'_>) -> Result<Check> {
        known::CHECK.check(fields)?;
        let after = fields.duration("DeregisterCriticalServiceAfter")?;
        Ok(Check {
            node: Node::name_of(self.origin),
            status: status_in(fields)?,
            notes: fields.text("Notes")?,
            source: self.source(fields)?,
            deregister_after_ms: (!after.is_zero())
                .then(|| milliseconds(after.max(self.settings.deregister_after_min))),
            ..Check::default()
        })
    }

    /// Parses how a check gets its status. The definition must have either a TTL, or an interval
    /// and exactly one of `HTTP`, `TCP` and `GRPC`.
    fn source(self, fields: Fields<'_>) -> Result<Source> {
        if let Some(name) = UNSUPPORTED_CHECKS.into_iter().find(|name| fields.is_set(name)) {
            return Err(Error::unsupported(&format!(
                "checks with {name}; use TTL, HTTP, TCP, GRPC, or Args in an agent's files"
            )));
        }
        if fields.is_set("Args") && !self.allows_scripts {
            return Err(Error::unsupported(
                "checks with Args, except in an agent's files with --enable-local-script-checks",
            ));
        }
        let ttl = fields.duration("TTL")?;
        let interval = fields.duration("Interval")?;
        let kinds: Vec<&str> = ["HTTP", "TCP", "GRPC", "Args"]
            .into_iter()
            .filter(|name| fields.is_set(name))
            .collect();
        let (protocol, default_timeout) = match kinds[..] {
            _ if !ttl.is_zero() && !interval.is_zero() => {
                return Err(invalid_check("Interval and TTL cannot both be specified"));
            }
            [] if ttl.is_zero() => return Err(invalid_check("TTL must be > 0 for TTL checks")),
            [] => return Ok(Source::Ttl { ttl_ms: milliseconds(ttl.min(CHECK_TTL_MAX)) }),
            _ if interval.is_zero() => {
                return Err(invalid_check("Interval must be > 0 for Script, HTTP, or TCP checks"));
            }
            ["Args"] => {
                (Protocol::Script { arguments: fields.texts("Args")? }, SCRIPT_TIMEOUT_DEFAULT)
            }
            [kind] => {
                let (protocol, target) = protocol(fields, kind)?;
                self.check_target(&target)?;
                (protocol, PROBE_TIMEOUT_DEFAULT)
            }
            _ => return Err(invalid_check("give only one of HTTP, TCP and GRPC")),
        };
        let timeout = Some(fields.duration("Timeout")?).filter(|timeout| !timeout.is_zero());
        let failures_before_critical = fields.number("FailuresBeforeCritical")?;
        Ok(Source::Probe(Probe {
            protocol,
            origin: self.origin,
            interval_ms: milliseconds(interval.max(PROBE_INTERVAL_MIN)),
            timeout_ms: milliseconds(timeout.unwrap_or(default_timeout)),
            tls_skip_verify: fields.flag("TLSSkipVerify")?,
            tls_server_name: fields.text("TLSServerName")?,
            successes_before_passing: fields.number("SuccessBeforePassing")?,
            failures_before_warning: match fields.number("FailuresBeforeWarning")? {
                0 => failures_before_critical,
                failures => failures,
            },
            failures_before_critical,
        }))
    }

    /// Refuses a target that no probe would be allowed to reach. A host name is accepted if any
    /// network is allowed, because each probe checks the addresses that the name resolves to.
    fn check_target(self, target: &Target) -> Result<()> {
        let address = if target.host == "localhost" {
            Ok(Ipv4Addr::LOCALHOST.into())
        } else {
            target.host.parse()
        };
        let is_allowed = match address {
            Ok(address) => !self.settings.check_addresses(address, self.origin).is_empty(),
            Err(_) => !self.settings.check_networks.is_empty(),
        };
        let problem = || {
            format!(
                "{target} is outside --consul-check-networks; add its network to that flag, or \
                 use a TTL check"
            )
        };
        is_allowed.then_some(()).ok_or_else(|| invalid_check(&problem()))
    }

    /// Parses the body of `/v1/catalog/register`.
    pub(super) fn catalog_entry(self, fields: Fields<'_>) -> Result<Change> {
        known::CATALOG_ENTRY.check(fields)?;
        check_datacenter(&fields.text("Datacenter")?, self.settings)?;
        let node = Node {
            node: fields.text("Node")?,
            id: fields.text("ID")?,
            address: fields.text("Address")?,
            tagged_addresses: fields.labels("TaggedAddresses")?,
            meta: fields.labels("NodeMeta")?,
            is_implicit: false,
        };
        let keeps_node = fields.flag("SkipNodeUpdate")?;
        if node.node.is_empty() {
            return Err(Error::failed("Must provide node"));
        }
        if node.address.is_empty() && !keeps_node {
            return Err(Error::failed("Must provide address if SkipNodeUpdate is not set"));
        }
        let service = Some(fields.object("Service")?).filter(|service| !service.is_blank());
        service.map(|service| known::CATALOG_SERVICE.check(service)).transpose()?;
        let instance =
            service.map(|service| instance(service, &node.node, "Service")).transpose()?;
        let checks = checks_in(fields, &node, instance.as_ref())?;
        let checks = checks.into_iter().map(|check| catalog_check(check, &node.node));
        let checks = checks.collect::<Result<_>>()?;
        register(Registration { node, keeps_node, instance, checks, replaces_checks: false })
    }

    /// Parses the body of `/v1/catalog/deregister`, which removes an instance, a check or, if it
    /// names neither, the whole node.
    pub(super) fn removal(self, fields: Fields<'_>) -> Result<Change> {
        known::REMOVAL.check(fields)?;
        check_datacenter(&fields.text("Datacenter")?, self.settings)?;
        let node = fields.text("Node")?;
        Ok(match (fields.text("ServiceID")?, fields.text("CheckID")?) {
            _ if node.is_empty() => return Err(Error::failed("Must provide node")),
            (id, _) if !id.is_empty() => Change::RemoveIfExists { kind: Kind::Service, node, id },
            (_, id) if !id.is_empty() => Change::RemoveIfExists { kind: Kind::Check, node, id },
            _ => Change::RemoveNode(node),
        })
    }

    /// Parses the body of `/v1/session/create`. The session has no ID yet.
    pub(super) fn session(self, fields: Fields<'_>, own_node: String) -> Result<Session> {
        known::SESSION.check(fields)?;
        let behavior = match &*fields.text("Behavior")? {
            "" | "release" => Behavior::Release,
            "delete" => Behavior::Delete,
            other => return Err(Error::failed(format!("Invalid Behavior setting '{other}'"))),
        };
        let lock_delay = match fields.get("LockDelay").map(Value::as_u64) {
            None => LOCK_DELAY_DEFAULT,
            Some(Some(seconds @ ..LOCK_DELAY_SECONDS_BELOW)) => Duration::from_secs(seconds),
            Some(_) => fields.duration("LockDelay")?,
        };
        let service_checks = fields
            .objects("ServiceChecks")?
            .into_iter()
            .map(|check| known::SERVICE_CHECK.check(check).and_then(|()| check.text("ID")));
        let service_checks: Vec<String> = service_checks.collect::<Result<_>>()?;
        let checks = fields.texts("Checks")?;
        let mut node_checks = fields.texts("NodeChecks")?;
        // A session depends on `serfHealth` by default. A client opts out by giving `NodeChecks`,
        // or an empty list in `Checks`.
        if fields.get("NodeChecks").is_none()
            && (fields.get("Checks").is_none() || !checks.is_empty())
        {
            node_checks.push(SERF_HEALTH.to_owned());
        }
        check_count(checks.len() + node_checks.len() + service_checks.len())?;
        Ok(Session {
            id: String::new(),
            name: fields.text("Name")?,
            node: non_empty_or(fields.text("Node")?, || own_node),
            lock_delay: lock_delay.as_nanos() as u64,
            behavior,
            ttl: self.session_ttl(fields.text("TTL")?)?,
            checks,
            node_checks,
            service_checks,
            bound_to: Vec::new(),
            is_ending: false,
        })
    }

    /// Validates a session's TTL, and returns it unchanged. The error for a TTL out of range must
    /// keep its first words, because Patroni matches them.
    fn session_ttl(self, text: String) -> Result<String> {
        let least = self.settings.session_ttl_min;
        match jangada_ops::parse_duration(&text) {
            None if text.is_empty() => Ok(text),
            None => Err(Error::failed(format!("Session TTL '{text}' invalid: write it like 15s"))),
            Some(ttl) if ttl.is_zero() || (least..=SESSION_TTL_MAX).contains(&ttl) => Ok(text),
            Some(ttl) => Err(Error::failed(format!(
                "Invalid Session TTL '{}', must be between [{least:?}=24h0m0s]",
                ttl.as_nanos()
            ))),
        }
    }
}

/// Turns a registration into a change, unless a name is too long or two checks have the same ID.
pub(super) fn register(registration: Registration) -> Result<Change> {
    let Registration { node, instance, checks, .. } = &registration;
    let of_instance = instance.iter().flat_map(|instance| [&instance.id, &instance.service]);
    let names = checks.iter().map(|check| &check.id).chain(of_instance).chain([&node.node]);
    if names.map(String::len).fold(0, usize::max) > NAME_BYTES_MAX {
        return Err(Error::bad_request(format!(
            "Names and IDs have at most {NAME_BYTES_MAX} bytes"
        )));
    }
    if checks.iter().map(|check| &check.id).collect::<BTreeSet<_>>().len() < checks.len() {
        return Err(invalid_check("two checks have the same ID"));
    }
    Ok(Change::Register(Box::new(registration)))
}

/// Parses an instance on `node`. `name` is the field that holds the service's name, which is `Name`
/// for `/v1/agent/`, and `Service` for `/v1/catalog/`.
fn instance(fields: Fields<'_>, node: &str, name: &str) -> Result<Instance> {
    let wants_sidecar = fields.object("Connect")?.get("SidecarService").is_some();
    if wants_sidecar || ["Kind", "Proxy", "Connect"].into_iter().any(|name| fields.is_set(name)) {
        return Err(Error::unsupported("the service mesh: Kind, Proxy and Connect"));
    }
    if fields.is_set("SocketPath") {
        return Err(Error::unsupported("services at a SocketPath"));
    }
    let service = required(fields.text(name)?, "Missing service name")?;
    let address = fields.text("Address")?;
    if matches!(&*address, "0.0.0.0" | "::" | "[::]") {
        return Err(Error::bad_request("Invalid service address"));
    }
    let mut tagged_addresses = BTreeMap::new();
    for (tag, value) in fields.object("TaggedAddresses")?.entries() {
        let tagged = Fields::of(value, "TaggedAddresses")?;
        known::TAGGED_ADDRESS.check(tagged)?;
        let address = tagged.text("Address")?;
        let port = tagged.number("Port")?;
        tagged_addresses.insert(tag.clone(), TaggedAddress { address, port });
    }
    known::WEIGHTS.check(fields.object("Weights")?)?;
    let weights = match fields.object("Weights")? {
        given if given.is_blank() => Weights { passing: 1, warning: 1 },
        given => Weights { passing: given.number("Passing")?, warning: given.number("Warning")? },
    };
    if weights.passing == 0 {
        return Err(Error::bad_request("Invalid Weights: Passing must be greater than 0"));
    }
    let (port, ports) = ports_in(fields)?;
    Ok(Instance {
        node: node.to_owned(),
        id: non_empty_or(fields.text("ID")?, || service.clone()),
        service,
        tags: fields.texts("Tags")?,
        address,
        port,
        ports,
        tagged_addresses,
        meta: fields.labels("Meta")?,
        weights,
        enable_tag_override: fields.flag("EnableTagOverride")?,
        agent_tags: None,
        removed_ms: None,
    })
}

/// Returns an instance's port, and its named ports. Clients that do not know `Ports` read only
/// `Port`, so that is the default one.
fn ports_in(fields: Fields<'_>) -> Result<(u16, Vec<NamedPort>)> {
    let invalid = |problem| Err(Error::bad_request(format!("Invalid Ports: {problem}")));
    let mut ports = Vec::new();
    let mut names = BTreeSet::new();
    for given in fields.objects("Ports")? {
        known::NAMED_PORT.check(given)?;
        let (name, port) = (given.text("Name")?, given.number("Port")?);
        if name.trim().is_empty() || port == 0 || !names.insert(name.clone()) {
            return invalid("each needs a Port, and a Name of its own");
        }
        ports.push(NamedPort { name, port, default: given.flag("Default")? });
    }

    let port = fields.number("Port")?;
    let defaults: Vec<u16> = ports.iter().filter(|own| own.default).map(|own| own.port).collect();
    match defaults[..] {
        [] if ports.is_empty() => Ok((port, ports)),
        [default] if port == 0 || port == default => Ok((default, ports)),
        [_] => invalid("the default one differs from Port"),
        _ => invalid("exactly one must be the Default"),
    }
}

/// Returns the definitions in the fields `Check` and `Checks`, for this `node` and `instance`.
/// Empty definitions are dropped, because some clients send one to mean no check.
fn checks_in<'a>(
    fields: Fields<'a>,
    node: &Node,
    instance: Option<&Instance>,
) -> Result<Vec<Fields<'a>>> {
    let mut checks = [vec![fields.object("Check")?], fields.objects("Checks")?].concat();
    checks.retain(|check| !check.is_blank());
    check_count(checks.len())?;
    let names = node.node.len() + instance.map_or(0, |own| own.id.len() + own.service.len());
    if names * checks.len().saturating_sub(1) > REPEATED_BYTES_MAX {
        return Err(invalid_check("with names that long, register fewer checks at once"));
    }
    Ok(checks)
}

pub(super) fn check_count(checks: usize) -> Result<()> {
    let refusal = || Error::bad_request(format!("A request may name at most {CHECKS_MAX} checks"));
    (checks <= CHECKS_MAX).then_some(()).ok_or_else(refusal)
}

/// Parses a check of `/v1/catalog/register`. No member runs such a check, so its status is the one
/// in the registration.
fn catalog_check(fields: Fields<'_>, node: &str) -> Result<Check> {
    known::CATALOG_CHECK.check(fields)?;
    // Any other type only describes the check.
    if fields.text("Type")? == "session" {
        return Err(Error::unsupported("checks of the type session"));
    }
    let own_node = fields.text("Node")?;
    if !own_node.is_empty() && own_node.to_lowercase() != node.to_lowercase() {
        return Err(Error::failed(format!("check node {own_node:?} does not match node {node:?}")));
    }

    let definition = fields.get("Definition").filter(|_| fields.is_set("Definition"));
    let definition = definition.map(Value::to_string).unwrap_or_default();
    if !fits_definition(&definition) {
        return Err(invalid_check("Definition has more than 16 KiB or 256 values"));
    }
    Ok(Check {
        node: node.to_owned(),
        id: required(fields.first_text(&["CheckID", "Name"])?, "Missing check name")?,
        name: fields.text("Name")?,
        status: status_in(fields)?,
        notes: fields.text("Notes")?,
        output: cut_output(fields.text("Output")?),
        service_id: fields.text("ServiceID")?,
        source: Source::Catalog { definition },
        ..Check::default()
    })
}

/// Parses the initial status of a check, which is critical by default.
fn status_in(fields: Fields<'_>) -> Result<Status> {
    match &*fields.text("Status")? {
        "" => Ok(Status::Critical),
        name => Status::parse(name).ok_or_else(|| {
            Error::bad_request("Status for checks must 'passing', 'warning', 'critical'")
        }),
    }
}

/// Parses the probe in the field `kind`, which is `HTTP`, `TCP` or `GRPC`. Also returns the probe's
/// target before any redirect. A TCP target is `HOST:PORT`, and a gRPC target may add `/SERVICE`.
fn protocol(fields: Fields<'_>, kind: &str) -> Result<(Protocol, Target)> {
    let text = fields.text(kind)?;
    if kind == "HTTP" {
        let url = url::Url::parse(&text).ok();
        let target = url.as_ref().and_then(Target::of_url);
        let target = target.ok_or_else(|| {
            invalid_check("HTTP must be a URL that begins with http:// or https://")
        })?;
        return Ok((Protocol::Http(http_probe(fields, text)?), target));
    }
    let (address, service) = text.split_once('/').filter(|_| kind == "GRPC").unwrap_or((&text, ""));
    let (host, port) = address.rsplit_once(':').unwrap_or_default();
    let port = port.parse().map_err(|_| {
        invalid_check(&format!("{kind} must be a host and a port, such as 10.0.0.1:80"))
    })?;
    let host = non_empty_or(host.trim_matches(['[', ']']).to_owned(), || "localhost".to_owned());
    let target = Target { host, port, uses_tls: fields.flag(&format!("{kind}UseTLS"))? };
    let protocol = match kind {
        "GRPC" => Protocol::Grpc { target: target.clone(), service: service.to_owned() },
        _ => Protocol::Tcp { target: target.clone() },
    };
    Ok((protocol, target))
}

/// Parses the method, headers and body of an HTTP probe of `url`.
fn http_probe(fields: Fields<'_>, url: String) -> Result<HttpProbe> {
    let method = non_empty_or(fields.text("Method")?, || "GET".to_owned());
    let given = fields.object("Header")?;
    let mut headers = Vec::new();
    for (name, values) in given.entries() {
        let values = texts_of(values, "Header")?;
        if values.len() > HEADER_VALUES_MAX {
            return Err(invalid_check(&format!("a Header has at most {HEADER_VALUES_MAX} values")));
        }
        headers.extend(values.into_iter().map(|value| (name.clone(), value)));
    }
    let is_valid = |(name, value): &(String, String)| {
        HeaderName::try_from(name).is_ok() && HeaderValue::from_bytes(value.as_bytes()).is_ok()
    };
    if Method::try_from(&*method).is_err() || !headers.iter().all(is_valid) {
        return Err(invalid_check("Method or Header has characters that HTTP does not allow"));
    }
    let body = fields.text("Body")?;
    let follows_redirects = !fields.flag("DisableRedirects")?;
    Ok(HttpProbe { url, method, headers, body, follows_redirects })
}

/// Parses the body of `/v1/txn`.
pub(super) fn operations(body: &Value) -> Result<Vec<Operation>> {
    let items = body
        .as_array()
        .ok_or_else(|| Error::bad_request("Failed to parse body: it must be an array"))?;
    if items.len() > OPERATIONS_MAX {
        let text = format!(
            "Transaction contains too many operations ({} > {OPERATIONS_MAX})",
            items.len()
        );
        return Err(Error::Refused(StatusCode::PAYLOAD_TOO_LARGE, text));
    }
    items.iter().map(|item| operation(Fields::of(item, "an operation")?)).collect()
}

/// Parses one item of `/v1/txn`, such as `{"KV": {"Verb": "get", "Key": "a"}}`.
fn operation(item: Fields<'_>) -> Result<Operation> {
    if item.get("KV").is_none() || item.entries().filter(|(_, value)| !value.is_null()).count() > 1
    {
        return Err(Error::unsupported("operations other than KV in a transaction"));
    }
    let fields = item.object("KV")?;
    known::KV_OPERATION.check(fields)?;
    let index = fields.number("Index")?;
    let session = fields.text("Session")?;
    let verb = match &*fields.text("Verb")? {
        "set" => Verb::Set,
        "cas" => Verb::Cas(index),
        "lock" => Verb::Lock(session),
        "unlock" => Verb::Unlock(session),
        "get" => Verb::Get,
        "get-or-empty" => Verb::GetOrEmpty,
        "get-tree" => Verb::GetTree,
        "check-index" => Verb::CheckIndex(index),
        "check-session" => Verb::CheckSession(session),
        "check-not-exists" => Verb::CheckNotExists,
        "delete" => Verb::Delete,
        "delete-cas" => Verb::DeleteCas(index),
        "delete-tree" => Verb::DeleteTree,
        other => return Err(Error::bad_request(format!("unknown KV verb {other:?}"))),
    };
    let key = fields.text("Key")?;
    if key.is_empty() && !matches!(verb, Verb::GetTree | Verb::DeleteTree) {
        return Err(Error::bad_request("Must provide key"));
    }
    let value = BASE64_STANDARD.decode(fields.text("Value")?);
    let value =
        value.map_err(|_| Error::bad_request("Failed to parse body: Value must be in base64"))?;
    Ok(Operation { verb, key, value: value.into(), flags: fields.number("Flags")? })
}

fn non_empty_or(text: String, default: impl FnOnce() -> String) -> String {
    if text.is_empty() { default() } else { text }
}

/// Returns `text`, or a bad request with the message `refusal` if `text` is empty.
pub(super) fn required(text: String, refusal: &str) -> Result<String> {
    if text.is_empty() { Err(Error::bad_request(refusal)) } else { Ok(text) }
}

fn invalid_check(problem: &str) -> Error {
    Error::bad_request(format!("Invalid check: {problem}"))
}

/// Converts a duration to milliseconds, rounding up so that only zero gives zero. The cast loses
/// nothing, because a parsed duration has at most 63 bits of nanoseconds.
fn milliseconds(duration: Duration) -> u64 {
    duration.as_nanos().div_ceil(1_000_000) as u64
}
