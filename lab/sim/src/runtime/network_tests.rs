use super::*;
use crate::fault_injector::Suppressed;
use crate::faults::FaultRates;
use crate::runtime::executor::{Executor, Scope, run_until, timeout};

const ONE: NodeId = NodeId(1);
const TWO: NodeId = NodeId(2);
const ADDRESS: &str = "http://two:2380";

/// Longer than any delay, and than the time after which a connection gives up.
const LONG: Duration = Duration::from_secs(5);

/// A connection from the first machine to the second.
struct Ends {
    network: Rc<Network>,
    sender: Socket,
    receiver: Socket,
    choices: Choices,
    injector: FaultInjector,
}

/// Runs `test` as a task, with a connection whose messages suffer these faults.
fn simulate(rates: FaultRates, test: impl AsyncFnOnce(Ends) + 'static) {
    let choices = Choices::of_seed(7);
    let injector = FaultInjector::new(rates, Suppressed::new(), &choices);
    let is_done = Rc::new(Cell::new(false));
    Executor::new(choices.clone(), injector.clone()).enter(0, || {
        let (scope, done) = (Scope::on(0), Rc::clone(&is_done));
        scope.spawn(async move {
            let (network, accepted) = (Network::new(Timing::BRISK), Rc::new(Cell::new(None)));
            let slot = Rc::clone(&accepted);
            let listener =
                network.listen(TWO, (ADDRESS, Service::Peer), move |it| slot.set(Some(it)));
            let sender = network.connect(ONE, ADDRESS, Service::Peer).await.unwrap();
            drop(listener);
            test(Ends { network, sender, receiver: accepted.take().unwrap(), choices, injector })
                .await;
            done.set(true);
        });
        run_until(u64::MAX, || is_done.get());
    });
    assert!(is_done.get(), "the test waits for ever");
}

impl Ends {
    fn send(&mut self, numbers: std::ops::Range<u8>, repeat: Repeat) {
        let (choices, injector) = (&mut self.choices, &mut self.injector);
        let mut faults = MessageFaults { choices, injector, counts: &mut FaultCounts::default() };
        numbers.for_each(|number| self.sender.send_with(vec![number].into(), repeat, &mut faults));
    }

    /// The numbers that arrive, and whether the connection then ends.
    async fn received(&self) -> (Vec<u8>, bool) {
        let mut numbers = Vec::new();
        loop {
            match timeout(LONG, self.receiver.receive()).await {
                Some(Some(packet)) => numbers.push(packet[0]),
                end => return (numbers, end.is_some()),
            }
        }
    }
}

#[test]
fn without_faults_messages_arrive_in_order() {
    simulate(FaultRates::none(), async |mut ends| {
        ends.send(0..100, Repeat::Allowed);
        assert_eq!(ends.received().await, ((0..100).collect(), false));
    });
}

#[test]
fn a_loss_ends_the_connection_at_both_ends_before_a_later_message_arrives() {
    simulate(FaultRates::none().with(Fault::MessageLost, 100_000), async |mut ends| {
        let mut arrived = 0;
        loop {
            ends.send(arrived..arrived + 1, Repeat::Allowed);
            sleep(LONG).await;
            if ends.receiver.is_closed_by_peer() {
                break;
            }
            assert_eq!(ends.receiver.receive().await.unwrap()[0], arrived);
            arrived += 1;
        }
        ends.send(200..210, Repeat::Allowed);
        assert_eq!(ends.received().await, (vec![], true));
        assert_eq!(ends.sender.receive().await, None);
    });
}

#[test]
fn a_short_partition_delays_messages_and_a_long_one_ends_the_connection() {
    simulate(FaultRates::none(), async |mut ends| {
        ends.network.cut(ONE, TWO);
        ends.send(0..3, Repeat::Allowed);
        assert_eq!(timeout(Duration::from_millis(50), ends.receiver.receive()).await, None);
        ends.network.heal();
        assert_eq!(ends.received().await, (vec![0, 1, 2], false));

        ends.network.cut(ONE, TWO);
        ends.send(3..6, Repeat::Allowed);
        assert_eq!(ends.received().await, (vec![], true));
        assert_eq!(ends.sender.receive().await, None);
    });
}

#[test]
fn an_address_without_a_listener_refuses_unless_its_machine_has_no_power() {
    simulate(FaultRates::none(), async |Ends { network, .. }| {
        let connect = || timeout(LONG, network.connect(ONE, ADDRESS, Service::Peer));
        assert!(matches!(connect().await, Some(None)));
        network.set_power(TWO, false);
        assert!(connect().await.is_none());
    });
}

#[test]
fn only_repeatable_messages_are_duplicated_or_reordered() {
    let rates = FaultRates::none().with(Fault::MessageDuplicated, 200_000);
    simulate(rates.with(Fault::MessageReordered, 100_000), async |mut ends| {
        ends.send(0..100, Repeat::Forbidden);
        assert_eq!(ends.received().await.0, (0..100).collect::<Vec<_>>());

        ends.send(0..100, Repeat::Allowed);
        let (numbers, _) = ends.received().await;
        assert!(numbers.len() > 100, "{numbers:?}");
        let mut seen = BTreeSet::new();
        let firsts: Vec<u8> = numbers.into_iter().filter(|number| seen.insert(*number)).collect();
        assert!(firsts.len() == 100 && !firsts.is_sorted(), "{firsts:?}");
    });
}

#[test]
fn a_task_that_waits_for_many_connections_is_polled_once_for_each_packet() {
    simulate(FaultRates::none(), async |Ends { network, .. }| {
        let _listener = network.listen(TWO, (ADDRESS, Service::Peer), |socket| {
            socket.send(Bytes::new());
        });
        let request = async |_| network.connect(ONE, ADDRESS, Service::Peer).await?.receive().await;
        let responses = futures_util::future::join_all((0..25).map(request)).await;
        assert!(responses.iter().all(Option::is_some));
        assert!(executor::with(|run| run.polls) < 60);
    });
}
