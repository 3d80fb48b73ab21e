//! The fields that a filter can name in each list, so that a misspelt one is an error, and not an
//! empty answer.

use Shape::{Flag, List, Map, Number, Object, Text, Unused};

/// The type of a field.
#[derive(Debug)]
pub(crate) enum Shape {
    Text,
    Number,
    Flag,
    List(&'static Shape),
    Map(&'static Shape),
    Object(&'static [(&'static str, Shape)]),
    /// A field of a feature that is left out. It and all fields below it are empty.
    Unused,
}

impl Shape {
    /// Returns the shape of the field `name`, or a hint at the fields that exist.
    pub(super) fn field(&'static self, name: &str) -> Result<&'static Shape, String> {
        match self {
            Unused => Ok(self),
            Map(values) => Ok(values),
            List(items) => items.field(name),
            Object(fields) => match fields.iter().find(|(own, _)| *own == name) {
                Some((_, shape)) => Ok(shape),
                None => {
                    let names: Vec<&str> = fields.iter().map(|(name, _)| *name).collect();
                    Err(format!("the object has the fields {}", names.join(", ")))
                }
            },
            Text | Number | Flag => Err(format!("the value before {name} has no fields")),
        }
    }
}

const ADDRESSES: Shape = Map(&Object(&[("Address", Text), ("Port", Number)]));
const WEIGHTS: Shape = Object(&[("Passing", Number), ("Warning", Number)]);

pub(crate) const NODE: Shape = Object(&[
    ("ID", Text),
    ("Node", Text),
    ("Address", Text),
    ("Datacenter", Text),
    ("TaggedAddresses", Map(&Text)),
    ("Meta", Map(&Text)),
]);

pub(crate) const INSTANCE: Shape = Object(&[
    ("ID", Text),
    ("Service", Text),
    ("Tags", List(&Text)),
    ("Address", Text),
    ("Port", Number),
    ("TaggedAddresses", ADDRESSES),
    ("Meta", Map(&Text)),
    ("Weights", WEIGHTS),
    ("EnableTagOverride", Flag),
    ("Kind", Unused),
    ("Proxy", Unused),
    ("Connect", Unused),
]);

pub(crate) const CHECK: Shape = Object(&[
    ("Node", Text),
    ("CheckID", Text),
    ("Name", Text),
    ("Status", Text),
    ("Notes", Text),
    ("Output", Text),
    ("ServiceID", Text),
    ("ServiceName", Text),
    ("ServiceTags", List(&Text)),
    ("Type", Text),
]);

/// An item of `/v1/health/service/`.
pub(crate) const HEALTH: Shape =
    Object(&[("Node", NODE), ("Service", INSTANCE), ("Checks", List(&CHECK))]);

/// An item of `/v1/catalog/service/`.
pub(crate) const CATALOG_ENTRY: Shape = Object(&[
    ("ID", Text),
    ("Node", Text),
    ("Address", Text),
    ("Datacenter", Text),
    ("TaggedAddresses", Map(&Text)),
    ("NodeMeta", Map(&Text)),
    ("ServiceKind", Text),
    ("ServiceID", Text),
    ("ServiceName", Text),
    ("ServiceTags", List(&Text)),
    ("ServiceAddress", Text),
    ("ServicePort", Number),
    ("ServiceTaggedAddresses", ADDRESSES),
    ("ServiceMeta", Map(&Text)),
    ("ServiceWeights", WEIGHTS),
    ("ServiceEnableTagOverride", Flag),
    ("ServiceProxy", Unused),
    ("ServiceConnect", Unused),
]);

/// An item of `/v1/agent/members`.
pub(crate) const MEMBER: Shape = Object(&[
    ("Name", Text),
    ("Addr", Text),
    ("Port", Number),
    ("Tags", Map(&Text)),
    ("Status", Number),
]);
