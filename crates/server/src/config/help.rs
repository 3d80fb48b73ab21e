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
        "Run one member of a cluster, with etcd's flags.\n\n\
         Usage: jangada server [flags]\n\n\
         Examples:\n  \
         jangada server --data-dir data\n  \
         jangada server --name a --initial-advertise-peer-urls http://10.0.0.1:2380 \\\n    \
         --listen-peer-urls http://10.0.0.1:2380 \\\n    \
         --listen-client-urls http://10.0.0.1:2379 \\\n    \
         --advertise-client-urls http://10.0.0.1:2379 \\\n    \
         --initial-cluster a=http://10.0.0.1:2380,b=http://10.0.0.2:2380\n  \
         jangada server --config-file etcd.yml --print-config\n\n\
         Each flag has an environment variable, such as ETCD_LISTEN_CLIENT_URLS for\n\
         --listen-client-urls. If both are set, they must agree. --config-file replaces\n\
         flags and variables.\n\n\
         A SIZE is in bytes, or has a unit: 256MiB, 64Mi, 1.5GB. A TIME has a unit:\n\
         300ms, 5s, 1h. The items of a LIST and of URLS are separated by commas. A flag\n\
         without a value is a switch, which =false turns off.\n",
    );
    for group in GROUPS {
        let used: Vec<&Setting> =
            group.settings.iter().filter(|setting| setting.state == State::Supported).collect();
        if !used.is_empty() {
            append(&mut text, format_args!("\n{}:\n", group.title));
        }
        for setting in used {
            append_flag(&mut text, &synopsis(setting), setting.meaning);
        }
    }
    append(&mut text, format_args!("\nPrint and exit:\n"));
    append_flag(&mut text, "help", "print this text");
    append_flag(&mut text, "version", "print the versions of the etcd API and of this program");
    append_flag(
        &mut text,
        "print-config",
        "print the settings in force, and where each comes from",
    );
    append_names(&mut text, "Accepted without effect", |state| matches!(state, State::Ignored(_)));
    append_names(&mut text, "Not supported", |state| matches!(state, State::Rejected(_)));
    text
}

fn append(text: &mut String, line: std::fmt::Arguments<'_>) {
    text.write_fmt(line).expect("writing to a string cannot fail");
}

/// A flag with the form of its value and its default, as in `max-txn-ops <NUMBER>  [default: 128]`.
fn synopsis(setting: &Setting) -> String {
    let Setting { name, default, .. } = *setting;
    let flag = match setting.kind {
        Kind::Bool => name.to_owned(),
        Kind::Integer { .. } => format!("{name} <NUMBER>"),
        Kind::Size { .. } => format!("{name} <SIZE>"),
        Kind::Duration => format!("{name} <TIME>"),
        Kind::Text | Kind::Secret => format!("{name} <TEXT>"),
        Kind::Path => format!("{name} <PATH>"),
        Kind::List => format!("{name} <LIST>"),
        Kind::Urls => format!("{name} <URLS>"),
        Kind::Choice(choices) => {
            let choices: Vec<_> = choices.iter().copied().filter(|word| !word.is_empty()).collect();
            format!("{name} <{}>", choices.join("|"))
        }
    };
    if default.is_empty() { flag } else { format!("{flag}  [default: {default}]") }
}

fn append_flag(text: &mut String, synopsis: &str, meaning: &str) {
    append(text, format_args!("  --{synopsis}\n"));
    append_wrapped(text, "      ", meaning.split(' '));
}

fn append_names(text: &mut String, title: &str, wanted: impl Fn(State) -> bool) {
    let names = table::all().filter(|setting| wanted(setting.state)).map(|setting| setting.name);
    append(text, format_args!("\n{title}:\n"));
    append_wrapped(text, "  ", names);
}

/// Appends the words in as many indented lines as a terminal needs for them.
fn append_wrapped<'a>(text: &mut String, indent: &str, words: impl Iterator<Item = &'a str>) {
    let mut line = String::new();
    for word in words {
        if indent.len() + line.len() + word.len() > WIDTH {
            append(text, format_args!("{indent}{}\n", line.trim_end()));
            line.clear();
        }
        line.push_str(word);
        line.push(' ');
    }
    append(text, format_args!("{indent}{}\n", line.trim_end()));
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
