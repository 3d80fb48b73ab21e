//! The environment variables that stand for connection options.

use crate::go;

/// The variables that are true or false.
const SWITCHES: [&str; 3] =
    ["INSECURE_TRANSPORT", "INSECURE_SKIP_TLS_VERIFY", "INSECURE_DISCOVERY"];

/// The variable with Jangada's prefix, or else with etcdctl's. A blank one counts as unset.
pub(super) fn text(name: &str) -> Option<String> {
    ["JANGADA_", "ETCDCTL_"]
        .iter()
        .filter_map(|prefix| std::env::var(format!("{prefix}{name}")).ok())
        .find(|value| !value.trim().is_empty())
}

/// One of the [`SWITCHES`], in any spelling that etcdctl accepts.
pub(super) fn switch(name: &str) -> Option<bool> {
    go::parse_bool(text(name)?.trim()).ok()
}

/// Fails if a switch has another value, because its default is the less secure choice.
pub(super) fn check_switches() -> Result<(), String> {
    match SWITCHES.into_iter().find(|name| text(name).is_some() && switch(name).is_none()) {
        Some(name) => Err(format!("JANGADA_{name} or ETCDCTL_{name} must be true or false")),
        None => Ok(()),
    }
}
