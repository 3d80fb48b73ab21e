//! Checksums of the whole state.

use jangada::Node;

use crate::applications::machines::{Cluster, Sum, session, sum, until};

#[test]
fn a_state_that_differs_outside_the_digests_is_replaced() {
    let cluster = Cluster::new();
    let sound = [1, 2].map(|id| cluster.start::<Sum<1>>(id));
    let machine = Sum::<1> { sum: 0, error: 1_000 };
    let wrong = Node::start(cluster.config(3), machine).wait().expect("the member starts");
    let session = session(&sound[0]);
    assert_eq!(session.propose("1".into()).wait(), Ok(1));
    assert_eq!(sum(&wrong), 1_001);
    for _ in 0..8 {
        session.propose("1".into()).wait().expect("the session lasts");
    }
    until("a snapshot", || (wrong.handle().status().snapshots_installed > 0).then_some(()));
    assert_eq!(sum(&wrong), 9);
}

/// A restarted member applies its whole log at once, and the others have applied it one by one.
#[test]
fn checksums_do_not_depend_on_batches() {
    let cluster = Cluster::new();
    let mut nodes = cluster.start_all::<Sum<1>>();
    let session = session(&nodes[0]);
    for _ in 0..30 {
        session.propose("1".into()).wait().expect("the session lasts");
    }
    drop(nodes.pop());
    nodes.push(cluster.start(3));
    assert_eq!(sum(&nodes[2]), 30);
    let (first, restarted) = until("equal indexes", || {
        let [first, restarted] = [0, 2].map(|at| nodes[at].handle().raw().status().applied_state);
        (first.applied == restarted.applied).then_some((first.hash, restarted.hash))
    });
    assert_eq!(first, restarted);
    assert_eq!(nodes[2].handle().status().snapshots_installed, 0);
}
