//! Removes secrets and stored keys from settings and logs. Text of an unknown form is dropped.

use jangada_server::config::{Kind, Setting, table, variable_of};
use serde_json::{Map, Value};

const HIDDEN: &str = "***";
/// The fields of a log line that quote a request, and so its keys.
const REQUEST_FIELDS: [&str; 2] = ["request", "request content"];
/// Parts of the names of log fields that may hold credentials.
const SECRET_WORDS: [&str; 2] = ["token", "password"];

/// The known settings in a server's command line.
pub(super) fn flags<'a>(mut words: impl Iterator<Item = &'a str>) -> Value {
    let mut found = Map::new();
    while let Some(word) = words.next() {
        let Some(flag) = word.strip_prefix("--").or(word.strip_prefix('-')) else { continue };
        let (name, value) = flag.split_once('=').map_or((flag, None), |(n, v)| (n, Some(v)));
        let Some(setting) = table::all().find(|setting| setting.name == name) else { continue };
        let value = match (value, setting.kind) {
            (Some(value), _) => value,
            (None, Kind::Bool) => "true",
            (None, _) => words.next().unwrap_or_default(),
        };
        found.insert(name.to_owned(), redacted(setting, value).into());
    }
    found.into()
}

/// The known settings in an environment file.
pub(super) fn variables(text: &str) -> Value {
    let known = text.lines().filter_map(|line| {
        let (name, value) = line.trim().split_once('=')?;
        let setting = table::all().find(|setting| variable_of(setting.name) == name)?;
        Some((name, redacted(setting, value)))
    });
    known.collect()
}

/// A JSON line without its sensitive fields, or the line that says where a thread has panicked.
pub(super) fn log_line(line: &[u8]) -> Option<Value> {
    let line = str::from_utf8(line).ok()?.trim_end();
    if line.starts_with("thread '") && line.contains(" panicked at ") {
        return Some(line.into());
    }
    let mut fields: Map<String, Value> = serde_json::from_str(line).ok()?;
    for (name, value) in &mut fields {
        let is_secret = SECRET_WORDS.iter().any(|word| name.contains(word));
        if is_secret || REQUEST_FIELDS.contains(&name.as_str()) {
            *value = HIDDEN.into();
        }
    }
    fields.contains_key("msg").then(|| fields.into())
}

fn redacted<'a>(setting: &Setting, value: &'a str) -> &'a str {
    if setting.may_reveal_secret(value) { HIDDEN } else { value }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn secret_flags_are_hidden_in_every_spelling() {
        let line = "etcd --auto-tls --name a -discovery-password --name=x --discovery-token=x \
                    --unknown x --discovery-proxy http://u:x@proxy";
        let expected = json!({
            "auto-tls": "true",
            "name": "a",
            "discovery-password": HIDDEN,
            "discovery-token": HIDDEN,
            "discovery-proxy": HIDDEN,
        });
        assert_eq!(flags(line.split(' ')), expected);
    }
}
