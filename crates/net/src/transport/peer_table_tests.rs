use super::*;
use crate::TransportLimits;
use crate::handshake::{Identity, NEWEST_VERSION, OLDEST_VERSION, PeerKey, checksum_of};
use crate::transport::Proof;
use crate::visit::{Credentials, Visits};

const TWO: NodeId = NodeId(2);
const NOW: Duration = Duration::ZERO;

fn config(listed: &str) -> TransportConfig {
    let key = Arc::new(PeerKey::generate());
    TransportConfig {
        cluster: 1,
        group: 0,
        member: NodeId(1),
        incarnation: 1,
        advertised: Advertised::default(),
        seeds: Vec::new(),
        level: 0,
        boots: 0,
        peers: vec![Peer { id: TWO, addresses: vec![listed.to_owned()] }],
        limits: TransportLimits::default(),
        security: None,
        proof: Some(Proof { key, peers: BTreeMap::new(), is_demanded: true }),
        visits: None,
    }
}

/// A process of member 2.
fn process(boots: u32, boot_id: u64) -> Identity {
    let (oldest, newest) = (OLDEST_VERSION, NEWEST_VERSION);
    Identity { cluster: 1, member: TWO, incarnation: 7, boot_id, oldest, newest, level: 0, boots }
}

fn peer(process: Identity, class: ConnectionClass) -> PeerIdentity {
    let Identity { member, incarnation, boot_id, newest: version, level, boots, .. } = process;
    PeerIdentity { member, incarnation, boot_id, class, version, level, boots, key: None }
}

fn socket() -> SocketAddr {
    ([10, 0, 0, 2], 1).into()
}

fn moved_to(address: &str) -> Advertised {
    Advertised { addresses: vec![address.to_owned()], replaces: checksum_of(&["a:1".to_owned()]) }
}

/// Lets a process answer the next dial at `address`.
fn answer(table: &mut PeerTable, process: Identity, address: &str) -> Result<(), Refusal> {
    let began = table.dial(TWO).expect("it is a peer").began;
    table.connected(&peer(process, ConnectionClass::Control), (address, socket()), began)
}

/// Lets a process dial. Returns whether it is heard.
fn say_hello(table: &mut PeerTable, process: Identity, advertised: Advertised) -> bool {
    let hello = process.hello(NodeId(1), None, ConnectionClass::Control);
    let peer = peer(process, ConnectionClass::Control);
    if table.known(&hello, socket(), NOW) != Known::Member(Some(7)) {
        return false;
    }
    table.accepted(&peer, &advertised, NOW);
    let is_heard = table.may_hear(&peer) == Ok(true);
    if is_heard {
        table.hear(&peer, advertised);
    }
    is_heard
}

/// A table that hears the process 10 of member 2, at its listed address.
fn acquainted(config: &TransportConfig) -> PeerTable {
    let mut table = PeerTable::new(config);
    table.expect_incarnation(TWO, Some(7));
    answer(&mut table, process(1, 10), "a:1").expect("it is expected");
    assert!(say_hello(&mut table, process(1, 10), Advertised::default()));
    table
}

fn dialled(table: &PeerTable) -> Vec<String> {
    table.dial(TWO).expect("it is a peer").addresses
}

#[test]
fn a_moved_peer_is_heard_once_it_has_answered_and_is_probed_at_each_hello() {
    let mut table = acquainted(&config("a:1"));
    assert!(!say_hello(&mut table, process(2, 20), moved_to("b:1")));
    assert_eq!(dialled(&table), ["a:1", "b:1"]);
    assert_eq!(table.addresses_to_probe(NOW), [""; 0], "it may be a clone");
    answer(&mut table, process(2, 20), "b:1").expect("its count has risen");
    assert!(table.take_actions().contains(&PeerAction::KeepOnly(TWO, 20)));
    for _ in 0..2 {
        assert!(say_hello(&mut table, process(2, 20), moved_to("b:1")));
        assert_eq!(table.addresses_to_probe(NOW), ["b:1"]);
        assert_eq!(table.addresses_to_probe(NOW), [""; 0], "it may be down");
    }
    table.probed("b:1", &process(2, 20).welcome(NEWEST_VERSION), None);
    assert!(say_hello(&mut table, process(2, 20), moved_to("b:1")));
    assert_eq!(table.addresses_to_probe(NOW), [""; 0], "it has proven where it is");
}

#[test]
fn the_process_at_the_listed_address_returns_and_displaces_a_copy_that_was_heard() {
    let mut table = acquainted(&config("a:1"));
    let (copy, original) = (process(2, 20), process(2, 21));
    answer(&mut table, copy, "b:1").expect("it looks like a move");
    assert!(say_hello(&mut table, copy, moved_to("b:1")));
    assert_eq!(dialled(&table), ["b:1", "a:1"]);

    assert!(!say_hello(&mut table, original, Advertised::default()));
    assert_eq!(dialled(&table), ["a:1", "b:1"]);
    answer(&mut table, original, "a:1").expect_err("it lacks what the copy has promised");
    let recovering = process(3, 21);
    assert!(say_hello(&mut table, recovering, Advertised::default()));
    assert!(!say_hello(&mut table, copy, moved_to("b:1")));
    answer(&mut table, recovering, "a:1").expect("its count has risen");
    let hello = copy.hello(NodeId(1), None, ConnectionClass::Control);
    assert!(matches!(table.known(&hello, socket(), NOW), Known::ClonedDirectory { .. }));
}

#[test]
fn a_peer_is_followed_only_to_a_declared_address() {
    struct Declares;
    impl visit::Handler for Declares {
        fn declares(&self, address: &str) -> bool {
            address == "declared:1"
        }

        fn receive(&self, _: &[u8]) -> Option<Vec<u8>> {
            None
        }
    }
    let visits = Visits { credentials: Credentials::new(None, b""), handler: Arc::new(Declares) };
    let mut table = acquainted(&TransportConfig { visits: Some(visits), ..config("a:1") });
    say_hello(&mut table, process(2, 20), moved_to("staging:1"));
    assert_eq!(dialled(&table), ["a:1"]);
    say_hello(&mut table, process(2, 21), moved_to("declared:1"));
    assert_eq!(dialled(&table), ["a:1", "declared:1"]);
}

/// The leader may have moved after a new member has fetched the member list.
#[test]
fn a_peer_that_was_never_met_is_followed_only_if_it_proves_the_key_from_the_member_list() {
    let key = PeerKey::generate().public();
    for (listed, expected) in [(Some(key), &["a:1", "b:1"][..]), (None, &["a:1"])] {
        let mut config = config("a:1");
        config.proof.as_mut().unwrap().peers.extend(listed.map(|key| (TWO, key)));
        let mut table = PeerTable::new(&config);
        let moved =
            PeerIdentity { key: Some(key), ..peer(process(2, 20), ConnectionClass::Control) };
        table.accepted(&moved, &moved_to("b:1"), NOW);
        assert_eq!(dialled(&table), expected);
    }
}

#[test]
fn the_key_of_a_moved_peer_that_was_never_met_is_fetched_from_another_peer() {
    let (three, key) = (NodeId(3), PeerKey::generate().public());
    let mut config = config("a:1");
    config.peers.push(Peer { id: three, addresses: vec!["old:1".to_owned()] });
    let mut table = acquainted(&config);
    let process = Identity { member: three, ..process(2, 30) };
    let moved = PeerIdentity { key: Some(key), ..peer(process, ConnectionClass::Control) };
    table.accepted(&moved, &moved_to("old:1"), NOW);
    assert_eq!(table.member_list_sources(), [""; 0], "it can be met where it is listed");
    table.accepted(&moved, &moved_to("new:1"), NOW);
    assert_eq!(table.member_list_sources(), ["a:1"]);

    let members = vec![MemberInfo { id: three, is_voter: true, addresses: Vec::new() }];
    let keys = BTreeMap::from([(three, key)]);
    table.add_guests_from(MemberList { cluster: 1, members, keys, ..MemberList::default() });
    table.accepted(&moved, &moved_to("new:1"), NOW);
    assert_eq!(table.dial(three).unwrap().addresses, ["old:1", "new:1"]);
}

/// Earlier messages, such as a rejected command, would get a response that cannot be sent.
#[test]
fn messages_of_a_new_peer_wait_for_the_outgoing_connections() {
    use ConnectionClass::{Control, Entries, Snapshots};
    let mut table = PeerTable::new(&config("a:1"));
    let heard = [Snapshots, Control, Entries].map(|class| {
        let answered = peer(process(1, 9), class);
        table.connected(&answered, ("a:1", socket()), DialStart::default()).expect("it is first");
        table.may_hear(&peer(process(1, 9), Entries)).expect("it is the same")
    });
    assert_eq!(heard, [false, false, true]);
    let other = PeerIdentity { incarnation: 8, ..peer(process(1, 9), Entries) };
    assert!(table.may_hear(&other).is_err());
}

#[test]
fn a_peer_is_dialled_neither_at_an_outdated_seed_nor_without_its_tls() {
    let mut table = PeerTable::new(&config("https://listed:1"));
    table.set_spent_seeds(vec!["https://outdated:1".to_owned()]);
    let first = ["https://outdated:1", "http://new:1", "https://new:1"].map(|seed| {
        table.probed(seed, &process(1, 9).welcome(NEWEST_VERSION), None);
        dialled(&table).remove(0)
    });
    assert_eq!(first, ["https://listed:1", "https://listed:1", "https://new:1"]);
}
