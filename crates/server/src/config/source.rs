//! The source of a setting's value.

use std::fmt;

/// The source of a setting's value.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum Source {
    /// Not set.
    Default,
    /// An environment variable.
    Environment,
    /// A command-line flag.
    Flag,
    /// The configuration file.
    File,
}

impl Source {
    /// The setting's name as this source spells it.
    #[must_use]
    pub(crate) fn label(self, name: &str) -> String {
        match self {
            Source::Default | Source::Flag => format!("--{name}"),
            Source::Environment => super::environment::variable_of(name),
            Source::File => format!("'{name}' in the configuration file"),
        }
    }
}

impl fmt::Display for Source {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Source::Default => "default",
            Source::Environment => "environment",
            Source::Flag => "flag",
            Source::File => "file",
        })
    }
}
