//! The client's side of a watch stream.

use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use pb::watch_client::WatchClient;
use pb::watch_request::RequestUnion;
use tokio::sync::mpsc;
use tonic::codegen::tokio_stream::Stream;
use tonic::{Request, Status, Streaming};

use super::support::{Server, bytes};
use crate::proto::etcdserverpb as pb;
use crate::proto::mvccpb::{Event, event::EventType};

const HANG: Duration = Duration::from_secs(60);

struct Requests(mpsc::UnboundedReceiver<pb::WatchRequest>);

impl Stream for Requests {
    type Item = pb::WatchRequest;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.0.poll_recv(context)
    }
}

pub(crate) struct Watching {
    requests: Option<mpsc::UnboundedSender<pb::WatchRequest>>,
    pub(crate) responses: Streaming<pb::WatchResponse>,
}

impl Watching {
    pub(crate) async fn open(server: &Server) -> Watching {
        Watching::with(server, |_| {}).await.expect("the stream opens")
    }

    pub(crate) async fn with(
        server: &Server,
        change: impl FnOnce(&mut Request<()>),
    ) -> Result<Watching, Status> {
        let (requests, receiver) = mpsc::unbounded_channel();
        let mut head = Request::new(());
        change(&mut head);
        let request = head.map(|()| Requests(receiver));
        let mut client =
            WatchClient::new(server.channel().await).max_decoding_message_size(usize::MAX);
        let responses = client.watch(request).await?.into_inner();
        Ok(Watching { requests: Some(requests), responses })
    }

    pub(crate) fn ask(&self, request: RequestUnion) {
        let request = pb::WatchRequest { request_union: Some(request) };
        let requests = self.requests.as_ref().expect("the client has not closed its side");
        requests.send(request).expect("the stream is open");
    }

    pub(crate) fn close(&mut self) {
        self.requests = None;
    }

    pub(crate) async fn next(&mut self) -> pb::WatchResponse {
        self.try_next().await.expect("the stream goes on").expect("it has not ended")
    }

    pub(crate) async fn try_next(&mut self) -> Result<Option<pb::WatchResponse>, Status> {
        let next = tokio::time::timeout(HANG, self.responses.message()).await;
        next.expect("something comes")
    }

    pub(crate) async fn create(&mut self, request: pb::WatchCreateRequest) -> pb::WatchResponse {
        self.ask(RequestUnion::CreateRequest(request));
        let response = self.next().await;
        assert!(response.created);
        response
    }

    pub(crate) fn cancel(&self, watch_id: i64) {
        self.ask(RequestUnion::CancelRequest(pb::WatchCancelRequest { watch_id }));
    }

    pub(crate) fn ask_progress(&self) {
        self.ask(RequestUnion::ProgressRequest(pb::WatchProgressRequest {}));
    }
}

pub(crate) fn on(key: &str) -> pb::WatchCreateRequest {
    pb::WatchCreateRequest { key: bytes(key), ..pb::WatchCreateRequest::default() }
}

pub(crate) fn on_all() -> pb::WatchCreateRequest {
    pb::WatchCreateRequest { range_end: bytes("\0"), ..on("") }
}

pub(crate) fn in_short(events: &[Event]) -> Vec<String> {
    events.iter().map(in_short_one).collect()
}

fn in_short_one(event: &Event) -> String {
    let kv = event.kv.as_ref().expect("an event is about a key");
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    let what = match event.r#type() {
        EventType::Put => format!("{}={}", text(&kv.key), text(&kv.value)),
        EventType::Delete => format!("{} gone", text(&kv.key)),
    };
    let before = match &event.prev_kv {
        Some(before) => format!(" was {}@{}", text(&before.value), before.mod_revision),
        None => String::new(),
    };
    format!("{what}@{}{before}", kv.mod_revision)
}
