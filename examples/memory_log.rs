//! A log of your own: three members keep theirs in memory. `memory_log.md` explains it.

use std::collections::BTreeMap;
use std::io;
use std::net::TcpListener;
use std::sync::{Arc, Mutex};

use jangada::{Bytes, Config, Context, Node, NodeId, StateMachine, backend};
use serde::{Deserialize, Serialize};

/// Clones share their contents, so that a log outlives its member as one on a disk would.
#[derive(Clone, Default)]
struct MemoryStore(Arc<Mutex<Contents>>);

#[derive(Default)]
struct Contents {
    record: Option<Bytes>,
    entries: BTreeMap<u64, Bytes>,
}

const NO_PANIC: &str = "no thread panics under the lock";

impl backend::LogStore for MemoryStore {
    fn record(&mut self) -> io::Result<Option<Bytes>> {
        Ok(self.0.lock().expect(NO_PANIC).record.clone())
    }

    fn entry(&mut self, index: u64) -> io::Result<Option<Bytes>> {
        Ok(self.0.lock().expect(NO_PANIC).entries.get(&index).cloned())
    }

    /// In a database, this is one transaction that ends with a sync.
    fn write(&mut self, write: &backend::LogWrite<'_>) -> io::Result<()> {
        let mut contents = self.0.lock().expect(NO_PANIC);
        for index in write.remove() {
            contents.entries.remove(&index);
        }
        contents.entries.extend(write.entries().map(|(index, bytes)| (index, bytes.clone())));
        contents.record = Some(write.record().clone());
        Ok(())
    }
}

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

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let folder = tempfile::tempdir()?;
    let (mut members, mut parts) = (Vec::new(), Vec::new());
    for id in (1..=3).map(NodeId) {
        let listener = TcpListener::bind("127.0.0.1:0")?;
        members.push((id, listener.local_addr()?.to_string()));
        parts.push((id, listener, MemoryStore::default()));
    }
    for (run, expected) in [("first", 21), ("second", 42)] {
        let mut nodes = Vec::new();
        for (id, listener, store) in &parts {
            let config = Config::builder(*id, folder.path().join(id.to_string()))
                .members(members.clone())
                .listener(listener.try_clone()?)
                .log_store(store.clone());
            nodes.push(Node::start(config.build()?, Counter(0)).wait()?);
        }
        let count = nodes[0].handle().session().wait()?.propose(21).wait()?;
        println!("the {run} run has counted to {count}");
        assert_eq!(count, expected);
        nodes.into_iter().try_for_each(|node| node.stop().wait())?;
    }
    Ok(())
}

#[test]
fn restarted_members_continue_from_their_stores() {
    main().expect("the example runs");
}
