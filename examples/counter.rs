//! A counter that three processes replicate. `counter.md` explains it.

use jangada::raw::{ApplyResult, Config, Entry, Node, StateMachine};
use jangada::{NodeError, NodeId};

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

fn start(id: u64, ports: [u16; 3], folder: &std::path::Path) -> Result<Node<Counter>, NodeError> {
    let members = (1..).map(NodeId).zip(ports.map(|port| format!("127.0.0.1:{port}")));
    Node::start(Config::new(NodeId(id), members, folder.join(id.to_string())), Counter(0))
}

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let id = std::env::args().nth(1).ok_or("give this member's ID: 1, 2 or 3")?.parse()?;
    let node = start(id, [7441, 7442, 7443], &std::env::temp_dir().join("jangada-counter"))?;
    loop {
        println!("{:?}", node.handle().propose(&[1]).wait());
        std::thread::sleep(std::time::Duration::from_secs(1));
    }
}

#[test]
fn every_member_counts_on() {
    let folder = tempfile::tempdir().expect("a folder");
    let free = [(); 3].map(|()| std::net::TcpListener::bind("127.0.0.1:0").expect("a port"));
    let ports = free.map(|listener| listener.local_addr().expect("it is bound").port());
    let nodes = [1, 2, 3].map(|id| start(id, ports, folder.path()).expect("it starts"));
    let mut before = 0;
    for node in &nodes {
        // A command in doubt may count, too.
        let mut attempts = (0..10).map(|_| node.handle().propose(&[1]).wait());
        let count = attempts.find_map(Result::ok).expect("a leader is found");
        assert!(before < count);
        before = count;
    }
}
