//! Tests the client against the real table. Each test decides whether each attempt commits or
//! fails.

use std::collections::VecDeque;
use std::convert::Infallible;
use std::future::{Ready, ready};

use jangada_entry::{EntryBuilder, EntryType, ProposalId};
use jangada_raft::{Index, LogId, Term};

use super::*;
use crate::handle::ReadError;
use crate::member::ProposeError;
use crate::typed::sessions::sender::AttemptResult;
use crate::typed::sessions::{SessionCommand, SessionLimits, SessionReply, SessionTable};

const WINDOW: usize = 8;

/// The result of an attempt, and the waker of the sender that waits for the result.
#[derive(Clone, Default)]
struct Attempt(Arc<Mutex<Slot>>);

#[derive(Default)]
struct Slot {
    result: Option<AttemptResult<u64>>,
    waker: Option<Waker>,
}

impl Attempt {
    fn answer(&self, result: AttemptResult<u64>) {
        let slot = Slot { result: Some(result), waker: None };
        let before = std::mem::replace(&mut *lock(&self.0), slot);
        before.waker.into_iter().for_each(Waker::wake);
    }
}

impl Future for Attempt {
    type Output = AttemptResult<u64>;

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<AttemptResult<u64>> {
        let mut slot = lock(&self.0);
        slot.waker = Some(context.waker().clone());
        slot.result.take().map_or(Poll::Pending, Poll::Ready)
    }
}

/// A scripted member, which holds each attempt until the test decides its result.
#[derive(Clone, Default)]
struct InFlight(Arc<Mutex<VecDeque<(BytesMut, Attempt)>>>);

impl Proposer for InFlight {
    type Reply = u64;
    type Attempt = Attempt;
    type Barrier = Ready<Result<(), ReadError>>;

    fn attempt(&self, command: &SessionCommand<'_>, _: u16) -> Attempt {
        let attempt = Attempt::default();
        lock(&self.0).push_back((command.encode(), attempt.clone()));
        attempt
    }

    fn barrier(&self) -> Self::Barrier {
        ready(Ok(()))
    }

    fn has_stopped(&self) -> bool {
        false
    }
}

/// What the test does with an attempt.
#[derive(Clone, Copy)]
enum Fate {
    Committed,
    /// The table applies the entry, but the client only learns that the attempt is in doubt.
    CommittedInDoubt,
    /// The attempt never reaches the table.
    Failed(ProposeError),
}

/// An open session on a state machine that appends each command, a number, to `list`. The reply is
/// the same number.
struct Script {
    pipeline: Arc<Pipeline<InFlight>>,
    in_flight: InFlight,
    table: SessionTable,
    list: Vec<u64>,
    /// The number of finished attempts, which also serves as the index of the last entry.
    attempts: u64,
}

/// What the first entry opens. Members of all builds must compute the same ID.
const SESSION: SessionId = SessionId(8_877_273_595_481_675);

impl Script {
    fn new() -> Script {
        let in_flight = InFlight::default();
        let pipeline = Pipeline::new(vec![in_flight.clone()], WINDOW, None);
        let limits = SessionLimits { in_flight_max: WINDOW, ..SessionLimits::DEFAULT };
        let table = SessionTable::new(limits).unwrap();
        let mut script = Script { pipeline, in_flight, table, list: Vec::new(), attempts: 0 };
        let opened = script.pipeline.request(RequestKind::Open);
        script.commit_all();
        assert_eq!(outcome(opened), Ok(SessionReply::Opened(SESSION)));
        script
    }

    fn propose(&self, number: u64) -> Result<Ticket<InFlight>, SessionError> {
        self.pipeline.propose(SESSION, Ok(number.to_le_bytes()[..].into()), 1)
    }

    fn propose_all(&self, numbers: std::ops::RangeInclusive<u64>) -> Vec<Ticket<InFlight>> {
        numbers.map(|number| self.propose(number).unwrap()).collect()
    }

    fn in_flight(&self) -> usize {
        lock(&self.in_flight.0).len()
    }

    /// Finishes the attempt at this position among those in flight.
    fn decide(&mut self, position: usize, fate: Fate) {
        let (buffer, attempt) = lock(&self.in_flight.0).remove(position).unwrap();
        self.attempts += 1;
        if let Fate::Failed(error) = fate {
            return attempt.answer(Err(error));
        }
        let builder = EntryBuilder::new(buffer, EntryType::Command, 1, 0, ProposalId::default());
        let entry = builder.stamp(LogId { index: Index(self.attempts), term: Term(1) }, 0);
        let Ok(result) = self.table.apply(&entry, |command| {
            let number = u64::from_le_bytes(command.try_into().unwrap());
            self.list.push(number);
            Ok::<_, Infallible>(number)
        });
        attempt.answer(match fate {
            Fate::CommittedInDoubt => Err(ProposeError::InDoubt),
            _ => Ok(result.reply),
        });
    }

    fn commit_all(&mut self) {
        while self.in_flight() > 0 {
            self.decide(0, Fate::Committed);
        }
    }
}

fn outcome(mut ticket: Ticket<InFlight>) -> Outcome<u64> {
    match Pin::new(&mut ticket).poll(&mut Context::from_waker(Waker::noop())) {
        Poll::Ready(outcome) => outcome,
        Poll::Pending => panic!("request {} has no outcome", ticket.number),
    }
}

fn outcomes(tickets: Vec<Ticket<InFlight>>) -> Vec<Result<u64, SessionError>> {
    tickets.into_iter().map(|ticket| outcome(ticket).map(SessionReply::into_applied)).collect()
}

#[test]
fn commands_are_sent_at_the_call_up_to_the_window_and_need_no_polling() {
    let mut script = Script::new();
    let tickets = script.propose_all(1..=20);
    assert_eq!(script.in_flight(), WINDOW);
    script.commit_all();
    assert_eq!(outcomes(tickets), Vec::from_iter((1..=20).map(Ok)));
    assert_eq!(script.attempts, 1 + 20, "nothing was sent twice");
}

#[test]
fn a_busy_refusal_in_the_middle_holds_back_the_later_commands() {
    let mut script = Script::new();
    let tickets = script.propose_all(1..=4);
    for fate in [Fate::Committed, Fate::Failed(ProposeError::Busy), Fate::Committed] {
        script.decide(0, fate);
    }
    assert_eq!(script.list, [1]);
    script.commit_all();
    assert_eq!(outcomes(tickets), [Ok(1), Ok(2), Ok(3), Ok(4)]);
    assert_eq!(script.list, [1, 2, 3, 4]);
}

#[test]
fn a_leader_that_stays_busy_gets_a_linear_number_of_attempts() {
    let mut script = Script::new();
    drop(script.propose_all(1..=100));
    // The leader has room for one of the commands that arrive together.
    let mut rounds = 0;
    while script.in_flight() > 0 {
        for _ in 1..script.in_flight() {
            script.decide(1, Fate::Failed(ProposeError::Busy));
        }
        script.decide(0, Fate::Committed);
        rounds += 1;
        assert!(rounds < 1000, "the session makes no progress");
    }
    assert_eq!(script.list, Vec::from_iter(1..=100));
    assert!(script.attempts <= 4 * 100, "{} attempts", script.attempts);
}

#[test]
fn order_survives_lost_reordered_and_doubtful_attempts_and_dropped_futures() {
    for seed in 0..100 {
        let mut random = fastrand::Rng::with_seed(seed);
        let mut script = Script::new();
        let mut kept = Vec::new();
        let mut proposed = 0;
        while proposed < 60 || script.in_flight() > 0 {
            if proposed < 60 && (script.in_flight() == 0 || random.bool()) {
                proposed += 1;
                let ticket = script.propose(proposed).unwrap();
                kept.extend(random.bool().then_some((proposed, ticket)));
                continue;
            }
            let position =
                if random.u8(0..4) == 0 { random.usize(..script.in_flight()) } else { 0 };
            let fate = match random.u8(0..16) {
                0 => Fate::Failed(ProposeError::Busy),
                1 => Fate::Failed(ProposeError::InDoubt),
                2 => Fate::CommittedInDoubt,
                _ => Fate::Committed,
            };
            script.decide(position, fate);
        }
        assert_eq!(script.list, Vec::from_iter(1..=60), "seed {seed}");
        for (number, ticket) in kept {
            assert_eq!(outcome(ticket), Ok(SessionReply::Applied(number)), "seed {seed}");
        }
    }
}

#[test]
fn no_command_is_applied_after_one_that_has_failed_for_good() {
    let mut script = Script::new();
    let tickets = script.propose_all(1..=12);
    script.decide(0, Fate::Committed);
    script.decide(0, Fate::Failed(ProposeError::NoSpace));
    script.commit_all();
    let aborted = SessionError::Aborted { failed_serial: 2, in_doubt: false };
    let outcomes = outcomes(tickets);
    assert_eq!(outcomes[..2], [Ok(1), Err(SessionError::NoSpace { in_doubt: false })]);
    assert_eq!(outcomes[2..], [Err(aborted); 10]);
    assert_eq!(script.propose(13).err(), Some(aborted));
    assert_eq!(script.list, [1]);
}

#[test]
fn commands_that_were_sent_behind_a_doubtful_one_fail_in_doubt() {
    let mut script = Script::new();
    let mut tickets = script.propose_all(1..=2);
    script.decide(0, Fate::CommittedInDoubt);
    tickets.extend(script.propose_all(3..=3));
    script.decide(1, Fate::Failed(ProposeError::NoSpace));
    script.commit_all();
    let aborted = |in_doubt| Err(SessionError::Aborted { failed_serial: 1, in_doubt });
    let no_space = Err(SessionError::NoSpace { in_doubt: true });
    assert_eq!(outcomes(tickets), [no_space, aborted(true), aborted(false)]);
    assert_eq!(script.list, [1, 2]);
}

#[test]
fn closing_waits_for_the_earlier_commands() {
    let mut script = Script::new();
    drop(script.propose_all(1..=2));
    let closed = script.pipeline.request(RequestKind::Close(SESSION));
    script.decide(1, Fate::Failed(ProposeError::Busy));
    script.commit_all();
    assert_eq!(outcome(closed), Ok(SessionReply::Closed));
    assert_eq!(script.list, [1, 2]);
}

#[test]
fn a_session_holds_a_bounded_number_of_bytes() {
    let script = Script::new();
    let _first = script.propose(1).unwrap();
    lock(&script.pipeline.calls).unanswered_bytes = UNANSWERED_BYTES_MAX;
    assert_eq!(script.propose(2).err(), Some(SessionError::Overloaded));
    let aborted = SessionError::Aborted { failed_serial: 2, in_doubt: false };
    assert_eq!(script.propose(3).err(), Some(aborted));
}
