//! Entry points for `jangada-fuzz`. They are not part of the crate's stable interface.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;

use bytes::Bytes;
use jangada::replica::{decode_value, encode_value};
use jangada::{GroupId, Index, NodeId, SessionId, Term};
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::client::{MAGIC, Part, read_parts};
use crate::directory::Outcome;
use crate::error::Error;
use crate::key::{Key, Span, covers_all_keys};
use crate::net::Origin;
use crate::protocol::{Blob, Call, Contact, Contents, Request, Response, Route, Served, Versioned};
use crate::range::{ShardId, write_prefixed};
use crate::recovery::{DirectoryForce, Step};
use crate::role::AccessRole;

/// Reads any bytes as a request, as a response, as the header of a forwarding host and as a backup.
/// Returns whether they are one of those.
///
/// # Panics
/// If a message does not round-trip, or the parts of a backup do not fit its bytes or its keys.
#[must_use]
pub fn check(bytes: &[u8]) -> bool {
    let is_request = round_trips::<(u64, Request)>(bytes);
    let is_response = round_trips::<(u64, Response)>(bytes);

    let origin = Origin::from_header(bytes);
    if let Some(origin) = &origin {
        assert_eq!(Origin::from_header(origin.to_header().as_bytes()).as_ref(), Some(origin));
    }

    let parts = read_parts(bytes);
    if let Ok(parts) = &parts {
        assert!(covers_all_keys(parts.iter().map(|(_, part)| &part.span)));
        assert!(parts.iter().all(|(position, part)| position + part.bytes <= bytes.len() as u64));
    }
    is_request || is_response || origin.is_some() || parts.is_ok()
}

/// Valid inputs: each kind of request and response, a header, and a backup of two ranges.
///
/// # Panics
/// If a value cannot be encoded.
#[must_use]
pub fn seeds() -> Vec<Vec<u8>> {
    let mut seeds = Vec::new();
    for (_, call) in calls() {
        let request = Request { to: Some(NodeId(2)), is_forwarded: true, cluster: Some(7), call };
        seeds.push(encode(&(1, request)));
    }
    for result in results() {
        seeds.push(encode(&(1, Response { result, leader: Some(contact()) })));
    }

    let origin = Origin { name: Some("shop".to_owned()), address: Ipv4Addr::LOCALHOST.into() };
    seeds.push(origin.to_header().as_bytes().to_vec());

    let mut backup = MAGIC.to_vec();
    let left = Span { start: Key::default(), end: Some("m".into()) };
    let right = Span { start: "m".into(), end: None };
    for span in [left, right] {
        write_prefixed(&Part { span, bytes: 4 }, &mut backup).expect("a part can be encoded");
        backup.extend(b"data");
    }
    seeds.push(backup);
    seeds
}

/// One call of each kind, with the least role that the guide allows to make it.
pub(crate) fn calls() -> Vec<(AccessRole, Call)> {
    let group = GroupId(1000);
    let shard = ShardId(1000);
    let host = NodeId(9);
    let name = || "a".to_owned();
    let steps = [Step::Force(host), Step::Resume(host, Span::default()), Step::Discard(host)];
    let hosts = BTreeMap::from([(host, vec!["h9:1".to_owned()])]);
    let force = DirectoryForce { after: Term(3), commit: Index(5), hosts };
    vec![
        (AccessRole::Client, Call::Locate(name(), "key".into())),
        (AccessRole::Client, Call::OpenSession(group)),
        (AccessRole::Client, Call::Propose(group, Some((SessionId(3), 1)), Versioned(1, blob()))),
        (AccessRole::Client, Call::Query(group, Versioned(1, blob()))),
        (AccessRole::Client, Call::Find(name())),
        (AccessRole::Client, Call::List),
        (AccessRole::Client, Call::Reserve(name())),
        (AccessRole::Client, Call::Renew(shard)),
        (AccessRole::Client, Call::Found(shard, Contents::Empty(Some(Versioned(1, blob()))))),
        (AccessRole::Client, Call::Publish(group)),
        (AccessRole::Client, Call::Health),
        (AccessRole::Operator, Call::Found(shard, Contents::Backup(Span::default(), 1))),
        (AccessRole::Operator, Call::Delete(name(), shard)),
        (AccessRole::Operator, Call::Export(group)),
        (AccessRole::Operator, Call::Download(1, 0)),
        (AccessRole::Operator, Call::Upload(Some(1), 0, blob())),
        (AccessRole::Operator, Call::AddHost(host, "h9:1".to_owned())),
        (AccessRole::Operator, Call::Drain(host)),
        (AccessRole::Operator, Call::Undrain(host)),
        (AccessRole::Operator, Call::RemoveHost(host)),
        (AccessRole::Operator, Call::ForceRanges(vec![host])),
        (AccessRole::Host, Call::Replicas),
        (AccessRole::Host, Call::Inventory(Some((1, Index(5))))),
        (AccessRole::Host, Call::Announce(host, "127.0.0.1:1".to_owned())),
        (AccessRole::Host, Call::Steps(steps.map(|step| (group, step)).into())),
        (AccessRole::Host, Call::ForceDirectory(force)),
        (AccessRole::Operator, Call::ReserveRestore(name())),
        (
            AccessRole::Operator,
            Call::ForceRangesWith(vec![], vec![(host, "127.0.0.1:1".to_owned())]),
        ),
    ]
}

fn results() -> Vec<Result<Served, Error>> {
    let route = Route {
        cluster: Some(7),
        shard: ShardId(1),
        group: GroupId(2),
        span: Span::default(),
        hosts: vec![contact()],
    };
    vec![
        Ok(Served::Done),
        Ok(Served::Route(route)),
        Ok(Served::Session(SessionId(3))),
        Ok(Served::Value(blob())),
        Ok(Served::Answer(blob(), Some("m".into()))),
        Ok(Served::Refused(Box::default())),
        Ok(Served::Expired),
        Ok(Served::NoSpace),
        Ok(Served::Directory(Outcome::Group(GroupId(2), "a".to_owned()))),
        Ok(Served::Exported(1, 4, Span::default())),
        Ok(Served::Uploaded(1)),
        Err(Error::Denied(AccessRole::Operator)),
        Err(Error::HostMissing(NodeId(9), "it is silent".to_owned())),
    ]
}

/// Returns whether the bytes are a `T`. If so, checks that a forwarding host would not change it.
fn round_trips<T: Serialize + DeserializeOwned + std::fmt::Debug>(bytes: &[u8]) -> bool {
    let Ok(value) = decode_value::<T>(bytes) else { return false };
    let again: T = decode_value(&encode(&value)).expect("an encoded message can be decoded");
    assert_eq!(format!("{again:?}"), format!("{value:?}"));
    true
}

fn encode(value: &impl Serialize) -> Vec<u8> {
    encode_value(value).expect("a message can be encoded")
}

fn blob() -> Blob {
    Blob(Bytes::from_static(b"\x01"))
}

fn contact() -> Contact {
    Contact { id: NodeId(2), address: "h2:1".to_owned() }
}
