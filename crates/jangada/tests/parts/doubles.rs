//! A store and a network in memory, with the faults that their contracts allow.

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::sync::{Arc, Mutex, MutexGuard};

use jangada::backend::{
    ConnectionClass, Inbox, LogStore, LogWrite, Peer, PeerTransport, QueueFull,
};
use jangada::raw::Bytes;

#[derive(Clone, Default)]
pub(super) struct Store(Arc<Mutex<Contents>>);

#[derive(Default)]
pub(super) struct Contents {
    record: Option<Bytes>,
    pub(super) entries: BTreeMap<u64, Bytes>,
    pub(super) is_full: bool,
}

impl Store {
    pub(super) fn lock(&self) -> MutexGuard<'_, Contents> {
        self.0.lock().expect("no thread has panicked")
    }
}

impl LogStore for Store {
    fn record(&mut self) -> io::Result<Option<Bytes>> {
        Ok(self.lock().record.clone())
    }

    fn entry(&mut self, index: u64) -> io::Result<Option<Bytes>> {
        Ok(self.lock().entries.get(&index).cloned())
    }

    fn write(&mut self, write: &LogWrite<'_>) -> io::Result<()> {
        let mut contents = self.lock();
        if contents.is_full {
            return Err(io::ErrorKind::StorageFull.into());
        }
        for index in write.remove() {
            assert!(contents.entries.remove(&index).is_some(), "only present entries are removed");
        }
        for (index, bytes) in write.entries() {
            let last = contents.entries.keys().next_back();
            assert!(last.is_none_or(|last| last + 1 == index), "the indexes are consecutive");
            contents.entries.insert(index, bytes.clone());
        }
        contents.record = Some(write.record().clone());
        Ok(())
    }
}

/// A message arrives, or arrives again, after this many others that were held back.
const HELD_MAX: usize = 8;

#[derive(Clone, Default)]
pub(super) struct Network(Arc<Mutex<Wires>>);

#[derive(Default)]
struct Wires {
    inboxes: BTreeMap<String, Inbox>,
    is_faulty: bool,
    held: VecDeque<(String, Bytes)>,
    /// The messages that were lost, refused, delayed, repeated at once, and repeated later.
    faults: [u64; 5],
}

impl Network {
    pub(super) fn transport(&self, address: String) -> Box<dyn PeerTransport> {
        Box::new(Port { network: self.clone(), address })
    }

    pub(super) fn set_faulty(&self, is_faulty: bool) {
        self.lock().is_faulty = is_faulty;
    }

    pub(super) fn faults(&self) -> [u64; 5] {
        self.lock().faults
    }

    fn lock(&self) -> MutexGuard<'_, Wires> {
        self.0.lock().expect("no thread has panicked")
    }
}

impl Wires {
    fn deliver(&self, address: &str, message: Bytes) {
        use jangada::backend::DeliverError::{Full, Stopped};
        let Some(inbox) = self.inboxes.get(address) else { return };
        let delivered = inbox.try_deliver(message);
        assert!(matches!(delivered, Ok(()) | Err(Full | Stopped)), "{delivered:?}");
    }

    fn hold(&mut self, address: &str, message: Bytes) {
        self.held.push_back((address.to_owned(), message));
        if self.held.len() > HELD_MAX {
            let (address, message) = self.held.pop_front().expect("there are some");
            self.deliver(&address, message);
        }
    }
}

struct Port {
    network: Network,
    address: String,
}

impl PeerTransport for Port {
    fn start(&mut self, inbox: Inbox) -> io::Result<()> {
        self.network.lock().inboxes.insert(self.address.clone(), inbox);
        Ok(())
    }

    fn send(&mut self, to: &Peer, _: ConnectionClass, message: Bytes) -> Result<(), QueueFull> {
        let (mut wires, address) = (self.network.lock(), &to.addresses[0]);
        // Repetitions cost no time, so they are frequent.
        let fault = match wires.is_faulty.then(|| fastrand::usize(..100)) {
            Some(fault @ 0..3) => fault,
            Some(3..20) => 3,
            Some(20..40) => 4,
            _ => {
                wires.deliver(address, message);
                return Ok(());
            }
        };
        wires.faults[fault] += 1;
        match fault {
            0 => {}
            1 => return Err(QueueFull),
            2 => wires.hold(address, message),
            3 => (0..2).for_each(|_| wires.deliver(address, message.clone())),
            _ => {
                wires.deliver(address, message.clone());
                wires.hold(address, message);
            }
        }
        Ok(())
    }
}
