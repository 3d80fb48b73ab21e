//! Tests each rule of the simulated network.

use super::*;
use crate::faults::FaultRates;
use crate::world::fault_injector::Suppressed;
use crate::world::queue::Queue;

const A: NodeId = NodeId(1);
const B: NodeId = NodeId(2);

struct Ends {
    network: SimNetwork<u32>,
    queue: Queue<NetworkEvent<u32>>,
    choices: Choices,
    injector: FaultInjector,
    counts: FaultCounts,
    arrived: Vec<(u64, u32)>,
    noticed: Vec<(u64, NodeId, Notice)>,
}

impl Ends {
    fn new(seed: u64, rates: FaultRates) -> Ends {
        let choices = Choices::of_seed(seed);
        let mut ends = Ends {
            network: SimNetwork::new(&[A, B]),
            queue: Queue::new(),
            injector: FaultInjector::new(rates, Suppressed::new(), &choices),
            choices,
            counts: FaultCounts::default(),
            arrived: Vec::new(),
            noticed: Vec::new(),
        };
        ends.with(|network, context| network.started(context, A));
        ends.with(|network, context| network.started(context, B));
        ends.run_until(100_000);
        ends
    }

    fn with<T>(
        &mut self,
        act: impl FnOnce(&mut SimNetwork<u32>, &mut NetworkContext<'_>) -> T,
    ) -> T {
        let mut context = NetworkContext {
            now_us: self.queue.now_us(),
            choices: &mut self.choices,
            injector: &mut self.injector,
            counts: &mut self.counts,
        };
        let result = act(&mut self.network, &mut context);
        for (at, event) in self.network.later.drain(..) {
            self.queue.push(at, event);
        }
        result
    }

    fn send(&mut self, number: u32) {
        let way = (A, B, ConnectionClass::Entries);
        self.with(|network, context| network.send(context, way, number, Repeat::Forbidden));
    }

    fn run_until(&mut self, end_us: u64) {
        while let Some(event) = self.queue.pop_until(end_us) {
            let now = self.queue.now_us();
            match event {
                NetworkEvent::Arrive(packet) => {
                    if self.with(|network, context| network.arrives(context, &packet)) {
                        self.arrived.push((now, packet.message));
                    }
                }
                NetworkEvent::Reconnect { from, to, class, epoch } => {
                    let way = (from, to, class);
                    let notices =
                        self.with(|network, context| network.reconnect(context, way, epoch, true));
                    let told = notices
                        .into_iter()
                        .filter(|notice| !matches!(notice, Notice::Connected(_)));
                    self.noticed.extend(told.map(|notice| (now, from, notice)));
                }
            }
        }
    }

    fn numbers(&self) -> Vec<u32> {
        self.arrived.iter().map(|(_, number)| *number).collect()
    }

    fn learned(&self, who: NodeId, notice: Notice) -> usize {
        self.noticed.iter().filter(|seen| seen.1 == who && seen.2 == notice).count()
    }
}

#[test]
fn fault_free_network_delivers_in_order_and_notifies_both_ends_once() {
    let mut ends = Ends::new(1, FaultRates::none());
    for number in 0..100 {
        ends.send(number);
    }
    ends.run_until(10_000_000);
    assert_eq!(ends.numbers(), (0..100).collect::<Vec<_>>());
    assert_eq!(ends.noticed.len(), 2);
    assert_eq!((ends.learned(A, Notice::PeerUp), ends.learned(B, Notice::PeerUp)), (1, 1));
}

#[test]
fn a_loss_is_reported_before_later_messages_arrive() {
    for seed in 0..20 {
        let mut ends = Ends::new(seed, FaultRates::none().with(Fault::MessageLost, 50_000));
        for number in 0..500 {
            ends.send(number);
            ends.run_until(ends.queue.now_us() + 300);
        }
        ends.run_until(ends.queue.now_us() + 10_000_000);
        assert!(ends.counts.of(Fault::MessageLost) > 0);
        let mut before: Option<(u64, u32)> = None;
        for (at, number) in &ends.arrived {
            let (since, last) = before.unwrap_or((0, u32::MAX));
            if last.wrapping_add(1) != *number {
                let told = ends.noticed.iter().any(|(time, who, notice)| {
                    *who == A
                        && *notice == Notice::ConnectionLost(ConnectionClass::Entries)
                        && since <= *time
                        && *time <= *at
                });
                assert!(told, "seed {seed}: {number} came after {last} without a word");
            }
            before = Some((*at, *number));
        }
    }
}

#[test]
fn a_partition_is_detected_on_send_and_healed_by_a_handshake() {
    let mut ends = Ends::new(1, FaultRates::none());
    ends.network.cut(A, B);
    ends.send(1);
    let way = (A, B, ConnectionClass::Control);
    ends.with(|network, context| network.send(context, way, 2, Repeat::Forbidden));
    ends.run_until(5_000_000);
    assert_eq!(ends.numbers(), [] as [u32; 0]);
    assert_eq!(ends.learned(A, Notice::ConnectionLost(ConnectionClass::Entries)), 1);
    assert_eq!(ends.learned(A, Notice::PeerDown), 1);
    assert_eq!(ends.learned(B, Notice::PeerDown), 0);
    ends.network.heal();
    ends.run_until(6_000_000);
    assert_eq!(ends.learned(A, Notice::PeerUp), 2);
    ends.send(3);
    ends.run_until(7_000_000);
    assert_eq!(ends.numbers(), [3]);
}

#[test]
fn peers_notice_a_kill_at_once_and_reconnect_after_restart() {
    let mut ends = Ends::new(1, FaultRates::none());
    ends.with(|network, context| network.ended(context, B, Ending::Refused));
    ends.run_until(ends.queue.now_us() + 3_000);
    assert_eq!(ends.learned(A, Notice::PeerDown), 1);
    ends.with(|network, context| network.started(context, B));
    ends.run_until(ends.queue.now_us() + 1_000_000);
    assert_eq!((ends.learned(A, Notice::PeerUp), ends.learned(B, Notice::PeerUp)), (2, 2));
    ends.send(1);
    ends.run_until(ends.queue.now_us() + 1_000_000);
    assert_eq!(ends.numbers(), [1]);
}

#[test]
fn a_vanished_machine_is_silent() {
    let mut ends = Ends::new(1, FaultRates::none());
    ends.with(|network, context| network.ended(context, B, Ending::Silent));
    ends.run_until(ends.queue.now_us() + 10_000_000);
    assert_eq!(ends.learned(A, Notice::PeerDown), 0);
    ends.send(1);
    ends.run_until(ends.queue.now_us() + 10_000_000);
    assert_eq!(ends.learned(A, Notice::ConnectionLost(ConnectionClass::Entries)), 1);
}

#[test]
fn only_repeatable_messages_are_duplicated_or_reordered() {
    let rates = FaultRates::none()
        .with(Fault::MessageDuplicated, 200_000)
        .with(Fault::MessageReordered, 250_000)
        .with(Fault::MessageDelayed, 100_000);
    let mut ends = Ends::new(1, rates);
    for number in 0..300 {
        ends.send(number);
    }
    ends.run_until(100_000_000);
    assert_eq!(ends.numbers(), (0..300).collect::<Vec<_>>());
    for number in 300..600 {
        let way = (A, B, ConnectionClass::Entries);
        ends.with(|network, context| network.send(context, way, number, Repeat::Allowed));
    }
    ends.run_until(200_000_000);
    assert!(ends.arrived.len() > 600);
    assert!(ends.counts.of(Fault::MessageReordered) > 0);
    assert!(!ends.numbers().is_sorted());
}
