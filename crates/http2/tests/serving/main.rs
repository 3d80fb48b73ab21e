//! Whole connections: with the client of the crate `h2`, and with a client that violates the
//! protocol.

mod clients;
mod rules;
mod support;
