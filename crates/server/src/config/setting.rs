//! A row of the settings table. Only [`super::Config`] has code for single settings.

/// The type of a setting's value.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Kind {
    /// A boolean, as in Go: `1 t T true TRUE True` and their opposites; a flag without a value
    /// means true.
    Bool,
    /// An integer between two inclusive bounds.
    Integer {
        /// The minimum.
        min: i64,
        /// The maximum.
        max: i64,
    },
    /// A duration, as in Go (`300ms`, `1h2m3.5s`); in the configuration file also integer
    /// nanoseconds.
    Duration,
    /// Any text.
    Text,
    /// Text that is never printed.
    Secret,
    /// A path.
    Path,
    /// Items separated by commas; in the configuration file also a list.
    List,
    /// URLs separated by commas, each with scheme, host and port.
    Urls,
    /// One of these words.
    Choice(&'static [&'static str]),
}

/// How the server treats a setting.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum State {
    /// It has the documented effect.
    Supported,
    /// Accepted, so that existing service files and Helm charts work. A warning explains why it has
    /// no effect.
    Ignored(&'static str),
    /// Rejected unless it has its default value, because ignoring it would be dangerous. The text
    /// explains what to do instead.
    Rejected(&'static str),
}

/// Definition of a setting.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Setting {
    /// The flag without dashes, which is also the key in the configuration file. The name of the
    /// environment variable follows from it.
    pub name: &'static str,
    /// The type of its value.
    pub kind: Kind,
    /// The default, in the command line's format.
    pub default: &'static str,
    /// Its description in the help text, including the unit.
    pub meaning: &'static str,
    /// How the server treats it.
    pub state: State,
}

impl Setting {
    /// A supported setting.
    #[must_use]
    pub const fn supported(
        name: &'static str,
        kind: Kind,
        default: &'static str,
        meaning: &'static str,
    ) -> Setting {
        Setting { name, kind, default, meaning, state: State::Supported }
    }

    /// A setting that is ignored with a warning.
    #[must_use]
    pub const fn ignored(
        name: &'static str,
        kind: Kind,
        default: &'static str,
        why: &'static str,
    ) -> Setting {
        Setting { name, kind, default, meaning: why, state: State::Ignored(why) }
    }

    /// A setting that is rejected unless it has its default value.
    #[must_use]
    pub const fn rejected(
        name: &'static str,
        kind: Kind,
        default: &'static str,
        reason: &'static str,
    ) -> Setting {
        Setting { name, kind, default, meaning: reason, state: State::Rejected(reason) }
    }
}

/// Related settings, in the order of the help text.
#[derive(Clone, Copy, Debug)]
pub struct Group {
    /// The heading.
    pub title: &'static str,
    /// The settings.
    pub settings: &'static [Setting],
}
