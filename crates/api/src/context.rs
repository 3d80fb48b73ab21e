//! The state that request handlers share.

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

pub(crate) type Answer<'a> = BoxFuture<'a, Result<Bytes, Status>>;

/// This much JSON takes about 50 µs inline; offloading costs a tenth of that.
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
    *result.0.downcast().expect("it is the result of the work")
}

#[derive(Clone, Copy)]
enum ReadKind {
    Long,
    Response,
    Disk,
}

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

    pub(crate) fn read_offloaded<R: Send + 'static>(
        &self,
        read: impl FnOnce(&ReadHandle) -> R + Send + 'static,
    ) -> impl Future<Output = R> + Send {
        self.read_erased(ReadKind::Long, Box::new(|store| erased(read(store)))).map(typed::<R>)
    }

    pub(crate) fn read_response_from_disk<R: Send + 'static>(
        &self,
        read: impl FnOnce(&ReadHandle) -> R + Send + 'static,
    ) -> impl Future<Output = R> + Send {
        self.read_erased(ReadKind::Response, Box::new(|store| erased(read(store)))).map(typed::<R>)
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

    pub(crate) fn work_charged<R: Send + 'static>(
        &self,
        work: impl FnOnce() -> R + Send + 'static,
    ) -> impl Future<Output = R> + Send {
        let work: Work = Box::new(|| erased(work()));
        self.work_erased(Box::new(self.share.charged(work))).map(typed::<R>)
    }

    /// For work of about a millisecond or more.
    pub(crate) fn work_offloaded<R: Send + 'static>(
        &self,
        work: impl FnOnce() -> R + Send + 'static,
    ) -> impl Future<Output = R> + Send {
        self.work_erased(Box::new(|| erased(work()))).map(typed::<R>)
    }

    fn work_erased(&self, work: Work) -> BoxFuture<'_, Erased> {
        Box::pin(async move {
            let waiter = self.share.permit(|wait| self.api.pause(wait)).await;
            let work = move || {
                let _waiter = waiter;
                work()
            };
            self.api.compute(work).await
        })
    }
}
