//! The pages of the binary, in a real Chromium.
//!
//! `JANGADA_REWRITE=1` writes the screenshots of the documents to `docs/screenshots`.

mod support;

mod pages {
    pub(crate) mod browser;
    mod live;
    mod play;
}
