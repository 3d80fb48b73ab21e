//! The steps of a migration: the operator freezes a cluster with the alarm CORRUPT, and loads many
//! keys at once.
//!
//! 1. A bulk load waits for the disks. It is refused only after it has waited.
//! 2. The alarm ends once the operator disarms it.

use jangada_etcd::errors::ApiError;
use jangada_etcd::methods::Method;
use jangada_etcd::proto::etcdserverpb as pb;
use jangada_kv::{AlarmAction, AlarmKind, Command};
use jangada_raft::NodeId;
use jangada_sim::faults::Fault;
use jangada_sim::invariants::Violation;
use jangada_sim::world::World;
use jangada_sim::world::timeline::Who;
use prost::Message;

use super::{Operations, SentRequest};
use crate::store::StoreApplication;

/// The number of clients of a bulk load. Each writes one value.
const LOAD_CLIENTS: usize = 128;
const LOAD_VALUE_BYTES: usize = 8 << 10;

/// The least time that a put of a bulk load must wait before it may be refused. This is well below
/// the time for which a member holds a command.
const LOAD_WAITS_US: u64 = 2_000_000;

/// The least and the greatest time before the operator disarms the alarm.
const FROZEN_US: (u64, u64) = (1_000_000, 10_000_000);

/// The member that the alarm CORRUPT names in this member's store.
fn alarmed(world: &World<StoreApplication>, member: NodeId) -> Option<u64> {
    let alarms = world.machine(member)?.reader().read().alarms();
    alarms.iter().find(|alarm| alarm.kind == AlarmKind::Corrupt).map(|alarm| alarm.member)
}

impl Operations {
    pub(super) fn migrate(&mut self, world: &mut World<StoreApplication>) {
        if world.should_inject(Fault::AlarmRaised) {
            self.freeze(world);
        }
        // Nothing deletes the values, so more loads would only make the run slow.
        if world.counts().of(Fault::BulkLoaded) == 0 && world.should_inject(Fault::BulkLoaded) {
            self.load(world);
        }
    }

    fn freeze(&mut self, world: &mut World<StoreApplication>) {
        let member = *self.choices.pick(&world.members());
        let request = pb::AlarmRequest {
            action: pb::alarm_request::AlarmAction::Activate.into(),
            member_id: member.0,
            alarm: pb::AlarmType::Corrupt.into(),
        };
        let message = (Method::Alarm, request.encode_to_vec().into());
        if self.call(world, member, message, SentRequest::Alarm) {
            world.count(Fault::AlarmRaised);
            world.record(Who::Member(member), format_args!("is asked to raise the alarm CORRUPT"));
            self.frozen_until_us = world.now_us() + self.choices.between(FROZEN_US.0, FROZEN_US.1);
        }
    }

    /// Disarms the alarm when that is due. The run does not end while a member has it (rule 2).
    pub(super) fn thaw(&mut self, world: &World<StoreApplication>) {
        self.is_frozen = false;
        for asked in world.expected_members() {
            let Some(member) = alarmed(world, asked) else { continue };
            self.is_frozen = true;
            if self.finished || world.now_us() >= self.frozen_until_us {
                let (action, kind) = (AlarmAction::Deactivate, AlarmKind::Corrupt);
                let disarm = Command::Alarm { action, member, kind };
                self.propose(world, asked, disarm, SentRequest::Alarm);
            }
        }
    }

    /// Excuses a refused put if the cluster is frozen, because the rule of service does not apply.
    pub(super) fn excuse_frozen_put(world: &mut World<StoreApplication>, member: NodeId) {
        if alarmed(world, member).is_some() {
            world.writes_pause();
        }
    }

    fn load(&mut self, world: &mut World<StoreApplication>) {
        let member = *self.choices.pick(&world.members());
        if world.process(member).is_none() {
            return;
        }
        world.count(Fault::BulkLoaded);
        world.record(Who::Member(member), format_args!("receives a bulk load"));
        for client in 0..LOAD_CLIENTS {
            let (key, value) = (format!("load-{client:03}"), vec![b'x'; LOAD_VALUE_BYTES]);
            let put = pb::PutRequest { key: key.into(), value: value.into(), ..Default::default() };
            let sent_request = SentRequest::Load { sent_us: world.now_us() };
            self.call(world, member, (Method::Put, put.encode_to_vec().into()), sent_request);
        }
    }

    /// Checks the error for a put of a bulk load (rule 1).
    pub(super) fn check_refused_load(
        member: NodeId,
        waited_us: u64,
        text: &str,
    ) -> Result<(), Violation> {
        if text != ApiError::TooManyRequests.text() || waited_us >= LOAD_WAITS_US {
            return Ok(());
        }
        Err(Violation {
            invariant: "a bulk load waits instead of being refused",
            seen: format!("member {member} refuses a put after {waited_us} us: {text}"),
        })
    }
}
