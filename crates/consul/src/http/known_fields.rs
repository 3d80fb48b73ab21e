//! The fields that each object in a request's body, or in an agent's files, may have.
//!
//! Any other field that is set is refused. A misspelt `Check` would leave a service without one,
//! and a deregistration with a misspelt `ServiceID` would remove the whole node. A field with its
//! type's zero value asks for nothing, and newer clients send many of those.

use super::fields::{Fields, is_same_name, is_set};
use crate::error::{Error, Result};

/// Any object may have these, to select what Jangada lacks. Only the defaults are accepted.
const SCOPES: &str = "Namespace Partition PeerName";

/// The fields of one kind of object, separated by spaces.
pub(super) struct KnownFields {
    /// Those that the parser honours, or refuses by name.
    read: &'static str,
    /// Those that can change neither a result nor a protection.
    ignored: &'static [&'static str],
}

/// As in Consul, the token of a request is in its header or its URL. An agent reads that of a file.
const TOKEN: &str = "Token WriteRequest";

/// Clients send back what they have read. As in Consul, the server sets these itself.
const OUTPUTS: &str = "CreateIndex ModifyIndex ContentHash";

/// Only the service mesh uses these.
const OF_MESH: &str = "Locality LocallyRegisteredAsSidecar ExposedPort ProxyHTTP ProxyGRPC";

pub(super) const SERVICE: KnownFields = KnownFields {
    read: "ID Name Tags Address Port Ports SocketPath Meta TaggedAddresses Weights \
           EnableTagOverride Check Checks Kind Proxy Connect",
    ignored: &[TOKEN, OF_MESH],
};

pub(super) const CATALOG_SERVICE: KnownFields = KnownFields {
    read: "ID Service Tags Address Port Ports SocketPath Meta TaggedAddresses Weights \
           EnableTagOverride Kind Proxy Connect",
    // The registration's own `Datacenter` counts.
    ignored: &[OUTPUTS, OF_MESH, "Datacenter"],
};

pub(super) const CHECK: KnownFields = KnownFields {
    read: "ID CheckID Name Notes ServiceID Status Interval Timeout TTL HTTP Method Header Body \
           DisableRedirects TCP TCPUseTLS GRPC GRPCUseTLS TLSSkipVerify TLSServerName Args Script \
           ScriptArgs DockerContainerID UDP H2PING OSService AliasNode AliasService \
           SuccessBeforePassing FailuresBeforeWarning FailuresBeforeCritical \
           DeregisterCriticalServiceAfter",
    // The first two only modify kinds of check that are refused. The output of a check is only for
    // people, and has a fixed limit.
    ignored: &["Shell H2PINGUseTLS", "OutputMaxSize", TOKEN, OF_MESH],
};

pub(super) const CATALOG_CHECK: KnownFields = KnownFields {
    read: "Node CheckID Name Status Notes Output ServiceID Definition Type",
    // The first two follow from `ServiceID`. Nothing runs such a check, so it has no times.
    ignored: &["ServiceName ServiceTags", "Interval Timeout", OUTPUTS, OF_MESH],
};

pub(super) const CATALOG_ENTRY: KnownFields = KnownFields {
    read: "Datacenter ID Node Address TaggedAddresses NodeMeta SkipNodeUpdate Service Check Checks",
    ignored: &[TOKEN, OUTPUTS, OF_MESH],
};

pub(super) const REMOVAL: KnownFields = KnownFields {
    read: "Datacenter Node ServiceID CheckID",
    // Go's client has this field, and Consul does not read it either.
    ignored: &["Address", TOKEN],
};

pub(super) const SESSION: KnownFields = KnownFields {
    read: "Name Node LockDelay Behavior TTL Checks NodeChecks ServiceChecks",
    // As in Consul, the server draws the ID.
    ignored: &["ID", OUTPUTS],
};

pub(super) const KV_OPERATION: KnownFields =
    KnownFields { read: "Verb Key Value Flags Index Session", ignored: &[] };
pub(super) const CHECK_UPDATE: KnownFields = KnownFields { read: "Status Output", ignored: &[] };
pub(super) const SERVICE_CHECK: KnownFields = KnownFields { read: "ID", ignored: &[] };
pub(super) const TAGGED_ADDRESS: KnownFields = KnownFields { read: "Address Port", ignored: &[] };
pub(super) const WEIGHTS: KnownFields = KnownFields { read: "Passing Warning", ignored: &[] };
pub(super) const NAMED_PORT: KnownFields = KnownFields { read: "Name Port Default", ignored: &[] };

impl KnownFields {
    /// Fails if `fields` sets another field, or names a namespace, a partition or a peer.
    pub(super) fn check(&self, fields: Fields<'_>) -> Result<()> {
        for (name, value) in fields.entries().filter(|(_, value)| is_set(value)) {
            let is_among = |names: &str| names.split(' ').any(|own| is_same_name(own, name));
            if is_among(self.read) || self.ignored.iter().copied().any(is_among) {
                continue;
            }
            if !is_among(SCOPES) {
                return Err(Error::bad_request(format!(
                    "Request decode failed: unknown field {name:?}"
                )));
            }
            if value != "default" {
                return Err(Error::unsupported("namespaces, partitions or peers"));
            }
        }
        Ok(())
    }
}
