//! The clock and the network of clients and routers.
//!
//! Whatever the plan's faults, some responses are lost and some requests arrive seconds late. Only
//! that makes a client repeat a command which has been applied, or still will be.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::Sender;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use jangada::NodeId;
use jangada::driver::Clock;
use jangada_shards::Error;
use jangada_shards::driver::{Request, Response, Runtime};
use tokio::sync::oneshot;

use crate::executor::Wakeup;
use crate::world::{Event, ProcessEvent, World};

/// The time that a message needs to or from a host.
const HOP_US: (u64, u64) = (100, 800);

/// How late a request may arrive, and when a connection that has lost a message breaks.
const LATE_US: (u64, u64) = (1_000, 5_000_000);

/// One response in this many is lost, and one request in this many is late.
const MISHAP_ONE_IN: u64 = 64;

/// A request on its way.
pub(crate) struct Parcel {
    /// The host on whose side of any partition the sender is.
    from: NodeId,
    to: NodeId,
    request: Request,
    responder: oneshot::Sender<Response>,
}

struct SimRuntime {
    beside: NodeId,
    /// Whether it reaches each host directly, or only those that it was given.
    reaches_all: bool,
    now_us: Arc<AtomicU64>,
    world: Sender<Wakeup>,
}

/// Sending to the world fails only while that is dropped.
impl Clock for SimRuntime {
    fn now(&self) -> Duration {
        Duration::from_micros(self.now_us.load(Ordering::Relaxed))
    }

    fn sleep(&self, time: Duration) -> BoxFuture<'static, ()> {
        let (alarm, rung) = oneshot::channel();
        drop(self.world.send(Wakeup::Timer((self.now() + time).as_micros() as u64, alarm)));
        rung.map(drop).boxed()
    }
}

/// A host's address for clients is its ID.
impl Runtime for SimRuntime {
    fn is_connected(&self, _address: &str) -> bool {
        self.reaches_all
    }

    fn send(&self, address: &str, request: Request) -> BoxFuture<'static, Response> {
        let (responder, response) = oneshot::channel();
        let to = NodeId(address.parse().expect("an address is an ID"));
        let parcel = Parcel { from: self.beside, to, request, responder };
        drop(self.world.send(Wakeup::Send(Box::new(parcel))));
        let broken = |_| Error::InDoubt("the connection has broken".to_owned()).into();
        response.map(move |response| response.unwrap_or_else(broken)).boxed()
    }
}

impl World {
    pub(crate) fn runtime_beside(&self, beside: NodeId, reaches_all: bool) -> Arc<dyn Runtime> {
        let (now_us, world) = (self.clock_us.clone(), self.executor.sender.clone());
        Arc::new(SimRuntime { beside, reaches_all, now_us, world })
    }

    pub(crate) fn post(&mut self, parcel: Box<Parcel>) {
        if self.network.blocks(parcel.from, parcel.to) {
            self.schedule(LATE_US, Event::Responded(parcel.responder, None));
        } else if self.servers[parcel.to].process.is_none() {
            let refused = Box::new(Error::Unavailable("connection refused".to_owned()).into());
            self.schedule(HOP_US, Event::Responded(parcel.responder, Some(refused)));
        } else {
            let after_us = if self.has_mishap() { LATE_US } else { HOP_US };
            self.schedule_on(parcel.to, after_us, ProcessEvent::Called(parcel));
        }
    }

    pub(crate) fn serve(&mut self, Parcel { from, to, request, responder }: Parcel) {
        self.journal.detail(to, format_args!("receives {request:?}"));
        let router = self.servers[to].running().router.clone();
        self.spawn(to, async move { router.serve(request, None).await }, move |world, response| {
            world.journal.detail(to, format_args!("responds {response:?}"));
            if world.network.blocks(to, from) || world.has_mishap() {
                world.journal.count("responses lost");
                return world.schedule(LATE_US, Event::Responded(responder, None));
            }
            world.schedule(HOP_US, Event::Responded(responder, Some(Box::new(response))));
        });
    }

    fn has_mishap(&mut self) -> bool {
        !self.is_calm && self.network_choices.below(MISHAP_ONE_IN) == 0
    }
}
