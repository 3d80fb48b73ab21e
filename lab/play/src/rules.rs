//! The rules that reasons refer to: a section of the paper, and the function that applies it.
//!
//! The binary contains the sources of these functions, so that a link needs no other host. The
//! folder `raft` links to their files, so that they are published with this crate.

use serde::Serialize;

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize)]
pub(crate) struct Rule {
    /// Empty if neither the paper nor the thesis has the rule.
    pub(crate) section: &'static str,
    /// A file in `crates/raft/src` and a function in it, as `file.rs/function`.
    pub(crate) function: &'static str,
}

macro_rules! rules {
    ($($name:ident: $section:literal, $function:literal;)*) => {
        $(pub(crate) const $name: Rule = Rule { section: $section, function: $function };)*
        #[cfg(test)]
        pub(crate) const RULES: &[Rule] = &[$($name),*];
    };
}

rules! {
    RECEIVE: "", "step.rs/receive";
    HIGHER_TERM: "§5.1", "step.rs/follow_higher_term";
    OLDER_TERM: "§5.1", "step.rs/reject_older_term";
    LATE: "", "step.rs/receive_in_term";
    ELECTION_TIMEOUT: "§5.2, thesis §9.6", "election.rs/election_timeout";
    FAST_ELECTION: "", "election.rs/fast_election_timeout";
    PEER_DOWN: "", "election.rs/peer_down";
    PEER_UP: "", "election.rs/peer_up";
    MAY_CAMPAIGN: "thesis §4.2.2", "membership.rs/may_campaign";
    PRE_VOTE: "thesis §9.6", "election.rs/handle_pre_vote_request";
    COUNT_PRE_VOTE: "thesis §9.6", "election.rs/count_pre_vote";
    STICKINESS: "thesis §4.2.3", "election.rs/withholds_votes";
    STICKINESS_ENDS: "thesis §4.2.3", "election.rs/min_election_timeout";
    CAMPAIGN: "§5.2", "election.rs/campaign";
    VOTE: "§5.2", "election.rs/handle_vote_request";
    ONE_VOTE: "§5.2", "election.rs/may_vote_for";
    UP_TO_DATE: "§5.4.1", "log.rs/is_up_to_date";
    DURABLE_VOTE: "figure 2", "election.rs/send_after";
    COUNT_VOTE: "§5.2", "election.rs/count_vote";
    COUNT_REJECTION: "§5.2", "election.rs/count_rejection";
    BECOME_LEADER: "§5.2, §8", "role.rs/become_leader";
    FOLLOW: "§5.2", "election.rs/hear_leader";
    CHECK_QUORUM: "thesis §6.2", "election.rs/check_quorum";
    PERSISTED: "figure 2", "replication.rs/persisted";
    PROPOSE: "§5.3", "replication.rs/propose";
    APPEND: "§5.3", "replication.rs/handle_append_request";
    CONFLICT: "§5.3", "replication.rs/reject_append";
    TAKE_ENTRIES: "§5.3", "replication.rs/take_entries";
    ACKNOWLEDGE: "§5.3", "replication.rs/flush_acknowledgement";
    APPEND_RESPONSE: "§5.3", "replication.rs/handle_append_response";
    COMMIT: "§5.3", "replication.rs/advance_commit";
    OWN_TERM: "§5.4.2", "replication.rs/advance_commit";
    LEARN_COMMIT: "§5.3", "replication.rs/verify";
    HEARTBEAT: "§5.2", "read_index.rs/heartbeat";
    HANDLE_HEARTBEAT: "§5.2", "replication.rs/handle_heartbeat";
    HEARTBEAT_RESPONSE: "thesis §6.2", "replication.rs/handle_heartbeat_response";
    READ: "§8, thesis §6.4", "read_index.rs/read";
    CONFIRM_READ: "§8, thesis §6.4", "read_index.rs/confirmed_round";
    CHANGE: "§6", "membership.rs/plan_change";
    CATCH_UP: "§6, thesis §4.2.1", "membership.rs/enter_joint_when_caught_up";
    ADVANCE_CHANGE: "§6", "membership.rs/advance_membership";
    ADOPT_CONFIGURATION: "§6", "membership.rs/splice_configurations";
    TRANSFER: "thesis §3.10", "transfer.rs/transfer_leadership";
    TRANSFER_AFTER_REMOVAL: "§6", "transfer.rs/transfer_after_removal";
    SEND_TIMEOUT_NOW: "thesis §3.10", "transfer.rs/flush_transfer";
    TIMEOUT_NOW: "thesis §3.10", "transfer.rs/handle_timeout_now";
    ABORT_TRANSFER: "thesis §3.10", "transfer.rs/abort_transfer";
    STEP_DOWN: "", "transfer.rs/step_down";
    FORGET_LEADER: "", "transfer.rs/forget_leader";
    RECOVERING: "", "recovery.rs/is_recovering";
    RECOVERY_REPORTED: "", "recovery.rs/is_from_current_boot";
    RECOVERED: "", "recovery.rs/finish_recovery";
    SEND_SNAPSHOT: "§7", "replication.rs/flush_credits";
    INSTALL_SNAPSHOT: "§7", "snapshot.rs/snapshot_installed";
}

macro_rules! sources {
    ($($file:literal),*) => {
        [$(($file, include_str!(concat!("../raft/", $file)))),*]
    };
}

const SOURCES: [(&str, &str); 10] = sources!(
    "election.rs",
    "log.rs",
    "membership.rs",
    "read_index.rs",
    "recovery.rs",
    "replication.rs",
    "role.rs",
    "snapshot.rs",
    "step.rs",
    "transfer.rs"
);

/// The source of `file.rs/function` with its comment, after a line that says where it is.
pub(crate) fn source(function: &str) -> Option<String> {
    let (file, name) = function.split_once('/')?;
    let (_, text) = SOURCES.iter().find(|(known, _)| *known == file)?;
    let lines: Vec<&str> = text.lines().collect();
    let signature = format!(" fn {name}(");
    let begin = lines.iter().position(|line| line.contains(&signature))?;
    // Relies on rustfmt: a method ends with the next brace that is indented once.
    let end = begin + lines[begin..].iter().position(|line| *line == "    }")?;
    let comment = lines[..begin].iter().rev().take_while(|line| line.starts_with("    ///"));
    let first = begin - comment.count();
    let mut source = format!("// crates/raft/src/{file}, line {}\n\n", begin + 1);
    for line in &lines[first..=end] {
        source.extend([line.strip_prefix("    ").unwrap_or(line), "\n"]);
    }
    Some(source)
}
