//! The format `json`.
//!
//! etcdctl prints its Go structures, and not protobuf's mapping to JSON that the gateway uses. So
//! fields keep the names and the order of the `.proto` file, 64-bit numbers and enums are plain
//! numbers, and zeros are omitted. Scripts match this text with `grep`, so the order matters too.

use std::io::{self, BufWriter, Write};
use std::sync::LazyLock;

use jangada_etcd::proto::{self, etcdserverpb as pb};
use prost_reflect::{DescriptorPool, DynamicMessage, Value};

use super::{Encoded, Header, Health, Report, encoded, message_of};
use crate::client::pages::Page;
use crate::output::{self, base64};

static DESCRIPTORS: LazyLock<DescriptorPool> = LazyLock::new(|| {
    DescriptorPool::decode(proto::DESCRIPTORS).expect("the committed descriptors are complete")
});

pub(super) struct Json<'a> {
    pub(super) out: &'a mut dyn Write,
    pub(super) is_hex: bool,
}

impl Json<'_> {
    pub(super) fn report(&mut self, report: &Report<'_>) -> io::Result<()> {
        let ids = match report {
            Report::MemberAdd(_) | Report::MemberChange { .. } | Report::MemberList(_)
                if self.is_hex =>
            {
                Ids::Hexadecimal
            }
            _ => Ids::Decimal,
        };
        let json = structure_of(report).unwrap_or_else(|| {
            let message = message_of(report).expect("a report is a structure or a message");
            Node::Object(fields_of(&message, ids))
        });
        json.write(self.out)?;
        writeln!(self.out)
    }
}

/// Prints the pages of a range as one object, which is that of [`Report::Get`].
#[derive(Default)]
pub(in crate::etcdctl) struct JsonPages {
    has_keys: bool,
}

impl JsonPages {
    pub(in crate::etcdctl) fn print(&mut self, page: &Page) -> io::Result<()> {
        let &Page { response: ref page, is_first, is_last } = page;
        let out = &mut BufWriter::new(output::stdout());
        if is_first {
            out.write_all(br#"{"header":"#)?;
            after_header(page.header, []).write(out)?;
        }

        for kv in &page.kvs {
            let has_keys = std::mem::replace(&mut self.has_keys, true);
            out.write_all(if has_keys { b"," } else { br#","kvs":["# })?;
            write!(out, r#"{{"key":"{}""#, base64(&kv.key))?;
            write_number(out, "create_revision", kv.create_revision)?;
            write_number(out, "mod_revision", kv.mod_revision)?;
            write_number(out, "version", kv.version)?;
            if !kv.value.is_empty() {
                write!(out, r#","value":"{}""#, base64(&kv.value))?;
            }
            write_number(out, "lease", kv.lease)?;
            out.write_all(b"}")?;
        }

        if is_last {
            out.write_all(if self.has_keys { b"]" } else { b"" })?;
            out.write_all(if page.more { br#","more":true"# } else { b"" })?;
            write_number(out, "count", page.count)?;
            out.write_all(b"}\n")?;
        }
        out.flush()
    }
}

/// Writes a further field of an object, unless it is zero.
fn write_number(out: &mut impl Write, name: &str, number: i64) -> io::Result<()> {
    if number == 0 { Ok(()) } else { write!(out, r#","{name}":{number}"#) }
}

/// JSON whose objects keep their order.
enum Node {
    /// A number, a boolean, `null` or a string with its quotes.
    Literal(String),
    List(Vec<Node>),
    Object(Vec<Field>),
}

type Field = (String, Node);

impl Node {
    fn write(&self, out: &mut dyn Write) -> io::Result<()> {
        match self {
            Node::Literal(text) => out.write_all(text.as_bytes()),
            Node::List(items) => {
                out.write_all(b"[")?;
                for (place, item) in items.iter().enumerate() {
                    out.write_all(if place > 0 { b"," } else { b"" })?;
                    item.write(out)?;
                }
                out.write_all(b"]")
            }
            Node::Object(fields) => {
                out.write_all(b"{")?;
                for (place, (name, value)) in fields.iter().enumerate() {
                    write!(out, "{}\"{name}\":", if place > 0 { "," } else { "" })?;
                    value.write(out)?;
                }
                out.write_all(b"}")
            }
        }
    }
}

fn literal(value: impl ToString) -> Node {
    Node::Literal(value.to_string())
}

/// Go also escapes the characters that have a meaning in HTML or JavaScript.
fn string(text: &str) -> Node {
    let mut json = serde_json::Value::from(text).to_string();
    for letter in ['<', '>', '&', '\u{2028}', '\u{2029}'] {
        json = json.replace(letter, &format!("\\u{:04x}", u32::from(letter)));
    }
    Node::Literal(json)
}

fn bytes(bytes: &[u8]) -> Node {
    Node::Literal(format!("\"{}\"", base64(bytes)))
}

/// Go writes a list to which nothing was appended as `null`.
fn list_or_null(items: impl Iterator<Item = Node>) -> Node {
    let items: Vec<Node> = items.collect();
    if items.is_empty() { literal("null") } else { Node::List(items) }
}

fn object<const N: usize>(fields: [(&str, Node); N]) -> Node {
    after_header(None, fields)
}

/// An object that has the fields of a header at its own level.
fn after_header<const N: usize>(header: Header, fields: [(&str, Node); N]) -> Node {
    let mut all = header.map_or_else(Vec::new, |header| {
        fields_of(&encoded("ResponseHeader", &header), Ids::Decimal)
    });
    all.extend(fields.map(|(name, value)| (name.to_owned(), value)));
    Node::Object(all)
}

/// The reports for which etcd's client has structures of its own.
fn structure_of(report: &Report<'_>) -> Option<Node> {
    let of_endpoint = |endpoint: &str, name: &str, message: Encoded| {
        let response = Node::Object(fields_of(&message, Ids::Decimal));
        object([("Endpoint", string(endpoint)), (name, response)])
    };
    Some(match *report {
        Report::Watch(response) => watch(response),
        Report::LeaseGrant(pb::LeaseGrantResponse { header, id, ttl, error }) => after_header(
            *header,
            [("ID", literal(id)), ("TTL", literal(ttl)), ("Error", string(error))],
        ),
        Report::LeaseKeepAlive(pb::LeaseKeepAliveResponse { header, id, ttl }) => {
            after_header(*header, [("ID", literal(id)), ("TTL", literal(ttl))])
        }
        Report::LeaseTimeToLive { response, .. } => after_header(
            response.header,
            [
                ("id", literal(response.id)),
                ("ttl", literal(response.ttl)),
                ("granted-ttl", literal(response.granted_ttl)),
                ("keys", list_or_null(response.keys.iter().map(|key| bytes(key)))),
            ],
        ),
        Report::Leases(response) => {
            let leases = response.leases.iter().map(|lease| object([("id", literal(lease.id))]));
            after_header(response.header, [("leases", Node::List(leases.collect()))])
        }
        Report::EndpointHealth(all) => list_or_null(all.iter().map(health)),
        Report::EndpointStatus(all) => list_or_null(all.iter().map(|(endpoint, response)| {
            of_endpoint(endpoint, "Status", encoded("StatusResponse", response))
        })),
        Report::EndpointHashKv(all) => list_or_null(all.iter().map(|(endpoint, response)| {
            of_endpoint(endpoint, "HashKV", encoded("HashKVResponse", response))
        })),
        Report::SnapshotStatus { status, keys } => object([
            ("hash", literal(status.hash)),
            ("revision", literal(status.revision)),
            ("totalKey", literal(keys)),
            ("totalSize", literal(status.total_bytes)),
            ("version", string(&status.storage_version)),
        ]),
        _ => return None,
    })
}

fn watch(response: &pb::WatchResponse) -> Node {
    let fields = fields_of(&encoded("WatchResponse", response), Ids::Decimal);
    let events = fields.into_iter().find(|(name, _)| name == "events");
    object([
        ("Header", after_header(response.header, [])),
        ("Events", events.map_or(literal("null"), |(_, events)| events)),
        ("CompactRevision", literal(response.compact_revision)),
        ("Canceled", literal(response.canceled)),
        ("Created", literal(response.created)),
        ("CancelReason", string(&response.cancel_reason)),
    ])
}

fn health(health: &Health) -> Node {
    let mut fields = vec![
        ("endpoint".to_owned(), string(&health.endpoint)),
        ("health".to_owned(), literal(health.error.is_empty())),
        ("took".to_owned(), string(&health.took_text())),
    ];
    if !health.error.is_empty() {
        fields.push(("error".to_owned(), string(&health.error)));
    }
    Node::Object(fields)
}

/// How the IDs of clusters and members are written.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Ids {
    Decimal,
    Hexadecimal,
}

fn fields_of(message: &Encoded, ids: Ids) -> Vec<Field> {
    let descriptor = DESCRIPTORS.get_message_by_name(&format!("etcdserverpb.{}", message.name));
    let descriptor = descriptor.expect("reports name messages of the API");
    let message = DynamicMessage::decode(descriptor, &message.bytes[..]);
    set_fields(&message.expect("the message was encoded a moment ago"), ids)
}

fn set_fields(message: &DynamicMessage, ids: Ids) -> Vec<Field> {
    let fields = message.fields().map(|(field, value)| {
        let is_id = ["cluster_id", "member_id", "ID"].contains(&field.name());
        let value = match value {
            Value::U64(id) if is_id && ids == Ids::Hexadecimal => string(&format!("{id:x}")),
            value => node_of(value, ids),
        };
        match field.containing_oneof() {
            // The only choice in a response is that of an operation in a transaction.
            Some(_) => ("Response".to_owned(), object([(field.name(), value)])),
            None => (field.name().to_owned(), value),
        }
    });
    fields.collect()
}

fn node_of(value: &Value, ids: Ids) -> Node {
    match value {
        Value::Bool(value) => literal(value),
        Value::I32(number) | Value::EnumNumber(number) => literal(number),
        Value::I64(number) => literal(number),
        Value::U32(number) => literal(number),
        Value::U64(number) => literal(number),
        Value::String(text) => string(text),
        Value::Bytes(data) => bytes(data),
        Value::Message(message) => Node::Object(set_fields(message, ids)),
        Value::List(items) => Node::List(items.iter().map(|item| node_of(item, ids)).collect()),
        Value::F32(_) | Value::F64(_) | Value::Map(_) => unreachable!("the API has no such field"),
    }
}
