//! The syntax of `member`, `move-leader` and `alarm`.

use clap::{Args, Subcommand};

#[derive(Args, Clone, Debug)]
pub(crate) struct Member {
    #[command(subcommand)]
    pub(crate) command: MemberCommand,
}

#[derive(Subcommand, Clone, Debug)]
pub(crate) enum MemberCommand {
    /// List the members.
    #[command(after_help = "\
Example:
  jangada member list -o table")]
    List,
    /// Add a member, and print the environment to start it with.
    #[command(after_help = "\
Examples:
  jangada member add m4 --peer-urls http://10.0.0.4:2380
  jangada member add m4 --peer-urls http://10.0.0.4:2380 --learner

Start the new server with what this command prints, with an empty data
directory, and with its own --listen-peer-urls, --listen-client-urls and
--advertise-client-urls.

The server first receives the log and then votes. As a learner, it votes only
after 'jangada member promote'. With --at-once it counts from the start, so the
cluster may have no quorum until it has caught up.")]
    Add(MemberAdd),
    /// Remove a member. Its server stops.
    #[command(after_help = "\
Examples:
  jangada member remove m3
  jangada member remove 8211f1d0f64f3269

The server cannot return with its old data. To replace a server that has lost
its disk, use 'jangada member replace'.")]
    Remove(MemberRef),
    /// Replace a member by an empty one, and print its environment.
    #[command(after_help = "\
Examples:
  jangada member replace m3
  jangada member replace m3 --peer-urls http://10.0.0.7:2380

This removes the member and adds one of the same name. Start that as after
'jangada member add', with an empty data directory.")]
    Replace(MemberReplace),
    /// Promote a learner to a voter.
    #[command(after_help = "\
Example:
  jangada member promote m4")]
    Promote(MemberRef),
    /// Change the peer URLs of a member.
    #[command(after_help = "\
Example:
  jangada member update m3 --peer-urls http://10.0.0.7:2380")]
    Update(MemberUpdate),
}

#[derive(Args, Clone, Debug)]
pub(crate) struct MemberAdd {
    /// Name of the new member
    pub(crate) name: String,
    /// Peer URLs of the new member, separated by commas
    #[arg(long, value_name = "URLS", value_delimiter = ',', required = true)]
    pub(crate) peer_urls: Vec<String>,
    /// Add the member as a learner, which does not vote
    #[arg(long)]
    pub(crate) learner: bool,
    /// Count the member as a voter at once, before it has caught up
    #[arg(long, conflicts_with = "learner")]
    pub(crate) at_once: bool,
}

#[derive(Args, Clone, Debug)]
pub(crate) struct MemberRef {
    /// Name or ID of the member
    pub(crate) member: String,
}

#[derive(Args, Clone, Debug)]
pub(crate) struct MemberReplace {
    /// Name or ID of the member
    pub(crate) member: String,
    /// Peer URLs of the new member, separated by commas [default: the old ones]
    #[arg(long, value_name = "URLS", value_delimiter = ',')]
    pub(crate) peer_urls: Vec<String>,
}

#[derive(Args, Clone, Debug)]
pub(crate) struct MemberUpdate {
    /// Name or ID of the member
    pub(crate) member: String,
    /// New peer URLs of the member, separated by commas
    #[arg(long, value_name = "URLS", value_delimiter = ',', required = true)]
    pub(crate) peer_urls: Vec<String>,
}

#[derive(Args, Clone, Debug)]
pub(crate) struct Alarm {
    #[command(subcommand)]
    pub(crate) command: AlarmCommand,
}

#[derive(Subcommand, Clone, Copy, Debug)]
pub(crate) enum AlarmCommand {
    /// List the alarms.
    #[command(after_help = "\
Example:
  jangada alarm list")]
    List,
    /// Disarm all alarms, and print them.
    #[command(after_help = "\
Example:
  jangada alarm disarm

Free some space first. Otherwise the next write that exceeds the quota raises
the alarm again. The alarm of a full disk stays until the disk has space.")]
    Disarm,
}
