//! `auth`, `user` and `role`.

use std::ffi::{OsStr, OsString};
use std::io::Write;
use std::os::unix::ffi::OsStrExt;

use bytes::Bytes;
use jangada_etcd::errors::ApiError;
use jangada_etcd::methods::Method;
use jangada_etcd::proto::authpb::{Permission, UserAddOptions, permission};
use jangada_etcd::proto::etcdserverpb as pb;
use prost::Message;

use super::exit::Exit;
use super::kv::{FROM_KEY, PREFIX};
use super::print::{Report, range_text};
use super::session::{Session, ask_password};
use super::syntax::{Command, Flag, Kind, Line};
use crate::commands::kv::range;
use crate::commands::user::first_line;
use crate::output;

pub(super) const AUTH: Command = Command::group(
    "auth",
    "Enable or disable authentication",
    &[
        Command::new("disable", "", "Disable authentication", disable),
        Command::new("enable", "", "Enable authentication; there must be a user root", enable),
        Command::new("status", "", "Show whether authentication is enabled", status),
    ],
);

const INTERACTIVE: Flag =
    Flag::switch("interactive", "ask twice; if false, read standard input").or("true");

pub(super) const USER: Command = Command::group(
    "user",
    "Manage users",
    &[
        Command::new("add", "<user[:password]>", "Add a user", add_user).with_flags(&[
            INTERACTIVE,
            Flag::new("new-user-password", Kind::Text, "the password"),
            Flag::switch("no-password", "add a user who logs in by certificate"),
        ]),
        Command::new("delete", "<user>", "Delete a user", delete_user),
        Command::new("get", "<user>", "Show the roles of a user", get_user)
            .with_flags(&[Flag::switch("detail", "also show the permissions of the roles")]),
        Command::new("grant-role", "<user> <role>", "Grant a role to a user", grant_role),
        Command::new("list", "", "List the users", list_users),
        Command::new("passwd", "<user>", "Change a user's password", change_password)
            .with_flags(&[INTERACTIVE]),
        Command::new("revoke-role", "<user> <role>", "Revoke a role from a user", revoke_role),
    ],
);

pub(super) const ROLE: Command = Command::group(
    "role",
    "Manage roles and their permissions",
    &[
        Command::new("add", "<role>", "Add a role", add_role),
        Command::new("delete", "<role>", "Delete a role", delete_role),
        Command::new("get", "<role>", "Show the permissions of a role", get_role),
        Command::new(
            "grant-permission",
            "<role> <type> <key> [range_end]",
            "Grant a role a permission: read, write or readwrite",
            grant_permission,
        )
        .with_flags(&[FROM_KEY, PREFIX]),
        Command::new("list", "", "List the roles", list_roles),
        Command::new(
            "revoke-permission",
            "<role> <key> [range_end]",
            "Revoke a permission from a role",
            revoke_permission,
        )
        .with_flags(&[FROM_KEY, PREFIX]),
    ],
);

const ROOT: &str = "root";

/// The response to every change of users and roles.
#[derive(Clone, Copy, Message)]
struct Changed {
    #[prost(message, optional, tag = "1")]
    header: Option<pb::ResponseHeader>,
}

/// Makes a change, and prints `description` or the header.
fn change(
    line: &Line,
    method: Method,
    request: impl Message + Clone + 'static,
    description: impl AsRef<[u8]>,
) -> Result<(), Exit> {
    let session = Session::open_patient(line)?;
    let Changed { header } = session.call(method, request)?;
    session.print(&Report::Done { header, description: description.as_ref() })
}

/// Gives the user root its role, if that is all that is missing.
fn enable(line: &Line) -> Result<(), Exit> {
    let [] = line.exactly("auth enable command does not accept any arguments")?;
    let session = Session::open(line)?;
    let enable = || session.call::<_, Changed>(Method::AuthEnable, pb::AuthEnableRequest {});
    match enable() {
        Err(exit) if exit.text() == ApiError::RootRoleNotExist.text() => {
            let _: Changed =
                session.call(Method::RoleAdd, pb::AuthRoleAddRequest { name: ROOT.into() })?;
            let grant = pb::AuthUserGrantRoleRequest { user: ROOT.into(), role: ROOT.into() };
            let _: Changed = session.call(Method::UserGrantRole, grant)?;
            enable()
        }
        enabled => enabled,
    }?;
    Ok(writeln!(output::stdout(), "Authentication Enabled")?)
}

fn disable(line: &Line) -> Result<(), Exit> {
    let [] = line.exactly("auth disable command does not accept any arguments")?;
    let _: Changed = Session::open(line)?.call(Method::AuthDisable, pb::AuthDisableRequest {})?;
    Ok(writeln!(output::stdout(), "Authentication Disabled")?)
}

fn status(line: &Line) -> Result<(), Exit> {
    let [] = line.exactly("auth status command does not accept any arguments")?;
    let session = Session::open(line)?;
    session.print(&Report::AuthStatus(&session.call(Method::AuthStatus, pb::AuthStatusRequest {})?))
}

fn add_user(line: &Line) -> Result<(), Exit> {
    let [word] = line.exactly("user add command requires user name as its argument")?;
    let (no_password, given) = (line.is_on("no-password"), line.text("new-user-password"));
    let (name, password) = match word.split_once(':') {
        named if no_password && (named.is_some() || !given.is_empty()) => {
            return Err(Exit::bad_arguments("a password and --no-password exclude each other"));
        }
        _ if no_password => (word.as_str(), String::new()),
        _ if !given.is_empty() => (word.as_str(), given),
        Some(("", _)) => return Err(Exit::bad_arguments("empty user name is not allowed")),
        Some((name, password)) => (name, password.to_owned()),
        None => (word.as_str(), new_password(line, &word)?),
    };
    let request = pb::AuthUserAddRequest {
        name: name.to_owned(),
        password,
        options: Some(UserAddOptions { no_password }),
        ..pb::AuthUserAddRequest::default()
    };
    change(line, Method::UserAdd, request, format!("User {name} created"))
}

fn change_password(line: &Line) -> Result<(), Exit> {
    let [name] = line.exactly("user passwd command requires user name as its argument")?;
    let password = new_password(line, &name)?;
    let request = pb::AuthUserChangePasswordRequest { name, password, ..Default::default() };
    change(line, Method::UserChangePassword, request, "Password updated")
}

fn new_password(line: &Line, name: &str) -> Result<String, Exit> {
    if !line.is_on("interactive") {
        // etcdctl takes only the first word, and no word at all for an empty password.
        return match Vec::from_iter(first_line()?.split_whitespace())[..] {
            [] => Err(Exit::bad_arguments("empty password")),
            [word] => Ok(word.to_owned()),
            _ => Err(Exit::bad_arguments("the password has a blank; use --new-user-password")),
        };
    }
    let password = ask_password(&format!("Password of {name}: "))?;
    if password.is_empty() {
        return Err(Exit::bad_arguments("empty password"));
    }
    if ask_password(&format!("Type password of {name} again for confirmation: "))? != password {
        return Err(Exit::bad_arguments("given passwords are different"));
    }
    Ok(password)
}

fn delete_user(line: &Line) -> Result<(), Exit> {
    let [name] = line.exactly("user delete command requires user name as its argument")?;
    let description = format!("User {name} deleted");
    change(line, Method::UserDelete, pb::AuthUserDeleteRequest { name }, description)
}

fn get_user(line: &Line) -> Result<(), Exit> {
    let [name] = line.exactly("user get command requires user name as its argument")?;
    let session = Session::open_patient(line)?;
    let response = session.call(Method::UserGet, pb::AuthUserGetRequest { name: name.clone() })?;
    if !line.is_on("detail") {
        return session.print(&Report::User { response: &response, name: &name });
    }
    writeln!(output::stdout(), "User: {name}")?;
    response.roles.iter().try_for_each(|role| {
        writeln!(output::stdout())?;
        print_role(&session, role)
    })
}

fn list_users(line: &Line) -> Result<(), Exit> {
    let [] = line.exactly("user list command requires no arguments")?;
    let session = Session::open_patient(line)?;
    session.print(&Report::Users(&session.call(Method::UserList, pb::AuthUserListRequest {})?))
}

fn grant_role(line: &Line) -> Result<(), Exit> {
    let [user, role] =
        line.exactly("user grant command requires user name and role name as its argument")?;
    let description = format!("Role {role} is granted to user {user}");
    change(line, Method::UserGrantRole, pb::AuthUserGrantRoleRequest { user, role }, description)
}

fn revoke_role(line: &Line) -> Result<(), Exit> {
    let [name, role] =
        line.exactly("user revoke-role requires user name and role name as its argument")?;
    let description = format!("Role {role} is revoked from user {name}");
    change(line, Method::UserRevokeRole, pb::AuthUserRevokeRoleRequest { name, role }, description)
}

fn add_role(line: &Line) -> Result<(), Exit> {
    let [name] = line.exactly("role add command requires role name as its argument")?;
    let description = format!("Role {name} created");
    change(line, Method::RoleAdd, pb::AuthRoleAddRequest { name }, description)
}

fn delete_role(line: &Line) -> Result<(), Exit> {
    let [role] = line.exactly("role delete command requires role name as its argument")?;
    let description = format!("Role {role} deleted");
    change(line, Method::RoleDelete, pb::AuthRoleDeleteRequest { role }, description)
}

fn get_role(line: &Line) -> Result<(), Exit> {
    let [name] = line.exactly("role get command requires role name as its argument")?;
    print_role(&Session::open_patient(line)?, &name)
}

fn print_role(session: &Session, name: &str) -> Result<(), Exit> {
    let response = session.call(Method::RoleGet, pb::AuthRoleGetRequest { role: name.into() })?;
    session.print(&Report::Role { response: &response, name })
}

fn list_roles(line: &Line) -> Result<(), Exit> {
    let [] = line.exactly("role list command requires no arguments")?;
    let session = Session::open_patient(line)?;
    session.print(&Report::Roles(&session.call(Method::RoleList, pb::AuthRoleListRequest {})?))
}

fn grant_permission(line: &Line) -> Result<(), Exit> {
    let [role, kind, key, rest @ ..] = &line.operands[..] else {
        return Err(Exit::bad_arguments(
            "role grant command requires role name, permission type, and key [endkey] as its \
             argument",
        ));
    };
    let (name, kind) = (role.to_string_lossy().into_owned(), kind.to_string_lossy());
    let kind = permission::Type::from_str_name(&kind.to_uppercase())
        .ok_or_else(|| Exit::bad_arguments(format!("invalid permission type: {kind}")))?;
    let (key, range_end) = permitted_range(line, key, rest)?;
    let description = format!("Role {name} updated");
    let perm = Some(Permission { perm_type: kind.into(), key, range_end });
    let request = pb::AuthRoleGrantPermissionRequest { name, perm };
    change(line, Method::RoleGrantPermission, request, description)
}

fn revoke_permission(line: &Line) -> Result<(), Exit> {
    let [role, first, rest @ ..] = &line.operands[..] else {
        return Err(Exit::bad_arguments(
            "role revoke-permission command requires role name and key [endkey] as its argument",
        ));
    };
    let (key, range_end) = permitted_range(line, first, rest)?;
    let keys = match &range_end[..] {
        [] => [b"key ", first.as_bytes()].concat(),
        end => [&b"range "[..], &range_text(first.as_bytes(), end)].concat(),
    };
    let description =
        [b"Permission of ", &keys[..], b" is revoked from role ", role.as_bytes()].concat();
    let role = role.to_string_lossy().into_owned();
    let request = pb::AuthRoleRevokePermissionRequest { role, key, range_end };
    change(line, Method::RoleRevokePermission, request, description)
}

/// As in etcdctl, the empty key stands for the lowest one.
fn permitted_range(line: &Line, key: &OsStr, rest: &[OsString]) -> Result<(Bytes, Bytes), Exit> {
    let (prefix, from_key) = (line.is_on("prefix"), line.is_on("from-key"));
    let range_end = rest.first().map(OsStr::new);
    if key.is_empty() && range_end.is_some() {
        return Err(Exit::bad_arguments("unexpected endkey argument after an empty key"));
    }
    let (key, range_end) = range(key, range_end, prefix, from_key).map_err(|_| {
        Exit::bad_arguments(match range_end {
            Some(_) if prefix => "unexpected endkey argument with --prefix flag",
            Some(_) => "unexpected endkey argument with --from-key flag",
            None => "--from-key and --prefix flags are mutually exclusive",
        })
    })?;
    Ok((if key.is_empty() { Bytes::from_static(&[0]) } else { key }, range_end))
}
