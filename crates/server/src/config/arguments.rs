//! Parses the command line as Go's flag package does.
//!
//! Flags have one or two dashes. A value follows `=` or, except for booleans, a space. The last of
//! repeated flags wins.

use std::collections::BTreeMap;
use std::ffi::OsString;

use super::error::ConfigError;
use super::setting::Kind;
use super::table;

/// A parsed command line, whose values are not validated yet.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(super) struct Arguments {
    /// The flags with their values.
    pub flags: BTreeMap<&'static str, String>,
    /// The first flag of [`table::ACTIONS`], if there is one.
    pub action: Option<&'static str>,
}

pub(super) fn parse(words: impl IntoIterator<Item = OsString>) -> Result<Arguments, ConfigError> {
    let mut words = words.into_iter().map(|word| {
        word.into_string()
            .map_err(|word| ConfigError::NotUtf8 { argument: word.to_string_lossy().into_owned() })
    });
    let mut arguments = Arguments::default();
    while let Some(word) = words.next().transpose()? {
        let Some(flag) = flag_of(&word) else {
            return Err(unexpected_argument(word, words.next().transpose()?));
        };
        let (name, inline) = match flag.split_once('=') {
            Some((name, value)) => (name, Some(value.to_owned())),
            None => (flag, None),
        };
        if let Some(action) = action_of(name) {
            arguments.action.get_or_insert(action);
            continue;
        }
        let Some(setting) = table::find(name) else {
            return Err(ConfigError::UnknownFlag {
                name: name.to_owned(),
                nearest: table::nearest(name),
            });
        };
        let value = match (inline, setting.kind) {
            (Some(value), _) => value,
            (None, Kind::Bool) => "true".to_owned(),
            (None, _) => {
                words.next().transpose()?.ok_or(ConfigError::MissingValue { name: setting.name })?
            }
        };
        arguments.flags.insert(setting.name, value);
    }
    Ok(arguments)
}

/// The word without its leading dashes; `None` if it is not a flag.
fn flag_of(word: &str) -> Option<&str> {
    let flag = word.strip_prefix("--").or_else(|| word.strip_prefix('-'))?;
    (!flag.is_empty() && !flag.starts_with(['-', '='])).then_some(flag)
}

fn action_of(name: &str) -> Option<&'static str> {
    let name = if name == "h" { "help" } else { name };
    table::ACTIONS.iter().copied().find(|action| *action == name)
}

/// The error for a word that is not a flag. After `--`, it names the next word.
fn unexpected_argument(word: String, next: Option<String>) -> ConfigError {
    if word == "gateway" || word == "grpc-proxy" {
        return ConfigError::SubCommand { command: word };
    }
    let argument = if word == "--" { next.unwrap_or(word) } else { word };
    ConfigError::UnexpectedArgument { argument }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse_line(line: &str) -> Result<Arguments, String> {
        parse(line.split_whitespace().map(OsString::from)).map_err(|error| error.to_string())
    }

    fn check(line: &str, expect: &[(&'static str, &str)]) {
        let arguments = parse_line(line).expect("the line is good");
        let expect = expect.iter().map(|(name, value)| (*name, (*value).to_owned())).collect();
        assert_eq!(arguments.flags, expect, "{line}");
    }

    #[test]
    fn flags_accept_one_or_two_dashes_and_both_value_forms() {
        check("--name a --data-dir=d", &[("name", "a"), ("data-dir", "d")]);
        check("-name a -data-dir=d", &[("name", "a"), ("data-dir", "d")]);
        check("--initial-cluster a=http://b:1", &[("initial-cluster", "a=http://b:1")]);
        check("--name=", &[("name", "")]);
        check("--name a --name b", &[("name", "b")]);
        check("--quota-backend-bytes -1", &[("quota-backend-bytes", "-1")]);
    }

    #[test]
    fn boolean_flags_need_no_value() {
        check("--pre-vote --name a", &[("pre-vote", "true"), ("name", "a")]);
        check("--pre-vote=false", &[("pre-vote", "false")]);
        assert!(parse_line("--pre-vote false").expect_err("a stray word").contains("'false'"));
    }

    #[test]
    fn help_and_version_are_recognised() {
        for line in ["-h", "--help", "-help"] {
            assert_eq!(parse_line(line).expect("the line is good").action, Some("help"));
        }
        assert_eq!(parse_line("--version").expect("the line is good").action, Some("version"));
    }

    #[test]
    fn invalid_input_gets_a_specific_error() {
        let check = |line: &str, expect: &str| {
            let error = parse_line(line).expect_err("the line is bad");
            assert!(error.contains(expect), "{line}: {error}");
        };
        check("--inital-cluster x", "did you mean --initial-cluster?");
        check("--qqqqqqqq", "--help lists all flags");
        check("--name", "--name needs a value");
        check("start", "'start' is not a flag");
        check("grpc-proxy start", "not part of this server");
    }
}
