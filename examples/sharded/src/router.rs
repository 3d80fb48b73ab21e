//! Takes a request to the range of its key, or names the host to ask instead.
//!
//! The router never waits for the root group. It looks keys up in a table that the
//! [agent](super::agent) fills, from the directory and from the ranges on this host. A wrong entry
//! costs only a retry, because the range itself checks every key.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use jangada::{GroupId, GroupState, Groups, Handle, NodeId, ProposeError};

use super::directory::{Descriptor, Directory, HostId};
use super::range::{Command, Page, Range, Reply, Span, Write, Written};

/// Limits a key, which may become the border of a range and then appears in every report.
pub const KEY_BYTES_MAX: usize = 1 << 10;

/// Limits a value, so that a range has many rows and can be split evenly.
pub const VALUE_BYTES_MAX: usize = 1 << 20;

/// How many of a range's latest keys are kept, to find one that divides its load.
const SAMPLES: usize = 64;

/// Why a request has no result.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum Error {
    /// Nothing was changed. The named host leads the key's range, or knows better who does.
    #[error("the key is served by host {0}; nothing was changed, ask that host")]
    Elsewhere(HostId),
    /// Nothing was changed, and the request may succeed later or on another host.
    #[error("{0}")]
    Unavailable(String),
    /// Nothing was changed, and the request can never succeed.
    #[error("{0}")]
    Invalid(String),
    /// The write may or may not take effect, now or later.
    #[error("{0}")]
    InDoubt(String),
}

/// The requests that this host has served for one range in one round.
#[derive(Default, Debug)]
pub(crate) struct Meter {
    pub(crate) requests: u64,
    pub(crate) writes: u64,
    /// The keys of the latest requests.
    pub(crate) keys: Vec<String>,
}

#[derive(Default, Debug)]
struct Table {
    /// The newest known descriptor for each first key of a range.
    routes: BTreeMap<String, Descriptor>,
    /// The newest copy that this host has seen.
    directory: Arc<Directory>,
    meters: BTreeMap<GroupId, Meter>,
}

/// The store, as one host serves it. It is cheap to clone. It never repeats a request.
#[derive(Debug)]
pub struct Router<S: Range> {
    groups: Groups<S>,
    table: Arc<Mutex<Table>>,
}

impl<S: Range> Clone for Router<S> {
    fn clone(&self) -> Self {
        Router { groups: self.groups.clone(), table: self.table.clone() }
    }
}

impl<S: Range> Router<S> {
    pub(crate) fn new(groups: Groups<S>) -> Router<S> {
        Router { groups, table: Arc::default() }
    }

    /// Puts, deletes or swaps a key. It is applied at most once.
    pub async fn write(&self, write: Write) -> Result<Written, Error> {
        let value_bytes = write.value.as_ref().map_or(0, String::len);
        if write.key.len() > KEY_BYTES_MAX || value_bytes > VALUE_BYTES_MAX {
            return Err(Error::Invalid(format!(
                "a key has at most {KEY_BYTES_MAX} bytes, and a value at most {VALUE_BYTES_MAX}"
            )));
        }
        let key = write.key.clone();
        let (group, range) = self.locate(&key)?;
        let reply = range.propose(Command::Write(write)).await.map_err(|error| match error {
            ProposeError::InDoubt | ProposeError::Stopped => Error::InDoubt(error.to_string()),
            _ => Error::Unavailable(error.to_string()),
        })?;
        let Reply::Written(written) = reply else { return Err(has_split()) };
        self.table().count(group, key).writes += 1;
        Ok(written)
    }

    /// Reads a key. The read is linearizable.
    pub async fn get(&self, key: &str) -> Result<Option<String>, Error> {
        let only_key = Span { start: key.to_owned(), end: Some(format!("{key}\0")) };
        Ok(self.scan(&only_key, 1).await?.rows.pop().map(|(_, value)| value))
    }

    /// Reads at most `limit` rows of `span`, from the range that has its first key. The page is one
    /// linearizable read, and says where the scan continues.
    pub async fn scan(&self, span: &Span, limit: usize) -> Result<Page, Error> {
        if limit == 0 {
            return Err(Error::Invalid("the limit of a scan must be at least 1".to_owned()));
        }
        let (group, range) = self.locate(&span.start)?;
        let wanted = span.clone();
        let read = range.read(move |range| range.scan(&wanted, limit)).await;
        let page = read
            .map_err(|error| Error::Unavailable(error.to_string()))?
            .map_err(|error| Error::Unavailable(format!("cannot read the range: {error}")))?
            .ok_or_else(has_split)?;
        self.table().count(group, span.start.clone());
        Ok(page)
    }

    /// Where a host serves clients, if it has reported that.
    pub fn address(&self, host: HostId) -> Option<String> {
        self.table().directory.hosts.get(&host).map(|host| host.address.clone())
    }

    /// The newest copy of the directory that this host has seen. It may be out of date.
    pub fn directory(&self) -> Arc<Directory> {
        self.table().directory.clone()
    }

    /// Takes over what a copy of the directory knows, unless this host knows better.
    ///
    /// After a restart, the root group's member is empty until it has heard from a leader. So that
    /// the host can route meanwhile, save a copy now and then, and pass it here at the next start.
    pub fn learn_directory(&self, directory: Arc<Directory>) {
        let mut table = self.table();
        directory.ranges.values().for_each(|entry| table.learn(&entry.range));
        if directory.round >= table.directory.round {
            table.directory = directory;
        }
    }

    /// Finds the replica on this host that should serve `key`.
    ///
    /// Any replica could, since a handle forwards to its leader. But then the leader would not see
    /// the whole load of its range, and moving leadership would move no work.
    fn locate(&self, key: &str) -> Result<(GroupId, Handle<S>), Error> {
        let unavailable = |reason: &str| Error::Unavailable(format!("{reason}; try again"));
        let (group, hinted) = self
            .table()
            .route(key)
            .ok_or_else(|| unavailable("this host does not know the key's range yet"))?;
        let own = self.groups.host_id();
        let is_reachable = |host: &NodeId| {
            *host != own && self.groups.hosts().iter().any(|known| known.id == *host && known.is_up)
        };
        let status = self.groups.status(group).ok();
        let status = status
            .filter(|status| !matches!(status.state, GroupState::Opening | GroupState::Failed(_)))
            .filter(|status| status.hosts.contains(&own));
        let other = match &status {
            Some(status) => status.leader.filter(is_reachable),
            None => hinted.into_iter().map(NodeId).find(is_reachable),
        };
        if let Some(other) = other {
            return Err(Error::Elsewhere(other.0));
        }
        let range = status.and_then(|_| self.groups.get(group).ok());
        Ok((group, range.ok_or_else(|| unavailable("no host of the key's range is reachable"))?))
    }

    pub(crate) fn learn(&self, range: &Descriptor) {
        self.table().learn(range);
    }

    /// Returns what was served since the last call.
    pub(crate) fn take_meters(&self) -> BTreeMap<GroupId, Meter> {
        std::mem::take(&mut self.table().meters)
    }

    fn table(&self) -> MutexGuard<'_, Table> {
        self.table.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Table {
    /// The group that probably has `key`, and its hosts, beginning with the leader. After a split
    /// this may be the left half, whose hosts are the first to learn of the right one.
    fn route(&self, key: &str) -> Option<(GroupId, Vec<HostId>)> {
        let (_, range) = self.routes.range(..=key.to_owned()).next_back()?;
        Some((range.group, [&[range.leader], &range.hosts[..]].concat()))
    }

    fn learn(&mut self, range: &Descriptor) {
        let known = self.routes.get(&range.span.start);
        if known.is_none_or(|known| known.applied <= range.applied) {
            self.routes.insert(range.span.start.clone(), range.clone());
        }
    }

    fn count(&mut self, group: GroupId, key: String) -> &mut Meter {
        let meter = self.meters.entry(group).or_default();
        // A read may name a key that is too long to be written, or to be a border.
        if key.len() <= KEY_BYTES_MAX {
            match meter.keys.get_mut(meter.requests as usize % SAMPLES) {
                Some(oldest) => *oldest = key,
                None => meter.keys.push(key),
            }
        }
        meter.requests += 1;
        meter
    }
}

fn has_split() -> Error {
    Error::Unavailable("the key's range has just split; nothing was changed, try again".to_owned())
}
