//! Access control: decides whether a client may read or change a node.
//!
//! A connection collects *identities*, such as its IP address and the users whose passwords it has
//! sent. Each has a *scheme*, such as `ip` or `digest`, and an ID. A node's ACL grants permissions
//! to identities. In a requested ACL, the scheme `auth` stands for all users of the requesting
//! connection. The children of a node do not inherit its ACL.
//!
//! Every member applies a write, but only one member knows the client's connection. So the command
//! carries a [`Caller`]: the connection's identities, and those settings of its member which decide
//! the result. For example, if only server 1 has `skipACL=yes`, then all members skip the ACL for a
//! write that came through server 1. Members with different files thus still reach the same state.
//!
//! An ACL and a list of identities can both be long, and a *multi*, ZooKeeper's transaction, can
//! ask about the same ACL thousands of times. So a caller goes through each ACL only once, and
//! remembers the result.

use std::cell::{OnceCell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::ops::Deref;
use std::sync::Arc;

use bytes::{BufMut, Bytes};
use ring::digest::{SHA256, digest};

use crate::visits;
use crate::wire::{AclEntry, Code, Malformed, Put, Reader, acl_bytes, put_acl};

// The permission bits of an ACL entry, as in ZooKeeper's `ZooDefs.Perms`.
pub(crate) const READ: i32 = 1;
pub(crate) const WRITE: i32 = 2;
pub(crate) const CREATE: i32 = 4;
pub(crate) const DELETE: i32 = 8;
pub(crate) const ADMIN: i32 = 16;
pub(crate) const ALL: i32 = 31;

/// The scheme of the super user's identity, which passes every ACL. The server grants it to
/// configured users, and a client cannot request the scheme itself.
pub(crate) const SUPER: &str = "super";

/// Limits the encoded identities of a connection, because each of its writes carries them into the
/// log. There is room for hundreds of users.
const IDENTITIES_BYTES_MAX: usize = 32 << 10;

/// Limits the encoded size of a stored ACL, and of all that one request's entries with the scheme
/// `auth` expand to.
const ACL_BYTES_MAX: usize = 2 << 20;

/// Limits what a request's entries with the scheme `auth` expand to, as a multiple of the request
/// and its identities. Each becomes one entry per user of the connection, so a small request could
/// otherwise produce huge ACLs. With up to eight distinct such entries, any number of users fits.
const EXPANSION_FACTOR_MAX: usize = 8;

/// The memory of an ACL without its entries, including its place in the tree's table.
const ACL_BYTES: usize = 256;

/// The memory of an entry beyond its encoded size.
const ENTRY_BYTES: usize = 80;

/// An ACL, which the nodes that have it share. A clone is another reference.
#[derive(Clone, Debug)]
pub(crate) struct Acl(Arc<SharedAcl>);

/// The SHA-256 hash of an ACL's entries, by which long ACLs compare as fast as short ones.
pub(crate) type AclId = [u8; 32];

#[derive(Debug)]
struct SharedAcl {
    id: AclId,
    entries: Box<[AclEntry]>,
    /// The permissions that everybody has.
    public: i32,
    encoded_bytes: usize,
}

impl Acl {
    pub(crate) fn new(entries: Vec<AclEntry>) -> Acl {
        visits::count(entries.len());
        let mut encoded = Vec::with_capacity(acl_bytes(&entries));
        put_acl(&mut encoded, &entries);
        let id = digest(&SHA256, &encoded).as_ref().try_into().expect("the hash has 32 bytes");
        let public = permissions_of(entries.iter().filter(|entry| is_anyone(entry)));
        let encoded_bytes = encoded.len();
        Acl(Arc::new(SharedAcl { id, entries: entries.into(), public, encoded_bytes }))
    }

    pub(crate) fn id(&self) -> &AclId {
        &self.0.id
    }

    /// Whether everybody has one of the `permissions`.
    pub(crate) fn is_public(&self, permissions: i32) -> bool {
        self.0.public & permissions != 0
    }

    pub(crate) fn encoded_bytes(&self) -> usize {
        self.0.encoded_bytes
    }

    /// Estimates the memory that the ACL takes, in bytes.
    pub(crate) fn memory_bytes(&self) -> usize {
        ACL_BYTES + self.len() * ENTRY_BYTES + self.encoded_bytes()
    }
}

impl Deref for Acl {
    type Target = [AclEntry];

    fn deref(&self) -> &[AclEntry] {
        &self.0.entries
    }
}

/// Returns the ACL that gives `permissions` to everybody.
pub(crate) fn for_anyone(permissions: i32) -> Vec<AclEntry> {
    vec![AclEntry { permissions, scheme: "world".into(), id: "anyone".into() }]
}

/// A member's settings that decide the result of a write.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct Rules {
    /// Whether every ACL check passes (`skipACL`).
    pub(crate) skips_acls: bool,
    /// Whether the scheme `sasl` is enabled.
    pub(crate) has_sasl: bool,
    /// Whether the scheme `x509` is enabled.
    pub(crate) has_x509: bool,
    /// Whether clients may create nodes with a TTL (`extendedTypesEnabled`).
    pub(crate) has_ttls: bool,
    /// Whether a write that exceeds a hard quota fails (`enforceQuota`).
    pub(crate) enforces_quotas: bool,
    /// Whether clients may change the ensemble (`reconfigEnabled`).
    pub(crate) has_reconfig: bool,
    /// Whether reconfig may leave a single participant.
    pub(crate) allows_one_voter: bool,
}

/// The encoded identities of a connection. A clone shares the bytes, so each write can keep one.
#[derive(Clone, Debug, Default)]
pub(crate) struct Identities(Bytes);

/// The identities and settings with which a request runs.
#[derive(Debug)]
pub(crate) struct Caller<'a> {
    pub(crate) rules: Rules,
    /// The scheme and the ID of each identity, as encoded strings. Most ACLs admit everybody, so
    /// the strings are decoded only when a check needs them.
    identities: &'a [u8],
    /// The decoded identities, once a check has needed them.
    decoded: OnceCell<BTreeSet<(&'a str, &'a str)>>,
    /// The permissions that each ACL which was checked gives to these identities.
    granted: RefCell<BTreeMap<AclId, i32>>,
}

impl Identities {
    /// Returns the identities of a new connection from `address`: only that of the scheme `ip`.
    pub(crate) fn of_address(address: IpAddr) -> Identities {
        let mut identities = Identities::default();
        identities.add("ip", &java_address(address));
        identities
    }

    /// Adds an identity, unless the connection has it already. Returns false if the identities
    /// would exceed their size limit.
    pub(crate) fn add(&mut self, scheme: &str, id: &str) -> bool {
        if self.caller(Rules::default()).identities().any(|known| known == (scheme, id)) {
            return true;
        }
        let mut bytes = self.0.to_vec();
        bytes.put_string(scheme);
        bytes.put_string(id);
        let fits = bytes.len() <= IDENTITIES_BYTES_MAX;
        if fits {
            self.0 = bytes.into();
        }
        fits
    }

    pub(crate) fn caller(&self, rules: Rules) -> Caller<'_> {
        Caller::new(rules, &self.0)
    }

    /// The encoded size, in bytes.
    pub(crate) fn bytes(&self) -> usize {
        self.0.len()
    }
}

impl<'a> Caller<'a> {
    fn new(rules: Rules, identities: &'a [u8]) -> Caller<'a> {
        Caller { rules, identities, decoded: OnceCell::new(), granted: RefCell::default() }
    }

    /// Fails unless the ACL grants one of the `permissions`.
    pub(crate) fn check(&self, acl: &Acl, permissions: i32) -> Result<(), Code> {
        if self.rules.skips_acls || acl.is_public(permissions) {
            return Ok(());
        }

        // The first check of an ACL finds all permissions that it gives to this caller.
        let mut granted = self.granted.borrow_mut();
        let own = *granted.entry(*acl.id()).or_insert_with(|| self.own_permissions(acl));
        if own & permissions != 0 { Ok(()) } else { Err(Code::NoAuth) }
    }

    /// Returns the permissions that the ACL gives to this caller's own identities. Those that it
    /// gives to everybody are not included.
    fn own_permissions(&self, acl: &Acl) -> i32 {
        visits::count(acl.len());
        let own = self.decoded.get_or_init(|| self.identities().collect());
        let first_id_of = |scheme: &'a str| match own.range((scheme, "")..).next() {
            Some(&(found_scheme, id)) if found_scheme == scheme => Some(id),
            _ => None,
        };
        if first_id_of(SUPER).is_some() {
            return ALL;
        }

        // A connection has only one identity of the scheme `ip`.
        let address: Option<IpAddr> = first_id_of("ip").and_then(|id| id.parse().ok());
        let applies = |entry: &&AclEntry| match &*entry.scheme {
            "ip" => match (Network::parse(&entry.id), address) {
                (Some(network), Some(address)) => network.contains(address),
                _ => false,
            },
            "sasl" if !self.rules.has_sasl => false,
            // As in ZooKeeper, the SASL user named `super` matches every entry of this scheme.
            "sasl" => own.contains(&("sasl", &*entry.id)) || own.contains(&("sasl", "super")),
            scheme => own.contains(&(scheme, &*entry.id)),
        };
        permissions_of(acl.iter().filter(applies))
    }

    /// Whether the caller has any identity of this scheme.
    pub(crate) fn has(&self, scheme: &str) -> bool {
        self.identities().any(|(own, _)| own == scheme)
    }

    /// Returns the scheme and the ID of each identity.
    pub(crate) fn identities(&self) -> impl Iterator<Item = (&'a str, &'a str)> + use<'a> {
        let mut reader = Reader(self.identities);
        let mut next = move || std::str::from_utf8(reader.buffer().ok()??).ok();
        std::iter::from_fn(move || next().zip(next()))
    }

    /// Returns the identities that an entry with the scheme `auth` stands for.
    fn users(&self) -> impl Iterator<Item = (&'a str, &'a str)> {
        self.identities().filter(|(scheme, _)| self.is_for_users(scheme))
    }

    /// Fails if the entries with the scheme `auth` in the `requested` ACLs would expand out of
    /// proportion to their request of `request_bytes`. Equal ACLs are stored once, so they count
    /// once. A member checks this before it proposes a write.
    pub(crate) fn check_expansion<'r>(
        &self,
        requested: impl Iterator<Item = &'r [AclEntry]>,
        request_bytes: usize,
    ) -> Result<(), Code> {
        let count_auth =
            |acl: &[AclEntry]| acl.iter().filter(|entry| entry.scheme == "auth").count();
        let distinct: BTreeSet<_> = requested.filter(|acl| count_auth(acl) > 0).collect();
        let auth_entries: usize = distinct.into_iter().map(count_auth).sum();
        if auth_entries == 0 {
            return Ok(());
        }

        // Each such entry becomes one for every user, whose two strings each have a length of four
        // bytes before them.
        let users_bytes: usize = self.users().map(|(scheme, id)| 8 + scheme.len() + id.len()).sum();
        let bytes = auth_entries * users_bytes;
        let bytes_max = EXPANSION_FACTOR_MAX * (request_bytes + self.identities.len());
        if bytes <= bytes_max.min(ACL_BYTES_MAX) { Ok(()) } else { Err(Code::InvalidAcl) }
    }

    /// Returns the ACL to store when a client asks for `requested`. Repeated entries are dropped,
    /// and an entry with the scheme `auth` becomes one entry for each user of the caller.
    ///
    /// Fails if the ACL is empty or too large, if an entry is invalid, or if the ACL uses `auth`
    /// and the caller has no user.
    pub(crate) fn resolve(&self, requested: &[AclEntry]) -> Result<Vec<AclEntry>, Code> {
        let mut acl = Vec::new();
        let mut seen = BTreeSet::new();
        let mut bytes = 0;
        for entry in requested {
            let is_repeated = !seen.insert(entry);
            if is_repeated {
                continue;
            }

            let before = acl.len();
            if entry.scheme == "auth" {
                let permissions = entry.permissions;
                for (scheme, id) in self.users() {
                    acl.push(AclEntry { permissions, scheme: scheme.into(), id: id.into() });
                }
                // The caller has no user.
                if acl.len() == before {
                    return Err(Code::InvalidAcl);
                }
            } else if self.is_valid(entry) {
                acl.push(entry.clone());
            } else {
                return Err(Code::InvalidAcl);
            }

            bytes += acl_bytes(&acl[before..]);
            if bytes > ACL_BYTES_MAX {
                return Err(Code::InvalidAcl);
            }
        }
        if acl.is_empty() { Err(Code::InvalidAcl) } else { Ok(acl) }
    }

    /// Whether `scheme` is enabled and identifies users, so that `auth` expands to its identities.
    fn is_for_users(&self, scheme: &str) -> bool {
        match scheme {
            "digest" => true,
            "sasl" => self.rules.has_sasl,
            "x509" => self.rules.has_x509,
            _ => false,
        }
    }

    /// Whether the entry has an enabled scheme, and an ID of the form that the scheme requires.
    fn is_valid(&self, entry: &AclEntry) -> bool {
        match &*entry.scheme {
            "world" => is_anyone(entry),
            "ip" => Network::parse(&entry.id).is_some(),
            // The form is `user:hash`. As in Java's `split`, colons at the end do not count.
            "digest" => entry.id.trim_end_matches(':').matches(':').count() == 1,
            "x509" => self.rules.has_x509 && entry.id.contains('='),
            // Any ID is valid for `sasl`, if that is enabled. All other schemes are unknown.
            scheme => self.is_for_users(scheme),
        }
    }

    /// Appends the rules as one byte of flags, and then the identities as a buffer.
    pub(crate) fn encode(&self, out: &mut impl BufMut) {
        let mut rules = self.rules;
        let flags = rules.flags().into_iter();
        out.put_u8(flags.fold(0, |bits, flag| bits << 1 | u8::from(*flag)));
        out.put_buffer(Some(self.identities));
    }

    pub(crate) fn decode(reader: &mut Reader<'a>) -> Result<Caller<'a>, Malformed> {
        let mut rules = Rules::default();
        let [bits] = reader.array()?;
        for (place, flag) in rules.flags().into_iter().rev().enumerate() {
            *flag = bits >> place & 1 == 1;
        }
        Ok(Caller::new(rules, reader.buffer()?.unwrap_or_default()))
    }
}

impl Rules {
    /// Returns the fields in the order of their bits in the encoding, from the highest to the
    /// lowest.
    fn flags(&mut self) -> [&mut bool; 7] {
        [
            &mut self.skips_acls,
            &mut self.has_sasl,
            &mut self.has_x509,
            &mut self.has_ttls,
            &mut self.enforces_quotas,
            &mut self.has_reconfig,
            &mut self.allows_one_voter,
        ]
    }
}

fn permissions_of<'e>(entries: impl Iterator<Item = &'e AclEntry>) -> i32 {
    entries.fold(0, |permissions, entry| permissions | entry.permissions)
}

pub(crate) fn is_anyone(entry: &AclEntry) -> bool {
    entry.scheme == "world" && entry.id == "anyone"
}

/// Formats an address as Java does, which never abbreviates IPv6: `::1` is `0:0:0:0:0:0:0:1`.
pub(crate) fn java_address(address: IpAddr) -> String {
    match address.to_canonical() {
        IpAddr::V4(address) => address.to_string(),
        IpAddr::V6(address) => address.segments().map(|segment| format!("{segment:x}")).join(":"),
    }
}

/// The addresses that an entry with the scheme `ip` matches.
#[derive(Clone, Copy)]
struct Network {
    address: IpAddr,
    /// The number of low bits that a match ignores: 8 for `10.0.0.0/24`.
    host_bits: u32,
}

impl Network {
    /// Parses `ADDRESS` or `ADDRESS/BITS`.
    fn parse(text: &str) -> Option<Network> {
        let Some((address, prefix_bits)) = text.split_once('/') else {
            return Some(Network { address: text.parse().ok()?, host_bits: 0 });
        };
        let address: IpAddr = address.parse().ok()?;
        let width: u32 = if address.is_ipv4() { 32 } else { 128 };
        let host_bits = width.checked_sub(prefix_bits.parse().ok()?)?;
        Some(Network { address, host_bits })
    }

    fn contains(self, address: IpAddr) -> bool {
        let difference = match (self.address, address) {
            (IpAddr::V4(one), IpAddr::V4(other)) => u128::from(one.to_bits() ^ other.to_bits()),
            (IpAddr::V6(one), IpAddr::V6(other)) => one.to_bits() ^ other.to_bits(),
            _ => return false,
        };
        // The shift overflows for `::/0`, which ignores all 128 bits.
        difference.checked_shr(self.host_bits).unwrap_or(0) == 0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entry(scheme: &str, id: &str) -> AclEntry {
        AclEntry { permissions: READ, scheme: scheme.into(), id: id.into() }
    }

    fn from(address: &str) -> Identities {
        Identities::of_address(address.parse().expect("it is an address"))
    }

    #[test]
    fn an_address_matches_the_networks_that_contain_it() {
        let may_read = |address, network| {
            let acl = Acl::new(vec![entry("ip", network)]);
            from(address).caller(Rules::default()).check(&acl, READ).is_ok()
        };
        assert!(may_read("10.1.2.3", "10.1.2.3") && may_read("::ffff:10.1.2.3", "10.0.0.0/15"));
        assert!(may_read("10.1.2.3", "9.9.9.9/0") && may_read("fd00::1", "::/0"));
        assert!(!may_read("10.1.2.3", "10.0.0.0/16") && !may_read("10.1.2.3", "::/0"));
        assert!(!may_read("fd00::1", "fd00::2") && !may_read("10.1.2.3", "10.1.2.3/33"));
    }

    #[test]
    fn auth_stands_for_the_users_of_the_connection_and_not_for_its_address() {
        let mut identities = from("10.0.0.1");
        let requested = [entry("auth", "")];
        assert_eq!(identities.caller(Rules::default()).resolve(&requested), Err(Code::InvalidAcl));
        assert!(identities.add("digest", "ann:x") && identities.add("digest", "ann:x"));
        let resolved = identities.caller(Rules::default()).resolve(&requested);
        assert_eq!(resolved, Ok(vec![entry("digest", "ann:x")]));
    }

    #[test]
    fn a_caller_survives_its_encoding() {
        let rules = Rules { has_sasl: true, allows_one_voter: true, ..Rules::default() };
        let mut bytes = Vec::new();
        from("::1").caller(rules).encode(&mut bytes);
        let caller = Caller::decode(&mut Reader(&bytes)).expect("it is whole");
        assert_eq!(caller.rules, rules);
        assert_eq!(caller.identities().collect::<Vec<_>>(), [("ip", "0:0:0:0:0:0:0:1")]);
    }
}
