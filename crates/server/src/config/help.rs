//! The output of `--help`, `--version` and `--print-config`, generated from the settings table.

use std::fmt::Write;

use super::environment::variable_of;
use super::setting::{Kind, Setting, State};
use super::settings::Settings;
use super::source::Source;
use super::table::{self, GROUPS};
use super::value::Value;

const VERSION: &str = env!("CARGO_PKG_VERSION");

/// The output of `--version`. Tools parse its first line, which is etcd's.
pub(super) fn version(reported: &str) -> String {
    format!(
        "etcd Version: {reported}\nJangada Version: {VERSION}\nOS/Arch: {}/{}\n",
        std::env::consts::OS,
        std::env::consts::ARCH
    )
}

/// The width of a terminal, in columns.
const WIDTH: usize = 80;

/// The output of `--help`. Ignored and rejected flags are listed only by name.
pub(super) fn help() -> String {
    let mut text = String::from(
        "Run one member of a replicated key-value store with the etcd v3 API.\n\n\
         Usage: jangada server [flags]\n\n\
         Examples:\n  \
         jangada server --data-dir data\n  \
         jangada server --name a --initial-advertise-peer-urls http://10.0.0.1:2380 \\\n    \
         --listen-peer-urls http://10.0.0.1:2380 \\\n    \
         --listen-client-urls http://10.0.0.1:2379 \\\n    \
         --advertise-client-urls http://10.0.0.1:2379 \\\n    \
         --initial-cluster a=http://10.0.0.1:2380,b=http://10.0.0.2:2380\n  \
         jangada server --config-file etcd.yml --print-config\n\n\
         Variables work, too: ETCD_LISTEN_CLIENT_URLS for --listen-client-urls. If both\n\
         are set, they must agree. --config-file replaces flags and variables.\n\
         Sizes are bytes, or have a unit: 256MiB, 64Mi, 1.5GB.\n",
    );
    for group in GROUPS {
        let used: Vec<&Setting> =
            group.settings.iter().filter(|setting| setting.state == State::Supported).collect();
        if !used.is_empty() {
            append(&mut text, format_args!("\n{}:\n", group.title));
        }
        for setting in used {
            let default = if setting.default.is_empty() { "''" } else { setting.default };
            append_flag(&mut text, &format!("{} {default}", setting.name), setting.meaning);
        }
    }
    append(&mut text, format_args!("\nPrint and exit:\n"));
    append_flag(&mut text, "help", "this text");
    append_flag(&mut text, "version", "the versions of the etcd API and of this program");
    append_flag(&mut text, "print-config", "the settings in force, and where each comes from");
    append_names(&mut text, "Accepted without effect", |state| matches!(state, State::Ignored(_)));
    append_names(&mut text, "Not supported", |state| matches!(state, State::Rejected(_)));
    text
}

fn append(text: &mut String, line: std::fmt::Arguments<'_>) {
    text.write_fmt(line).expect("writing to a string cannot fail");
}

fn append_flag(text: &mut String, flag: &str, meaning: &str) {
    append(text, format_args!("  --{flag}\n    {meaning}\n"));
}

fn append_names(text: &mut String, title: &str, wanted: impl Fn(State) -> bool) {
    let names = table::all().filter(|setting| wanted(setting.state)).map(|setting| setting.name);
    let mut line = String::from(" ");
    append(text, format_args!("\n{title}:\n"));
    for name in names {
        if line.len() + name.len() + 1 > WIDTH {
            append(text, format_args!("{line}\n"));
            line = String::from(" ");
        }
        line.push(' ');
        line.push_str(name);
    }
    append(text, format_args!("{line}\n"));
}

/// A configuration file with every supported setting, each with its source in a comment.
pub(super) fn print_config(settings: &Settings) -> String {
    let mut text = String::new();
    for setting in table::all().filter(|setting| setting.name != "config-file") {
        let source = settings.source(setting.name);
        if setting.state != State::Supported && source == Source::Default {
            continue;
        }
        let value = yaml(setting.kind, settings.value(setting.name));
        let origin = match source {
            Source::Environment => variable_of(setting.name),
            Source::Flag => format!("flag --{}", setting.name),
            Source::Default | Source::File => source.to_string(),
        };
        writeln!(text, "{}: {value}  # {origin}", setting.name)
            .expect("writing to a string cannot fail");
    }
    text
}

fn yaml(kind: Kind, value: &Value) -> String {
    match value {
        Value::Text(text) if text.is_empty() => quote(text),
        _ if kind == Kind::Secret => quote("***"),
        Value::Bool(flag) => flag.to_string(),
        Value::Integer(number) => number.to_string(),
        Value::Duration(duration) => duration.as_nanos().to_string(),
        Value::Text(text) => quote(text),
        Value::List(items) => quote(&items.join(",")),
        Value::Urls(urls) => {
            quote(&urls.iter().map(|url| url.as_str()).collect::<Vec<_>>().join(","))
        }
    }
}

/// Quotes text for YAML: as JSON does, but also escaping the characters that only JSON allows.
fn quote(text: &str) -> String {
    let json = serde_json::to_string(text).expect("a text is always JSON");
    let mut quoted = String::with_capacity(json.len());
    for letter in json.chars() {
        let hidden =
            matches!(letter, '\u{2028}' | '\u{2029}' | '\u{feff}' | '\u{fffe}' | '\u{ffff}');
        if letter.is_control() || hidden {
            write!(quoted, "\\u{:04x}", u32::from(letter))
                .expect("writing to a string cannot fail");
        } else {
            quoted.push(letter);
        }
    }
    quoted
}
