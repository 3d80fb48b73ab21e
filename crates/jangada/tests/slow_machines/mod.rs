//! Reads and slow state machines on networked members.

mod reads;
mod support;
mod workers;
