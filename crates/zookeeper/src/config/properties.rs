//! Collects the settings from `zoo.cfg` and from the flags for the JVM.
//!
//! ZooKeeper turns each key of the file that it does not know into the system property
//! `zookeeper.KEY`. So most settings can be given in both ways, and the file wins.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::path::Path;
use std::str::FromStr;
use std::time::Duration;

use super::ConfigError;

/// The settings that have not been used yet, by their names without `zookeeper.`.
#[derive(Default)]
pub(super) struct Properties {
    pub(super) file: BTreeMap<String, String>,
    pub(super) flags: BTreeMap<String, String>,
}

impl Properties {
    /// Collects the settings from the `text` of `zoo.cfg` and from the JVM's `flags`. Flags other
    /// than `-Dname=value` are ignored.
    pub(super) fn new(text: &str, flags: &str) -> Properties {
        let definition = |word: &str| {
            let definition = word.trim_matches(['"', '\'']).strip_prefix("-D")?;
            let (name, value) = definition.split_once('=').unwrap_or((definition, ""));
            let name = name.strip_prefix("zookeeper.").unwrap_or(name);
            Some((name.to_owned(), value.trim_matches(['"', '\'']).to_owned()))
        };
        Properties {
            file: parse(text),
            flags: flags.split_whitespace().filter_map(definition).collect(),
        }
    }

    /// Whether a setting has a value that has not been used yet.
    pub(super) fn has(&self, name: &str) -> bool {
        self.file.get(name).or(self.flags.get(name)).is_some_and(|value| !value.is_empty())
    }

    /// Fails with this `problem` if any of these settings [is there](Properties::has).
    pub(super) fn refuse(&self, names: &[&str], problem: &str) -> Result<(), ConfigError> {
        names.iter().find(|name| self.has(name)).map_or(Ok(()), |name| Err(invalid(name, problem)))
    }

    /// Removes a list whose items are separated by commas.
    pub(super) fn list(&mut self, name: &str) -> Vec<String> {
        let text = self.text(name).unwrap_or_default();
        text.split(',').map(str::trim).filter(|item| !item.is_empty()).map(str::to_owned).collect()
    }

    /// Removes a setting and returns its value, from the file or else from the flags. An empty
    /// value counts as unset.
    pub(super) fn text(&mut self, name: &str) -> Option<String> {
        let flag = self.flags.remove(name);
        self.file.remove(name).or(flag).filter(|value| !value.is_empty())
    }

    /// Removes a setting and parses its value.
    pub(super) fn parsed<T: FromStr<Err: Display>>(
        &mut self,
        name: &str,
    ) -> Result<Option<T>, ConfigError> {
        let parse =
            |text: String| text.parse().map_err(|error| invalid(name, format!("{text}: {error}")));
        self.text(name).map(parse).transpose()
    }

    /// Removes a setting and returns it as a duration, which is written as in the server's flags.
    pub(super) fn duration(&mut self, name: &str) -> Result<Option<Duration>, ConfigError> {
        let parse = |text: String| {
            let advice = || invalid(name, format!("{text}: write a duration such as 30m or 24h"));
            jangada_ops::parse_duration(&text).ok_or_else(advice)
        };
        self.text(name).map(parse).transpose()
    }

    /// Removes a numeric setting and returns it if it is above 0. ZooKeeper uses 0 or -1 for
    /// "none".
    pub(super) fn positive<T: TryFrom<i64>>(
        &mut self,
        name: &str,
    ) -> Result<Option<T>, ConfigError> {
        let number = self.parsed::<i64>(name)?.filter(|number| *number > 0);
        number
            .map(|number| T::try_from(number).map_err(|_| invalid(name, "it is too large")))
            .transpose()
    }

    /// Removes a setting that must be `true` or `false`, and returns its value or the `default`.
    pub(super) fn switch(&mut self, name: &str, default: bool) -> Result<bool, ConfigError> {
        match self.text(name).map(|text| text.to_ascii_lowercase()).as_deref() {
            None => Ok(default),
            Some("true") => Ok(true),
            Some("false") => Ok(false),
            Some(_) => Err(invalid(name, "write true or false")),
        }
    }

    /// Removes and returns all settings whose names begin with `prefix`.
    pub(super) fn all(&mut self, prefix: &str) -> Vec<(String, String)> {
        let names =
            self.file.keys().chain(self.flags.keys()).filter(|name| name.starts_with(prefix));
        let names: Vec<String> = names.cloned().collect();
        names.into_iter().filter_map(|name| self.text(&name).map(|value| (name, value))).collect()
    }
}

pub(super) fn invalid(name: &str, problem: impl Display) -> ConfigError {
    ConfigError::Invalid { name: name.to_owned(), problem: problem.to_string() }
}

/// Reads a text file. Malformed bytes are replaced and not refused, because comments may be in
/// another encoding.
pub(super) fn read(path: &Path) -> Result<String, ConfigError> {
    Ok(jangada_text::decode_lossy(&read_bytes(path)?))
}

pub(super) fn read_bytes(path: &Path) -> Result<Vec<u8>, ConfigError> {
    std::fs::read(path).map_err(|error| ConfigError::File { path: path.to_owned(), error })
}

/// Reads the format of `java.util.Properties`.
pub(super) fn parse(text: &str) -> BTreeMap<String, String> {
    let mut properties = BTreeMap::new();
    let mut lines = text.lines().map(str::trim_start);
    while let Some(first) = lines.find(|line| !line.is_empty() && !line.starts_with(['#', '!'])) {
        let mut line = first.to_owned();
        // A line that ends with an unescaped backslash continues on the next line.
        while (line.len() - line.trim_end_matches('\\').len()) % 2 == 1 {
            line.pop();
            line.push_str(lines.next().unwrap_or_default());
        }
        let (key, rest) = line.split_at(line.find(['=', ':', ' ', '\t']).unwrap_or(line.len()));
        let rest = rest.trim_start();
        properties
            .insert(unescape(key), unescape(rest.strip_prefix(['=', ':']).unwrap_or(rest).trim()));
    }
    properties
}

/// Resolves the backslash escapes of `java.util.Properties`, such as `\t` and `\u00e9`.
fn unescape(text: &str) -> String {
    let mut letters = text.chars();
    let next = || match letters.next()? {
        '\\' => match letters.next()? {
            't' => Some('\t'),
            'n' => Some('\n'),
            'r' => Some('\r'),
            'u' => {
                let number = u32::from_str_radix(&letters.by_ref().take(4).collect::<String>(), 16);
                Some(number.ok().and_then(char::from_u32).unwrap_or(char::REPLACEMENT_CHARACTER))
            }
            letter => Some(letter),
        },
        letter => Some(letter),
    };
    std::iter::from_fn(next).collect()
}
