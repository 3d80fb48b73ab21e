//! Compares two values by what their `Debug` prints, and names the field in which they differ.
//!
//! Serde is no help here. It omits the fields that a snapshot forgets, and shows a `HashSet` like a
//! `Vec`. `Debug` prints every field, and puts sets and maps in braces, but lists in brackets. So
//! the order within braces is ignored, and any other order counts.

use std::fmt::{self, Display};

/// A printed value, such as `Stock { tea: 3 }`, or one of its parts, such as `tea: 3`.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Default, Debug)]
pub struct Outline {
    /// The field's name or the map's key; empty for an element.
    label: String,
    /// The value's text without its parts: `Stock {}`.
    text: String,
    parts: Vec<Outline>,
}

/// The first place at which two outlines differ.
pub(crate) struct Difference {
    path: String,
    values: [String; 2],
    /// Whether two lists have the same elements.
    pub(crate) is_only_order: bool,
}

impl Outline {
    /// Parses any text, and leaves out the fields with these names.
    pub fn parse(mut text: &str, ignored: &[&str]) -> Outline {
        let mut parts = Vec::new();
        while !text.is_empty() {
            parts.extend(parse_parts(&mut text, ignored));
            text = text.get(1..).unwrap_or_default();
        }
        Outline { parts, ..Outline::default() }
    }

    pub(crate) fn difference(&self, other: &Outline) -> Option<Difference> {
        if self == other {
            return None;
        }
        let sorted = |outline: &Outline| {
            let mut parts = outline.parts.clone();
            parts.sort();
            parts
        };
        let is_only_order = self.text == other.text && sorted(self) == sorted(other);
        let values = [self, other].map(ToString::to_string);
        let mut pairs = self.parts.iter().zip(&other.parts);
        let place = pairs.position(|(own, other)| own != other);
        let place = place.unwrap_or(self.parts.len().min(other.parts.len()));
        if is_only_order || self.text != other.text {
            return Some(Difference { path: String::new(), values, is_only_order });
        }
        // Of two different keys, the lower one is missing on the other side.
        let parts = [self, other].map(|outline| outline.parts.get(place));
        let first = parts.into_iter().flatten().min()?;
        let parts = parts.map(|part| part.filter(|part| part.label == first.label));
        let mut difference = match parts {
            [Some(own), Some(other)] => own.difference(other)?,
            _ => {
                let values = parts.map(|part| part.map_or("missing".into(), ToString::to_string));
                Difference { path: String::new(), values, is_only_order }
            }
        };
        difference.path.insert_str(0, &self.step_to(first, place));
        Some(difference)
    }

    /// The path of a value or a key that prints as `word`.
    pub(crate) fn find(&self, word: &str) -> Option<String> {
        if self.text == word || self.label == word {
            return Some(String::new());
        }
        let mut parts = self.parts.iter().enumerate();
        parts
            .find_map(|(place, part)| part.find(word).map(|rest| self.step_to(part, place) + &rest))
    }

    /// How Rust code would reach a part.
    fn step_to(&self, part: &Outline, place: usize) -> String {
        match (&self.text[..], &part.label[..]) {
            ("[]", "") => format!("[{place}]"),
            ("" | "{}" | "Some()", "") => String::new(),
            (_, "") => format!(".{place}"),
            ("{}", key) => format!("[{key}]"),
            (_, field) => format!(".{field}"),
        }
    }
}

/// Parses parts up to a closing bracket, which stays in `rest`, or up to the end.
fn parse_parts(rest: &mut &str, ignored: &[&str]) -> Vec<Outline> {
    let (mut parts, mut part) = (Vec::new(), Outline::default());
    while !rest.is_empty() && !rest.starts_with([')', ']', '}']) {
        match take_token(rest) {
            "," => parts.push(std::mem::take(&mut part)),
            " " if part.text.is_empty() || rest.starts_with('}') => {}
            ":" if part.label.is_empty() && rest.starts_with(' ') => {
                part = Outline { label: part.to_string(), ..Outline::default() };
            }
            opening @ ("(" | "[" | "{") => {
                let mut inner = parse_parts(rest, ignored);
                if opening == "{" {
                    inner.sort();
                }
                part.parts.append(&mut inner);
                part.text.extend([opening, take_token(rest)]);
            }
            token => part.text += token,
        }
    }
    parts.extend(Some(part).filter(|last| *last != Outline::default()));
    parts.retain(|part| !ignored.contains(&&part.label[..]));
    parts
}

/// Takes a quoted string, a quoted punctuation mark, or else one character.
fn take_token<'a>(rest: &mut &'a str) -> &'a str {
    let length = match rest.as_bytes() {
        [b'"', quoted @ ..] => {
            let mut is_escaped = false;
            let end = quoted.iter().position(|byte| {
                let was_escaped = std::mem::take(&mut is_escaped);
                is_escaped = !was_escaped && *byte == b'\\';
                !was_escaped && *byte == b'"'
            });
            end.map_or(1, |end| end + 2)
        }
        [b'\'', _, b'\'', ..] => 3,
        _ => rest.chars().next().map_or(0, char::len_utf8),
    };
    let token;
    (token, *rest) = rest.split_at(length);
    token
}

/// Prints the value without its own label.
impl Display for Outline {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let closing = self.text.rfind([')', ']', '}']).unwrap_or(self.text.len());
        f.write_str(&self.text[..closing])?;
        for (place, part) in self.parts.iter().enumerate() {
            let comma = if place == 0 { "" } else { ", " };
            let colon = if part.label.is_empty() { "" } else { ": " };
            write!(f, "{comma}{}{colon}{part}", part.label)?;
        }
        f.write_str(&self.text[closing..])
    }
}

impl Difference {
    /// A sentence about a value with this name.
    pub(crate) fn describe(&self, name: &str) -> String {
        let Difference { path, values: [first, second], .. } = self;
        format!("`{name}{path}` is {first:.160} in the first, and {second:.160} in the second.")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn difference(one: &str, other: &str) -> Option<String> {
        let [one, other] = [one, other].map(|text| Outline::parse(text, &["cache"]));
        one.difference(&other).map(|found| format!("{} {}", found.path, found.values.join(" / ")))
    }

    #[test]
    fn the_order_within_braces_and_ignored_fields_do_not_count() {
        for (one, other) in [
            ("S { set: {1, 2}, cache: [1] }", "S { set: {2, 1}, cache: [] }"),
            (r#"{"}, \"": '{', "é\\": '"'}"#, r#"{"é\\": '"', "}, \"": '{'}"#),
            ("{[::1]:80: {1, 2}, (1, 2): {}}", "{(1, 2): {}, [::1]:80: {2, 1}}"),
        ] {
            assert_eq!(difference(one, other), None);
        }
    }

    #[test]
    fn a_difference_has_the_path_of_its_field() {
        for (one, other, expected) in [
            ("S { queue: [1, 2] }", "S { queue: [2, 1] }", ".queue [1, 2] / [2, 1]"),
            (r#"S({"a": T { n: 1 }})"#, r#"S({"a": T { n: 2 }})"#, r#".0["a"].n 1 / 2"#),
            ("{1: 5, 2: 6}", "{2: 6}", "[1] 5 / missing"),
            ("[1]", "[1, Some(2)]", "[1] missing / Some(2)"),
            ("a) \"b (c", "a) \"b (d", ".0 c / d"),
        ] {
            assert_eq!(difference(one, other).as_deref(), Some(expected));
        }
    }
}
