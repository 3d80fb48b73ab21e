//! Writes `tracing` events in etcd's log formats: JSON lines, or zap's console format.
//!
//! Libraries log only from `warn` on, so that `debug` stays readable. Members' names are added to
//! their IDs. Callers must keep secrets out of their events.

use std::cell::RefCell;
use std::fmt::{self, Write as _};
use std::fs::{File, OpenOptions};
use std::io::{self, Write as _};
use std::os::fd::AsFd;
use std::os::unix::fs::OpenOptionsExt;
use std::sync::Mutex;
use std::time::SystemTime;

use jangada_api::{FATAL_TARGET, names, timestamp};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use tracing::field::{Field, Visit};
use tracing::level_filters::LevelFilter;
use tracing::{Event, Metadata, Subscriber};
use tracing_subscriber::Layer;
use tracing_subscriber::filter::Targets;
use tracing_subscriber::layer::{Context, SubscriberExt};

use super::error::ConfigError;
use super::settings::Settings;

/// The minimum level.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum LogLevel {
    /// All events.
    Debug,
    /// Normal operation.
    Info,
    /// Possible problems.
    Warn,
    /// Errors.
    Error,
}

/// The format of log lines.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum LogFormat {
    /// JSON lines.
    Json,
    /// Tab-separated columns.
    Console,
}

/// Configuration of the log.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct LogConfig {
    /// The minimum level.
    pub level: LogLevel,
    /// The format.
    pub format: LogFormat,
    /// `default`, `stderr`, `stdout`, `systemd/journal` (stderr), or files to append to.
    pub outputs: Vec<String>,
}

impl LogConfig {
    pub(super) fn from_settings(settings: &Settings) -> LogConfig {
        LogConfig {
            level: match settings.text("log-level") {
                "debug" => LogLevel::Debug,
                "info" => LogLevel::Info,
                "warn" => LogLevel::Warn,
                _ => LogLevel::Error,
            },
            format: match settings.text("log-format") {
                "console" => LogFormat::Console,
                _ => LogFormat::Json,
            },
            outputs: match settings.list("log-outputs") {
                // A template that leaves the value empty hardly intends to disable the log.
                [] => vec!["default".to_owned()],
                outputs => outputs.to_vec(),
            },
        }
    }
}

/// Installs the process's log. Only the first call has an effect.
///
/// # Errors
///
/// [`ConfigError::LogOutput`] if a file cannot be opened.
pub fn install_log(config: &LogConfig) -> Result<(), ConfigError> {
    let outputs = config.outputs.iter().map(|o| Output::open(o)).collect::<Result<_, _>>()?;
    let layer = Lines { format: config.format, outputs: Mutex::new(outputs) };
    let level = match config.level {
        LogLevel::Debug => LevelFilter::DEBUG,
        LogLevel::Info => LevelFilter::INFO,
        LogLevel::Warn => LevelFilter::WARN,
        LogLevel::Error => LevelFilter::ERROR,
    };
    let filter =
        Targets::new().with_default(level.min(LevelFilter::WARN)).with_target("jangada", level);
    let subscriber = tracing_subscriber::registry().with(layer.with_filter(filter));
    let _ = tracing::subscriber::set_global_default(subscriber);
    Ok(())
}

/// How long a line waits for a full pipe, socket or terminal: half a default heartbeat.
const WRITE_TIMEOUT: Timespec = Timespec { tv_sec: 0, tv_nsec: 50_000_000 };

/// The size of one write. It is Linux's `PIPE_BUF`, which a ready pipe takes without blocking.
const PIECE_BYTES: usize = 4096;

/// One destination of the log. It drops lines while its reader is stuck, because a member that
/// waited would serve no client.
struct Output {
    file: File,
    /// Lines dropped since the last complete write.
    dropped: u64,
    /// Whether only the beginning of a line was written.
    is_within_line: bool,
}

impl Output {
    fn open(output: &str) -> Result<Output, ConfigError> {
        let file = match output {
            "default" | "stderr" | "systemd/journal" => {
                io::stderr().as_fd().try_clone_to_owned().map(File::from)
            }
            "stdout" => io::stdout().as_fd().try_clone_to_owned().map(File::from),
            path => OpenOptions::new().append(true).create(true).mode(0o600).open(path),
        };
        let file = file.map_err(|error| ConfigError::LogOutput {
            output: output.to_owned(),
            problem: format!("{error}; name a file that can be written, or stderr"),
        })?;
        Ok(Output { file, dropped: 0, is_within_line: false })
    }

    /// Writes a line, after a note on any dropped ones. While lines are being dropped, it does not
    /// wait.
    fn log(&mut self, format: LogFormat, line: &str) {
        let mut text = String::from(if self.is_within_line { "\n" } else { "" });
        if self.dropped > 0 {
            let message = "dropped log lines that the output did not take".to_owned();
            let fields = Fields { message, rest: format!(",\"lines\":{}", self.dropped) };
            format_line(format, "warn", "config/log.rs", &fields, &mut text);
        }
        let timeout = if self.dropped == 0 { WRITE_TIMEOUT } else { Timespec::default() };
        match self.write(&text, timeout).and_then(|()| self.write(line, timeout)) {
            Ok(()) => self.dropped = 0,
            Err(_) => self.dropped += 1,
        }
    }

    fn write(&mut self, text: &str, timeout: Timespec) -> io::Result<()> {
        for piece in text.as_bytes().chunks(PIECE_BYTES) {
            let mut ready = [PollFd::new(&self.file, PollFlags::OUT)];
            if rustix::io::retry_on_intr(|| poll(&mut ready, Some(&timeout)))? == 0 {
                return Err(io::ErrorKind::WouldBlock.into());
            }
            self.file.write_all(piece)?;
            self.is_within_line = !piece.ends_with(b"\n");
        }
        Ok(())
    }
}

struct Lines {
    format: LogFormat,
    outputs: Mutex<Vec<Output>>,
}

thread_local! {
    /// Reused for each line.
    static LINE: RefCell<String> = const { RefCell::new(String::new()) };
}

impl<S: Subscriber> Layer<S> for Lines {
    fn on_event(&self, event: &Event<'_>, _: Context<'_, S>) {
        LINE.with(|line| {
            // Formatting a field may itself log an event, which is dropped.
            let Ok(mut line) = line.try_borrow_mut() else { return };
            line.clear();
            let (mut fields, metadata) = (Fields::default(), event.metadata());
            event.record(&mut fields);
            format_line(self.format, level_name(metadata), &caller(metadata), &fields, &mut line);
            let mut outputs = self.outputs.lock().unwrap_or_else(|poisoned| poisoned.into_inner());
            outputs.iter_mut().for_each(|output| output.log(self.format, &line));
        });
    }
}

fn format_line(format: LogFormat, level: &str, caller: &str, fields: &Fields, line: &mut String) {
    let now = SystemTime::now();
    match format {
        LogFormat::Json => {
            line.push_str("{\"level\":\"");
            line.push_str(level);
            line.push_str("\",\"ts\":\"");
            timestamp::append(line, now);
            line.push_str("\",\"caller\":");
            append_json(line, caller);
            line.push_str(",\"msg\":");
            append_json(line, &fields.message);
            line.push_str(&fields.rest);
            line.push('}');
        }
        LogFormat::Console => {
            timestamp::append(line, now);
            write!(line, "\t{level}\t{caller}\t{}", fields.message)
                .expect("writing to a string cannot fail");
            if let Some(rest) = fields.rest.strip_prefix(',') {
                line.push_str("\t{");
                line.push_str(rest);
                line.push('}');
            }
        }
    }
    line.push('\n');
}

fn level_name(metadata: &Metadata<'_>) -> &'static str {
    match *metadata.level() {
        tracing::Level::ERROR if metadata.target() == FATAL_TARGET => "fatal",
        tracing::Level::TRACE | tracing::Level::DEBUG => "debug",
        tracing::Level::INFO => "info",
        tracing::Level::WARN => "warn",
        tracing::Level::ERROR => "error",
    }
}

/// The event's folder, file and line, like zap's short caller but without the folder `src`.
fn caller(metadata: &Metadata<'_>) -> String {
    let path = metadata.file().unwrap_or("unknown");
    let mut parts = path.rsplit(['/', '\\']).filter(|part| *part != "src");
    let file = parts.next().unwrap_or("unknown");
    let line = metadata.line().unwrap_or(0);
    match parts.next() {
        Some(folder) => format!("{folder}/{file}:{line}"),
        None => format!("{file}:{line}"),
    }
}

fn append_json<T: serde::Serialize + ?Sized>(line: &mut String, value: &T) {
    line.push_str(&serde_json::to_string(value).expect("texts and numbers are always JSON"));
}

/// The fields of one event.
#[derive(Default)]
struct Fields {
    message: String,
    /// All fields but the message, each as `,"name":value`.
    rest: String,
}

impl Fields {
    fn append<T: serde::Serialize + ?Sized>(&mut self, field: &Field, value: &T) {
        self.rest.push(',');
        append_json(&mut self.rest, field.name().trim_start_matches("r#"));
        self.rest.push(':');
        append_json(&mut self.rest, value);
    }
}

impl Visit for Fields {
    fn record_debug(&mut self, field: &Field, value: &dyn fmt::Debug) {
        self.record_str(field, &format!("{value:?}"));
    }

    fn record_str(&mut self, field: &Field, value: &str) {
        // Programs parse these fields, so they keep the plain ID.
        let named = if field.name().ends_with("id") { None } else { names::add_names(value) };
        let value = named.as_deref().unwrap_or(value);
        match field.name() {
            "message" => self.message.push_str(value),
            _ => self.append(field, value),
        }
    }

    fn record_error(&mut self, field: &Field, value: &(dyn std::error::Error + 'static)) {
        self.append(field, &value.to_string());
    }

    fn record_bool(&mut self, field: &Field, value: bool) {
        self.append(field, &value);
    }

    fn record_i64(&mut self, field: &Field, value: i64) {
        self.append(field, &value);
    }

    fn record_u64(&mut self, field: &Field, value: u64) {
        self.append(field, &value);
    }

    fn record_f64(&mut self, field: &Field, value: f64) {
        self.append(field, &value);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn lines(format: LogFormat, log: impl FnOnce()) -> Vec<String> {
        let folder = tempfile::tempdir().expect("a temporary directory");
        let path = folder.path().join("log");
        let output = Output::open(path.to_str().expect("a UTF-8 path")).expect("a writable file");
        let layer = Lines { format, outputs: Mutex::new(vec![output]) };
        let subscriber = tracing_subscriber::registry().with(layer);
        tracing::subscriber::with_default(subscriber, log);
        let text = std::fs::read_to_string(path).expect("the log is there");
        text.lines().map(str::to_owned).collect()
    }

    #[test]
    fn a_line_is_one_json_object_with_etcds_keys() {
        let lines = lines(LogFormat::Json, || {
            tracing::warn!(count = 3, ok = true, address = "a \"b\"\n", r#type = ?Some(1), "said");
            tracing::info!("ready to serve client requests");
        });
        assert_eq!(lines.len(), 2);
        let first: serde_json::Value = serde_json::from_str(&lines[0]).expect("a JSON object");
        assert_eq!(first["level"], "warn");
        assert_eq!(first["msg"], "said");
        assert_eq!(first["count"], 3);
        assert_eq!(first["ok"], true);
        assert_eq!(first["address"], "a \"b\"\n");
        assert_eq!(first["type"], "Some(1)");
        let caller = first["caller"].as_str().expect("a text");
        assert!(caller.starts_with("config/log.rs:"), "{caller}");
        let time = first["ts"].as_str().expect("a text");
        assert!(time.starts_with("20") && time.ends_with('Z'), "{time}");
        assert!(lines[0].starts_with("{\"level\":\"warn\",\"ts\":\""), "{}", lines[0]);
        assert!(lines[1].contains("\"msg\":\"ready to serve client requests\"}"), "{}", lines[1]);
    }

    #[test]
    fn the_last_line_of_a_start_that_fails_is_fatal() {
        let lines = lines(LogFormat::Json, || tracing::error!(target: FATAL_TARGET, "it ends"));
        assert!(lines[0].starts_with("{\"level\":\"fatal\""), "{}", lines[0]);
    }

    #[test]
    fn the_console_form_has_tabs() {
        let lines = lines(LogFormat::Console, || tracing::error!(code = 1, "bad"));
        let columns: Vec<&str> = lines[0].split('\t').collect();
        assert_eq!(columns[1], "error");
        assert_eq!(&columns[3..], ["bad", "{\"code\":1}"]);
    }

    #[test]
    fn lines_for_a_pipe_that_is_not_read_are_dropped_and_counted() {
        use std::io::{BufRead, BufReader};
        let (reader, writer) = io::pipe().expect("there are pipes");
        let file = File::from(std::os::fd::OwnedFd::from(writer));
        let mut output = Output { file, dropped: 0, is_within_line: false };
        let line = "x".repeat(3 * PIECE_BYTES - 1) + "\n";
        let mut written = 0;
        while output.dropped < 3 {
            output.log(LogFormat::Json, &line);
            written += usize::from(output.dropped == 0);
        }
        let mut lines = BufReader::new(reader).lines().map(|line| line.expect("it is text"));
        assert!(lines.by_ref().take(written).all(|whole| whole == line.trim_end()));
        output.log(LogFormat::Json, "last\n");
        drop(output);
        let rest: Vec<String> = lines.filter(|line| !line.starts_with('x')).collect();
        assert!(rest[0].starts_with('{') && rest[0].ends_with("\"lines\":3}"), "{rest:?}");
        assert_eq!(rest[1..], ["last"]);
    }

    #[test]
    fn an_output_that_cannot_be_opened_is_reported() {
        let Err(error) = Output::open("/nowhere/at/all") else { panic!("there is no such file") };
        assert!(error.to_string().contains("name a file that can be written"), "{error}");
    }
}
