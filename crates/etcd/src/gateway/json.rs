//! Converts messages between protobuf and JSON by their descriptors.

use std::sync::LazyLock;

use bytes::Bytes;
use prost::Message;
use prost_reflect::{
    DescriptorPool, DeserializeOptions, DynamicMessage, Kind, MessageDescriptor, SerializeOptions,
};
use serde::de::{DeserializeSeed, Deserializer, Error, IgnoredAny, MapAccess, SeqAccess, Visitor};
use tonic::Status;

use super::Described;
use crate::methods::Method;
use crate::proto;

/// The descriptors of all services. They are decoded on first use.
static DESCRIPTORS: LazyLock<DescriptorPool> = LazyLock::new(|| {
    DescriptorPool::decode(proto::DESCRIPTORS).expect("the committed descriptors are complete")
});

/// The JSON format of etcd's gateway.
const WRITTEN: SerializeOptions = SerializeOptions::new()
    .stringify_64_bit_integers(true)
    .use_enum_numbers(false)
    .use_proto_field_name(true)
    .skip_default_fields(true);

/// Options for requests without unknown fields, as nearly all are.
const KNOWN: DeserializeOptions = DeserializeOptions::new();

/// Options for requests with unknown fields, which are ignored as in etcd.
const UNKNOWN: DeserializeOptions = DeserializeOptions::new().deny_unknown_fields(false);

/// The requests in which an unknown field is an error. A misspelt `compare` would make a write
/// unconditional, and a misspelt `value` would empty the key.
const WRITES: [&str; 3] = ["PutRequest", "DeleteRangeRequest", "TxnRequest"];

/// The descriptor of a method.
pub(super) fn described(method: Method) -> Described {
    let row = method.description();
    let service = DESCRIPTORS.get_service_by_name(row.service);
    let found = service.and_then(|service| service.methods().find(|m| m.name() == row.name));
    found.expect("the proto files have every method of the table")
}

/// Converts a request from JSON to protobuf. As in etcd, `null` is an empty message.
pub(super) fn read(kind: &MessageDescriptor, json: &[u8]) -> Result<Bytes, Status> {
    if json.trim_ascii() == b"null" {
        return Ok(Bytes::new());
    }
    let message = match parse(kind, json, &KNOWN) {
        Ok(message) => message,
        Err(strict) => {
            let message = parse(kind, json, &UNKNOWN).map_err(invalid)?;
            let names = EnumNames(Kind::Message(kind.clone()));
            let checked = names.deserialize(&mut serde_json::Deserializer::from_slice(json));
            checked.map_err(|error| Status::invalid_argument(error.to_string()))?;
            if WRITES.contains(&kind.name()) {
                return Err(invalid(strict));
            }
            message
        }
    };
    Ok(message.encode_to_vec().into())
}

fn parse(
    kind: &MessageDescriptor,
    json: &[u8],
    options: &DeserializeOptions,
) -> Result<DynamicMessage, serde_json::Error> {
    let mut values = serde_json::Deserializer::from_slice(json);
    let message = DynamicMessage::deserialize_with_options(kind.clone(), &mut values, options)?;
    values.end()?;
    Ok(message)
}

#[expect(clippy::needless_pass_by_value, reason = "it is what map_err gives")]
fn invalid(error: serde_json::Error) -> Status {
    Status::invalid_argument(format!("the request is not the JSON of its message: {error}"))
}

/// Rejects unknown enum names, which the parser would take for the default. It builds no tree,
/// which could take a hundred times the JSON's size.
struct EnumNames(Kind);

impl<'de> DeserializeSeed<'de> for EnumNames {
    type Value = ();

    fn deserialize<D: Deserializer<'de>>(self, json: D) -> Result<(), D::Error> {
        match self.0 {
            Kind::Message(_) | Kind::Enum(_) => json.deserialize_any(self),
            _ => json.deserialize_ignored_any(IgnoredAny).map(drop),
        }
    }
}

impl<'de> Visitor<'de> for EnumNames {
    type Value = ();

    fn expecting(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("a message, or a value of an enumeration")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut fields: A) -> Result<(), A::Error> {
        while let Some(name) = fields.next_key::<String>()? {
            let field = self.0.as_message().and_then(|kind| {
                kind.get_field_by_json_name(&name).or_else(|| kind.get_field_by_name(&name))
            });
            match field {
                Some(field) => fields.next_value_seed(EnumNames(field.kind()))?,
                None => fields.next_value::<IgnoredAny>().map(drop)?,
            }
        }
        Ok(())
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut values: A) -> Result<(), A::Error> {
        while values.next_element_seed(EnumNames(self.0.clone()))?.is_some() {}
        Ok(())
    }

    fn visit_str<E: Error>(self, text: &str) -> Result<(), E> {
        let Some(kind) = self.0.as_enum().filter(|kind| kind.get_value_by_name(text).is_none())
        else {
            return Ok(());
        };
        let names: Vec<_> = kind.values().map(|value| value.name().to_owned()).collect();
        let (kind, names) = (kind.full_name(), names.join(", "));
        Err(E::custom(format!("unknown value {text:?} for enum {kind}; it has {names}")))
    }

    fn visit_i64<E>(self, _: i64) -> Result<(), E> {
        Ok(())
    }

    fn visit_u64<E>(self, _: u64) -> Result<(), E> {
        Ok(())
    }

    fn visit_unit<E>(self) -> Result<(), E> {
        Ok(())
    }
}

/// Converts a message from protobuf to JSON, and appends that to `into`.
pub(super) fn write(
    kind: &MessageDescriptor,
    bytes: Bytes,
    into: &mut Vec<u8>,
) -> Result<(), Status> {
    let internal = |error: &dyn std::fmt::Display| Status::internal(error.to_string());
    let message = DynamicMessage::decode(kind.clone(), bytes).map_err(|error| internal(&error))?;
    message
        .serialize_with_options(&mut serde_json::Serializer::new(into), &WRITTEN)
        .map_err(|error| internal(&error))
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::methods::{Flow, METHODS};
    use crate::proto::etcdserverpb::{RangeRequest, ResponseHeader, StatusResponse};

    #[test]
    fn every_method_has_the_name_and_the_flow_of_its_proto_file() {
        for row in METHODS {
            let described = described(row.method);
            assert_eq!(described.name(), row.name);
            assert_eq!(described.is_client_streaming(), row.flow == Flow::Bidirectional, "{row:?}");
            assert_eq!(described.is_server_streaming(), row.flow != Flow::Unary, "{row:?}");
        }
    }

    #[test]
    fn json_is_accepted_in_all_forms_of_etcds_gateway() {
        let kind = described(Method::Range).input();
        let check = |value: Value, expect: RangeRequest| {
            let bytes = read(&kind, value.to_string().as_bytes()).expect("it is read");
            assert_eq!(RangeRequest::decode(bytes).expect("it is one"), expect, "{value}");
        };
        let key = Bytes::from_static(b"a\xff\xfe");
        let expect = RangeRequest { key, range_end: "b".into(), limit: 7, ..Default::default() };
        check(json!({"key": "Yf/+", "range_end": "Yg==", "limit": "7"}), expect.clone());
        check(json!({"key": "Yf_-", "rangeEnd": "Yg", "limit": 7, "unknown": [1]}), expect);
        let sorted = RangeRequest { sort_order: 2, sort_target: 1, ..Default::default() };
        check(json!({"sort_order": "DESCEND", "sort_target": "VERSION"}), sorted.clone());
        check(json!({"sort_order": 2, "sortTarget": 1, "key": null}), sorted);
        check(json!(null), RangeRequest::default());
        for wrong in [json!({"key": "?"}), json!({"limit": "x"}), json!([]), json!({"key": 1})] {
            assert!(read(&kind, wrong.to_string().as_bytes()).is_err(), "{wrong}");
        }
    }

    #[test]
    fn an_unknown_field_of_a_write_is_rejected() {
        for (method, json) in [
            (Method::Put, r#"{"key": "YQ==", "Value": "Yg=="}"#),
            (Method::Txn, r#"{"compares": [], "success": []}"#),
        ] {
            let refusal = read(&described(method).input(), json.as_bytes()).expect_err(json);
            assert!(refusal.message().contains("unrecognized field name"), "{refusal}");
        }
    }

    #[test]
    fn an_unknown_enum_name_is_rejected_at_any_depth() {
        let refused = |method, value: Value| {
            let error = read(&described(method).input(), value.to_string().as_bytes());
            error.expect_err("it is refused").message().to_owned()
        };
        assert_eq!(
            refused(Method::Range, json!({"sort_order": "DESC"})),
            "unknown value \"DESC\" for enum etcdserverpb.RangeRequest.SortOrder; it has NONE, \
             ASCEND, DESCEND at line 1 column 20"
        );
        let nested = json!({"success": [{"requestTxn": {"compare": [{"target": "VALU"}]}}]});
        assert!(refused(Method::Txn, nested).starts_with("unknown value \"VALU\" for enum"));
    }

    #[test]
    fn json_is_written_as_etcd_writes_it() {
        let kind = described(Method::Status).output();
        let header = ResponseHeader { cluster_id: u64::MAX, revision: 2, ..Default::default() };
        let status = StatusResponse {
            header: Some(header),
            version: "3.6.6".to_owned(),
            raft_applied_index: 9,
            ..Default::default()
        };
        let mut written = Vec::new();
        write(&kind, status.encode_to_vec().into(), &mut written).expect("it is one");
        let expect = "{\"header\":{\"cluster_id\":\"18446744073709551615\",\"revision\":\"2\"},\
                      \"version\":\"3.6.6\",\"raftAppliedIndex\":\"9\"}";
        assert_eq!(String::from_utf8(written).expect("JSON is text"), expect);
    }
}
