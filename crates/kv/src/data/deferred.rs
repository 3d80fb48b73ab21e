//! Responses whose keys are read after their command has been applied
//! (`docs/adr/021-deferred-reads.md`).
//!
//! A request of a few bytes can ask for gigabytes: a transaction may read a whole prefix, and a
//! deletion may return all that it deleted. Every member applies the command, again after each
//! crash, but only one answers the client. So applying reads no keys for the response. It notes
//! each read with its place in the history, and the member that answers reads the history later.

use std::sync::{Arc, Weak};

use super::api::RangeRequest;
use super::reply::CommandResponse;
use super::row::Revision;

/// A response that still lacks the keys of its ranges and previous values.
///
/// Until it is dropped, compactions keep the versions that it needs, but for no longer than
/// [`PIN_MS_MAX`](crate::PIN_MS_MAX).
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct DeferredResponse {
    pub(crate) outline: CommandResponse,
    /// In the order of their operations.
    pub(crate) reads: Vec<DeferredRead>,
    pub(crate) pin: Pin,
}

impl DeferredResponse {
    /// The response without the deferred keys: the branches that ran, and the number of keys that
    /// each deletion removed.
    #[must_use]
    pub fn outline(&self) -> &CommandResponse {
        &self.outline
    }
}

/// The keys that one operation returns.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct DeferredRead {
    /// How many ranges, puts and deletions precede the operation in its response.
    pub(crate) operation: usize,
    /// For previous values, a plain range over the keys that were overwritten or deleted.
    pub(crate) range: RangeRequest,
    /// The last change that the read sees. It may lie in the middle of a transaction.
    pub(crate) at: Revision,
}

/// Keeps later compactions from removing versions, for as long as a clone exists.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(crate) struct Pin(Arc<()>);

/// The pins of one store. All responses between two compactions share a pin, so taking one costs
/// only a reference count.
#[derive(Default)]
pub(crate) struct Pins {
    current: Pin,
    /// The pins that a compaction has overtaken. Its sweep waits for them.
    overtaken: Vec<Weak<()>>,
}

impl Pins {
    /// A pin for everything that can be read now.
    pub(crate) fn pin(&self) -> Pin {
        self.current.clone()
    }

    /// Notes that a compaction was applied.
    pub(crate) fn overtake(&mut self) {
        let Pin(ended) = std::mem::take(&mut self.current);
        self.overtaken.push(Arc::downgrade(&ended));
        drop(ended);
        self.overtaken.retain(|pin| pin.strong_count() > 0);
    }

    /// Whether a compaction must wait before it removes versions.
    pub(crate) fn delay_compaction(&self) -> bool {
        self.overtaken.iter().any(|pin| pin.strong_count() > 0)
    }

    /// Whether compactions still wait for `pin`, so that its holder may read compacted revisions.
    pub(crate) fn protect(&self, Pin(pin): &Pin) -> bool {
        self.overtaken.iter().any(|overtaken| overtaken.as_ptr() == Arc::as_ptr(pin))
    }

    /// Lets compactions go on. Reads of compacted revisions fail from now on, pinned or not.
    pub(crate) fn release_overtaken(&mut self) {
        self.overtaken.clear();
    }
}
