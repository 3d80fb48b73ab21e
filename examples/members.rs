//! A cluster that changes while it runs: one member bootstraps it, a second joins, and the first
//! leaves.
//!
//! Run it with `cargo run -p jangada --example members`. Usually each member is a process on its
//! own machine; here they share one process and a directory.

use jangada::{Config, Context, Node, NodeId, StateMachine};
use serde::{Deserialize, Serialize};

#[derive(Clone, Serialize, Deserialize)]
struct Counter(u64);

impl StateMachine for Counter {
    type Command = u64;
    type Reply = u64;

    fn apply(&mut self, amount: u64, _: &Context) -> u64 {
        self.0 += amount;
        self.0
    }
}

fn free_address() -> std::io::Result<String> {
    Ok(std::net::TcpListener::bind("127.0.0.1:0")?.local_addr()?.to_string())
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let folder = tempfile::tempdir()?;
    let (one, two) = (free_address()?, free_address()?);
    let config = Config::builder(NodeId(1), folder.path().join("1")).members([(NodeId(1), &one)]);
    let first = Node::start(config.build()?, Counter(0)).await?;
    println!("the first member counts to {}", first.handle().propose(40).await?);

    // The start waits until the member is added, and the addition until the member has caught up.
    // Later starts use the same configuration, even when the first member is gone.
    let config = Config::builder(NodeId(2), folder.path().join("2")).address(&two).join(&one);
    let starting = Node::start(config.build()?, Counter(0));
    first.handle().add_member(NodeId(2), &two).await?;
    let second = starting.await?;

    second.handle().remove_member(NodeId(1)).await?;
    println!("the first member has stopped: {}", first.stopped().await);
    let count = second.handle().session().await?.propose(2).await?;
    println!("the second member counts on to {count}");
    assert_eq!(count, 42);
    Ok(second.stop().await?)
}

#[test]
fn a_member_that_joined_counts_on_without_the_founder() {
    main().expect("the example runs");
}
