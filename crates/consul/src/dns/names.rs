//! What a name in a DNS query stands for.

use std::net::IpAddr;

use hickory_proto::rr::Name;

use crate::queries::{Query, Selection, address_of_label};
use crate::settings::Settings;

/// The labels that say what is looked up. Only the first three are supported.
const KINDS: [&str; 7] = ["service", "node", "addr", "query", "connect", "ingress", "virtual"];

#[derive(PartialEq, Eq, Debug)]
pub(super) enum Meaning {
    Query(Query),
    Address(IpAddr),
    /// The domain itself.
    Apex,
    /// A name without records that others end with. Resolvers that ask label by label (RFC 9156)
    /// would give up if it did not exist.
    Branch,
    Unknown,
    LeftOut,
    /// A name outside the domain.
    Foreign,
}

pub(super) fn meaning_of(name: &Name, settings: &Settings) -> Meaning {
    let labels: Vec<String> =
        name.iter().map(|label| String::from_utf8_lossy(label).to_lowercase()).collect();
    let labels: Vec<&str> = labels.iter().map(String::as_str).collect();
    let domain: Vec<&str> = settings.domain.split('.').collect();
    let labels = match labels.strip_suffix(&domain[..]) {
        None => return Meaning::Foreign,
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
        [] => Meaning::Branch,
        [kind] if KINDS.contains(kind) => Meaning::Branch,
        ["_tcp", "service"] => Meaning::Branch,
        // RFC 2782, where the protocol stands for a tag.
        [name, tag, "service"] if name.starts_with('_') && tag.starts_with('_') => {
            service(&name[1..], if *tag == "_tcp" { "" } else { &tag[1..] })
        }
        [tag @ .., name, "service"] => service(name, &tag.join(".")),
        [node @ .., "node"] => Meaning::Query(Query::DnsNode(node.join("."))),
        [label, "addr"] => address_of_label(label).map_or(Meaning::Unknown, Meaning::Address),
        [.., kind] if KINDS[3..].contains(kind) => Meaning::LeftOut,
        _ => Meaning::Unknown,
    }
}
