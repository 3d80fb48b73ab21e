//! The calls of an operator: health, and the coming and going of hosts.

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::future::join_all;
use jangada::driver::HOST_ID_MAX;
use jangada::raw::MemberGoal;
use jangada::{MemberError, NodeId};
use jangada_net::is_secured;

use super::{Router, has_leader};
use crate::balancer::place_votes;
use crate::directory::{Change, Directory, Outcome};
use crate::error::Error;
use crate::health::{Health, Survey};
use crate::machine::Shard;
use crate::protocol::{Call, Served};
use crate::runtime::within;

/// How long the health waits for the other hosts.
const SURVEY_TIMEOUT: Duration = Duration::from_secs(1);

/// How long one attempt at adding or removing a host may take. A removal first waits for the hosts'
/// reports, and then perhaps for an election.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(15);

/// One attempt at a drain waits this often and this long for creations, which are usually quicker.
const CREATION_PAUSES_MAX: u32 = 10;
const CREATION_PAUSE: Duration = Duration::from_millis(100);

impl<S: Shard> Router<S> {
    /// Asks all hosts for their replicas. This needs no quorum of any group.
    pub(crate) async fn health(&self) -> Health {
        let is_led = has_leader(&self.root.status());
        self.read_own_directory().await;
        let directory = self.directory();
        // After a restart without a quorum, only the log knows the hosts, and not the applied
        // state.
        let members = self.root.raw().status().configuration;
        let hosts = members
            .voters
            .iter()
            .chain(&members.learners)
            .map(|id| (*id, members.voters.contains(id)));
        let hosts: BTreeMap<NodeId, bool> = hosts.collect();
        let surveys = join_all(hosts.keys().map(|id| self.survey(*id))).await;
        let surveys = hosts.keys().zip(surveys).filter_map(|(id, survey)| Some((*id, survey?)));
        Health::of(&directory, is_led, &hosts, &surveys.collect(), &self.settings)
    }

    async fn survey(&self, host: NodeId) -> Option<Survey> {
        if host == self.groups.host_id() {
            return Some(self.replicas());
        }
        match self.ask(host, Call::Replicas, SURVEY_TIMEOUT).await {
            Ok(Served::Value(survey)) => survey.decode().ok(),
            _ => None,
        }
    }

    pub(super) fn replicas(&self) -> Survey {
        let log = |group| self.groups.get(group).ok().map(|range| range.status());
        let replicas = self.groups.list().into_iter();
        let replicas = replicas.map(|status| (status.id, (log(status.id), status))).collect();
        Survey { root: self.root.status(), replicas }
    }

    pub(super) async fn add_host(&self, host: NodeId, address: String) -> Result<Served, Error> {
        if !(NodeId(1)..=HOST_ID_MAX).contains(&host) {
            return Err(Error::Invalid(format!("a host's ID must be from 1 to {}", HOST_ID_MAX.0)));
        }
        if self.root.members().iter().any(|own| is_secured(&own.address) != is_secured(&address)) {
            return Err(Error::invalid(
                "the address must begin with https:// exactly if the peers use TLS",
            ));
        }
        let is_added =
            || self.root.members().iter().any(|own| own.id == host && own.address == address);
        match self.pursue(host, MemberGoal::Learner(address.clone())).await {
            Err(MemberError::IsVoter(_)) if is_added() => Ok(Served::Done),
            added => changed(added),
        }
    }

    pub(super) async fn drain(&self, host: NodeId) -> Result<Served, Error> {
        if !self.is_member(host).await? {
            return Err(Error::UnknownHost(host));
        }
        let NodeId(id) = host;
        if self.change(Change::Drain(host, self.settings.replicas)).await? == Outcome::Refused {
            // A host that has just been added counts once it has reported.
            let copy = self.directory();
            let is_awaited =
                self.root.members().iter().any(|own| !copy.hosts.contains_key(&own.id));
            let error = Error::TooFewHosts(host);
            return Err(if is_awaited { Error::unavailable(error) } else { error });
        }
        self.await_new_groups(host).await.map_err(Error::with_doubt)?;
        let listed = self.read(move |directory| {
            let entries =
                directory.ranges.values().filter(|it| it.uses_host(host, directory.round));
            entries.filter(|entry| !directory.is_deleting(&entry.range.header)).count()
        });
        let running = self.groups.hosts().into_iter().find(|own| own.id == host && own.is_up);
        match listed
            .await
            .map_err(Error::with_doubt)?
            .max(running.map_or(0, |own| own.members as usize))
        {
            0 => Ok(Served::Done),
            count => Err(Error::InDoubt(format!(
                "host {id} is being drained, and has {count} replicas left; call again to go on \
                 waiting"
            ))),
        }
    }

    /// Waits for the creations that may have chosen `host` before its drain began.
    async fn await_new_groups(&self, host: NodeId) -> Result<(), Error> {
        let new_groups = || self.read(move |directory| directory.new_groups_on(host));
        let mut awaited = new_groups().await?;
        for _ in 0..CREATION_PAUSES_MAX {
            if awaited.is_empty() {
                return Ok(());
            }
            self.runtime.sleep(CREATION_PAUSE).await;
            awaited = &awaited & &new_groups().await?;
        }
        Err(Error::unavailable("a shard that is being created may get a replica there; call again"))
    }

    pub(super) async fn undrain(&self, host: NodeId) -> Result<Served, Error> {
        match self.change(Change::Undrain(host)).await? {
            Outcome::Refused => Err(Error::UnknownHost(host)),
            _ => Ok(Served::Done),
        }
    }

    pub(super) async fn remove_host(&self, host: NodeId) -> Result<Served, Error> {
        if self.is_member(host).await? {
            self.drain(host).await?;
            let directory = self.read(Directory::clone).await.map_err(Error::with_doubt)?;
            let voters = &self.root.raw().status().configuration.voters;
            let next = place_votes(&directory, &self.settings, voters, self.groups.host_id());
            if voters.contains(&host) && next != *voters {
                return Err(Error::in_doubt("the host must first pass on its vote; call again"));
            }
        }
        changed(self.pursue(host, MemberGoal::Removed).await)
    }

    /// Changes the members of the root group. A change that waits for a host to catch up ends with
    /// its call, so that the attempts of a client do not pile up.
    async fn pursue(&self, host: NodeId, goal: MemberGoal) -> Result<(), MemberError> {
        let changing = self.root.raw().pursue(host, goal, &*self.runtime);
        let changed = within(&*self.runtime, CHANGE_TIMEOUT, changing).await;
        changed.unwrap_or(Err(MemberError::Unavailable))
    }

    async fn is_member(&self, host: NodeId) -> Result<bool, Error> {
        self.read(|_| ()).await?;
        Ok(self.root.members().iter().any(|member| member.id == host))
    }
}

fn changed(result: Result<(), MemberError>) -> Result<Served, Error> {
    match result {
        Ok(()) => Ok(Served::Done),
        Err(MemberError::Unknown(host)) => Err(Error::UnknownHost(host)),
        Err(error @ (MemberError::HasGroups { .. } | MemberError::GroupWithoutQuorum { .. })) => {
            Err(Error::in_doubt(error))
        }
        Err(error) if error.is_retryable() => Err(Error::in_doubt(error)),
        Err(error) => Err(Error::invalid(error)),
    }
}
