//! What a rejected hello says about the address at which it has arrived.
//!
//! A server that has lost its disk knows nothing of its former cluster, and would begin a new one.
//! But the members of that cluster keep dialling its address. It must reject them, because it does
//! not know them, and their hellos are the only sign that it has.

use jangada_raft::NodeId;

use super::{Hello, Identity, RefusalCode};

/// A member of some cluster expects a peer at this member's address, and is no peer of this member.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct Claim {
    /// The member that has dialled.
    pub by: NodeId,
    /// Its cluster ID.
    pub cluster: u64,
    /// Whether it has met a member at this address, with another data directory than the present
    /// one. If not, it may only have been given a wrong address.
    pub has_met: bool,
    /// Whether it has shown a certificate for its own host. Any program can make the other claims.
    pub is_proven: bool,
}

impl Claim {
    /// The claim in a `hello` that the `acceptor` has rejected with `code`, if it has one.
    #[must_use]
    pub fn of(acceptor: &Identity, hello: &Hello, code: RefusalCode) -> Option<Claim> {
        use RefusalCode::{Cluster, UnknownMember, WrongMember};
        let is_probe = hello.from == hello.to;
        if is_probe || !matches!(code, Cluster | UnknownMember | WrongMember) {
            return None;
        }
        let has_met = hello.to_incarnation.is_some_and(|met| met != acceptor.incarnation);
        Some(Claim { by: hello.from, cluster: hello.cluster, has_met, is_proven: false })
    }
}
