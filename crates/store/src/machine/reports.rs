//! Logs slow commands, and changes of users, roles and permissions.
//!
//! Commands that are replayed after a restart are logged again. The field `proposed-at` shows when
//! a change was really made.

use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use jangada::raw::Entry;
use jangada_kv::auth::{AuthCommand, AuthInfo};
use jangada_kv::{ApplyResult, Command, KvError};
use jangada_ops::{Metrics, SlowRequests, timestamp};

use crate::request_text;

/// What a state machine needs to log slow commands.
#[derive(Debug)]
pub struct Reporting {
    /// Has the threshold for slow commands, and limits the rate of log lines.
    pub metrics: Arc<Metrics>,
    /// The text of a command's error, as its client receives it. Operators search for that text.
    pub error_text: fn(KvError) -> &'static str,
}

/// Measures the commands of one batch, which are applied one after the other.
pub(super) struct Timing<'a> {
    slow: &'a SlowRequests,
    error_text: fn(KvError) -> &'static str,
    /// When the current command began.
    began: Instant,
    /// The number of commands that have begun.
    begun: usize,
    /// The slow commands: position in the batch, and duration.
    slow_commands: Vec<(usize, Duration)>,
}

impl<'a> Timing<'a> {
    /// Starts the clock. The wait for the store's lock counts towards the first command.
    pub(super) fn begin(reporting: &'a Reporting) -> Timing<'a> {
        let (slow, error_text) = (&reporting.metrics.slow, reporting.error_text);
        Timing { slow, error_text, began: Instant::now(), begun: 0, slow_commands: Vec::new() }
    }

    pub(super) fn next(&mut self) {
        if self.begun > 0 {
            self.end();
        }
        self.begun += 1;
    }

    fn end(&mut self) {
        let now = Instant::now();
        let took = now - std::mem::replace(&mut self.began, now);
        if self.slow.is_slow_apply(took) {
            self.slow_commands.push((self.begun - 1, took));
        }
    }

    pub(super) fn report(mut self, commands: &[Entry], outcomes: &[ApplyResult]) {
        if self.begun > 0 {
            self.end();
        }
        for (place, took) in self.slow_commands {
            let (header, payload) = (commands[place].header(), commands[place].payload());
            let command = Command::decode(&Bytes::copy_from_slice(payload), header.version);
            let request = command.map(|command| request_text::of_command(&command));
            let error = outcomes[place].reply.result.as_ref().err();
            let error = error.map(|error| (self.error_text)(*error)).unwrap_or_default();
            self.slow.report_apply(took, "", &request.unwrap_or_default(), error);
        }
    }
}

/// Logs the successful auth changes with etcd's texts. `is_enabled` is whether authentication was
/// enabled before these commands.
pub(super) fn report_auth_changes(
    commands: &[Entry],
    outcomes: &[ApplyResult],
    mut is_enabled: bool,
) {
    for (command, outcome) in commands.iter().zip(outcomes) {
        let header = command.header();
        let found = AuthCommand::find(command.payload(), header.version);
        let Some((auth_info, change)) = found.filter(|_| outcome.reply.result.is_ok()) else {
            continue;
        };
        if !should_log(&change, &mut is_enabled) {
            continue;
        }
        let mut proposed_at = String::new();
        timestamp::append_ms(&mut proposed_at, header.time_ms);
        let by = auth_info.as_ref().filter(|auth_info| !auth_info.is_anonymous());
        let by = by.map_or("(authentication is disabled)", |AuthInfo { user, .. }| user);
        let LoggedChange { what, user, role } = logged(&change);
        tracing::info!(
            by,
            "user-name" = user,
            "role-name" = role,
            "proposed-at" = proposed_at,
            "{what}"
        );
    }
}

/// Whether the change is worth a log line; updates `is_enabled`. The first login after a restore
/// enables authentication again only to set the key for tokens, and is not logged.
fn should_log(change: &AuthCommand, is_enabled: &mut bool) -> bool {
    match change {
        AuthCommand::Enable { .. } => !std::mem::replace(is_enabled, true),
        AuthCommand::Disable => std::mem::replace(is_enabled, false),
        _ => true,
    }
}

/// An auth change without its secrets.
struct LoggedChange<'a> {
    what: &'static str,
    user: Option<&'a str>,
    role: Option<&'a str>,
}

fn logged(change: &AuthCommand) -> LoggedChange<'_> {
    use AuthCommand as C;
    let (what, user, role): (_, Option<&String>, Option<&String>) = match change {
        C::Enable { .. } => ("enabled authentication", None, None),
        C::Disable => ("disabled authentication", None, None),
        C::UserAdd { name, .. } => ("added a user", Some(name), None),
        C::UserDelete { name } => ("deleted a user", Some(name), None),
        C::UserChangePassword { name, .. } => ("changed a password of a user", Some(name), None),
        C::UserGrantRole { name, role } => ("granted a role to a user", Some(name), Some(role)),
        C::UserRevokeRole { name, role } => ("revoked a role from a user", Some(name), Some(role)),
        C::RoleAdd { role } => ("created a role", None, Some(role)),
        C::RoleDelete { role } => ("deleted a role", None, Some(role)),
        C::RoleGrantPermission { role, .. } => {
            ("granted/updated a permission to a role", None, Some(role))
        }
        C::RoleRevokePermission { role, .. } => {
            ("revoked a permission from a role", None, Some(role))
        }
    };
    LoggedChange { what, user: user.map(|name| &**name), role: role.map(|name| &**name) }
}

#[cfg(test)]
mod tests {
    use jangada_kv::auth::{PasswordHash, TOKEN_KEY_BYTES, TokenKey};

    use super::*;

    #[test]
    fn enabling_is_logged_only_if_authentication_was_disabled() {
        let enable = AuthCommand::Enable { key: TokenKey([1; TOKEN_KEY_BYTES]) };
        let mut is_enabled = true;
        let changes = [&enable, &AuthCommand::Disable, &enable, &enable];
        let news = changes.map(|change| should_log(change, &mut is_enabled));
        assert_eq!(news, [false, true, true, false]);
    }

    #[test]
    fn logged_auth_changes_contain_names_but_no_secrets() {
        let change = AuthCommand::UserChangePassword {
            name: "ada".to_owned(),
            password: PasswordHash("secret".into()),
        };
        let LoggedChange { what, user, role } = logged(&change);
        assert_eq!((what, user, role), ("changed a password of a user", Some("ada"), None));
    }
}
