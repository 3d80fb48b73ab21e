//! The requests of a member's clients, from their arrival until they are answered.
//!
//! Any member accepts any request. Most requests need the leader, so they share one table of
//! pending requests (`requests`), and differ in whether they may be sent twice.

pub(super) mod admin;
mod forwarding;
pub(super) mod leader_calls;
pub(super) mod proposals;
pub(super) mod reads;
pub(super) mod requests;
pub(super) mod stages;
mod unresolved;
