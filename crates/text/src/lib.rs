//! Turns the files that users write into text, and their data into text that a terminal may show.
//!
//! Editors add characters that nobody sees: a byte-order mark, carriage returns, a final line
//! break. Every reader of a text file goes through [`read`] or [`decode`], so no parser sees the
//! first two. This crate knows no format, and is not for secrets that are bytes.

mod quoted;
mod terminal;

use std::io;
use std::path::Path;

pub use quoted::{ESCAPES, unquote};
pub use terminal::escape_controls;

/// Bytes that are no text.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[error("it is neither UTF-8, nor UTF-16 with a byte-order mark; save it as UTF-8")]
pub struct NotText;

/// Why a text does not say clearly what the password is. No message quotes the password.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum UnclearPassword {
    /// A space or a tab at either end.
    #[error("the password begins or ends with a blank, which nobody would see; remove that")]
    Blank,
    /// A second line.
    #[error("the password has several lines; write it on one")]
    Lines,
    /// Such as an escape, or the zeros of UTF-16 without a byte-order mark.
    #[error("the password has a control character; remove that, and save the file as UTF-8")]
    Control,
}

/// Reads a text file as [`decode`] does.
///
/// # Errors
/// The file cannot be read, or is [`NotText`].
pub fn read(path: &Path) -> io::Result<String> {
    decode(&std::fs::read(path)?).map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))
}

/// Decodes UTF-8, or the encoding that a byte-order mark names. The text has no such mark, and its
/// lines end in line feeds.
///
/// # Errors
/// The bytes are malformed.
pub fn decode(bytes: &[u8]) -> Result<String, NotText> {
    match decode_and_check(bytes) {
        (text, false) => Ok(text),
        (_, true) => Err(NotText),
    }
}

/// As [`decode`], for formats whose comments may be in any encoding. Malformed bytes become
/// [`char::REPLACEMENT_CHARACTER`].
#[must_use]
pub fn decode_lossy(bytes: &[u8]) -> String {
    decode_and_check(bytes).0
}

/// Returns the password in a text, without the line breaks after it.
///
/// # Errors
/// A person who looks at the text would type another password.
pub fn password(text: &str) -> Result<&str, UnclearPassword> {
    let password = text.trim_end_matches('\n');
    if password.contains('\n') {
        return Err(UnclearPassword::Lines);
    }
    if password.trim() != password {
        return Err(UnclearPassword::Blank);
    }
    if password.contains(char::is_control) {
        return Err(UnclearPassword::Control);
    }
    Ok(password)
}

fn decode_and_check(bytes: &[u8]) -> (String, bool) {
    let (text, _, is_malformed) = encoding_rs::UTF_8.decode(bytes);
    (text.replace("\r\n", "\n"), is_malformed)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn marks_and_carriage_returns_are_removed() {
        let text = Ok("\u{e9}\n".to_owned());
        assert_eq!(decode(b"\xef\xbb\xbf\xc3\xa9\r\n"), text);
        assert_eq!(decode(b"\xff\xfe\xe9\0\r\0\n\0"), text);
        assert_eq!(decode(b"\xe9\n"), Err(NotText));
        assert_eq!(decode_lossy(b"\xe9\r\n"), "\u{fffd}\n");
    }

    #[test]
    fn a_password_with_invisible_characters_is_refused() {
        assert_eq!(password("a b\n\n"), Ok("a b"));
        assert_eq!(password("a \n"), Err(UnclearPassword::Blank));
        assert_eq!(password("\u{a0}a"), Err(UnclearPassword::Blank));
        assert_eq!(password("a\nb"), Err(UnclearPassword::Lines));
        assert_eq!(password("a\0b\0"), Err(UnclearPassword::Control));
    }
}
