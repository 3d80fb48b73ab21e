//! Shows what a client has chosen, such as a key, so that it can neither forge nor flood a line.

use std::fmt::{self, Display};

use serde::{Serialize, Serializer};

/// Where a key, a name or a path is cut off. A client could otherwise rotate away the whole log
/// with a few hundred requests.
const TEXT_BYTES_MAX: usize = 1024;

/// A key or a name, as a string. Bytes that are not UTF-8 appear as `\xff`, a backslash as two,
/// and a text that was cut off ends in `\...`.
#[derive(Debug)]
pub struct Text(Box<[u8]>);

impl Text {
    /// Copies the text, because a request's buffer must not stay alive for its key's sake.
    #[must_use]
    pub fn of(bytes: &[u8]) -> Text {
        Text(bytes[..bytes.len().min(TEXT_BYTES_MAX + 1)].into())
    }
}

impl Display for Text {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (head, rest) = self.0.split_at(self.0.len().min(TEXT_BYTES_MAX));
        for chunk in head.utf8_chunks() {
            let mut valid = chunk.valid();
            while let Some((at, special)) = valid.match_indices(is_special).next() {
                f.write_str(&valid[..at])?;
                match special {
                    "\\" => f.write_str(r"\\")?,
                    _ => write_bytes(f, special.as_bytes())?,
                }
                valid = &valid[at + special.len()..];
            }
            f.write_str(valid)?;
            write_bytes(f, chunk.invalid())?;
        }
        if rest.is_empty() { Ok(()) } else { f.write_str("\\...") }
    }
}

/// Whether a character is escaped although JSON allows it. Some readers end a line at these, and a
/// terminal may obey them.
fn is_special(character: char) -> bool {
    matches!(character, '\\' | '\u{7f}'..='\u{9f}' | '\u{2028}' | '\u{2029}')
}

fn write_bytes(f: &mut fmt::Formatter<'_>, bytes: &[u8]) -> fmt::Result {
    bytes.iter().try_for_each(|byte| write!(f, "\\x{byte:02x}"))
}

impl Serialize for Text {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn different_keys_are_shown_differently_up_to_a_length() {
        let escaped = |key: &[u8]| Text::of(key).to_string();
        assert_eq!(escaped("/s\u{e3}o".as_bytes()), "/s\u{e3}o");
        assert_eq!(escaped(b"a\xffb"), r"a\xffb");
        assert_eq!(escaped(br"a\xffb"), r"a\\xffb");
        assert_eq!(escaped("a\u{2028}b".as_bytes()), r"a\xe2\x80\xa8b");
        let longest = "k".repeat(TEXT_BYTES_MAX);
        assert_eq!(escaped(longest.as_bytes()), longest);
        assert_eq!(escaped(longest.repeat(2).as_bytes()), longest + r"\...");
    }
}
