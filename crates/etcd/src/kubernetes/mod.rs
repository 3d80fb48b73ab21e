//! Shows the objects that Kubernetes stores as the JSON that `kubectl` would print.
//!
//! The API server writes its built-in kinds as `k8s\0` and a protobuf envelope, which names the
//! kind but none of its fields. `schema.rs` has their names. A field that it lacks, such as one of
//! a newer Kubernetes, appears under its number, so that a comparison still shows every change.

mod schema;

use base64::prelude::{BASE64_STANDARD, Engine};
use jangada_ops::timestamp;
use prost::encoding::{WireType, decode_key, decode_varint};
use serde::{Serialize, Serializer};
use serde_json::Value;

use schema::{Shape, fields_of};

/// The first bytes of an object in protobuf.
const MAGIC: &[u8] = b"k8s\0";

/// The deepest nesting of messages. No kind has a third of it.
const DEPTH_MAX: usize = 48;

/// The most fields of one object. Any client can store a value, and an empty field of two bytes
/// takes about a hundred times as much once it is decoded.
const FIELDS_MAX: usize = 200_000;

/// The last second of the year 9999, after which RFC 3339 has no dates.
const SECONDS_MAX: u64 = 253_402_300_799;

/// The object in `value` as indented JSON; `None` if it is not one of Kubernetes in protobuf.
#[must_use]
pub fn to_json(value: &[u8]) -> Option<String> {
    let mut decoder = Decoder { fields_left: FIELDS_MAX };
    let envelope = decoder.split(value.strip_prefix(MAGIC)?)?;
    let type_meta = decoder.split(last(&envelope, 1)?.bytes()?)?;
    let [version, kind] = [1, 2].map(|number| last(&type_meta, number).and_then(Wire::text));
    let (version, kind) = (version?, kind?);
    let fields = decoder.message(&format!("{version}/{kind}"), last(&envelope, 2)?.bytes()?, 0)?;
    let head = [("apiVersion", version), ("kind", kind)];
    let head = head.map(|(name, text)| (name.to_owned(), Node::Plain(text.into())));
    serde_json::to_string_pretty(&Node::Object(head.into_iter().chain(fields).collect())).ok()
}

/// JSON whose objects keep the order of their fields.
enum Node {
    Plain(Value),
    List(Vec<Node>),
    Object(Vec<(String, Node)>),
}

impl Serialize for Node {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match self {
            Node::Plain(value) => value.serialize(serializer),
            Node::List(items) => serializer.collect_seq(items),
            Node::Object(fields) => serializer.collect_map(fields.iter().map(|(k, v)| (k, v))),
        }
    }
}

/// A field as protobuf encodes it.
#[derive(Clone, Copy)]
enum Wire<'a> {
    Number(u64),
    Bytes(&'a [u8]),
}

impl<'a> Wire<'a> {
    fn number(self) -> Option<u64> {
        if let Wire::Number(number) = self { Some(number) } else { None }
    }

    fn bytes(self) -> Option<&'a [u8]> {
        if let Wire::Bytes(bytes) = self { Some(bytes) } else { None }
    }

    fn text(self) -> Option<String> {
        self.bytes().map(|bytes| String::from_utf8_lossy(bytes).into_owned())
    }

    fn is_zero(self) -> bool {
        matches!(self, Wire::Number(0) | Wire::Bytes([]))
    }
}

/// The fields of a message, with their numbers.
type Fields<'a> = Vec<(u32, Wire<'a>)>;

fn all<'a>(fields: &Fields<'a>, number: u32) -> impl DoubleEndedIterator<Item = Wire<'a>> {
    fields.iter().filter(move |(other, _)| *other == number).map(|(_, wire)| *wire)
}

fn last<'a>(fields: &Fields<'a>, number: u32) -> Option<Wire<'a>> {
    all(fields, number).next_back()
}

/// Each method returns `None` if the bytes are malformed, or exceed a limit.
struct Decoder {
    fields_left: usize,
}

impl Decoder {
    fn split<'a>(&mut self, mut bytes: &'a [u8]) -> Option<Fields<'a>> {
        let mut fields = Vec::new();
        while !bytes.is_empty() {
            self.fields_left = self.fields_left.checked_sub(1)?;
            let (number, wire_type) = decode_key(&mut bytes).ok()?;
            let length = match wire_type {
                WireType::Varint => {
                    fields.push((number, Wire::Number(decode_varint(&mut bytes).ok()?)));
                    continue;
                }
                WireType::LengthDelimited => decode_varint(&mut bytes).ok()?.try_into().ok()?,
                WireType::SixtyFourBit => 8,
                WireType::ThirtyTwoBit => 4,
                WireType::StartGroup | WireType::EndGroup => return None,
            };
            fields.push((number, Wire::Bytes(bytes.split_off(..length)?)));
        }
        Some(fields)
    }

    fn message(&mut self, name: &str, bytes: &[u8], depth: usize) -> Option<Vec<(String, Node)>> {
        if depth > DEPTH_MAX {
            return None;
        }
        let (found, known, mut decoded) = (self.split(bytes)?, fields_of(name), Vec::new());
        for field in &known {
            let Some(wire) = last(&found, field.number) else { continue };
            let wires = all(&found, field.number);
            let node = match field.shape {
                Shape::UnlessZero if wire.is_zero() => continue,
                Shape::One | Shape::UnlessZero => self.value(field.kind, wire, depth)?,
                Shape::List => Node::List(
                    wires.map(|wire| self.value(field.kind, wire, depth)).collect::<Option<_>>()?,
                ),
                Shape::Map => Node::Object(
                    wires.map(|wire| self.entry(field.kind, wire, depth)).collect::<Option<_>>()?,
                ),
            };
            match node {
                Node::Object(fields) if field.name.is_empty() => decoded.extend(fields),
                Node::Plain(Value::Null) => {}
                node => decoded.push((field.name.to_owned(), node)),
            }
        }
        for (number, wire) in found {
            if known.iter().all(|field| field.number != number) {
                decoded.push((format!("#{number}"), self.unknown(wire, depth)));
            }
        }
        Some(decoded)
    }

    fn entry(&mut self, kind: &str, wire: Wire<'_>, depth: usize) -> Option<(String, Node)> {
        let entry = self.split(wire.bytes()?)?;
        let value = self.value(kind, last(&entry, 2).unwrap_or(Wire::Bytes(&[])), depth)?;
        Some((last(&entry, 1)?.text()?, value))
    }

    fn value(&mut self, kind: &str, wire: Wire<'_>, depth: usize) -> Option<Node> {
        Some(Node::Plain(match kind {
            "string" => wire.text()?.into(),
            "bool" => (wire.number()? != 0).into(),
            "int" => wire.number()?.cast_signed().into(),
            "bytes" => BASE64_STANDARD.encode(wire.bytes()?).into(),
            _ if kind.contains('.') => {
                return self.message(kind, wire.bytes()?, depth + 1).map(Node::Object);
            }
            _ => wrapped(kind, &self.split(wire.bytes()?)?)?,
        }))
    }

    /// Guesses what a field is: a number, text, a message, or else bytes.
    fn unknown(&mut self, wire: Wire<'_>, depth: usize) -> Node {
        let bytes = match wire {
            Wire::Number(number) => return Node::Plain(number.cast_signed().into()),
            Wire::Bytes(bytes) => bytes,
        };
        if let Ok(text) = std::str::from_utf8(bytes)
            && !text.contains(char::is_control)
        {
            return Node::Plain(text.into());
        }
        let fields = self.message("", bytes, depth + 1);
        fields.map_or_else(|| Node::Plain(BASE64_STANDARD.encode(bytes).into()), Node::Object)
    }
}

/// The value of a type that is a message in protobuf, but has a form of its own in JSON.
fn wrapped(kind: &str, fields: &Fields<'_>) -> Option<Value> {
    let number = |at| last(fields, at).map_or(Some(0), Wire::number);
    Some(match kind {
        _ if fields.is_empty() => Value::Null,
        "time" => {
            let seconds = number(1)?.min(SECONDS_MAX);
            let since = std::time::Duration::new(seconds, (number(2)? % 1_000_000_000) as u32);
            let mut text = String::new();
            timestamp::append(&mut text, std::time::UNIX_EPOCH + since);
            text.into()
        }
        "duration" => format!("{}s", number(1)?.cast_signed() as f64 / 1e9).into(),
        "quantity" => last(fields, 1)?.text()?.into(),
        "intorstring" if number(1)? == 0 => number(2)?.cast_signed().into(),
        "intorstring" => last(fields, 3)?.text()?.into(),
        "strings" => all(fields, 1).map(Wire::text).collect::<Option<Vec<_>>>()?.into(),
        _ => {
            let raw = last(fields, 1)?.bytes()?;
            serde_json::from_slice(raw).unwrap_or_else(|_| BASE64_STANDARD.encode(raw).into())
        }
    })
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use serde_json::json;

    use super::*;

    fn field(number: u8, bytes: impl AsRef<[u8]>) -> Vec<u8> {
        let mut encoded = Vec::new();
        prost::encoding::bytes::encode(number.into(), &bytes.as_ref().to_vec(), &mut encoded);
        encoded
    }

    fn object(version: &str, kind: &str, body: &[u8]) -> Vec<u8> {
        [MAGIC, &field(1, [field(1, version), field(2, kind)].concat()), &field(2, body)].concat()
    }

    fn decoded(value: &[u8]) -> Value {
        serde_json::from_str(&to_json(value).expect("it is an object")).expect("it is JSON")
    }

    #[test]
    fn fields_have_their_names_and_unknown_ones_their_numbers() {
        let created = field(8, [0x08, 0x3c]);
        let label = field(11, [field(1, "app"), field(2, "shop")].concat());
        let metadata = field(1, [field(1, "web"), field(2, ""), created, label].concat());
        let port = field(1, [&[0x18, 80][..], &field(4, [0x08, 0, 0x10, 8])].concat());
        let body = [metadata, field(2, [port, field(99, "new")].concat())].concat();
        let expected = json!({
            "apiVersion": "v1",
            "kind": "Service",
            "metadata": {
                "name": "web",
                "creationTimestamp": "1970-01-01T00:01:00Z",
                "labels": {"app": "shop"},
            },
            "spec": {"ports": [{"port": 80, "targetPort": 8}], "#99": "new"},
        });
        assert_eq!(decoded(&object("v1", "Service", &body)), expected);
        let later = decoded(&object("v9", "Later", &field(1, field(1, "web"))));
        assert_eq!(later["#1"], json!({"#1": "web"}));
    }

    #[test]
    fn other_values_and_excessive_objects_are_left_alone() {
        let many = field(4, "").repeat(FIELDS_MAX);
        let truncated = object("v1", "Pod", &field(1, "abc")[..3]);
        for value in [&b"{}"[..], b"k8s:enc:aescbc", MAGIC, &truncated, &object("v1", "Pod", &many)]
        {
            assert_eq!(to_json(value), None);
        }
        let deep = (0..1000).fold(vec![0], |inner, _| field(1, inner));
        assert!(to_json(&object("v9", "Later", &deep)).is_some(), "the depths are shown as bytes");
    }

    proptest! {
        #[test]
        fn no_bytes_cause_a_panic(body in prop::collection::vec(0..40_u8, 0..24), at in 1..20_u8) {
            let _ = to_json(&object("v1", "Pod", &field(1 + at % 3, field(at, body))));
        }
    }
}
