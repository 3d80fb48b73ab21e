//! `jangada play`: serves the page on which Raft can be watched, or runs a saved story as a test.

use std::io::{self, IsTerminal, Write};
use std::path::Path;
use std::process::{Command, Stdio};

use jangada_cli::extension::Failure;
use jangada_play::{Recording, Script, Server};

use crate::arguments::Play;

pub(crate) fn run(play: &Play) -> Result<(), Failure> {
    let Some(file) = &play.file else { return serve(play, None) };
    let failed = |error: String| Failure::Failed(format!("{}: {error}", file.display()));
    let recording = read(file).map_err(failed)?.run();
    if !play.check {
        return serve(play, Some(&recording));
    }
    recording.check().map_err(failed)?;
    Ok(writeln!(io::stdout(), "{} passes", file.display())?)
}

/// Serves a recording on any free port, so that several can be open at once.
pub(crate) fn show(recording: &Recording) -> Result<(), Failure> {
    serve(&Play { file: None, check: false, port: 0, no_open: false }, Some(recording))
}

fn read(file: &Path) -> Result<Script, String> {
    std::fs::read_to_string(file).map_err(|error| error.to_string())?.parse()
}

fn serve(play: &Play, opened: Option<&Recording>) -> Result<(), Failure> {
    let server = Server::bind(play.port, opened).map_err(|error| {
        let port = play.port;
        Failure::Failed(format!("cannot listen on port {port}: {error}; choose one with --port"))
    })?;
    let url = server.url();
    writeln!(io::stdout(), "Open {url} in a browser. Ctrl-C stops serving it.")?;
    if !play.no_open && io::stdout().is_terminal() {
        let mut opener = Command::new(if cfg!(target_os = "macos") { "open" } else { "xdg-open" });
        opener.arg(url).stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
        // A host without a desktop has no such program. The printed URL is enough there.
        std::thread::spawn(move || opener.status());
    }
    server.run().map_err(|error| Failure::Failed(format!("cannot accept connections: {error}")))
}
