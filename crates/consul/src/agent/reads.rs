//! Answers the reads of `/v1/agent/` from the registry.
//!
//! The agent has one thread, which also renews its lease. So a read only collects references to its
//! units under the lock. A small answer is written at once. A large one, or one with a filter, is
//! written on another thread, and takes its memory from the limiter as it grows.

use std::collections::BTreeSet;
use std::sync::Arc;

use http::StatusCode;
use jangada_listen::{NoRoom, Resource, ResponseMemory};
use jangada_ops::Runtime;

use super::Agent;
use super::registry::Entry;
use crate::error::{Error, Need, Result};
use crate::member::{Caller, Wait};
use crate::queries::{Page, Query, answer_from_units, content_hash};
use crate::state::agents::Scope;
use crate::storage::INLINE_BYTES_MAX;

/// The most memory that the copy of a unit takes, for each byte of its JSON. An empty tag has three
/// bytes, and its string 24.
const COPY_FACTOR: usize = 8;

/// The same for a unit as a tree of values, which exists twice while it is built.
const TREE_FACTOR: usize = 24;

/// A read, with all that it needs of the registry.
struct Read {
    query: Query,
    /// The entries that the query shows, each with whether the caller may read it.
    entries: Vec<(Arc<Entry>, bool)>,
    datacenter: String,
}

impl<R: Runtime> Agent<R> {
    /// Answers a query for which [`Query::is_of_agent`] holds.
    pub(super) async fn read(
        &self,
        caller: &Caller,
        token: Option<&str>,
        (query, wait): (Query, Option<Wait>),
        datacenter: String,
    ) -> Result<Page> {
        let mut entries = self.readable_entries(&query, token).await?;

        // A blocking query waits only for an instance that the caller may read. The rights may end
        // during the wait, so they are checked again.
        if let (Query::AgentService { .. }, Some(wait), [(_, true)]) = (&query, wait, &entries[..])
        {
            self.until_changed(caller, &query, wait).await?;
            entries = self.readable_entries(&query, token).await?;
        }

        // An attempt that needs a thread or more memory says so, and is repeated with that.
        let read = Arc::new(Read { query, entries, datacenter });
        let mut memory = ResponseMemory::new(&caller.share);
        let mut has_thread = false;
        loop {
            let page;
            (page, memory) = match has_thread {
                true => {
                    let processor = caller.share.reserve(Resource::Processors, 1).await;
                    let read = Arc::clone(&read);
                    // The thread continues even if the request is cancelled, so it owns the grant.
                    self.runtime
                        .compute(move || (read.answer(memory, Place::Thread), processor).0)
                        .await
                }
                false => read.answer(memory, Place::Inline),
            };
            match page {
                Ok(page) => return Ok(Page { body: memory.finish(page.body), ..page }),
                Err(Error::Needs(Need::Thread)) => has_thread = true,
                Err(Error::Needs(Need::Memory)) => memory.wait().await,
                Err(error) => return Err(error),
            }
        }
    }

    /// Returns the entries that `query` shows, each with whether `token` may read it.
    async fn readable_entries(
        &self,
        query: &Query,
        token: Option<&str>,
    ) -> Result<Vec<(Arc<Entry>, bool)>> {
        let node = &self.options.node;
        let entries = self.entries_of(query);

        // With the node's scope, an unknown token is refused even if there is nothing to show.
        let mut scopes = BTreeSet::from([Scope::Node(node.clone())]);
        scopes.extend(entries.iter().map(|entry| entry.unit.scope(node)));
        let readable = self.readable(token, scopes).await?;

        let may_read = |entry: &Entry| readable.contains(&entry.unit.scope(node));
        Ok(entries.into_iter().map(|entry| (Arc::clone(&entry), may_read(&entry))).collect())
    }

    fn entries_of(&self, query: &Query) -> Vec<Arc<Entry>> {
        let is_shown = |entry: &&Arc<Entry>| !entry.is_removed && query.shows_unit(&entry.unit);
        self.state().registry.entries().values().filter(is_shown).cloned().collect()
    }

    /// Waits for at most the timeout, while the query's instance has the hash that the caller
    /// knows.
    async fn until_changed(&self, caller: &Caller, query: &Query, wait: Wait) -> Result<()> {
        let is_unchanged =
            || self.entries_of(query).iter().any(|entry| content_hash(&entry.unit) == wait.index);
        let mut saves = self.saved.subscribe();
        if !is_unchanged() {
            return Ok(());
        }

        caller.require_lasting_connection()?;
        let _waiting = self.metrics.count_waiting();
        let changed = async { while saves.changed().await.is_ok() && is_unchanged() {} };
        self.runtime.within(wait.timeout, changed).await;
        Ok(())
    }
}

/// Where an answer is written.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Place {
    /// On the agent's own thread.
    Inline,
    Thread,
}

impl Read {
    /// Fails with [`Error::Needs`] if the answer needs a thread, or has to wait for memory. Returns
    /// the memory too, for the page or for the next attempt.
    fn answer(&self, mut memory: ResponseMemory, place: Place) -> (Result<Page>, ResponseMemory) {
        let sizes = || self.entries.iter().map(|(entry, _)| entry.bytes());
        let read_bytes = sizes().sum::<usize>();
        let largest_bytes = sizes().max().unwrap_or(0);
        let is_filtered = matches!(self.query, Query::Filtered(..));

        // Admits an answer of this size. It is called before the answer is begun, and as it grows.
        let mut count = |answer_bytes: usize| {
            let is_long = is_filtered || read_bytes.max(answer_bytes) > INLINE_BYTES_MAX;
            if is_long && place == Place::Inline {
                return Err(Error::Needs(Need::Thread));
            }
            // Each check repeats the tags of its instance, so a list can be far larger than its
            // units.
            let bytes_max = memory.bytes_max().min(memory.total_bytes() + 2 * read_bytes);
            if answer_bytes > bytes_max {
                let text = format!("The list exceeds {} MiB. Use a filter.", bytes_max >> 20);
                return Err(Error::Refused(StatusCode::PAYLOAD_TOO_LARGE, text));
            }
            // All units are copied, but only one at a time becomes a tree of values.
            let bytes = COPY_FACTOR * read_bytes + TREE_FACTOR * largest_bytes + answer_bytes;
            memory.grow_to(bytes).map_err(|NoRoom| Error::Needs(Need::Memory))
        };

        let units =
            Vec::from_iter(self.entries.iter().map(|(entry, may_read)| (&entry.unit, *may_read)));
        let page = count(0)
            .and_then(|()| answer_from_units(&self.query, &units, &self.datacenter, &mut count));
        (page, memory)
    }
}
