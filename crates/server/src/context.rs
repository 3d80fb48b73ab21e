//! The state that request handlers share.

use std::net::SocketAddr;
use std::sync::Arc;

use futures_util::future::BoxFuture;
use http::Extensions;
use jangada_kv::{HistoryPart, HistoryRead, ReadHandle, WatchError};

use crate::admission::{LargeResponsePermit, Permit, Share, UNCHECKED_BYTES_MAX};
use crate::auth::{Credentials, Guard};
use crate::backlog::Backlog;
use crate::member_api::MemberApi;
use crate::metrics::Metrics;
use crate::settings::Settings;
use crate::shutdown::ShutdownSignal;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Transport {
    Plain,
    Tls,
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct Remote(pub(crate) SocketAddr);

#[derive(Clone, Debug)]
pub(crate) struct Context<B> {
    pub(crate) api: B,
    pub(crate) settings: Arc<Settings>,
    pub(crate) metrics: Arc<Metrics>,
    pub(crate) guard: Arc<Guard>,
    pub(crate) shutdown: ShutdownSignal,
    pub(crate) backlog: Backlog,
    pub(crate) share: Share,
}

/// A request extension, because the router exists before any connection does.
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

    pub(crate) fn stream_limit(&self, credentials: Credentials<'_>, usual: usize) -> usize {
        match self.guard.is_stranger(&self.api, credentials) {
            true => usual.min(UNCHECKED_BYTES_MAX),
            false => usual,
        }
    }

    pub(crate) async fn read_offloaded<R: Send + 'static>(
        &self,
        read: impl FnOnce(&ReadHandle) -> R + Send + 'static,
    ) -> R {
        self.read_with(self.with_room(|| self.share.long_read()).await, read).await
    }

    pub(crate) async fn read_response_from_disk<R: Send + 'static>(
        &self,
        read: impl FnOnce(&ReadHandle) -> R + Send + 'static,
    ) -> R {
        self.read_with(self.with_room(|| self.share.disk_read()).await, read).await
    }

    /// Checks the backlog again after the wait: a client that does not read must hold no permit.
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

    pub(crate) async fn read_from_disk<R: Send + 'static>(
        &self,
        read: impl FnOnce(&ReadHandle) -> R + Send + 'static,
    ) -> R {
        self.read_with(self.share.disk_read().await, read).await
    }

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
        // The read outlives a cancelled request, and so must the permit.
        let read = move || {
            let _permit = permit;
            read(&store)
        };
        self.api.compute(read).await
    }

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

    /// For work of about a millisecond or more.
    pub(crate) async fn work_offloaded<R: Send + 'static>(
        &self,
        work: impl FnOnce() -> R + Send + 'static,
    ) -> R {
        let waiter = self.work_permit().await;
        let work = move || {
            let _waiter = waiter;
            work()
        };
        self.api.compute(work).await
    }

    fn work_permit(&self) -> BoxFuture<'_, Permit> {
        Box::pin(self.share.permit(|wait| self.api.pause(wait)))
    }

    pub(crate) fn for_request(&self, extensions: &Extensions) -> Context<B> {
        let mut context = self.clone();
        if let Some(OfConnection { backlog, share }) = extensions.get().cloned() {
            (context.backlog, context.share) = (backlog, share);
        }
        context
    }
}
