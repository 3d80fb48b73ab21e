//! The world `move`: servers take ZooKeeper's place, hand their tree back, and move in again.
//!
//! | part | responsible for |
//! |---|---|
//! | `zookeeper` | a model of ZooKeeper's replication, and the files that its servers leave |
//! | `server` | the life of a server, with the shipped tree and a client |
//! | `operator` | the order in which servers are replaced, lost and handed back |
//! | `checks` | what must hold |

mod checks;
pub(crate) mod operator;
pub(crate) mod server;
mod zookeeper;
