//! A cluster that grows while it runs: two members, and a third that is added.
//!
//! Run it with `cargo run -p jangada --example members`. Usually each member is a process on its
//! own machine; here they share one process and a folder.

use std::net::TcpListener;
use std::time::Duration;

use jangada::NodeId;
use jangada::net::fetch_member_list;
use jangada::raw::{ApplyResult, Config, Entry, MemberChange, Node, StateMachine};

#[derive(Default)]
struct Counter(u64);

impl StateMachine for Counter {
    type Reply = u64;
    fn apply(&mut self, commands: &[Entry], results: &mut Vec<ApplyResult<u64>>) {
        for command in commands {
            self.0 += command.payload().iter().map(|byte| u64::from(*byte)).sum::<u64>();
            results.push(ApplyResult { reply: self.0, digest: self.0 });
        }
    }
}

type Failure = Box<dyn std::error::Error>;

/// An address that is not in use.
fn free_address() -> Result<String, Failure> {
    Ok(TcpListener::bind("127.0.0.1:0")?.local_addr()?.to_string())
}

fn grow(folder: &std::path::Path) -> Result<u64, Failure> {
    let mut members = vec![(NodeId(1), free_address()?), (NodeId(2), free_address()?)];
    let start = |id: NodeId| {
        let log = folder.join(id.to_string());
        Node::start(Config::new(id, members.iter().cloned(), log), Counter::default())
    };
    let (first, _second) = (start(NodeId(1))?, start(NodeId(2))?);
    println!("two members count to {}", first.handle().propose(&[40]).wait()?);

    // First, the members learn of the new one. It does not vote before it has caught up.
    members.push((NodeId(3), free_address()?));
    let change = MemberChange {
        voters: members.iter().map(|(id, _)| *id).collect(),
        addresses: members.iter().map(|(id, at)| (*id, vec![at.clone()])).collect(),
        ..MemberChange::default()
    };
    first.handle().change_members(change).wait()?;

    // Then the new member requests the member list from any of them, and starts.
    let (known, own) = (members[0].1.clone(), members[2].1.clone());
    let member_list = fetch_member_list(&[known], &[own], None, Duration::from_secs(10))?;
    let config = Config::join(&member_list, folder.join("3"))
        .ok_or("the members do not list the new one")?;
    let third = Node::start(config, Counter::default())?;
    let count = third.handle().propose(&[2]).wait()?;
    println!("the third has caught up, and counts on to {count}");
    Ok(count)
}

fn main() -> Result<(), Failure> {
    let folder = std::env::temp_dir().join(format!("jangada-members-{}", std::process::id()));
    let grown = grow(&folder);
    std::fs::remove_dir_all(&folder)?;
    grown.map(|_| ())
}

#[cfg(test)]
mod tests {
    #[test]
    fn a_third_member_counts_on() {
        let folder = tempfile::tempdir().expect("a folder is made");
        assert_eq!(super::grow(folder.path()).expect("the example runs"), 42);
    }
}
