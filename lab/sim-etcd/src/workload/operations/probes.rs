//! What a member must answer at once, without a quorum.
//!
//! 1. A member that was stopped cleanly serves serializable reads. An empty one does not, because
//!    its volume may only be missing.
//! 2. A member that has had no leader for an election timeout refuses a watch that requires one.
//! 3. The alarm CORRUPT keeps no healthy member from serving reads.

use http::{HeaderMap, HeaderValue};
use jangada_etcd::errors::ApiError;
use jangada_etcd::methods::Method;
use jangada_etcd::proto::etcdserverpb as pb;
use jangada_ops::Startup;
use jangada_raft::NodeId;
use jangada_sim::invariants::Violation;
use jangada_sim::world::World;
use prost::Message;

use super::super::service::{Answered, CallId, StreamUpdate};
use super::{Operations, SentRequest, key};
use crate::store::StoreApplication;

fn lacks_a_leader(world: &World<StoreApplication>, member: NodeId) -> bool {
    let Some(status) = world.status(member) else { return false };
    let timeout_us = jangada::raw::Options::default().election_timeout_us;
    let is_recent = |contact_us| status.now_us < contact_us + timeout_us;
    status.soft_state.leader.is_none() && !status.leader_contact_us.is_some_and(is_recent)
}

impl Operations {
    pub(super) fn read(&mut self, world: &World<StoreApplication>, member: NodeId) {
        let range = pb::RangeRequest { key: key(0, 0), serializable: true, ..Default::default() };
        self.call(world, member, (Method::Range, range.encode_to_vec().into()), SentRequest::Read);
    }

    /// Checks the error for a serializable read (rules 1 and 3).
    pub(super) fn check_refused_read(
        &self,
        member: NodeId,
        answered: &Answered,
        text: &str,
    ) -> Result<(), Violation> {
        if answered.corrupted || answered.quarantined {
            return Ok(());
        }
        let lacks_nothing = self.service.startup_of(member) == Some(Startup::Complete);
        let needs_quorum = [ApiError::NoLeader, ApiError::Timeout, ApiError::Crashed];
        let invariant = if text == ApiError::Corrupt.text() {
            "healthy members serve reads under the alarm CORRUPT"
        } else if lacks_nothing && needs_quorum.iter().any(|error| error.text() == text) {
            "a cleanly stopped member serves serializable reads"
        } else {
            return Ok(());
        };
        Err(Violation { invariant, seen: format!("member {member} refuses one: {text}") })
    }

    /// Opens a watch that requires a leader, if the member has none.
    pub(super) fn watch(&mut self, world: &World<StoreApplication>, member: NodeId) {
        if self.watch.is_some() || !lacks_a_leader(world, member) {
            return;
        }
        let mut metadata = HeaderMap::new();
        metadata.insert("hasleader", HeaderValue::from_static("true"));
        self.calls += 1;
        let id = CallId(self.calls);
        let is_open = self.service.open(world, id, member, Method::Watch, metadata, 1);
        self.watch = is_open.then_some((id, member));
    }

    /// Checks that the watch is refused (rule 2). It proves nothing once its member has a leader.
    pub(super) fn check_watch(
        &mut self,
        world: &World<StoreApplication>,
        updates: &[(CallId, StreamUpdate)],
    ) -> Result<(), Violation> {
        let Some((id, member)) = self.watch else { return Ok(()) };
        let update = updates.iter().find(|(of, _)| *of == id);
        match update.map(|(_, update)| update.ended.is_some()) {
            None if lacks_a_leader(world, member) => return Ok(()),
            Some(false) if lacks_a_leader(world, member) => {
                return Err(Violation {
                    invariant: "a member without a leader refuses a watch that requires one",
                    seen: format!("member {member} accepts it"),
                });
            }
            _ => {}
        }
        self.service.close(id);
        self.watch = None;
        Ok(())
    }
}
