//! Callers that wait until a condition on the state holds.
//!
//! A wait begins as a linearizable read. If its condition does not hold there, the read leaves it
//! with the member's state machine, so no command can come in between. The condition is asked again
//! after each batch that may have changed its key, and after each snapshot. All of that is local to
//! one member: nothing enters the log, and a change of leader does not matter.

use std::collections::BTreeMap;
use std::future::poll_fn;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::pin::Pin;
use std::sync::{Arc, Mutex, Weak};
use std::task::Poll;
use std::time::SystemTime;

use jangada_raft::Index;
use serde::Serialize;

use crate::handle::admin::ResponseFuture;
use crate::handle::operation::NodeFuture;
use crate::handle::queries::ReadLevel;
use crate::handle::state::StatusWatch;
use crate::handle::{ReadError, lock};
use crate::member::Status;
use crate::typed::digest::digest;
use crate::typed::handle::Handle;
use crate::typed::machine::Replicated;

/// Limits the waiters of a member, so that their conditions stay within megabytes.
const WAITERS_MAX: usize = 1 << 16;

/// The keys that commands may change. See
/// [`StateMachine::changed_keys`](crate::StateMachine::changed_keys).
#[derive(Debug, Default)]
pub struct ChangedKeys {
    digests: Vec<u64>,
    has_all: bool,
}

impl ChangedKeys {
    /// Adds a key. Give it the type that waiters use, or one that serialises alike.
    pub fn add(&mut self, key: &(impl Serialize + ?Sized)) {
        self.digests.push(digest(key));
    }

    /// Adds all keys.
    pub fn add_all(&mut self) {
        self.has_all = true;
    }
}

/// The index and the time of the last entry in the state. They are unknown right after a snapshot.
pub(crate) type Moment = Option<(Index, SystemTime)>;

/// Asks a condition, and returns whether the wait is over.
type Ask<S> = Box<dyn FnMut(&S, Moment) -> bool + Send>;

/// The digest of a waiter's key, if it has one, and a number of its own.
type Place = (Option<u64>, u64);

struct Table<S> {
    waiters: BTreeMap<Place, Ask<S>>,
    numbered: u64,
}

/// The waiters of one member. They are added and asked only where the state machine runs.
pub(crate) struct Waiters<S>(Arc<Mutex<Table<S>>>);

/// Removes a waiter when it is dropped.
struct Registration<S> {
    table: Weak<Mutex<Table<S>>>,
    place: Place,
}

impl<S> Drop for Registration<S> {
    fn drop(&mut self) {
        let Some(table) = self.table.upgrade() else { return };
        // The condition is dropped without the lock, since it may own another wait.
        let removed = lock(&table).waiters.remove(&self.place);
        drop(removed);
    }
}

impl<S> Waiters<S> {
    pub(crate) fn new() -> Waiters<S> {
        Waiters(Arc::new(Mutex::new(Table { waiters: BTreeMap::new(), numbered: 0 })))
    }

    pub(crate) fn is_empty(&self) -> bool {
        lock(&self.0).waiters.is_empty()
    }

    fn add(&self, key: Option<u64>, ask: Ask<S>) -> Result<Registration<S>, ReadError> {
        let mut table = lock(&self.0);
        if table.waiters.len() >= WAITERS_MAX {
            return Err(ReadError::Busy);
        }
        table.numbered += 1;
        let place = (key, table.numbered);
        table.waiters.insert(place, ask);
        Ok(Registration { table: Arc::downgrade(&self.0), place })
    }

    /// Asks the waiters for these keys, and those without a key.
    pub(crate) fn ask(&self, machine: &S, mut changed: ChangedKeys, moment: Moment) {
        changed.digests.sort_unstable();
        changed.digests.dedup();
        let mut table = lock(&self.0);
        let mut finished = Vec::new();
        let mut ask_between = |first: Option<u64>, last: Option<u64>| {
            let places = (first, 0)..=(last, u64::MAX);
            finished.extend(table.waiters.extract_if(places, |_, ask| ask(machine, moment)));
        };
        if changed.has_all {
            ask_between(None, Some(u64::MAX));
        } else {
            ask_between(None, None);
            changed.digests.into_iter().for_each(|key| ask_between(Some(key), Some(key)));
        }
        drop(table);
    }

    /// Asks all waiters, after a snapshot has replaced the state.
    pub(crate) fn ask_all(&self, machine: &S) {
        self.ask(machine, ChangedKeys { has_all: true, ..ChangedKeys::default() }, None);
    }
}

impl<S: Replicated> Handle<S> {
    /// Waits until `condition` returns a value, without polling and without an entry in the log.
    ///
    /// The condition first runs as a [linearizable read](Handle::read), and then after each batch
    /// of commands and each snapshot. So it misses a state that lasts only within a batch, and
    /// nothing is applied while it runs. With many waiters, use [`Handle::wait_for_key`].
    ///
    /// The wait outlasts changes of leader, and has no timeout. Drop the future to end it.
    ///
    /// # Errors
    /// Those of a read. Later, [`ReadError::NoLeader`] once this member has had no contact with a
    /// quorum for about four election timeouts. [`ReadError::Busy`] beyond 65,536 waiters.
    pub fn wait_for<T: Send + 'static>(
        &self,
        mut condition: impl FnMut(&S) -> Option<T> + Send + 'static,
    ) -> NodeFuture<Result<T, ReadError>> {
        self.wait(None, move |machine, _| condition(machine))
    }

    /// As [`Handle::wait_for`], for a condition on the state of one key. It runs again only after
    /// commands whose [`changed_keys`](crate::StateMachine::changed_keys) include that key.
    ///
    /// # Errors
    /// As [`Handle::wait_for`].
    pub fn wait_for_key<T: Send + 'static>(
        &self,
        key: &(impl Serialize + ?Sized),
        mut condition: impl FnMut(&S) -> Option<T> + Send + 'static,
    ) -> NodeFuture<Result<T, ReadError>> {
        self.wait(Some(digest(key)), move |machine, _| condition(machine))
    }

    /// The wait behind both others. `key` is a digest.
    #[doc(hidden)]
    pub fn wait<T: Send + 'static>(
        &self,
        key: Option<u64>,
        mut condition: impl FnMut(&S, Moment) -> Option<T> + Send + 'static,
    ) -> NodeFuture<Result<T, ReadError>> {
        let (mut response, responder) = ResponseFuture::new();
        let mut responder = Some(responder);
        let mut ask = move |machine: &S, moment: Moment| {
            let asked = catch_unwind(AssertUnwindSafe(|| condition(machine, moment)));
            if let Some(outcome) = asked.transpose()
                && let Some(responder) = responder.take()
            {
                responder.answer(outcome);
            }
            responder.is_none()
        };
        let first = self.raw().read_at(ReadLevel::Linearizable, move |replica, read| {
            let is_over = ask(replica.machine(), Some((read.applied, read.time)));
            (!is_over).then(|| replica.waiters.add(key, Box::new(ask))).transpose()
        });

        let handle = self.raw().clone();
        NodeFuture::new(async move {
            let _registration = first.await??;
            let watch = StatusWatch::new(&handle);
            let outcome = poll_fn(|context| match Pin::new(&mut response).poll(context) {
                Poll::Ready(outcome) => Poll::Ready(Ok(outcome)),
                Poll::Pending => watch.poll(context, |status| obstacle(status).map(Err)),
            });
            Ok(outcome.await?.unwrap_or_else(|panic| resume_unwind(panic)))
        })
    }
}

/// Why the member's state may no longer follow the cluster's.
fn obstacle(status: &Status) -> Option<ReadError> {
    if status.refuses_requests() {
        return Some(ReadError::Quarantined);
    }
    status.has_lost_contact.then_some(ReadError::NoLeader)
}

#[cfg(test)]
mod tests {
    use serde::Deserialize;

    use super::*;
    use crate::raw::StateMachine as _;
    use crate::{Context, IntoReplica, StateMachine};

    #[derive(Clone, Serialize, Deserialize)]
    struct Number(u8);

    impl StateMachine for Number {
        type Command = ();
        type Reply = ();

        fn apply(&mut self, (): (), _: &Context) {}
    }

    #[test]
    fn a_snapshot_asks_the_waiters_of_all_keys_and_keeps_those_that_still_wait() {
        let mut replica = Number(0).into_replica().unwrap();
        let load = |replica: &mut crate::replica::Replica<Number>, number| {
            let mut bytes = Vec::new();
            Number(number).into_replica().unwrap().view().write_to(&mut bytes).unwrap();
            replica.load(&mut &bytes[..]).unwrap();
            replica.waiters.is_empty()
        };
        let _waiting = replica.waiters.add(Some(7), Box::new(|number, _| number.0 == 2)).unwrap();
        assert_eq!([1, 2].map(|number| load(&mut replica, number)), [false, true]);
    }
}
