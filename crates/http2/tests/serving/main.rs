//! Tests of whole connections.

mod clients;
mod rules;
mod support;
