//! Renders the stored records as the JSON of Consul's responses.
//!
//! An instance's tags are a separate argument, because a filter is shown only some of them.

use serde::{Serialize, Serializer};
use serde_json::{Value, json};

use crate::state::records::{Check, Instance, Node, Source, Status, fits_definition};
use crate::state::sessions::{SERF_HEALTH, Session};
use crate::storage::Stored;

/// A JSON array whose items are produced one at a time while it is written. A tree of [`Value`]s
/// for a whole list would take ten times the memory of its text.
#[derive(Clone)]
pub(crate) struct Array<I>(pub(crate) I);

impl<I: Iterator<Item: Serialize> + Clone> Serialize for Array<I> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_seq(self.0.clone())
    }
}

/// As [`Array`], for an object. The items are pairs of a name and a value.
pub(super) struct Object<I>(pub(super) I);

impl<K: Serialize, V: Serialize, I: Iterator<Item = (K, V)> + Clone> Serialize for Object<I> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_map(self.0.clone())
    }
}

pub(crate) fn session(session: &Stored<Session>) -> Value {
    let by_id: Vec<Value> = session.service_checks.iter().map(|id| json!({"ID": id})).collect();
    let fields = json!({
        "ID": session.id,
        "Name": session.name,
        "Node": session.node,
        "LockDelay": session.lock_delay,
        "Behavior": session.behavior,
        "TTL": session.ttl,
        "Checks": session.checks,
        "NodeChecks": session.node_checks,
        "ServiceChecks": Some(by_id).filter(|checks| !checks.is_empty()),
    });
    with_indexes(fields, session)
}

pub(super) fn node(node: &Stored<Node>, datacenter: &str) -> Value {
    let fields = json!({
        "ID": node.id,
        "Node": node.node,
        "Address": node.address,
        "Datacenter": datacenter,
        "TaggedAddresses": node.tagged_addresses,
        "Meta": node.meta,
    });
    with_indexes(fields, node)
}

/// Renders an instance as `/v1/agent/` shows it.
pub(super) fn agent_instance(instance: &Instance, tags: &[String], datacenter: &str) -> Value {
    let mut fields = instance_fields(instance, tags);
    fields["Meta"] = json!(instance.meta.clone().unwrap_or_default());
    fields["Datacenter"] = datacenter.into();
    fields
}

/// Renders an instance for the responses that show its node in a separate object.
pub(super) fn instance(instance: &Stored<Instance>, tags: &[String]) -> Value {
    let mut fields = instance_fields(instance, tags);
    fields["Proxy"] = no_proxy();
    fields["Connect"] = json!({});
    with_indexes(fields, instance)
}

/// Returns the fields that [`instance`] and [`agent_instance`] have in common.
fn instance_fields(instance: &Instance, tags: &[String]) -> Value {
    let mut fields = json!({
        "ID": instance.id,
        "Service": instance.service,
        "Tags": tags,
        "Address": instance.address,
        "Meta": instance.meta,
        "Port": instance.port,
        "Weights": instance.weights,
        "EnableTagOverride": instance.enable_tag_override,
    });
    if !instance.tagged_addresses.is_empty() {
        fields["TaggedAddresses"] = json!(instance.tagged_addresses);
    }
    if !instance.ports.is_empty() {
        fields["Ports"] = json!(instance.ports);
    }
    fields
}

/// Renders an instance and its node in one object, as `/v1/catalog/service/` shows them.
pub(super) fn catalog_entry(instance: &Stored<Instance>, node: &Node, datacenter: &str) -> Value {
    let mut fields = catalog_node(node, datacenter);
    if let (Value::Object(all), Value::Object(own)) =
        (&mut fields, catalog_instance(instance, &instance.tags))
    {
        all.extend(own);
    }
    fields
}

/// Renders the node's fields of a [`catalog_entry`].
pub(super) fn catalog_node(node: &Node, datacenter: &str) -> Value {
    json!({
        "ID": node.id,
        "Node": node.node,
        "Address": node.address,
        "Datacenter": datacenter,
        "TaggedAddresses": node.tagged_addresses,
        "NodeMeta": node.meta,
    })
}

/// Renders the instance's fields of a [`catalog_entry`].
pub(super) fn catalog_instance(instance: &Stored<Instance>, tags: &[String]) -> Value {
    let mut fields = json!({
        "ServiceKind": "",
        "ServiceID": instance.id,
        "ServiceName": instance.service,
        "ServiceTags": tags,
        "ServiceAddress": instance.address,
        "ServiceWeights": instance.weights,
        "ServiceMeta": instance.meta.clone().unwrap_or_default(),
        "ServicePort": instance.port,
        "ServiceEnableTagOverride": instance.enable_tag_override,
        "ServiceProxy": no_proxy(),
        "ServiceConnect": {},
    });
    if !instance.tagged_addresses.is_empty() {
        fields["ServiceTaggedAddresses"] = json!(instance.tagged_addresses);
    }
    if !instance.ports.is_empty() {
        fields["ServicePorts"] = json!(instance.ports);
    }
    with_indexes(fields, instance)
}

/// Returns the proxy settings that Consul shows for an instance outside the service mesh.
fn no_proxy() -> Value {
    json!({"MeshGateway": {}, "Expose": {}})
}

/// Renders a check, with the `tags` of its instance. A probe's definition may hold secrets, so it
/// is left out.
pub(super) fn check(check: &Stored<Check>, tags: &[String]) -> Value {
    let definition = match &check.source {
        // A client of etcd can store any text.
        Source::Catalog { definition } if fits_definition(definition) => definition.parse().ok(),
        _ => None,
    };
    let fields = json!({
        "Node": check.node,
        "CheckID": check.id,
        "Name": check.name,
        "Status": check.status,
        "Notes": check.notes,
        "Output": check.output,
        "ServiceID": check.service_id,
        "ServiceName": check.service_name,
        "ServiceTags": tags,
        "Type": check.source.kind(),
        "Definition": definition.unwrap_or_else(|| json!({})),
    });
    with_indexes(fields, check)
}

/// Returns the `serfHealth` check of an implicit node, or `None` for any other node. The check
/// is not stored, but clients expect it on the node of what they take for an agent.
pub(super) fn serf_health(node: &Stored<Node>) -> Option<Stored<Check>> {
    node.is_implicit.then(|| {
        node.with(Check {
            node: node.node.clone(),
            id: SERF_HEALTH.to_owned(),
            name: "Serf Health Status".to_owned(),
            status: Status::Passing,
            output: "The node has no agent, so this check always passes".to_owned(),
            source: Source::Catalog { definition: String::new() },
            ..Check::default()
        })
    })
}

fn with_indexes<T>(mut fields: Value, record: &Stored<T>) -> Value {
    fields["CreateIndex"] = record.create_index.into();
    fields["ModifyIndex"] = record.modify_index.into();
    fields
}
