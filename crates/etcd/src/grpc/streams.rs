//! Streaming calls whose work is one future. The response body polls that future, so the work
//! continues only as fast as the client reads, and ends with the call.
//!
//! Invariants:
//! 1. At most [`RESPONSES_QUEUED_MAX`] responses of a call wait for its client.
//! 2. The status follows the last response.

use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use http::HeaderMap;
use http_body::{Body, Frame};
use http_body_util::BodyExt;
use jangada_listen::Ended;
use jangada_store::MemberApi;
use prost::Message;
use tokio::sync::mpsc;
use tonic::Status;

use super::framing::{self, PREFIX_BYTES};
use super::messages::Requests;
use super::watch::leader::LeaderWatch;
use super::{Call, Metrics, wants_leader};
use crate::context;
use crate::errors::ApiError;
use crate::grpc::body::{BodyError, StreamBody};
use crate::methods::Method;

/// The most responses that wait for the client: enough to send several at a time, and cheap if the
/// client does not read.
const RESPONSES_QUEUED_MAX: usize = 8;

/// The requests of a call, decoded and counted.
pub(crate) struct Inbound<R> {
    requests: R,
    metrics: Arc<Metrics>,
    method: Method,
}

impl<R: Requests> Inbound<R> {
    pub(super) fn new(requests: R, call: &Call) -> Inbound<R> {
        Inbound { requests, metrics: Arc::clone(&call.metrics), method: call.method }
    }

    /// Waits for the next request; `None` at the end of the client's stream.
    pub(crate) async fn next<M: Message + Default>(&mut self) -> Result<Option<M>, Status> {
        std::future::poll_fn(|context| self.poll_next(context)).await
    }

    /// The next request, if it has arrived already.
    pub(crate) async fn try_next<M: Message + Default>(&mut self) -> Result<Option<M>, Status> {
        std::future::poll_fn(|context| {
            Poll::Ready(match self.poll_next(context) {
                Poll::Ready(next) => next,
                Poll::Pending => Ok(None),
            })
        })
        .await
    }

    fn poll_next<M: Message + Default>(
        &mut self,
        context: &mut Context<'_>,
    ) -> Poll<Result<Option<M>, Status>> {
        let Some(message) = ready!(self.requests.poll_next(context)).transpose()? else {
            return Poll::Ready(Ok(None));
        };
        self.metrics.calls.of(self.method).received.increment();
        self.metrics.received_bytes.add(message.len() as u64);
        Poll::Ready(framing::decode_stream_request(message).map(Some))
    }
}

/// Takes the responses of a call.
#[derive(Clone)]
pub(crate) struct Outbound {
    responses: mpsc::Sender<Bytes>,
}

impl Outbound {
    /// Queues a response, once the client has read enough of the earlier ones.
    pub(crate) async fn send(&self, message: &impl Message) -> Result<(), Status> {
        self.send_encoded(framing::encode(message)?).await
    }

    pub(crate) async fn send_encoded(&self, message: Bytes) -> Result<(), Status> {
        let sent = self.responses.send(message).await;
        sent.map_err(|_| Status::cancelled("the call has ended"))
    }
}

type Work = Pin<Box<dyn Future<Output = Result<(), Status>> + Send>>;

/// Ready when the member has had no leader for too long.
type LeaderLost = Pin<Box<dyn Future<Output = ()> + Send>>;

/// The conditions that end a call from outside.
pub(super) struct Cancellation {
    /// Ready when the member stops serving.
    serving: Ended,
    /// Set for a client that requires a leader.
    lost: Option<LeaderLost>,
}

impl Cancellation {
    pub(super) fn of<B: MemberApi>(
        context: &context::Context<B>,
        metadata: &HeaderMap,
    ) -> Cancellation {
        let lost = wants_leader(metadata).then(|| {
            let api = context.api.clone();
            let mut leader = LeaderWatch::new(&api, context.settings.election_timeout);
            Box::pin(std::future::poll_fn(move |task| leader.poll_lost(&api, task))) as LeaderLost
        });
        Cancellation { serving: context.shutdown.watch(), lost }
    }

    fn poll(&mut self, context: &mut Context<'_>) -> Poll<Status> {
        if let Poll::Ready(reason) = self.serving.poll(context) {
            return Poll::Ready(ApiError::from(reason).into());
        }
        let Some(lost) = &mut self.lost else { return Poll::Pending };
        lost.as_mut().poll(context).map(|()| ApiError::NoLeader.into())
    }
}

/// The response body of such a call.
pub(super) struct Streaming {
    call: Call,
    /// `None` once the work has ended.
    work: Option<Work>,
    cancellation: Cancellation,
    responses: mpsc::Receiver<Bytes>,
    /// The status that is sent after the queued responses.
    status: Option<Status>,
}

impl Streaming {
    /// Creates the body. The result of `work` is the call's status.
    pub(super) fn body<F>(
        call: Call,
        cancellation: Cancellation,
        work: impl FnOnce(Outbound) -> F,
    ) -> StreamBody
    where
        F: Future<Output = Result<(), Status>> + Send + 'static,
    {
        let (sender, responses) = mpsc::channel(RESPONSES_QUEUED_MAX);
        let work = Some(Box::pin(work(Outbound { responses: sender })) as Work);
        Streaming { call, work, cancellation, responses, status: None }.boxed_unsync()
    }
}

impl Body for Streaming {
    type Data = Bytes;
    type Error = BodyError;

    fn poll_frame(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BodyError>>> {
        let streaming = self.get_mut();
        loop {
            if let Poll::Ready(Some(answer)) = streaming.responses.poll_recv(context) {
                streaming.call.sent(answer.len().saturating_sub(PREFIX_BYTES));
                return Poll::Ready(Some(Ok(Frame::data(answer))));
            }
            if streaming.work.is_some()
                && let Poll::Ready(reason) = streaming.cancellation.poll(context)
            {
                streaming.work = None;
                streaming.status = Some(reason);
            }
            if let Some(work) = &mut streaming.work {
                match work.as_mut().poll(context) {
                    Poll::Ready(outcome) => {
                        streaming.work = None;
                        streaming.status = Some(outcome.err().unwrap_or_else(|| Status::ok("")));
                    }
                    Poll::Pending if streaming.responses.is_empty() => return Poll::Pending,
                    // Sends what the future has produced meanwhile.
                    Poll::Pending => {}
                }
                continue;
            }
            let Some(status) = streaming.status.take() else {
                return Poll::Ready(None);
            };
            streaming.call.end(status.code());
            return Poll::Ready(Some(Ok(Frame::trailers(framing::trailers(&status)))));
        }
    }

    fn is_end_stream(&self) -> bool {
        self.work.is_none() && self.status.is_none() && self.responses.is_empty()
    }
}
