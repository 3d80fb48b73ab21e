//! Parses the services and checks in Consul's configuration files.

use std::net::Ipv4Addr;

use serde_json::Value;

use super::Options;
use super::config::{Config, Item};
use super::hcl::items_of;
use crate::error::Result;
use crate::http::{BodyParser, Fields};
use crate::state::catalog::{Change, Registration};
use crate::state::paths::Kind;

/// One service with its checks, or one check.
pub(super) struct Definition {
    /// The file and the name, for the log.
    pub(super) origin: String,
    /// For a check of a service, the ID of that service.
    pub(super) service_id: Option<String>,
    /// An error if the agent cannot serve the definition.
    pub(super) registration: Result<Box<Registration>>,
    pub(super) token: Option<String>,
}

impl Definition {
    pub(super) fn ids(&self) -> Vec<(Kind, String)> {
        let Ok(registration) = &self.registration else { return Vec::new() };
        let checks = registration.checks.iter().map(|check| (Kind::Check, check.id.clone()));
        let instance = registration.instance.iter().map(|own| (Kind::Service, own.id.clone()));
        instance.chain(checks).collect()
    }
}

/// Returns the definitions in the files. The services come first, because a check may name one.
pub(super) fn parse(config: &Config, options: &Options) -> Vec<Definition> {
    let parser = BodyParser {
        origin: Ipv4Addr::LOCALHOST.into(),
        settings: &options.settings,
        allows_scripts: options.allows_scripts,
    };
    let mut items = Vec::from_iter(&config.items);
    items.sort_by_key(|item| item.kind);

    let definition = |Item { file, kind, value }: &Item| {
        let text = |name| Fields::of(value, "").and_then(|fields| fields.text(name)).ok();
        let text = |name| text(name).filter(|text| !text.is_empty());
        let name = text("ID").or_else(|| text("Name")).unwrap_or_default();
        Definition {
            origin: format!("{file}: the {} {name:?}", kind.name()),
            service_id: text("ServiceID"),
            registration: registration(*kind, value.clone(), parser),
            token: text("Token").or_else(|| config.tokens.registration.clone()),
        }
    };
    items.into_iter().map(definition).collect()
}

fn registration(kind: Kind, mut item: Value, parser: BodyParser<'_>) -> Result<Box<Registration>> {
    let change = match kind {
        Kind::Service => {
            gather(&mut item, &["check", "checks"], "checks");
            gather(&mut item, &["ports"], "ports");
            parser.service(Fields::of(&item, "a service")?, false)?
        }
        Kind::Check => parser.check(Fields::of(&item, "a check")?)?,
    };
    let Change::Register(registration) = change else { unreachable!("it is a definition") };
    Ok(registration)
}

/// Puts the blocks of a service that have one of the `names` into one array, which is called `all`.
fn gather(service: &mut Value, names: &[&str], all: &str) {
    let Some(fields) = service.as_object_mut() else { return };
    let is_named = |name: &str| names.contains(&&*name.to_lowercase());
    let named = fields.iter().filter(|(name, value)| is_named(name) && !value.is_null());
    let items = named.flat_map(|(_, value)| items_of(value)).collect();
    fields.retain(|name, _| !is_named(name));
    fields.insert(all.to_owned(), items);
}
