//! Text in quotes, with the escapes of Go. etcdctl's transactions and HCL both have it.

/// The characters that Go escapes with a letter.
pub const ESCAPES: [(char, u8); 9] = [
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

/// Reads the string literal at the start of `text`, in double quotes or backquotes. Also returns
/// the rest of `text`.
#[must_use]
pub fn unquote(text: &str) -> Option<(Vec<u8>, &str)> {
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn malformed_literals_are_refused() {
        assert_eq!(unquote(r#""\101"`"#), Some((b"A".to_vec(), "`")));
        assert_eq!(unquote(r"`a\n`"), Some((br"a\n".to_vec(), "")));
        for text in ["a", "\"a", r#""\q""#, r#""\x1""#, r#""\777""#, r#""\ud800""#, "\"\\\u{e9}\""]
        {
            assert_eq!(unquote(text), None, "{text}");
        }
    }
}
