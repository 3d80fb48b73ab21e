//! Parses the parameters in the query string of a request's URL.

use std::str::FromStr;
use std::time::Duration;

use http::Uri;

use crate::error::{Error, Result};
use crate::member::{Consistency, Wait};
use crate::queries::NodeFilter;
use crate::settings::Settings;

/// How long a blocking query without the parameter `wait` waits, as in Consul.
const WAIT_DEFAULT: Duration = Duration::from_secs(5 * 60);
/// The longest wait that a blocking query can ask for, as in Consul.
const WAIT_MAX: Duration = Duration::from_secs(10 * 60);

/// The decoded names and values, in the order of the URL. A name may occur several times.
pub(crate) struct Parameters(Vec<(String, String)>);

impl Parameters {
    pub(crate) fn of(uri: &Uri) -> Parameters {
        let query = uri.query().unwrap_or_default().as_bytes();
        Parameters(url::form_urlencoded::parse(query).into_owned().collect())
    }

    pub(super) fn all(&self, name: &'static str) -> impl Iterator<Item = &str> {
        self.0.iter().filter(move |(own, _)| own == name).map(|(_, value)| value.as_str())
    }

    pub(super) fn get(&self, name: &'static str) -> Option<&str> {
        self.all(name).next()
    }

    pub(crate) fn has(&self, name: &'static str) -> bool {
        self.get(name).is_some()
    }

    /// Returns the parameter's value, or an empty string if the parameter is missing.
    pub(super) fn text(&self, name: &'static str) -> String {
        self.get(name).unwrap_or_default().to_owned()
    }

    pub(super) fn number<T: FromStr>(&self, name: &'static str) -> Result<Option<T>> {
        let invalid = |_| Error::bad_request(format!("Invalid {name}: it must be a whole number"));
        self.get(name).map(|text| text.parse().map_err(invalid)).transpose()
    }

    /// Parses a boolean in any spelling that Go accepts. A name without a value, such as
    /// `?passing`, means true.
    pub(super) fn flag(&self, name: &'static str) -> Result<Option<bool>> {
        self.get(name)
            .map(|text| match text {
                "" | "1" | "t" | "T" | "true" | "True" | "TRUE" => Ok(true),
                "0" | "f" | "F" | "false" | "False" | "FALSE" => Ok(false),
                _ => Err(Error::bad_request(format!("Invalid value for ?{name}"))),
            })
            .transpose()
    }

    /// Refuses the unsupported parameters that select data: another datacenter, a namespace
    /// and the like. Ignoring them would give the client a wrong answer.
    pub(super) fn check_scope(&self, settings: &Settings) -> Result<()> {
        check_datacenter(&self.text("dc"), settings)?;
        let names_other = |name| self.all(name).any(|value| !matches!(value, "" | "default" | "*"));
        match ["ns", "partition", "peer", "sameness-group"].into_iter().any(names_other) {
            true => Err(Error::unsupported("namespaces, partitions or peers")),
            false => Ok(()),
        }
    }

    pub(super) fn consistency(&self) -> Result<Consistency> {
        match (self.has("stale"), self.has("consistent")) {
            (true, true) => Err(Error::bad_request(
                "Cannot specify ?stale with ?consistent, conflicting semantics.",
            )),
            (true, false) => Ok(Consistency::Stale),
            (false, _) => Ok(Consistency::Linearizable),
        }
    }

    /// Returns the index and the timeout of a blocking query, or `None` if the query is to be
    /// answered at once. The parameter `hash` stands for `index`, because a `ContentHash` is an
    /// index here.
    pub(crate) fn wait(&self) -> Result<Option<Wait>> {
        let timeout = match self.get("wait").filter(|text| !text.is_empty()) {
            Some(text) => jangada_ops::parse_duration(text)
                .ok_or_else(|| Error::bad_request("Invalid wait time"))?,
            None => Duration::ZERO,
        };
        let timeout = if timeout.is_zero() { WAIT_DEFAULT } else { timeout.min(WAIT_MAX) };
        let index = match self.get("index").filter(|text| !text.is_empty()) {
            Some(text) => text.parse::<u64>().map_err(|_| Error::bad_request("Invalid index"))?,
            None => self.get("hash").and_then(|hash| hash.parse().ok()).unwrap_or(0),
        };
        Ok((index > 0).then(|| Wait { index: i64::try_from(index).unwrap_or(i64::MAX), timeout }))
    }

    /// Returns the filter that the parameters `node-meta=KEY:VALUE` describe.
    pub(super) fn node_filter(&self) -> NodeFilter {
        let pairs = self.all("node-meta").map(|pair| pair.split_once(':').unwrap_or((pair, "")));
        NodeFilter(pairs.map(|(key, value)| (key.to_owned(), value.to_owned())).collect())
    }
}

/// Fails with Consul's error unless `name` is empty or names this datacenter.
pub(super) fn check_datacenter(name: &str, settings: &Settings) -> Result<()> {
    match name.is_empty() || name.eq_ignore_ascii_case(&settings.datacenter) {
        true => Ok(()),
        false => Err(Error::failed("No path to datacenter")),
    }
}
