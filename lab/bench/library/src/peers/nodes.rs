//! Runs raft-rs and omnipaxos nodes as tasks.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use tokio::sync::{mpsc, oneshot};
use tokio::time::MissedTickBehavior;

use crate::MEMBERS;
use crate::clients::Cluster;
use crate::store::Put;

const TICK: Duration = Duration::from_millis(10);

const NO_NODE: usize = usize::MAX;

/// A node. Its ID is its position plus one.
pub trait Node: Send + 'static {
    type Message: Send + 'static;

    fn new(place: usize) -> Self;

    fn propose(&mut self, put: Put, number: u64);

    fn receive(&mut self, message: Self::Message);

    fn tick(&mut self);

    fn carry_out(&mut self, post: &mut Post<'_, Self::Message>);

    fn leads(&self) -> bool;
}

pub struct Post<'a, M> {
    outboxes: &'a [mpsc::UnboundedSender<Event<M>>],
    waiting: &'a mut HashMap<u64, oneshot::Sender<u64>>,
}

impl<M> Post<'_, M> {
    pub fn send(&self, to: u64, message: M) {
        let place = usize::try_from(to - 1).expect("one of a few nodes");
        let _ = self.outboxes[place].send(Event::Message(message));
    }

    pub fn answer(&mut self, number: u64, revision: u64) {
        if let Some(reply) = self.waiting.remove(&number) {
            let _ = reply.send(revision);
        }
    }
}

enum Event<M> {
    Put(Put, oneshot::Sender<u64>),
    Message(M),
}

pub struct Nodes<N: Node> {
    leader: mpsc::UnboundedSender<Event<N::Message>>,
}

impl<N: Node> Nodes<N> {
    pub async fn start() -> Nodes<N> {
        let (outboxes, inboxes): (Vec<_>, Vec<_>) =
            (0..MEMBERS).map(|_| mpsc::unbounded_channel()).unzip();
        let leads = Arc::new(AtomicUsize::new(NO_NODE));
        for (place, inbox) in inboxes.into_iter().enumerate() {
            tokio::spawn(run::<N>(place, inbox, outboxes.clone(), leads.clone()));
        }
        let mut leader = NO_NODE;
        while leader == NO_NODE {
            tokio::time::sleep(TICK).await;
            leader = leads.load(Ordering::Relaxed);
        }
        Nodes { leader: outboxes[leader].clone() }
    }
}

impl<N: Node> Cluster for Nodes<N> {
    async fn put(&self, put: Put) -> u64 {
        let (reply, answer) = oneshot::channel();
        assert!(self.leader.send(Event::Put(put, reply)).is_ok(), "the node runs");
        answer.await.expect("the leader stays")
    }

    async fn stop(&self) {}
}

async fn run<N: Node>(
    place: usize,
    mut inbox: mpsc::UnboundedReceiver<Event<N::Message>>,
    outboxes: Vec<mpsc::UnboundedSender<Event<N::Message>>>,
    leads: Arc<AtomicUsize>,
) {
    let mut node = N::new(place);
    let (mut waiting, mut number) = (HashMap::new(), 0);
    let mut ticks = tokio::time::interval(TICK);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        node.carry_out(&mut Post { outboxes: &outboxes, waiting: &mut waiting });
        if node.leads() {
            leads.store(place, Ordering::Relaxed);
        }
        let mut take = |node: &mut N, event| match event {
            Event::Put(put, reply) => {
                number += 1;
                waiting.insert(number, reply);
                node.propose(put, number);
            }
            Event::Message(message) => node.receive(message),
        };
        tokio::select! {
            event = inbox.recv() => {
                let Some(event) = event else { return };
                take(&mut node, event);
                while let Ok(event) = inbox.try_recv() {
                    take(&mut node, event);
                }
            }
            _ = ticks.tick() => node.tick(),
        }
    }
}
