//! The values and sources of all settings.
//!
//! Invariants:
//! 1. Every setting of the table has a value of its type.
//! 2. A rejected setting has its default value.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::time::Duration;

use super::Url;
use super::arguments::{self, Arguments};
use super::environment::{self, Environment};
use super::error::ConfigError;
use super::file;
use super::setting::{Kind, Setting, State};
use super::source::Source;
use super::table::{self, is_protection};
use super::value::Value;
use super::warning::Warning;

/// The merged settings. A configuration file replaces flags and environment.
#[derive(Clone, PartialEq, Debug)]
pub(crate) struct Settings {
    values: BTreeMap<&'static str, (Value, Source)>,
    warnings: Vec<Warning>,
    action: Option<&'static str>,
}

impl Settings {
    /// Merges the command line, the environment and the configuration file.
    pub(crate) fn gather(
        words: impl IntoIterator<Item = OsString>,
        variables: impl IntoIterator<Item = (String, String)>,
    ) -> Result<Settings, ConfigError> {
        let arguments = arguments::parse(words)?;
        let environment = environment::parse(variables);
        let mut settings =
            Settings { values: BTreeMap::new(), warnings: Vec::new(), action: arguments.action };
        match config_file(&arguments, &environment) {
            Some(path) => settings.take_file(&path, &arguments, &environment)?,
            None => settings.take_flags_and_environment(&arguments, &environment)?,
        }
        if let Some(name) = environment.misnamed.into_iter().find(|name| is_protection(name)) {
            let variable = environment::variable_of(name);
            let problem = format!("the server reads no variable JANGADA_*; set {variable} instead");
            return Err(ConfigError::unusable(name, &problem));
        }
        for (variable, nearest) in environment.unknown {
            settings.warnings.push(Warning::UnknownVariable { variable, nearest });
        }
        settings.validate()?;
        settings.merge_experimental_aliases()?;
        settings.fill_defaults();
        Ok(settings)
    }

    /// Takes all values from the file, and warns of each flag or variable that it replaces.
    fn take_file(
        &mut self,
        path: &Path,
        arguments: &Arguments,
        environment: &Environment,
    ) -> Result<(), ConfigError> {
        // A package sets this beside its timer. Were it dropped, a lost store would begin anew.
        const KEPT: &str = "external-backup-url";
        if let Some(text) = arguments.flags.get(KEPT) {
            self.take(KEPT, text, Source::Flag)?;
        } else if let Some(text) = environment.settings.get(KEPT) {
            self.take(KEPT, text, Source::Environment)?;
        }

        for (name, value) in file::read(path)? {
            self.values.insert(name, (value, Source::File));
        }
        let flags = arguments.flags.iter().map(|(name, text)| (*name, text, Source::Flag));
        let variables = environment.settings.iter();
        let variables = variables.map(|(name, text)| (*name, text, Source::Environment));
        for (name, text, source) in flags.chain(variables) {
            if ["config-file", KEPT].contains(&name) {
                continue;
            }
            if !self.may_be_replaced(name, text) {
                return Err(ConfigError::ReplacedByFile { name, source, path: path.to_owned() });
            }
            self.warnings.push(Warning::ReplacedByFile { name, source, path: path.to_owned() });
        }
        Ok(())
    }

    /// Whether the file that was read may overrule a flag or a variable with this `text`.
    ///
    /// A package sets variables such as the data directory, and a file that names another one is
    /// meant to win. A file that is silent has not chosen the default, and a protection must not
    /// depend on which of two values wins.
    fn may_be_replaced(&self, name: &str, text: &str) -> bool {
        let setting = table::find(name).expect("the readers return names of the table alone");
        let in_file = self.values.get(name).map(|(value, _)| value.clone());
        let is_same = Value::parse(setting.kind, text)
            .is_ok_and(|value| value == in_file.clone().unwrap_or_else(|| default_of(setting)));
        let changes_no_result =
            matches!(setting.state, State::Ignored(_)) || name.starts_with("log-");
        is_same || changes_no_result || in_file.is_some() && !is_protection(name)
    }

    fn take_flags_and_environment(
        &mut self,
        arguments: &Arguments,
        environment: &Environment,
    ) -> Result<(), ConfigError> {
        for (name, text) in &environment.settings {
            self.take(name, text, Source::Environment)?;
        }
        for (name, text) in &arguments.flags {
            self.take(name, text, Source::Flag)?;
        }
        Ok(())
    }

    /// Parses and stores one value. As in etcd, a flag that differs from its variable is an error.
    fn take(&mut self, name: &'static str, text: &str, source: Source) -> Result<(), ConfigError> {
        let setting = table::find(name).expect("the readers return names of the table alone");
        // Dropping it could name another directory than the one that has the data.
        let parsed = if text.ends_with('\r') {
            Err("no carriage return at its end; save its file with Unix line ends".to_owned())
        } else if text.is_empty() && name == "root-password-file" {
            // For etcd's own flags, an empty value must mean that they are not set.
            Err("a path; an empty one would leave authentication off".to_owned())
        } else {
            Value::parse(setting.kind, text)
        };
        let value = parsed.map_err(|expected| {
            let value = if setting.kind == Kind::Secret { "***" } else { text };
            let value = value.trim_end_matches('\r').to_owned();
            ConfigError::InvalidValue { name, source, value, expected }
        })?;
        if let Some((other, Source::Environment)) = self.values.get(name)
            && *other != value
        {
            let variable = environment::variable_of(name);
            return Err(ConfigError::Shadowed { variable, flag: name });
        }
        self.values.insert(name, (value, source));
        Ok(())
    }

    /// Warns of ignored settings, and fails on rejected ones (invariant 2).
    fn validate(&mut self) -> Result<(), ConfigError> {
        for (name, (value, source)) in &self.values {
            let setting = table::find(name).expect("only names of the table are taken");
            match setting.state {
                State::Supported => {}
                State::Ignored(why) => {
                    self.warnings.push(Warning::NoEffect { name, source: *source, why });
                }
                State::Rejected(_) if *value == default_of(setting) => {}
                State::Rejected(reason) => {
                    return Err(ConfigError::Refused { name, source: *source, reason });
                }
            }
        }
        Ok(())
    }

    /// Gives a setting and its older name, with the prefix `experimental-`, the same value.
    fn merge_experimental_aliases(&mut self) -> Result<(), ConfigError> {
        for older in table::all().map(|setting| setting.name) {
            let current = older.strip_prefix("experimental-").and_then(table::find);
            let Some(&Setting { name, .. }) = current else { continue };
            match (self.values.get(name).cloned(), self.values.get(older).cloned()) {
                (Some((one, _)), Some((other, _))) if one != other => {
                    return Err(ConfigError::TwoValues { name, older });
                }
                (Some(value), None) => self.values.insert(older, value),
                (None, Some(value)) => self.values.insert(name, value),
                _ => None,
            };
        }
        Ok(())
    }

    fn fill_defaults(&mut self) {
        for setting in table::all() {
            self.values
                .entry(setting.name)
                .or_insert_with(|| (default_of(setting), Source::Default));
        }
        assert_eq!(self.values.len(), table::all().count(), "settings invariant 1");
    }

    /// Warnings to log once the log is set up.
    #[must_use]
    pub(crate) fn warnings(&self) -> &[Warning] {
        &self.warnings
    }

    /// `help`, `version` or `print-config`, if requested.
    #[must_use]
    pub(crate) fn action(&self) -> Option<&'static str> {
        self.action
    }

    #[must_use]
    pub(crate) fn source(&self, name: &str) -> Source {
        self.values.get(name).expect("settings invariant 1").1
    }

    /// Whether a setting differs from its default. A printed configuration names them all.
    pub(super) fn is_changed(&self, name: &str) -> bool {
        *self.value(name) != default_of(table::find(name).expect("settings invariant 1"))
    }

    pub(super) fn value(&self, name: &str) -> &Value {
        &self.values.get(name).expect("settings invariant 1").0
    }

    pub(super) fn text(&self, name: &str) -> &str {
        match self.value(name) {
            Value::Text(text) => text,
            other => panic!("settings invariant 1: {name} is {other:?}, not a text"),
        }
    }

    /// The setting as a path; `None` if it is empty.
    pub(super) fn path(&self, name: &str) -> Option<PathBuf> {
        Some(self.text(name)).filter(|path| !path.is_empty()).map(PathBuf::from)
    }

    pub(super) fn flag(&self, name: &str) -> bool {
        match self.value(name) {
            Value::Bool(flag) => *flag,
            other => panic!("settings invariant 1: {name} is {other:?}, not a boolean"),
        }
    }

    pub(super) fn integer(&self, name: &str) -> i64 {
        match self.value(name) {
            Value::Integer(number) => *number,
            other => panic!("settings invariant 1: {name} is {other:?}, not an integer"),
        }
    }

    pub(super) fn duration(&self, name: &str) -> Duration {
        match self.value(name) {
            Value::Duration(duration) => *duration,
            other => panic!("settings invariant 1: {name} is {other:?}, not a duration"),
        }
    }

    pub(super) fn list(&self, name: &str) -> &[String] {
        match self.value(name) {
            Value::List(items) => items,
            other => panic!("settings invariant 1: {name} is {other:?}, not a list"),
        }
    }

    pub(super) fn urls(&self, name: &str) -> &[Url] {
        match self.value(name) {
            Value::Urls(urls) => urls,
            other => panic!("settings invariant 1: {name} is {other:?}, not URLs"),
        }
    }
}

fn default_of(setting: &Setting) -> Value {
    Value::parse(setting.kind, setting.default).expect("table invariant 2")
}

fn config_file(arguments: &Arguments, environment: &Environment) -> Option<PathBuf> {
    let flag = arguments.flags.get("config-file").filter(|path| !path.is_empty());
    flag.or_else(|| environment.settings.get("config-file")).map(PathBuf::from)
}
