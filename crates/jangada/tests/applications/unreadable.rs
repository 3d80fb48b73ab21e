//! A state that serde writes, but cannot read again.

use jangada::{Context, Node, StateMachine};
use serde::{Deserialize, Serialize};

use crate::applications::machines::{Cluster, Sum, sum};

/// Like [`Sum`], but with a field that is left out and has no default.
#[derive(Clone, Default, Serialize, Deserialize)]
struct Forgetful {
    sum: u64,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    notes: Vec<String>,
}

impl StateMachine for Forgetful {
    type Command = String;
    type Reply = u64;

    const CHECKSUM_INTERVAL: u64 = 8;

    fn apply(&mut self, command: String, _: &Context) -> u64 {
        self.sum += command.len() as u64;
        self.sum
    }

    fn checksum(&self, _: u16) -> Option<u64> {
        Some(self.sum)
    }
}

#[test]
fn it_gives_no_backup_and_stops_its_member_and_a_corrected_build_has_every_command() {
    let cluster = Cluster::of(1);
    let config = cluster.builder(1).snapshot_after_bytes(2000).build().unwrap();
    let node = Node::start(config, Forgetful::default()).wait().unwrap();
    let add = || node.handle().propose("x".into()).wait().ok();
    assert_eq!(add(), Some(1));
    let error = node.handle().backup(std::io::sink()).wait().unwrap_err().to_string();
    assert!(error.contains("missing field `notes`"), "{error}");

    let acknowledged = std::iter::from_fn(add).last().unwrap_or(1);
    let exit = node.stopped().wait().to_string();
    assert!(exit.contains("missing field `notes`"), "{exit}");
    drop(node);
    assert!(sum(&cluster.start::<Sum<1>>(1)) >= acknowledged);
}
