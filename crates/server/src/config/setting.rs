//! A row of the settings table.

/// The type of a setting's value.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Kind {
    /// A boolean as in Go: `1 t T true TRUE True` and their opposites. A flag alone means true.
    Bool,
    /// An integer within inclusive bounds.
    Integer {
        /// The minimum.
        min: i64,
        /// The maximum.
        max: i64,
    },
    /// A size within inclusive bounds: an integer of bytes as in etcd, or a number with a unit,
    /// such as `256MiB`, `64Mi` or `1.5GB`.
    Size {
        /// The minimum, in bytes.
        min: i64,
        /// The maximum, in bytes.
        max: i64,
    },
    /// A Go duration (`300ms`); in the configuration file also integer nanoseconds.
    Duration,
    /// Any text.
    Text,
    /// Text that is never printed.
    Secret,
    /// A path.
    Path,
    /// Comma-separated items.
    List,
    /// Comma-separated URLs.
    Urls,
    /// One of these words.
    Choice(&'static [&'static str]),
}

/// How the server treats a setting.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum State {
    /// It has the documented effect.
    Supported,
    /// Accepted so that existing service files and Helm charts work. The text, logged as a warning,
    /// explains why it has no effect.
    Ignored(&'static str),
    /// Rejected unless it has its default value, because ignoring it would be dangerous. The text
    /// explains what to do instead.
    Rejected(&'static str),
}

/// Definition of a setting.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Setting {
    /// The flag without dashes, which is also the key in the configuration file.
    pub name: &'static str,
    /// The type of its value.
    pub kind: Kind,
    /// The default, as a flag value.
    pub default: &'static str,
    /// The help text, including the unit.
    pub meaning: &'static str,
    /// How the server treats it.
    pub state: State,
}

impl Setting {
    /// Whether `value` must be hidden from anybody but the operator. A discovery URL ends in a
    /// token, and any URL can have a password before an `@`.
    #[must_use]
    pub fn may_reveal_secret(&self, value: &str) -> bool {
        let is_token = ["initial-cluster-token", "discovery"].contains(&self.name);
        self.kind == Kind::Secret || is_token || value.contains('@')
    }

    #[must_use]
    pub(crate) const fn supported(
        name: &'static str,
        kind: Kind,
        default: &'static str,
        meaning: &'static str,
    ) -> Setting {
        Setting { name, kind, default, meaning, state: State::Supported }
    }

    #[must_use]
    pub(crate) const fn ignored(
        name: &'static str,
        kind: Kind,
        default: &'static str,
        why: &'static str,
    ) -> Setting {
        Setting { name, kind, default, meaning: why, state: State::Ignored(why) }
    }

    #[must_use]
    pub(crate) const fn rejected(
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
pub(crate) struct Group {
    pub(crate) title: &'static str,
    pub(crate) settings: &'static [Setting],
}
