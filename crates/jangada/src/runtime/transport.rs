//! The built-in transport over TCP, or the application's.

use std::collections::BTreeMap;
use std::io;
use std::time::Duration;

use jangada_net::custom::{CustomTransport, PeerTransport};
use jangada_net::handshake::{Boot, PublicKey};
use jangada_net::transport::EventHandler;
use jangada_net::{PeerListener, PeerMessage, PeerStats, Route, SendError, TransportConfig};
use jangada_raft::{NodeId, Term};

use crate::identity::peers::Contacts;
use crate::machine::applied_state::PeerIncarnations;
use crate::member::Options;

/// What a transport is started from.
pub(super) enum TransportSource {
    Tcp(Vec<PeerListener>),
    Custom(Box<dyn PeerTransport>),
}

/// A running transport of either kind. Calls that only TCP supports do nothing on a custom one.
pub(super) enum Transport {
    Tcp(jangada_net::Transport),
    Custom(CustomTransport),
}

impl Transport {
    pub(super) fn start(
        config: TransportConfig,
        carrier: TransportSource,
        options: &Options,
        incarnations: &PeerIncarnations,
        boots: &BTreeMap<NodeId, Boot>,
        sink: EventHandler,
    ) -> io::Result<Transport> {
        match carrier {
            TransportSource::Tcp(listeners) => {
                let tcp = jangada_net::Transport::start(config, listeners, sink)?;
                incarnations
                    .iter()
                    .for_each(|(peer, expected)| tcp.expect_incarnation(peer, Some(expected)));
                boots.iter().for_each(|(peer, boot)| tcp.remember_boot(*peer, *boot));
                Ok(Transport::Tcp(tcp))
            }
            TransportSource::Custom(carrier) => {
                let interval = Duration::from_micros(options.heartbeat_interval_us);
                // The longest election timeout: a peer that is down must not shorten it.
                let silence = Duration::from_micros(2 * options.election_timeout_us);
                let custom = CustomTransport::start(config, carrier, interval, silence, sink)?;
                incarnations
                    .iter()
                    .for_each(|(peer, expected)| custom.expect_incarnation(peer, expected));
                Ok(Transport::Custom(custom))
            }
        }
    }

    pub(super) fn send(
        &self,
        to: NodeId,
        route: Route,
        message: &PeerMessage,
    ) -> Result<(), SendError> {
        match self {
            Transport::Tcp(tcp) => tcp.send_routed(to, route, message),
            Transport::Custom(custom) => custom.send_routed(to, route, message),
        }
    }

    pub(super) fn flush(&self) {
        if let Transport::Tcp(tcp) = self {
            tcp.flush();
        }
    }

    pub(super) fn set_accepted_term_max(&self, term: Term) {
        match self {
            Transport::Tcp(tcp) => tcp.set_accepted_term_max(term),
            Transport::Custom(custom) => custom.set_accepted_term_max(term),
        }
    }

    pub(super) fn set_contacts(&self, contacts: Contacts) {
        match self {
            Transport::Tcp(tcp) => {
                tcp.set_peers(contacts.peers, contacts.removed);
                tcp.set_replaced_addresses(contacts.replaces);
                if let Some(member_list) = contacts.member_list {
                    tcp.set_member_list(member_list);
                }
            }
            Transport::Custom(custom) => custom.set_peers(contacts.peers, contacts.removed),
        }
    }

    pub(super) fn raise_boot_count(&self, boots: u32) {
        if let Transport::Tcp(tcp) = self {
            tcp.raise_boot_count(boots);
        }
    }

    pub(super) fn keys(&self) -> BTreeMap<NodeId, PublicKey> {
        match self {
            Transport::Tcp(tcp) => tcp.keys(),
            Transport::Custom(_) => BTreeMap::new(),
        }
    }

    pub(super) fn changed_keys(&self) -> Option<BTreeMap<NodeId, PublicKey>> {
        match self {
            Transport::Tcp(tcp) => tcp.changed_keys(),
            Transport::Custom(_) => None,
        }
    }

    pub(super) fn set_spent_seeds(&self, seeds: Vec<String>) {
        if let Transport::Tcp(tcp) = self {
            tcp.set_spent_seeds(seeds);
        }
    }

    pub(super) fn stats(&self) -> Vec<PeerStats> {
        match self {
            Transport::Tcp(tcp) => tcp.stats(),
            Transport::Custom(custom) => custom.stats(),
        }
    }

    pub(super) fn end(&self, description: String) {
        if let Transport::Tcp(tcp) = self {
            tcp.end(description);
        }
    }
}
