//! `jangada play`: a page on which to watch Raft and to break it. `docs/internals/play.md` is its
//! guide.
//!
//! The web UI decides nothing. It shows a [`Recording`] of the shipped members, made in one of two
//! ways:
//!
//! - A [`Script`] acts on the simulator's sandbox. A guided story is a script. So is free play:
//!   each click adds a line, and the server runs the whole script again.
//! - [`record_seed`] observes a run of any world of the simulator.
//!
//! | module | responsible for |
//! |---|---|
//! | `script` | the text of a story |
//! | `run` | running a script or a seed |
//! | `recording` | turning observations into frames and messages in flight |
//! | `reasons` | saying what a step decided, and why |
//! | `rules` | the paper's section and the function behind each reason |
//! | `stories` | the guided stories, and the recordings of mutants |
//! | `server` | HTTP on loopback |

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
