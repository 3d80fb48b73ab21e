//! Carries out a request on this host, or forwards it to the host that it names.
//!
//! The router makes one attempt and keeps nothing of a client, so the client can repeat a request
//! on any host. Commands and queries never wait for the directory.

mod announcements;
mod hosts;
mod recovery;
mod shards;
mod waits;

use std::collections::BTreeMap;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use jangada::{
    GroupId, Groups, Handle, Index, NodeId, ProposeError, ReadLevel, SessionError, SessionId,
    Status,
};
use jangada_listen::{ResponseMemory, Share};

use crate::balancer::ShardSettings;
use crate::directory::{
    Change, Descriptor, Directory, HostReport, Load, Outcome, RESTORES_VERSION,
};
use crate::error::Error;
use crate::health::FROZEN;
use crate::key::Key;
use crate::lock;
use crate::machine::{QueryContext, Shard, ShardLayout};
use crate::protocol::{
    Blob, Call, Contact, RESPONSE_BYTES_MAX, Request, Response, Route, Served, Versioned,
    check_name, checked_key, key_of, undecodable,
};
use crate::range::{Header, Range, RangeCommand, RangeReply, ShardId};
use crate::runtime::{Runtime, Scratch, within};
use crate::transfers::Transfers;
pub(crate) use recovery::STEPS_MAX;

/// How many of a range's latest keys are kept, to find one that divides its load.
const SAMPLES: usize = 64;

/// How long a lookup waits for the directory's quorum, before it uses this host's copy.
const DIRECTORY_PATIENCE: Duration = Duration::from_millis(500);

/// Reads what this host has applied, whether or not the group has a quorum.
pub(crate) const OWN_STATE: ReadLevel = ReadLevel::AtLeast(Index(0));

/// What a [`Router`] is made of.
pub struct RouterStart<S: Shard> {
    /// The host's member of the root group.
    pub root: Handle<Directory>,
    /// The host's replicas.
    pub groups: Groups<Range<S>>,
    /// The clock, and the connections to other hosts.
    pub runtime: Arc<dyn Runtime>,
    /// How shards are placed.
    pub settings: ShardSettings,
    /// Where clients reach this host.
    pub address: String,
    /// The host's zone.
    pub zone: String,
    /// Where backups wait on their way from and to clients.
    pub scratch: Arc<dyn Scratch>,
    /// A random number, which differs in each run of the host.
    pub random: u64,
    /// The [copy](Router::directory) that an earlier run has saved. After a restart, the root
    /// group's member may be empty until it hears from a leader, and the host routes by this.
    pub saved: Arc<Directory>,
}

/// The service, as one host provides it.
pub struct Router<S: Shard> {
    pub(crate) root: Handle<Directory>,
    pub(crate) groups: Groups<Range<S>>,
    pub(crate) runtime: Arc<dyn Runtime>,
    pub(crate) settings: ShardSettings,
    pub(crate) address: String,
    pub(crate) zone: String,
    pub(crate) transfers: Transfers,
    pub(crate) counters: Counters,
    pub(crate) copy: Mutex<Arc<Directory>>,
    /// The ranges on this host that splits have made, and that the copy lacks.
    pub(crate) unlisted: Mutex<BTreeMap<(ShardId, Key), Descriptor>>,
    pub(crate) meters: Mutex<BTreeMap<GroupId, Meter>>,
    /// The hosts that have announced themselves, but that the copy lacks, with their addresses.
    announced: Mutex<BTreeMap<NodeId, String>>,
    /// The remaining hosts that an operator has last named, with their addresses.
    named: Mutex<BTreeMap<NodeId, String>>,
    /// Whether this run of the host has followed a leader of the directory.
    has_heard_leader: AtomicBool,
    started_at: Duration,
}

#[derive(Default)]
pub(crate) struct Counters {
    pub(crate) requests: AtomicU64,
    pub(crate) forwarded: AtomicU64,
    pub(crate) actions: AtomicU64,
    pub(crate) failed_actions: AtomicU64,
}

/// The requests that this host has served for one range in one round.
#[derive(Default)]
pub(crate) struct Meter {
    pub(crate) counts: Load,
    /// The keys of the latest requests.
    pub(crate) keys: Vec<Key>,
}

impl<S: Shard> Router<S> {
    /// Creates a router, which needs an [agent](crate::driver::run_agent) to keep it informed.
    #[must_use]
    pub fn new(start: RouterStart<S>) -> Arc<Router<S>> {
        let RouterStart { root, groups, runtime, settings, address, zone, scratch, random, saved } =
            start;
        Arc::new(Router {
            started_at: runtime.now(),
            root,
            groups,
            runtime,
            settings,
            address,
            zone,
            transfers: Transfers::new(scratch, random),
            counters: Counters::default(),
            copy: Mutex::new(saved),
            unlisted: Mutex::default(),
            meters: Mutex::default(),
            announced: Mutex::default(),
            named: Mutex::default(),
            has_heard_leader: AtomicBool::new(false),
        })
    }

    /// This host's copy of the directory, which is about a round old.
    pub fn directory(&self) -> Arc<Directory> {
        lock(&self.copy).clone()
    }

    /// Returns the directory as this host's member of the root group has applied it, and brings the
    /// host's copy up to date. While that directory is frozen, returns the copy instead.
    pub(crate) async fn read_own_directory(&self) -> Option<Arc<Directory>> {
        let own = self.root.read_at(OWN_STATE, |own, _| Arc::new(own.clone())).await.ok()?;
        // A member shows the term of a new history before it applies any entry under that leader.
        let root = self.root.status();
        let has_caught_up = has_leader(&root) && root.applied == root.last;
        self.has_heard_leader.fetch_or(has_leader(&root), Ordering::Relaxed);
        let mut copy = lock(&self.copy);
        if !own.is_valid_in(root.term) {
            return Some(copy.clone());
        }

        // After a restart the copy may be ahead, until the member has caught up with a leader.
        if has_caught_up || own.position() >= copy.position() {
            *copy = own.clone();
        }
        Some(own)
    }

    /// A report with only this host's address and zone.
    pub(crate) fn introduction(&self) -> HostReport {
        let (address, zone) = (self.address.clone(), self.zone.clone());
        HostReport { address, zone, ..HostReport::default() }
    }

    /// How often this host has set out to split a range, move it or transfer its leadership.
    pub fn actions_begun(&self) -> u64 {
        self.counters.actions.load(Ordering::Relaxed)
    }

    /// Answers a request, whatever role it needs. `share` pays for large answers.
    pub fn serve(&self, request: Request, share: Option<&Share>) -> impl Future<Output = Response> {
        self.serve_with(&*self.runtime, request, share)
    }

    /// As [`Router::serve`], but forwards on the connections of `network`.
    pub(crate) async fn serve_with(
        &self,
        network: &dyn Runtime,
        request: Request,
        share: Option<&Share>,
    ) -> Response {
        self.counters.requests.fetch_add(1, Ordering::Relaxed);
        let own = self.groups.host_id();
        if request.cluster.is_some_and(|cluster| lock(&self.copy).cluster != Some(cluster)) {
            return Error::unavailable("the host is starting, or is in another cluster").into();
        }
        if let Some(to) = request.to.filter(|to| *to != own) {
            return self.forward(network, to, request).await;
        }
        let (Call::OpenSession(group)
        | Call::Propose(group, ..)
        | Call::Query(group, _)
        | Call::Wait(group, ..)) = request.call
        else {
            // Boxed, so that these rare calls do not enlarge the future of every request.
            return Response { result: Box::pin(self.manage(request.call)).await, leader: None };
        };
        let range = match self.groups.get(group) {
            Ok(range) => range,
            Err(error) => return Error::unavailable(error).into(),
        };
        // The request would only time out here, so the client is sent to the leader at once.
        let status = range.status();
        let other_leader = status.leader.filter(|leader| *leader != own);
        if let Some(leader) = other_leader.filter(|_| !status.can_serve) {
            let result = Err(Error::unavailable("the host's replica cannot serve"));
            return Response { result, leader: Some(self.contact(leader)) };
        }

        let result = match request.call {
            Call::Propose(_, session, command) => {
                self.propose(group, &range, session, command).await
            }
            Call::Query(_, query) => self.query(group, &range, query, share).await,
            Call::Wait(_, query, seen) => {
                Box::pin(self.query_after_change(group, &range, query, seen, share)).await
            }
            _ => match range.open_session().await {
                Ok(session) => Ok(Served::Session(session)),
                Err(SessionError::NoSpace { .. }) => Ok(Served::NoSpace),
                Err(SessionError::Unavailable(error)) => Err(failed(error)),
                Err(error) => Err(Error::unavailable(error)),
            },
        };
        let leader = range.status().leader.filter(|leader| *leader != own);
        Response { result, leader: leader.map(|leader| self.contact(leader)) }
    }

    async fn forward(&self, network: &dyn Runtime, to: NodeId, request: Request) -> Response {
        let Contact { address, .. } = self.contact(to);
        if request.is_forwarded || address.is_empty() {
            return Error::Unavailable(format!("the address of host {} is not known", to.0)).into();
        }
        self.counters.forwarded.fetch_add(1, Ordering::Relaxed);
        network.send(&address, Request { is_forwarded: true, ..request }).await
    }

    /// Makes a call of this host's own on another one.
    async fn ask(&self, host: NodeId, call: Call, timeout: Duration) -> Result<Served, Error> {
        let request = Request { to: Some(host), is_forwarded: false, cluster: None, call };
        let runtime = &*self.runtime;
        let response = within(runtime, timeout, self.forward(runtime, host, request)).await;
        response.ok_or_else(|| Error::in_doubt("it has not answered in time"))?.result
    }

    async fn manage(&self, call: Call) -> Result<Served, Error> {
        if let Call::Locate(name, _)
        | Call::Find(name)
        | Call::Reserve(name)
        | Call::ReserveRestore(name)
        | Call::Delete(name, _) = &call
        {
            check_name(name)?;
        }
        let now = self.runtime.now();
        match call {
            Call::Locate(name, key) => {
                self.locate(name, checked_key(key)?).await.map(Served::Route)
            }
            Call::Find(name) => value(&self.find(name).await?),
            Call::List => {
                self.read(|directory| value(&Vec::from_iter(directory.shards.keys()))).await?
            }
            Call::ReserveRestore(name) if self.knows_restores() => {
                self.change(Change::ReserveRestore(name)).await.map(Served::Directory)
            }
            Call::Reserve(name) | Call::ReserveRestore(name) => {
                self.change(Change::Reserve(name)).await.map(Served::Directory)
            }
            Call::Renew(shard) => self.change(Change::Renew(shard)).await.map(Served::Directory),
            Call::Found(shard, contents) => {
                self.found(shard, contents).await.map(Served::Directory)
            }
            Call::Publish(group) => self.publish(group).await,
            Call::Delete(name, shard) => self.delete(name, shard).await,
            Call::Export(group) => self.export(group).await,
            Call::Download(id, offset) => {
                self.transfers.read(id, offset, now).await.map(Served::Value)
            }
            Call::Upload(id, offset, chunk) => self.upload(id, offset, chunk).await,
            Call::Health => value(&self.health().await),
            Call::Replicas => value(&self.replicas()),
            Call::AddHost(host, address) => self.add_host(host, address).await,
            Call::Drain(host) => self.drain(host).await,
            Call::Undrain(host) => self.undrain(host).await,
            Call::RemoveHost(host) => self.remove_host(host).await,
            Call::ForceRanges(lost) => value(&self.force_ranges(lost, Vec::new()).await),
            Call::ForceRangesWith(lost, remaining) => {
                value(&self.force_ranges(lost, remaining).await)
            }
            Call::Inventory(known) => value(&self.inventory(known).await),
            Call::Announce(host, address) => self.take_announcement(host, address),
            Call::Steps(steps) => self.take_steps(steps).await,
            Call::ForceDirectory(force) => self.force_directory(force),
            Call::OpenSession(_) | Call::Propose(..) | Call::Query(..) | Call::Wait(..) => {
                unreachable!("`serve` takes the calls for a range")
            }
        }
    }

    async fn propose(
        &self,
        group: GroupId,
        range: &Handle<Range<S>>,
        session: Option<(SessionId, u64)>,
        command: Versioned,
    ) -> Result<Served, Error> {
        let (command, key) = decode_command::<S>(&command)?;
        let command = RangeCommand::Apply(command);
        let reply = match session {
            None => range.propose(command).await.map_err(failed)?,
            Some((id, serial)) => match range.propose_in_session(id, serial, command).await {
                Ok(reply) => reply,
                Err(SessionError::Expired { .. } | SessionError::SkippedSerial) => {
                    return Ok(Served::Expired);
                }
                Err(SessionError::ReplyLost) => return Err(Error::ReplyLost),
                Err(SessionError::Unavailable(error)) => return Err(failed(error)),
                Err(SessionError::NoSpace { .. }) => return Err(failed(ProposeError::NoSpace)),
                Err(SessionError::UnsupportedVersion) => return Err(Error::UnsupportedVersion),
                Err(error) => return Err(Error::invalid(error)),
            },
        };
        match reply {
            RangeReply::Applied(reply) => {
                self.count(group, key, 1);
                value(&reply).map_err(|_| Error::ReplyLost)
            }
            RangeReply::Header(header) => refused(header.as_deref()),
        }
    }

    async fn query(
        &self,
        group: GroupId,
        range: &Handle<Range<S>>,
        Versioned(version, encoded): Versioned,
        share: Option<&Share>,
    ) -> Result<Served, Error> {
        if version > S::QUERY_VERSION {
            return Err(Error::UnsupportedVersion);
        }
        let mut memory = share.map(ResponseMemory::new);
        loop {
            let query: S::Query = encoded.decode()?;
            let key = checked_key(S::Layout::query_key(&query))?;
            self.count(group, key.clone(), 0);
            // A worker answers many queries in a row, so it counts each answer before the next.
            let read = range.read_at(ReadLevel::Linearizable, move |range, read| {
                let context = QueryContext { applied: read.applied, time: read.time, version };
                match (answer(range, &key, query, &context), memory) {
                    (Ok(Served::Answer(Blob(bytes), end)), Some(mut memory)) => {
                        match memory.grow_to(bytes.len()) {
                            Ok(()) => Ok(Ok(Served::Answer(Blob(memory.finish(bytes)), end))),
                            Err(_) => Err(memory),
                        }
                    }
                    (result, _) => Ok(result),
                }
            });
            match read.await.map_err(Error::unavailable)? {
                Ok(result) => return result,
                Err(lacking) => {
                    memory = None;
                    memory.insert(lacking).wait().await;
                }
            }
        }
    }

    /// Finds the range with the highest first key up to `key`. Right after a split, that may be the
    /// left half, whose hosts are the first to learn of the right one.
    async fn locate(&self, name: String, key: Key) -> Result<Route, Error> {
        let find = {
            let (name, key) = (name.clone(), key.clone());
            move |directory: &Directory| {
                let ranges = &directory.shards.get(&name)?.ranges;
                let nearest = ranges.range(..=&key).next_back();
                Some(nearest.map(|(_, group)| directory.ranges[group].range.clone()))
            }
        };
        let copied = find(&self.directory());
        let listed = match copied {
            // Only a quorum can tell that a shard does not exist.
            None => self.read(find).await?,
            Some(_) if !has_leader(&self.root.status()) => copied,
            Some(_) => {
                let read = within(&*self.runtime, DIRECTORY_PATIENCE, self.read(find)).await;
                read.and_then(Result::ok).unwrap_or(copied)
            }
        };
        let lost = || Error::unavailable("the range of the key is lost; see the health");
        let listed = listed.ok_or(Error::NotFound(name))?.ok_or_else(lost)?;
        let shard = listed.header.shard;
        let nearer = (shard, listed.header.span.start.clone())..=(shard, key);
        let unlisted = lock(&self.unlisted).range(nearer).next_back().map(|(_, own)| own.clone());
        let unlisted = unlisted.filter(|range| range.header.span.start > listed.header.span.start);
        let Descriptor { group, header, mut hosts, mut leader, .. } = unlisted.unwrap_or(listed);
        if let Ok(status) = self.groups.status(group) {
            hosts.extend(status.hosts);
            leader = status.leader.unwrap_or(leader);
        }
        hosts.sort_unstable_by_key(|host| (*host != leader, *host));
        hosts.dedup();
        let hosts = hosts.into_iter().map(|host| self.contact(host)).collect();
        Ok(Route { cluster: self.directory().cluster, shard, group, span: header.span, hosts })
    }

    fn contact(&self, id: NodeId) -> Contact {
        let address = lock(&self.copy).report_of(id).map(|report| report.address.clone());
        let address = address.filter(|address| !address.is_empty());
        let address = address.or_else(|| lock(&self.announced).get(&id).cloned());
        let address = address.or_else(|| lock(&self.named).get(&id).cloned());
        Contact { id, address: address.unwrap_or_default() }
    }

    fn count(&self, group: GroupId, key: Key, writes: u64) {
        let mut meters = lock(&self.meters);
        let Meter { counts, keys } = meters.entry(group).or_default();
        match keys.get_mut(counts.requests as usize % SAMPLES) {
            Some(oldest) => *oldest = key,
            None => keys.push(key),
        }
        counts.requests += 1;
        counts.writes += writes;
    }

    /// Reads the directory, linearizably. Fails while it is frozen.
    pub(crate) async fn read<T: Send + 'static>(
        &self,
        query: impl FnOnce(&Directory) -> T + Send + 'static,
    ) -> Result<T, Error> {
        let failed =
            |error| Error::Unavailable(format!("cannot read the shard directory: {error}"));
        let read = self.root.read(|directory| (directory.history, query(directory)));
        let (history, answer) = read.await.map_err(failed)?;
        if history != self.root.status().term.history() {
            return Err(Error::unavailable(FROZEN));
        }
        Ok(answer)
    }

    /// Whether all hosts apply the directory's commands of [`RESTORES_VERSION`].
    fn knows_restores(&self) -> bool {
        self.root.command_version() >= RESTORES_VERSION
    }

    /// A new epoch of fencing tokens, which is above `floor` whatever the clocks say.
    async fn epoch_above(&self, floor: u64) -> Result<u64, Error> {
        let change =
            if self.knows_restores() { Change::EpochAbove(floor) } else { Change::NextEpoch };
        match self.change(change).await? {
            Outcome::Epoch(epoch) => Ok(epoch.max(floor.saturating_add(1))),
            _ => Err(crate::protocol::unexpected()),
        }
    }

    async fn change(&self, change: Change) -> Result<Outcome, Error> {
        match self.root.propose(change).await {
            Ok(Outcome::Frozen) => Err(Error::unavailable(FROZEN)),
            Ok(outcome) => Ok(outcome),
            Err(error) => {
                let kind = if error.is_in_doubt() { Error::InDoubt } else { Error::Unavailable };
                Err(kind(format!("cannot change the shard directory: {error}")))
            }
        }
    }
}

/// Whether a member knows a leader, and can serve with it. It is not enough that it names one,
/// because a member without a vote never campaigns, and so names the leader of its term for ever.
pub(crate) fn has_leader(status: &Status) -> bool {
    status.can_serve && status.leader.is_some()
}

fn answer<S: Shard>(
    range: &Range<S>,
    key: &Key,
    query: S::Query,
    context: &QueryContext,
) -> Result<Served, Error> {
    let Some(machine) = range.serving(key) else { return refused(range.header()) };
    let answer = catch_unwind(AssertUnwindSafe(|| machine.query(query, context)));
    let answer = answer.map_err(|_| Error::QueryPanicked)?;
    let end = range.header().and_then(|header| header.span.end.clone());
    Ok(Served::Answer(Blob::encode(&answer, RESPONSE_BYTES_MAX)?, end))
}

fn decode_command<S: Shard>(
    Versioned(version, encoded): &Versioned,
) -> Result<(S::Command, Key), Error> {
    if *version > S::COMMAND_VERSION {
        return Err(Error::UnsupportedVersion);
    }
    let command = jangada::replica::decode_command(&encoded.0, S::DROPPED_FIELDS);
    let command = command.map_err(|error| undecodable::<S::Command>(&error))?;
    let key = key_of::<S>(&command)?;
    Ok((command, key))
}

fn value(value: &impl serde::Serialize) -> Result<Served, Error> {
    Blob::encode(value, RESPONSE_BYTES_MAX).map(Served::Value)
}

fn refused(header: Option<&Header>) -> Result<Served, Error> {
    let header = header.ok_or_else(|| Error::invalid("the group is no range of a shard"))?;
    Ok(Served::Refused(Box::new(header.clone())))
}

/// The error of one attempt at a proposal.
fn failed(error: ProposeError) -> Error {
    match error {
        ProposeError::TooLarge => Error::TooLarge(error.to_string()),
        ProposeError::Unencodable => Error::Encoding(error.to_string()),
        ProposeError::UnsupportedVersion => Error::UnsupportedVersion,
        _ if error.is_in_doubt() => Error::in_doubt(error),
        _ => Error::unavailable(error),
    }
}

impl<S: Shard> std::fmt::Debug for Router<S> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Router").field("address", &self.address).finish_non_exhaustive()
    }
}

impl<S: Shard> std::fmt::Debug for RouterStart<S> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("RouterStart").field("address", &self.address).finish_non_exhaustive()
    }
}
