//! What a process knows apart from any log's entries: its configuration, its identity, its own
//! addresses and its peers. The networked runtime and the simulator both start from these.

pub(crate) mod addresses;
pub(crate) mod boots;
pub(crate) mod config;
pub(crate) mod forced;
pub(crate) mod keys;
pub(crate) mod own_state;
pub(crate) mod peers;
pub(crate) mod record;
