//! Parses the parameters in the query string of a request's URL.

use std::str::FromStr;
use std::time::Duration;

use http::{HeaderMap, Uri};

use crate::error::{Error, Result};
use crate::member::{Consistency, Wait};
use crate::queries::NodeFilter;
use crate::settings::Settings;

/// How long a blocking query without the parameter `wait` waits, as in Consul.
const WAIT_DEFAULT: Duration = Duration::from_secs(5 * 60);
/// The longest wait that a blocking query can ask for, as in Consul.
const WAIT_MAX: Duration = Duration::from_secs(10 * 60);

/// The parameters that the routes read, where Consul reads them.
const HONOURED: &str = "acquire cas consistent datacenter dc enable filter flags format hash index \
    keys max_stale node-meta note passing pretty raw reason recurse release replace-existing-checks \
    separator seperator stale tag token wait";

/// The parameters that select what Jangada lacks, unless they have a neutral value.
const SCOPES: &str = "ap ns partition peer sameness-group segment connect ingress wan";

/// The values with which those select nothing, or everything.
const NEUTRAL: [&str; 6] = ["", "default", "*", "_all", "0", "false"];

/// The headers that stand for the parameters `ns` and `partition`.
pub(crate) const SCOPE_HEADERS: [&str; 2] = ["x-consul-namespace", "x-consul-partition"];

/// The parameters that can change neither a result nor a protection.
const IGNORED: [&str; 8] = [
    // They allow an older answer than the one that is given.
    "cached",
    "leader",
    // It sorts by network coordinates, and Consul too leaves the order open for nodes without any.
    "near",
    // There are no config entries to merge.
    "merge-central-config",
    // `force-leave` always removes the node.
    "prune",
    // Go's client sends these with any request, but they concern only the keys of gossip.
    "relay-factor",
    "local-only",
    // Scripts in browsers add it to get past caches.
    "_",
];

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

    /// Refuses the unsupported parameters and `headers` that select data: another datacenter, a
    /// namespace and the like. Ignoring them would give the client a wrong answer.
    pub(super) fn check_scope(&self, headers: &HeaderMap, settings: &Settings) -> Result<()> {
        // As in Consul, the long name outranks the short one.
        let long_name = self.get("datacenter").filter(|name| !name.is_empty());
        check_datacenter(long_name.or(self.get("dc")).unwrap_or_default(), settings)?;

        let of_headers = SCOPE_HEADERS.iter().flat_map(|name| headers.get_all(*name));
        let of_headers = of_headers.map(|value| value.to_str().unwrap_or("?"));
        let mut scopes = SCOPES.split(' ').flat_map(|name| self.all(name)).chain(of_headers);
        match scopes.all(|value| NEUTRAL.contains(&value)) {
            true => Ok(()),
            false => Err(Error::unsupported(
                "namespaces, partitions, peers, the WAN or the service mesh",
            )),
        }
    }

    /// Refuses a parameter that Consul does not have. Consul ignores it, but a misspelt `cas` would
    /// make a write unconditional.
    pub(super) fn check_names(&self) -> Result<()> {
        let known = HONOURED.split(' ').chain(SCOPES.split(' ')).chain(IGNORED);
        let is_known = |name: &str| name.is_empty() || known.clone().any(|own| own == name);
        match self.0.iter().find(|(name, _)| !is_known(name)) {
            Some((name, _)) => Err(Error::bad_request(format!("Unknown parameter {name:?}"))),
            None => Ok(()),
        }
    }

    pub(crate) fn consistency(&self) -> Result<Consistency> {
        let invalid = || Error::bad_request("Invalid max_stale value");
        let age_max = self.get("max_stale").filter(|text| !text.is_empty());
        let age_max = age_max.map(|text| jangada_ops::parse_duration(text).ok_or_else(invalid));
        let consistency = match age_max.transpose()?.filter(|age| !age.is_zero()) {
            Some(age_max) => Consistency::NoOlderThan(age_max),
            // Consul takes even `stale=false` for true.
            None if self.flag("stale").is_ok_and(|is_on| is_on != Some(true)) => {
                Consistency::Linearizable
            }
            None => Consistency::Stale,
        };
        if consistency != Consistency::Linearizable && self.has("consistent") {
            return Err(Error::bad_request(
                "Cannot specify ?stale with ?consistent, conflicting semantics.",
            ));
        }
        Ok(consistency)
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
