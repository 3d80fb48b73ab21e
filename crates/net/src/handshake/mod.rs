//! The handshake, without I/O: identities, connection class and version.
//!
//! The dialer sends a [`Hello`]. The acceptor sends a [`Reply`]: a welcome, or a rejection whose
//! reason both sides can log. After a welcome, it may still end the connection with a rejection if
//! it receives an invalid message. If both sides have keys, each proves its own before the reply
//! (`proof.rs`).
//!
//! Invariants:
//! 1. The first fields of hello and reply keep their positions in all later versions. Any two
//!    versions can thus tell each other that they have none in common. Later versions append
//!    fields.
//! 2. A connection uses the highest version that both sides support. It is rejected only if there
//!    is none.
//! 3. A member trusts nothing on a connection before the handshake has succeeded.

mod boots;
mod claim;
mod known_peer;
mod proof;
mod record;
mod refusal;

use std::net::SocketAddr;

use jangada_raft::NodeId;

use crate::ConnectionClass;

pub use crate::wire::{NEWEST_VERSION, OLDEST_VERSION};
pub use boots::{Boot, DialStart};
pub use claim::Claim;
pub use known_peer::KnownPeer;
pub(crate) use proof::Challenge;
pub use proof::{Offer, PeerKey, PublicKey};
pub use record::{
    Advertised, DESCRIPTION_BYTES_MAX, HELLO_ADDRESSES_BYTES_MAX, HELLO_BYTES, Hello, MAGIC,
    RECORD_BYTES_MAX, REPLY_BYTES, RecordError, Reply, checksum_of,
};
pub(crate) use record::{decode_addresses, finish, put_addresses, split_record_of, start_with};
pub use refusal::{Refusal, RefusalCode};

/// This member's identity, as sent in every handshake.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Identity {
    /// The cluster ID.
    pub cluster: u64,
    /// The member ID.
    pub member: NodeId,
    /// Identifies the member's data directory. It changes if the directory is lost or emptied.
    pub incarnation: u64,
    /// Identifies the run of the member's process, so that peers can tell a restart from a
    /// reconnection.
    pub boot_id: u64,
    /// The oldest supported version.
    pub oldest: u16,
    /// The newest supported version.
    pub newest: u16,
    /// The highest feature level that this program supports.
    pub level: u16,
    /// The number of starts on the member's data directory; 0 if they are not counted.
    pub boots: u32,
}

/// The other side of a successful handshake.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct PeerIdentity {
    /// The member ID.
    pub member: NodeId,
    /// The incarnation of its data directory.
    pub incarnation: u64,
    /// The boot ID of its process.
    pub boot_id: u64,
    /// The connection's class.
    pub class: ConnectionClass,
    /// The negotiated protocol version.
    pub version: u16,
    /// The highest feature level that the other side's program supports; 0 if unknown.
    pub level: u16,
    /// The number of starts on the other side's data directory; 0 if unknown.
    pub boots: u32,
    /// The key that the other side has proven, if any.
    pub key: Option<PublicKey>,
}

impl Hello {
    /// The dialer's start, for comparison with earlier ones.
    #[must_use]
    pub fn boot(&self) -> Boot {
        Boot { count: self.boots, boot_id: self.boot_id }
    }
}

impl PeerIdentity {
    /// The other side's start, for comparison with earlier ones.
    #[must_use]
    pub fn boot(&self) -> Boot {
        Boot { count: self.boots, boot_id: self.boot_id }
    }
}

/// What a member knows about another one before a handshake.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Known {
    /// It is not a member of this cluster.
    Stranger,
    /// The log does not list it, but its addition may not have arrived here yet. It is accepted
    /// because it names an address that this member has its own reason to dial, such as one in its
    /// flags. The value is its first known incarnation, if any.
    Guest(Option<u64>),
    /// It was removed.
    Removed,
    /// It runs on an older image of its data directory: another of its processes was met with this
    /// boot count, and its own is no higher.
    OlderImage(u32),
    /// It runs on a clone of the data directory, at the same time as the original.
    ClonedDirectory {
        /// The address from which the clone dials.
        here: SocketAddr,
        /// The address at which the original was met.
        other: SocketAddr,
    },
    /// It has not proven the key of the member that it claims to be.
    Unproven,
    /// A member, with its first known incarnation, if any.
    Member(Option<u64>),
}

/// Decides whether the acceptor `identity` accepts a dialer, given what is `known` about that. If
/// the hello has a key, the caller must have verified the dialer's proof. Of several reasons for a
/// rejection, the first below is named, because it tells the operator most.
///
/// # Errors
/// The reason for the rejection.
pub fn check_hello(
    identity: &Identity,
    hello: &Hello,
    known: Known,
) -> Result<PeerIdentity, Refusal> {
    // The hello must come from another member of this cluster, and be meant for this one.
    if hello.cluster != identity.cluster {
        return Err(Refusal::cluster(hello.from, hello.cluster, identity));
    }
    if hello.from == identity.member {
        return Err(Refusal::own_id(identity));
    }
    if hello.to != identity.member {
        return Err(Refusal::wrong_member(hello.from, hello.to, identity));
    }

    // Whether the dialer has met the acceptor with another data directory than its present one.
    let acceptor_has_changed =
        hello.to_incarnation.is_some_and(|expected| expected != identity.incarnation);

    let expected_of_dialer = match known {
        Known::Member(incarnation) => incarnation,
        // The log does not list a guest, so only its hello can say where to dial it back.
        Known::Guest(incarnation) if !hello.addresses.is_empty() => incarnation,
        Known::Removed => return Err(Refusal::removed(hello.from, identity)),
        Known::Unproven => return Err(Refusal::unproven(hello.from, identity.member)),
        Known::OlderImage(boots) => {
            return Err(Refusal::older_image(hello.from, boots, identity.member));
        }
        Known::ClonedDirectory { here, other } => {
            return Err(Refusal::cloned(hello.from, here, other, identity.member));
        }
        // The acceptor may have lost its disk, and with it the knowledge of this member.
        Known::Guest(_) | Known::Stranger if acceptor_has_changed => {
            return Err(Refusal::forgotten_member(hello.from, identity));
        }
        Known::Guest(_) | Known::Stranger => {
            return Err(Refusal::unknown_member(hello.from, identity));
        }
    };

    // A member with a new data directory has forgotten its votes and entries, so neither side may
    // have changed its incarnation since the other has met it.
    let dialer_has_changed =
        expected_of_dialer.is_some_and(|expected| expected != hello.incarnation);
    if dialer_has_changed {
        return Err(Refusal::wiped(hello.from, identity));
    }
    if acceptor_has_changed {
        return Err(Refusal::incarnation(identity.member, hello.from));
    }

    let version = common_version((hello.oldest, hello.newest), (identity.oldest, identity.newest))
        .ok_or_else(|| Refusal::version(hello, identity))?;
    let class =
        ConnectionClass::of(hello.class_number).ok_or_else(|| Refusal::class(hello, identity))?;
    Ok(PeerIdentity {
        member: hello.from,
        incarnation: hello.incarnation,
        boot_id: hello.boot_id,
        class,
        version,
        level: hello.level,
        boots: hello.boots,
        key: hello.offer.map(|offer| offer.key),
    })
}

/// The dialer's decision about the reply to its `hello`. The result has no key, which the caller
/// adds if the acceptor has proven one.
///
/// # Errors
/// The acceptor's rejection, or why the welcome is not accepted.
pub fn check_welcome(
    identity: &Identity,
    hello: &Hello,
    reply: &Reply,
) -> Result<PeerIdentity, Refusal> {
    if reply.code != 0 {
        return Err(Refusal::from_reply(reply));
    }
    let class =
        ConnectionClass::of(hello.class_number).ok_or_else(|| Refusal::class(hello, identity))?;

    let is_wanted_member = reply.cluster == identity.cluster && reply.member == hello.to;
    let is_supported_version = (identity.oldest..=identity.newest).contains(&reply.version);
    if !is_wanted_member || !is_supported_version {
        return Err(Refusal::welcome(hello.to));
    }

    // An acceptor with a new data directory has forgotten its votes and entries.
    if hello.to_incarnation.is_some_and(|wanted| wanted != reply.incarnation) {
        return Err(Refusal::incarnation(hello.to, identity.member));
    }

    Ok(PeerIdentity {
        member: reply.member,
        incarnation: reply.incarnation,
        boot_id: reply.boot_id,
        class,
        version: reply.version,
        level: reply.level,
        boots: reply.boots,
        key: None,
    })
}

/// The highest version in both ranges, each given as oldest and newest.
#[must_use]
pub fn common_version(one: (u16, u16), other: (u16, u16)) -> Option<u16> {
    let oldest = one.0.max(other.0);
    let newest = one.1.min(other.1);
    (oldest <= newest).then_some(newest)
}

impl Hello {
    /// Whether this hello is a *probe*, which only asks who the acceptor `identity` is. A probe has
    /// the dialer's ID in both `from` and `to`, so every acceptor rejects it, and the rejection
    /// contains the acceptor's member ID. A process may reach itself that way, but a second process
    /// with the acceptor's ID is an error, and not a probe.
    #[must_use]
    pub fn is_probe_of(&self, identity: &Identity) -> bool {
        let is_copy = self.from == identity.member && self.boot_id != identity.boot_id;
        self.from == self.to && self.cluster == identity.cluster && !is_copy
    }
}

impl Identity {
    /// The hello with which this member dials `to`. `incarnation` is the first known one of that
    /// member, if any.
    #[must_use]
    pub fn hello(&self, to: NodeId, incarnation: Option<u64>, class: ConnectionClass) -> Hello {
        Hello {
            oldest: self.oldest,
            newest: self.newest,
            class_number: class as u8,
            cluster: self.cluster,
            from: self.member,
            to,
            incarnation: self.incarnation,
            boot_id: self.boot_id,
            to_incarnation: incarnation,
            level: self.level,
            boots: self.boots,
            addresses: Vec::new(),
            replaces: 0,
            offer: None,
        }
    }

    /// The reply that accepts a dialer.
    #[must_use]
    pub fn welcome(&self, version: u16) -> Reply {
        self.reply(0, version, String::new())
    }

    /// The reply that rejects a dialer, or ends its connection.
    #[must_use]
    pub fn refuse(&self, refusal: &Refusal) -> Reply {
        let reply = self.reply(refusal.code.number(), 0, refusal.description.clone());
        match refusal.code {
            RefusalCode::OlderImage { boots } => Reply { boots, ..reply },
            _ => reply,
        }
    }

    /// This identity as shown in a rejection to a dialer that has not proven to be a known member:
    /// without incarnation, boot ID and boot count.
    #[must_use]
    pub(crate) fn redacted(self) -> Identity {
        Identity { incarnation: 0, boot_id: 0, boots: 0, ..self }
    }

    fn reply(&self, code: u8, version: u16, description: String) -> Reply {
        Reply {
            code,
            version,
            oldest: self.oldest,
            newest: self.newest,
            cluster: self.cluster,
            member: self.member,
            incarnation: self.incarnation,
            boot_id: self.boot_id,
            level: self.level,
            boots: self.boots,
            description,
        }
    }
}

impl ConnectionClass {
    /// All connection classes.
    pub const ALL: [ConnectionClass; 3] =
        [ConnectionClass::Control, ConnectionClass::Entries, ConnectionClass::Snapshots];

    /// The connection class with this number.
    #[must_use]
    pub fn of(number: u8) -> Option<ConnectionClass> {
        ConnectionClass::ALL.into_iter().find(|class| *class as u8 == number)
    }
}

impl std::fmt::Display for ConnectionClass {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            ConnectionClass::Control => "control",
            ConnectionClass::Entries => "entries",
            ConnectionClass::Snapshots => "snapshots",
        })
    }
}
