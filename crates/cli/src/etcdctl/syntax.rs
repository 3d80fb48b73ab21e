//! The tree of commands, and the syntax of Go's flags.
//!
//! clap, which parses for `jangada`, cannot take the lines that scripts give etcdctl. There a flag
//! may stand before its command, a switch may have a value (`--prefix=false`), the last of repeated
//! flags counts, and each mistake has its own message and exit status.

use std::collections::BTreeMap;
use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::OsStrExt;
use std::time::Duration;

use super::exit::Exit;
use crate::go;

/// A command, or a group of commands.
pub(crate) struct Command {
    pub(super) name: &'static str,
    /// The operands as the help text shows them.
    pub(super) operands: &'static str,
    pub(super) about: &'static str,
    /// The flags of a group also belong to each of its commands.
    pub(super) flags: &'static [Flag],
    pub(super) action: Action,
}

pub(super) enum Action {
    Run(Run),
    Group(&'static [Command]),
}

type Run = fn(&Line) -> Result<(), Exit>;

impl Command {
    pub(super) const fn new(
        name: &'static str,
        operands: &'static str,
        about: &'static str,
        run: Run,
    ) -> Command {
        Command { name, operands, about, flags: &[], action: Action::Run(run) }
    }

    pub(super) const fn group(
        name: &'static str,
        about: &'static str,
        commands: &'static [Command],
    ) -> Command {
        Command { name, operands: "[command]", about, flags: &[], action: Action::Group(commands) }
    }

    pub(super) const fn with_flags(self, flags: &'static [Flag]) -> Command {
        Command { flags, ..self }
    }

    pub(super) fn commands(&self) -> &'static [Command] {
        match self.action {
            Action::Group(commands) => commands,
            Action::Run(_) => &[],
        }
    }

    /// The command of this name, or the only one whose name begins with `word`.
    fn command_called(&self, word: &OsStr) -> Option<&'static Command> {
        let word = word.to_str()?;
        let commands = self.commands().iter();
        let candidates: Vec<_> =
            commands.filter(|command| command.name.starts_with(word)).collect();
        match candidates[..] {
            [only] => Some(only),
            _ => candidates.into_iter().find(|command| command.name == word),
        }
    }
}

pub(super) struct Flag {
    pub(super) name: &'static str,
    pub(super) short: Option<char>,
    pub(super) kind: Kind,
    /// Empty for the zero value of the kind.
    pub(super) default: &'static str,
    pub(super) about: &'static str,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    /// Takes a value only after `=`.
    Switch,
    Int,
    Uint,
    Duration,
    Text,
    /// Texts with commas between them. Repeating the flag adds to the list.
    List,
}

pub(super) const HELP_FLAG: Flag = Flag::switch("help", "print this text").short('h');

impl Flag {
    pub(super) const fn new(name: &'static str, kind: Kind, about: &'static str) -> Flag {
        Flag { name, short: None, kind, default: "", about }
    }

    pub(super) const fn switch(name: &'static str, about: &'static str) -> Flag {
        Flag::new(name, Kind::Switch, about)
    }

    pub(super) const fn short(self, letter: char) -> Flag {
        Flag { short: Some(letter), ..self }
    }

    /// Sets the default.
    pub(super) const fn or(self, default: &'static str) -> Flag {
        Flag { default, ..self }
    }

    fn check(&self, value: &OsStr) -> Result<(), String> {
        let text = value.to_string_lossy();
        let checked = match self.kind {
            Kind::Switch => go::parse_bool(&text).map(drop),
            Kind::Int => go::parse_int(&text, 0).map(drop),
            Kind::Uint => go::parse_uint(&text, 0).map(drop),
            Kind::Duration => go::parse_duration(&text).map(drop),
            Kind::Text | Kind::List => Ok(()),
        };
        checked.map_err(|problem| {
            let short = self.short.map(|letter| format!("-{letter}, ")).unwrap_or_default();
            let (value, name) = (go::quote(value.as_bytes()), self.name);
            format!("invalid argument {value} for \"{short}--{name}\" flag: {problem}")
        })
    }
}

/// A command with the groups that lead to it, the program first.
pub(super) type Path = [&'static Command];

fn flags_of(path: &Path) -> impl Iterator<Item = &'static Flag> {
    path.iter().flat_map(|command| command.flags).chain([&HELP_FLAG])
}

/// Finds the command that `words` name. Returns its path, and the other words in their order.
pub(super) fn find(
    program: &'static Command,
    mut words: Vec<OsString>,
) -> (Vec<&'static Command>, Vec<OsString>) {
    let mut path = vec![program];
    while let Some(place) = first_operand(&path, &words)
        && let Some(command) = path[path.len() - 1].command_called(&words[place])
    {
        words.remove(place);
        path.push(command);
    }
    (path, words)
}

/// The command is not known yet, so a flag that `path` lacks is assumed to take a value.
fn first_operand(path: &Path, words: &[OsString]) -> Option<usize> {
    let mut words = words.iter().map(|word| word.as_bytes()).enumerate();
    while let Some((place, word)) = words.next() {
        let flag = match word {
            b"--" => return None,
            [b'-', ..] if word.contains(&b'=') => continue,
            [b'-', b'-', name @ ..] => long_flag(path, name),
            [b'-', letter] => short_flag(path, *letter),
            [] | [b'-', ..] => continue,
            _ => return Some(place),
        };
        if flag.is_none_or(|flag| flag.kind != Kind::Switch) {
            words.next();
        }
    }
    None
}

fn long_flag(path: &Path, name: &[u8]) -> Option<&'static Flag> {
    flags_of(path).find(|flag| flag.name.as_bytes() == name)
}

fn short_flag(path: &Path, letter: u8) -> Option<&'static Flag> {
    flags_of(path).find(|flag| flag.short == Some(char::from(letter)))
}

/// A parsed command line. Asking it for a flag that the command lacks is a bug, and panics.
#[derive(Clone)]
pub(super) struct Line {
    pub(super) path: Vec<&'static Command>,
    pub(super) operands: Vec<OsString>,
    /// How many operands precede `--`, if the line has it.
    pub(super) separator: Option<usize>,
    /// Each value has passed the check of its flag.
    values: BTreeMap<&'static str, Vec<OsString>>,
}

type Words = std::vec::IntoIter<OsString>;

impl Line {
    /// Parses the words that [`find`] has left.
    pub(super) fn parse(path: &Path, words: Vec<OsString>) -> Result<Line, String> {
        let values = BTreeMap::new();
        let mut line = Line { path: path.to_vec(), operands: Vec::new(), separator: None, values };
        let mut words = words.into_iter();
        while let Some(word) = words.next() {
            match word.as_bytes() {
                b"--" => {
                    line.separator = Some(line.operands.len());
                    line.operands.extend(words.by_ref());
                }
                [b'-', b'-', b'-' | b'=', ..] => {
                    return Err(format!("bad flag syntax: {}", word.display()));
                }
                [b'-', b'-', flag @ ..] => line.parse_long(flag, &mut words)?,
                [b'-', letters @ ..] if !letters.is_empty() => {
                    line.parse_short(letters, &mut words)?;
                }
                _ => line.operands.push(word),
            }
        }
        Ok(line)
    }

    fn parse_long(&mut self, word: &[u8], following: &mut Words) -> Result<(), String> {
        let mut parts = word.splitn(2, |byte| *byte == b'=');
        let name = parts.next().unwrap_or_default();
        let unknown = || format!("unknown flag: --{}", String::from_utf8_lossy(name));
        let flag = long_flag(&self.path, name).ok_or_else(unknown)?;
        let missing = || format!("flag needs an argument: --{}", flag.name);
        let value = match parts.next() {
            Some(value) => OsStr::from_bytes(value).to_owned(),
            None if flag.kind == Kind::Switch => "true".into(),
            None => following.next().ok_or_else(missing)?,
        };
        self.set(flag, value)
    }

    /// Parses `-i`, `-w json`, `-wjson`, `-w=json` or `-iwjson`, without the dash.
    fn parse_short(&mut self, mut letters: &[u8], following: &mut Words) -> Result<(), String> {
        while let [letter, rest @ ..] = letters {
            let place = format!("'{}' in -{}", char::from(*letter), letters.escape_ascii());
            let unknown = || format!("unknown shorthand flag: {place}");
            let flag = short_flag(&self.path, *letter).ok_or_else(unknown)?;
            let value = match rest {
                [b'=', value @ ..] if !value.is_empty() => OsStr::from_bytes(value).to_owned(),
                _ if flag.kind == Kind::Switch => {
                    self.set(flag, "true".into())?;
                    letters = rest;
                    continue;
                }
                [] => following.next().ok_or(format!("flag needs an argument: {place}"))?,
                value => OsStr::from_bytes(value).to_owned(),
            };
            return self.set(flag, value);
        }
        Ok(())
    }

    pub(super) fn set(&mut self, flag: &'static Flag, value: OsString) -> Result<(), String> {
        flag.check(&value)?;
        self.values.entry(flag.name).or_default().push(value);
        Ok(())
    }

    pub(super) fn command(&self) -> &'static Command {
        self.path[self.path.len() - 1]
    }

    /// The operands, for names and numbers.
    pub(super) fn texts(&self) -> Vec<String> {
        self.operands.iter().map(|word| word.to_string_lossy().into_owned()).collect()
    }

    /// Fails if there are more operands than the command's syntax names. etcdctl drops them, so
    /// that `put k hello world` stores `hello`.
    pub(super) fn refuse_surplus_operands(&self) -> Result<(), Exit> {
        let Command { name, operands, .. } = self.command();
        let named = operands.split_whitespace().count();
        if operands.contains("...") || self.operands.len() <= named {
            return Ok(());
        }
        let syntax = if named == 0 { "no arguments" } else { operands };
        Err(Exit::bad_arguments(format!("too many arguments: {name} takes {syntax}")))
    }

    /// The operands, if there are exactly `N`. Otherwise the command fails with `complaint`.
    pub(super) fn exactly<const N: usize>(&self, complaint: &str) -> Result<[String; N], Exit> {
        self.texts().try_into().map_err(|_| Exit::bad_arguments(complaint))
    }

    pub(super) fn is_given(&self, name: &str) -> bool {
        self.values.contains_key(self.flag(name).name)
    }

    /// The last value of a flag, or its default.
    pub(super) fn value(&self, name: &str) -> &OsStr {
        let flag = self.flag(name);
        let default = match (flag.default, flag.kind) {
            ("", Kind::Switch) => "false",
            ("", Kind::Int | Kind::Uint | Kind::Duration) => "0",
            (default, _) => default,
        };
        let given = self.values.get(name).and_then(|values| values.last());
        given.map_or(OsStr::new(default), OsString::as_os_str)
    }

    pub(super) fn text(&self, name: &str) -> String {
        self.value(name).to_string_lossy().into_owned()
    }

    pub(super) fn is_on(&self, name: &str) -> bool {
        go::parse_bool(&self.text(name)).expect("the flag is a switch")
    }

    pub(super) fn int(&self, name: &str) -> i64 {
        go::parse_int(&self.text(name), 0).expect("the flag is a number")
    }

    pub(super) fn duration(&self, name: &str) -> Duration {
        go::parse_duration(&self.text(name)).expect("the flag is a duration")
    }

    pub(super) fn list(&self, name: &str) -> Vec<String> {
        let default = [OsString::from(self.flag(name).default)];
        let values = self.values.get(name).map_or(&default[..], Vec::as_slice);
        let joined = values.join(OsStr::new(",")).to_string_lossy().into_owned();
        let items = joined.split(',').map(|item| item.trim().trim_matches('"'));
        items.filter(|item| !item.is_empty()).map(str::to_owned).collect()
    }

    /// Translates the line for a command of `jangada` that has the same flags and operands, so that
    /// both have one set of defaults. Leaves out the flags in `omitted`, and adds the words `more`.
    pub(super) fn to_clap_args<T: clap::Args>(
        &self,
        omitted: &[&str],
        more: Vec<OsString>,
    ) -> Result<T, Exit> {
        let flags = self.command().flags.iter();
        let flags = flags.filter(|flag| self.is_given(flag.name) && !omitted.contains(&flag.name));
        let words = flags.filter_map(|flag| self.spelled_for_clap(flag)).chain(more);
        let words = words.chain(["--".into()]).chain(self.operands.clone());
        let command = T::augment_args(clap::Command::new(self.command().name).no_binary_name(true));
        let parsed =
            command.try_get_matches_from(words).and_then(|matches| T::from_arg_matches(&matches));
        parsed.map_err(|error| {
            let text = error.to_string();
            let problem = text.split("\n\n").next().unwrap_or_default();
            Exit::bad_arguments(problem.trim_start_matches("error: "))
        })
    }

    /// `None` for a switch that is off, and for an empty text, which means that a flag is not set.
    fn spelled_for_clap(&self, flag: &Flag) -> Option<OsString> {
        let mut word = OsString::from(format!("--{}", flag.name));
        let value: OsString = match flag.kind {
            Kind::Switch if flag.default.is_empty() => {
                return self.is_on(flag.name).then_some(word);
            }
            Kind::Switch => self.is_on(flag.name).to_string().into(),
            Kind::Int => self.int(flag.name).to_string().into(),
            Kind::Uint => go::parse_uint(&self.text(flag.name), 0).ok()?.to_string().into(),
            Kind::Duration | Kind::Text | Kind::List => self.value(flag.name).to_owned(),
        };
        word.extend([OsStr::new("="), &value]);
        (!value.is_empty()).then_some(word)
    }

    fn flag(&self, name: &str) -> &'static Flag {
        long_flag(&self.path, name.as_bytes())
            .expect("the command declares each flag that it reads")
    }
}

#[cfg(test)]
mod tests {
    use super::super::ETCDCTL;
    use super::*;

    fn parse(text: &str) -> Result<Line, String> {
        let (path, words) = find(&ETCDCTL, text.split(' ').map(OsString::from).collect());
        Line::parse(&path, words)
    }

    #[test]
    fn flags_stand_anywhere_and_the_last_value_counts() {
        for text in [
            "get a --limit=16 --prefix -w json",
            "--limit 0x10 -wjson get --prefix=T a",
            "-w=table --debug g --limit 3 --prefix=false a --prefix --limit 020 --write-out json",
        ] {
            let line = parse(text).expect("a good line");
            assert_eq!((line.command().name, line.texts()), ("get", vec!["a".to_owned()]));
            let values = (line.int("limit"), line.is_on("prefix"), line.text("write-out"));
            assert_eq!(values, (16, true, "json".to_owned()), "{text}");
        }
    }

    #[test]
    fn a_list_grows_with_each_flag_and_replaces_its_default() {
        let endpoints = |text| parse(text).expect("a good line").list("endpoints");
        assert_eq!(endpoints("--endpoints a,b get k --endpoints=c"), ["a", "b", "c"]);
        assert_eq!(endpoints("get k"), ["127.0.0.1:2379"]);
    }

    #[test]
    fn words_after_the_separator_are_operands() {
        let line = parse("put - -- -v --lease").expect("a good line");
        assert_eq!(line.separator, Some(1));
        assert_eq!(line.texts(), ["-", "-v", "--lease"]);
    }

    #[test]
    fn mistakes_have_the_messages_of_go() {
        let check = |text, expect: &str| assert_eq!(parse(text).err().as_deref(), Some(expect));
        check("get a --lease=1", "unknown flag: --lease");
        check("put a -1", "unknown shorthand flag: '1' in -1");
        check("get a --limit", "flag needs an argument: --limit");
        check("get a -w", "flag needs an argument: 'w' in -w");
        check("get a ---b", "bad flag syntax: ---b");
    }

    #[test]
    fn each_flag_has_one_meaning_and_a_valid_default() {
        fn check(path: &Path) {
            let mut names = std::collections::BTreeSet::new();
            for flag in flags_of(path) {
                assert!(names.insert(flag.name.to_owned()), "--{}", flag.name);
                assert!(flag.short.is_none_or(|letter| names.insert(letter.to_string())));
                assert!(flag.default.is_empty() || flag.check(flag.default.as_ref()).is_ok());
            }
            let commands = path[path.len() - 1].commands();
            commands.iter().for_each(|command| check(&[path, &[command]].concat()));
        }
        check(&[&ETCDCTL]);
        check(&[&super::super::ETCDUTL]);
    }
}
