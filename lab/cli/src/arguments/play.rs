//! The syntax of `jangada play`.

use std::path::PathBuf;

use clap::Args;

pub(crate) const PLAY_AFTER_HELP: &str = "\
Examples:
  jangada play                       guided stories and free play
  jangada play mine.story            open a story that you have saved
  jangada play mine.story --check    run it as a test, without a browser

The command listens on 127.0.0.1 only. From a terminal, it opens the browser.
To look at a failed seed of the simulator: jangada sim --replay FILE --play";

/// Options of `play`.
#[derive(Args, Clone, Debug)]
pub(crate) struct Play {
    /// File with a saved story to open
    pub(crate) file: Option<PathBuf>,
    /// Run the story as a test, without a browser
    #[arg(long, requires = "file", conflicts_with_all = ["port", "no_open"])]
    pub(crate) check: bool,
    /// Port to listen on at 127.0.0.1, or 0 for any free port
    #[arg(long, default_value_t = 2390)]
    pub(crate) port: u16,
    /// Only print the URL, and do not open a browser
    #[arg(long)]
    pub(crate) no_open: bool,
}
