//! The syntax of `jangada play`.

use std::path::PathBuf;

use clap::Args;

pub(crate) const PLAY_AFTER_HELP: &str = "\
Examples:
  jangada play                       guided stories and free play
  jangada play mine.story            open a story that the page has saved
  jangada play mine.story --check    run it as a test, without a page

The page listens on 127.0.0.1 only. From a terminal, it opens in the browser.
To look at a failed seed of the simulator: jangada sim --replay FILE --play";

/// Options of `play`.
#[derive(Args, Clone, Debug)]
pub(crate) struct Play {
    /// A saved story
    pub(crate) file: Option<PathBuf>,
    /// Run the story as a test, without a page
    #[arg(long, requires = "file", conflicts_with_all = ["port", "no_open"])]
    pub(crate) check: bool,
    /// Port of the page; 0 for any free one
    #[arg(long, default_value_t = 2390)]
    pub(crate) port: u16,
    /// Print the URL, and open no browser
    #[arg(long)]
    pub(crate) no_open: bool,
}
