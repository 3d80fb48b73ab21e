//! The client, in the application's own types.

mod attempts;
mod creation;
mod ranges;

use std::marker::PhantomData;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use jangada::replica::check_command;
use jangada::{NodeId, digest};
use serde::de::DeserializeOwned;
use tokio::io::{AsyncRead, AsyncSeek, AsyncWrite};

use crate::error::Error;
use crate::health::Health;
use crate::key::Key;
use crate::machine::{Shard, ShardLayout};
use crate::net::Network;
use crate::protocol::{
    Blob, Call, REQUEST_BYTES_MAX, Route, Served, Versioned, WAIT_MAX, check_name, checked_key,
    key_of, undecodable, unexpected,
};
use crate::recovery::LostKeys;
use crate::runtime::Runtime;
use attempts::{Attempts, Link, PAUSE_MAX};
#[cfg(any(test, feature = "fuzz"))]
pub(crate) use creation::MAGIC;
use creation::Source;
pub use creation::{Part, read_parts};
use ranges::Routes;

/// The default timeout, which covers several elections and the restart of a host.
const TIMEOUT: Duration = Duration::from_secs(30);

/// Calls a sharded service from any process. Clones share their connections, routes and sessions,
/// so make one client, and give a clone to each task.
///
/// Each call retries on other hosts until it succeeds or its [timeout](Client::with_timeout) ends.
/// It fails with an [`Error`], which says whether anything may have changed. Dropping the future of
/// a call leaves it in doubt.
pub struct Client<S> {
    routes: Arc<Routes>,
    timeout: Duration,
    machine: PhantomData<fn() -> S>,
}

impl<S: Shard> Client<S> {
    /// A client of the hosts at these `host:port` addresses, without TLS. It connects when it is
    /// first used. One address is enough, and may be that of a load balancer for TCP.
    pub fn new(addresses: impl IntoIterator<Item = impl Into<String>>) -> Client<S> {
        Client::on(Arc::new(Network::new(None, None)), addresses)
    }

    /// **Unstable.** A client on the simulated clock and network of a [`driver`](crate::driver).
    pub fn on(
        runtime: Arc<dyn Runtime>,
        addresses: impl IntoIterator<Item = impl Into<String>>,
    ) -> Client<S> {
        let link = Link::new(runtime, addresses.into_iter().map(Into::into).collect());
        Client { routes: Arc::new(Routes::new(link)), timeout: TIMEOUT, machine: PhantomData }
    }

    /// A clone whose calls give up after this time. By default they do after 30 seconds. For a
    /// backup or a restore, the time counts for each step of each range.
    #[must_use]
    pub fn with_timeout(&self, timeout: Duration) -> Client<S> {
        Client { timeout, ..self.clone() }
    }

    /// Proposes a command to a shard, and returns its reply. The command was then applied exactly
    /// once, whatever has moved, split or failed meanwhile. Calls that overlap may be applied in
    /// any order.
    ///
    /// # Errors
    /// After [`Error::InDoubt`] the command is applied once or not at all, and after
    /// [`Error::ReplyLost`] it was applied. After any other error it never is. That also holds for
    /// a call that lasts through a [forced recovery](Client::force_ranges), but that recovery may
    /// lose a command.
    pub async fn propose(&self, shard: &str, command: S::Command) -> Result<S::Reply, Error> {
        let (key, command) = encode::<S>(command)?;
        let reply = self.routes.propose(&mut self.attempts(), (shard, &key), &command).await?;
        reply.decode().map_err(Error::with_doubt)
    }

    /// Queries a shard. The answer reflects every command that was acknowledged before this call.
    pub async fn query(&self, shard: &str, query: S::Query) -> Result<S::Answer, Error> {
        Ok(self.scan(shard, query).await?.0)
    }

    /// As [`Client::query`], for a query that reads on from its key. It sees only the range of that
    /// key, so this also returns the first key of the next range, if there is one.
    pub async fn scan(
        &self,
        shard: &str,
        query: S::Query,
    ) -> Result<(S::Answer, Option<Key>), Error> {
        let (key, query) = encode_query::<S>(query)?;
        let call = |route: &Route| Call::Query(route.group, query.clone());
        self.answer(self.attempts(), (shard, &key), call).await
    }

    /// Waits until the answer to a query satisfies `is_ready`, and returns it. The client does not
    /// poll: a host responds when the answer changes, and nothing enters the log. In a
    /// [`Splittable`](crate::Splittable) shard, the query must read only the state of its own key.
    ///
    /// The wait outlasts moves, splits and changes of leader, and may miss an answer that lasts
    /// only for a moment. Drop the future to end it.
    ///
    /// # Errors
    /// As [`Client::query`]. The [timeout](Client::with_timeout) does not limit the wait, but the
    /// time without a quorum, which may be ten seconds longer.
    pub async fn wait_for(
        &self,
        shard: &str,
        query: S::Query,
        mut is_ready: impl FnMut(&S::Answer) -> bool,
    ) -> Result<S::Answer, Error> {
        let (key, query) = encode_query::<S>(query)?;
        let mut seen = None;
        loop {
            // After a failure, the client first asks what it has missed.
            let is_first = AtomicBool::new(true);
            let call = |route: &Route| match seen {
                Some(seen) if is_first.swap(false, Ordering::Relaxed) => {
                    Call::Wait(route.group, query.clone(), seen)
                }
                _ => Call::Query(route.group, query.clone()),
            };
            let held = seen.map_or(Duration::ZERO, |_| WAIT_MAX);
            let attempts = Attempts::new(&self.routes.link, self.timeout.saturating_add(held));
            let runtime = &self.routes.link.runtime;
            let began = runtime.now();
            let (answer, _) = self.answer(attempts, (shard, &key), call).await?;
            if is_ready(&answer) {
                return Ok(answer);
            }

            // A host of another build may compute another digest, and so always respond at once.
            if seen.replace(digest(&answer)) == seen {
                runtime.sleep((began + PAUSE_MAX).saturating_sub(runtime.now())).await;
            }
        }
    }

    async fn answer(
        &self,
        mut attempts: Attempts<'_>,
        place: (&str, &Key),
        call: impl Fn(&Route) -> Call,
    ) -> Result<(S::Answer, Option<Key>), Error> {
        match self.routes.read(&mut attempts, place, call).await?.0 {
            Served::Answer(answer, next) => Ok((answer.decode()?, next)),
            _ => Err(unexpected().without_doubt()),
        }
    }

    /// Creates an empty shard, unless one has this name. Returns whether this call has created it.
    /// It is safe to repeat, and the hosts remove whatever an unfinished call leaves behind.
    pub async fn create(&self, shard: &str) -> Result<bool, Error> {
        self.routes.create(&mut self.attempts(), shard, Source::Empty(None)).await
    }

    /// As [`Client::create`], but a new shard has applied `first` before anybody can see it. The
    /// reply is dropped.
    pub async fn create_with(&self, shard: &str, first: S::Command) -> Result<bool, Error> {
        let source = Source::Empty(Some(encode::<S>(first)?.1));
        self.routes.create(&mut self.attempts(), shard, source).await
    }

    /// Deletes a shard with its data, and returns whether there was one. Afterwards no client can
    /// reach the shard, and its name is free. That takes about two rounds. It is safe to repeat,
    /// and the hosts finish a deletion that has begun.
    pub async fn delete(&self, shard: &str) -> Result<bool, Error> {
        check_name(shard)?;
        let Some(id) = self.get(Call::Find(shard.to_owned())).await? else { return Ok(false) };
        self.manage(Call::Delete(shard.to_owned(), id)).await?;
        self.routes.forget(shard);
        Ok(true)
    }

    /// The names of all shards, in order.
    pub async fn list(&self) -> Result<Vec<String>, Error> {
        self.get(Call::List).await
    }

    /// Writes a backup of a shard, and returns its size in bytes. It holds every command that was
    /// acknowledged before this call. Each range is copied at a moment of its own.
    ///
    /// `to` is usually a `tokio::fs::File`, which the call flushes but does not sync. After an
    /// error, the output is useless, and a restore refuses it.
    ///
    /// # Cancel safety
    /// If the future is dropped, a write to `to` may still be in flight. Write the next attempt to
    /// a new file.
    pub async fn backup(
        &self,
        shard: &str,
        mut to: impl AsyncWrite + AsyncSeek + Unpin + Send,
    ) -> Result<u64, Error> {
        self.routes.back_up(&mut self.attempts(), shard, &mut to).await
    }

    /// Creates a shard from a backup, under any name and in any cluster. The shard appears whole or
    /// not at all.
    ///
    /// # Errors
    /// [`Error::Exists`] if a shard has this name, [`Error::DamagedBackup`], or [`Error::Io`] if
    /// `from` fails.
    pub async fn restore(
        &self,
        shard: &str,
        mut from: impl AsyncRead + AsyncSeek + Unpin + Send,
    ) -> Result<(), Error> {
        match self.routes.create(&mut self.attempts(), shard, Source::Backup(&mut from)).await? {
            true => Ok(()),
            false => Err(Error::Exists(shard.to_owned())),
        }
    }

    /// The state of all hosts and shards. It needs one host that answers, and no quorum.
    pub async fn health(&self) -> Result<Health, Error> {
        self.get(Call::Health).await
    }

    /// Admits a new host, which its peers reach at `peer_address`. Start the host with
    /// [`join`](jangada::ConfigBuilder::join), before or after. It then gets its share of replicas.
    pub async fn add_host(&self, host: NodeId, peer_address: &str) -> Result<(), Error> {
        check_name(peer_address).map_err(|_| Error::invalid("write the address as host:port"))?;
        self.manage(Call::AddHost(host, peer_address.to_owned())).await
    }

    /// Moves all replicas away from a host, and gives it no new ones. Its vote for the shard
    /// directory moves too.
    ///
    /// # Errors
    /// [`Error::UnknownHost`], or [`Error::TooFewHosts`]. After [`Error::InDoubt`], which says how
    /// many replicas are left, the draining goes on, and another call waits for it again.
    pub async fn drain(&self, host: NodeId) -> Result<(), Error> {
        self.manage(Call::Drain(host)).await
    }

    /// Lets a drained host take replicas again.
    pub async fn undrain(&self, host: NodeId) -> Result<(), Error> {
        self.manage(Call::Undrain(host)).await
    }

    /// Drains a running or dead host, and removes it for good. A running one then stops.
    ///
    /// # Errors
    /// As [`Client::drain`]. Repeat the call until it succeeds.
    pub async fn remove_host(&self, host: NodeId) -> Result<(), Error> {
        self.manage(Call::RemoveHost(host)).await
    }

    /// Performs a forced recovery: continues all ranges that have lost their majority with the
    /// hosts `lost`, each from its most complete replica. **Acknowledged commands that only the
    /// lost hosts had are gone**, and those hosts must never run again with their data. The ranges
    /// then get new replicas automatically. Afterwards, [remove](Client::remove_host) the lost
    /// hosts.
    ///
    /// If the shard directory has lost its majority, the call brings it back too, and removes the
    /// lost hosts from the cluster. A shard whose deletion only the lost hosts knew of may then
    /// exist again. Ranges that have kept their majority serve throughout, and lose nothing.
    ///
    /// A forced replica applies its whole log, so a command that was in doubt may take effect.
    ///
    /// Returns the keys of which no range remains. The call needs all other hosts.
    ///
    /// # Errors
    /// [`Error::HostRuns`] if a lost host runs, and [`Error::HostMissing`] if another does not.
    /// **Repeat the call until it succeeds**, because what it has forced serves nothing before
    /// that. [`Error::Invalid`] if the shard directory is lost, and all remaining hosts have
    /// restarted since they last heard from it: call [`Client::force_ranges_with`] then.
    pub async fn force_ranges(&self, lost: &[NodeId]) -> Result<Vec<LostKeys>, Error> {
        self.force(Call::ForceRanges(lost.to_vec())).await
    }

    /// As [`Client::force_ranges`], but also names **all** hosts that remain, each with its address
    /// for clients. Each of them must answer.
    ///
    /// Prefer this call if the shard directory is lost. A host that was down or cut off may not
    /// know the hosts that were added meanwhile, and would begin a second cluster beside them.
    ///
    /// # Errors
    /// [`Error::HostRuns`] and [`Error::HostMissing`], as for [`Client::force_ranges`].
    pub async fn force_ranges_with(
        &self,
        lost: &[NodeId],
        remaining: &[(NodeId, impl AsRef<str>)],
    ) -> Result<Vec<LostKeys>, Error> {
        let remaining =
            remaining.iter().map(|(host, address)| (*host, address.as_ref().to_owned()));
        self.force(Call::ForceRangesWith(lost.to_vec(), remaining.collect())).await
    }

    async fn force(&self, call: Call) -> Result<Vec<LostKeys>, Error> {
        let mut attempts = self.attempts();
        // Some addresses are those of lost hosts, and their errors must not hide a host's answer.
        let mut answered = None;
        let mut is_in_doubt = false;
        loop {
            let address = attempts.gateway()?;
            let error = match attempts.send_at(&address, None, call.clone()).await.result {
                Ok(Served::Value(result)) => {
                    match result.decode::<Result<_, Error>>().map_err(Error::with_doubt)? {
                        Ok(lost) => return Ok(lost),
                        Err(error) => {
                            self.routes.link.leave(&address);
                            answered.insert(error).clone()
                        }
                    }
                }
                Ok(_) => return Err(unexpected()),
                Err(error) if error.is_transient() => {
                    is_in_doubt |= error.is_in_doubt();
                    answered.clone().unwrap_or(error)
                }
                Err(error) => return Err(error),
            };
            is_in_doubt |= error.is_in_doubt();
            attempts.retry(error.after_attempts(is_in_doubt)).await?;
        }
    }

    async fn manage(&self, call: Call) -> Result<(), Error> {
        self.attempts().repeat(None, call).await.map(drop)
    }

    async fn get<T: DeserializeOwned>(&self, call: Call) -> Result<T, Error> {
        match self.attempts().repeat(None, call).await.map_err(Error::without_doubt)? {
            Served::Value(value) => value.decode(),
            _ => Err(unexpected().without_doubt()),
        }
    }

    fn attempts(&self) -> Attempts<'_> {
        Attempts::new(&self.routes.link, self.timeout)
    }
}

fn encode<S: Shard>(command: S::Command) -> Result<(Key, Versioned), Error> {
    let encoded = Blob::encode(&command, REQUEST_BYTES_MAX)?;
    check_command(&command, &encoded.0).map_err(|error| undecodable::<S::Command>(&error))?;
    Ok((key_of::<S>(&command)?, Versioned(S::command_version(&command), encoded)))
}

fn encode_query<S: Shard>(query: S::Query) -> Result<(Key, Versioned), Error> {
    let key = checked_key(S::Layout::query_key(&query))?;
    Ok((key, Versioned(S::query_version(&query), Blob::encode(&query, REQUEST_BYTES_MAX)?)))
}

impl<S> Clone for Client<S> {
    fn clone(&self) -> Self {
        Client { routes: self.routes.clone(), timeout: self.timeout, machine: PhantomData }
    }
}

impl<S> std::fmt::Debug for Client<S> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Client").field("timeout", &self.timeout).finish_non_exhaustive()
    }
}
