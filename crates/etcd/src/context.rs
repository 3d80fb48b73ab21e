//! What the handlers of gRPC and HTTP requests share: the member, the settings and a client's
//! limits.
//!
//! Handlers run on the event thread, where a long read or conversion would delay heartbeats. The
//! methods of [`Context`] move such work to other threads, under permits that keep one client from
//! occupying them all. Their futures are boxed, because they would otherwise enlarge the future of
//! every call, although most calls never leave the event thread.

use std::net::SocketAddr;
use std::sync::Arc;

use futures_util::future::BoxFuture;
use jangada_kv::{HistoryPart, HistoryRead, ReadHandle, WatchError};
use jangada_listen::ShutdownSignal;
use jangada_listen::admission::{LargeResponsePermit, Share, UNCHECKED_BYTES_MAX};
use jangada_listen::backlog::Backlog;
use jangada_store::MemberApi;

use crate::auth::{Credentials, Guard};
use crate::metrics::Metrics;
use crate::settings::Settings;

/// The client's address, as an extension of an HTTP request.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Remote(pub(crate) SocketAddr);

/// The state that a request's handler works with. `backlog` and `share` belong to its connection,
/// and the rest to the member.
#[derive(Clone, Debug)]
pub(crate) struct Context<B> {
    pub(crate) api: B,
    pub(crate) settings: Arc<Settings>,
    pub(crate) metrics: Arc<Metrics>,
    /// Authenticates and authorises requests.
    pub(crate) guard: Arc<Guard>,
    /// Ends streams and waiting calls when the member stops serving.
    pub(crate) shutdown: ShutdownSignal,
    /// Counts the responses that the client has not read yet.
    pub(crate) backlog: Backlog,
    /// The client's part of the admission limits.
    pub(crate) share: Share,
}

/// The largest message that is converted on the event thread. This much JSON takes about 50 µs, and
/// a hand-off to another thread a tenth of that.
pub(crate) const INLINE_BYTES_MAX: usize = 4 << 10;

/// What a read on another thread waits for before it starts.
#[derive(Clone, Copy)]
enum ReadKind {
    /// Room in the backlog, and a permit for long reads.
    Long,
    /// Room in the backlog, and a permit for disk reads.
    Response,
    /// Only a permit for disk reads.
    Disk,
}

impl<B: MemberApi> Context<B> {
    /// Trusts the client once it has shown valid credentials, which gives it memory that
    /// unauthenticated clients cannot take.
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

    /// Runs a long read for a response on another thread.
    pub(crate) fn read_offloaded<R: Send + 'static>(
        &self,
        read: impl FnOnce(&ReadHandle) -> R + Send + 'static,
    ) -> BoxFuture<'_, R> {
        self.read_when_permitted(ReadKind::Long, read)
    }

    /// As [`Context::read_from_disk`], for a read that begins a response and so needs room in the
    /// backlog.
    pub(crate) fn read_response_from_disk<R: Send + 'static>(
        &self,
        read: impl FnOnce(&ReadHandle) -> R + Send + 'static,
    ) -> BoxFuture<'_, R> {
        self.read_when_permitted(ReadKind::Response, read)
    }

    /// Takes a permit at a moment when the backlog has room. Earlier reads may fill the backlog
    /// during the wait, and a client that does not read must hold no permit.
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
    pub(crate) fn read_from_disk<R: Send + 'static>(
        &self,
        read: impl FnOnce(&ReadHandle) -> R + Send + 'static,
    ) -> BoxFuture<'_, R> {
        self.read_when_permitted(ReadKind::Disk, read)
    }

    /// Waits for what `kind` requires, then runs the read on another thread.
    fn read_when_permitted<R: Send + 'static>(
        &self,
        kind: ReadKind,
        read: impl FnOnce(&ReadHandle) -> R + Send + 'static,
    ) -> BoxFuture<'_, R> {
        Box::pin(async move {
            let permit = match kind {
                ReadKind::Long => self.with_room(|| self.share.long_read()).await,
                ReadKind::Response => self.with_room(|| self.share.disk_read()).await,
                ReadKind::Disk => self.share.disk_read().await,
            };
            self.read_with(permit, read).await
        })
    }

    /// Runs a watch's read of the storage engine on another thread.
    pub(crate) async fn read_history(&self, read: HistoryRead) -> Result<HistoryPart, WatchError> {
        let permit = self.share.history_read(|wait| self.api.pause(wait)).await;
        let read = self.share.charged_with_sending(read.is_replay(), || read.run());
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

    /// Runs work on a message of `bytes` bytes: inline if it is small, and otherwise as
    /// [`Context::work_charged`].
    pub(crate) async fn work_on<R: Send + 'static>(
        &self,
        bytes: usize,
        work: impl FnOnce() -> R + Send + 'static,
    ) -> R {
        if bytes <= INLINE_BYTES_MAX {
            return work();
        }
        self.work_charged(work).await
    }

    /// Runs work on another thread, and charges its time to the client.
    pub(crate) fn work_charged<R: Send + 'static>(
        &self,
        work: impl FnOnce() -> R + Send + 'static,
    ) -> BoxFuture<'_, R> {
        self.work_offloaded(self.share.charged(work))
    }

    /// Runs work of about a millisecond or more on another thread, once the client has a permit.
    pub(crate) fn work_offloaded<R: Send + 'static>(
        &self,
        work: impl FnOnce() -> R + Send + 'static,
    ) -> BoxFuture<'_, R> {
        Box::pin(async move {
            let waiter = self.share.permit(|wait| self.api.pause(wait)).await;
            // The work completes even if the client cancels the request, and keeps its permit until
            // then.
            let work = move || {
                let _waiter = waiter;
                work()
            };
            self.api.compute(work).await
        })
    }
}
