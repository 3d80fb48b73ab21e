//! Keeps the sessions of live clients, and expires the others.
//!
//! Only the leader counts down each session's timeout, and it ends a session with a command. The
//! members tell the leader which clients they have heard from, and how long ago. Such a report is a
//! *touch*. Touches stay out of the log: a member sends many in one leader call, and the leader
//! confirms its role before it accepts them. The leader counts by its
//! [lease time](jangada_ops::LocalMember::lease_time), which stands still while no touch can be
//! taken. A new leader gives every session its full timeout again, unless the former one passes on
//! what remains ([`Handover`]).
//!
//! A lock must not pass to another client while its holder still believes that it holds the lock.
//! Clients give up a connection after two thirds of the timeout without a byte from the server. So
//! a member sends to a client only within one third of the timeout after a request whose touch the
//! leader has confirmed (service invariant 3). That period is the connection's *lease*. An idle
//! client pings at the same interval:
//!
//! ```text
//!   request          last byte to the client           client gives up
//!   |----- 1/3 -----|--------------- 2/3 -------------|
//!     |------------------ the leader's timeout ---------|  the session can expire
//! ```
//!
//! For example, session S on server 2 has a timeout of 6 s, and owns the ephemeral node `/lock`:
//!
//! ```text
//! 0.0 s   The client pings, and server 2 sends a touch for S.
//! 0.1 s   The leader sets the deadline of S to 6.1 s, and confirms the touch.
//! 0.5 s   Server 2 is cut off from the leader, but still answers the client.
//! 2.0 s   The lease ends, and server 2 sends nothing more to the client.
//! 6.0 s   By now the client has heard nothing for 4 s, and stops relying on /lock.
//! 6.1 s   The deadline passes. The leader expires S, which deletes /lock.
//! ```

use std::collections::{BTreeMap, BTreeSet};
use std::task::Waker;
use std::time::Duration;

use bytes::{BufMut, Bytes, BytesMut};
use jangada_ops::{Handover, Remainder};

use super::Service;
use super::connection::{Connection, ConnectionId, Phase};
use crate::state::{Command, State};
use crate::wire::Reader;

/// The tag of the leader call with touches (`docs/internals/wire-format.md`).
pub const TAG_TOUCHES: u8 = 8;

/// The most touches in one leader call. At 20 bytes each, they fit into what a call may carry.
const TOUCHES_MAX: usize = 8192;

/// A round also takes the touches that become due within this time, so that fewer calls are needed.
const BATCH_WINDOW: Duration = Duration::from_millis(250);

/// The pause before the touches of a failed round are sent again.
const RETRY_PAUSE: Duration = Duration::from_millis(20);
/// The pause before an expiry is proposed again, if it has not been applied.
const EXPIRY_PAUSE: Duration = Duration::from_secs(1);

/// What a session from ZooKeeper gets beyond its timeout, until its client has resumed it. That
/// client has found no server during the move, and may have backed off for as long again.
const MOVE_GRACE: Duration = Duration::from_secs(30);

/// The times that decide until when a connection may send to its client. All are on the member's
/// monotonic clock.
#[derive(Debug, Default)]
pub(super) struct Lease {
    /// When the client was last heard.
    heard: Duration,
    /// What `heard` was in the last touch that was sent.
    reported: Duration,
    /// What `heard` was in the last touch that the leader has confirmed.
    confirmed: Duration,
    /// When the connection's touch in [`Touches`] is due, if one is waiting.
    due: Option<Duration>,
}

impl Lease {
    /// Starts the lease at the handshake. The command that opens or moves a session restarts the
    /// leader's countdown, so it counts as a confirmed touch.
    pub(super) fn begin(&mut self, now: Duration) {
        *self = Lease { heard: now, reported: now, confirmed: now, due: None };
    }
}

impl Connection {
    /// Whether the lease allows the connection to send now. If not, the output waits for the touch
    /// of the client's next request. Events are no sign of life, so they cause no touch.
    pub(super) fn may_send(&self, now: Duration) -> bool {
        // A session of read-only mode holds no locks. A closed connection ends right after its
        // output, so its client is not misled either.
        matches!(self.phase, Phase::ReadOnly | Phase::Closed)
            || now < self.lease.confirmed + self.timeout() / 3
    }
}

/// A session whose client was heard at this monotonic time.
#[derive(Clone, Copy, Debug)]
struct Touch {
    session: i64,
    heard: Duration,
}

/// The touches that this member has yet to send.
#[derive(Debug, Default)]
pub(super) struct Touches {
    /// The touches by due time and connection. A touch is sent even if its connection has closed,
    /// so that the client has the whole timeout to reconnect.
    due: BTreeMap<(Duration, ConnectionId), Touch>,
    /// The waker of the task that sends the touches.
    waker: Option<Waker>,
}

/// The touches of one leader call.
#[derive(Debug)]
pub struct TouchRound {
    sent: Duration,
    touches: Vec<(ConnectionId, Touch)>,
}

impl TouchRound {
    /// Returns the bytes to pass to [`call_leader`](jangada::raw::Handle::call_leader).
    #[must_use]
    pub fn call(&self) -> Bytes {
        let mut call = vec![TAG_TOUCHES];
        for (owner, Touch { session, heard }) in &self.touches {
            let age_ms = self.sent.saturating_sub(*heard).as_millis();
            call.put_u64(owner.0);
            call.put_i64(*session);
            call.put_i32(age_ms.try_into().unwrap_or(i32::MAX));
        }
        call.into()
    }
}

impl Touches {
    /// Records that the client has sent something, and schedules a touch. The touch is due halfway
    /// through the lease, so a busy session's lease is renewed before its replies have to wait.
    pub(super) fn heard(
        &mut self,
        id: ConnectionId,
        connection: &mut Connection,
        now: Duration,
        woken: &mut Vec<Waker>,
    ) {
        connection.lease.heard = now;
        let due = connection.lease.reported + connection.timeout() / 6;
        self.schedule(id, connection, due, woken);
    }

    /// Brings the waiting touch of a connection up to date, because the connection is removed.
    pub(super) fn disconnected(&mut self, id: ConnectionId, connection: &Connection) {
        if let Some(touch) = connection.lease.due.and_then(|due| self.due.get_mut(&(due, id))) {
            touch.heard = connection.lease.heard;
        }
    }

    /// Schedules a touch at `due`, unless one is waiting already or the connection has no
    /// replicated session. Wakes the sending task if this touch is the earliest.
    fn schedule(
        &mut self,
        id: ConnectionId,
        connection: &mut Connection,
        due: Duration,
        woken: &mut Vec<Waker>,
    ) {
        if connection.lease.due.is_some()
            || !matches!(connection.phase, Phase::Open | Phase::Draining)
        {
            return;
        }
        connection.lease.due = Some(due);
        if self.due.first_key_value().is_none_or(|((first, _), _)| due < *first) {
            woken.extend(self.waker.take());
        }
        let touch = Touch { session: connection.session, heard: connection.lease.heard };
        self.due.insert((due, id), touch);
    }
}

/// The deadlines of all sessions, in lease time. Only the leader keeps them.
#[derive(Debug, Default)]
pub(super) struct Countdown {
    /// The term in which this member leads and keeps the deadlines; `None` if it does not.
    term: Option<u64>,
    /// When each session expires, unless it is touched.
    deadlines: BTreeMap<i64, Duration>,
    /// The contents of `deadlines`, ordered by time.
    queue: BTreeSet<(Duration, i64)>,
    /// The sessions whose expiry has been proposed. Their touches are refused, because the expiry
    /// may commit at any moment.
    expiring: BTreeSet<i64>,
    /// The sessions that have a new owner, and need a new deadline. Applying a command reads no
    /// clock, so the next call of `lead` sets those deadlines.
    restarted: Vec<i64>,
    /// The sessions from earlier terms that have been neither touched nor moved in this one, each
    /// with the grace that a handover has added. That is not passed on, or it would add up.
    inherited: BTreeMap<i64, Duration>,
    /// The last lease time at which this member is known to have led.
    now: Duration,
}

impl Countdown {
    /// Gives a session that was just opened or moved its full timeout, if this member leads.
    pub(super) fn restart(&mut self, session: i64) {
        self.forget(session);
        self.restarted.extend(self.term.map(|_| session));
    }

    /// Drops a session's deadline, and the record that its expiry was proposed.
    pub(super) fn forget(&mut self, session: i64) {
        self.expiring.remove(&session);
        self.inherited.remove(&session);
        if let Some(deadline) = self.deadlines.remove(&session) {
            self.queue.remove(&(deadline, session));
        }
    }

    /// Gives the full timeout to each session that has no deadline. In a new term, that is every
    /// session.
    fn lead(&mut self, term: u64, state: &State, now: Duration) {
        if self.term != Some(term) {
            let restarted = state.sessions().keys().copied().collect();
            let inherited = state.sessions().keys().map(|id| (*id, Duration::ZERO)).collect();
            *self = Countdown { term: Some(term), restarted, inherited, ..Countdown::default() };
        }
        self.now = now;
        for id in std::mem::take(&mut self.restarted) {
            if let Some(session) = state.sessions().get(&id) {
                let grace = if session.owner == 0 { MOVE_GRACE } else { Duration::ZERO };
                self.set(id, now + session.timeout() + grace);
            }
        }
    }

    /// Postpones a deadline, but never brings it forward. The age of a touch includes pauses, which
    /// the lease time leaves out.
    fn extend(&mut self, session: i64, deadline: Duration) {
        self.inherited.remove(&session);
        if self.deadlines.get(&session).is_none_or(|known| *known < deadline) {
            self.set(session, deadline);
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
    /// Returns the next round of touches to send. Send one round at a time, and report the response
    /// to [`Service::touched`].
    ///
    /// # Errors
    /// If no touch is due. The error has the time at which the next one is due, if any is
    /// scheduled. `waker` is woken if an earlier touch is scheduled.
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
            let ((_, id), mut touch) = next.remove_entry();
            if let Some(Connection { lease, .. }) = self.connections.get_mut(&id) {
                touch.heard = lease.heard;
                lease.reported = lease.heard;
                lease.due = None;
            }
            touches.push((id, touch));
        }
        Ok(TouchRound { sent: now, touches })
    }

    /// Takes the leader's response to a round, or `None` if the call has failed.
    ///
    /// A confirmed touch renews its connection's lease. A refused touch closes the connection,
    /// because the session is expiring, has ended or has moved. The touches of a failed call are
    /// sent again.
    pub fn touched(&mut self, round: TouchRound, response: Option<&[u8]>, now: Duration) {
        let response = response.filter(|verdicts| verdicts.len() == round.touches.len());
        for (place, (id, touch)) in round.touches.into_iter().enumerate() {
            let Some(connection) = self.connections.get_mut(&id) else { continue };
            match response.map(|verdicts| verdicts[place] != 0) {
                Some(true) => connection.lease.confirmed = touch.heard,
                Some(false) if matches!(connection.phase, Phase::Open) => connection.close(),
                // The client's own closeSession may have ended the session. Keep the connection, so
                // that the client gets the reply.
                Some(false) => {}
                None => {
                    connection.lease.reported = connection.lease.confirmed;
                    self.touches.schedule(id, connection, now + RETRY_PAUSE, &mut self.woken);
                }
            }
            if connection.is_closed() || connection.unsent_bytes() > 0 {
                connection.wake(&mut self.woken);
            }
        }
    }

    /// Restarts the timeouts of the sessions in a leader call. Returns one byte for each touch: 1
    /// if it is confirmed, and 0 if the session is expiring, has ended or has moved.
    ///
    /// The member must lead in `term`, and must have confirmed that with a read barrier since the
    /// call arrived. `now` is its lease time after that barrier.
    pub fn accept_touches(&mut self, call: &[u8], term: u64, now: Duration) -> Bytes {
        self.countdown.lead(term, &self.state, now);
        let mut reader = Reader(call.get(1..).unwrap_or_default());
        let mut verdicts = Vec::new();
        while let (Ok(owner), Ok(id), Ok(age_ms)) = (reader.u64(), reader.i64(), reader.i32()) {
            let session = self.state.sessions().get(&id);
            let alive = session
                .filter(|session| session.owner == owner && !self.countdown.expiring.contains(&id));
            let age = Duration::from_millis(age_ms.unsigned_abs().into());
            let left = alive.map(|session| session.timeout().saturating_sub(age));
            left.inspect(|left| self.countdown.extend(id, now + *left));
            verdicts.push(alive.is_some().into());
        }
        verdicts.into()
    }

    /// Stops counting if this member no longer leads, and returns what remained of the sessions.
    /// Call it before [`Service::expire`], with the same `term`.
    pub fn hand_over(&mut self, term: Option<u64>) -> Option<Handover> {
        let led_in = self.countdown.term.filter(|_| term.is_none())?;
        let Countdown { queue, now, inherited, .. } = std::mem::take(&mut self.countdown);

        // A session that has moved since has no deadline, so each owner is the one counted.
        let remainder = |(deadline, id): (Duration, i64)| {
            let instance = self.state.sessions().get(&id)?.owner;
            let grace = inherited.get(&id).copied().unwrap_or_default();
            Some(Remainder { id, instance, left: deadline.saturating_sub(now + grace) })
        };
        Some(Handover {
            term: led_in,
            remainders: queue.into_iter().filter_map(remainder).collect(),
        })
    }

    /// Shortens the sessions in a former leader's call to what remained, plus `grace`. Returns the
    /// response, or `None` if this leader may not accept the call. `term` and `now` are as for
    /// [`Service::accept_touches`].
    pub fn take_over(
        &mut self,
        call: &[u8],
        term: u64,
        now: Duration,
        grace: Duration,
    ) -> Option<Bytes> {
        let remainders = Handover::accept(call, term)?;
        self.countdown.lead(term, &self.state, now);
        for Remainder { id, instance, left } in remainders {
            let has_moved = self.state.sessions().get(&id).is_none_or(|own| own.owner != instance);
            let deadline = now + left + grace;
            let is_shorter = self.countdown.deadlines.get(&id).is_some_and(|own| deadline < *own);
            if self.countdown.inherited.contains_key(&id) && !has_moved && is_shorter {
                self.countdown.inherited.insert(id, grace);
                self.countdown.set(id, deadline);
            }
        }
        Some(Bytes::new())
    }

    /// Returns the commands that end the sessions whose deadlines have passed. Call this several
    /// times a second, with the lease time.
    ///
    /// `term` is the term in which this member leads and has applied an entry, if there is one.
    /// Propose the commands [in that term](jangada::raw::Handle::propose_in_term), because a later
    /// leader may confirm touches for these sessions again.
    pub fn expire(&mut self, term: Option<u64>, now: Duration) -> Vec<BytesMut> {
        let Some(term) = term.filter(|_| self.is_open()) else {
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

    /// Closes the connections of read-only mode whose clients have been silent for their whole
    /// timeout. The leader does not know these sessions, so it cannot expire them.
    pub(crate) fn close_silent_readers(&mut self, now: Duration) {
        if self.mode != super::Mode::ReadOnly {
            return;
        }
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
