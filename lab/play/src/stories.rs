//! The guided stories.
//!
//! The server runs most of them when the web UI asks. A story about a mutant needs a build that
//! has the bug, so it is served from a recording. `cargo mutation-test --record` makes
//! these recordings.

use serde_json::{Value, json};

use crate::script::Script;

pub(crate) struct Story {
    /// The name of its file. That of a recorded story is the name of the mutant.
    pub(crate) name: &'static str,
    pub(crate) text: &'static str,
    pub(crate) recording: Option<&'static str>,
}

macro_rules! stories {
    ($($name:literal),*; recorded: $($bug:literal),*) => {
        &[
            $(Story {
                name: $name,
                text: include_str!(concat!("../stories/", $name, ".story")),
                recording: None,
            },)*
            $(Story {
                name: $bug,
                text: include_str!(concat!("../recordings/", $bug, ".story")),
                recording: Some(include_str!(concat!("../recordings/", $bug, ".json"))),
            },)*
        ]
    };
}

/// All stories, in the order in which to read them.
pub(crate) const STORIES: &[Story] = stories!(
    "election",
    "split-vote",
    "deposed-leader",
    "figure-7",
    "figure-8",
    "pre-vote",
    "joint-consensus",
    "lost-disk";
    recorded:
    "older_term_commits_by_counting_unseen",
    "vote_is_given_before_durable",
    "leader_reads_without_asking"
);

impl Story {
    pub(crate) fn script(&self) -> Script {
        self.text.parse().expect("a test has read each story")
    }

    pub(crate) fn to_json(&self) -> String {
        self.recording.map_or_else(|| self.script().run().to_json(), str::to_owned)
    }

    /// Its entry in the page's list.
    pub(crate) fn summary(&self) -> Value {
        json!({"name": self.name, "title": self.script().title, "bug": self.recording.is_some()})
    }
}
