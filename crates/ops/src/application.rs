//! What the operation of a member needs to know about its replicated state.

use std::time::Duration;

use bytes::BytesMut;
use jangada::raw::StateMachine;

use crate::prometheus::Exposition;

/// The replicated state of a [`LocalMember`](crate::LocalMember), such as the key-value store. All
/// methods are called on the event thread and on the clients' threads, and must not wait for a
/// disk.
pub trait Application: Send + Sync + 'static {
    /// The state machine that the member applies commands to.
    type Machine: StateMachine;

    /// What the members have published about themselves.
    fn published(&self) -> Vec<Published>;

    /// The name of a member that may not be applied yet; empty if it is not known.
    fn name_of(&self, member: u64) -> String {
        let published = self.published().into_iter().find(|published| published.id == member);
        published.map(|published| published.name).unwrap_or_default()
    }

    /// The command that deletes what a removed member has published, and the command's version. It
    /// is encoded into an [`EntryBuilder::buffer`](jangada_entry::EntryBuilder::buffer).
    fn unpublish_command(&self, member: u64) -> (BytesMut, u16);

    /// Whether the disk that holds the state is full.
    fn is_short_of_space(&self) -> bool;

    /// Returns by how many bytes the state's memory may still grow. At 0, the member is treated
    /// like one with a full disk. The smaller the result, the sooner the next call follows.
    ///
    /// The application logs its own warnings here, and stops the process if its state cannot fit.
    /// `now` is the time of a monotonic clock.
    fn check_memory(&self, now: Duration) -> u64;

    /// Whether writes are refused because the state has exceeded its quota.
    fn is_over_quota(&self) -> bool;

    /// The alarms that are raised, each as a sentence.
    fn alarms(&self) -> Vec<String> {
        Vec::new()
    }

    /// Bytes of applied changes that are not persisted yet.
    fn lag_bytes(&self) -> u64;

    /// The last index whose changes are persisted.
    fn durable_index(&self) -> u64;

    /// Sizes and counts for the web page.
    fn usage(&self) -> Usage;

    /// Adds the state's own metrics.
    fn expose(&self, exposition: &mut Exposition);
}

/// What a member publishes about itself once it has started.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Published {
    /// The member's ID.
    pub id: u64,
    /// Its name.
    pub name: String,
    /// The URLs at which it serves clients.
    pub client_urls: Vec<String>,
}

/// How large and how busy an application is on this member.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Usage {
    /// The size of its files.
    pub file_bytes: u64,
    /// The part in use, which counts towards the quota.
    pub in_use_bytes: u64,
    /// The quota; 0 for none.
    pub quota_bytes: u64,
    /// Open watchers.
    pub watchers: u64,
    /// Watchers that have yet to read a change.
    pub slow_watchers: u64,
    /// Writes answered since the start.
    pub writes: u64,
    /// Reads answered since the start.
    pub reads: u64,
}
