//! Splits a line of standard input into words, for the transactions of `jangada` and `etcdctl`, and
//! for `etcdctl watch -i`.

use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt;

/// Splits a line at white space, as etcdctl does. Only a quote at the start of a word groups words,
/// so that JSON without blanks needs none. Double quotes have the escapes of Go.
///
/// # Errors
/// What is wrong with a quoted word. etcdctl would store another value than the one that was meant.
pub(crate) fn split(line: &[u8]) -> Result<Vec<OsString>, &'static str> {
    let mut words = Vec::new();
    let mut rest = line.trim_ascii_start();
    while let Some(first) = rest.first() {
        let length = match first {
            b'"' | b'\'' => quoted_length(rest).ok_or("a quote does not end")?,
            _ => rest.iter().position(u8::is_ascii_whitespace).unwrap_or(rest.len()),
        };
        let (word, after) = rest.split_at(length);
        if after.first().is_some_and(|next| !next.is_ascii_whitespace()) {
            return Err("a closing quote must end its word");
        }

        words.push(OsString::from_vec(match first {
            b'\'' => word[1..length - 1].to_vec(),
            b'"' => unquote(word)
                .ok_or("invalid syntax: text in double quotes must be UTF-8, with Go's escapes")?,
            _ => word.to_vec(),
        }));
        rest = after.trim_ascii_start();
    }
    Ok(words)
}

fn unquote(word: &[u8]) -> Option<Vec<u8>> {
    Some(jangada_text::unquote(str::from_utf8(word).ok()?)?.0)
}

/// The length of the quoted word at the start of `text`, with its quotes.
fn quoted_length(text: &[u8]) -> Option<usize> {
    let quote = text[0];
    let mut place = 1;
    while *text.get(place)? != quote {
        place += if quote == b'"' && text[place] == b'\\' { 2 } else { 1 };
    }
    Some(place + 1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_quote_at_the_start_of_a_word_groups_words() {
        let check = |text: &str, expect: &[&str]| {
            assert_eq!(split(text.as_bytes()).expect("a good line"), expect, "{text}");
        };
        check(r#"put  "a \"b\"\n" 'c \n'"#, &["put", "a \"b\"\n", r"c \n"]);
        check(r#"put k {"port":80}"#, &["put", "k", r#"{"port":80}"#]);
        check(r#" put "" "#, &["put", ""]);
    }

    #[test]
    fn a_word_that_could_be_misread_is_refused() {
        for text in [&br#"put "\q""#[..], br#"put k "open"#, br#"put "a"b"#, b"put \"\xff\""] {
            assert!(split(text).is_err(), "{}", text.escape_ascii());
        }
    }
}
