//! The numbers, names and types of the fields of Kubernetes' objects.
//!
//! The test in `lab/suites/kubernetes/objects` generates `schema.txt`. Each line is one message:
//! its name, the `apiVersion/kind` under which it is stored or else `-`, and its fields. A field is
//! `NUMBER:NAME:TYPE`. An empty name stands for a message whose fields belong to the outer one. The
//! type begins with `[` for a list, `{` for a map, or `?` if its zero value means "not set".

use std::collections::HashMap;
use std::sync::LazyLock;

/// Each message's fields, still as text, by its name and by its `apiVersion/kind`.
static MESSAGES: LazyLock<HashMap<&str, &str>> = LazyLock::new(|| {
    let mut messages = HashMap::new();
    for line in include_str!("schema.txt").lines().filter(|line| !line.starts_with('#')) {
        let mut parts = line.splitn(3, ' ');
        let [name, kind, fields] = [(); 3].map(|()| parts.next().unwrap_or_default());
        messages.extend([(name, fields), (kind, fields)]);
    }
    messages
});

/// How often a field occurs.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Shape {
    One,
    /// Once, but it is left out if it is zero, false or empty.
    UnlessZero,
    List,
    Map,
}

pub(super) struct Field {
    pub(super) number: u32,
    pub(super) name: &'static str,
    pub(super) shape: Shape,
    /// A scalar's type, or the name of a message.
    pub(super) kind: &'static str,
}

/// The fields of a message, in the order in which Kubernetes prints them. A message that is not
/// known has none.
pub(super) fn fields_of(message: &str) -> Vec<Field> {
    let field = |text: &'static str| {
        let (number, rest) = text.split_once(':')?;
        let (name, kind) = rest.split_once(':')?;
        let (shape, kind) = match kind.split_at_checked(1)? {
            ("?", kind) => (Shape::UnlessZero, kind),
            ("[", kind) => (Shape::List, kind),
            ("{", kind) => (Shape::Map, kind),
            _ => (Shape::One, kind),
        };
        Some(Field { number: number.parse().ok()?, name, shape, kind })
    };
    MESSAGES
        .get(message)
        .into_iter()
        .flat_map(|fields| fields.split(' '))
        .filter_map(field)
        .collect()
}
