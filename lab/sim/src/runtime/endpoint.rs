//! A process's place in the network: its transport, and what the event loop does for that.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;
use std::{fmt, io};

use jangada::driver::{KnownKeys, MemberMetadata, Peers};
use jangada::identity::{Directory, Move, Moves, StateRecord};
use jangada::raw::{InitialClusterState, MemberAddress};
use jangada_net::handshake::{Advertised, Identity, OLDEST_VERSION, PeerKey, PublicKey};
use jangada_net::transport::Proof;
use jangada_net::visit::Visits;
use jangada_net::{
    PeerMessage, PeerTable, Route, SendError, TransportConfig, TransportEvent, TransportLimits,
};
use jangada_raft::{Index, NodeId};

use super::executor::Scope;
use super::network::{Listener, Network, Socket};
use super::transport::{Notice, Transport};
use super::{Recovery, Settings};
use crate::disk::DiskHandle;

/// What a process is told about its peers, as in [`jangada::raw::Config`].
#[derive(Clone, Debug)]
pub struct PeerSettings {
    /// Where it listens; `None` if it opens no port.
    pub listens_at: Option<String>,
    /// The members in its flags, or in the list with which it has joined.
    pub members: Vec<MemberAddress>,
    /// Whether it has bootstrapped its cluster or joined it.
    pub initial_cluster_state: InitialClusterState,
    /// Further addresses at which it looks for members.
    pub seeds: Vec<String>,
    /// The key that it proves.
    pub key: Arc<PeerKey>,
    /// The keys in the list with which it has joined.
    pub peer_keys: BTreeMap<NodeId, PublicKey>,
    /// The newest version of the wire format that its program has.
    pub wire: u16,
    /// The limits of its transport.
    pub limits: TransportLimits,
}

/// All that an [`Endpoint`] starts from.
#[derive(Debug)]
pub struct EndpointStart {
    config: TransportConfig,
    identity: Identity,
    listens_at: Option<String>,
    directory: Directory,
    metadata: MemberMetadata,
    record: StateRecord<DiskHandle>,
    keys: KnownKeys,
}

/// A running transport. It must be used and dropped within its executor.
pub struct Endpoint {
    pub(super) transport: Rc<Transport>,
    directory: Directory,
    moves: Rc<Moves>,
    record: StateRecord<DiskHandle>,
    keys: KnownKeys,
    /// The seeds that are to be saved as spent.
    fresh_seeds: Option<Vec<String>>,
    _listeners: Option<[Rc<Listener>; 2]>,
    _scope: Scope,
}

impl fmt::Debug for Endpoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Endpoint").field("directory", &self.directory).finish_non_exhaustive()
    }
}

impl EndpointStart {
    /// Joins what a process has recovered with what it was told.
    #[must_use]
    pub fn new(recovery: &Recovery, settings: &Settings, peers: PeerSettings) -> EndpointStart {
        let Recovery { recovered, metadata, record, own, .. } = recovery;
        let (cluster, member) = (settings.identity.cluster, NodeId(settings.identity.member));
        let incarnation = recovered.identity.incarnation;
        let level = settings.member.offered_level(settings.level);
        let PeerSettings { members, mut seeds, key, mut peer_keys, .. } = peers;
        let newest = recovered.configurations.last().map_or(Index(0), |(index, _)| *index);
        let directory =
            Directory::new(member, peers.initial_cluster_state, &members, own.clone(), newest);
        peer_keys.extend(record.state().peer_keys);
        peer_keys.remove(&member);
        seeds.extend(members.into_iter().flat_map(|member| member.addresses));
        seeds.retain(|seed| !settings.addresses.contains(seed));
        seeds.sort_unstable();
        seeds.dedup();

        let (boot_id, boots) = (settings.boot_id, recovery.boot_count());
        let config = TransportConfig {
            cluster,
            group: 0,
            member,
            incarnation,
            advertised: directory.advertised(),
            seeds,
            level,
            boots,
            peers: Vec::new(),
            limits: peers.limits,
            security: None,
            proof: Some(Proof { key, peers: peer_keys, is_demanded: true }),
            visits: None,
        };
        let (oldest, newest) = (OLDEST_VERSION, peers.wire);
        let identity =
            Identity { cluster, member, incarnation, boot_id, oldest, newest, level, boots };
        let (listens_at, metadata, record) = (peers.listens_at, metadata.clone(), record.clone());
        let keys = KnownKeys::default();
        EndpointStart { config, identity, listens_at, directory, metadata, record, keys }
    }

    /// With the visit handler of a server that joins automatically, and the `keys` for its
    /// admissions.
    #[must_use]
    pub fn with_visits(mut self, visits: Option<Visits>, keys: KnownKeys) -> EndpointStart {
        self.config.visits = visits;
        EndpointStart { keys, ..self }
    }
}

impl Endpoint {
    /// Starts a transport, which dials nobody before [`Endpoint::follow`].
    pub fn start(
        start: EndpointStart,
        (network, machine): (&Rc<Network>, NodeId),
        report: impl Fn(Notice) + 'static,
    ) -> Endpoint {
        let EndpointStart { config, identity, listens_at, directory, metadata, record, keys } =
            start;
        let (scope, moves) = (Scope::on(machine.0), Rc::new(Moves::new(config.member)));
        let moved = Rc::clone(&moves);
        let report = move |notice| {
            if let Notice::Event(TransportEvent::Moved { peer, advertised }) = &notice {
                let Advertised { addresses, replaces } = advertised.clone();
                moved.insert(*peer, Move { addresses, replaces });
            }
            report(notice);
        };
        let transport = Transport::start(&config, identity, (network, scope.spawner()), report);
        let spent_seeds = record.state().spent_seeds;
        let fresh_seeds = Some(config.seeds).filter(|seeds| *seeds != spent_seeds);
        transport.update(|table| {
            for (peer, expected) in metadata.peer_incarnations.iter() {
                table.expect_incarnation(peer, Some(expected));
            }
            metadata.peer_boots.iter().for_each(|(peer, boot)| table.remember_boot(*peer, *boot));
            table.set_spent_seeds(spent_seeds);
            keys.set(table.keys());
        });
        let _listeners = listens_at.map(|address| transport.listen(&address));
        Endpoint {
            transport,
            directory,
            moves,
            record,
            keys,
            fresh_seeds,
            _listeners,
            _scope: scope,
        }
    }

    /// The peers that have moved, and are still listed at their old addresses.
    #[must_use]
    pub fn moves(&self) -> &Rc<Moves> {
        &self.moves
    }

    /// Applies the member's new list of peers.
    ///
    /// # Errors
    /// If the member's own addresses cannot be saved.
    pub fn follow(&mut self, peers: &Peers) -> io::Result<()> {
        let contacts = self.directory.follow(peers);
        self.moves.follow(peers, self.directory.own_move());
        self.transport.update(|table| {
            table.set_peers(contacts.peers, contacts.removed);
            table.set_replaced_addresses(contacts.replaces);
            contacts.member_list.into_iter().for_each(|list| table.set_member_list(list));
        });
        contacts.unsaved.map_or(Ok(()), |addresses| addresses.save(&self.record))
    }

    /// Saves new keys of peers, and the seeds once the member knows the current members. Call it
    /// after each step.
    ///
    /// # Errors
    /// If the disk is full or fails.
    pub fn save(&mut self, knows_members: impl FnOnce() -> bool) -> io::Result<()> {
        if let Some(keys) = self.transport.update(PeerTable::changed_keys) {
            self.keys.set(self.transport.table().keys());
            self.record.update(|state| state.peer_keys = keys)?;
        }
        let Some(seeds) = self.fresh_seeds.take_if(|_| knows_members()) else { return Ok(()) };
        self.transport.update(|table| table.set_spent_seeds(seeds.clone()));
        self.record.update(|state| state.spent_seeds = seeds)
    }

    /// Shows this boot count in all further handshakes, and makes a new one with each peer.
    pub fn raise_boot_count(&self, boots: u32) {
        self.transport.raise_boot_count(boots);
    }

    /// Sends a message, without faults of its own.
    ///
    /// # Errors
    /// If the message was not sent.
    pub fn send(&self, to: NodeId, route: Route, message: &PeerMessage) -> Result<(), SendError> {
        self.transport.send(to, (route, message), Socket::send)
    }
}
