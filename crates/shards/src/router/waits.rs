//! Holds a query until its answer changes.

use jangada::{GroupId, Handle, digest};
use jangada_listen::Share;

use super::Router;
use crate::error::Error;
use crate::machine::{QueryContext, Shard, ShardLayout};
use crate::protocol::{Served, Versioned, WAIT_MAX, checked_key};
use crate::range::Range;
use crate::runtime::within;

impl<S: Shard> Router<S> {
    /// Answers a query once the answer may have another digest than `seen`, or the range has given
    /// the key up, or [`WAIT_MAX`] has passed.
    pub(super) async fn query_after_change(
        &self,
        group: GroupId,
        range: &Handle<Range<S>>,
        query: Versioned,
        seen: u64,
        share: Option<&Share>,
    ) -> Result<Served, Error> {
        let Versioned(version, encoded) = query.clone();
        if version > S::QUERY_VERSION {
            return Err(Error::UnsupportedVersion);
        }
        let key = checked_key(S::Layout::query_key(&encoded.decode()?))?;
        let change = range.wait(Some(digest(&key)), move |range, moment| {
            let answer = || {
                let (applied, time) = moment?;
                let context = QueryContext { applied, time, version };
                let (machine, query) = (range.serving(&key)?, encoded.decode().ok()?);
                let answer = std::panic::AssertUnwindSafe(|| machine.query(query, &context));
                std::panic::catch_unwind(answer).ok()
            };
            // Whatever else has happened, the query below says so.
            answer().is_none_or(|answer| digest(&answer) != seen).then_some(())
        });
        within(&*self.runtime, WAIT_MAX, change).await.transpose().map_err(Error::unavailable)?;
        self.query(group, range, query, share).await
    }
}
