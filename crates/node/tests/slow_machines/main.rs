//! Read levels, readers, the leadership watch, and state machines that take long, on networked
//! members.

#[path = "../journals/mod.rs"]
mod journals;
mod reads;
mod support;
mod workers;
