//! etcd's `--feature-gates`. All but one concern mechanisms that are always on here, or absent.

use std::net::IpAddr;

use super::error::ConfigError;
use super::setting::Kind;
use super::settings::Settings;
use super::value::Value;
use super::warning::Warning;

const LOCAL_ADDRESS: &str = "SetMemberLocalAddr";

/// The gates of etcd 3.6 and 3.7.
const GATES: [&str; 11] = [
    "AllAlpha",
    "AllBeta",
    "CompactHashCheck",
    "FastLeaseKeepAlive",
    "InitialCorruptCheck",
    "LeaseCheckpoint",
    "LeaseCheckpointPersist",
    "PriorityRequest",
    LOCAL_ADDRESS,
    "StopGRPCServiceOnDefrag",
    "TxnModeWriteWithSharedBuffer",
];

/// Validates all gates. With `SetMemberLocalAddr`, returns the first advertised IP address, and a
/// loopback address only if there is no other.
pub(super) fn peer_source_address(
    settings: &Settings,
    warnings: &mut Vec<Warning>,
) -> Result<Option<IpAddr>, ConfigError> {
    let name = "feature-gates";
    let source = settings.source(name);
    let gates = settings.list(name).iter().map(|text| {
        parse(text).ok_or_else(|| {
            let expected = format!("NAME=true or NAME=false for {}", GATES.join(", "));
            ConfigError::InvalidValue { name, source, value: text.clone(), expected }
        })
    });
    let gates: Vec<(&str, bool)> = gates.collect::<Result<_, _>>()?;
    let last = |name| gates.iter().rfind(|(gate, _)| *gate == name).map(|(_, is_on)| *is_on);
    let is_on = last(LOCAL_ADDRESS).or(last("AllAlpha"));
    let is_on = is_on.unwrap_or(settings.flag("experimental-set-member-localaddr"));
    let urls = settings.urls("initial-advertise-peer-urls").iter();
    let addresses = urls.filter_map(|url| url.host().parse::<IpAddr>().ok());
    let address =
        addresses.filter(|ip| is_on && !ip.is_unspecified()).min_by_key(IpAddr::is_loopback);
    if address.is_none() && !gates.is_empty() {
        let why = "only SetMemberLocalAddr has one, if an advertised peer URL has an IP address";
        warnings.push(Warning::NoEffect { name, source, why });
    }
    Ok(address)
}

fn parse(text: &str) -> Option<(&str, bool)> {
    let (gate, value) = text.split_once('=')?;
    let is_on = Value::parse(Kind::Bool, value.trim()).ok()? == Value::Bool(true);
    GATES.contains(&gate.trim()).then_some((gate.trim(), is_on))
}
