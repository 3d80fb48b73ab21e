//! Decides by their prefixes which keys the audit log covers.

/// The keys whose changes are recorded: those with an included prefix and no excluded one.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Prefixes {
    /// Empty for all keys.
    pub included: Vec<Vec<u8>>,
    /// These take precedence.
    pub excluded: Vec<Vec<u8>>,
}

impl Prefixes {
    /// Whether a change of this key is recorded.
    #[must_use]
    pub fn covers_key(&self, key: &[u8]) -> bool {
        let has_one_of =
            |prefixes: &[Vec<u8>]| prefixes.iter().any(|prefix| key.starts_with(prefix));
        (self.included.is_empty() || has_one_of(&self.included)) && !has_one_of(&self.excluded)
    }

    /// Whether a change of the keys from `start` up to `end`, or without an end, is recorded. That
    /// is so if any of them could be covered, or a wide deletion would escape the log.
    #[must_use]
    pub fn covers_range(&self, start: &[u8], end: Option<&[u8]>) -> bool {
        let overlaps = |prefix: &Vec<u8>| {
            let begins_in_time = start < prefix.as_slice() || start.starts_with(prefix);
            begins_in_time && end.is_none_or(|end| prefix.as_slice() < end)
        };
        let contains = |prefix: &Vec<u8>| {
            let ends_within =
                |end: &[u8]| end_of(prefix).is_none_or(|prefix_end| end <= prefix_end.as_slice());
            start.starts_with(prefix) && end.is_some_and(ends_within)
        };
        (self.included.is_empty() || self.included.iter().any(overlaps))
            && !self.excluded.iter().any(contains)
    }
}

/// The first key after all those with this prefix, if there is one.
fn end_of(prefix: &[u8]) -> Option<Vec<u8>> {
    let last = prefix.iter().rposition(|byte| *byte < u8::MAX)?;
    Some([&prefix[..last], &[prefix[last] + 1]].concat())
}
