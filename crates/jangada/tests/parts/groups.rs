//! Hosts with groups on a custom log or transport.

use jangada::NodeId;
use jangada::raw::{Config, Groups, Node, NodeError};

use super::{Cluster, Numbers, eventually};

fn start(config: Config) -> Result<(Node<Numbers>, Groups<Numbers>), NodeError> {
    Node::start_with_groups(config, Numbers::default(), |_, _| Ok(Numbers::default())).wait()
}

#[test]
fn a_host_with_groups_rejects_a_log_store() {
    let error = start(Cluster::of(1).config(1)).map(drop).unwrap_err();
    assert!(matches!(&error, NodeError::Config(text) if text.contains("`log_store`")), "{error}");
}

#[test]
fn groups_replicate_over_a_custom_transport() {
    let cluster = Cluster::of(2);
    let hosts = [1, 2].map(|id| start(Config { log_store: None, ..cluster.config(id) }).unwrap());
    let [first, second] = hosts.each_ref().map(|(_, groups)| groups);
    let id = eventually("a group", || first.create(&[NodeId(1), NodeId(2)]).wait().ok());
    eventually("a write", || first.get(id).ok()?.propose(&7u64.to_le_bytes()).wait().ok());
    let read = || second.get(id).ok()?.read(|numbers| numbers.0.last().copied()).wait().ok();
    assert_eq!(eventually("a read", read), Some(7));
}
