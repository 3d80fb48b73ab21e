//! The pages of the binary, in a real browser.
//!
//! `JANGADA_REWRITE=1` updates `docs/screenshots`.

pub(crate) mod browser;
mod foreign;
mod live;
mod play;
mod truth;
