//! `make-mirror`: copies keys to another cluster, and keeps them up to date.
//!
//! Does not guarantee exactly one write per change. If a write's outcome is in doubt, the mirror
//! stops and prints the revision to continue from, because the write may take effect after later
//! ones.
//!
//! Invariants:
//! 1. Changes are written in the order of the source's revisions.
//! 2. A revision is reported as mirrored only when all its changes are at the destination.
//! 3. Repeating changes from the reported revision is safe.

use std::cell::Cell;
use std::io::{self, Write};
use std::time::{Duration, Instant};

use bytes::{Bytes, BytesMut};
use jangada_etcd::errors::ApiError;
use jangada_etcd::proto::etcdserverpb as pb;
use jangada_etcd::proto::mvccpb::{Event, event::EventType};
use pb::request_op::Request;
use serde_json::json;
use tokio::signal::unix::{SignalKind, signal};
use tonic::{Status, Streaming};

use super::kv::{bytes_of, kv_client, range};
use super::user::prompt_password;
use super::watch::{is_loss, open};
use crate::arguments::{self, Format, MakeMirror};
use crate::client::{Channel, Client, is_refusal};
use crate::failure::Failure;
use crate::output;

/// The initial and the maximum number of keys per page; etcdctl's.
const PAGE_KEYS: (i64, i64) = (100, 1000);
/// The size to aim for in a page of the initial copy. It is small compared with the memory, and
/// large compared with a request's overhead.
const PAGE_BYTES: usize = 4 << 20;
/// The most bytes per transaction of the initial copy: two thirds of the servers' default limit.
const COPY_BYTES_MAX: usize = 1 << 20;
/// The pause before a watch or a refused write is tried again.
const PAUSE: Duration = Duration::from_millis(200);

pub(crate) fn run(options: &arguments::Client, mirror: &MakeMirror) -> Result<(), Failure> {
    if options.output == Some(Format::Table) {
        let description = "counts are printed one by one, not as a table; use simple or json";
        return Err(Failure::Usage(description.to_owned()));
    }
    let mut to = mirror.destination(options);
    to.login.complete(|prompt| prompt_password(prompt, "give it with --dest-password"))?;
    let (from, end) = range(&mirror.prefix, None, true, false)?;
    let prefix = bytes_of(&mirror.prefix);
    let names = PrefixMap {
        to: match &mirror.dest_prefix {
            Some(other) => bytes_of(other),
            None if mirror.no_dest_prefix => Bytes::new(),
            None => prefix.clone(),
        },
        from: prefix,
    };
    let progress = Progress::default();
    Client::block_on(async {
        let mut work = Mirror {
            source: options,
            keys: (from, end),
            names,
            operations_max: mirror.max_txn_ops as usize,
            destination: Destination { options: &to, channel: None },
            progress: &progress,
        };
        let done = tokio::select! {
            failure = work.run(mirror.rev) => Err(failure),
            failed = print_at_intervals(options, &progress, mirror.every) => failed,
            interrupted = interrupted() => interrupted,
        };
        progress.print(options)?;
        let next = progress.next.get();
        if done.is_ok() && next > 0 && options.output != Some(Format::Json) {
            tell!("everything before revision {next} is mirrored; continue with --rev={next}");
        }
        done.map_err(|failure| progress.explain(failure))
    })
}

/// Waits for Ctrl-C or SIGTERM.
pub(super) async fn interrupted() -> Result<(), Failure> {
    let mut terminated = signal(SignalKind::terminate())?;
    tokio::select! {
        interrupted = tokio::signal::ctrl_c() => interrupted.map_err(Failure::from),
        _ = terminated.recv() => Ok(()),
    }
}

async fn print_at_intervals(
    options: &arguments::Client,
    progress: &Progress,
    every: Duration,
) -> Result<(), Failure> {
    loop {
        tokio::time::sleep(every).await;
        progress.print(options)?;
    }
}

#[derive(Default)]
struct Progress {
    /// The number of puts and deletions that the destination has acknowledged.
    mirrored: Cell<u64>,
    /// The first revision that is not mirrored; 0 during the initial copy.
    next: Cell<i64>,
    /// Whether the next revision was compacted at the source.
    is_compacted: Cell<bool>,
}

impl Progress {
    fn print(&self, options: &arguments::Client) -> io::Result<()> {
        let (mirrored, next) = (self.mirrored.get(), self.next.get());
        match options.output {
            Some(Format::Json) => {
                output::print_json(&json!({"mirrored": mirrored, "revision": (next - 1).max(0)}))
            }
            _ => writeln!(output::stdout(), "{mirrored}"),
        }
    }

    /// Adds the revision to continue from.
    fn explain(&self, failure: Failure) -> Failure {
        if self.is_compacted.get() {
            return failure;
        }
        match (failure, self.next.get()) {
            (Failure::Failed(description) | Failure::Unanswered(description), 0) => {
                Failure::Failed(format!("{description}; the copy is not complete, so start again"))
            }
            (Failure::Failed(description) | Failure::Unanswered(description), next) => {
                Failure::Failed(format!(
                    "{description}; everything before revision {next} is mirrored; continue with \
                     --rev={next}"
                ))
            }
            (failure, _) => failure,
        }
    }
}

/// Maps the source's key prefix to the destination's.
struct PrefixMap {
    from: Bytes,
    to: Bytes,
}

impl PrefixMap {
    fn at_destination(&self, key: &Bytes) -> Bytes {
        assert!(key.starts_with(&self.from), "the source was asked for keys of the prefix alone");
        if self.from == self.to {
            return key.clone();
        }
        let mut name = BytesMut::from(&self.to[..]);
        name.extend_from_slice(&key[self.from.len()..]);
        name.freeze()
    }

    /// Whether the mirror would see its own writes if both clusters were the same.
    fn would_loop(&self) -> bool {
        self.to.starts_with(&self.from)
    }
}

/// A running `make-mirror`.
struct Mirror<'a> {
    source: &'a arguments::Client,
    /// The first key, and the end of the range.
    keys: (Bytes, Bytes),
    names: PrefixMap,
    /// The most changes in one transaction (`--max-txn-ops`).
    operations_max: usize,
    destination: Destination<'a>,
    progress: &'a Progress,
}

impl Mirror<'_> {
    /// Copies and follows the source. Returns why it cannot continue.
    async fn run(&mut self, rev: i64) -> Failure {
        let (Ok(failure) | Err(failure)) = self.begin(rev).await;
        failure
    }

    async fn begin(&mut self, rev: i64) -> Result<Failure, Failure> {
        self.reject_loop().await?;
        // As in etcdctl, revision 1 means a full copy, because there is nothing before it.
        let copied = if rev <= 1 { self.copy().await? } else { rev - 1 };
        self.progress.next.set(copied + 1);
        loop {
            let stream = self.watch().await?;
            match self.follow(stream).await {
                Followed::Lost => {}
                Followed::Failed(failure) => return Ok(failure),
            }
        }
    }

    /// Rejects a mirror into its own source, which would never end.
    async fn reject_loop(&mut self) -> Result<(), Failure> {
        let request = pb::RangeRequest {
            key: self.keys.0.clone(),
            limit: 1,
            count_only: true,
            ..Default::default()
        };
        let ask = async |options: &arguments::Client| {
            let client = Client::new(options);
            let response = client.read(async |channel| {
                let answer = kv_client(channel).range(request.clone()).await?.into_inner();
                Ok(answer.header.map_or(0, |header| header.cluster_id))
            });
            response.await
        };
        let source = ask(self.source).await.map_err(|failure| of("source", failure))?;
        // A user with write permission for the destination may lack read permission.
        let destination = ask(self.destination.options).await.unwrap_or_default();
        if source == destination && self.names.would_loop() {
            return Err(Failure::Usage(
                "source and destination are the same cluster, and what is written would be mirrored \
                 again; name another destination, or a --dest-prefix outside of --prefix"
                    .to_owned(),
            ));
        }
        Ok(())
    }

    /// Copies all keys at one revision, and returns that.
    async fn copy(&mut self) -> Result<i64, Failure> {
        let (mut key, range_end) = self.keys.clone();
        let (mut revision, (mut limit, limit_max)) = (0, PAGE_KEYS);
        loop {
            let request = pb::RangeRequest {
                key,
                range_end: range_end.clone(),
                revision,
                limit,
                ..pb::RangeRequest::default()
            };
            let page = self.page(request).await?;
            if revision == 0 {
                revision = page.header.map_or(0, |header| header.revision);
            }
            let last = page.kvs.last().map(|kv| kv.key.clone());
            let keys = page.kvs.len().max(1);
            let (mut operations, mut bytes, mut page_bytes) = (Vec::new(), 0, 0);
            for kv in page.kvs {
                let size = kv.key.len() + kv.value.len();
                let is_full = operations.len() == self.operations_max
                    || bytes + size > COPY_BYTES_MAX && !operations.is_empty();
                if is_full {
                    self.write(std::mem::take(&mut operations)).await?;
                    bytes = 0;
                }
                bytes += size;
                page_bytes += size;
                operations.push(put(self.names.at_destination(&kv.key), kv.value));
            }
            self.write(operations).await?;
            match last.filter(|_| page.more) {
                Some(last) => key = [&last[..], &[0]].concat().into(),
                None => return Ok(revision),
            }
            let each = page_bytes.div_ceil(keys).max(1);
            limit = i64::try_from(PAGE_BYTES / each).unwrap_or(limit_max).clamp(1, limit_max);
        }
    }

    async fn page(&self, request: pb::RangeRequest) -> Result<pb::RangeResponse, Failure> {
        let client = Client::new(self.source);
        let response = client.read(async |channel| {
            Ok(kv_client(channel).range(request.clone()).await?.into_inner())
        });
        response.await.map_err(|failure| match failure {
            Failure::Failed(description) if description == ApiError::Compacted.text() => {
                Failure::Failed(format!(
                    "the source was compacted beyond revision {} while it was copied",
                    request.revision
                ))
            }
            failure => of("source", failure),
        })
    }

    async fn watch(&self) -> Result<Streaming<pb::WatchResponse>, Failure> {
        let request = pb::WatchCreateRequest {
            key: self.keys.0.clone(),
            range_end: self.keys.1.clone(),
            start_revision: self.progress.next.get(),
            // Progress notifications prevent an idle range's revision from being compacted before a
            // reconnect.
            progress_notify: true,
            fragment: true,
            ..pb::WatchCreateRequest::default()
        };
        let deadline = Instant::now() + self.source.timeout;
        loop {
            let opened = async {
                let channel = Client::new(self.source).connect_any().await?.1;
                Ok::<_, Failure>(open(channel, request.clone()).await)
            };
            let failure = match tokio::time::timeout(self.source.timeout, opened).await {
                Ok(Ok(Ok(stream))) => return Ok(stream),
                Ok(Ok(Err(status))) if is_loss(&status) => failed("source", &status),
                Ok(Ok(Err(status))) => return Err(failed("source", &status)),
                Ok(Err(failure)) => of("source", failure),
                Err(_) => Failure::Failed("the source: no answer".to_owned()),
            };
            if Instant::now() >= deadline {
                return Err(failure);
            }
            tokio::time::sleep(PAUSE).await;
        }
    }

    /// Mirrors the events of one watch stream, a revision at a time, until the stream ends.
    async fn follow(&mut self, mut stream: Streaming<pb::WatchResponse>) -> Followed {
        // The current revision's changes so far; the next fragment may have more.
        let mut changes: Vec<pb::RequestOp> = Vec::new();
        let mut revision = 0;
        loop {
            let response = match stream.message().await {
                Ok(Some(response)) => response,
                Ok(None) => return Followed::Lost,
                Err(status) if is_loss(&status) => return Followed::Lost,
                Err(status) => return Followed::Failed(failed("source", &status)),
            };
            if response.canceled {
                self.progress.is_compacted.set(response.compact_revision != 0);
                return Followed::Failed(ended(&response));
            }
            let is_progress = response.events.is_empty() && !response.created;
            for event in response.events {
                let at = event.kv.as_ref().map_or(0, |kv| kv.mod_revision);
                if revision < at {
                    if let Err(failure) = self.mirror(revision, std::mem::take(&mut changes)).await
                    {
                        return Followed::Failed(failure);
                    }
                    revision = at;
                }
                changes.extend(self.change(event));
            }
            if response.fragment {
                continue;
            }
            if let Err(failure) = self.mirror(revision, std::mem::take(&mut changes)).await {
                return Followed::Failed(failure);
            }
            if is_progress {
                let reported = response.header.map_or(0, |header| header.revision);
                self.progress.next.set(self.progress.next.get().max(reported + 1));
            }
        }
    }

    fn change(&self, event: Event) -> Option<pb::RequestOp> {
        let is_delete = event.r#type() == EventType::Delete;
        let kv = event.kv?;
        let key = self.names.at_destination(&kv.key);
        if !is_delete {
            return Some(put(key, kv.value));
        }
        let delete = pb::DeleteRangeRequest { key, ..pb::DeleteRangeRequest::default() };
        Some(pb::RequestOp { request: Some(Request::RequestDeleteRange(delete)) })
    }

    /// Writes the changes of one revision, and then records it as mirrored (invariant 2).
    async fn mirror(&mut self, revision: i64, changes: Vec<pb::RequestOp>) -> Result<(), Failure> {
        if changes.is_empty() {
            return Ok(());
        }
        let mut changes = changes.into_iter();
        loop {
            let operations: Vec<_> = changes.by_ref().take(self.operations_max).collect();
            if operations.is_empty() {
                self.progress.next.set(revision + 1);
                return Ok(());
            }
            self.write(operations).await?;
        }
    }

    async fn write(&mut self, operations: Vec<pb::RequestOp>) -> Result<(), Failure> {
        if operations.is_empty() {
            return Ok(());
        }
        let count = operations.len() as u64;
        self.destination.write(operations).await?;
        self.progress.mirrored.set(self.progress.mirrored.get() + count);
        Ok(())
    }
}

/// Why a watch stream ended: a lost one is opened again, and a failure stops the mirror.
enum Followed {
    Lost,
    Failed(Failure),
}

struct Destination<'a> {
    options: &'a arguments::Client,
    channel: Option<Channel>,
}

impl Destination<'_> {
    /// Writes once. Retries only if nothing was proposed.
    async fn write(&mut self, operations: Vec<pb::RequestOp>) -> Result<(), Failure> {
        let request = pb::TxnRequest { success: operations, ..pb::TxnRequest::default() };
        let time = self.options.timeout;
        let deadline = Instant::now() + time;
        loop {
            let failure = match self.connect().await {
                Err(failure) => failure,
                Ok(channel) => {
                    let txn = async { kv_client(channel.clone()).txn(request.clone()).await };
                    match tokio::time::timeout(time, txn).await {
                        Ok(Ok(_)) => {
                            self.channel = Some(channel);
                            return Ok(());
                        }
                        Ok(Err(status)) if is_repeatable(&status) => failed("destination", &status),
                        Ok(Err(status)) => return Err(failed("destination", &status)),
                        Err(_) => {
                            let description = "the destination did not answer a write in time";
                            return Err(Failure::Failed(description.to_owned()));
                        }
                    }
                }
            };
            if Instant::now() >= deadline {
                return Err(failure);
            }
            tokio::time::sleep(PAUSE).await;
        }
    }

    async fn connect(&mut self) -> Result<Channel, Failure> {
        if let Some(channel) = self.channel.take() {
            return Ok(channel);
        }
        let connected = Client::new(self.options).connect_any().await;
        Ok(connected.map_err(|failure| of("destination", failure))?.1)
    }
}

/// Whether nothing was proposed, so that the write may be repeated on another member or with a new
/// token.
fn is_repeatable(status: &Status) -> bool {
    is_refusal(status) || status.message() == ApiError::InvalidAuthToken.text()
}

fn put(key: Bytes, value: Bytes) -> pb::RequestOp {
    let put = pb::PutRequest { key, value, ..pb::PutRequest::default() };
    pb::RequestOp { request: Some(Request::RequestPut(put)) }
}

fn ended(response: &pb::WatchResponse) -> Failure {
    Failure::Failed(match response.compact_revision {
        0 => format!("the source ended the watch: {}", response.cancel_reason),
        revision => format!(
            "the source was compacted at revision {revision} before all of that was mirrored; start \
             again without --rev, which copies all keys and leaves those that were deleted meanwhile"
        ),
    })
}

fn failed(side: &str, status: &Status) -> Failure {
    Failure::Failed(format!("the {side}: {}", status.message()))
}

fn of(side: &str, failure: Failure) -> Failure {
    match failure {
        Failure::Failed(description) | Failure::Unanswered(description) => {
            Failure::Failed(format!("the {side}: {description}"))
        }
        failure => failure,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn names(from: &'static str, to: &'static str) -> PrefixMap {
        PrefixMap { from: Bytes::from(from), to: Bytes::from(to) }
    }

    #[test]
    fn keys_change_their_prefix_once() {
        let check = |from, to, key: &'static str, expect: &'static str| {
            assert_eq!(names(from, to).at_destination(&Bytes::from(key)), expect, "{from} {to}");
        };
        check("", "", "a", "a");
        check("a/", "a/", "a/b", "a/b");
        check("a/", "b/", "a/a/c", "b/a/c");
        check("a/", "", "a/b", "b");
        check("", "copy/", "a", "copy/a");
    }

    #[test]
    fn a_destination_prefix_inside_the_source_prefix_is_a_loop() {
        assert!(names("", "copy/").would_loop() && names("a", "ab").would_loop());
        assert!(!names("a/", "b/").would_loop() && !names("a/", "").would_loop());
    }

    #[test]
    fn a_failure_names_the_revision_to_resume_from() {
        let progress = Progress::default();
        let explained =
            |progress: &Progress| progress.explain(Failure::Failed("x".into())).to_string();
        assert!(explained(&progress).contains("start again"));
        progress.next.set(7);
        assert!(explained(&progress).contains("--rev=7"));
    }
}
