//! Strings, numbers and durations as Go's standard library reads and writes them.
//!
//! etcdctl is written in Go, so these forms are part of what its scripts write and parse.

use std::num::IntErrorKind;
use std::time::Duration;

use icu_properties::props::{EnumeratedProperty, GeneralCategory, GeneralCategoryGroup};
use jangada_text::ESCAPES;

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
            assert_eq!(
                jangada_text::unquote(&format!("{expect} rest")),
                Some((bytes.to_vec(), " rest"))
            );
        };
        check(b"a \"b\" 'c'\\\n\x07", r#""a \"b\" 'c'\\\n\a""#);
        check(&[b'x', 0xff, 1, 0x7f], r#""x\xff\x01\x7f""#);
        check("\u{e9}e\u{301}".as_bytes(), "\"\u{e9}e\u{301}\"");
        check("\u{a0}\u{85}\u{e0001}".as_bytes(), r#""\u00a0\u0085\U000e0001""#);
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
