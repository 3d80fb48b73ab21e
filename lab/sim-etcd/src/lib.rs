//! Runs the server's key-value store in the simulated world of [`jangada_sim`], with clients of its
//! API.
//!
//! | part | responsible for |
//! |---|---|
//! | [`store`] | the server's state machine, with its storage engine on the member's disk |
//! | [`engine_file`] | the storage engine's file on the simulated disk |
//! | [`workload`] | clients that use the whole API and check every response |
//! | [`store_clients`] | clients that bypass the API, and whose histories must be linearizable |
//! | [`consul`] | clients of Consul's API, which take locks and wait for changes |
//! | [`worlds`] | the scenarios of the store, and all scenarios by name |

pub mod consul;
pub mod engine_file;
pub mod store;
pub mod store_clients;
mod store_quotas;
pub mod workload;
pub mod worlds;

pub use engine_file::EngineFile;
pub use store::StoreApplication;
pub use worlds::{WORLDS, scenario};
