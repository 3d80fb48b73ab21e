//! Turns member IDs into `m1 (8211f1d0f64f3269)` in log lines, because operators know members by
//! name.
//!
//! The table is global, as the log is. Removed members stay in it, because later lines may mention
//! them.

use std::collections::BTreeMap;
use std::sync::{PoisonError, RwLock};

static NAMES: RwLock<BTreeMap<u64, String>> = RwLock::new(BTreeMap::new());

/// Remembers names by member ID. It ignores an empty name, which is not published yet.
pub fn learn<'a>(members: impl IntoIterator<Item = (u64, &'a str)>) {
    for (id, name) in members.into_iter().filter(|(_, name)| !name.is_empty()) {
        let known =
            NAMES.read().unwrap_or_else(PoisonError::into_inner).get(&id) == Some(&name.into());
        if !known {
            NAMES.write().unwrap_or_else(PoisonError::into_inner).insert(id, name.to_owned());
        }
    }
}

/// A member's name, or its ID in hexadecimal while the name is unknown.
pub fn name_of(id: u64) -> String {
    let names = NAMES.read().unwrap_or_else(PoisonError::into_inner);
    names.get(&id).cloned().unwrap_or_else(|| format!("{id:x}"))
}

/// The text with names; `None` if it has no known ID.
#[must_use]
pub fn add_names(text: &str) -> Option<String> {
    // IDs are hashes, and rarely have fewer digits.
    const DIGITS: std::ops::RangeInclusive<usize> = 12..=16;
    if text.len() < *DIGITS.start() {
        return None;
    }
    let names = NAMES.read().unwrap_or_else(PoisonError::into_inner);
    let is_boundary = |letter: char| letter.is_whitespace() || ",;:()".contains(letter);
    let mut named = String::new();
    let mut has_names = false;
    for piece in text.split_inclusive(is_boundary) {
        let word = piece.trim_end_matches(is_boundary);
        // Keeps the plain ID in a command that operators copy.
        let is_plain = ["(", "jangada member remove ", "jangada member replace "]
            .iter()
            .any(|end| named.ends_with(end));
        let id = Some(word).filter(|word| DIGITS.contains(&word.len()) && !is_plain);
        let name = id.and_then(|id| names.get(&u64::from_str_radix(id, 16).ok()?));
        match name {
            Some(name) => {
                has_names = true;
                named.push_str(&format!("{name} ({word}){}", &piece[word.len()..]));
            }
            None => named.push_str(piece),
        }
    }
    has_names.then_some(named)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn known_member_ids_are_shown_with_names() {
        let (known, unknown) = (0x8211_f1d0_f64f_3269, 0x91bc_3c39_8fb3_c146);
        learn([(known, "m1"), (unknown, "")]);
        assert_eq!((name_of(known), name_of(unknown)), ("m1".into(), "91bc3c398fb3c146".into()));
        let check = |text: &str, expected: Option<&str>| {
            assert_eq!(add_names(text).as_deref(), expected, "{text}");
        };
        check("8211f1d0f64f3269", Some("m1 (8211f1d0f64f3269)"));
        let two = "8211f1d0f64f3269, 91bc3c398fb3c146: gone";
        check(two, Some("m1 (8211f1d0f64f3269), 91bc3c398fb3c146: gone"));
        check("m1 (8211f1d0f64f3269)", None);
        check("/data/8211f1d0f64f3269", None);
        check("(jangada member remove 8211f1d0f64f3269)", None);
        check("ready to serve client requests", None);
    }
}
