//! Tests of the shared state that need no connection.

use tokio::net::{TcpListener, TcpStream};
use tokio::task::LocalSet;

use super::*;
use crate::handshake::{NEWEST_VERSION, OLDEST_VERSION, checksum_of};
use crate::transport::Proof;

const TWO: NodeId = NodeId(2);

fn shared(proof: Option<Proof>) -> Rc<Shared> {
    let identity = Identity {
        cluster: 1,
        member: NodeId(1),
        incarnation: 1,
        boot_id: 1,
        oldest: OLDEST_VERSION,
        newest: NEWEST_VERSION,
        level: 0,
        boots: 0,
    };
    let config = TransportConfig {
        cluster: 1,
        group: 0,
        member: NodeId(1),
        incarnation: 1,
        advertised: Advertised::default(),
        seeds: Vec::new(),
        level: 0,
        boots: 0,
        peers: Vec::new(),
        limits: TransportLimits::default(),
        security: None,
        proof,
    };
    Rc::new(Shared::new(identity, &config, Rc::new(|_| ())))
}

fn run(test: impl Future<Output = ()>) {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    LocalSet::new().block_on(&runtime.expect("a runtime is to be had"), test);
}

#[test]
fn a_moved_peer_that_redials_is_probed_at_once() {
    run(async {
        let shared = shared(None);
        let [listed, moved] = ["a:1", "b:1"].map(|address| vec![address.to_owned()]);
        let advertised = Advertised { addresses: moved.clone(), replaces: checksum_of(&listed) };
        shared.add_peer(Peer { id: TWO, addresses: listed });
        shared.expect_incarnation(TWO, Some(7));
        for _ in 0..2 {
            shared.set_advertised(TWO, advertised.clone());
            assert_eq!(shared.addresses_to_probe(), moved);
            assert_eq!(shared.addresses_to_probe(), [""; 0], "it may be down");
        }
        shared.record_probe_response("b:1", TWO, 7, None);
        shared.set_advertised(TWO, advertised);
        assert_eq!(shared.addresses_to_probe(), [""; 0], "it has proven where it is");
    });
}

/// Earlier messages, such as a rejected command, would get a response that cannot be sent.
#[test]
fn messages_of_a_new_peer_wait_for_the_outgoing_connections() {
    run(async {
        let key = Arc::new(PeerKey::generate());
        let shared = shared(Some(Proof { key, peers: BTreeMap::new(), is_demanded: true }));
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("loopback has a free port");
        let address = listener.local_addr().expect("a bound socket has an address");
        // No process listens there, so the peer's own connections stay closed.
        shared.add_peer(Peer { id: TWO, addresses: Vec::new() });
        let peer_identity = |class| PeerIdentity {
            member: TWO,
            incarnation: 7,
            boot_id: 9,
            class,
            version: NEWEST_VERSION,
            level: 0,
            boots: 0,
            key: None,
        };
        assert!(
            !shared.awaits_outgoing_connections(&peer_identity(ConnectionClass::Control)),
            "not met"
        );
        let mut heard = Vec::new();
        for class in
            [ConnectionClass::Snapshots, ConnectionClass::Control, ConnectionClass::Entries]
        {
            let stream = TcpStream::connect(address).await.expect("it listens");
            let link = Rc::new(Link::open(stream, None).await.expect("in plain text"));
            let session = shared.probe_session();
            shared.register_outgoing(peer_identity(class), link, session).expect("it is met first");
            heard.push(
                shared
                    .is_deliverable(&peer_identity(ConnectionClass::Entries))
                    .expect("it is the same"),
            );
            let (same, is_heard) = (peer_identity(class), class == ConnectionClass::Entries);
            assert_eq!(shared.awaits_outgoing_connections(&same), !is_heard, "its addresses count");
            assert!(!shared.awaits_outgoing_connections(&PeerIdentity { incarnation: 8, ..same }));
        }
        assert_eq!(heard, [false, false, true]);
    });
}

#[test]
fn a_peer_is_dialled_neither_at_an_outdated_seed_nor_without_its_tls() {
    run(async {
        let key = Arc::new(PeerKey::generate());
        let shared = shared(Some(Proof { key, peers: BTreeMap::new(), is_demanded: true }));
        shared.add_peer(Peer { id: TWO, addresses: vec!["https://listed:1".to_owned()] });
        shared.set_spent_seeds(vec!["https://outdated:1".to_owned()]);
        let dialled = ["https://outdated:1", "http://new:1", "https://new:1"].map(|seed| {
            shared.record_probe_response(seed, TWO, 7, None);
            shared.prepare_dial(TWO, ConnectionClass::Control).expect("it is a peer").0.remove(0)
        });
        assert_eq!(dialled, ["https://listed:1", "https://listed:1", "https://new:1"]);
    });
}
