//! Classifies the name in a DNS query.
//!
//! With the domain `consul` and the datacenter `dc1`, whose label is optional in each name:
//!
//! ```text
//! web.service.consul        the instances of web
//! v2.web.service.consul     the instances of web with the tag v2
//! _web._v2.service.consul   the same, in the form of RFC 2782; _tcp stands for no tag
//! n1.node.dc1.consul        the node n1
//! 0a000009.addr.consul      the address 10.0.0.9
//! service.consul            exists, but has no records
//! ```

use std::net::IpAddr;

use hickory_proto::rr::Name;

use crate::queries::{Query, Selection, address_of_label};
use crate::settings::Settings;

/// The labels with which Consul's names say what kind of thing is looked up. Only the first three
/// are supported.
const KINDS: [&str; 7] = ["service", "node", "addr", "query", "connect", "ingress", "virtual"];

/// The meaning of a name, which decides how a query for it is answered.
#[derive(PartialEq, Eq, Debug)]
pub(super) enum Meaning {
    /// A service or a node, which must be looked up in the catalog.
    Query(Query),
    /// A name that spells an address in hexadecimal, as the targets of SRV records do.
    Address(IpAddr),
    /// The service `consul`, which stands for the members.
    Members,
    /// The domain itself.
    Apex,
    /// A name that has no records but has names below it, such as `service.consul`. Resolvers that
    /// ask label by label (RFC 9156) would give up if they were told that it does not exist.
    EmptyNonTerminal,
    /// A name in the domain that has none of the known forms.
    Unknown,
    /// A lookup that Consul has and Jangada does not, such as a prepared query.
    Unsupported,
    /// A name outside the domain.
    OutOfZone,
}

/// Classifies `name`, ignoring case.
pub(super) fn meaning_of(name: &Name, settings: &Settings) -> Meaning {
    let labels: Vec<String> =
        name.iter().map(|label| String::from_utf8_lossy(label).to_lowercase()).collect();
    let labels: Vec<&str> = labels.iter().map(String::as_str).collect();
    let domain: Vec<&str> = settings.domain.split('.').collect();
    let labels = match labels.strip_suffix(&domain[..]) {
        None => return Meaning::OutOfZone,
        Some([]) => return Meaning::Apex,
        Some([rest @ .., datacenter]) if *datacenter == settings.datacenter => rest,
        Some(labels) => labels,
    };
    let service = |service: &str, tag: &str| {
        let tags = Some(tag.to_owned()).filter(|tag| !tag.is_empty()).into_iter().collect();
        Meaning::Query(Query::DnsService(Selection {
            service: service.to_owned(),
            tags,
            ..Selection::default()
        }))
    };
    match labels {
        [] => Meaning::EmptyNonTerminal,
        [kind] if KINDS.contains(kind) => Meaning::EmptyNonTerminal,
        ["_tcp", "service"] => Meaning::EmptyNonTerminal,
        ["consul", "service"] | ["_consul", "_tcp", "service"] => Meaning::Members,
        // The form `_service._protocol` of RFC 2782. Any protocol but `_tcp` stands for a tag.
        [name, tag, "service"] if name.starts_with('_') && tag.starts_with('_') => {
            service(&name[1..], if *tag == "_tcp" { "" } else { &tag[1..] })
        }
        [tag @ .., name, "service"] => service(name, &tag.join(".")),
        [node @ .., "node"] => Meaning::Query(Query::DnsNode(node.join("."))),
        [label, "addr"] => address_of_label(label).map_or(Meaning::Unknown, Meaning::Address),
        [.., kind] if KINDS[3..].contains(kind) => Meaning::Unsupported,
        _ => Meaning::Unknown,
    }
}
