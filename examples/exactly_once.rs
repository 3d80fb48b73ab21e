//! A journal that holds each line once and in order, although the client does not wait for replies
//! and the leader changes.
//!
//! `cargo run -p jangada --example exactly_once`

use jangada::{Context, LocalCluster, Session, StateMachine};

#[derive(Clone, Default, serde::Serialize, serde::Deserialize)]
struct Journal(Vec<String>);

impl StateMachine for Journal {
    type Command = String;
    type Reply = usize;
    fn apply(&mut self, line: String, _: &Context) -> usize {
        self.0.push(line);
        self.0.len()
    }
}

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let cluster = LocalCluster::start(3, |_| Journal::default())?;
    let session = Session::open(cluster.handles().to_vec()).wait()?;
    let lines: Vec<_> = (1..=2000).map(|number| format!("line {number}")).collect();

    // Each command is sent at the call, so hundreds are in flight together.
    let replies: Vec<_> = lines.iter().map(|line| session.propose(line.clone())).collect();
    let leader = cluster.handles()[0].transfer_leadership(None).wait();
    println!("leadership transferred: {leader:?}");

    for (number, reply) in (1..).zip(replies) {
        assert_eq!(reply.wait()?, number);
    }
    assert_eq!(cluster.handles()[1].read(|journal| journal.0.clone()).wait()?, lines);
    println!("{} lines, each once and in order", lines.len());
    Ok(session.close().wait()?)
}

#[test]
fn every_line_is_written_once_and_in_order() {
    main().expect("the example runs");
}
