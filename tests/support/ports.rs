//! Free ports on the loopback interface.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Mutex;

use socket2::{Domain, Socket, Type};

/// The start of the range of ports. The range lies below the kernel's ephemeral ports, so that a
/// killed member's port is still free when it restarts.
const LOWEST: u16 = 12_000;
const HIGHEST: u16 = 31_000;

static TAKEN: Mutex<BTreeSet<u16>> = Mutex::new(BTreeSet::new());

/// A free port that no other test of this process has received.
pub(crate) fn free_port() -> u16 {
    let mut taken = TAKEN.lock().expect("no test panics while it holds this");
    loop {
        let port = fastrand::u16(LOWEST..HIGHEST);
        if !taken.contains(&port) && is_free(port) {
            taken.insert(port);
            return port;
        }
    }
}

/// Whether a port can be bound. The socket never listens: a process that another test is starting
/// may briefly hold a copy, and a listening copy would keep the port from its member.
pub(crate) fn is_free(port: u16) -> bool {
    let address = SocketAddr::from(([127, 0, 0, 1], port));
    let bind = |socket: Socket| {
        socket.set_reuse_address(true)?;
        socket.bind(&address.into())
    };
    Socket::new(Domain::IPV4, Type::STREAM, None).and_then(bind).is_ok()
}

/// The range of values for `--base-port`. The members' ports lie 20,000 and 30,000 above the
/// first's, and all six must be below the range of outgoing connections (32,768).
const BASE_PORTS: std::ops::Range<u16> = 1100..2700;

/// The distance between base ports. A benchmark's members take consecutive ports, and those of etcd
/// start 1,000 higher.
const BASE_STEP: u16 = 10;

/// A base for the ports of three members, of which all are free.
pub(crate) fn free_base_port() -> u16 {
    loop {
        let base = fastrand::u16(BASE_PORTS) / BASE_STEP * BASE_STEP;
        let others = [20_000, 20_001, 30_000, 30_001];
        let mut ports = (0..BASE_STEP).chain(others).map(|offset| base + offset);
        let mut taken = TAKEN.lock().expect("nothing panics under the lock");
        if ports.all(is_free) && taken.insert(base) && taken.insert(base + 1_000) {
            return base;
        }
    }
}
