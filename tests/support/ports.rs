//! Free ports on the loopback interface.
//!
//! A member that binds its address later, or again after a restart, cannot take it from port 0. The
//! kernel may give that port to another test as soon as it is closed.

#![allow(dead_code, reason = "each test uses a part of it")]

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
        let is_of_a_base = BASE_PORTS.contains(&port.saturating_sub(20_000));
        if !is_of_a_base && !taken.contains(&port) && is_free(port) {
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

/// A base for the ports of three members. Each member gets ten free ports that no other test of
/// this process has received, or will receive.
pub(crate) fn free_base_port() -> u16 {
    let mut taken = TAKEN.lock().expect("nothing panics under the lock");
    let mut bases = Vec::from_iter(BASE_PORTS.step_by(BASE_STEP.into()));
    fastrand::shuffle(&mut bases);
    let ports = |base: u16| {
        let firsts = [0, 1_000, 20_000, 30_000].map(|offset| base + offset);
        firsts.into_iter().flat_map(|first| first..first + BASE_STEP)
    };
    let is_unused = |port| !taken.contains(&port) && is_free(port);
    let base = bases.into_iter().find(|base| ports(*base).all(is_unused)).expect("a free base");
    taken.extend(ports(base));
    base
}
