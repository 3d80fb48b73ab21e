//! OpenTelemetry traces of calls, sent to a collector by OTLP over gRPC
//! (`docs/operating/tracing.md`).
//!
//! A front begins a [`Trace`] for a call that is sampled, and runs the call within it. The member
//! finds the trace through a task-local variable, so that no handler has to pass it on. It adds a
//! span for each part of a proposal or a read once that has ended, from the times that the event
//! thread has noted ([`Stage`]).
//!
//! Invariants:
//! 1. No call waits for the collector. Spans that do not fit into the queue are dropped.
//! 2. A span holds no key, value or secret.

use std::cell::Cell;
use std::collections::HashMap;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, SystemTime};

use jangada::raw::{Stage, StageObserver};
use opentelemetry::propagation::TextMapPropagator;
use opentelemetry::trace::{
    Span, SpanBuilder, SpanKind, Status, TraceContextExt, TracerProvider as _,
};
use opentelemetry::{Context, KeyValue};
use opentelemetry_otlp::WithExportConfig;
use opentelemetry_sdk::Resource;
use opentelemetry_sdk::error::OTelSdkResult;
use opentelemetry_sdk::propagation::TraceContextPropagator;
use opentelemetry_sdk::trace::{Sampler, SdkTracer, SdkTracerProvider, SpanData, SpanExporter};
use tokio::runtime::Runtime;

/// How long a member that stops waits for the collector to take the last spans.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(1);

/// The headers of the W3C Trace Context, with which a client passes its trace on.
pub const TRACE_HEADERS: [&str; 2] = ["traceparent", "tracestate"];

/// Where traces go, and which calls are traced.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct TraceSettings {
    /// The collector's `host:port`. It is reached without TLS, as in etcd.
    pub address: String,
    /// The attribute `service.name`.
    pub service_name: String,
    /// The attribute `service.instance.id`.
    pub instance_id: String,
    /// How many in a million calls are traced, of those whose client has no trace. For the others,
    /// the client decides.
    pub samples_per_million: u32,
}

/// Begins traces, and sends them in batches. Clones share the same state.
#[derive(Clone, Debug)]
pub struct Tracer(Arc<Pipeline>);

#[derive(Debug)]
struct Pipeline {
    provider: SdkTracerProvider,
    tracer: SdkTracer,
    samples_any: bool,
}

impl Tracer {
    /// Starts the thread that sends spans. The collector need not run yet.
    ///
    /// # Errors
    /// The address or one of the variables `OTEL_*` is invalid, or the system refuses a thread.
    pub fn start(settings: &TraceSettings) -> std::io::Result<Tracer> {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        let otlp = {
            let _context = runtime.enter();
            let builder = opentelemetry_otlp::SpanExporter::builder().with_tonic();
            builder.with_endpoint(format!("http://{}", settings.address)).build()
        };
        let otlp = otlp.map_err(std::io::Error::other)?;
        let address = settings.address.clone();
        let exporter = Exporter { otlp, runtime, address, is_failing: AtomicBool::new(false) };
        let resource = Resource::builder()
            .with_service_name(settings.service_name.clone())
            .with_attribute(KeyValue::new("service.instance.id", settings.instance_id.clone()));
        let ratio = Sampler::TraceIdRatioBased(f64::from(settings.samples_per_million) / 1e6);
        let provider = SdkTracerProvider::builder()
            .with_batch_exporter(exporter)
            .with_sampler(Sampler::ParentBased(Box::new(ratio)))
            .with_resource(resource.build())
            .build();
        let (tracer, samples_any) = (provider.tracer("jangada"), settings.samples_per_million > 0);
        Ok(Tracer(Arc::new(Pipeline { provider, tracer, samples_any })))
    }

    /// Begins the trace of a call; `None` if it is not sampled. `header` returns the value of one
    /// of the [`TRACE_HEADERS`]. The names of the attributes are OpenTelemetry's for an RPC.
    #[must_use]
    pub fn begin<'a>(
        &self,
        (service, method): (&'static str, &'static str),
        remote: Option<SocketAddr>,
        header: impl Fn(&str) -> Option<&'a str>,
    ) -> Option<Trace> {
        let Pipeline { tracer, samples_any, .. } = &*self.0;
        if !samples_any && header(TRACE_HEADERS[0]).is_none() {
            return None;
        }
        let pair = |name: &str| Some((name.to_owned(), header(name)?.to_owned()));
        let headers: HashMap<String, String> = TRACE_HEADERS.into_iter().filter_map(pair).collect();
        let parent = TraceContextPropagator::new().extract_with_context(&Context::new(), &headers);
        let began = SystemTime::now();
        let builder = SpanBuilder::from_name(format!("{service}/{method}"));
        let builder = builder.with_kind(SpanKind::Server).with_start_time(began);
        let mut span = builder.start_with_context(tracer, &parent);
        if !span.is_recording() {
            return None;
        }
        let names = [("rpc.system", "grpc"), ("rpc.service", service), ("rpc.method", method)];
        span.set_attributes(names.map(|(name, value)| KeyValue::new(name, value)));
        span.set_attributes(
            remote.map(|remote| KeyValue::new("client.address", remote.ip().to_string())),
        );
        let (tracer, context) = (tracer.clone(), parent.with_span(span));
        Some(Trace { tracer, context, covered_until: Cell::new(began) })
    }

    /// Sends the spans that wait, unless the collector is slow, and ends the thread.
    pub fn stop(&self) {
        let _ = self.0.provider.shutdown_with_timeout(FLUSH_TIMEOUT);
    }
}

tokio::task_local! {
    static CURRENT: Trace;
}

/// The trace of one call. Its span ends when this is dropped.
#[derive(Debug)]
pub struct Trace {
    tracer: SdkTracer,
    /// Holds the call's span, which is the parent of all others.
    context: Context,
    /// When the call began, or its last proposal or read ended.
    covered_until: Cell<SystemTime>,
}

impl Trace {
    /// Runs the call. `failure` returns the gRPC code and the text of its error, if it has one.
    pub async fn run<T>(
        self,
        call: impl Future<Output = T>,
        failure: impl FnOnce(&T) -> Option<(i32, &str)>,
    ) -> T {
        let context = self.context.clone();
        let result = CURRENT.scope(self, call).await;
        let (span, failure) = (context.span(), failure(&result));
        let code = failure.map_or(0, |(code, _)| i64::from(code));
        span.set_attribute(KeyValue::new("rpc.grpc.status_code", code));
        failure.inspect(|(_, text)| span.set_status(Status::error((*text).to_owned())));
        result
    }

    /// Adds a span for a part of the call, if that part has begun. One that has not ended lasts
    /// until `now`, and says so.
    fn add(&self, name: &'static str, (from, to): Period, now: SystemTime) {
        let Some(from) = from else { return };
        let builder = SpanBuilder::from_name(name).with_start_time(from);
        let mut span = builder.start_with_context(&self.tracer, &self.context);
        span.set_attributes(to.is_none().then(|| KeyValue::new("unfinished", true)));
        span.end_with_timestamp(to.unwrap_or(now));
    }
}

/// When something has begun, and when it has ended.
type Period = (Option<SystemTime>, Option<SystemTime>);

/// Whether the current task runs a call within a [`Trace`].
pub(crate) fn is_traced() -> bool {
    CURRENT.try_with(|_| ()).is_ok()
}

/// Adds the span of a wait for a read index to the current trace, and that of the time before it.
pub(crate) async fn read_index<T>(read: impl Future<Output = T>) -> T {
    let asked = SystemTime::now();
    let result = read.await;
    let now = SystemTime::now();
    let _ = CURRENT.try_with(|trace| {
        trace.add("queue", (Some(trace.covered_until.replace(now)), Some(asked)), now);
        trace.add("read_index", (Some(asked), Some(now)), now);
    });
    result
}

/// When a proposal has first reached each [`Stage`].
#[derive(Debug, Default)]
pub(crate) struct Stages([OnceLock<SystemTime>; 4]);

impl StageObserver for Stages {
    fn reached(&self, stage: Stage) {
        self.0[stage as usize].get_or_init(SystemTime::now);
    }
}

/// Adds the spans of a proposal to the current trace when it is dropped. That also covers a client
/// that gives up, whose trace is the most interesting.
#[derive(Debug, Default)]
pub(crate) struct ProposalSpans {
    pub(crate) stages: Arc<Stages>,
    pub(crate) is_applied: bool,
}

impl Drop for ProposalSpans {
    fn drop(&mut self) {
        let (at, now) = (|stage| self.stages.0[stage as usize].get().copied(), SystemTime::now());
        let (submitted, committed) = (at(Stage::Submitted), at(Stage::Committed));
        let _ = CURRENT.try_with(|trace| {
            trace.add("queue", (Some(trace.covered_until.replace(now)), submitted), now);
            trace.add("replicate", (submitted, committed), now);
            trace.add("sync", (at(Stage::Appended), at(Stage::Durable)), now);
            trace.add("apply", (committed, self.is_applied.then_some(now)), now);
        });
    }
}

/// The OTLP exporter, with the runtime that it needs, and a log line when it begins or ceases to
/// fail. The SDK calls it on a thread of its own.
#[derive(Debug)]
struct Exporter {
    otlp: opentelemetry_otlp::SpanExporter,
    runtime: Runtime,
    address: String,
    is_failing: AtomicBool,
}

impl SpanExporter for Exporter {
    async fn export(&self, batch: Vec<SpanData>) -> OTelSdkResult {
        let (sent, address) = (self.runtime.block_on(self.otlp.export(batch)), &self.address);
        match (&sent, self.is_failing.swap(sent.is_err(), Ordering::Relaxed)) {
            (Err(error), false) => tracing::warn!(
                address,
                %error,
                "traces are dropped, because the collector does not take them; start it, or check \
                 --distributed-tracing-address"
            ),
            (Ok(()), true) => tracing::info!(address, "the collector takes traces again"),
            _ => {}
        }
        sent
    }

    fn set_resource(&mut self, resource: &Resource) {
        self.otlp.set_resource(resource);
    }
}
