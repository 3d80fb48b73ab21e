//! Leases: keys that live as long as a client renews their lease. This folder holds their
//! replicated state, and `store/leases.rs` executes their commands.
//!
//! No clock is read here. The leader's lessor counts the time and proposes expiries and
//! checkpoints. A new leader continues from the checkpointed remaining time.
//!
//! Clients can reuse an ID, so a lease is also identified by the log index of its grant:
//!
//! ```text
//!   lessor: lease 7 has expired; proposes its end    client: revokes 7, grants 7 again
//!   log:    ... revoke 7 | grant 7 | end of 7 ...    the new lease 7 must not end
//! ```
//!
//! Invariants:
//! 1. An existing key has at most one lease, and that lease exists. A lease knows its keys.
//! 2. `0 < remaining <= ttl`.
//! 3. A proposal of a lessor takes effect only in the term in which it led.

mod changefeed;
mod table;

pub use changefeed::LeaseChange;
pub(crate) use table::{LeaseKeys, Leases};
