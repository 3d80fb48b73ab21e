//! The order of `jangada init`, which tells a first start from the loss of all disks.
//!
//! Servers that join automatically have the same flags at every start, so only a person, or a job
//! that runs once, can say that an empty cluster is wanted. An order must not linger, or it would
//! begin a cluster after a later loss. So it is kept only in memory, and only for as long as the
//! command repeats it.
//!
//! The server that gets the order first asks the witnesses itself. Only then does it *confirm* the
//! order, and show it to the other servers, one of which may bootstrap the cluster. So a cluster
//! that it meets before is a reason to refuse, and one that it meets later is the result.

use std::collections::BTreeSet;
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use ring::hmac;
use serde::{Deserialize, Serialize};

/// For how long an order counts after it was last repeated. The command repeats it several times a
/// second.
const ORDER_LIFETIME: Duration = Duration::from_secs(3);

/// The name under which [`InitOrder::without`] lists the backup location.
pub const BACKUPS_WITNESS: &str = "backups";

/// The operator's word that there has never been a cluster.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct InitOrder {
    /// The witnesses that need not answer: servers by their names, or [`BACKUPS_WITNESS`].
    pub without: BTreeSet<String>,
}

/// An order on its way over the network.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct InitRequest {
    /// The order.
    pub init: InitOrder,
    /// The [ticket](super::Newcomer::ticket) of the wait for which it is meant. A request that
    /// somebody has recorded is thus void after a restart.
    pub ticket: u64,
}

impl InitRequest {
    /// Proves to a server that the sender of the encoded `request` has the cluster's secret.
    #[must_use]
    pub fn sign(secret: &[u8], request: &[u8]) -> String {
        STANDARD.encode(hmac::sign(&key_of(secret), request))
    }

    /// Whether [`InitRequest::sign`] has made this `signature`. Without a secret, nothing is
    /// signed.
    #[must_use]
    pub fn is_signed(secret: &[u8], request: &[u8], signature: &[u8]) -> bool {
        let is_right = |tag: Vec<u8>| hmac::verify(&key_of(secret), request, &tag).is_ok();
        !secret.is_empty() && STANDARD.decode(signature).is_ok_and(is_right)
    }
}

/// A key of its own, so that no signature counts as a part of a visit.
fn key_of(secret: &[u8]) -> hmac::Key {
    let derived = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, secret), b"jangada init");
    hmac::Key::new(hmac::HMAC_SHA256, derived.as_ref())
}

/// How far an order has come.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum InitStage {
    /// A witness has yet to answer.
    Waiting,
    /// A witness knows of a cluster.
    Refused,
    /// The order is confirmed.
    Begun,
    /// The server serves clients.
    Serving,
}

/// A server's answer to an order.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct InitProgress {
    /// How far the order has come.
    pub stage: InitStage,
    /// What the server waits for, or why it refuses. It may be empty.
    pub reason: String,
}

/// What a server knows about its data, as far as an order is concerned.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(super) enum ServerState {
    /// It has not looked at its directory, or has not heard of a cluster.
    #[default]
    Unaware,
    /// It has no data, but one of its witnesses knows of a cluster.
    KnowsCluster,
    /// It has a member.
    HasData,
    /// That member serves clients.
    Serves,
}

/// The order that a server has received last.
#[derive(Debug, Default)]
pub(super) struct Orders {
    pub(super) server: ServerState,
    /// The order, and the time at which it lapses.
    order: Option<(InitOrder, Duration)>,
    /// Whether the witnesses have agreed when they were last asked.
    is_confirmed: bool,
    /// Whether they have ever agreed to this order.
    was_confirmed: bool,
}

impl Orders {
    /// Takes or repeats an order.
    pub(super) fn receive(&mut self, order: InitOrder, now: Duration) -> InitStage {
        if self.current(now) != Some(&order) {
            *self = Orders { server: self.server, ..Orders::default() };
        }

        let stage = match (self.was_confirmed, self.server) {
            (true, ServerState::Serves) => InitStage::Serving,
            (true, _) => InitStage::Begun,
            (false, ServerState::Unaware) => InitStage::Waiting,
            (false, _) => InitStage::Refused,
        };
        self.order = (stage != InitStage::Refused).then_some((order, now + ORDER_LIFETIME));
        stage
    }

    /// The order, unless it has lapsed.
    pub(super) fn current(&self, now: Duration) -> Option<&InitOrder> {
        self.order.as_ref().filter(|(_, until)| now < *until).map(|(order, _)| order)
    }

    /// The order that other servers may act on.
    pub(super) fn confirmed(&self, now: Duration) -> Option<&InitOrder> {
        self.current(now).filter(|_| self.is_confirmed)
    }

    /// Notes that the witnesses agree to a first start under `order`, or that they no longer do.
    pub(super) fn confirm(&mut self, order: Option<&InitOrder>) {
        let own = self.order.as_ref().map(|(own, _)| own);
        self.is_confirmed = own.is_some() && own == order;
        self.was_confirmed |= self.is_confirmed;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: Duration = Duration::from_secs(100);

    #[test]
    fn an_order_lapses_unless_it_is_repeated() {
        let (mut orders, order) = (Orders::default(), InitOrder::default());
        assert_eq!(orders.receive(order.clone(), NOW), InitStage::Waiting);
        assert_eq!(orders.confirmed(NOW), None);
        orders.confirm(Some(&order));
        assert_eq!(orders.confirmed(NOW), Some(&order));
        assert_eq!(orders.confirmed(NOW + ORDER_LIFETIME), None);
        assert_eq!(orders.receive(order, NOW + ORDER_LIFETIME), InitStage::Waiting);
    }

    #[test]
    fn a_cluster_refuses_an_order_unless_the_order_has_begun_it() {
        let (mut orders, order) = (Orders::default(), InitOrder::default());
        orders.receive(order.clone(), NOW);
        orders.server = ServerState::KnowsCluster;
        assert_eq!(orders.receive(order.clone(), NOW), InitStage::Refused);
        assert_eq!(orders.current(NOW), None);

        orders.server = ServerState::Unaware;
        orders.receive(order.clone(), NOW);
        orders.confirm(Some(&order));
        orders.server = ServerState::KnowsCluster;
        assert_eq!(orders.receive(order.clone(), NOW), InitStage::Begun);
        orders.server = ServerState::Serves;
        assert_eq!(orders.receive(order, NOW), InitStage::Serving);
    }

    #[test]
    fn only_the_secret_signs_an_order() {
        let signature = InitRequest::sign(b"secret", b"order");
        assert!(InitRequest::is_signed(b"secret", b"order", signature.as_bytes()));
        assert!(!InitRequest::is_signed(b"secret", b"other", signature.as_bytes()));
        assert!(!InitRequest::is_signed(b"other", b"order", signature.as_bytes()));
        assert!(!InitRequest::is_signed(
            b"",
            b"order",
            InitRequest::sign(b"", b"order").as_bytes()
        ));
    }
}
