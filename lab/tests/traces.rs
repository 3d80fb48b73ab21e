//! Traces of real members, decoded with the types of the OTLP project.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use http_body_util::{BodyExt, Full};
use hyper::body::Incoming;
use hyper_util::rt::{TokioExecutor, TokioIo};
use jangada_etcd::proto::etcdserverpb::kv_client::KvClient;
use jangada_etcd::proto::etcdserverpb::{PutRequest, RangeRequest};
use opentelemetry_proto::tonic::collector::trace::v1::ExportTraceServiceRequest;
use opentelemetry_proto::tonic::trace::v1::{ResourceSpans, Span};
use prost::Message;
use tokio::net::TcpListener;
use tonic::transport::Endpoint;

use crate::support::cluster::{Plan, Program};
use crate::support::http::Http;
use crate::support::ports::free_port;
use crate::support::{run, until};

const LIMIT: Duration = Duration::from_secs(180);

/// The ID of the client's span.
const PARENT: u64 = 0x00f0_67aa_0ba9_02b7;

/// A collector of OTLP over gRPC, which keeps what it receives.
#[derive(Clone, Default)]
struct Collector(Arc<Mutex<Vec<ResourceSpans>>>);

impl Collector {
    async fn start(port: u16) -> Collector {
        let listener = TcpListener::bind(("127.0.0.1", port)).await.expect("the port is free");
        let collector = Collector::default();
        let shared = collector.clone();
        let service = hyper::service::service_fn(move |request: http::Request<Incoming>| {
            let shared = shared.clone();
            async move {
                let method = "/opentelemetry.proto.collector.trace.v1.TraceService/Export";
                assert_eq!(request.uri().path(), method);
                let frame = request.into_body().collect().await?.to_bytes();
                let export = ExportTraceServiceRequest::decode(&frame[5..]).expect("it is OTLP");
                shared.0.lock().unwrap().extend(export.resource_spans);
                let status = (http::HeaderName::from_static("grpc-status"), 0.into());
                let trailers = std::future::ready(Some(Ok([status].into_iter().collect())));
                let body = Full::new(Bytes::from_static(&[0; 5])).with_trailers(trailers);
                Ok::<_, hyper::Error>(http::Response::new(body))
            }
        });
        tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                let server = hyper::server::conn::http2::Builder::new(TokioExecutor::new());
                tokio::spawn(server.serve_connection(TokioIo::new(stream), service.clone()));
            }
        });
        collector
    }

    fn spans(&self) -> Vec<Span> {
        let received = self.0.lock().unwrap().clone();
        received
            .into_iter()
            .flat_map(|resource| resource.scope_spans)
            .flat_map(|scope| scope.spans)
            .collect()
    }

    /// Waits for the span of the call in `trace`. Returns its name, and then those of its parts.
    async fn names_in(&self, trace: u128) -> Vec<String> {
        let is_call = |span: &Span| {
            span.trace_id == trace.to_be_bytes() && span.parent_span_id == PARENT.to_be_bytes()
        };
        let call = until(async || self.spans().into_iter().find(is_call)).await;
        let parts = self.spans().into_iter().filter(|span| span.parent_span_id == call.span_id);
        let mut names = vec![call.name.clone()];
        for part in parts {
            assert!(call.start_time_unix_nano <= part.start_time_unix_nano, "{part:?}");
            assert!(part.start_time_unix_nano <= part.end_time_unix_nano, "{part:?}");
            assert!(part.end_time_unix_nano <= call.end_time_unix_nano, "{part:?}");
            names.push(part.name);
        }
        names
    }
}

fn traceparent(trace: u128, is_sampled: bool) -> String {
    format!("00-{trace:032x}-{PARENT:016x}-{:02x}", u8::from(is_sampled))
}

fn within<T>(trace: u128, is_sampled: bool, message: T) -> tonic::Request<T> {
    let mut request = tonic::Request::new(message);
    request.metadata_mut().insert("traceparent", traceparent(trace, is_sampled).parse().unwrap());
    request
}

fn traced(members: usize, port: u16) -> Plan {
    let plan = Plan::new(Program::Jangada, members).flag("enable-distributed-tracing", true);
    let plan = plan.flag("distributed-tracing-service-name", "store-under-test");
    plan.flag("distributed-tracing-address", format!("127.0.0.1:{port}"))
}

#[test]
fn a_call_continues_the_trace_of_its_client_with_a_span_for_each_stage() {
    run(LIMIT, async {
        let port = free_port();
        let collector = Collector::start(port).await;
        let cluster = traced(1, port).start().await;
        let url = cluster.members[0].client_url.clone();
        let mut kv = KvClient::new(Endpoint::from_shared(url.clone()).unwrap().connect_lazy());
        let put = PutRequest { key: "secret".into(), value: "secret".into(), ..Default::default() };
        kv.put(put.clone()).await.expect("it is served");
        kv.put(within(1, false, put.clone())).await.expect("it is served");
        kv.put(within(2, true, put)).await.expect("it is served");
        let range = RangeRequest { key: "secret".into(), ..Default::default() };
        kv.range(within(3, true, range)).await.expect("it is served");
        let header = [("traceparent", &*traceparent(4, true))];
        Http::connect(&url).await.ask("POST", "/v3/kv/put", &header, r#"{"key":"YQ=="}"#).await;

        let write = ["etcdserverpb.KV/Put", "queue", "replicate", "sync", "apply"];
        assert_eq!(collector.names_in(2).await, write);
        assert_eq!(collector.names_in(3).await, ["etcdserverpb.KV/Range", "queue", "read_index"]);
        assert_eq!(collector.names_in(4).await, write);
        assert_eq!(collector.spans().len(), 13, "calls that are not sampled have no spans");
        let received = format!("{:?}", collector.0.lock().unwrap());
        assert!(received.contains("store-under-test") && !received.contains("secret"));
    });
}

#[test]
fn a_follower_serves_without_a_collector_and_sends_its_samples_once_there_is_one() {
    run(LIMIT, async {
        let port = free_port();
        let plan = traced(3, port).flag("distributed-tracing-sampling-rate", 1_000_000);
        let mut cluster = plan.start().await;
        let follower = (cluster.leader().await + 1) % 3;
        let mut client = cluster.client(follower);
        until(async || client.put_key("a", "1").await.ok()).await;
        cluster.process(follower).logged("traces are dropped").await;

        let collector = Collector::start(port).await;
        until(async || {
            client.put_key("a", "2").await.ok()?;
            let has = |name| collector.spans().iter().any(|span| span.name == name);
            ["etcdserverpb.KV/Put", "replicate", "sync", "apply"].into_iter().all(has).then_some(())
        })
        .await;
        assert!(cluster.terminate(follower).await.success());
    });
}
