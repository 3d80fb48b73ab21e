//! Reads and slow state machines on networked members.

#[path = "../journals/mod.rs"]
mod journals;
mod reads;
mod support;
mod workers;
