//! Strings, numbers and durations as Go's standard library reads and writes them.
//!
//! etcdctl is written in Go, so these forms are part of what its scripts write and parse.

use std::num::IntErrorKind;
use std::time::Duration;

use icu_properties::props::{EnumeratedProperty, GeneralCategory, GeneralCategoryGroup};

/// The characters that Go escapes with a letter.
const ESCAPES: [(char, u8); 9] = [
    ('a', 0x07),
    ('b', 0x08),
    ('t', b'\t'),
    ('n', b'\n'),
    ('v', 0x0b),
    ('f', 0x0c),
    ('r', b'\r'),
    ('"', b'"'),
    ('\\', b'\\'),
];

/// Writes bytes as a string literal on one line, as `strconv.Quote` and the verb `%q` do.
pub(crate) fn quote(bytes: &[u8]) -> String {
    let mut text = String::from("\"");
    for chunk in bytes.utf8_chunks() {
        for letter in chunk.valid().chars() {
            let code = u32::from(letter);
            match ESCAPES.iter().find(|(_, byte)| char::from(*byte) == letter) {
                Some((escape, _)) => text.extend(['\\', *escape]),
                None if is_printable(letter) => text.push(letter),
                None if letter.is_ascii() => text += &format!("\\x{code:02x}"),
                None if code <= 0xffff => text += &format!("\\u{code:04x}"),
                None => text += &format!("\\U{code:08x}"),
            }
        }
        for byte in chunk.invalid() {
            text += &format!("\\x{byte:02x}");
        }
    }
    text + "\""
}

/// As `strconv.IsPrint`: letters, marks, numbers, punctuation, symbols, and the space of ASCII.
fn is_printable(letter: char) -> bool {
    let unprintable = GeneralCategoryGroup::Separator.union(GeneralCategoryGroup::Other);
    letter == ' ' || !unprintable.contains(GeneralCategory::for_char(letter))
}

/// Reads the string literal at the start of `text`, in double quotes or backquotes. Also returns
/// the rest of `text`.
pub(crate) fn unquote(text: &str) -> Option<(Vec<u8>, &str)> {
    if let Some(raw) = text.strip_prefix('`') {
        return raw.split_once('`').map(|(inner, rest)| (inner.into(), rest));
    }
    let mut rest = text.strip_prefix('"')?;
    let mut bytes = Vec::new();
    loop {
        let (plain, tail) = rest.split_at(rest.find(['"', '\\'])?);
        bytes.extend_from_slice(plain.as_bytes());
        match tail.strip_prefix('\\') {
            Some(escape) => rest = unescape(escape, &mut bytes)?,
            None => return Some((bytes, &tail[1..])),
        }
    }
}

/// Appends the meaning of what follows a backslash, and returns the rest of `text`.
fn unescape<'a>(text: &'a str, bytes: &mut Vec<u8>) -> Option<&'a str> {
    let letter = text.chars().next()?;
    if let Some((_, byte)) = ESCAPES.iter().find(|(escape, _)| *escape == letter) {
        bytes.push(*byte);
        return Some(&text[1..]);
    }
    let (digits, radix) = match letter {
        'x' => (1..3, 16),
        'u' => (1..5, 16),
        'U' => (1..9, 16),
        _ => (0..3, 8),
    };
    let rest = text.get(digits.end..)?;
    let digits = text.get(digits).filter(|digits| !digits.starts_with('+'))?;
    let code = u32::from_str_radix(digits, radix).ok()?;
    match letter {
        'u' | 'U' => bytes.extend(char::from_u32(code)?.encode_utf8(&mut [0; 4]).bytes()),
        _ => bytes.push(u8::try_from(code).ok()?),
    }
    Some(rest)
}

/// As `strconv.ParseBool`, with its error.
pub(crate) fn parse_bool(text: &str) -> Result<bool, String> {
    match text {
        "1" | "t" | "T" | "true" | "TRUE" | "True" => Ok(true),
        "0" | "f" | "F" | "false" | "FALSE" | "False" => Ok(false),
        _ => Err(parse_error("ParseBool", text, &IntErrorKind::InvalidDigit)),
    }
}

/// As `strconv.ParseInt`, with its error. With a radix of 0, a prefix such as `0x` or `0` selects
/// the radix, and underscores may separate digits.
pub(crate) fn parse_int(text: &str, radix: u32) -> Result<i64, String> {
    let parsed = if radix == 0 {
        let (sign, number) = text.split_at(usize::from(text.starts_with(['+', '-'])));
        let (digits, radix) = digits_and_radix(number);
        i64::from_str_radix(&format!("{sign}{digits}"), radix)
    } else {
        i64::from_str_radix(text, radix)
    };
    parsed.map_err(|error| parse_error("ParseInt", text, error.kind()))
}

/// As `strconv.ParseUint`, with its error, and with the same meaning of a radix of 0.
pub(crate) fn parse_uint(text: &str, radix: u32) -> Result<u64, String> {
    let (digits, radix) = if radix == 0 { digits_and_radix(text) } else { (text.into(), radix) };
    u64::from_str_radix(&digits, radix)
        .map_err(|error| parse_error("ParseUint", text, error.kind()))
}

fn digits_and_radix(number: &str) -> (String, u32) {
    let number = number.to_ascii_lowercase().replace('_', "");
    let prefixes = [("0x", 16), ("0o", 8), ("0b", 2)];
    match prefixes.iter().find(|(prefix, _)| number.starts_with(prefix)) {
        Some((prefix, radix)) => (number[prefix.len()..].to_owned(), *radix),
        None if number.starts_with('0') => (number, 8),
        None => (number, 10),
    }
}

fn parse_error(function: &str, text: &str, kind: &IntErrorKind) -> String {
    let problem = match kind {
        IntErrorKind::PosOverflow | IntErrorKind::NegOverflow => "value out of range",
        _ => "invalid syntax",
    };
    format!("strconv.{function}: parsing {}: {problem}", quote(text.as_bytes()))
}

/// As `time.ParseDuration`. A negative duration has already passed, so it becomes zero.
pub(crate) fn parse_duration(text: &str) -> Result<Duration, String> {
    let magnitude = text.strip_prefix('-').unwrap_or(text);
    match jangada_ops::parse_duration(magnitude) {
        Some(_) if text.starts_with('-') => Ok(Duration::ZERO),
        Some(duration) => Ok(duration),
        None if magnitude.parse::<u64>().is_ok() => {
            Err(format!("time: missing unit in duration {}", quote(text.as_bytes())))
        }
        None => Err(format!("time: invalid duration {}", quote(text.as_bytes()))),
    }
}

/// As `time.Duration` prints itself: `850µs`, `1.5ms`, `1m2.5s`.
pub(crate) fn duration_text(duration: Duration) -> String {
    let (hours, minutes) = (duration.as_secs() / 3600, duration.as_secs() / 60 % 60);
    let seconds = Duration::new(duration.as_secs() % 60, duration.subsec_nanos());
    match (hours, minutes) {
        _ if duration.is_zero() => "0s".to_owned(),
        // Below a minute, Rust chooses the same units and digits.
        (0, 0) => format!("{duration:?}"),
        (0, _) => format!("{minutes}m{}s", seconds.as_nanos() as f64 / 1e9),
        _ => format!("{hours}h{minutes}m{}s", seconds.as_nanos() as f64 / 1e9),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bytes_are_quoted_on_one_line_and_read_back() {
        let check = |bytes: &[u8], expect: &str| {
            assert_eq!(quote(bytes), expect);
            assert_eq!(unquote(&format!("{expect} rest")), Some((bytes.to_vec(), " rest")));
        };
        check(b"a \"b\" 'c'\\\n\x07", r#""a \"b\" 'c'\\\n\a""#);
        check(&[b'x', 0xff, 1, 0x7f], r#""x\xff\x01\x7f""#);
        check("\u{e9}e\u{301}".as_bytes(), "\"\u{e9}e\u{301}\"");
        check("\u{a0}\u{85}\u{e0001}".as_bytes(), r#""\u00a0\u0085\U000e0001""#);
    }

    #[test]
    fn malformed_literals_are_refused() {
        assert_eq!(unquote(r#""\101"`"#), Some((b"A".to_vec(), "`")));
        assert_eq!(unquote(r"`a\n`"), Some((br"a\n".to_vec(), "")));
        for text in ["a", "\"a", r#""\q""#, r#""\x1""#, r#""\777""#, r#""\ud800""#, "\"\\\u{e9}\""]
        {
            assert_eq!(unquote(text), None, "{text}");
        }
    }

    #[test]
    fn a_prefix_selects_the_radix_of_a_number() {
        let numbers = ["10", "0x10", "-0X1f", "010", "0b11", "1_000", "0", "+7"];
        let parsed = numbers.map(|text| parse_int(text, 0).expect("a number"));
        assert_eq!(parsed, [10, 16, -31, 8, 3, 1000, 0, 7]);
        let error = parse_int("0x10", 16).expect_err("the radix is fixed");
        assert_eq!(error, r#"strconv.ParseInt: parsing "0x10": invalid syntax"#);
    }

    #[test]
    fn durations_have_the_units_of_go() {
        for text in ["0s", "7ns", "850\u{b5}s", "1.5ms", "2s", "1m0.5s", "2h0m3s"] {
            assert_eq!(duration_text(parse_duration(text).expect("a duration")), text);
        }
    }
}
