//! Parses values of settings as Go does. Sizes may also have a unit, which etcd does not accept.

use std::time::Duration;

use bytesize::ByteSize;
use jangada_ops::parse_duration;
use jangada_ops::{Url, UrlError};

use super::setting::Kind;

/// A valid value of a setting.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Value {
    /// Of [`Kind::Bool`].
    Bool(bool),
    /// Of [`Kind::Integer`], and of [`Kind::Size`] in bytes.
    Integer(i64),
    /// Of [`Kind::Duration`].
    Duration(Duration),
    /// Of [`Kind::Text`], [`Kind::Secret`], [`Kind::Path`] and [`Kind::Choice`].
    Text(String),
    /// Of [`Kind::List`].
    List(Vec<String>),
    /// Of [`Kind::Urls`], sorted.
    Urls(Vec<Url>),
}

impl Value {
    /// Parses a value.
    ///
    /// # Errors
    ///
    /// The valid values, which complete the sentence "it takes ...".
    pub fn parse(kind: Kind, text: &str) -> Result<Value, String> {
        match kind {
            Kind::Bool => {
                parse_bool(text).map(Value::Bool).ok_or_else(|| "true or false".to_owned())
            }
            Kind::Integer { min, max } => parse_integer(text)
                .filter(|number| (min..=max).contains(number))
                .map(Value::Integer)
                .ok_or_else(|| integer_range(min, max) + unit_hint(text)),
            Kind::Size { min, max } => parse_size(text)
                .filter(|bytes| (min..=max).contains(bytes))
                .map(Value::Integer)
                .ok_or_else(|| size_range(min, max)),
            Kind::Duration => parse_duration(text)
                .map(Value::Duration)
                .ok_or_else(|| "a duration such as 300ms, 5s or 1h30m".to_owned()),
            Kind::Text | Kind::Secret | Kind::Path => Ok(Value::Text(text.to_owned())),
            Kind::List => Ok(Value::List(
                text.split(',')
                    .map(str::trim)
                    .filter(|s| !s.is_empty())
                    .map(str::to_owned)
                    .collect(),
            )),
            Kind::Urls => parse_urls(text).map(Value::Urls).map_err(|error| error.to_string()),
            Kind::Choice(words) => words
                .contains(&text)
                .then(|| Value::Text(text.to_owned()))
                .ok_or_else(|| choice_list(words)),
        }
    }
}

fn integer_range(min: i64, max: i64) -> String {
    match (min, max) {
        (i64::MIN, i64::MAX) => "a whole number".to_owned(),
        (min, i64::MAX) => format!("a whole number of at least {min}"),
        (min, max) => format!("a whole number from {min} to {max}"),
    }
}

fn size_range(min: i64, max: i64) -> String {
    let text = |bytes: i64| size_text(bytes.max(0).unsigned_abs());
    let range = match max {
        i64::MAX if min <= 0 => String::new(),
        i64::MAX => format!(" of at least {}", text(min)),
        _ => format!(" from {} to {}", text(min), text(max)),
    };
    format!("a size{range}: a whole number of bytes, or a number with a unit, such as 256MiB")
}

/// A size for a message, rounded and in a form that a flag accepts: `64MiB` or `1.5GiB`.
pub(super) fn size_text(bytes: u64) -> String {
    ByteSize(bytes).display().iec().to_string().replace(".0 ", "").replace(' ', "")
}

/// An addition to the error's text if the number was written with a unit, such as `2GB`.
fn unit_hint(text: &str) -> &'static str {
    let number = text.trim_end_matches(char::is_alphabetic);
    let has_unit = number != text && number.trim_end().parse::<f64>().is_ok();
    if has_unit { ", without a unit" } else { "" }
}

fn choice_list(words: &[&str]) -> String {
    let named: Vec<&str> = words.iter().copied().filter(|word| !word.is_empty()).collect();
    format!("one of {}", named.join(", "))
}

/// As Go's `strconv.ParseBool`.
fn parse_bool(text: &str) -> Option<bool> {
    match text {
        "1" | "t" | "T" | "true" | "TRUE" | "True" => Some(true),
        "0" | "f" | "F" | "false" | "FALSE" | "False" => Some(false),
        _ => None,
    }
}

/// As Go's `strconv.ParseInt` with base 0, but a leading zero alone does not mean octal.
fn parse_integer(text: &str) -> Option<i64> {
    let (negative, digits) = match text.strip_prefix('-') {
        Some(digits) => (true, digits),
        None => (false, text.strip_prefix('+').unwrap_or(text)),
    };
    let lower = digits.to_ascii_lowercase();
    let magnitude = match lower.get(..2) {
        Some("0x") => i128::from_str_radix(&lower[2..], 16),
        Some("0o") => i128::from_str_radix(&lower[2..], 8),
        Some("0b") => i128::from_str_radix(&lower[2..], 2),
        _ => lower.replace('_', "").parse(),
    }
    .ok()
    .filter(|magnitude| *magnitude >= 0)?;
    i64::try_from(if negative { -magnitude } else { magnitude }).ok()
}

/// A size in bytes. A number without a unit must be an integer, because `0.5` would otherwise be
/// rounded to 0, which selects the default.
fn parse_size(text: &str) -> Option<i64> {
    let with_unit = || {
        let has_unit = text.ends_with(char::is_alphabetic);
        let size = text.parse::<ByteSize>().ok().filter(|_| has_unit)?;
        // `ByteSize` saturates at `u64::MAX`, so this also rejects sizes that overflow.
        i64::try_from(size.as_u64()).ok()
    };
    parse_integer(text).or_else(with_unit)
}

fn parse_urls(text: &str) -> Result<Vec<Url>, UrlError> {
    if text.trim().is_empty() {
        return Ok(Vec::new());
    }
    let mut urls: Vec<Url> =
        text.split(',').map(|part| part.trim().parse()).collect::<Result<_, _>>()?;
    urls.sort();
    Ok(urls)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_are_parsed_as_in_go() {
        let check = |text: &str, expect: Option<u64>| {
            assert_eq!(parse_duration(text), expect.map(Duration::from_nanos), "{text}");
        };
        check("0", Some(0));
        check("300ms", Some(300_000_000));
        check("1.5h", Some(5_400_000_000_000));
        check("1h2m3.5s", Some(3_723_500_000_000));
        check(".5s", Some(500_000_000));
        check("10us", Some(10_000));
        check("10\u{b5}s", Some(10_000));
        check("5", None);
        check("", None);
        check("s", None);
        check(".s", None);
        check("1.2.3s", None);
        check("-1s", None);
        check("99999999999h", None);
    }

    #[test]
    fn integers_are_parsed_as_in_go() {
        assert_eq!(parse_integer("1572864"), Some(1_572_864));
        assert_eq!(parse_integer("-1"), Some(-1));
        assert_eq!(parse_integer("0x10"), Some(16));
        assert_eq!(parse_integer("1_000"), Some(1000));
        assert_eq!(parse_integer("9223372036854775807"), Some(i64::MAX));
        assert_eq!(parse_integer("9223372036854775808"), None);
        assert_eq!(parse_integer("--1"), None);
        assert_eq!(parse_integer("1k"), None);
    }

    #[test]
    fn sizes_are_bytes_or_numbers_with_a_unit() {
        for (text, bytes) in [
            ("1572864", 1_572_864),
            ("-1", -1),
            ("0x1b", 27),
            ("0B", 0),
            ("256MiB", 256 << 20),
            ("64Mi", 64 << 20),
            ("2 gib", 2 << 30),
            ("1.5MiB", 3 << 19),
            ("1.5GB", 1_500_000_000),
            ("2G", 2_000_000_000),
        ] {
            assert_eq!(parse_size(text), Some(bytes), "{text}");
        }
        for text in ["", "MiB", "0.5", "1,5GB", "-1GiB", "2GiBs", "50%", "8EiB", "99999999999TB"] {
            assert_eq!(parse_size(text), None, "{text}");
        }
    }

    #[test]
    fn messages_show_sizes_with_a_unit() {
        let texts = [0, 512, 3 << 19, 64 << 20, 16 << 40].map(size_text);
        assert_eq!(texts, ["0B", "512B", "1.5MiB", "64MiB", "16TiB"]);
    }

    #[test]
    fn errors_name_the_expected_values() {
        let check = |kind, text, expect: &str| {
            assert_eq!(Value::parse(kind, text), Err(expect.to_owned()));
        };
        check(Kind::Bool, "yes", "true or false");
        check(Kind::Integer { min: 1, max: 5 }, "6", "a whole number from 1 to 5");
        check(Kind::Choice(&["", "new", "existing"]), "old", "one of new, existing");
        check(Kind::Urls, "http://a", "URLs with a port, such as http://localhost:2379");
    }
}
