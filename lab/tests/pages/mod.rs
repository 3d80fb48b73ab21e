//! The pages of the binary, in a real Chromium.
//!
//! `JANGADA_REWRITE=1` updates `docs/screenshots`.

pub(crate) mod browser;
mod foreign;
mod live;
mod play;
