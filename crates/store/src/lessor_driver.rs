//! Drives the [`Lessor`], and answers the leader calls about leases.
//!
//! A deposed leader could confirm the renewal of a lease that its successor then expires. So a
//! lease request is answered only after a leadership confirmation that began after the request
//! arrived. Waiting requests share one round of heartbeats.

use std::cell::RefCell;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use jangada_entry::EntryBuilder;
use jangada_kv::Command;
use jangada_ops::{BackgroundTask, LeaderCallRouter, Runtime, Spawn, TAG_HANDOVER};
use jangada_raft::Term;
use tokio::sync::Notify;

use crate::lease::{
    self, LeaseInternalRequest, LeaseInternalResponse, LeaseProposal, Lessor, Renewal,
};
use crate::local_store::KvMember;
use crate::member_api::Store;

/// How often the lessor steps: a fifth of etcd's interval. A step is cheap, because it processes
/// only the leases that are due.
const INTERVAL: Duration = Duration::from_millis(100);

/// Drives a member's lessor.
pub struct LessorDriver<R> {
    member: KvMember<R>,
    clock: R,
    spawn: Spawn,
    lessor: RefCell<Lessor>,
    /// Tells waiting renewals that a command was applied or that leadership has changed.
    progress: Notify,
}

impl<R> std::fmt::Debug for LessorDriver<R> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("LessorDriver").finish_non_exhaustive()
    }
}

impl<R: Runtime> LessorDriver<R> {
    /// Creates the driver of a lessor that does not lead yet. `clock` times its steps.
    pub fn new(member: KvMember<R>, lessor: Lessor, clock: R, spawn: Spawn) -> LessorDriver<R> {
        LessorDriver { member, clock, spawn, lessor: RefCell::new(lessor), progress: Notify::new() }
    }

    /// Registers the handlers for leader calls about leases, and returns the task that steps the
    /// lessor. The task runs until it is dropped.
    pub fn start(self, router: &mut LeaderCallRouter) -> BackgroundTask {
        let driver = Rc::new(self);
        for tag in lease::TAGS {
            let driver = Rc::clone(&driver);
            router.route(tag, move |_, bytes| Rc::clone(&driver).answer(bytes));
        }
        let successor = Rc::clone(&driver);
        router.route(TAG_HANDOVER, move |_, call| Rc::clone(&successor).take_over(call));

        // A leader that stops after a transfer has no time to wait for the next interval.
        Box::pin(async move {
            let mut leadership = driver.member.handle().leadership();
            loop {
                driver.advance();
                if driver.clock.within(INTERVAL, leadership.changed()).await == Some(None) {
                    driver.clock.pause(INTERVAL).await;
                }
            }
        })
    }

    /// Accepts what remained of the leases under the last leader.
    async fn take_over(self: Rc<Self>, call: Bytes) -> Option<Bytes> {
        // The lessor begins to count once an entry of this term is applied.
        self.member.handle().read_barrier().await.ok()?;
        self.advance();
        let is_accepted = self.lessor.borrow_mut().take_over(self.now_us(), &call);
        is_accepted.then(Bytes::new)
    }

    fn now_us(&self) -> u64 {
        u64::try_from(self.member.lease_time().as_micros()).unwrap_or(u64::MAX)
    }

    /// Steps the lessor and proposes its commands. A standby counts no leases; once it is opened,
    /// it begins as a new leader does.
    fn advance(self: &Rc<Self>) {
        let leads_in =
            self.member.leads_in().filter(|_| self.member.store().read().standby_epoch().is_none());
        let mut proposals = Vec::new();
        {
            let mut lessor = self.lessor.borrow_mut();
            if lessor.leads_in() != leads_in {
                self.progress.notify_waiters();
            }
            lessor.step(self.now_us(), leads_in, self.member.store(), &mut proposals);
        }
        if let Some(handover) = self.lessor.borrow_mut().take_handover() {
            (self.spawn)(Box::pin(handover.send(self.member.handle().clone())));
        }
        for proposal in proposals {
            (self.spawn)(Box::pin(Rc::clone(self).propose(proposal)));
        }
    }

    /// Proposes a command in the lessor's term, and reports the outcome to the lessor.
    async fn propose(self: Rc<Self>, proposal: LeaseProposal) {
        let LeaseProposal { number, term, command } = proposal;
        let (command, mut buffer) = (Command::Lease(command), EntryBuilder::buffer(0));
        command.encode_into(&mut buffer);
        let proposed =
            self.member.handle().propose_in_term(buffer, command.version(), Term(term)).await;
        let applied = proposed.is_ok_and(|reply| reply.result.is_ok());
        {
            let mut lessor = self.lessor.borrow_mut();
            let before = lessor.expired();
            lessor.done(self.now_us(), number, applied);
            self.member.application().metrics().leases.expired.add(lessor.expired() - before);
        }
        self.advance();
        self.progress.notify_waiters();
    }

    /// Answers a leader call about leases; `None` if the call is malformed or this member does not
    /// lead.
    async fn answer(self: Rc<Self>, bytes: Bytes) -> Option<Bytes> {
        let request = LeaseInternalRequest::decode(&bytes).ok()?;
        self.member.handle().read_barrier().await.ok()?;
        self.advance();
        let seconds = match request {
            LeaseInternalRequest::Remaining(ids) => {
                let (lessor, now_us) = (self.lessor.borrow(), self.now_us());
                lessor.leads_in()?;
                ids.into_iter().map(|id| lessor.remaining(now_us, id)).collect()
            }
            LeaseInternalRequest::Renew(ids) => self.renew(&ids).await?,
        };
        Some(LeaseInternalResponse(seconds).encode())
    }

    /// Renews leases, and waits for commands in flight where necessary. Returns each full TTL in
    /// seconds, or `None` if this member no longer leads.
    async fn renew(self: &Rc<Self>, ids: &[i64]) -> Option<Vec<Option<i64>>> {
        let mut seconds = vec![None; ids.len()];
        let mut left: Vec<usize> = (0..ids.len()).collect();
        loop {
            let mut progress = std::pin::pin!(self.progress.notified());
            progress.as_mut().enable();
            left = self.renew_some(ids, &left, &mut seconds)?;
            if left.is_empty() {
                return Some(seconds);
            }
            self.advance();
            progress.await;
            // Another member may have become leader meanwhile.
            self.member.handle().read_barrier().await.ok()?;
            self.advance();
        }
    }

    /// Renews the leases at these `positions` in `ids`. Returns the positions that must wait, or
    /// `None` if this member does not lead.
    fn renew_some(
        &self,
        ids: &[i64],
        positions: &[usize],
        seconds: &mut [Option<i64>],
    ) -> Option<Vec<usize>> {
        let (mut lessor, now_us) = (self.lessor.borrow_mut(), self.now_us());
        let mut wait = Vec::new();
        for position in positions.iter().copied() {
            match lessor.renew(now_us, ids[position]) {
                Renewal::Renewed(ttl) => {
                    self.member.application().metrics().leases.renewed.increment();
                    seconds[position] = Some(ttl);
                }
                Renewal::Gone => seconds[position] = None,
                Renewal::Wait => wait.push(position),
                Renewal::NotLeading => return None,
            }
        }
        Some(wait)
    }
}
