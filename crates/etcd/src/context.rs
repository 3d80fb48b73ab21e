//! What the handlers of gRPC and HTTP requests share: the member, the settings and the connection's
//! share of the limiter.
//!
//! All calls of a connection run in one task, so a long read or conversion in one of them would
//! delay the others, and would use only one processor. The methods of [`Context`] move such work to
//! other threads, in the order that the limiter chooses. Their futures are boxed, because they
//! would otherwise enlarge the future of every call, although most calls never need them.

use std::any::Any;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};

use futures_util::future::BoxFuture;
use jangada_kv::{HistoryPart, HistoryRead, ReadHandle, WatchError};
use jangada_listen::{Client, Grant, Resource, SMALL_BYTES, Share, ShutdownSignal};
use jangada_ops::audit::AuditLog;
use jangada_ops::traces::Tracer;
use jangada_store::MemberApi;
use tokio::task::JoinSet;
use tonic::Status;

use crate::auth::{Credentials, Guard};
use crate::errors::ApiError;
use crate::methods::Flow;
use crate::metrics::Metrics;
use crate::settings::Settings;

/// The client's address, as an extension of an HTTP request.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Remote(pub(crate) SocketAddr);

/// The name in a client's certificate, as an extension of a request that no other site can send.
#[derive(Clone, Debug)]
pub(crate) struct CommonName(pub(crate) Box<str>);

/// The state that a request's handler works with. `share` and `caller` belong to its connection,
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
    pub(crate) audit_log: Option<AuditLog>,
    pub(crate) tracer: Option<Tracer>,
    pub(crate) share: Share,
    pub(crate) caller: Arc<Caller>,
}

/// Whom the calls of a connection count for. This grants no permission.
#[derive(Default)]
pub(crate) struct Caller {
    /// The common name of the client's certificate.
    pub(crate) common_name: Option<Arc<str>>,
    /// The client's address.
    pub(crate) remote: Option<SocketAddr>,
    /// The last valid token. It spares most calls a second check of its signature.
    last: Mutex<Option<KnownToken>>,
}

struct KnownToken {
    token: Box<[u8]>,
    user: Arc<str>,
}

impl Caller {
    pub(crate) fn new(client: &Client) -> Caller {
        Caller {
            common_name: client.common_name.clone(),
            remote: client.remote,
            last: Mutex::default(),
        }
    }
}

/// Leaves the token out.
impl std::fmt::Debug for Caller {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Caller").field("common_name", &self.common_name).finish_non_exhaustive()
    }
}

/// The largest transaction or JSON request that is decoded for a client without credentials. Larger
/// ones can take a millisecond, and would be refused afterwards anyway.
pub(crate) const ANONYMOUS_BYTES_MAX: usize = 4 << 10;

impl<B: MemberApi> Context<B> {
    /// Counts a call, and its connection, for the call's user. Watches and renewals of leases are
    /// exempt from the rate, because etcd's clients never reopen such a stream after a refusal.
    ///
    /// # Errors
    /// The user has exceeded its rate of requests.
    pub(crate) fn admit(&self, flow: Flow, credentials: Credentials<'_>) -> Result<(), Status> {
        self.share.count_request();
        let user = self.user_of_token(credentials);
        if flow == Flow::Bidirectional {
            return Ok(());
        }
        match user.as_ref().or(self.caller.common_name.as_ref()) {
            // etcd's text, but with the code by which gRPC clients know to slow down.
            Some(name) if !self.share.is_within_rate(name) => {
                Err(Status::resource_exhausted(ApiError::TooManyRequests.text()))
            }
            _ => Ok(()),
        }
    }

    /// The name of the call's user, if authentication is enabled and this member can confirm it.
    pub(crate) fn user_name(&self, credentials: Credentials<'_>) -> Option<String> {
        self.guard.known_user(&self.api, credentials).map(|caller| caller.user)
    }

    fn user_of_token(&self, credentials: Credentials<'_>) -> Option<Arc<str>> {
        let token = self.api.store().is_auth_enabled().then(|| credentials.token())??;
        let mut last = self.caller.last.lock().expect("nothing panics under the lock");
        if last.as_ref().is_none_or(|last| *last.token != *token) {
            let user = self.guard.read_token(&self.api, token)?.user.into();
            self.share.identify(&user);
            *last = Some(KnownToken { token: token.into(), user });
        }
        last.as_ref().map(|last| Arc::clone(&last.user))
    }

    /// The size limit for a stream's messages in bytes: `usual`, or less without valid credentials.
    pub(crate) fn stream_limit(&self, credentials: Credentials<'_>, usual: usize) -> usize {
        match self.guard.is_stranger(&self.api, credentials) {
            true => usual.min(SMALL_BYTES),
            false => usual,
        }
    }

    /// Runs a short read that may wait for the disk on another thread.
    pub(crate) fn read_from_disk<R: Send + 'static>(
        &self,
        read: impl FnOnce(&ReadHandle) -> R + Send + 'static,
    ) -> BoxFuture<'_, R> {
        let store = self.api.store().clone();
        self.offload(Resource::DiskReads, move || read(&store))
    }

    /// Runs a watch's read of the storage engine on another thread.
    pub(crate) async fn read_history(&self, read: HistoryRead) -> Result<HistoryPart, WatchError> {
        self.offload(Resource::DiskReads, || read.run()).await
    }

    /// Runs work on a message of `bytes` bytes: inline if that is small, which takes less than half
    /// a millisecond even for JSON, and otherwise as [`Context::compute`].
    pub(crate) async fn work_on<R: Send + 'static>(
        &self,
        bytes: usize,
        work: impl FnOnce() -> R + Send + 'static,
    ) -> R {
        if bytes < SMALL_BYTES { work() } else { self.compute(work).await }
    }

    /// Runs work of about a millisecond or more on another thread.
    pub(crate) fn compute<R: Send + 'static>(
        &self,
        work: impl FnOnce() -> R + Send + 'static,
    ) -> BoxFuture<'_, R> {
        self.offload(Resource::Processors, work)
    }

    /// Runs `work` on another thread, once the limiter grants one of `resource`.
    fn offload<R: Send + 'static>(
        &self,
        resource: Resource,
        work: impl FnOnce() -> R + Send + 'static,
    ) -> BoxFuture<'_, R> {
        Box::pin(async move {
            let result = self.run_job(resource, Job::new(work)).await;
            *result.0.downcast().expect("the job returns what `work` returns")
        })
    }

    async fn run_job(&self, resource: Resource, job: Job) -> JobResult {
        // The job completes even if its call is cancelled, and so must keep the grant.
        let holding = |grant: Grant| {
            move || {
                let _grant = grant;
                job.run()
            }
        };
        if let Some(grant) = self.share.try_reserve(resource, 1) {
            return self.api.compute(holding(grant)).await;
        }

        // A response that its client does not read is not polled, and would sit on its grant.
        // So a task of its own waits. The set aborts that task if the call is cancelled.
        let (api, granted) = (self.api.clone(), self.share.reserve(resource, 1));
        let mut waiting = JoinSet::new();
        waiting.spawn(async move { api.compute(holding(granted.await)).await });
        match waiting.join_next().await {
            Some(Ok(result)) => result,
            // A panic ends the process, so the runtime is shutting down.
            _ => std::future::pending().await,
        }
    }
}

/// Work for another thread, without its types. With them, the tasks that wait for a grant and run
/// the work would be compiled once for each of some sixty callers.
///
/// This and its result are structs, because the compiler cannot prove that a future which holds the
/// bare trait objects is `Send`.
struct Job(Box<dyn FnOnce() -> JobResult + Send>);

struct JobResult(Box<dyn Any + Send>);

impl Job {
    fn new<R: Send + 'static>(work: impl FnOnce() -> R + Send + 'static) -> Job {
        Job(Box::new(move || JobResult(Box::new(work()))))
    }

    fn run(self) -> JobResult {
        (self.0)()
    }
}
