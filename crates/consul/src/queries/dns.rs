//! Collects the addresses and SRV records of a service or a node. The member caches the result, so
//! a DNS query only has to pick from it, whatever the number of instances.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use hickory_proto::rr::Name;
use hickory_proto::rr::rdata::SRV;

use super::Selection;
use super::catalog::{Checks, Entry, readable_node, select};
use crate::error::Result;
use crate::settings::Settings;
use crate::state::records::Status;
use crate::storage::Transaction;

/// The addresses at which a service or a node is reached. No list has duplicates.
#[derive(Debug, Default)]
pub(crate) struct Endpoints {
    pub(crate) v4: Vec<Ipv4Addr>,
    pub(crate) v6: Vec<Ipv6Addr>,
    /// The addresses that are host names.
    pub(crate) hosts: Vec<Name>,
    /// The SRV records, each with the address of its target unless that is a host name.
    pub(crate) targets: Vec<(SRV, Option<IpAddr>)>,
}

impl Endpoints {
    /// Sorts addresses into IPv4, IPv6 and host names, and drops those that are none of these. The
    /// result has no SRV records.
    pub(crate) fn of_addresses<'a>(addresses: impl IntoIterator<Item = &'a str>) -> Endpoints {
        let mut endpoints = Endpoints::default();
        for address in BTreeSet::from_iter(addresses) {
            match address.parse() {
                Ok(IpAddr::V4(address)) => endpoints.v4.push(address),
                Ok(IpAddr::V6(address)) => endpoints.v6.push(address),
                Err(_) => endpoints.hosts.extend(name_of(address)),
            }
        }
        endpoints
    }

    /// Returns the endpoints of servers that are not in the catalog, from their hosts and ports.
    pub(crate) fn of_servers(servers: &[(String, u16)], settings: &Settings) -> Endpoints {
        let target = |(host, port): &(String, u16)| {
            let address = host.parse().ok();
            let name =
                address.map_or_else(|| name_of(host), |address| hex_name(address, settings))?;
            Some((SRV::new(1, 1, *port, name), address))
        };
        let targets = servers.iter().filter_map(target).collect();
        Endpoints { targets, ..Endpoints::of_addresses(servers.iter().map(|(host, _)| &**host)) }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.v4.is_empty() && self.v6.is_empty() && self.hosts.is_empty()
    }

    /// Estimates the memory that the endpoints take, in bytes.
    pub(super) fn bytes(&self) -> usize {
        size_of_val(&*self.v4)
            + size_of_val(&*self.v6)
            + size_of_val(&*self.hosts)
            + 2 * size_of_val(&*self.targets)
    }
}

/// Returns the endpoints of the selected instances that are not critical. Instances with the same
/// address and port share one SRV record.
pub(super) fn service(
    txn: &mut Transaction<'_>,
    selection: &Selection,
    settings: &Settings,
) -> Result<Endpoints> {
    let mut entries = select(txn, selection, Checks::Read)?;
    entries.retain(|entry| entry.status() != Status::Critical);
    let mut seen = BTreeSet::new();
    let distinct =
        entries.iter().filter(|entry| seen.insert((address_of(entry), entry.instance.port)));
    let targets = distinct.filter_map(|entry| target_of(entry, settings)).collect();
    Ok(Endpoints { targets, ..Endpoints::of_addresses(entries.iter().map(address_of)) })
}

/// Returns the address of a node, or no endpoints if the node is missing or the user may not read
/// it.
pub(super) fn node(txn: &mut Transaction<'_>, name: &str) -> Result<Endpoints> {
    let node = readable_node(txn, name)?;
    Ok(Endpoints::of_addresses(node.as_ref().map(|node| node.address.as_str())))
}

/// Returns the address of an instance, or that of its node if the instance has none.
fn address_of(Entry { instance, host, .. }: &Entry) -> &str {
    if instance.address.is_empty() { &host.node.address } else { &instance.address }
}

/// Returns the SRV record of an instance, with the IP address of its target if that is known.
///
/// The target of an SRV record must be a name, which depends on the instance's address:
///
/// ```text
/// a host name           db.example.com
/// the node's address    n1.node.dc1.consul
/// its own, 10.0.0.9     0a000009.addr.dc1.consul
/// ```
///
/// The last form is also used if the node's name is not valid in DNS.
fn target_of(entry: &Entry, settings: &Settings) -> Option<(SRV, Option<IpAddr>)> {
    let (instance, node) = (&entry.instance, &entry.host.node);
    let Settings { datacenter, domain, .. } = settings;
    let address = address_of(entry).parse::<IpAddr>().ok();
    let of_node = || name_of(&format!("{}.node.{datacenter}.{domain}", node.node));
    let target = match address {
        None => name_of(address_of(entry))?,
        Some(address) if instance.address.is_empty() => {
            of_node().or_else(|| hex_name(address, settings))?
        }
        Some(address) => hex_name(address, settings)?,
    };
    let weights = instance.weights;
    let weight = if entry.status() == Status::Passing { weights.passing } else { weights.warning };
    Some((SRV::new(1, weight, instance.port, target), address))
}

fn hex_name(address: IpAddr, Settings { datacenter, domain, .. }: &Settings) -> Option<Name> {
    name_of(&format!("{}.addr.{datacenter}.{domain}", label_of(address)))
}

/// Parses a fully qualified DNS name. Returns `None` if `text` is empty or invalid.
fn name_of(text: &str) -> Option<Name> {
    let mut name = Name::from_ascii(text).ok().filter(|name| name.num_labels() > 0)?;
    name.set_fqdn(true);
    Some(name)
}

/// Spells an address in hexadecimal, as one DNS label. [`address_of_label`] is the inverse.
fn label_of(address: IpAddr) -> String {
    match address {
        IpAddr::V4(address) => format!("{:08x}", address.to_bits()),
        IpAddr::V6(address) => format!("{:032x}", address.to_bits()),
    }
}

/// Parses the first label of `HEX.addr.DATACENTER.DOMAIN`: 8 digits for IPv4, or 32 for IPv6.
pub(crate) fn address_of_label(label: &str) -> Option<IpAddr> {
    match label.len() {
        8 => u32::from_str_radix(label, 16).ok().map(|bits| Ipv4Addr::from_bits(bits).into()),
        32 => u128::from_str_radix(label, 16).ok().map(|bits| Ipv6Addr::from_bits(bits).into()),
        _ => None,
    }
}
