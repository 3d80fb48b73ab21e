//! Simulates the state machines of applications.

#[rustfmt::skip]
mod guide;
mod planted_bugs;
mod quiet_bugs;
mod second_build;
