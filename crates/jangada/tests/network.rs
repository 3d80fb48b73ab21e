//! Three networked members in one process, on real files and sockets.

mod journals;
mod parts;

use std::error::Error;
use std::net::TcpListener;

use jangada::raw::{Config, MemberAddress, Node, NodeError};
use jangada::{Index, NodeId};
use journals::{Journal, journal, places, propose, start, start_all};

#[test]
fn every_member_serves_and_a_restart_forgets_nothing() {
    let directory = tempfile::tempdir().expect("a folder");
    let members = places(3);
    let expected: Vec<Vec<u8>> = (0..30u8).map(|n| vec![n; 100]).collect();

    let nodes = start_all(&members, directory.path());
    for (n, command) in expected.iter().enumerate() {
        propose(&nodes[n % 3], command);
    }
    for node in &nodes {
        assert_eq!(journal(node), expected);
    }
    for node in nodes {
        node.stop().wait().expect("an orderly end");
    }

    let nodes = start_all(&members, directory.path());
    for node in &nodes {
        assert_eq!(journal(node), expected);
        assert!(Index(30) <= node.handle().status().commit);
    }
}

#[test]
fn two_of_three_members_serve_and_the_third_catches_up() {
    let directory = tempfile::tempdir().expect("a folder");
    let members = places(3);
    let mut nodes = start_all(&members, directory.path());
    propose(&nodes[0], b"three");
    let gone = nodes.remove(0);
    gone.stop().wait().expect("an orderly end");
    for n in 0..20 {
        propose(&nodes[n % 2], format!("two {n}").as_bytes());
    }
    nodes.insert(0, start(members[0].0, &members, directory.path()).unwrap());
    assert_eq!(journal(&nodes[0]).len(), 21);
    assert_eq!(journal(&nodes[0]), journal(&nodes[2]));
}

#[test]
fn a_log_of_another_cluster_is_refused_and_left_alone() {
    let directory = tempfile::tempdir().expect("a folder");
    let members = places(3);
    let log = directory.path().join("log");
    let node =
        Node::start(Config::new(NodeId(1), members[..1].iter().cloned(), &log), Journal::default())
            .wait()
            .expect("a single member");
    propose(&node, b"kept");
    node.stop().wait().expect("an orderly end");

    let mut other = Config::new(NodeId(1), members[..1].iter().cloned(), &log);
    other.cluster = 7;
    let Err(error) = Node::start(other, Journal::default()).wait() else {
        panic!("it must be refused")
    };
    let description = error.to_string();
    assert!(description.contains("belongs to member 1 of cluster 0"), "{description}");

    let same = Config::new(NodeId(1), members[..1].iter().cloned(), &log);
    let node = Node::start(same, Journal::default()).wait().expect("the log is as it was");
    assert_eq!(journal(&node), vec![b"kept".to_vec()]);
}

#[test]
fn failed_starts_explain_the_reason() {
    let directory = tempfile::tempdir().expect("a folder");
    let members = places(3);
    let not_listed = start(NodeId(9), &members, directory.path());
    let Err(NodeError::NotAMember(NodeId(9))) = not_listed else { panic!("9 is no member") };

    let taken = TcpListener::bind("127.0.0.1:0").expect("loopback has ports");
    let address = taken.local_addr().expect("bound").to_string();
    let config = Config {
        members: vec![MemberAddress { id: NodeId(1), addresses: vec![address.clone()] }],
        ..Config::new(NodeId(1), [], directory.path().join("taken"))
    };
    let Err(error) = Node::start(config, Journal::default()).wait() else {
        panic!("the port is taken")
    };
    assert!(error.to_string().contains(&address), "{error}");
}

#[test]
fn a_configuration_beyond_a_limit_is_refused_before_the_log_is_created() {
    let directory = tempfile::tempdir().expect("a folder");
    let log = directory.path().join("log");
    let config = |members: u64| {
        Config::new(NodeId(1), (1..=members).map(|id| (NodeId(id), "127.0.0.1:0".into())), &log)
    };
    let is_refused = |config: Config, expected: &str| {
        let error = jangada::raw::open(config, Journal::default()).expect_err(expected);
        assert!(matches!(&error, NodeError::Config(text) if text.contains(expected)), "{error}");
        assert!(!log.exists());
    };
    is_refused(config(257), "257 members");
    for (addresses, expected) in
        [(vec!["a:1".to_owned(); 17], "17 addresses"), (vec!["a".repeat(513)], "513 bytes")]
    {
        is_refused(Config { advertised: addresses.clone(), ..config(1) }, expected);
        let mut listed = config(2);
        listed.members[1].addresses = addresses;
        is_refused(listed, expected);
    }
    let mut patient = config(1);
    patient.transport_limits.backoff_max = std::time::Duration::MAX;
    is_refused(patient, "backoff_max");

    let longest = vec!["a".repeat(512); 16];
    let mut largest = Config { advertised: longest.clone(), ..config(256) };
    largest.members[1].addresses = longest;
    jangada::raw::open(largest, Journal::default()).expect("the limits themselves are allowed");
}

#[test]
fn the_sources_of_an_error_lead_to_the_operating_system() {
    let file = tempfile::NamedTempFile::new().expect("a file");
    let config = Config::new(NodeId(1), places(1), file.path().join("log"));
    let error =
        jangada::raw::open(config, Journal::default()).expect_err("a file holds no directory");
    let mut sources = std::iter::successors(error.source(), |&error| error.source());
    assert!(sources.any(|source| source.is::<std::io::Error>()), "{error:?}");
}
