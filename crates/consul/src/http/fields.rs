//! Reads the JSON of a request as leniently as Consul does.
//!
//! Clients rely on this leniency: names ignore case and underscores, `null` stands for a missing
//! field, and a duration is a string or a number of nanoseconds. A derived parser could express
//! none of these rules.

use std::time::Duration;

use http::StatusCode;
use serde_json::{Map, Value};

use crate::error::{Error, Result};
use crate::state::records::Labels;
use crate::storage::count_json_values;

/// The most values in a body. A value of three bytes can take hundreds once it is parsed. The
/// largest registration of Go's client has a third of this.
const VALUES_MAX: usize = 16 << 10;

/// Parses a body as JSON. An empty body counts as `null`.
pub(crate) fn parse(body: &[u8]) -> Result<Value> {
    if body.trim_ascii().is_empty() {
        return Ok(Value::Null);
    }
    if count_json_values(body) > VALUES_MAX {
        let text = format!("Request decode failed: the body has more than {VALUES_MAX} values");
        return Err(Error::Refused(StatusCode::PAYLOAD_TOO_LARGE, text));
    }
    serde_json::from_slice(body)
        .map_err(|error| Error::bad_request(format!("Request decode failed: {error}")))
}

/// The fields of a JSON object. A missing object has no fields. The typed getters return their
/// type's empty or zero value for a missing field, and an error for a field of another type.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Fields<'a>(Option<&'a Map<String, Value>>);

impl<'a> Fields<'a> {
    /// Returns the fields of `value`, which must be an object or `null`. `what` names the value in
    /// the error.
    pub(crate) fn of(value: &'a Value, what: &str) -> Result<Fields<'a>> {
        match value {
            Value::Null => Ok(Fields(None)),
            Value::Object(fields) => Ok(Fields(Some(fields))),
            _ => Err(wrong_type(what, "an object")),
        }
    }

    /// Returns all fields, with their names as the client has written them.
    pub(crate) fn entries(self) -> impl Iterator<Item = (&'a String, &'a Value)> {
        self.0.into_iter().flatten()
    }

    /// Returns the first field called `name` that is not `null`, ignoring case and underscores.
    pub(crate) fn get(self, name: &str) -> Option<&'a Value> {
        let mut given = self.entries().filter(|(_, value)| !value.is_null());
        given.find(|(own, _)| is_same_name(own, name)).map(|(_, value)| value)
    }

    /// Whether a field has a value other than its type's zero value. Go's clients send zero values
    /// for all fields that they do not use, so mere presence means nothing.
    pub(crate) fn is_set(self, name: &str) -> bool {
        self.get(name).is_some_and(is_set)
    }

    /// Whether no field is set.
    pub(crate) fn is_blank(self) -> bool {
        !self.entries().any(|(_, value)| is_set(value))
    }

    pub(crate) fn object(self, name: &str) -> Result<Fields<'a>> {
        self.get(name).map_or(Ok(Fields(None)), |value| Fields::of(value, name))
    }

    pub(crate) fn objects(self, name: &str) -> Result<Vec<Fields<'a>>> {
        let items = self.get(name).map_or(Ok(&[][..]), |value| array_of(value, name))?;
        items.iter().map(|value| Fields::of(value, name)).collect()
    }

    pub(crate) fn text(self, name: &str) -> Result<String> {
        self.get(name).map_or(Ok(String::new()), |value| text_of(value, name))
    }

    /// Returns the first of the fields `names` that is set, or an empty string if none is.
    pub(crate) fn first_text(self, names: &[&str]) -> Result<String> {
        names
            .iter()
            .find(|name| self.is_set(name))
            .map_or(Ok(String::new()), |name| self.text(name))
    }

    pub(crate) fn texts(self, name: &str) -> Result<Vec<String>> {
        self.get(name).map_or(Ok(Vec::new()), |value| texts_of(value, name))
    }

    /// Returns an object whose values are strings, or `None` if it is missing or empty.
    pub(crate) fn labels(self, name: &str) -> Result<Option<Labels>> {
        let entry = |(key, value): (&String, &Value)| Ok((key.clone(), text_of(value, name)?));
        let labels: Labels = self.object(name)?.entries().map(entry).collect::<Result<_>>()?;
        Ok(Some(labels).filter(|labels| !labels.is_empty()))
    }

    pub(crate) fn flag(self, name: &str) -> Result<bool> {
        self.get(name).map_or(Ok(false), |value| {
            value.as_bool().ok_or_else(|| wrong_type(name, "true or false"))
        })
    }

    pub(crate) fn number<T: TryFrom<u64> + Default>(self, name: &str) -> Result<T> {
        let Some(value) = self.get(name) else { return Ok(T::default()) };
        let number = value.as_u64().and_then(|number| number.try_into().ok());
        number.ok_or_else(|| {
            wrong_type(name, "a whole number that is neither negative nor too large")
        })
    }

    /// Returns a duration that is given as a string such as `10s`, or as nanoseconds. A missing
    /// field gives zero.
    pub(crate) fn duration(self, name: &str) -> Result<Duration> {
        let duration = match self.get(name) {
            None => Some(Duration::ZERO),
            Some(Value::String(text)) if text.is_empty() => Some(Duration::ZERO),
            Some(Value::String(text)) => jangada_ops::parse_duration(text),
            Some(value) => {
                value.as_i64().and_then(|nanos| nanos.try_into().ok()).map(Duration::from_nanos)
            }
        };
        duration.ok_or_else(|| wrong_type(name, "a duration such as \"10s\""))
    }
}

/// Converts an array of strings. `name` names the value in the error.
pub(crate) fn texts_of(value: &Value, name: &str) -> Result<Vec<String>> {
    array_of(value, name)?.iter().map(|value| text_of(value, name)).collect()
}

fn array_of<'a>(value: &'a Value, name: &str) -> Result<&'a [Value]> {
    match value {
        Value::Null => Ok(&[]),
        Value::Array(items) => Ok(items),
        _ => Err(wrong_type(name, "an array")),
    }
}

pub(super) fn is_same_name(one: &str, other: &str) -> bool {
    normalised(one).eq(normalised(other))
}

/// Returns the bytes by which names are compared: in lower case, and without underscores.
fn normalised(name: &str) -> impl Iterator<Item = u8> {
    name.bytes().filter(|byte| *byte != b'_').map(|byte| byte.to_ascii_lowercase())
}

/// Whether a value differs from its type's zero value. An object is set if any of its fields is.
pub(super) fn is_set(value: &Value) -> bool {
    match value {
        Value::Null => false,
        Value::Bool(flag) => *flag,
        Value::Number(number) => number.as_u64() != Some(0),
        Value::String(text) => !text.is_empty(),
        Value::Array(items) => !items.is_empty(),
        Value::Object(fields) => fields.values().any(is_set),
    }
}

fn text_of(value: &Value, name: &str) -> Result<String> {
    match value {
        Value::Null => Ok(String::new()),
        Value::String(text) => Ok(text.clone()),
        _ => Err(wrong_type(name, "text")),
    }
}

fn wrong_type(name: &str, expected: &str) -> Error {
    Error::bad_request(format!("Request decode failed: {name} must be {expected}"))
}
