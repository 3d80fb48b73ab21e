//! Why a connection is rejected. The reason names both members, so that it makes sense in either
//! log.
//!
//! The *dialer* opens a connection and sends a *hello*. The *acceptor* replies with a *welcome* or
//! a rejection.

use std::net::SocketAddr;

use jangada_raft::NodeId;

use super::{Hello, Identity, RecordError, Reply};
use crate::wire::DecodeError;

/// Why a connection is rejected.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
#[non_exhaustive]
pub enum RefusalCode {
    /// The members belong to different clusters.
    Cluster,
    /// The dialer wanted another member.
    WrongMember,
    /// The acceptor does not know the dialer.
    UnknownMember,
    /// The dialer claims the acceptor's own member ID.
    OwnId,
    /// The dialer knows the acceptor with another data directory.
    Incarnation,
    /// The two sides have no common version.
    Version,
    /// The acceptor does not know the connection class.
    ConnectionClass,
    /// A handshake or message is invalid.
    Malformed,
    /// The dialer was removed from the cluster.
    Removed,
    /// The acceptor knows the dialer with another data directory.
    Wiped,
    /// The connection could not be secured. This code is never sent.
    Insecure,
    /// The dialer runs on a clone of the member's data directory, and the original runs too.
    ClonedDirectory,
    /// The acceptor is about to exit, for the given reason.
    Ending,
    /// One side has not proven its key.
    Unproven,
    /// The dialer's data directory lacks a start that the acceptor has met.
    OlderImage {
        /// The boot count of that start.
        boots: u32,
    },
    /// An unknown code.
    Other,
}

/// A rejection, with a code for programs and a reason for people.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("{description}")]
pub struct Refusal {
    /// The code.
    pub code: RefusalCode,
    /// The problem and its remedy.
    pub description: String,
}

impl RefusalCode {
    /// Whether dialling again cannot help, so that the rejected member itself must act: it recovers
    /// if it is an older image, and otherwise stops. Whose word suffices for that is the member's
    /// decision. For `Wiped`, one with committed entries waits for a majority of the voters.
    pub(crate) fn is_final(self) -> bool {
        use RefusalCode::{ClonedDirectory, OlderImage, Removed, Wiped};
        matches!(self, Removed | Wiped | ClonedDirectory | OlderImage { .. })
    }

    /// The code's number on the wire.
    #[must_use]
    pub fn number(self) -> u8 {
        match self {
            RefusalCode::Cluster => 1,
            RefusalCode::WrongMember => 2,
            RefusalCode::UnknownMember => 3,
            RefusalCode::OwnId => 4,
            RefusalCode::Incarnation => 5,
            RefusalCode::Version => 6,
            RefusalCode::ConnectionClass => 7,
            RefusalCode::Malformed => 8,
            RefusalCode::Removed => 9,
            RefusalCode::Wiped => 10,
            RefusalCode::Insecure => 11,
            RefusalCode::ClonedDirectory => 12,
            RefusalCode::Ending => 13,
            RefusalCode::Unproven => 14,
            RefusalCode::OlderImage { .. } => 15,
            RefusalCode::Other => 255,
        }
    }

    /// The code that a reply carries.
    #[must_use]
    pub fn of_reply(reply: &Reply) -> RefusalCode {
        match RefusalCode::of(reply.code) {
            RefusalCode::OlderImage { .. } => RefusalCode::OlderImage { boots: reply.boots },
            code => code,
        }
    }

    /// The code with this number, without the values that a reply adds to it. The number of
    /// [`RefusalCode::Insecure`] counts as unknown, because no member sends it.
    #[must_use]
    pub fn of(number: u8) -> RefusalCode {
        match number {
            1 => RefusalCode::Cluster,
            2 => RefusalCode::WrongMember,
            3 => RefusalCode::UnknownMember,
            4 => RefusalCode::OwnId,
            5 => RefusalCode::Incarnation,
            6 => RefusalCode::Version,
            7 => RefusalCode::ConnectionClass,
            8 => RefusalCode::Malformed,
            9 => RefusalCode::Removed,
            10 => RefusalCode::Wiped,
            12 => RefusalCode::ClonedDirectory,
            13 => RefusalCode::Ending,
            14 => RefusalCode::Unproven,
            15 => RefusalCode::OlderImage { boots: 0 },
            _ => RefusalCode::Other,
        }
    }
}

impl Refusal {
    pub(super) fn cluster(dialer: NodeId, cluster: u64, acceptor: &Identity) -> Refusal {
        let member = acceptor.member;
        let own = acceptor.cluster;
        Refusal {
            code: RefusalCode::Cluster,
            description: format!(
                "member {dialer} of cluster {cluster:x} dialled member {member} of cluster \
                 {own:x}; check the peer addresses, and that all members were started with the \
                 same initial members and cluster ID or token; after a restore, every member must \
                 have been restored from the same file; if a new member was first started as an \
                 initial member, empty its data directory and let it join"
            ),
        }
    }

    pub(super) fn own_id(acceptor: &Identity) -> Refusal {
        let member = acceptor.member;
        Refusal {
            code: RefusalCode::OwnId,
            description: format!(
                "member {member} was dialled by a member with its own id {member}; either a peer \
                 address leads back to the member itself, or two processes run as the same member"
            ),
        }
    }

    pub(super) fn wrong_member(dialer: NodeId, wanted: NodeId, acceptor: &Identity) -> Refusal {
        let member = acceptor.member;
        Refusal {
            code: RefusalCode::WrongMember,
            description: format!(
                "member {dialer} looked for member {wanted} and met member {member}; unless \
                 member {wanted} has just been replaced, correct its peer address"
            ),
        }
    }

    pub(super) fn unknown_member(dialer: NodeId, acceptor: &Identity) -> Refusal {
        let member = acceptor.member;
        Refusal {
            code: RefusalCode::UnknownMember,
            description: format!(
                "member {member} does not know member {dialer}, which dialled it; add the member \
                 to the cluster, or stop it if it was removed; if it was added while member \
                 {member} was down, restart member {member} with a current member list (in \
                 the server, --initial-cluster, and once --peer-proof=false if the new member has \
                 the address of an old one)"
            ),
        }
    }

    /// Rejects an unknown dialer that claims to have met the acceptor with another data directory.
    /// The acceptor cannot verify this claim, so it only reports the claim, and keeps running.
    pub(super) fn forgotten_member(dialer: NodeId, acceptor: &Identity) -> Refusal {
        let member = acceptor.member;
        Refusal {
            code: RefusalCode::UnknownMember,
            description: format!(
                "member {member} does not know member {dialer}, which claims to have met it with \
                 another data directory; if member {member} has lost its disk, this is a \
                 SPLIT BRAIN: stop it now, remove it, and add it again with an empty data directory"
            ),
        }
    }

    pub(super) fn removed(dialer: NodeId, acceptor: &Identity) -> Refusal {
        let member = acceptor.member;
        Refusal {
            code: RefusalCode::Removed,
            description: format!(
                "member {dialer}, which dialled member {member}, was removed from the cluster; stop \
                 it; if this cluster was forced, that member may hold writes which the cluster \
                 lacks, so keep its data until you have chosen one history; otherwise empty its \
                 data directory and add it as a new member"
            ),
        }
    }

    /// One side has not proven its key. `claimed` is the member ID that this side claims, and
    /// `peer` is the other side.
    pub(crate) fn unproven(claimed: NodeId, peer: NodeId) -> Refusal {
        Refusal {
            code: RefusalCode::Unproven,
            description: format!(
                "what runs as member {claimed} has not proven to member {peer} that it is that \
                 member; if it is, put back the file peer-key of its log's directory; if that is \
                 lost, replace the member (or, in the server, start the others with \
                 --peer-proof=false); if it is not that member, restrict access to the peer port"
            ),
        }
    }

    /// Like [`Refusal::incarnation`], but sent to the member that has changed, with a
    /// [final](RefusalCode::is_final) code that makes it stop.
    pub(super) fn wiped(dialer: NodeId, acceptor: &Identity) -> Refusal {
        Refusal { code: RefusalCode::Wiped, ..Refusal::incarnation(dialer, acceptor.member) }
    }

    /// The member `changed` has another data directory than when `peer` met it.
    pub(crate) fn incarnation(changed: NodeId, peer: NodeId) -> Refusal {
        Refusal {
            code: RefusalCode::Incarnation,
            description: format!(
                "member {peer} met member {changed} with another data directory before; give \
                 member {changed} its data directory back, or remove it from the cluster and add \
                 it as a new member; if several members have lost their data, this may be a \
                 SPLIT BRAIN: stop them, and keep the data of member {peer}"
            ),
        }
    }

    /// `peer` has met a start of `member` with the boot count `boots`, and the present data
    /// directory of `member` lacks that start.
    pub(super) fn older_image(member: NodeId, boots: u32, peer: NodeId) -> Refusal {
        Refusal {
            code: RefusalCode::OlderImage { boots },
            description: format!(
                "member {member} runs on an older copy of its data directory: member {peer} has \
                 met a later state of it; it is accepted once it has begun to recover"
            ),
        }
    }

    /// Rejects the clone of `member` at `here`, because `peer` has met the original at `other`.
    pub(super) fn cloned(
        member: NodeId,
        here: SocketAddr,
        other: SocketAddr,
        peer: NodeId,
    ) -> Refusal {
        Refusal {
            code: RefusalCode::ClonedDirectory,
            description: format!(
                "member {member} at {here} runs on a clone of its data directory: member {peer} \
                 has met another process of it at {other}, which runs at the same time; stop the \
                 clone, and keep its data until the cluster is healthy without it"
            ),
        }
    }

    pub(super) fn version(hello: &Hello, acceptor: &Identity) -> Refusal {
        Refusal {
            code: RefusalCode::Version,
            description: format!(
                "member {} speaks versions {} to {} of the protocol between members and member {} \
                 speaks {} to {}; upgrade the older one, step by step if need be",
                hello.from,
                hello.oldest,
                hello.newest,
                acceptor.member,
                acceptor.oldest,
                acceptor.newest
            ),
        }
    }

    pub(super) fn class(hello: &Hello, acceptor: &Identity) -> Refusal {
        Refusal {
            code: RefusalCode::ConnectionClass,
            description: format!(
                "member {} opened a connection of class {}, which member {} does not know; upgrade member {}",
                hello.from, hello.class_number, acceptor.member, acceptor.member
            ),
        }
    }

    pub(super) fn welcome(wanted: NodeId) -> Refusal {
        Refusal {
            code: RefusalCode::Malformed,
            description: format!(
                "the welcome that was to come from member {wanted} names another member, cluster \
                 or version; check what answers at its peer address"
            ),
        }
    }

    pub(crate) fn from_reply(reply: &Reply) -> Refusal {
        let code = RefusalCode::of_reply(reply);
        if reply.description.is_empty() {
            let description =
                format!("member {} gave no reason but code {}", reply.member, reply.code);
            return Refusal { code, description };
        }
        Refusal { code, description: reply.description.clone() }
    }

    pub(crate) fn record(error: RecordError) -> Refusal {
        Refusal {
            code: RefusalCode::Malformed,
            description: format!("{error}; check what is connected to the peer address"),
        }
    }

    /// The reason with which `to` closes a connection on which `from` has sent an invalid message.
    pub(crate) fn message(from: NodeId, to: NodeId, error: DecodeError) -> Refusal {
        let remedy = match error {
            DecodeError::Term(_) => {
                "check that the program which sent it is that member; if it is, replace the member: \
                 remove it, and add it again with an empty data directory"
            }
            _ => {
                "the connection is reopened; if this happens again, check the network between the two \
                 members, and their memory"
            }
        };
        Refusal {
            code: RefusalCode::Malformed,
            description: format!(
                "member {to} closes a connection of member {from}: {error}; {remedy}"
            ),
        }
    }
}
