//! Formats `tracing` events in etcd's log formats: JSON lines, or zap's console format.
//!
//! Libraries log only from `warn` on, so that `debug` stays readable. Members' names are added to
//! their IDs. Callers must keep secrets out of their events.

use std::fmt::{self, Write as _};
use std::io;
use std::sync::{Arc, OnceLock};
use std::time::SystemTime;

use jangada_ops::{FATAL_TARGET, names, timestamp};
use tracing::field::{Field, Visit};
use tracing::level_filters::LevelFilter;
use tracing::{Event, Metadata, Subscriber};
use tracing_subscriber::filter::Targets;
use tracing_subscriber::fmt::format::Writer;
use tracing_subscriber::fmt::{FmtContext, FormatEvent, FormatFields, MakeWriter};
use tracing_subscriber::layer::SubscriberExt;
use tracing_subscriber::registry::{LookupSpan, Registry};
use tracing_subscriber::{Layer, reload};

use super::error::ConfigError;
use super::log_output::{DroppedNote, Outputs};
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

/// The outputs of the process's log.
static OUTPUTS: OnceLock<Arc<Outputs>> = OnceLock::new();

/// Replaces the filter of the process's log.
static FILTER: OnceLock<reload::Handle<Targets, Registry>> = OnceLock::new();

/// Installs the process's log. Only the first call has an effect.
///
/// Lines for pipes, sockets and terminals are queued, so keep the guard until the process ends. An
/// abort drops no guard, so an event for [`FATAL_TARGET`] itself waits until it is written.
///
/// # Errors
///
/// [`ConfigError::LogOutput`] if a file cannot be opened.
pub fn install_log(config: &LogConfig) -> Result<LogGuard, ConfigError> {
    let outputs = open_outputs(config)?;
    let layer = layer(config.format, Arc::clone(OUTPUTS.get_or_init(|| outputs)));
    let (filter, handle) = reload::Layer::new(filter(config.level));
    let subscriber = tracing_subscriber::registry().with(layer.with_filter(filter));
    if tracing::subscriber::set_global_default(subscriber).is_ok() {
        FILTER.get_or_init(|| handle);
    }
    Ok(LogGuard(()))
}

/// Changes the level of the installed log.
pub(crate) fn set_log_level(level: LogLevel) {
    if let Some(handle) = FILTER.get() {
        handle.reload(filter(level)).expect("the log is installed for good");
    }
}

fn filter(level: LogLevel) -> Targets {
    let level = match level {
        LogLevel::Debug => LevelFilter::DEBUG,
        LogLevel::Info => LevelFilter::INFO,
        LogLevel::Warn => LevelFilter::WARN,
        LogLevel::Error => LevelFilter::ERROR,
    };
    Targets::new()
        .with_default(level.min(LevelFilter::WARN))
        .with_target("jangada", level)
        // It warns about single frames, so any client could fill the log.
        .with_target("h2", LevelFilter::OFF)
}

/// When dropped, waits up to a second until the queued log lines are written.
#[derive(Debug)]
#[must_use = "the last lines of the log may be lost unless this is dropped at the end"]
pub struct LogGuard(());

impl Drop for LogGuard {
    fn drop(&mut self) {
        flush_log();
    }
}

/// Waits as [`LogGuard`] does, for an exit that runs no destructors.
pub(crate) fn flush_log() {
    if let Some(outputs) = OUTPUTS.get() {
        outputs.flush();
    }
}

fn open_outputs(config: &LogConfig) -> Result<Arc<Outputs>, ConfigError> {
    let format = config.format;
    let note: DroppedNote = Arc::new(move |lines| dropped_note(format, lines));
    Outputs::open(&config.outputs, &note).map(Arc::new)
}

fn dropped_note(format: LogFormat, lines: u64) -> String {
    let message = "dropped log lines that the output did not take".to_owned();
    let fields = Fields { message, rest: format!(",\"lines\":{lines}") };
    format_line(format, "warn", "config/log.rs", &fields)
}

fn layer(format: LogFormat, outputs: Arc<Outputs>) -> impl Layer<Registry> {
    tracing_subscriber::fmt::layer().event_format(EtcdFormat(format)).with_writer(Lines(outputs))
}

/// Gives `tracing-subscriber` a writer for each event.
struct Lines(Arc<Outputs>);

impl<'a> MakeWriter<'a> for Lines {
    type Writer = LineWriter<'a>;

    fn make_writer(&'a self) -> LineWriter<'a> {
        LineWriter { outputs: &self.0, is_fatal: false }
    }

    fn make_writer_for(&'a self, metadata: &Metadata<'_>) -> LineWriter<'a> {
        LineWriter { outputs: &self.0, is_fatal: metadata.target() == FATAL_TARGET }
    }
}

/// Receives the line of one event, in one write.
struct LineWriter<'a> {
    outputs: &'a Outputs,
    is_fatal: bool,
}

impl io::Write for LineWriter<'_> {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        if self.is_fatal {
            self.outputs.write_last(line);
        } else {
            self.outputs.write(line);
        }
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

struct EtcdFormat(LogFormat);

impl<S, N> FormatEvent<S, N> for EtcdFormat
where
    S: Subscriber + for<'a> LookupSpan<'a>,
    N: for<'a> FormatFields<'a> + 'static,
{
    fn format_event(
        &self,
        _: &FmtContext<'_, S, N>,
        mut writer: Writer<'_>,
        event: &Event<'_>,
    ) -> fmt::Result {
        let (mut fields, metadata) = (Fields::default(), event.metadata());
        event.record(&mut fields);
        writer.write_str(&format_line(self.0, level_name(metadata), &caller(metadata), &fields))
    }
}

fn format_line(format: LogFormat, level: &str, caller: &str, fields: &Fields) -> String {
    let mut line = String::new();
    let now = SystemTime::now();
    match format {
        LogFormat::Json => {
            line.push_str("{\"level\":\"");
            line.push_str(level);
            line.push_str("\",\"ts\":\"");
            timestamp::append(&mut line, now);
            line.push_str("\",\"caller\":");
            append_json(&mut line, caller);
            line.push_str(",\"msg\":");
            append_json(&mut line, &fields.message);
            line.push_str(&fields.rest);
            line.push('}');
        }
        LogFormat::Console => {
            timestamp::append(&mut line, now);
            write!(line, "\t{level}\t{caller}\t{}", fields.message)
                .expect("writing to a string cannot fail");
            if let Some(rest) = fields.rest.strip_prefix(',') {
                line.push_str("\t{");
                line.push_str(rest);
                line.push('}');
            }
        }
    }
    // A line may quote what a client has chosen, and an operator reads it on a terminal.
    jangada_text::escape_controls(line.as_bytes()) + "\n"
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
        let outputs = vec![path.to_str().expect("a UTF-8 path").to_owned()];
        let outputs = open_outputs(&LogConfig { level: LogLevel::Debug, format, outputs }).unwrap();
        let subscriber = tracing_subscriber::registry().with(layer(format, outputs));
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
    fn the_note_on_dropped_lines_has_their_number() {
        let note = dropped_note(LogFormat::Json, 3);
        let note: serde_json::Value = serde_json::from_str(&note).unwrap();
        assert_eq!(note["level"], "warn");
        assert_eq!(note["lines"], 3);
    }
}
