//! The API over a real socket, with an in-memory member.

#[path = "../../../../tests/support/amplification.rs"]
mod amplification;
mod auth;
mod cluster;
mod connections;
mod costs;
#[path = "../../../../tests/support/fake_member.rs"]
mod fake_member;
mod health;
mod http;
mod kv;
mod lease;
mod limits;
mod locks;
mod maintenance;
mod membership;
mod metrics;
mod quotas;
mod range_stream;
#[path = "../../../../tests/support/raw.rs"]
#[allow(dead_code, reason = "every test uses another part of this")]
mod raw;
mod revocation;
mod shutdown;
mod snapshot;
mod support;
mod watch;
mod watch_support;
