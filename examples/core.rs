//! The bare consensus module, driven by hand: three members, one election, one command committed.
//!
//! ```text
//! cargo run -p jangada-raft --example core
//! ```
//!
//! The module has no thread, clock, socket or file. A driver feeds it inputs and carries out its
//! outputs. Here, writes complete at once and the network loses nothing.

use std::collections::{BTreeMap, VecDeque};

use jangada_raft::{
    Configuration, HardState, Index, InitialState, Input, Limits, LogId, LogIdRange, Message,
    NodeId, Output, Raft, RoleKind, Timer,
};

/// A message in flight.
struct Envelope {
    from: NodeId,
    to: NodeId,
    message: Message,
}

/// Three members and the network between them.
struct Cluster {
    members: BTreeMap<NodeId, Raft>,
    network: VecDeque<Envelope>,
}

fn main() {
    let ids = [NodeId(1), NodeId(2), NodeId(3)];
    let start = |id| InitialState {
        id,
        // A new member finds nothing on its disk: no term, no vote, no log.
        hard_state: HardState::default(),
        log: LogIdRange::empty(LogId::default()),
        commit: Index(0),
        // All members start from the same configuration.
        configuration: Configuration::of_voters(ids),
        limits: Limits::default(),
        configurations: Vec::new(),
        recovering: None,
    };
    let members = ids.map(|id| (id, Raft::new(start(id)))).into();
    let mut cluster = Cluster { members, network: VecDeque::new() };

    println!("Member 1 has waited for a leader in vain: its election timer fires.");
    cluster.step(NodeId(1), Input::Timer(Timer::Election));
    cluster.deliver_all();

    let leader = cluster.members.values().find(|raft| raft.role() == RoleKind::Leader);
    let leader = leader.expect("a leader was elected").id();
    println!("\nA client brings a command of 100 bytes to member {leader}, the leader.");
    cluster.step(leader, Input::Propose { entries: 1, bytes: 100 });
    cluster.deliver_all();

    println!("\nA client wants to read what is committed, even if there is a new leader.");
    cluster.step(leader, Input::Read);
    cluster.deliver_all();

    println!();
    for raft in cluster.members.values() {
        let (id, last, commit) = (raft.id(), raft.last_index(), raft.commit_index());
        println!("Member {id} holds the log up to {last} and knows {commit} to be committed.");
        assert_eq!((last, commit), (Index(2), Index(2)), "the no-op and the command");
    }
}

impl Cluster {
    /// Feeds a member one input, and then `Flush`, because no more are waiting.
    fn step(&mut self, id: NodeId, input: Input) {
        self.feed(id, input);
        self.feed(id, Input::Flush);
    }

    /// Steps a member and carries out its outputs.
    fn feed(&mut self, id: NodeId, input: Input) {
        let mut outputs = Vec::new();
        self.members.get_mut(&id).expect("a member").step(input, &mut outputs);
        for output in outputs {
            match output {
                // A real driver syncs the entries before it reports the write.
                Output::Write(write) => {
                    let last = self.members[&id].last_log_id();
                    println!(
                        "  {id} writes term {} and {}",
                        write.hard_state.term,
                        describe_entries(&write.range)
                    );
                    self.step(id, Input::Persisted { write: write.number, last });
                }
                // `SendAfter` waits for a write, but writes are instant here.
                Output::Send { to, message } | Output::SendAfter { to, message, .. } => {
                    self.network.push_back(Envelope { from: id, to, message });
                }
                // Permission to send entries. The driver decides how many, attaches the payloads,
                // and reports what it has sent.
                Output::SendCredit(credit) => {
                    let (to, last) = (credit.peer, credit.range.last);
                    let message = Message::AppendRequest(credit.request(last));
                    self.network.push_back(Envelope { from: id, to, message });
                    let bytes = 100 * credit.range.len();
                    self.feed(id, Input::Sent { peer: to, last, bytes });
                }
                Output::SoftStateChanged(soft_state) => {
                    println!("  {id} is a {:?} in term {}", soft_state.role, soft_state.term);
                }
                Output::Commit(index) => println!("  {id} learns that {index} is committed"),
                Output::ReadsReady { index, .. } => {
                    println!("  {id} may read as soon as it has applied {index}");
                }
                // A real driver must handle these, too.
                Output::LogIdsAssigned { .. }
                | Output::NoOp { .. }
                | Output::ConfigurationAppended { .. }
                | Output::MembersChanged
                | Output::ChangeRejected(_)
                | Output::TransferAborted(_)
                | Output::SendSnapshot { .. }
                | Output::Recovered
                | Output::ProposalRejected(_)
                | Output::ReadQueued(_)
                | Output::ReadRejected(_)
                | Output::ResetTimer(_) => {}
            }
        }
    }

    fn deliver_all(&mut self) {
        while let Some(Envelope { from, to, message }) = self.network.pop_front() {
            self.step(to, Input::Receive { from, message });
        }
    }
}

/// Describes the entries of a write.
fn describe_entries(range: &Option<LogIdRange>) -> String {
    match range {
        None => "no entry".to_owned(),
        Some(range) => format!("entries {} to {}", range.first(), range.last),
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn three_members_commit_one_command() {
        super::main();
    }
}
