//! The workload: clients that use the whole API and check every response.
//!
//! A request starts as a message and takes the same path as in the server. The server's code
//! decodes its bytes, validates it, and converts it to a command or a read. The production handle
//! proposes it, and the encoded response returns the same way. Only sockets and HTTP are missing,
//! and the simulator supplies the clock.
//!
//! | part | responsible for |
//! |---|---|
//! | [`request`] | all requests of the API |
//! | [`grammar`] | generating requests from [`Choices`](jangada_sim::Choices) |
//! | [`service`] | the server side of every process, with manually polled futures |
//! | [`model`] | the expected responses: a second, much simpler store |
//! | [`oracle`] | comparing each response with the model at once |
//! | `convergence` | comparing all members at the end |
//! | [`coverage`] | counting requests by member role, fault and result |
//! | [`events`] | the events that watchers should receive |
//! | [`watchers`] | clients that watch, and resume after a lost stream |
//! | [`watch_checker`] | comparing watch responses with the expected events |
//! | [`lease_clients`] | clients that keep leases alive and query their remaining time |
//! | [`lease_checker`] | checking that leases live as long as promised, but not much longer |
//! | [`users`] | the expected users, roles and permissions |
//! | [`credentials`] | how clients authenticate, and their tokens |
//! | [`clients`] | when clients send requests, and how they handle errors |
//! | [`operations`] | a simple load while an operator works on the cluster |

pub mod clients;
pub mod coverage;
pub mod credentials;
pub mod events;
pub mod grammar;
pub mod lease_checker;
pub mod lease_clients;
pub mod model;
pub mod operations;
pub mod oracle;
pub mod request;
pub mod rules;
pub mod service;
pub mod users;
pub mod watch_checker;
pub mod watchers;

mod convergence;
mod key_range;

pub use clients::{Workload, WorkloadOptions};
pub use coverage::Coverage;
