//! The Raft consensus module, to be read with the paper in hand.
//!
//! > Diego Ongaro and John Ousterhout, *In Search of an Understandable Consensus Algorithm
//! > (Extended Version)*, 2014. Section signs refer to it; "thesis" is Ongaro's dissertation,
//! > *Consensus: Bridging Theory and Practice*, 2014. This crate uses their terms.
//!
//! # What it is
//!
//! Each member of a cluster keeps a log of commands. This module decides what goes into that log
//! and when an entry is *committed*. A committed entry is in the log of every later leader, at the
//! same index, and may be applied to the state machine. The module consists of one type, [`Raft`],
//! and one function, [`Raft::step`]: an [`Input`] in, [`Output`]s out.
//!
//! # What it is not
//!
//! It is a sans-I/O component, without clock, thread, socket, file, randomness, logging or
//! dependencies. Its driver owns those: the server, the simulator, the model checker or a test.
//! Equal members that receive equal inputs stay equal. `Raft` is therefore `Clone`, `Eq` and
//! `Hash`, and a model checker can visit the states of the very code that runs in production.
//!
//! It never sees a command. By Log Matching (figure 3), index and term identify an entry, so the
//! module stores only terms. The driver keeps the payloads and attaches them wherever an output
//! names a [`LogIdRange`]. A step's cost is thus independent of the batch's size.
//!
//! # One write, from start to end
//!
//! ```text
//! driver                          module (leader)
//!   Propose{3, 300 bytes} -------> LogIdsAssigned{7..9}, Write{#12, 7..9}
//!   Flush -----------------------> SendCredit{2, 7..9}, SendCredit{3, 7..9}
//!   (sends the entries and syncs its log in parallel)
//!   Sent{2, 9}, Sent{3, 9} ------>
//!   Receive{2, Match(9)} -------->                                      durable on 2
//!   Persisted{#12, (9, term)} ---> Commit(9)                            durable here: a majority
//!   Flush -----------------------> SendCredit{2, commit 9}, ...         followers learn of it
//! ```
//!
//! The leader sends entries before they are durable on its own disk, and may commit them while only
//! followers have persisted them.
//!
//! # Reading order
//!
//! 1. `contract.rs`: every input and output, and thus the vocabulary.
//! 2. `role.rs`: figure 4. The four roles, the state of each, and the transitions.
//! 3. `step.rs`: the rules for all servers (figure 2), and which role handles which message.
//! 4. `election.rs`: §5.2 and §5.4.1, leader stickiness and fast elections.
//! 5. `replication.rs`: §5.3 and §5.4.2, for leader and follower. Then `progress.rs`: the leader's
//!    view of one peer.
//! 6. `read_index.rs`: linearizable reads (§8, thesis §6.4).
//! 7. `membership.rs`: the members, and a membership change from start to end (§6). `transfer.rs`:
//!    leadership transfer (thesis §3.10).
//! 8. `snapshot.rs`: what a snapshot means for a peer and for the log (§7). `recovery.rs`: members
//!    that may have lost acknowledged entries or votes.
//! 9. `stable.rs`: which writes are durable, and what a late completion counts for.
//! 10. `quorum.rs`, `joint.rs` and `log.rs`: small, pure, tested exhaustively.
//! 11. [`invariants`]: what must hold after every step.
//!
//! `tests/paper.rs` tests each rule of figures 2 and 13. The traces in `tests/scripts` are the
//! quickest way to see the protocol at work. `examples/core.rs` drives three members by hand.
//!
//! # Where to find the paper
//!
//! | paper | here |
//! |---|---|
//! | figure 2, persistent state | [`HardState`], `stable.rs`, `log.rs` |
//! | figure 2, volatile state | `Raft::commit_index`; `lastApplied` is the driver's |
//! | figure 2, volatile state on leaders | `Progress` in `progress.rs` |
//! | figure 2, AppendEntries | `handle_append_request` in `replication.rs`; heartbeats are separate |
//! | figure 2, RequestVote | `handle_vote_request` in `election.rs` |
//! | figure 2, rules for servers | `step.rs`, `election.rs`, `replication.rs` |
//! | figure 3, properties | [`invariants::CLUSTER`], asserts throughout |
//! | figure 4, roles | `role.rs`, with one more: the pre-candidate |
//! | figure 7, logs that differ | hints by term in `replication.rs`, `log.rs` |
//! | figure 8, old terms | `advance_commit` in `replication.rs` |
//! | §5.6, timing | the driver's; the module only requests timers |
//! | §6, membership | `membership.rs`, `joint.rs`; quorums of both halves in `quorum.rs` |
//! | thesis §3.10, leadership transfer | `transfer.rs` |
//! | thesis §4.2.1, catching up | `enter_joint_when_caught_up` in `membership.rs` |
//! | thesis §4.2.2, §4.2.3, removed servers | `may_campaign`, `transfer_after_removal`; `withholds_votes` |
//! | §7, log compaction; figure 13 | `Raft::purge`, `snapshot.rs`; the driver does the rest |
//! | §8, clients | the no-op in `become_leader`; `read_index.rs` |
//!
//! # What goes beyond the paper
//!
//! All of it is always on.
//!
//! - **Pre-vote** (thesis §9.6). A member asks whether it could win before it raises its term, so
//!   it does not depose a working leader.
//! - **Leader stickiness** (thesis §4.2.3). A follower that hears from a leader grants no vote and
//!   no pre-vote. It does not even adopt the candidate's term until the minimum election timeout
//!   has passed.
//! - **Check-quorum** (thesis §6.2). A leader that has not heard from a quorum steps down and stops
//!   sending heartbeats. Otherwise a member that sees both sides of a partition would keep
//!   following it, and the majority could not elect a new leader.
//! - **Fast elections.** When a leader's process dies, the operating system notifies its peers
//!   within a millisecond. On [`Input::PeerDown`], a follower stops waiting and asks for pre-votes
//!   at once. The signal is a hint, not proof: a voter that still hears the leader rejects the
//!   pre-vote.
//! - **Learners first** (thesis §4.2.1). New voters catch up before they vote. The configuration
//!   names the target, so the next leader can continue the change.
//! - **Leadership transfer** (thesis §3.10), on request and by a leader that is no longer a voter.
//! - **Recovering members.** A member whose log is corrupt, or whose disk is an older image,
//!   neither votes nor counts until nothing that it may have forgotten can matter any more.
//! - **Separate snapshot transfer.** The module requests a snapshot for a peer, and the driver
//!   reports how the transfer ended.
//! - **Asynchronous storage only.** Writes are numbered, and a message that must wait for one names
//!   it ([`Output::SendAfter`]).
//! - **Send credits.** A [`SendCredit`] allows the driver to send a number of bytes, so the module
//!   needs neither payloads nor their sizes.
//! - **Coalesced acknowledgements.** A follower sends one response for everything that has become
//!   durable.
//!
//! # Invariants
//!
//! Each file numbers its own. The following ones are checked in [`invariants`]:
//!
//! 1. No entry has a later term than the current one, and the current term never decreases.
//! 2. Terms never decrease along a log.
//! 3. `start <= commit <= last`: only committed entries are purged, and the log holds what is
//!    committed.
//! 4. Only written entries are durable. A late completion does not count for entries that were
//!    overwritten.
//! 5. After each step, a write holds the current term and vote, though it may not be durable yet.
//! 6. The lists of members are sorted and without duplicates.
//! 7. A candidate and a leader have voted for themselves.
//! 8. A leader's vote is durable, so a crash cannot take back a vote that was counted.
//! 9. A leader's term starts with its no-op, the first entry of that term.
//! 10. A leader commits by counting only entries of its own term (figure 8).
//! 11. A leader only appends (Leader Append-Only). For each peer, `match < next <= last + 1`.
//! 12. Entries that a follower has acknowledged are durable and verified, and stay in its log.
//! 13. A follower commits only entries that it has verified against its leader. No member drops a
//!     committed entry.
//! 14. Read rounds are confirmed in the order in which they opened, and none before the leader's
//!     term has a committed entry.
//! 15. The counter of uncommitted bytes equals the sum of the uncommitted batches.
//! 16. The configurations that a member keeps belong to entries of its log. They are appended and
//!     truncated together.
//! 17. Each configuration follows from the previous one: the same voters, a joint configuration
//!     that leaves them, or the new half of a joint one. Quorums of consecutive configurations thus
//!     share a voter. A forced configuration ([`Configuration::forced`]) is an exception to both.
//! 18. One change at a time: a leader that has committed in its term has at most one uncommitted
//!     configuration.
//! 19. A leader's peers are the other members of its configuration, and those removed recently.
//! 20. A leader transfers leadership only to another voter that remains one.
//! 21. A recovering member is a follower.
//!
//! The cluster's are those of figure 3: election safety (101), log matching (102), leader
//! completeness (103) and state machine safety (104). In addition, what a leader commits is durable
//! on a quorum (105), and equal logs hold equal configurations (106).
//!
//! A violated invariant ends the process, in every build. Otherwise the member could answer clients
//! from a log that other members do not have.
//!
//! # Limits
//!
//! Per peer: `inflight_messages_max` and `inflight_bytes_max`. Per leader: `uncommitted_bytes_max`
//! and [`OPEN_ROUNDS_MAX`] read rounds. Per send credit: `append_bytes_max`, 64 terms and eight
//! configurations. Members: [`MEMBERS_MAX`], of which [`VOTERS_MAX`] may be voters. A fast election
//! retries at most sixteen times. The log costs one [`TermStart`] for each term in it, until
//! [`Raft::purge`].
//!
//! # How to drive it
//!
//! Step all inputs at hand, then step [`Input::Flush`], then carry out the outputs in order. Report
//! what was sent under a [`SendCredit`] as [`Input::Sent`] and flush again, so that the rest of a
//! long log is sent, too. Complete every `Write`, or end the process. Never report a failed write
//! as durable. Check every range decoded from untrusted bytes with [`LogIdRange::is_well_formed`].
//! A timer that fires at the wrong time or in the wrong role can cost an election, but never
//! safety.

#[macro_use]
pub mod marks;
mod contract;
mod role;
mod step;

mod election;
mod membership;
mod transfer;

mod progress;
mod recovery;
mod replication;
mod snapshot;
mod uncommitted;

mod read_index;
mod stable;

mod joint;
mod log;
pub mod quorum;

pub mod invariants;
mod raft;

mod canonical;
mod display;
mod history;

pub use contract::*;
pub use history::{CALENDAR_EPOCH_MS, RESTORED_INDEX_STEP};
pub use joint::{ADDRESS_BYTES_MAX, MEMBER_ADDRESSES_MAX, MEMBERS_MAX, VOTERS_MAX};
pub use quorum::VoteResult;
pub use raft::Raft;
pub use read_index::OPEN_ROUNDS_MAX;
