//! Makes a host known to those that were down when it was added.
//!
//! A host learns of others from the directory's leader. If that is lost, a host that has been down
//! may take itself for the last one, although newer hosts run and serve ranges. A recovery through
//! it would begin a second cluster beside them. So in each round, a host tells its address to all
//! hosts that may not hear from a leader, and a recovery also surveys those that it knows that way.

use futures_util::future::join_all;
use jangada::NodeId;
use jangada_raft::{ADDRESS_BYTES_MAX, MEMBERS_MAX};

use super::{Router, has_leader};
use crate::error::Error;
use crate::lock;
use crate::machine::Shard;
use crate::protocol::{Call, Request, Served};
use crate::runtime::within;

/// Within so many rounds of its start, a host has heard from all that can reach it. An attempt that
/// began before the start may take one, and the next begins with the round after that.
const HEARING_ROUNDS: u32 = 4;

impl<S: Shard> Router<S> {
    /// Announces this host to the others that may not hear from the directory's leader.
    pub(crate) async fn announce(&self) {
        let (directory, own) = (self.directory(), self.groups.host_id());
        let is_led = has_leader(&self.root.status());
        let may_lag = |host: NodeId| host != own && (!is_led || directory.is_silent(host));
        let reported = directory.hosts.iter().filter(|(_, own)| !own.report.address.is_empty());
        let lagging = reported.filter(|(host, _)| may_lag(**host));
        let calls = lagging.map(|(host, entry)| {
            let call = Call::Announce(own, self.address.clone());
            let request = Request { to: Some(*host), is_forwarded: true, cluster: None, call };
            self.runtime.send(&entry.report.address, request)
        });
        within(&*self.runtime, self.settings.round, join_all(Vec::from_iter(calls))).await;
    }

    pub(super) fn take_announcement(&self, host: NodeId, address: String) -> Result<Served, Error> {
        let (directory, membership) = (self.directory(), self.root.raw().membership());
        let mut announced = lock(&self.announced);
        if announced.len() < MEMBERS_MAX && address.len() <= ADDRESS_BYTES_MAX {
            announced.insert(host, address);
        }
        announced.retain(|host, _| {
            !directory.hosts.contains_key(host) && !membership.removed().contains(host)
        });
        Ok(Served::Done)
    }

    /// The hosts that have announced themselves. Fails while some may not have done that yet.
    pub(super) fn announced_hosts(&self) -> Result<Vec<NodeId>, Error> {
        if self.runtime.now() < self.started_at + HEARING_ROUNDS * self.settings.round {
            return Err(Error::unavailable("the host has only just started; call again"));
        }
        Ok(lock(&self.announced).keys().copied().collect())
    }
}
