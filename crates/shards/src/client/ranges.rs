//! Finds the range of a key, and has it apply a command exactly once (thesis §6.3).
//!
//! Each command in flight has a session of its own with one range. Once an attempt is in doubt, the
//! command stays with that range and that session until the range has answered, because only the
//! range knows whether it has applied the command. A range keeps its group and its sessions through
//! moves and splits, so it can always be asked. For example:
//!
//! ```text
//! to A, session 5, serial 3: x += 1   the response is lost
//!                                     A splits, and x goes to B
//! to A, session 5, serial 3: x += 1   either the stored reply, and the call is done,
//!                                     or "not my key", which is now stored for serial 3
//! to B, session 8, serial 1: x += 1   a late copy of the first attempt gets that refusal too
//! ```
//!
//! If A is forced meanwhile, it may be back at a state from before the command, while B has the
//! command's effect. But A has then ended all its sessions, so the call ends in doubt.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use jangada::SessionId;

use super::attempts::{Attempts, Link};
use crate::error::Error;
use crate::key::Key;
use crate::lock;
use crate::protocol::{Blob, Call, Contact, Route, Served, Versioned, check_name, unexpected};
use crate::range::Header;

/// Limits the shards whose routes a client keeps, to some tens of MB.
const SHARDS_MAX: usize = 1 << 16;

/// A client's routes and sessions.
pub(super) struct Routes {
    pub(super) link: Link,
    /// By the shard's name, and then by the range's first key.
    shards: Mutex<BTreeMap<String, BTreeMap<Key, Arc<Known>>>>,
}

/// A range that the client knows.
pub(super) struct Known {
    route: Mutex<Arc<Route>>,
    /// The sessions that no command uses, each with its next serial number.
    idle: Mutex<Vec<(SessionId, u64)>>,
}

impl Known {
    pub(super) fn route(&self) -> Arc<Route> {
        lock(&self.route).clone()
    }

    fn update(&self, change: impl FnOnce(&mut Route)) {
        change(Arc::make_mut(&mut lock(&self.route)));
    }

    fn prefer(&self, host: &Contact) {
        self.update(|route| {
            route.hosts.retain(|other| other.id != host.id);
            route.hosts.insert(0, host.clone());
        });
    }
}

impl Routes {
    pub(super) fn new(link: Link) -> Routes {
        Routes { link, shards: Mutex::default() }
    }

    pub(super) async fn propose(
        &self,
        attempts: &mut Attempts<'_>,
        (name, key): (&str, &Key),
        command: &Versioned,
    ) -> Result<Blob, Error> {
        loop {
            let range = self.find(attempts, name, key).await?;
            match self.propose_to(attempts, name, &range, command).await {
                Ok(Served::Value(reply)) => return Ok(reply),
                Ok(Served::Refused(header)) => self.refused(attempts, &range, &header).await?,
                Ok(_) => return Err(unexpected()),
                Err(error) if error.is_in_doubt() => return Err(error),
                Err(error) => Box::pin(self.recover(attempts, name, &range, error)).await?,
            }
        }
    }

    /// Sends a command to one range, and again for as long as its outcome there is unknown.
    async fn propose_to(
        &self,
        attempts: &mut Attempts<'_>,
        name: &str,
        range: &Known,
        command: &Versioned,
    ) -> Result<Served, Error> {
        let group = range.route().group;
        let mut session = lock(&range.idle).pop();
        if session.is_none() {
            let (opened, _) = self.ask(attempts, range, Call::OpenSession(group)).await;
            match opened.map_err(Error::without_doubt)? {
                Served::Session(id) => session = Some((id, 1)),
                // A command that frees space must get through, so it is sent once without a
                // session.
                Served::NoSpace => {}
                _ => return Err(unexpected()),
            }
        }
        let mut is_in_doubt = false;
        loop {
            let call = Call::Propose(group, session, command.clone());
            let error = match self.ask(attempts, range, call).await.0 {
                Ok(Served::Expired) => {
                    // The others have been idle for even longer, or have ended in the same forced
                    // recovery.
                    lock(&range.idle).clear();
                    let error = Error::unavailable(
                        "the command's session has expired, or a forced recovery has ended it",
                    );
                    return Err(if is_in_doubt { error.with_doubt() } else { error });
                }
                Ok(served) => {
                    lock(&range.idle).extend(session.map(|(id, serial)| (id, serial + 1)));
                    return Ok(served);
                }
                Err(error) => error,
            };
            is_in_doubt |= error.is_in_doubt();
            if !is_in_doubt || session.is_none() {
                lock(&range.idle).extend(session);
                return Err(error);
            }
            Box::pin(self.recover(attempts, name, range, error))
                .await
                .map_err(Error::with_doubt)?;
            let route = range.route();
            let current = self.nearest(name, &route.span.start);
            if current.is_some_and(|current| current.route().shard > route.shard) {
                return Err(Error::in_doubt("the shard has been deleted meanwhile"));
            }
        }
    }

    /// Repeats a call that changes nothing, until the range of the key serves it. Returns the
    /// result with that range and the host that has given it.
    pub(super) async fn read(
        &self,
        attempts: &mut Attempts<'_>,
        (name, key): (&str, &Key),
        call: impl Fn(&Route) -> Call,
    ) -> Result<(Served, Arc<Known>, Contact), Error> {
        loop {
            let range = self.find(attempts, name, key).await?;
            match self.ask(attempts, &range, call(&range.route())).await {
                (Ok(Served::Refused(header)), _) => self.refused(attempts, &range, &header).await?,
                (Ok(served), host) => return Ok((served, range, host)),
                (Err(error), _) => {
                    Box::pin(self.recover(attempts, name, &range, error.without_doubt())).await?;
                }
            }
        }
    }

    /// Makes one attempt. Any replica can serve it, but the leader does so with the fewest messages
    /// and measures the range's load. So a call begins there, and tries the others in turn.
    async fn ask(
        &self,
        attempts: &mut Attempts<'_>,
        range: &Known,
        call: Call,
    ) -> (Result<Served, Error>, Contact) {
        let route = range.route();
        let place = attempts.failures % route.hosts.len();
        let host = route.hosts[place].clone();
        let response = attempts.send(Some(&host), call).await;
        // A leader that the client cannot reach must not hold up the rest of this call.
        if response.result.is_ok() && (place > 0 || response.leader.is_some()) {
            range.prefer(response.leader.as_ref().unwrap_or(&host));
            attempts.failures =
                range.route().hosts.iter().position(|own| own.id == host.id).unwrap_or(0);
        }
        let named = |reason| {
            format!("range {} does not serve; on host {}: {reason}", route.group, host.id.0)
        };
        let result = response.result.map_err(|error| match error {
            Error::Unavailable(reason) => Error::Unavailable(named(reason)),
            Error::InDoubt(reason) => Error::InDoubt(named(reason)),
            other => other,
        });
        (result, host)
    }

    /// Pauses after a failed attempt. Once all known hosts have failed, looks the range up again.
    async fn recover(
        &self,
        attempts: &mut Attempts<'_>,
        name: &str,
        range: &Known,
        error: Error,
    ) -> Result<(), Error> {
        attempts.retry(error).await?;
        let route = range.route();
        if !attempts.failures.is_multiple_of(route.hosts.len()) {
            return Ok(());
        }
        // The last route may have come from a host that is cut off.
        self.link.leave(&attempts.gateway()?);
        match self.locate(attempts, None, name, &route.span.start).await {
            // The range may have left the cache while a command stayed with it.
            Ok(new) if new.group == route.group => range.update(|own| own.hosts = new.hosts),
            // The range is too new to be listed, or it is lost and a forced range has its keys.
            Ok(new) if new.shard == route.shard && new.span.has(&route.span.start) => {
                if let Some(ranges) = lock(&self.shards).get_mut(name) {
                    ranges.retain(|_, other| other.route().group != route.group);
                }
            }
            Err(error) if !error.is_transient() => return Err(error),
            _ => {}
        }
        Ok(())
    }

    /// Corrects the route of a range that does not serve a key.
    pub(super) async fn refused(
        &self,
        attempts: &mut Attempts<'_>,
        range: &Known,
        header: &Header,
    ) -> Result<(), Error> {
        range.update(|route| route.span = route.span.intersect(&header.span));
        if !header.is_sealed {
            let reason = if header.is_suspended {
                "the key's range is in a forced recovery; call `force_ranges` until it succeeds"
            } else if header.is_published {
                "the key's range has just been split"
            } else {
                "the shard is being created"
            };
            return attempts.retry(Error::unavailable(reason)).await;
        }
        self.forget(&header.name);
        attempts.retry(Error::unavailable("the shard is being deleted")).await
    }

    pub(super) fn forget(&self, name: &str) {
        lock(&self.shards).remove(name);
    }

    /// Returns the range that probably has the key.
    async fn find(
        &self,
        attempts: &mut Attempts<'_>,
        name: &str,
        key: &Key,
    ) -> Result<Arc<Known>, Error> {
        let mut error = None;
        for turn in 0.. {
            let nearest = self.nearest(name, key);
            let route = nearest.as_ref().map(|range| range.route());
            if let Some(range) = nearest.clone().filter(|range| range.route().span.has(key)) {
                return Ok(range);
            }
            if let Some(error) = error {
                // The remembered ranges may have been lost, and hide a forced one with their keys.
                attempts.retry(error).await.inspect_err(|_| self.forget(name))?;
            }
            check_name(name)?;
            // The hosts of a split know its new half first. After them, any host is asked.
            let hosts = route.as_ref().map_or(&[][..], |route| &route.hosts);
            let host = hosts.get(turn % (hosts.len() + 1));
            let located = Box::pin(self.locate(attempts, host, name, key)).await;
            // If they all name the old range, it is asked itself. It may have been forced, and so
            // have more keys again than the client remembers.
            if let (None, Some(range), Ok(new)) = (host, nearest, &located)
                && new.group == range.route().group
            {
                range.update(|own| own.span = new.span.clone());
            }
            let unknown = || Error::unavailable("no host knows the key's range since its split");
            error = Some(located.err().unwrap_or_else(unknown));
        }
        unreachable!("the attempts have a deadline")
    }

    fn nearest(&self, name: &str, key: &Key) -> Option<Arc<Known>> {
        lock(&self.shards).get(name)?.range(..=key).next_back().map(|(_, range)| range.clone())
    }

    /// Asks one host for a route, and keeps it.
    async fn locate(
        &self,
        attempts: &mut Attempts<'_>,
        host: Option<&Contact>,
        name: &str,
        key: &Key,
    ) -> Result<Route, Error> {
        let route =
            match attempts.send(host, Call::Locate(name.to_owned(), key.clone())).await.result {
                Ok(Served::Route(route)) if !route.hosts.is_empty() => route,
                Ok(_) => return Err(unexpected().without_doubt()),
                Err(error @ Error::NotFound(_)) => {
                    self.forget(name);
                    return Err(error);
                }
                Err(error) => return Err(error.without_doubt()),
            };
        self.link.learn(&route);
        let mut shards = lock(&self.shards);
        if shards.len() >= SHARDS_MAX && !shards.contains_key(name) {
            shards.pop_last();
        }
        let ranges = shards.entry(name.to_owned()).or_default();
        match ranges.values().next().map(|range| range.route().shard) {
            // A host without a quorum may still know an earlier shard of this name.
            Some(known) if known > route.shard => return Ok(route),
            Some(known) if known < route.shard => ranges.clear(),
            _ => {}
        }
        let new = || Known { route: Mutex::new(Arc::new(route.clone())), idle: Mutex::default() };
        ranges.entry(route.span.start.clone()).or_insert_with(|| Arc::new(new())).update(|own| {
            own.span = own.span.intersect(&route.span);
            own.hosts.clone_from(&route.hosts);
        });
        Ok(route)
    }
}
