//! Options of `setup`.

use std::path::PathBuf;

use clap::{Args, Subcommand};

#[derive(Args, Clone, Debug)]
#[command(after_help = "\
Examples:
  jangada setup m1=10.0.0.1 m2=10.0.0.2 m3=10.0.0.3 \\
    --backup-url s3://backups/prod/
  jangada server --config-file m1/jangada.yaml    on each host, with its own
  jangada init --admin-dir admin                  once
  jangada doctor --admin-dir admin

It writes a directory for each member, which you copy to that member's host, and
the directory 'admin', which you keep safe. The cluster has mutual TLS,
authentication, compaction, encrypted continuous backups and an audit log.

Run again, it changes nothing, but restores what is missing. It never replaces
a jangada.yaml, so you may edit those.")]
pub(crate) struct Setup {
    /// The members, each with the DNS name or the IP address of its host
    #[arg(value_name = "NAME=HOST", value_parser = member)]
    pub(crate) members: Vec<(String, String)>,
    /// Where backups go: an s3://, gs:// or az:// URL, or a directory that all members share
    #[arg(long, value_name = "URL")]
    pub(crate) backup_url: Option<String>,
    /// Directory on each host for the member's data and its audit log [default: /var/lib/jangada]
    #[arg(long, value_name = "DIRECTORY")]
    pub(crate) state_dir: Option<String>,
    /// Directory that holds 'admin' and the members' directories
    #[arg(long, global = true, default_value = ".", value_name = "DIRECTORY")]
    pub(crate) dir: PathBuf,
    #[command(subcommand)]
    pub(crate) command: Option<SetupCommand>,
}

#[derive(Subcommand, Clone, Debug)]
pub(crate) enum SetupCommand {
    /// Write directories for further members.
    #[command(after_help = "\
Example:
  jangada setup add-member m4=10.0.0.4 m5=10.0.0.5

Copy the changed files to all hosts, and start the new servers. They join
automatically, and no member needs a restart.")]
    AddMember {
        /// The new members
        #[arg(required = true, value_name = "NAME=HOST", value_parser = member)]
        members: Vec<(String, String)>,
    },
    /// Write a directory with a certificate for a program or a person.
    #[command(after_help = "\
Example:
  jangada setup add-client shop
  export JANGADA_ADMIN_DIR=admin
  jangada role add shop
  jangada role grant-permission shop readwrite /shop/ --prefix
  jangada user add shop --no-password && jangada user grant-role shop shop
  jangada put /shop/open yes --admin-dir clients/shop")]
    AddClient {
        /// The user as which the client acts
        #[arg(value_parser = name)]
        name: String,
    },
    /// Issue the certificates of all members and clients again, for a year.
    #[command(after_help = "\
Example:
  jangada setup renew

Copy the changed files to their hosts. Members reload them without a restart.")]
    Renew,
    /// Replace the certificate authorities, in three steps and without downtime.
    #[command(after_help = "\
Example:
  jangada setup replace-ca trust     everybody also trusts new authorities
  jangada setup replace-ca issue     all certificates come from those
  jangada setup replace-ca finish    nobody trusts the old ones

After each step, copy the changed files to all members, clients and Prometheus.
A step is refused until all members use the files of the step before. Whether
clients have theirs, no member can tell.")]
    ReplaceCa {
        /// The step
        step: CaStep,
    },
}

/// The steps that replace the certificate authorities, in their order.
#[derive(Clone, Copy, PartialEq, Eq, Debug, clap::ValueEnum)]
pub(crate) enum CaStep {
    Trust,
    Issue,
    Finish,
}

/// A name becomes that of a directory, and part of a certificate.
pub(crate) fn name(text: &str) -> Result<String, String> {
    let is_allowed = |letter: char| letter.is_ascii_alphanumeric() || "-_.".contains(letter);
    let begins_well = text.starts_with(|letter: char| letter.is_ascii_alphanumeric());
    if begins_well && text.len() <= 63 && text.chars().all(is_allowed) {
        return Ok(text.to_owned());
    }
    Err("a name has up to 63 letters, digits, '-', '_' and '.', and begins with a letter or a digit".to_owned())
}

fn member(text: &str) -> Result<(String, String), String> {
    let (member, host) = text.split_once('=').ok_or("write NAME=HOST, such as m1=10.0.0.1")?;
    Ok((name(member)?, host.trim_matches(['[', ']']).to_ascii_lowercase()))
}
