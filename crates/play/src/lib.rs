//! `jangada play`: a page on which to watch Raft and to break it. `docs/play.md` is its guide.
//!
//! The page shows a [`Recording`] of the shipped members, made in one of two ways:
//!
//! - A [`Script`] acts on the simulator's sandbox. In free play, each click adds a line, and the
//!   server runs the whole script again.
//! - [`record_seed`] observes a run of any world of the simulator.

mod reasons;
mod recording;
mod rules;
mod run;
mod script;
mod server;
mod stories;

#[cfg(test)]
mod tests;

pub use recording::Recording;
pub use run::record_seed;
pub use script::Script;
pub use server::Server;
