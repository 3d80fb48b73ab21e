//! Keeps the sessions of living clients, and ends the others.
//!
//! Only the leader counts down each session's timeout, and it ends a session with a command. The
//! members tell it which clients they have heard. Such a *touch* stays out of the log: a member
//! sends its touches in one leader call, and the leader confirms its role before it accepts them. A
//! new leader counts from the full timeout.
//!
//! A lock must not pass to another client while its holder still believes in it. Clients give up a
//! connection after two thirds of the timeout without a byte from it. So a member sends to a client
//! only within one third of the timeout after a confirmed touch has left (service invariant 3):
//!
//! ```text
//!   touch sent       last byte to the client           client gives up
//!   |----- 1/3 -----|--------------- 2/3 -------------|
//!     |------------------ the leader's timeout ---------|  the session can expire
//! ```

use std::collections::{BTreeMap, BTreeSet};
use std::task::Waker;
use std::time::Duration;

use bytes::{BufMut, Bytes, BytesMut};

use super::Service;
use super::connection::{Connection, ConnectionId, Phase};
use crate::state::{Command, State};
use crate::wire::Reader;

/// The tag of the leader call with touches (`docs/internals/wire-format.md`).
pub const TAG_TOUCHES: u8 = 8;

/// The most touches in a call: half of what a leader call may carry.
const TOUCHES_MAX: usize = 8192;

/// A round also takes the touches that are due within this time, so that rounds are few.
const BATCH_WINDOW: Duration = Duration::from_millis(250);

/// The pause after a round has failed, and before an expiry is proposed again.
const RETRY_PAUSE: Duration = Duration::from_millis(20);
const EXPIRY_PAUSE: Duration = Duration::from_secs(1);

/// Until when a connection may send. All times are on the member's monotonic clock.
#[derive(Debug, Default)]
pub(super) struct Lease {
    /// When the last confirmed touch was sent.
    confirmed: Duration,
    /// When the last touch was sent. It is in flight if that is later than `confirmed`.
    sent: Duration,
    /// When the client was last heard.
    heard: Duration,
    is_scheduled: bool,
}

impl Lease {
    /// The command that opens or moves the session is a touch, too.
    pub(super) fn begin(&mut self, now: Duration) {
        *self = Lease { confirmed: now, sent: now, heard: now, is_scheduled: false };
    }
}

/// The touches that this member has yet to send.
#[derive(Debug, Default)]
pub(super) struct Touches {
    /// The session of each, by the time at which it is due. A touch outlasts its connection, so
    /// that a client which has just lost that has the whole timeout to return.
    due: BTreeMap<(Duration, ConnectionId), i64>,
    /// The task that sends them.
    waker: Option<Waker>,
}

/// The touches of one leader call.
#[derive(Debug)]
pub struct TouchRound {
    sent: Duration,
    touches: Vec<(ConnectionId, i64)>,
}

impl TouchRound {
    /// The bytes for [`call_leader`](jangada::raw::Handle::call_leader).
    #[must_use]
    pub fn call(&self) -> Bytes {
        let mut call = vec![TAG_TOUCHES];
        for (owner, session) in &self.touches {
            call.put_u64(owner.0);
            call.put_i64(*session);
        }
        call.into()
    }
}

impl Touches {
    /// Notes that the client has sent something. A busy session is touched when half of its lease
    /// has passed, so its replies never wait.
    pub(super) fn heard(
        &mut self,
        id: ConnectionId,
        connection: &mut Connection,
        now: Duration,
        woken: &mut Vec<Waker>,
    ) {
        connection.lease.heard = now;
        let due = connection.lease.sent + connection.timeout() / 6;
        self.schedule(id, connection, due, woken);
    }

    /// Whether the connection may send now. If not, it asks for a touch, unless the client has been
    /// silent for longer than between two pings. Events must not keep a dead client's session.
    pub(super) fn may_send(
        &mut self,
        id: ConnectionId,
        connection: &mut Connection,
        now: Duration,
        woken: &mut Vec<Waker>,
    ) -> bool {
        let Lease { confirmed, sent, heard, .. } = &connection.lease;
        let timeout = connection.timeout();
        // What a closed connection sends is followed by its end, which no client misunderstands.
        if matches!(connection.phase, Phase::ReadOnly | Phase::Closed)
            || now < *confirmed + timeout / 3
        {
            return true;
        }
        if sent == confirmed && now < *heard + timeout / 2 {
            self.schedule(id, connection, now, woken);
        }
        false
    }

    fn schedule(
        &mut self,
        id: ConnectionId,
        connection: &mut Connection,
        due: Duration,
        woken: &mut Vec<Waker>,
    ) {
        if connection.lease.is_scheduled
            || !matches!(connection.phase, Phase::Open | Phase::Draining)
        {
            return;
        }
        connection.lease.is_scheduled = true;
        if self.due.first_key_value().is_none_or(|((first, _), _)| due < *first) {
            woken.extend(self.waker.take());
        }
        self.due.insert((due, id), connection.session);
    }
}

/// The leader's countdown of all sessions. It is not replicated.
#[derive(Debug, Default)]
pub(super) struct Countdown {
    /// The term in which this member counts.
    term: Option<u64>,
    deadlines: BTreeMap<i64, Duration>,
    /// The same pairs, by time.
    queue: BTreeSet<(Duration, i64)>,
    /// The sessions whose expiry has been proposed. No touch can save them.
    expiring: BTreeSet<i64>,
    /// The sessions that have a new owner. Applying reads no clock, so they get their deadline with
    /// the next call that does.
    restarted: Vec<i64>,
}

impl Countdown {
    pub(super) fn restart(&mut self, session: i64) {
        self.forget(session);
        self.restarted.extend(self.term.map(|_| session));
    }

    pub(super) fn forget(&mut self, session: i64) {
        self.expiring.remove(&session);
        if let Some(deadline) = self.deadlines.remove(&session) {
            self.queue.remove(&(deadline, session));
        }
    }

    /// Gives a deadline to the sessions that lack one: in a new term, to all.
    fn lead(&mut self, term: u64, state: &State, now: Duration) {
        if self.term != Some(term) {
            let restarted = state.sessions().keys().copied().collect();
            *self = Countdown { term: Some(term), restarted, ..Countdown::default() };
        }
        for id in std::mem::take(&mut self.restarted) {
            if let Some(session) = state.sessions().get(&id) {
                self.set(id, now + session.timeout());
            }
        }
    }

    fn set(&mut self, session: i64, deadline: Duration) {
        if let Some(earlier) = self.deadlines.insert(session, deadline) {
            self.queue.remove(&(earlier, session));
        }
        self.queue.insert((deadline, session));
    }
}

impl Service {
    /// The next touches to send. Send one round at a time, and report to [`Service::touched`].
    ///
    /// # Errors
    /// None is due. The error tells when one will be, if that is known. `waker` is woken if one
    /// becomes due earlier.
    pub fn next_touches(
        &mut self,
        now: Duration,
        waker: &Waker,
    ) -> Result<TouchRound, Option<Duration>> {
        let first = self.touches.due.first_key_value().map(|((due, _), _)| *due);
        if first.is_none_or(|due| now < due) {
            self.touches.waker = Some(waker.clone());
            return Err(first);
        }
        let mut touches = Vec::new();
        while touches.len() < TOUCHES_MAX
            && let Some(next) =
                self.touches.due.first_entry().filter(|entry| entry.key().0 <= now + BATCH_WINDOW)
        {
            let ((_, id), session) = next.remove_entry();
            touches.push((id, session));
            if let Some(connection) = self.connections.get_mut(&id) {
                connection.lease.sent = now;
                connection.lease.is_scheduled = false;
            }
        }
        Ok(TouchRound { sent: now, touches })
    }

    /// Takes the leader's response to a round, or `None` if the call has failed.
    pub fn touched(&mut self, round: TouchRound, response: Option<&[u8]>, now: Duration) {
        let response = response.filter(|verdicts| verdicts.len() == round.touches.len());
        for (place, (id, _)) in round.touches.into_iter().enumerate() {
            let Some(connection) = self.connections.get_mut(&id) else { continue };
            match response.map(|verdicts| verdicts[place] != 0) {
                Some(true) => connection.lease.confirmed = round.sent,
                Some(false) if matches!(connection.phase, Phase::Open) => connection.close(),
                // Its own request may have ended the session, and it is about to get the reply.
                Some(false) => {}
                None => {
                    connection.lease.sent = connection.lease.confirmed;
                    self.touches.schedule(id, connection, now + RETRY_PAUSE, &mut self.woken);
                }
            }
            if connection.is_closed() || !connection.output.is_empty() {
                connection.wake(&mut self.woken);
            }
        }
    }

    /// Answers a call with touches: one byte for each, which is 1 if its session lives. The member
    /// must lead in `term`, and have confirmed that with a read barrier since the call arrived.
    pub fn accept_touches(&mut self, call: &[u8], term: u64, now: Duration) -> Bytes {
        self.countdown.lead(term, &self.state, now);
        let mut reader = Reader(call.get(1..).unwrap_or_default());
        let mut verdicts = Vec::new();
        while let (Ok(owner), Ok(id)) = (reader.u64(), reader.i64()) {
            let session = self.state.sessions().get(&id);
            let alive = session
                .filter(|session| session.owner == owner && !self.countdown.expiring.contains(&id));
            alive.inspect(|session| self.countdown.set(id, now + session.timeout()));
            verdicts.push(alive.is_some().into());
        }
        verdicts.into()
    }

    /// Returns the commands that end the sessions whose time is up. Call it several times a second.
    /// `term` is the one in which this member leads and has applied an entry, if there is one.
    /// Propose the commands [in that term](jangada::raw::Handle::propose_in_term), because a later
    /// leader may accept touches again.
    pub fn expire(&mut self, term: Option<u64>, now: Duration) -> Vec<BytesMut> {
        if self.mode == super::Mode::ReadOnly {
            self.close_silent_readers(now);
        }
        let Some(term) = term else {
            self.countdown = Countdown::default();
            return Vec::new();
        };
        self.countdown.lead(term, &self.state, now);
        let late: Vec<i64> =
            self.countdown.queue.range(..(now, i64::MIN)).map(|(_, id)| *id).collect();
        let expire = |session: i64| {
            self.countdown.expiring.insert(session);
            self.countdown.set(session, now + EXPIRY_PAUSE);
            Command::Expire { session, owner: self.state.sessions()[&session].owner }.encode()
        };
        late.into_iter().map(expire).collect()
    }

    /// No leader counts for the sessions of read-only mode.
    fn close_silent_readers(&mut self, now: Duration) {
        for connection in self.connections.values_mut() {
            if matches!(connection.phase, Phase::ReadOnly)
                && connection.lease.heard + connection.timeout() < now
            {
                connection.close();
                connection.wake(&mut self.woken);
            }
        }
    }
}
