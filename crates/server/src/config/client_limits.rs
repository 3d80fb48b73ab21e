//! The flags `--client-memory`, `--client-threads`, `--client-connections` and `--client-rates`.

use std::collections::BTreeMap;
use std::num::NonZeroU32;

use jangada_listen::Limits;

use super::error::ConfigError;
use super::settings::Settings;
use super::value::size_text;

/// The totals that all clients share. `None` leaves a total to follow from the machine.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ClientLimits {
    /// Memory for calls, watchers, requests and responses, in bytes.
    pub memory_bytes: Option<usize>,
    /// The threads that serve clients.
    pub threads: Option<usize>,
    /// The most open connections.
    pub connections: Option<usize>,
    /// Requests per second on this member, by user or certificate name.
    pub rates: BTreeMap<String, NonZeroU32>,
}

impl ClientLimits {
    pub(super) fn from_settings(settings: &Settings) -> Result<ClientLimits, ConfigError> {
        let total = |name| {
            let total = usize::try_from(settings.integer(name)).unwrap_or(usize::MAX);
            (total > 0).then_some(total)
        };
        let invalid = |name, value: String, expected: String| ConfigError::InvalidValue {
            name,
            source: settings.source(name),
            value,
            expected,
        };
        let memory_bytes = total("client-memory");
        if let Some(bytes) = memory_bytes.filter(|bytes| *bytes < Limits::MEMORY_BYTES_MIN) {
            let expected = format!("0, or at least {}", size_text(Limits::MEMORY_BYTES_MIN as u64));
            return Err(invalid("client-memory", size_text(bytes as u64), expected));
        }
        let mut rates = BTreeMap::new();
        for item in settings.list("client-rates") {
            let invalid = |expected: String| invalid("client-rates", item.clone(), expected);
            let expected = "a name, = and a whole number above 0, such as ada=100";
            let (name, rate) = rate(item).ok_or_else(|| invalid(expected.to_owned()))?;
            if rates.contains_key(&name) {
                return Err(invalid(format!("one rate for each name, and {name} has two")));
            }
            rates.insert(name, rate);
        }
        Ok(ClientLimits {
            memory_bytes,
            threads: total("client-threads"),
            connections: total("client-connections"),
            rates,
        })
    }
}

/// Parses `NAME=RATE`. The name of a certificate may itself contain `=`.
fn rate(item: &str) -> Option<(String, NonZeroU32)> {
    let (name, rate) = item.rsplit_once('=').filter(|(name, _)| !name.is_empty())?;
    Some((name.to_owned(), rate.parse().ok()?))
}
