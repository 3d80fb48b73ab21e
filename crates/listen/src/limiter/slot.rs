//! The slot of an open connection.

use std::sync::{Arc, OnceLock};

use tokio::task::AbortHandle;

use super::{Grant, Resource, Share};

/// One connection's slot, released when all clones are dropped. An upgraded connection keeps it.
#[derive(Clone, Debug)]
pub struct ConnectionSlot(Arc<Held>);

#[derive(Debug)]
struct Held {
    share: Share,
    _slot: Grant,
    /// The task of [`ConnectionSlot::end_after`], which is aborted with the connection.
    watching: OnceLock<AbortHandle>,
}

impl ConnectionSlot {
    /// The slots that [`Share::may_stay`] keeps free: enough for the probes of several monitoring
    /// systems at once.
    pub const SPARE: usize = 32;

    pub(super) fn claim(share: Share) -> Option<ConnectionSlot> {
        let mut slot = share.nothing_of(Resource::Connections);
        let is_granted = slot.claim(1);
        let held = Held { share, _slot: slot, watching: OnceLock::new() };
        is_granted.then(|| ConnectionSlot(Arc::new(held)))
    }

    /// The connection's access to the other resources.
    #[must_use]
    pub fn share(&self) -> &Share {
        &self.0.share
    }

    /// Runs the connection's `work`, taking turns with other connections while it is busy. Returns
    /// `None` if the connection has to close first. Only one task at a time may hold a slot.
    pub async fn hold<T>(&self, work: impl Future<Output = T>) -> Option<T> {
        self.share().unless_closed(self.share().take_turns(work)).await
    }

    /// Closes the connection once `end` resolves.
    pub fn end_after(&self, end: impl Future<Output = ()> + Send + 'static) {
        let share = self.0.share.clone();
        let watching = tokio::spawn(async move {
            end.await;
            share.close();
        });
        self.0.watching.get_or_init(|| watching.abort_handle());
    }
}

impl Drop for Held {
    fn drop(&mut self) {
        if let Some(watching) = self.watching.get() {
            watching.abort();
        }
    }
}
