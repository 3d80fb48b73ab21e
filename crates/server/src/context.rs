//! What the handlers of gRPC and HTTP requests share: the member, the settings, a client's limits.

use std::net::SocketAddr;
use std::sync::Arc;

use http::Extensions;
use jangada_kv::{HistoryPart, HistoryRead, ReadHandle, WatchError};

use crate::admission::{LargeResponsePermit, Share, UNCHECKED_BYTES_MAX};
use crate::auth::{Credentials, Guard};
use crate::backlog::Backlog;
use crate::member_api::MemberApi;
use crate::metrics::Metrics;
use crate::settings::Settings;
use crate::shutdown::ShutdownSignal;

/// How a connection is secured.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Transport {
    /// Plain text.
    Plain,
    /// TLS.
    Tls,
}

/// The client's address, as a request extension.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Remote(pub(crate) SocketAddr);

/// The state that request handlers share.
#[derive(Clone, Debug)]
pub(crate) struct Context<B> {
    pub(crate) api: B,
    pub(crate) settings: Arc<Settings>,
    pub(crate) metrics: Arc<Metrics>,
    pub(crate) guard: Arc<Guard>,
    /// Ends streams and waiting calls when the member stops serving.
    pub(crate) shutdown: ShutdownSignal,
    pub(crate) backlog: Backlog,
    pub(crate) share: Share,
}

/// State of one connection, as a request extension: the router exists before any connection does.
#[derive(Clone, Debug)]
pub(crate) struct OfConnection {
    pub(crate) backlog: Backlog,
    pub(crate) share: Share,
}

/// This much JSON takes about 50 µs inline; offloading costs a tenth of that.
pub(crate) const INLINE_BYTES_MAX: usize = 4 << 10;

impl<B: MemberApi> Context<B> {
    /// Valid credentials give a client memory that strangers cannot take.
    pub(crate) fn note_credentials(&self, credentials: Credentials<'_>) {
        let budget = self.share.budget();
        if !budget.is_trusted() && !self.guard.is_stranger(&self.api, credentials) {
            budget.trust();
        }
    }

    /// The size limit for a stream's messages in bytes: `usual`, or less without valid credentials.
    pub(crate) fn stream_limit(&self, credentials: Credentials<'_>, usual: usize) -> usize {
        match self.guard.is_stranger(&self.api, credentials) {
            true => usual.min(UNCHECKED_BYTES_MAX),
            false => usual,
        }
    }

    /// Runs a long read for a response on another thread, so that it does not block the event loop.
    pub(crate) async fn read_offloaded<R: Send + 'static>(
        &self,
        read: impl FnOnce(&ReadHandle) -> R + Send + 'static,
    ) -> R {
        self.read_with(self.with_room(|| self.share.long_read()).await, read).await
    }

    /// As [`Context::read_from_disk`], for a read that begins a response.
    pub(crate) async fn read_response_from_disk<R: Send + 'static>(
        &self,
        read: impl FnOnce(&ReadHandle) -> R + Send + 'static,
    ) -> R {
        self.read_with(self.with_room(|| self.share.disk_read()).await, read).await
    }

    /// A permit at a moment when the backlog has room. Earlier reads may fill it during the wait,
    /// and a client that does not read must hold no permit.
    async fn with_room<F>(&self, permit: impl Fn() -> F) -> LargeResponsePermit
    where
        F: Future<Output = LargeResponsePermit>,
    {
        loop {
            self.backlog.room().await;
            let permit = permit().await;
            if !self.backlog.is_full() {
                return permit;
            }
        }
    }

    /// Runs a short read that waits for the disk on another thread. It does not queue behind long
    /// reads.
    pub(crate) async fn read_from_disk<R: Send + 'static>(
        &self,
        read: impl FnOnce(&ReadHandle) -> R + Send + 'static,
    ) -> R {
        self.read_with(self.share.disk_read().await, read).await
    }

    /// Runs a watch's read of the storage engine on another thread.
    pub(crate) async fn read_history(&self, read: HistoryRead) -> Result<HistoryPart, WatchError> {
        let permit = self.share.history_read(|wait| self.api.pause(wait)).await;
        let read = self.share.charged_with_sending(|| read.run());
        self.read_with(permit, |_| read()).await
    }

    async fn read_with<R: Send + 'static>(
        &self,
        permit: LargeResponsePermit,
        read: impl FnOnce(&ReadHandle) -> R + Send + 'static,
    ) -> R {
        let store = self.api.store().clone();
        // The read completes even if the client cancels the request, so the permit must live as
        // long.
        let read = move || {
            let _permit = permit;
            read(&store)
        };
        self.api.compute(read).await
    }

    /// Small messages are processed inline, large ones on another thread under an admission permit.
    pub(crate) async fn work_on<R: Send + 'static>(
        &self,
        bytes: usize,
        work: impl FnOnce() -> R + Send + 'static,
    ) -> R {
        if bytes <= INLINE_BYTES_MAX {
            return work();
        }
        self.work_offloaded(self.share.charged(work)).await
    }

    /// For work of about a millisecond or more. Waits for an admission permit.
    pub(crate) async fn work_offloaded<R: Send + 'static>(
        &self,
        work: impl FnOnce() -> R + Send + 'static,
    ) -> R {
        let waiter = self.share.permit(|wait| self.api.pause(wait)).await;
        // The work completes even if the client cancels the request, and counts towards the limit
        // until then.
        let work = move || {
            let _waiter = waiter;
            work()
        };
        self.api.compute(work).await
    }

    /// The context with the limits of the connection on which the request arrived.
    pub(crate) fn for_request(&self, extensions: &Extensions) -> Context<B> {
        let mut context = self.clone();
        if let Some(OfConnection { backlog, share }) = extensions.get().cloned() {
            (context.backlog, context.share) = (backlog, share);
        }
        context
    }
}
