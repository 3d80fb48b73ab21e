//! Reads a configuration file in etcd's format: a YAML map whose keys are flags. JSON is valid YAML
//! too. Some settings, such as those for TLS, are in nested maps called sections.

use std::collections::BTreeMap;
use std::path::Path;

use serde_json::Value as Node;
use serde_saphyr::DuplicateKeyPolicy;

use super::error::ConfigError;
use super::setting::Kind;
use super::source::Source;
use super::table;
use super::value::Value;

/// The largest configuration file, so that a wrong path does not load a huge file into memory.
const FILE_BYTES_MAX: u64 = 1 << 20;

pub(super) fn read(path: &Path) -> Result<BTreeMap<&'static str, Value>, ConfigError> {
    let unreadable = |error| ConfigError::FileUnreadable { path: path.to_owned(), error };
    let length = std::fs::metadata(path).map_err(unreadable)?.len();
    if length > FILE_BYTES_MAX {
        return Err(malformed(path, format!("it has {length} bytes, more than {FILE_BYTES_MAX}")));
    }
    let mut settings = parse(path, &jangada_text::read(path).map_err(unreadable)?)?;
    if settings.get("relative-to-config-file") == Some(&Value::Bool(true)) {
        let absolute = std::path::absolute(path).map_err(unreadable)?;
        resolve_paths(&mut settings, absolute.parent().expect("a file is in a directory"));
    }
    Ok(settings)
}

fn resolve_paths(settings: &mut BTreeMap<&'static str, Value>, directory: &Path) {
    for (name, value) in settings {
        let is_path = table::find(name).is_some_and(|setting| setting.kind == Kind::Path);
        match value {
            Value::Text(text) if *name == "audit-log" && text == "stdout" => {}
            Value::Text(text) if is_path => {
                *text = directory.join(&text).to_string_lossy().into_owned();
            }
            _ => {}
        }
    }
}

fn malformed(path: &Path, problem: String) -> ConfigError {
    ConfigError::FileMalformed { path: path.to_owned(), problem }
}

/// As in etcd, the last of two equal keys counts, because scripts append settings to a file. But a
/// second section must not undo a protection without a word.
fn parse(path: &Path, text: &str) -> Result<BTreeMap<&'static str, Value>, ConfigError> {
    let settings = parse_with(path, text, DuplicateKeyPolicy::LastWins)?;
    let mut first = parse_with(path, text, DuplicateKeyPolicy::FirstWins).unwrap_or_default();
    first.retain(|name, _| table::is_protection(name) && !settings.contains_key(name));
    match first.keys().next() {
        Some(name) => Err(malformed(path, format!("a repeated key drops '{name}'; merge the two"))),
        None => Ok(settings),
    }
}

fn parse_with(
    path: &Path,
    text: &str,
    duplicate_keys: DuplicateKeyPolicy,
) -> Result<BTreeMap<&'static str, Value>, ConfigError> {
    let options = serde_saphyr::options! { duplicate_keys: duplicate_keys };
    // A snippet would show the lines around the mistake, which may hold a password.
    let mut documents: Vec<Node> = serde_saphyr::from_multiple_with_options(text, options)
        .map_err(|error| malformed(path, error.without_snippet().to_string()))?;
    if documents.len() > 1 {
        let problem = "it has settings after a line '---'; remove that line";
        return Err(malformed(path, problem.to_owned()));
    }

    let root = documents.pop().unwrap_or_default();
    let mut settings = BTreeMap::new();
    match root {
        Node::Null => {}
        Node::Object(map) => {
            for (key, node) in map {
                match section_prefix(&key) {
                    Some(prefix) => read_section(path, &key, prefix, node, &mut settings)?,
                    None => read_key(path, &key, &key, &node, &mut settings)?,
                }
            }
        }
        _ => return Err(malformed(path, "write one 'setting: value' a line".to_owned())),
    }
    Ok(settings)
}

/// The prefix of a section's flags that its keys omit; `None` if `key` is not a section.
fn section_prefix(key: &str) -> Option<&'static str> {
    match key {
        "client-transport-security" => Some(""),
        "peer-transport-security" => Some("peer-"),
        "socket-options" => Some("socket-"),
        "discovery-config" => Some("discovery-"),
        _ => None,
    }
}

/// Reads a section, and maps each of its keys to the name of a flag.
fn read_section(
    path: &Path,
    section: &str,
    prefix: &str,
    node: Node,
    settings: &mut BTreeMap<&'static str, Value>,
) -> Result<(), ConfigError> {
    let map = match node {
        Node::Null => return Ok(()),
        Node::Object(map) => map,
        _ => return Err(malformed(path, format!("'{section}' takes a map of settings"))),
    };
    for (key, node) in map {
        let name = match (key.as_str(), prefix) {
            ("client" | "secure" | "auth", "discovery-") => {
                read_section(path, &format!("{section}.{key}"), prefix, node, settings)?;
                continue;
            }
            ("username", "discovery-") => "discovery-user".to_owned(),
            ("allowed-cn", "peer-") => "peer-cert-allowed-cn".to_owned(),
            ("allowed-hostname", "peer-") => "peer-cert-allowed-hostname".to_owned(),
            ("allowed-hostname", _) => "client-cert-allowed-hostname".to_owned(),
            ("allowed-cns", "peer-") => "peer-cert-allowed-cn".to_owned(),
            ("allowed-hostnames", "peer-") => "peer-cert-allowed-hostname".to_owned(),
            ("crl-file", "") => "client-crl-file".to_owned(),
            ("skip-client-san-verification", "peer-") => {
                "peer-skip-client-san-verification".to_owned()
            }
            _ => format!("{prefix}{key}"),
        };
        read_key(path, &format!("{section}.{key}"), &name, &node, settings)?;
    }
    Ok(())
}

/// Stores the value of the setting `name`. Errors show `key`, as the file spells it.
fn read_key(
    path: &Path,
    key: &str,
    name: &str,
    node: &Node,
    settings: &mut BTreeMap<&'static str, Value>,
) -> Result<(), ConfigError> {
    let Some(setting) = table::find(name) else {
        let nearest = table::nearest(name);
        return Err(ConfigError::UnknownKey {
            path: path.to_owned(),
            key: key.to_owned(),
            nearest,
        });
    };
    let value = match text_of(setting.kind, node) {
        Ok(None) => return Ok(()),
        Ok(Some(text)) => Value::parse(setting.kind, &text).map_err(|expected| (text, expected)),
        Err(expected) => Err((node.to_string(), expected)),
    };
    let value = value.map_err(|(value, expected)| ConfigError::InvalidValue {
        name: setting.name,
        source: Source::File,
        value: if setting.kind == Kind::Secret { "***".to_owned() } else { value },
        expected,
    })?;
    settings.insert(setting.name, value);
    Ok(())
}

/// The value as a flag's text, or `None` if it is empty. The error says what was expected.
fn text_of(kind: Kind, node: &Node) -> Result<Option<String>, String> {
    let is_text = matches!(kind, Kind::Text | Kind::Path | Kind::Secret);
    match node {
        Node::Null => Ok(None),
        Node::String(text) if text.is_empty() => Ok(None),
        Node::String(text) => Ok(Some(text.clone())),
        // YAML reads the word `off` as a boolean.
        Node::Bool(false) if matches!(kind, Kind::Choice(["off", ..])) => Ok(Some("off".into())),
        // YAML has turned `no` into `false`, and `007` or `1e3` into a fraction.
        Node::Bool(_) | Node::Number(_) if is_text && !node.is_i64() && !node.is_u64() => {
            Err("text; put the value in quotes, or YAML reads it as a number or a boolean"
                .to_owned())
        }
        Node::Bool(flag) => Ok(Some(flag.to_string())),
        Node::Number(number) => {
            // Templates print large numbers with an exponent. Rust prints every digit.
            let digits = number.as_f64().filter(|_| number.is_f64());
            let digits = digits.map_or_else(|| number.to_string(), |float| float.to_string());
            // etcd's configuration file has durations as integer nanoseconds.
            Ok(Some(if kind == Kind::Duration { digits + "ns" } else { digits }))
        }
        Node::Array(items) => {
            let texts: Option<Vec<&str>> = items.iter().map(Node::as_str).collect();
            match (kind, texts) {
                (Kind::List | Kind::Urls, Some(texts)) => Ok(Some(texts.join(","))),
                (Kind::List | Kind::Urls, None) => Err("a list of texts".to_owned()),
                // Newer versions of etcd's file have lists where the flags have one value.
                (_, Some(texts)) if texts.len() == 1 => Ok(Some(texts.concat())),
                _ => Err("one value, not a list".to_owned()),
            }
        }
        Node::Object(_) => Err("one value, not a map".to_owned()),
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    fn parse_text(text: &str) -> Result<BTreeMap<&'static str, Value>, String> {
        parse(Path::new("etcd.yml"), text).map_err(|error| error.to_string())
    }

    #[test]
    fn yaml_json_and_empty_files_are_accepted() {
        let yaml = parse_text("name: 'a'\nheartbeat-interval: 50\nwal-dir:\n").expect("good YAML");
        let json = parse_text(r#"{"name": "a", "heartbeat-interval": 50}"#).expect("good JSON");
        assert_eq!(yaml, json);
        assert_eq!(yaml["heartbeat-interval"], Value::Integer(50));
        assert!(!yaml.contains_key("wal-dir"));
        assert!(parse_text("").expect("an empty file").is_empty());
        assert!(parse_text("# only a comment\n").expect("an empty file").is_empty());
    }

    #[test]
    fn files_of_scripts_and_templates_are_read_as_etcd_reads_them() {
        let clean = parse_text("name: b\nquota-backend-bytes: 8589934592").expect("good YAML");
        let text = "---\nname: a\nquota-backend-bytes: 8.589934592e+09\nname: b\n---\n";
        assert_eq!(parse_text(text), Ok(clean));
    }

    #[test]
    fn a_repeated_section_drops_no_protection() {
        let first = "client-transport-security:\n  client-cert-auth: true\n";
        let error = parse_text(&format!("{first}client-transport-security:\n  cert-file: a"));
        assert!(error.expect_err("it is lost").contains("drops 'client-cert-auth'"));
    }

    #[test]
    fn a_syntax_error_names_its_line_but_shows_no_other_setting() {
        let error = parse_text("discovery-password: SECRET\nname: [a\n").expect_err("bad YAML");
        assert!(error.contains("line 2") && !error.contains("SECRET"), "{error}");
    }

    #[test]
    fn durations_are_nanoseconds_or_text() {
        let check = |text: &str| {
            let settings = parse_text(text).expect("good YAML");
            assert_eq!(
                settings["grpc-keepalive-timeout"],
                Value::Duration(Duration::from_secs(5)),
                "{text}"
            );
        };
        check("grpc-keepalive-timeout: 5000000000");
        check("grpc-keepalive-timeout: 5s");
    }

    #[test]
    fn the_word_off_needs_no_quotes() {
        let settings = parse_text("ui: off").expect("good YAML");
        assert_eq!(settings["ui"], Value::Text("off".to_owned()));
    }

    #[test]
    fn lists_and_sections_map_to_flags() {
        let settings = parse_text(
            "log-outputs: [stderr, /tmp/a.log]\npeer-transport-security:\n  cert-file: p.crt\n\
             client-transport-security:\n  client-cert-auth: true\n\
             socket-options:\n  reuse-port: true\n",
        )
        .expect("good YAML");
        let outputs = ["stderr", "/tmp/a.log"].map(str::to_owned).to_vec();
        assert_eq!(settings["log-outputs"], Value::List(outputs));
        assert_eq!(settings["peer-cert-file"], Value::Text("p.crt".to_owned()));
        assert_eq!(settings["client-cert-auth"], Value::Bool(true));
        assert_eq!(settings["socket-reuse-port"], Value::Bool(true));
        let text = "peer-transport-security:\n  allowed-cn: [a]\n";
        let allowed = &parse_text(text).expect("good YAML")["peer-cert-allowed-cn"];
        assert_eq!(*allowed, Value::List(vec!["a".to_owned()]));
        parse_text("name: [a, b]\n").expect_err("a member has one name");
    }

    #[test]
    fn a_printed_configuration_reads_back_with_any_characters() {
        for name in
            ["a\u{7f}b", "\u{9b}\u{2028}\u{feff}", "\u{ffff}\t\"\\", "\u{e9}\u{1f6f6} # x: y"]
        {
            let words = ["--name", name, "--initial-cluster-token", name, "--print-config"];
            let settings = super::super::Settings::gather(words.map(Into::into), []);
            let settings = settings.expect("the flags are good");
            let printed = super::super::help::print_config(&settings);
            let read = parse_text(&printed).expect("what is printed is a file");
            assert_eq!(read["name"], Value::Text(name.to_owned()), "{printed}");
            assert_eq!(read["initial-cluster-token"], Value::Text(name.to_owned()));
        }
    }

    #[test]
    fn invalid_input_gets_a_specific_error() {
        let check = |text: &str, expect: &str| {
            let error = parse_text(text).expect_err("the file is bad");
            assert!(error.contains(expect), "{text}: {error}");
        };
        check("nmae: a", "did you mean 'name'?");
        check("peer-transport-security: {cert-fle: a}", "'peer-transport-security.cert-fle'");
        check("- a\n- b", "not a YAML or JSON map");
        check("name: [a", "not a YAML or JSON map");
        check("name: a\n---\nname: b", "after a line '---'");
        for name in ["007", "no", "123e4"] {
            check(&format!("name: {name}"), "put the value in quotes");
        }
        check("heartbeat-interval: fast", "it takes a whole number");
        check("name: [a, b]", "it takes one value, not a list");
        check("election-timeout: {a: 1}", "it takes one value, not a map");
    }
}
