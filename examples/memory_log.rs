//! A log of your own: three members keep theirs in memory. `memory_log.md` explains it.

use std::collections::BTreeMap;
use std::io;
use std::net::TcpListener;
use std::path::Path;
use std::sync::{Arc, Mutex};

use jangada::NodeId;
use jangada::raw::{
    ApplyResult, Bytes, Config, Entry, LogStore, LogWrite, Node, Session, Sessions, StateMachine,
};

/// Clones share their contents, so that a log outlives its member as one on a disk would.
#[derive(Clone, Default)]
struct MemoryStore(Arc<Mutex<Contents>>);

#[derive(Default)]
struct Contents {
    record: Option<Bytes>,
    entries: BTreeMap<u64, Bytes>,
}

const NO_PANIC: &str = "no thread panics under the lock";

impl LogStore for MemoryStore {
    fn record(&mut self) -> io::Result<Option<Bytes>> {
        Ok(self.0.lock().expect(NO_PANIC).record.clone())
    }

    fn entry(&mut self, index: u64) -> io::Result<Option<Bytes>> {
        Ok(self.0.lock().expect(NO_PANIC).entries.get(&index).cloned())
    }

    /// In a database, this is one transaction that ends with a sync.
    fn write(&mut self, write: &LogWrite<'_>) -> io::Result<()> {
        let mut contents = self.0.lock().expect(NO_PANIC);
        for index in write.remove() {
            contents.entries.remove(&index);
        }
        contents.entries.extend(write.entries().map(|(index, bytes)| (index, bytes.clone())));
        contents.record = Some(write.record().clone());
        Ok(())
    }
}

struct Counter(u64);

impl StateMachine for Counter {
    type Reply = u64;
    fn apply(&mut self, commands: &[Entry], results: &mut Vec<ApplyResult<u64>>) {
        for _ in commands {
            self.0 += 1;
            results.push(ApplyResult { reply: self.0, digest: self.0 });
        }
    }
}

type Failure = Box<dyn std::error::Error>;

fn count_across_a_restart(folder: &Path) -> Result<u64, Failure> {
    let mut members = Vec::new();
    for id in 1..=3 {
        members.push((NodeId(id), TcpListener::bind("127.0.0.1:0")?, MemoryStore::default()));
    }
    let mut addresses = Vec::new();
    for (id, listener, _) in &members {
        addresses.push((*id, listener.local_addr()?.to_string()));
    }
    let mut count = 0;
    for run in ["first", "second"] {
        let mut nodes = Vec::new();
        for (id, listener, store) in &members {
            let mut config = Config::new(*id, addresses.clone(), folder.join(id.to_string()));
            config.listeners = vec![listener.try_clone()?.into()];
            config.log_store = Some(Box::new(store.clone()));
            nodes.push(Node::start(config, Sessions::new(Counter(0))?)?);
        }
        let session = Session::open(nodes.iter().map(|node| node.handle().clone())).wait()?;
        for _ in 0..21 {
            count = session.propose(b"increment").wait()?;
        }
        println!("the {run} run has counted to {count}");
        nodes.into_iter().try_for_each(Node::stop)?;
    }
    Ok(count)
}

fn main() -> Result<(), Failure> {
    let folder = tempfile::tempdir()?;
    assert_eq!(count_across_a_restart(folder.path())?, 42);
    Ok(())
}

#[test]
fn restarted_members_continue_from_their_stores() {
    main().expect("the example runs");
}
