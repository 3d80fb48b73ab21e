//! The syntax of `auth`, `user` and `role`, and the options for the user.

use std::ffi::OsString;

use clap::{Args, Subcommand, ValueEnum};

#[derive(Args, Clone, Default)]
pub(crate) struct Login {
    /// User to log in as. Without a password, the command prompts for it
    #[arg(long, global = true, value_name = "NAME[:PASSWORD]",
          help_heading = super::CONNECTION, display_order = super::GLOBAL_ORDER)]
    user: Option<String>,
    /// Password of --user
    #[arg(long, global = true,
          help_heading = super::CONNECTION, display_order = super::GLOBAL_ORDER)]
    password: Option<String>,
    /// Whether to ignore environment variables, which are about another cluster.
    #[arg(skip)]
    is_alone: bool,
    /// A token that was issued elsewhere, which replaces the login.
    #[arg(skip)]
    token: Option<String>,
}

/// Passwords must not be printed.
impl std::fmt::Debug for Login {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Login(user given: {})", self.user.is_some())
    }
}

impl Login {
    /// A login that ignores the environment variables.
    pub(crate) fn alone(user: Option<String>, password: Option<String>) -> Login {
        Login { user, password, is_alone: true, token: None }
    }

    pub(crate) fn with_token(token: String) -> Login {
        Login { token: Some(token), ..Login::alone(None, None) }
    }

    pub(crate) fn token(&self) -> Option<&str> {
        self.token.as_deref()
    }

    /// The user name and password, once they are [complete](Login::complete).
    pub(crate) fn user(&self) -> Option<(String, String)> {
        let (name, password) = self.given()?;
        Some((name, password.unwrap_or_default()))
    }

    /// Whether there is a password, but no user to whom it belongs.
    pub(crate) fn lacks_user(&self) -> bool {
        self.password.as_ref().is_some_and(|password| !password.is_empty())
            && self.given().is_none()
    }

    /// Prompts for a missing password.
    pub(crate) fn complete<E>(
        &mut self,
        ask: impl FnOnce(&str) -> Result<String, E>,
    ) -> Result<(), E> {
        if let Some((name, None)) = self.given() {
            self.password = Some(ask("Password: ")?);
            self.user = Some(name);
        }
        Ok(())
    }

    /// The user name, and the password if it was given. Flags take precedence over environment
    /// variables.
    fn given(&self) -> Option<(String, Option<String>)> {
        let variable = |names: [&str; 2]| {
            let names = names.iter().filter(|_| !self.is_alone);
            names.filter_map(|name| std::env::var(name).ok()).find(|value| !value.is_empty())
        };
        let flag = self.user.clone().filter(|user| !user.is_empty());
        let has_password = flag.as_ref().is_some_and(|user| user.contains(':'));
        let user = flag.or_else(|| variable(["JANGADA_USER", "ETCDCTL_USER"]))?;
        let password = self.password.clone().or_else(|| {
            variable(["JANGADA_PASSWORD", "ETCDCTL_PASSWORD"]).filter(|_| !has_password)
        });
        Some(match (password, user.split_once(':')) {
            (Some(password), _) => (user, Some(password)),
            (None, Some((name, password))) => (name.to_owned(), Some(password.to_owned())),
            (None, None) => (user, None),
        })
    }
}

#[derive(Args, Clone, Debug)]
pub(crate) struct Auth {
    #[command(subcommand)]
    pub(crate) command: AuthCommand,
}

#[derive(Subcommand, Clone, Copy, Debug)]
pub(crate) enum AuthCommand {
    /// Enable authentication. There must be a user root.
    #[command(after_help = "\
Example:
  jangada user add root
  jangada auth enable

The user root receives the role root if it does not have it.")]
    Enable,
    /// Disable authentication.
    #[command(after_help = "\
Example:
  jangada --user root auth disable")]
    Disable,
    /// Show whether authentication is enabled, and its revision.
    #[command(after_help = "\
Example:
  jangada --user root auth status")]
    Status,
}

#[derive(Args, Clone, Debug)]
pub(crate) struct User {
    #[command(subcommand)]
    pub(crate) command: UserCommand,
}

#[derive(Subcommand, Clone, Debug)]
pub(crate) enum UserCommand {
    /// Add a user.
    #[command(after_help = "\
Examples:
  jangada user add alice
  jangada user add alice:secret
  echo secret | jangada user add alice --interactive=false
  jangada user add alice --no-password      for login by client certificate")]
    Add(UserAdd),
    /// Delete a user.
    #[command(after_help = "\
Example:
  jangada user delete alice")]
    Delete(UserName),
    /// Show the roles of a user.
    #[command(after_help = "\
Example:
  jangada user get alice")]
    Get(UserGet),
    /// List the users.
    #[command(after_help = "\
Example:
  jangada user list")]
    List,
    /// Change a user's password.
    #[command(after_help = "\
Examples:
  jangada user passwd alice
  echo secret | jangada user passwd alice --interactive=false")]
    Passwd(Passwd),
    /// Grant a role to a user.
    #[command(after_help = "\
Example:
  jangada user grant-role alice reader")]
    GrantRole(UserRole),
    /// Revoke a role from a user.
    #[command(after_help = "\
Example:
  jangada user revoke-role alice reader")]
    RevokeRole(UserRole),
}

#[derive(Args, Clone)]
pub(crate) struct UserAdd {
    /// Name of the new user. A password given here is visible to other users of this machine
    #[arg(value_name = "NAME[:PASSWORD]")]
    pub(crate) name: String,
    /// Password of the new user
    #[arg(long, value_name = "PASSWORD")]
    pub(crate) new_user_password: Option<String>,
    /// Prompt for the password. If false, read it from standard input
    #[arg(long, value_name = "BOOL", hide_possible_values = true,
        num_args = 0..=1, require_equals = true, default_value_t = true,
        default_missing_value = "true", action = clap::ArgAction::Set)]
    pub(crate) interactive: bool,
    /// Add a user without a password
    #[arg(long)]
    pub(crate) no_password: bool,
}

/// Passwords must not be printed.
impl std::fmt::Debug for UserAdd {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let name = self.name.split(':').next().unwrap_or_default();
        write!(f, "UserAdd({name}, no password: {})", self.no_password)
    }
}

#[derive(Args, Clone, Debug)]
pub(crate) struct UserName {
    /// Name of the user
    pub(crate) name: String,
}

#[derive(Args, Clone, Debug)]
pub(crate) struct UserGet {
    /// Name of the user
    pub(crate) name: String,
    /// Also show the permissions of the user's roles
    #[arg(long)]
    pub(crate) detail: bool,
}

#[derive(Args, Clone, Debug)]
pub(crate) struct Passwd {
    /// Name of the user
    pub(crate) name: String,
    /// Prompt for the password. If false, read it from standard input
    #[arg(long, value_name = "BOOL", hide_possible_values = true,
        num_args = 0..=1, require_equals = true, default_value_t = true,
        default_missing_value = "true", action = clap::ArgAction::Set)]
    pub(crate) interactive: bool,
}

#[derive(Args, Clone, Debug)]
pub(crate) struct UserRole {
    /// Name of the user
    pub(crate) name: String,
    /// Name of the role
    pub(crate) role: String,
}

#[derive(Args, Clone, Debug)]
pub(crate) struct Role {
    #[command(subcommand)]
    pub(crate) command: RoleCommand,
}

#[derive(Subcommand, Clone, Debug)]
pub(crate) enum RoleCommand {
    /// Add a role without permissions.
    #[command(after_help = "\
Example:
  jangada role add reader")]
    Add(RoleName),
    /// Delete a role, and revoke it from all users.
    #[command(after_help = "\
Example:
  jangada role delete reader")]
    Delete(RoleName),
    /// Show the permissions of a role.
    #[command(after_help = "\
Example:
  jangada role get reader")]
    Get(RoleName),
    /// List the roles.
    #[command(after_help = "\
Example:
  jangada role list")]
    List,
    /// Grant a permission to a role.
    #[command(after_help = "\
Examples:
  jangada role grant-permission reader read config/ --prefix
  jangada role grant-permission writer readwrite a m
  jangada role grant-permission all readwrite '' --prefix")]
    GrantPermission(GrantPermission),
    /// Revoke a permission, named by the range that was granted.
    #[command(after_help = "\
Example:
  jangada role revoke-permission reader config/ --prefix")]
    RevokePermission(RevokePermission),
}

#[derive(Args, Clone, Debug)]
pub(crate) struct RoleName {
    /// Name of the role
    pub(crate) role: String,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, ValueEnum)]
pub(crate) enum PermissionKind {
    /// Reading them.
    Read,
    /// Writing and deleting them.
    Write,
    /// Both.
    #[value(name = "readwrite")]
    ReadWrite,
}

#[derive(Args, Clone, Debug)]
pub(crate) struct GrantPermission {
    /// Name of the role
    pub(crate) role: String,
    /// The permission: read, write or readwrite
    #[arg(value_enum, ignore_case = true, hide_possible_values = true)]
    pub(crate) kind: PermissionKind,
    #[command(flatten)]
    pub(crate) keys: PermittedKeys,
}

#[derive(Args, Clone, Debug)]
pub(crate) struct RevokePermission {
    /// Name of the role
    pub(crate) role: String,
    #[command(flatten)]
    pub(crate) keys: PermittedKeys,
}

#[derive(Args, Clone, Debug)]
pub(crate) struct PermittedKeys {
    /// The key, or the first key of a range
    pub(crate) key: OsString,
    /// The end of the range, which is not included
    pub(crate) range_end: Option<OsString>,
    /// Select all keys that begin with KEY
    #[arg(long)]
    pub(crate) prefix: bool,
    /// Select KEY and all keys that sort after it
    #[arg(long)]
    pub(crate) from_key: bool,
}
