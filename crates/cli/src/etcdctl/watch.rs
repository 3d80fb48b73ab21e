//! `watch`.
//!
//! Each watcher has a stream of its own. If the stream breaks, the watcher continues on a new one
//! after the last revision that it has printed, so no event is lost or repeated.

use std::ffi::OsString;
use std::io::Write;
use std::os::unix::ffi::OsStrExt;

use futures_util::StreamExt;
use futures_util::stream::{self, FuturesUnordered};
use jangada_etcd::errors::ApiError;
use jangada_etcd::methods::Method;
use jangada_etcd::proto::etcdserverpb as pb;
use pb::watch_request::RequestUnion;
use tokio::sync::{broadcast, mpsc};
use tonic::metadata::MetadataValue;
use tonic::{Code, Request, Status, Streaming};

use super::concurrency::{connected, failure_to_run, status_of_child};
use super::exit::{Exit, INTERRUPTED, INVALID_INPUT, status_text};
use super::kv::{PREFIX, PREV_KV};
use super::print::Report;
use super::session::{RECONNECT_PAUSE, Session};
use super::syntax::{Command, Flag, Kind, Line};
use super::txn::{read_line, words_of};
use crate::client::Client;
use crate::commands::kv::range;
use crate::commands::watch::variables;
use crate::go;
use crate::output;

pub(super) const WATCH: Command = Command::new(
    "watch",
    "[key] [range_end] [-- command...]",
    "Print changes of keys, and run a command for each",
    run,
)
.with_flags(&[
    Flag::switch("interactive", "read 'watch' and 'progress' from standard input").short('i'),
    PREFIX,
    PREV_KV,
    Flag::switch("progress-notify", "ask for periodic progress notifications"),
    Flag::new("rev", Kind::Int, "revision to start at; 0 for new events"),
]);

/// The progress requests that wait for a busy watcher. Further ones would tell nothing new.
const PROGRESS_REQUESTS_MAX: usize = 16;

fn run(line: &Line) -> Result<(), Exit> {
    let keys = keys_in_environment()?;
    // Nothing is sent on it, except in the interactive mode.
    let (progress, _) = broadcast::channel(PROGRESS_REQUESTS_MAX);
    if line.is_on("interactive") {
        return Client::block_on(interact(&connected(line)?, &keys, &progress));
    }
    let (request, program) = parse(line, &keys)?;
    let session = connected(line)?;
    let mut watcher =
        Watcher { session: &session, request, program, progress: &progress, round: 0 };
    Client::block_on(async {
        let stream = watcher.create().await?;
        watcher.follow(stream).await
    })?;
    Err(Exit::new(INTERRUPTED, "watch is canceled by the server"))
}

/// The key and the range end that replace the operands, if they are set.
fn keys_in_environment() -> Result<Vec<OsString>, Exit> {
    let variable = |name| std::env::var_os(name).filter(|value| !value.is_empty());
    match (variable("ETCDCTL_WATCH_KEY"), variable("ETCDCTL_WATCH_RANGE_END")) {
        (None, Some(end)) => Err(Exit::bad_arguments(format!(
            "ETCDCTL_WATCH_KEY is empty but got ETCDCTL_WATCH_RANGE_END={}",
            go::quote(end.as_bytes())
        ))),
        (key, end) => Ok(key.into_iter().chain(end).collect()),
    }
}

/// Returns the request, and the command to run for each event.
fn parse(
    line: &Line,
    keys_in_environment: &[OsString],
) -> Result<(pb::WatchCreateRequest, Vec<OsString>), Exit> {
    let bad = |why: &str| Err(Exit::bad_arguments(format!("bad number of arguments{why}")));
    let (keys, program) = line.operands.split_at(line.separator.unwrap_or(line.operands.len()));
    if line.separator.is_some() && program.is_empty() {
        return bad(" (found separator --, but no commands)");
    }
    let (key, range_end) = match (keys, keys_in_environment) {
        ([], []) => return bad(""),
        ([_, ..], [_, ..]) => return bad(" (found conflicting environment key)"),
        ([key, end], _) | (_, [key, end]) => (key, Some(end.as_os_str())),
        ([_, _, _, ..], _) => return bad(" (found more than a key and a range end)"),
        ([key, ..], _) | (_, [key, ..]) => (key, None),
    };
    let (key, range_end) = range(key, range_end, line.is_on("prefix"), false)
        .map_err(|_| Exit::bad_arguments("`range_end` and `--prefix` are mutually exclusive"))?;
    let request = pb::WatchCreateRequest {
        key,
        range_end,
        start_revision: line.int("rev"),
        progress_notify: line.is_on("progress-notify"),
        prev_kv: line.is_on("prev-kv"),
        ..pb::WatchCreateRequest::default()
    };
    Ok((request, program.to_vec()))
}

/// Runs the lines of standard input until it ends, which etcdctl takes for an error.
async fn interact(
    session: &Session,
    keys_in_environment: &[OsString],
    progress: &broadcast::Sender<()>,
) -> Result<(), Exit> {
    let (sender, mut lines) = mpsc::channel(1);
    std::thread::spawn(move || while sender.blocking_send(read_line()).is_ok() {});
    let mut watchers = FuturesUnordered::new();
    loop {
        let text = tokio::select! {
            Some(text) = lines.recv() => text.map_err(|problem| {
                Exit::new(INVALID_INPUT, format!("error reading watch request line: {problem}"))
            })?,
            Some(ended) = watchers.next() => {
                ended?;
                continue;
            }
        };
        let (words, text) = (words_of(&text)?, String::from_utf8_lossy(&text));
        match words.split_first() {
            None => tell!("Invalid command: {text} (watch and progress supported)"),
            // Fails only if there is no watcher.
            Some((verb, _)) if verb == "progress" => drop(progress.send(())),
            Some((verb, _)) if verb != "watch" => {
                tell!("Invalid command {text} (only support watch)")
            }
            Some((_, [])) if keys_in_environment.is_empty() => {
                tell!("Invalid command {text} (command type or key is not provided)");
            }
            Some((_, rest)) => {
                let line = Line::parse(&[&WATCH], rest.to_vec()).map_err(Exit::bad_arguments)?;
                let (request, program) = parse(&line, keys_in_environment)?;
                let mut watcher = Watcher { session, request, program, progress, round: 0 };
                // The next line may rely on this watcher, as `progress` does.
                let stream = watcher.create().await?;
                watchers.push(watcher.follow(stream));
            }
        }
    }
}

struct Watcher<'a> {
    session: &'a Session,
    /// Its start revision is the next one to print.
    request: pb::WatchCreateRequest,
    program: Vec<OsString>,
    progress: &'a broadcast::Sender<()>,
    /// The number of streams so far, which selects the endpoint for the next.
    round: usize,
}

/// A stream on which the watch was created, or the text of the error that refused it.
type Created = Result<Streaming<pb::WatchResponse>, String>;

impl Watcher<'_> {
    /// Tries until a member creates or refuses the watch.
    async fn create(&mut self) -> Result<Created, Exit> {
        loop {
            let channel = self.session.connect(self.round).await?;
            self.round += 1;
            let opened = async {
                let mut stream =
                    self.session.stream(channel, Method::Watch, self.requests()).await?;
                Ok((next(&mut stream).await?, stream))
            };
            match opened.await {
                Ok((first, _)) if first.canceled => return Ok(Err(first.cancel_reason)),
                Ok((first, stream)) => {
                    if self.request.start_revision == 0 {
                        self.request.start_revision = first.header.unwrap_or_default().revision + 1;
                    }
                    return Ok(Ok(stream));
                }
                Err(status) => match self.final_error(status) {
                    Some(text) => return Ok(Err(text)),
                    None => tokio::time::sleep(RECONNECT_PAUSE).await,
                },
            }
        }
    }

    fn requests(&self) -> Request<impl stream::Stream<Item = pb::WatchRequest> + Send + use<>> {
        let create = RequestUnion::CreateRequest(self.request.clone());
        let progress = stream::unfold(self.progress.subscribe(), |mut asked| async {
            let is_open = !matches!(asked.recv().await, Err(broadcast::error::RecvError::Closed));
            is_open.then_some((RequestUnion::ProgressRequest(pb::WatchProgressRequest {}), asked))
        });
        let all = stream::iter([create]).chain(progress);
        let mut request =
            Request::new(all.map(|request| pb::WatchRequest { request_union: Some(request) }));
        // A member without a leader may be cut off, and would then stay silent for ever.
        request.metadata_mut().insert("hasleader", MetadataValue::from_static("true"));
        request
    }

    /// The text of an error that ends the watch; `None` if a new stream may succeed.
    fn final_error(&self, status: Status) -> Option<String> {
        let status = self.session.as_in_go(status);
        let is_loss = matches!(status.code(), Code::Unavailable | Code::Internal);
        (!is_loss || status.message() == ApiError::NoLeader.text()).then(|| status_text(&status))
    }

    /// Prints events until the server ends the watch.
    async fn follow(mut self, mut created: Created) -> Result<(), Exit> {
        loop {
            let stream = match &mut created {
                Ok(stream) => stream,
                Err(error) => {
                    let ended = pb::WatchResponse { canceled: true, ..Default::default() };
                    return self.canceled(error, &ended);
                }
            };
            match next(stream).await {
                Ok(response) if response.compact_revision != 0 => {
                    return self.canceled(ApiError::Compacted.text(), &response);
                }
                Ok(response) if response.canceled => return Ok(()),
                Ok(response) => self.deliver(&response).await?,
                Err(status) => {
                    created = match self.final_error(status) {
                        Some(text) => Err(text),
                        None => self.create().await?,
                    };
                }
            }
        }
    }

    fn canceled(&self, error: &str, response: &pb::WatchResponse) -> Result<(), Exit> {
        tell!("watch was canceled ({error})");
        let header = Some(response.header.unwrap_or_default());
        self.session.print(&Report::Watch(&pb::WatchResponse { header, ..response.clone() }))
    }

    async fn deliver(&mut self, response: &pb::WatchResponse) -> Result<(), Exit> {
        let revision = response.header.unwrap_or_default().revision;
        if response.events.is_empty() {
            writeln!(output::stdout(), "progress notify: {revision}")?;
        }
        self.session.print(&Report::Watch(response))?;
        // While a watcher catches up, etcd's header revision is ahead of the events.
        let last = response.events.last().and_then(|event| event.kv.as_ref());
        let printed = last.map_or(revision, |kv| kv.mod_revision);
        self.request.start_revision = self.request.start_revision.max(printed + 1);

        let Some((program, arguments)) = self.program.split_first() else { return Ok(()) };
        for event in &response.events {
            let mut command = std::process::Command::new(program);
            command.args(arguments).envs(variables(event, revision));
            command.stdin(std::process::Stdio::null());
            // On another thread, so that the connection answers pings meanwhile.
            let ran = tokio::task::spawn_blocking(move || command.status()).await;
            let problem = match ran.expect("running a command does not panic") {
                Ok(status) if status.success() => continue,
                Ok(status) => status_of_child(status).text().to_owned(),
                Err(error) => failure_to_run(program, &error),
            };
            let words: Vec<_> =
                self.program.iter().map(|word| go::quote(word.as_bytes())).collect();
            tell!("command [{}] error ({problem})", words.join(" "));
            return Err(Exit::already_reported());
        }
        Ok(())
    }
}

async fn next(stream: &mut Streaming<pb::WatchResponse>) -> Result<pb::WatchResponse, Status> {
    stream.message().await?.ok_or_else(|| Status::unavailable("the member ended the stream"))
}
