//! A counter that three processes replicate. `counter.md` explains it.

use jangada::{Config, Context, Node, NodeId, StateMachine};

#[derive(Clone, serde::Serialize, serde::Deserialize)]
struct Counter(u64);

impl StateMachine for Counter {
    type Command = u64;
    type Reply = u64;
    fn apply(&mut self, amount: u64, _: &Context) -> u64 {
        self.0 = self.0.saturating_add(amount);
        self.0
    }
}

type Failure = Box<dyn std::error::Error>;

fn start(id: u64, ports: [u16; 3], folder: &std::path::Path) -> Result<Node<Counter>, Failure> {
    let members = (1..).map(NodeId).zip(ports.map(|port| format!("127.0.0.1:{port}")));
    let config = Config::builder(NodeId(id), folder.join(id.to_string())).members(members);
    Ok(Node::start(config.build()?, Counter(0)).wait()?)
}

fn main() -> Result<(), Failure> {
    let id = std::env::args().nth(1).ok_or("give this member's ID: 1, 2 or 3")?.parse()?;
    let node = start(id, [7441, 7442, 7443], &std::env::temp_dir().join("jangada-counter"))?;
    loop {
        println!("{:?}", node.handle().propose(1).wait());
        std::thread::sleep(std::time::Duration::from_secs(1));
    }
}

#[test]
fn every_member_counts_on() {
    let folder = tempfile::tempdir().expect("a directory");
    let free = [(); 3].map(|()| std::net::TcpListener::bind("127.0.0.1:0").expect("a port"));
    let ports = free.map(|listener| listener.local_addr().expect("it is bound").port());
    let nodes = [1, 2, 3].map(|id| start(id, ports, folder.path()).expect("it starts"));
    for (count, node) in (1..).zip(&nodes) {
        let session = node.handle().session().wait().expect("a leader is found");
        assert_eq!(session.propose(1).wait(), Ok(count));
    }
}
