//! What the clients of a host may use.

use std::collections::BTreeMap;
use std::num::NonZeroU32;

use jangada_listen::Limits;

/// What all clients of one host may use together. Requests beyond a total wait in a fair queue.
/// Whatever is not set follows from the machine when the host starts.
#[derive(Clone, Default, PartialEq, Eq, Debug)]
#[must_use]
pub struct ClientLimits {
    memory_bytes: Option<usize>,
    connections: Option<usize>,
    threads: Option<usize>,
    write_bytes: Option<usize>,
    rates: BTreeMap<String, NonZeroU32>,
}

impl ClientLimits {
    /// Sets the memory for calls, requests and responses, which should be at least 32 MiB. By
    /// default it is a quarter of the memory of the machine or of its cgroup.
    pub fn with_memory_bytes(self, bytes: usize) -> Self {
        ClientLimits { memory_bytes: Some(bytes), ..self }
    }

    /// Sets how many connections may be open. By default, as many as fit into the limit of open
    /// files and into half the memory.
    pub fn with_connections(self, count: usize) -> Self {
        ClientLimits { connections: Some(count), ..self }
    }

    /// Sets how many of the runtime's threads busy connections may occupy. By default, one for each
    /// processor.
    pub fn with_threads(self, count: usize) -> Self {
        ClientLimits { threads: Some(count), ..self }
    }

    /// Sets the total size of the commands that are proposed but not yet applied. By default
    /// 10 MiB.
    pub fn with_write_bytes(self, bytes: usize) -> Self {
        ClientLimits { write_bytes: Some(bytes), ..self }
    }

    /// Limits the client whose certificate has this common name to so many requests in a second.
    /// The host refuses further ones, and the client repeats them. By default there is no such
    /// limit.
    pub fn with_rate(mut self, common_name: impl Into<String>, per_second: NonZeroU32) -> Self {
        self.rates.insert(common_name.into(), per_second);
        self
    }

    /// Fills in the defaults. This blocks, because it reads the size of the memory from files.
    pub(crate) fn on_this_machine(self) -> Limits {
        let defaults = Limits::default();
        Limits {
            memory_bytes: self.memory_bytes.unwrap_or(defaults.memory_bytes),
            connections: self.connections.unwrap_or(defaults.connections),
            threads: self.threads.unwrap_or(defaults.threads),
            write_bytes: self.write_bytes.unwrap_or(defaults.write_bytes),
            rates: self.rates,
            ..defaults
        }
    }
}
