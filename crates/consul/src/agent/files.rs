//! Parses the services and checks in Consul's configuration files, which are JSON or HCL.

use std::net::Ipv4Addr;

use serde_json::Value;

use super::hcl::{self, items_of};
use super::{AgentError, Options};
use crate::error::{Error, Result};
use crate::http::{BodyParser, Fields};
use crate::state::catalog::{Change, Registration};
use crate::state::paths::Kind;

/// The fields of a service in Consul's files, without their underscores.
const SERVICE_FIELDS: &str = "ID Name Tags Address Port Ports SocketPath Meta TaggedAddresses \
    Weights EnableTagOverride Checks Token Kind Proxy Connect Locality Namespace Partition";

/// The same for a check.
const CHECK_FIELDS: &str = "ID CheckID Name Notes ServiceID Token Status Interval Timeout TTL \
    HTTP Method Header Body DisableRedirects TCP TCPUseTLS GRPC GRPCUseTLS TLSSkipVerify \
    TLSServerName Args Script ScriptArgs Shell DockerContainerID UDP H2PING H2PINGUseTLS OSService \
    AliasNode AliasService SuccessBeforePassing FailuresBeforeWarning FailuresBeforeCritical \
    DeregisterCriticalServiceAfter OutputMaxSize Namespace Partition";

/// One service with its checks, or one check.
pub(super) struct Definition {
    pub(super) file: String,
    pub(super) registration: Box<Registration>,
    pub(super) token: Option<String>,
}

impl Definition {
    pub(super) fn ids(&self) -> impl Iterator<Item = (Kind, String)> {
        let Registration { instance, checks, .. } = &*self.registration;
        let checks = checks.iter().map(|check| (Kind::Check, check.id.clone()));
        instance.iter().map(|instance| (Kind::Service, instance.id.clone())).chain(checks)
    }
}

/// Returns the definitions in `files`. The services come first, because a check may name one.
pub(super) fn parse(
    files: &[(String, String)],
    options: &Options,
) -> Result<Vec<Definition>, AgentError> {
    let Options { settings, allows_scripts, .. } = options;
    let parser = BodyParser {
        origin: Ipv4Addr::LOCALHOST.into(),
        settings,
        allows_scripts: *allows_scripts,
    };
    let mut all = Vec::new();
    for (file, text) in files {
        all.extend(
            parse_file(file, text, parser)
                .map_err(|error| AgentError(format!("{file}: {error}")))?,
        );
    }
    all.sort_by_key(|definition| definition.registration.instance.is_none());
    Ok(all)
}

fn parse_file(file: &str, text: &str, parser: BodyParser<'_>) -> Result<Vec<Definition>> {
    let document = match file.ends_with(".json") {
        true => serde_json::from_str(text).map_err(|error| error.to_string()),
        false => hcl::parse(text),
    };
    let (document, mut definitions): (Value, _) =
        (document.map_err(Error::bad_request)?, Vec::new());
    for (setting, value) in Fields::of(&document, "the file")?.entries() {
        for mut item in items_of(value) {
            let change = match &*setting.to_lowercase() {
                "service" | "services" => {
                    gather_checks(&mut item);
                    check_names(&item, SERVICE_FIELDS)?;
                    items_of(&item["checks"])
                        .iter()
                        .try_for_each(|own| check_names(own, CHECK_FIELDS))?;
                    parser.service(Fields::of(&item, setting)?, false)?
                }
                "check" | "checks" => {
                    check_names(&item, CHECK_FIELDS)?;
                    parser.check(Fields::of(&item, setting)?)?
                }
                _ => {
                    tracing::warn!(
                        file,
                        setting,
                        "ignored; the agent reads only services and checks"
                    );
                    break;
                }
            };
            let Change::Register(registration) = change else { unreachable!("it is a definition") };
            let token =
                Some(Fields::of(&item, setting)?.text("Token")?).filter(|own| !own.is_empty());
            definitions.push(Definition { file: file.to_owned(), registration, token });
        }
    }
    Ok(definitions)
}

/// Refuses a field that is not among the `known` ones. A misspelt `check` would leave its service
/// without one.
fn check_names(item: &Value, known: &str) -> Result<()> {
    let is_known =
        |name: &str| known.split(' ').any(|own| own.eq_ignore_ascii_case(&name.replace('_', "")));
    match Fields::of(item, "a definition")?.entries().find(|(name, _)| !is_known(name)) {
        Some((name, _)) => Err(Error::bad_request(format!("unknown field {name:?}"))),
        None => Ok(()),
    }
}

/// Puts the blocks `check` and `checks` of a service into one array.
fn gather_checks(service: &mut Value) {
    let Some(fields) = service.as_object_mut() else { return };
    let is_check = |name: &str| matches!(&*name.to_lowercase(), "check" | "checks");
    let checks = fields
        .iter()
        .filter(|(name, _)| is_check(name))
        .flat_map(|(_, value)| items_of(value))
        .collect();
    fields.retain(|name, _| !is_check(name));
    fields.insert("checks".to_owned(), checks);
}
