//! The encoding of a cluster configuration, in entries of type [`crate::EntryType::Configuration`]
//! and in the WAL's segment headers. `docs/internals/log-format.md` describes the layout.
//!
//! Invariants: (1) Decoded bytes encode to themselves. (2) Each list is sorted and without
//! duplicates. (3) No list is longer than [`CONFIGURATION_MEMBERS_MAX`].

use std::collections::BTreeMap;

use jangada_raft::{Configuration, NodeId};

/// The most members in one list, far more than any useful cluster has. The limit bounds the memory
/// that a corrupt count can claim, and the size of a segment header.
pub const CONFIGURATION_MEMBERS_MAX: usize = 256;

/// The version of the encoding.
pub const CONFIGURATION_VERSION: u16 = 1;

/// The flag of a configuration that was forced.
const FORCED: u8 = 1;

/// The most addresses per member. With [`ADDRESS_BYTES_MAX`], it bounds a configuration's size.
pub const MEMBER_ADDRESSES_MAX: usize = 16;

/// The longest address in bytes. A host name has up to 253, plus scheme and port.
pub const ADDRESS_BYTES_MAX: usize = 512;

/// The size of the version, the flags, and the lengths of the four lists and of the addresses.
const FIXED_BYTES: usize = 12;

/// Why bytes are not a configuration.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ConfigurationError {
    /// Written by a version of Jangada that this one does not support.
    #[error(
        "unsupported configuration version {0}, this version of jangada supports \
         {CONFIGURATION_VERSION}; run a newer version"
    )]
    Version(u16),
    /// A list is longer than [`CONFIGURATION_MEMBERS_MAX`].
    #[error("the configuration lists {0} members, more than {CONFIGURATION_MEMBERS_MAX}")]
    Members(u16),
    /// There are fewer or more bytes than the counts require.
    #[error("the configuration needs {expected} bytes, but has {actual}")]
    Length {
        /// The required number of bytes.
        expected: usize,
        /// The actual number of bytes.
        actual: usize,
    },
    /// A list is not sorted, or lists a member twice.
    #[error("the configuration's members are not sorted and unique")]
    Order,
    /// A flag is set that the encoding does not define.
    #[error("the configuration has unknown flags")]
    Flags,
    /// An address is not UTF-8 or too long, or a member has too many.
    #[error(
        "an address in the configuration is not UTF-8 or longer than {ADDRESS_BYTES_MAX} bytes, \
         or a member has more than {MEMBER_ADDRESSES_MAX} addresses"
    )]
    Address,
}

/// Encodes a configuration.
///
/// # Panics
/// If a list is longer than [`CONFIGURATION_MEMBERS_MAX`], not sorted or has duplicates, or an
/// address exceeds its limits. Callers check this before they change the membership.
#[must_use]
pub fn encode_configuration(configuration: &Configuration) -> Vec<u8> {
    let Configuration { voters, outgoing, learners, pending_voters, addresses, forced } =
        configuration;
    let lists = [voters, outgoing, learners, pending_voters];
    let members: usize = lists.iter().map(|list| list.len()).sum();
    let mut bytes = Vec::with_capacity(FIXED_BYTES + 8 * members + 64 * addresses.len());
    bytes.push(u8::try_from(CONFIGURATION_VERSION).expect("the version fits into a byte"));
    bytes.push(if *forced { FORCED } else { 0 });
    for list in lists {
        assert!(is_sorted(list), "configuration invariant 2");
        put_count(&mut bytes, list.len(), CONFIGURATION_MEMBERS_MAX);
    }
    put_count(&mut bytes, addresses.len(), CONFIGURATION_MEMBERS_MAX);
    for member in lists.into_iter().flatten() {
        bytes.extend_from_slice(&member.0.to_le_bytes());
    }
    for (member, addresses) in addresses {
        bytes.extend_from_slice(&member.0.to_le_bytes());
        put_count(&mut bytes, addresses.len(), MEMBER_ADDRESSES_MAX);
        for address in addresses {
            put_count(&mut bytes, address.len(), ADDRESS_BYTES_MAX);
            bytes.extend_from_slice(address.as_bytes());
        }
    }
    bytes
}

/// Decodes a configuration, which must use all of `bytes`.
///
/// # Errors
/// What is wrong with the bytes.
pub fn decode_configuration(bytes: &[u8]) -> Result<Configuration, ConfigurationError> {
    let mut rest = Rest { bytes, length: bytes.len() };
    let [version, flags] = rest.word()?.to_le_bytes();
    if u16::from(version) != CONFIGURATION_VERSION {
        return Err(ConfigurationError::Version(version.into()));
    }
    if flags & !FORCED != 0 {
        return Err(ConfigurationError::Flags);
    }
    let mut counts = [0; 5];
    for count in &mut counts {
        *count = rest.word()?;
    }
    if let Some(count) = counts.iter().find(|c| usize::from(**c) > CONFIGURATION_MEMBERS_MAX) {
        return Err(ConfigurationError::Members(*count));
    }
    // Without addresses, the counts determine the length.
    if counts[4] == 0 {
        let members = counts.iter().map(|c| usize::from(*c)).sum::<usize>();
        let expected = FIXED_BYTES + 8 * members;
        if bytes.len() != expected {
            return Err(ConfigurationError::Length { expected, actual: bytes.len() });
        }
    }
    let mut list = |count: u16| (0..count).map(|_| rest.member()).collect::<Result<Vec<_>, _>>();
    let mut configuration = Configuration {
        voters: list(counts[0])?,
        outgoing: list(counts[1])?,
        learners: list(counts[2])?,
        pending_voters: list(counts[3])?,
        addresses: BTreeMap::new(),
        forced: flags == FORCED,
    };
    for _ in 0..counts[4] {
        let member = rest.member()?;
        let addresses = rest.addresses()?;
        let last = configuration.addresses.last_key_value();
        if last.is_some_and(|(before, _)| member <= *before) {
            return Err(ConfigurationError::Order);
        }
        configuration.addresses.insert(member, addresses);
    }
    if !rest.bytes.is_empty() {
        let expected = bytes.len() - rest.bytes.len();
        return Err(ConfigurationError::Length { expected, actual: bytes.len() });
    }
    let Configuration { voters, outgoing, learners, pending_voters, .. } = &configuration;
    if ![voters, outgoing, learners, pending_voters].into_iter().all(|list| is_sorted(list)) {
        return Err(ConfigurationError::Order);
    }
    Ok(configuration)
}

fn put_count(bytes: &mut Vec<u8>, count: usize, count_max: usize) {
    assert!(count <= count_max, "configuration invariant 3");
    let count = u16::try_from(count).expect("configuration invariant 3");
    bytes.extend_from_slice(&count.to_le_bytes());
}

/// A cursor over the bytes that are not decoded yet. `length` is the total, for error messages.
struct Rest<'a> {
    bytes: &'a [u8],
    length: usize,
}

impl<'a> Rest<'a> {
    fn take(&mut self, count: usize) -> Result<&'a [u8], ConfigurationError> {
        let Some((taken, rest)) = self.bytes.split_at_checked(count) else {
            let expected = self.length - self.bytes.len() + count;
            return Err(ConfigurationError::Length { expected, actual: self.length });
        };
        self.bytes = rest;
        Ok(taken)
    }

    fn word(&mut self) -> Result<u16, ConfigurationError> {
        let taken = self.take(2)?;
        Ok(u16::from_le_bytes(taken.try_into().expect("two bytes")))
    }

    fn member(&mut self) -> Result<NodeId, ConfigurationError> {
        let taken = self.take(8)?;
        Ok(NodeId(u64::from_le_bytes(taken.try_into().expect("eight bytes"))))
    }

    fn addresses(&mut self) -> Result<Vec<String>, ConfigurationError> {
        let count = self.word()?;
        if usize::from(count) > MEMBER_ADDRESSES_MAX {
            return Err(ConfigurationError::Address);
        }
        let mut addresses = Vec::with_capacity(usize::from(count));
        for _ in 0..count {
            let length = usize::from(self.word()?);
            if length > ADDRESS_BYTES_MAX {
                return Err(ConfigurationError::Address);
            }
            let text = std::str::from_utf8(self.take(length)?);
            addresses.push(text.map_err(|_| ConfigurationError::Address)?.to_owned());
        }
        Ok(addresses)
    }
}

fn is_sorted(list: &[NodeId]) -> bool {
    list.windows(2).all(|pair| pair[0] < pair[1])
}
