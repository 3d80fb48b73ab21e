//! Drives a leader's consensus module in the same order as `jangada::driver::Member`.

use std::collections::VecDeque;

use jangada_raft::{
    AppendOutcome, AppendResponse, Configuration, HardState, Index, InitialState, Input, Limits,
    LogId, LogIdRange, Message, NodeId, Output, PreVoteResponse, Raft, RoleKind, SendCredit, Timer,
    VoteResponse, WriteNumber,
};

const LEADER: NodeId = NodeId(1);

pub(crate) struct Leader {
    raft: Raft,
    outputs: Vec<Output>,
    followers: Vec<NodeId>,
    credits: Vec<SendCredit>,
    written: WriteNumber,
    applied: Index,
}

impl Leader {
    pub(crate) fn elected(members: u64) -> Leader {
        let raft = Raft::new(InitialState {
            id: LEADER,
            hard_state: HardState::default(),
            configuration: Configuration::of_voters((1..=members).map(NodeId)),
            configurations: Vec::new(),
            log: LogIdRange::empty(LogId::default()),
            commit: Index(0),
            recovering: None,
            limits: Limits::default(),
        });
        let followers = (2..=members).map(NodeId).collect();
        let (outputs, credits) = (Vec::new(), Vec::new());
        let written = WriteNumber(0);
        let mut leader = Leader { raft, outputs, followers, credits, written, applied: Index(0) };
        leader.win();
        leader
    }

    fn win(&mut self) {
        let mut inputs = VecDeque::from([Input::Timer(Timer::Election)]);
        while let Some(input) = inputs.pop_front() {
            self.raft.step(input, &mut self.outputs);
            self.raft.step(Input::Flush, &mut self.outputs);
            for output in std::mem::take(&mut self.outputs) {
                match output {
                    Output::Write(write) => {
                        self.written = write.number;
                        let last = self.raft.last_log_id();
                        inputs.push_back(Input::Persisted { write: write.number, last });
                    }
                    Output::Send { to, message } | Output::SendAfter { to, message, .. } => {
                        let answer = vote(message);
                        inputs.extend(answer.map(|message| Input::Receive { from: to, message }));
                    }
                    Output::SendCredit(credit) => inputs.extend(whole(&credit)),
                    _ => {}
                }
            }
        }
        assert!(self.raft.role() == RoleKind::Leader, "all members voted for it");
        assert!(self.raft.commit_index() == self.raft.last_index(), "all members responded");
        self.applied = self.raft.commit_index();
    }

    pub(crate) fn replicate(&mut self, entries: u64, bytes: u64) {
        self.step(Input::Propose { entries, bytes });
        self.send(bytes);
        let last = self.raft.last_log_id();
        self.acknowledge(0, last);
        self.step(Input::Persisted { write: self.written, last });
        self.send(0);
        for follower in 1..self.followers.len() {
            self.acknowledge(follower, last);
        }
        let committed = self.raft.commit_index();
        assert!(committed == last.index, "a batch that all members have is committed");
        self.applied = committed;
    }

    fn acknowledge(&mut self, follower: usize, last: LogId) {
        let outcome = AppendOutcome::Match(last.index);
        let term = self.raft.term();
        let message = Message::AppendResponse(AppendResponse { term, outcome, recovering: None });
        self.step(Input::Receive { from: self.followers[follower], message });
        self.send(0);
    }

    fn send(&mut self, bytes: u64) {
        loop {
            self.step(Input::Flush);
            let mut sent_entries = false;
            let mut credits = std::mem::take(&mut self.credits);
            for credit in credits.drain(..) {
                let last = credit.range.last;
                let entries = credit.range.len();
                std::hint::black_box(credit.request(last));
                let bytes = if entries > 0 { bytes } else { 0 };
                self.step(Input::Sent { peer: credit.peer, last, bytes });
                sent_entries |= entries > 0;
            }
            self.credits = credits;
            if !sent_entries {
                return;
            }
        }
    }

    fn step(&mut self, input: Input) {
        self.raft.step(input, &mut self.outputs);
        for output in self.outputs.drain(..) {
            match output {
                Output::Write(write) => self.written = write.number,
                Output::SendCredit(credit) => self.credits.push(credit),
                other => {
                    std::hint::black_box(other);
                }
            }
        }
    }
}

fn vote(message: Message) -> Option<Message> {
    match message {
        Message::PreVoteRequest(request) => {
            let response = PreVoteResponse { term: request.term, granted: true };
            Some(Message::PreVoteResponse(response))
        }
        Message::VoteRequest(request) => {
            let response = VoteResponse { term: request.term, granted: true, last: request.last };
            Some(Message::VoteResponse(response))
        }
        _ => None,
    }
}

fn whole(credit: &SendCredit) -> [Input; 2] {
    let (peer, last) = (credit.peer, credit.range.last);
    let outcome = AppendOutcome::Match(last);
    let response = AppendResponse { term: credit.term, outcome, recovering: None };
    let message = Message::AppendResponse(response);
    [
        Input::Sent { peer, last, bytes: 64 * credit.range.len() },
        Input::Receive { from: peer, message },
    ]
}
