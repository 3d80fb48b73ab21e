//! Connections between machines, which behave like those of TCP.
//!
//! 1. What is sent arrives once and in order, or the connection ends. A partition holds it back for
//!    a while, and then ends the connection.
//! 2. An address without a listener refuses a connection. A machine without power is silent.
//! 3. A lost message ends its connection, so no later one arrives on it.
//! 4. Faults also repeat and reorder whole messages, which no stream would. That stands for what a
//!    new connection can do, and strikes only messages whose receiver must tolerate it.
//! 5. A [`Blockage`] holds back only some packets, as a partition does. Those behind them wait.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::fmt;
use std::future::poll_fn;
use std::net::{Ipv6Addr, SocketAddr};
use std::rc::{Rc, Weak};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use bytes::Bytes;
use jangada_net::{ConnectionClass, host_port};
use jangada_raft::NodeId;

use super::executor::{self, between, inject, now_us, pick, sleep, sleep_between};
use crate::choices::Choices;
use crate::fault_injector::FaultInjector;
use crate::faults::{Fault, FaultCounts};

/// The delay of a late message.
const DELAY_LONG_US: (u64, u64) = (5_000, 400_000);

/// The largest packet that passes a [`Blockage::Large`], in bytes.
const SMALL_BYTES_MAX: usize = 1_400;

/// The delays of a network in microseconds. Pairs give the lowest and the highest value.
#[derive(Clone, Copy, Debug)]
pub struct Timing {
    /// The time that a packet takes.
    pub delay_us: (u64, u64),
    /// The interval at which a request for a connection is repeated.
    pub connect_us: u64,
    /// The interval at which any other packet is.
    pub resend_us: u64,
    /// For how long a packet is repeated before its connection ends.
    pub give_up_us: (u64, u64),
}

impl Timing {
    /// A data centre whose connections fail and return soon, so that a short run has much of both.
    pub const BRISK: Timing = Timing {
        delay_us: (50, 400),
        connect_us: 100_000,
        resend_us: 100_000,
        give_up_us: (100_000, 1_500_000),
    };

    /// A region, with the patience of Linux.
    pub const PATIENT: Timing = Timing {
        delay_us: (100, 2_000),
        connect_us: 1_000_000,
        resend_us: 200_000,
        give_up_us: (15_000_000, 15_000_000),
    };

    /// With the lowest values, so that no delay depends on how many messages were sent before.
    #[must_use]
    pub fn without_jitter(self) -> Timing {
        let (delay_us, give_up_us) = (self.delay_us.0, self.give_up_us.0);
        Timing { delay_us: (delay_us, delay_us), give_up_us: (give_up_us, give_up_us), ..self }
    }
}

/// What a connection is for. The real ports tell that by the first bytes.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Service {
    /// The messages of members, and probes.
    Peer,
    /// A request for the member list.
    MemberList,
    /// A [visit](jangada_net::visit).
    Visit,
}

/// What a link from one machine to another fails to carry.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Blockage {
    /// The connections that the first machine dials, as behind a firewall with a missing rule.
    Dial,
    /// Those of them that have this class.
    Class(ConnectionClass),
    /// The large packets that it sends, as with a wrong MTU.
    Large,
}

/// Whether a message may arrive twice, or before an earlier one (rule 4).
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Repeat {
    Allowed,
    Forbidden,
}

/// What a world lends to the network for the faults of one message.
#[derive(Debug)]
pub struct MessageFaults<'a> {
    /// The source of random decisions.
    pub choices: &'a mut Choices,
    /// Draws the faults.
    pub injector: &'a mut FaultInjector,
    /// Counts those that take effect.
    pub counts: &'a mut FaultCounts,
}

impl MessageFaults<'_> {
    /// Draws whether a fault happens, at `times` its rate, and counts it.
    fn strikes(&mut self, fault: Fault, times: u32) -> bool {
        let strikes = self.injector.should_inject_times(fault, times, self.choices);
        strikes.then(|| self.counts.count(fault)).is_some()
    }

    fn between(&mut self, (low, high): (u64, u64)) -> u64 {
        self.choices.between(low, high)
    }
}

/// The machines' listeners, and which machines reach each other.
#[derive(Debug)]
pub struct Network {
    timing: Timing,
    /// Who listens, or has last listened, at each host and port.
    ports: RefCell<BTreeMap<(Service, String), Port>>,
    /// The links that a partition blocks, from sender to receiver.
    cut: RefCell<BTreeSet<(NodeId, NodeId)>>,
    slow: RefCell<BTreeMap<(NodeId, NodeId), Slow>>,
    /// The links that are blocked in part, and until when.
    blocked: RefCell<BTreeMap<(NodeId, NodeId), (Blockage, u64)>>,
    /// The machines without power.
    off: RefCell<BTreeSet<NodeId>>,
    pipes: RefCell<Vec<Weak<Pipe>>>,
}

#[derive(Clone, Debug)]
struct Port {
    machine: NodeId,
    listener: Weak<Listener>,
}

#[derive(Clone, Copy, Debug)]
struct Slow {
    /// A message is delayed by half to all of this.
    extra_us: u64,
    until_us: u64,
    is_counted: bool,
}

/// Accepts connections until it is dropped.
pub struct Listener(Box<dyn Fn(Socket)>);

impl fmt::Debug for Listener {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Listener")
    }
}

/// One direction of a connection.
#[derive(Debug, Default)]
struct Pipe {
    /// The packets in the order of their times of arrival. `None` ends the connection.
    packets: RefCell<VecDeque<(u64, Option<Bytes>)>>,
    /// When the last packet that keeps its order arrives.
    last_us: Cell<u64>,
    /// Whether the receiver reads no more.
    is_shut: Cell<bool>,
    /// Whether it takes no more packets.
    is_closed: Cell<bool>,
    /// The receiver, while it waits.
    reader: RefCell<Option<Waker>>,
    /// The time for which the receiver was last given a timer.
    timer_us: Cell<u64>,
    /// When the connection ends, while the first packet is held back.
    give_up_us: Cell<Option<u64>>,
    /// The class of a connection between members.
    class: Cell<Option<ConnectionClass>>,
}

/// One end of a connection. Dropping it closes the connection.
#[derive(Debug)]
pub struct Socket {
    network: Rc<Network>,
    here: NodeId,
    there: NodeId,
    /// The machine that has dialled, and the other one.
    dialled: (NodeId, NodeId),
    outgoing: Rc<Pipe>,
    incoming: Rc<Pipe>,
}

/// The links, which a world may change and ask about at any time.
impl Network {
    /// A network in which all machines reach each other.
    #[must_use]
    pub fn new(timing: Timing) -> Rc<Network> {
        let (ports, cut, slow, blocked, off, pipes) = Default::default();
        Rc::new(Network { timing, ports, cut, slow, blocked, off, pipes })
    }

    /// Cuts the link from one machine to another.
    pub fn cut(&self, from: NodeId, to: NodeId) {
        self.cut.borrow_mut().insert((from, to));
    }

    /// Restores all links.
    pub fn heal(&self) {
        self.cut.borrow_mut().clear();
    }

    /// Whether any link is cut.
    pub fn is_cut(&self) -> bool {
        !self.cut.borrow().is_empty()
    }

    /// Whether a partition blocks this direction.
    pub fn blocks(&self, from: NodeId, to: NodeId) -> bool {
        self.cut.borrow().contains(&(from, to))
    }

    /// Makes a link slow. Each message takes up to `extra_us` longer.
    pub fn slow(&self, from: NodeId, to: NodeId, extra_us: u64, until_us: u64) {
        self.slow.borrow_mut().insert((from, to), Slow { extra_us, until_us, is_counted: false });
    }

    /// Blocks a part of what these links carry, each from one machine to another.
    pub fn block(&self, links: &[(NodeId, NodeId)], blockage: Blockage, until_us: u64) {
        self.blocked.borrow_mut().extend(links.iter().map(|link| (*link, (blockage, until_us))));
    }

    /// Ends the slowness and the blockages of all links.
    pub fn clear_delays(&self) {
        self.blocked.borrow_mut().clear();
        self.slow.borrow_mut().clear();
    }

    /// Switches a machine on or off.
    pub fn set_power(&self, machine: NodeId, has_power: bool) {
        match has_power {
            true => self.off.borrow_mut().remove(&machine),
            false => self.off.borrow_mut().insert(machine),
        };
    }

    /// Whether packets pass in both directions.
    pub fn reaches(&self, one: NodeId, other: NodeId) -> bool {
        self.carries(one, other) && !self.blocks(other, one)
    }

    /// Whether no partition, blockage or slow link delays messages, in either direction.
    pub fn is_sound(&self, one: NodeId, other: NodeId, now_us: u64) -> bool {
        let is_slow = |way| self.slow.borrow().get(&way).is_some_and(|it| now_us < it.until_us);
        let is_blocked = |way| self.blockage(way, now_us).is_some();
        ![(one, other), (other, one)]
            .into_iter()
            .any(|way| self.blocks(way.0, way.1) || is_slow(way) || is_blocked(way))
    }

    /// Whether a partition or a blockage keeps two members from replicating, in either direction.
    /// They can do without snapshots.
    pub fn is_impaired(&self, one: NodeId, other: NodeId, now_us: u64) -> bool {
        let matters = |blockage| blockage != Blockage::Class(ConnectionClass::Snapshots);
        [(one, other), (other, one)]
            .into_iter()
            .any(|way| self.blocks(way.0, way.1) || self.blockage(way, now_us).is_some_and(matters))
    }

    fn blockage(&self, link: (NodeId, NodeId), now_us: u64) -> Option<Blockage> {
        let (blockage, until_us) = *self.blocked.borrow().get(&link)?;
        (now_us < until_us).then_some(blockage)
    }

    fn carries(&self, from: NodeId, to: NodeId) -> bool {
        let off = self.off.borrow();
        !self.blocks(from, to) && !off.contains(&from) && !off.contains(&to)
    }

    /// A slow link counts as a fault once it delays a message.
    fn extra_delay_us(&self, way: (NodeId, NodeId), faults: &mut MessageFaults<'_>) -> u64 {
        let mut slow = self.slow.borrow_mut();
        let Some(slow) = slow.get_mut(&way).filter(|slow| now_us() < slow.until_us) else {
            return 0;
        };
        if !std::mem::replace(&mut slow.is_counted, true) {
            faults.counts.count(Fault::LinkSlow);
        }
        faults.between((slow.extra_us / 2, slow.extra_us))
    }
}

/// The connections, which need an [entered](executor::Executor::enter) executor.
impl Network {
    /// Calls `accept` with each connection to `address`, which now leads to `machine`.
    #[must_use]
    pub fn listen(
        &self,
        machine: NodeId,
        (address, service): (&str, Service),
        accept: impl Fn(Socket) + 'static,
    ) -> Rc<Listener> {
        let listener = Rc::new(Listener(Box::new(accept)));
        let port = Port { machine, listener: Rc::downgrade(&listener) };
        self.ports.borrow_mut().insert((service, host_port(address).to_owned()), port);
        listener
    }

    /// Opens a connection; `None` if it is refused. Waits for as long as the machine is silent.
    pub async fn connect(
        self: &Rc<Self>,
        here: NodeId,
        address: &str,
        service: Service,
    ) -> Option<Socket> {
        sleep_between(self.timing.delay_us).await;
        let key = (service, host_port(address).to_owned());
        let Port { machine: there, listener } = loop {
            let port = self.ports.borrow().get(&key)?.clone();
            let blockage = self.blockage((here, port.machine), now_us());
            if self.reaches(here, port.machine) && blockage != Some(Blockage::Dial) {
                break port;
            }
            sleep(Duration::from_micros(self.timing.connect_us)).await;
        };
        let listener = listener.upgrade()?;
        let (one, other): (Rc<Pipe>, Rc<Pipe>) = Default::default();
        self.pipes.borrow_mut().retain(|pipe| pipe.strong_count() > 0);
        self.pipes.borrow_mut().push(Rc::downgrade(&other));
        let dialled = (here, there);
        let end = |here, there, outgoing: &Rc<Pipe>, incoming: &Rc<Pipe>| Socket {
            network: Rc::clone(self),
            here,
            there,
            dialled,
            outgoing: Rc::clone(outgoing),
            incoming: Rc::clone(incoming),
        };
        listener.0(end(there, here, &other, &one));
        Some(end(here, there, &one, &other))
    }

    /// Breaks a connection by chance.
    pub fn reset_one(&self) {
        let open = self.pipes.borrow().iter().filter_map(Weak::upgrade).collect::<Vec<_>>();
        if let Some(pipe) = pick(open).filter(|_| inject(Fault::ConnectionReset)) {
            pipe.shut();
        }
    }
}

impl Pipe {
    /// Adds a packet that arrives at `at_us`, or else after those that were pushed before it.
    fn push(&self, at_us: u64, packet: Option<Bytes>) -> u64 {
        let at_us = at_us.max(self.last_us.get());
        self.last_us.set(at_us);
        self.insert(at_us, packet);
        at_us
    }

    /// Adds a packet that arrives at `at_us`, whatever else is on its way.
    fn insert(&self, at_us: u64, packet: Option<Bytes>) {
        if self.is_closed.get() {
            return;
        }
        self.is_closed.set(packet.is_none());
        let mut packets = self.packets.borrow_mut();
        let place = packets.partition_point(|(earlier_us, _)| *earlier_us <= at_us);
        packets.insert(place, (at_us, packet));
        if let Some(reader) = self.reader.borrow().as_ref().filter(|_| place == 0) {
            self.wake_at(at_us, reader);
        }
    }

    /// Sets each timer only once. A task that waits for many pipes polls all of them at each timer,
    /// so the timers would otherwise double with each pipe.
    fn wake_at(&self, at_us: u64, reader: &Waker) {
        if self.timer_us.replace(at_us) != at_us {
            executor::with(|run| run.wake_at(at_us, reader.clone()));
        }
    }

    /// Loses all that is on its way. The receiver learns of that at `at_us`.
    fn reset(&self, at_us: u64) {
        if !self.is_closed.get() {
            self.packets.borrow_mut().clear();
            self.insert(at_us, None);
        }
    }

    fn shut(&self) {
        self.is_shut.set(true);
        self.reader.take().into_iter().for_each(Waker::wake);
    }
}

impl Socket {
    /// The machine at the other end.
    pub(super) fn peer(&self) -> NodeId {
        self.there
    }

    /// The address of the other end.
    pub(super) fn remote(&self) -> SocketAddr {
        (Ipv6Addr::from(u128::from(self.there.0)), 2380).into()
    }

    /// Declares the class of this connection, for a [`Blockage::Class`].
    pub(super) fn set_class(&self, class: ConnectionClass) {
        [&self.outgoing, &self.incoming].into_iter().for_each(|pipe| pipe.class.set(Some(class)));
    }

    /// Sends one packet.
    pub fn send(&self, bytes: Bytes) {
        self.outgoing.push(self.draw_arrival_us(), Some(bytes));
    }

    /// Sends one message, which may be lost, late, early or repeated.
    pub(super) fn send_with(&self, bytes: Bytes, repeat: Repeat, faults: &mut MessageFaults<'_>) {
        let pipe = &self.outgoing;
        if pipe.is_closed.get() {
            return;
        }
        let mut at_us = now_us() + faults.between(self.network.timing.delay_us);
        if faults.strikes(Fault::MessageLost, 1) || faults.strikes(Fault::ConnectionReset, 1) {
            return [pipe, &self.incoming].into_iter().for_each(|pipe| pipe.reset(at_us));
        }
        if faults.strikes(Fault::MessageDelayed, 1) {
            at_us = now_us() + faults.between(DELAY_LONG_US);
        }
        at_us += self.network.extra_delay_us((self.here, self.there), faults);
        let is_allowed = repeat == Repeat::Allowed;
        if is_allowed && at_us < pipe.last_us.get() && faults.strikes(Fault::MessageReordered, 4) {
            pipe.insert(at_us, Some(bytes.clone()));
        } else {
            at_us = pipe.push(at_us, Some(bytes.clone()));
        }
        if is_allowed && faults.strikes(Fault::MessageDuplicated, 1) {
            pipe.insert(at_us + faults.between((0, DELAY_LONG_US.1)), Some(bytes));
        }
    }

    /// Makes [`Socket::receive`] report the end.
    pub(super) fn hang_up(&self) {
        self.incoming.shut();
    }

    /// Whether this end has heard that the other has closed the connection.
    pub(super) fn is_closed_by_peer(&self) -> bool {
        let is_end =
            |(at_us, packet): &(u64, Option<Bytes>)| packet.is_none() && *at_us <= now_us();
        self.incoming.packets.borrow().front().is_some_and(is_end)
    }

    /// The next packet; `None` at the end of the connection.
    pub async fn receive(&self) -> Option<Bytes> {
        poll_fn(|context| self.poll_receive(context)).await
    }

    fn poll_receive(&self, context: &Context<'_>) -> Poll<Option<Bytes>> {
        let (pipe, now_us, timing) = (&self.incoming, now_us(), self.network.timing);
        pipe.reader.take();
        if pipe.is_shut.get() {
            return Poll::Ready(None);
        }
        let mut due_us = pipe.packets.borrow().front().map(|(at_us, _)| *at_us);
        if let Some(sent_us) = due_us.filter(|at_us| *at_us <= now_us) {
            if self.network.carries(self.there, self.here) && !self.is_next_blocked() {
                pipe.give_up_us.set(None);
                return Poll::Ready(pipe.packets.borrow_mut().pop_front().and_then(|it| it.1));
            }
            let limit_us = pipe.give_up_us.get();
            let limit_us = limit_us.unwrap_or_else(|| sent_us + between(timing.give_up_us));
            if limit_us <= now_us {
                self.outgoing.shut();
                return Poll::Ready(None);
            }
            pipe.give_up_us.set(Some(limit_us));
            due_us = Some(limit_us.min((now_us + 1).next_multiple_of(timing.resend_us)));
        }
        due_us.inspect(|at_us| pipe.wake_at(*at_us, context.waker()));
        pipe.reader.replace(Some(context.waker().clone()));
        Poll::Pending
    }

    /// Whether a blockage holds back the next incoming packet (rule 5).
    fn is_next_blocked(&self) -> bool {
        let (pipe, blockage) = (&self.incoming, |link| self.network.blockage(link, now_us()));
        let is_closed = match blockage(self.dialled) {
            Some(Blockage::Dial) => true,
            Some(Blockage::Class(class)) => pipe.class.get() == Some(class),
            Some(Blockage::Large) | None => false,
        };
        let bytes = pipe.packets.borrow().front().and_then(|it| it.1.as_ref().map(Bytes::len));
        let is_large = bytes > Some(SMALL_BYTES_MAX);
        is_closed || is_large && blockage((self.there, self.here)) == Some(Blockage::Large)
    }

    fn draw_arrival_us(&self) -> u64 {
        now_us() + between(self.network.timing.delay_us)
    }
}

impl Drop for Socket {
    fn drop(&mut self) {
        self.outgoing.push(self.draw_arrival_us(), None);
    }
}

#[cfg(test)]
#[path = "network_tests.rs"]
mod tests;
