//! What the handlers of gRPC and HTTP requests share: the member, the settings and a client's
//! limits.
//!
//! Handlers run on the event thread, where a long read or conversion would delay heartbeats. The
//! methods of [`Context`] move such work to other threads, under permits that keep one client from
//! occupying them all.

use std::any::Any;
use std::net::SocketAddr;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use http::request::Parts;
use jangada_kv::{HistoryPart, HistoryRead, ReadHandle, WatchError};
use prost_reflect::DescriptorPool;
use tokio::task::JoinHandle;
use tonic::Status;

use crate::admission::{LargeResponsePermit, Share, UNCHECKED_BYTES_MAX};
use crate::auth::{Credentials, Guard};
use crate::backlog::Backlog;
use crate::http_common::HttpResponse;
use crate::member_api::MemberApi;
use crate::methods::Method;
use crate::metrics::Metrics;
use crate::settings::Settings;
use crate::shutdown::ShutdownSignal;

/// How a connection is secured.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Transport {
    Plain,
    Tls,
}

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
    pub(crate) rare: Rare<B>,
}

/// Rarely used code. Behind pointers, it is compiled by the caller of `ApiService::new`, which in a
/// server is not optimised (ADR 9).
#[derive(Clone, Debug)]
pub(crate) struct Rare<B> {
    pub(crate) call: for<'a> fn(&'a Context<B>, Method, Credentials<'a>, Bytes) -> Answer<'a>,
    pub(crate) summary: for<'a> fn(&'a Context<B>, &'a str, Parts) -> BoxFuture<'a, HttpResponse>,
    pub(crate) descriptors: fn() -> DescriptorPool,
}

/// The future of a unary call's encoded response.
pub(crate) type Answer<'a> = BoxFuture<'a, Result<Bytes, Status>>;

/// The largest message that is converted on the event thread. This much JSON takes about 50 µs, and
/// a hand-off to another thread a tenth of that.
pub(crate) const INLINE_BYTES_MAX: usize = 4 << 10;

/// Boxes the task, because tokio's scheduling is compiled again for each type.
pub(crate) fn spawn(task: impl Future<Output = ()> + Send + 'static) -> JoinHandle<()> {
    tokio::spawn(task.boxed())
}

/// Lets all offloaded work share one future, which is then compiled once.
struct Erased(Box<dyn Any + Send>);

type Work = Box<dyn FnOnce() -> Erased + Send>;
type Read = Box<dyn FnOnce(&ReadHandle) -> Erased + Send>;

fn erased(result: impl Any + Send) -> Erased {
    Erased(Box::new(result))
}

fn typed<R: 'static>(result: Erased) -> R {
    *result.0.downcast().expect("the result has the type that the work returns")
}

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
    ) -> impl Future<Output = R> + Send {
        self.read_erased(ReadKind::Long, Box::new(|store| erased(read(store)))).map(typed::<R>)
    }

    /// As [`Context::read_from_disk`], for a read that begins a response and so needs room in the
    /// backlog.
    pub(crate) fn read_response_from_disk<R: Send + 'static>(
        &self,
        read: impl FnOnce(&ReadHandle) -> R + Send + 'static,
    ) -> impl Future<Output = R> + Send {
        self.read_erased(ReadKind::Response, Box::new(|store| erased(read(store)))).map(typed::<R>)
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
    ) -> impl Future<Output = R> + Send {
        self.read_erased(ReadKind::Disk, Box::new(|store| erased(read(store)))).map(typed::<R>)
    }

    fn read_erased(&self, kind: ReadKind, read: Read) -> BoxFuture<'_, Erased> {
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
    ) -> impl Future<Output = R> + Send {
        let work: Work = Box::new(|| erased(work()));
        self.work_erased(Box::new(self.share.charged(work))).map(typed::<R>)
    }

    /// Runs work of about a millisecond or more on another thread, once the client has a permit.
    pub(crate) fn work_offloaded<R: Send + 'static>(
        &self,
        work: impl FnOnce() -> R + Send + 'static,
    ) -> impl Future<Output = R> + Send {
        self.work_erased(Box::new(|| erased(work()))).map(typed::<R>)
    }

    fn work_erased(&self, work: Work) -> BoxFuture<'_, Erased> {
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
