//! The common interface of both implementations.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

/// The election timeout in ticks. The heartbeat interval is one tick.
pub const ELECTION_TICKS: u64 = 10;

const MESSAGES_MAX: usize = 1_000_000;

/// A cluster with its disks and network. Members are numbered from one, and only the schedule
/// starts elections.
pub trait Cluster {
    fn tick(&mut self, member: u64);

    fn campaign(&mut self, member: u64);

    fn propose(&mut self, member: u64, command: u64) -> bool;

    /// Delivers up to `each` messages per link. Returns whether there were any.
    fn deliver(&mut self, links: &Links, each: usize) -> bool;

    /// Ends a member's process, losing no write.
    fn crash(&mut self, member: u64);

    fn restart(&mut self, member: u64);

    fn runs(&self, member: u64) -> bool;

    fn leads(&self, member: u64) -> bool;

    fn applied(&self, member: u64) -> &[u64];

    fn acknowledged(&self) -> &[u64];

    fn settle(&mut self, links: &Links) {
        for _ in 0..MESSAGES_MAX {
            if !self.deliver(links, 1) {
                return;
            }
        }
        panic!("the cluster never comes to rest");
    }
}

#[derive(Clone, Debug, Default)]
pub struct Links {
    cut: BTreeSet<(u64, u64)>,
}

impl Links {
    pub fn cut(&mut self, from: u64, to: u64) {
        self.cut.insert((from, to));
    }

    pub fn heal(&mut self) {
        self.cut.clear();
    }

    pub fn is_cut(&self, from: u64, to: u64) -> bool {
        self.cut.contains(&(from, to))
    }
}

#[derive(Debug)]
pub struct Network<M> {
    links: BTreeMap<(u64, u64), VecDeque<M>>,
}

impl<M> Default for Network<M> {
    fn default() -> Network<M> {
        Network { links: BTreeMap::new() }
    }
}

impl<M> Network<M> {
    pub fn send(&mut self, from: u64, to: u64, message: M) {
        self.links.entry((from, to)).or_default().push_back(message);
    }

    /// Takes up to `each` messages per link, dropping those on cut links.
    pub fn take(&mut self, links: &Links, each: usize) -> (bool, Vec<(u64, u64, M)>) {
        let (mut any, mut taken) = (false, Vec::new());
        for ((from, to), link) in &mut self.links {
            for _ in 0..each {
                let Some(message) = link.pop_front() else { break };
                any = true;
                if !links.is_cut(*from, *to) {
                    taken.push((*from, *to, message));
                }
            }
        }
        (any, taken)
    }
}
