//! Tests of the real program `sharded`.

mod demo;
#[allow(dead_code, reason = "the demonstration uses the rest")]
#[path = "../../src/bin/sharded/demo/hosts.rs"]
mod hosts;
mod http;
mod kills;

type Failure = Box<dyn std::error::Error + Send + Sync>;

/// Ports are only probed, so two tests that chose theirs at the same time could take the same.
static PORTS: tokio::sync::Mutex<()> = tokio::sync::Mutex::const_new(());
