//! Makes users' bytes harmless on a terminal.

use std::fmt::Write;

/// Returns `bytes` as text that cannot drive a terminal: control characters other than line feeds
/// and tabs are escaped, and so are bytes that are not UTF-8. Valid JSON stays valid.
#[must_use]
pub fn escape_controls(bytes: &[u8]) -> String {
    let mut text = String::with_capacity(bytes.len());
    for chunk in bytes.utf8_chunks() {
        for letter in chunk.valid().chars() {
            let code = u32::from(letter);
            let written = match letter {
                '\n' | '\t' => text.write_char(letter),
                ..' ' => write!(text, "\\x{code:02x}"),
                _ if letter.is_control() => write!(text, "\\u{code:04x}"),
                _ => text.write_char(letter),
            };
            written.expect("a string takes any text");
        }
        text.extend(chunk.invalid().escape_ascii().map(char::from));
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_line_feeds_and_tabs_stay_control_characters() {
        assert_eq!(escape_controls("a\t\u{e9}\n".as_bytes()), "a\t\u{e9}\n");
        assert_eq!(escape_controls(b"\x1b[2J\r\x07\x9b"), r"\x1b[2J\x0d\x07\x9b");
        assert_eq!(escape_controls("\u{7f}\u{9b}".as_bytes()), r"\u007f\u009b");
    }
}
