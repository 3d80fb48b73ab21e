//! A random operator runs clusters of real processes while clients write.
//!
//! A seed decides the operator's actions. After each one, these rules hold:
//!
//! 1. While a quorum of the members runs and has space, each of them completes writes again.
//! 2. A membership change that the server allows leaves such a quorum.
//! 3. No member ends by itself, unless the action is a reason.
//! 4. Every response is correct (`clients.rs`).
//!
//! ```text
//! JANGADA_OPERATOR_SEED=7 cargo test-lab --test binary operator:: -- --nocapture
//! JANGADA_OPERATOR_MINUTES=20 cargo test-lab --test binary operator:: -- --nocapture
//! ```

mod actions;
mod clients;

use std::collections::BTreeMap;
use std::fmt::Display;
use std::str::FromStr;
use std::time::{Duration, Instant};

use crate::support::cluster::{Cluster, Plan, Program};
use crate::support::disk::SmallDisk;
use crate::support::{run, until};
use clients::Clients;
use fastrand::Rng;
use tempfile::TempDir;

/// Every change runs the same seeds. The nightly step `operator` runs fresh ones.
const SEEDS: [u64; 2] = [1, 2];

const WORKS: Duration = Duration::from_secs(30);

const LIMIT: Duration = Duration::from_secs(600);

const PATIENCE: Duration = Duration::from_secs(60);

const SMALL: usize = 0;

const SMALL_MEBIBYTES: u32 = 400;

const TOKEN_SECONDS: u64 = 2;

fn variable<T: FromStr>(name: &str) -> Option<T> {
    let text = std::env::var(name).ok()?;
    Some(text.parse().unwrap_or_else(|_| panic!("{name} is a number, not {text:?}")))
}

#[test]
fn clusters_stay_consistent_during_random_operator_actions() {
    let began = Instant::now();
    if let Some(seed) = variable("JANGADA_OPERATOR_SEED") {
        return work(seed);
    }
    let Some(minutes) = variable::<u64>("JANGADA_OPERATOR_MINUTES") else {
        return SEEDS.into_iter().for_each(work);
    };
    while began.elapsed() < Duration::from_secs(60 * minutes) {
        work(fastrand::u64(..));
    }
}

fn work(seed: u64) {
    println!("JANGADA_OPERATOR_SEED={seed}");
    run(LIMIT, async {
        let mut operator = Operator::new(Rng::with_seed(seed)).await;
        while operator.began.elapsed() < WORKS {
            operator.act().await;
            operator.rule_holds().await;
        }
        operator.finish().await;
    });
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Role {
    Voter,
    Awaited,
    Learner,
}

struct ServerState {
    id: u64,
    role: Role,
    runs: bool,
}

struct Operator {
    rng: Rng,
    began: Instant,
    clients: Clients,
    members: BTreeMap<usize, ServerState>,
    cluster: Cluster,
    /// `None` if mounting is not allowed. Dropped after `cluster`.
    disk: Option<SmallDisk>,
    is_full: bool,
    _folder: TempDir,
}

impl Operator {
    async fn new(mut rng: Rng) -> Operator {
        let count = if rng.u8(..4) == 0 { 5 } else { 3 };
        let mut plan = Plan::new(Program::Jangada, count).flag("auth-token-ttl", TOKEN_SECONDS);
        let folder = tempfile::tempdir().expect("a temporary folder can be made");
        let small = folder.path().join("small");
        let disk = SmallDisk::mount(&small, SMALL_MEBIBYTES);
        if disk.is_some() {
            plan = plan.folder(SMALL, &small.join("data"));
        } else {
            println!("no disk is filled: mounting a small one needs root");
        }
        let cluster = plan.start().await;
        let clients = Clients::new(rng.fork());
        let began = Instant::now();
        let members = BTreeMap::new();
        let mut operator = Operator {
            rng,
            began,
            clients,
            members,
            cluster,
            disk,
            is_full: false,
            _folder: folder,
        };
        for member in 0..count {
            let id = operator.cluster.id(member).await;
            operator.admit(member, id, Role::Voter);
        }
        operator
    }

    fn tell(&self, what: impl Display) {
        println!("{:6.1} s  {what}", self.began.elapsed().as_secs_f64());
    }

    fn admit(&mut self, member: usize, id: u64, role: Role) {
        self.members.insert(member, ServerState { id, role, runs: true });
        self.clients.ask(member, &self.cluster.members[member].client_url);
    }

    fn running(&self) -> Vec<usize> {
        let running = self.members.iter().filter(|(_, state)| state.runs);
        running.map(|(member, _)| *member).collect()
    }

    fn healthy(&self) -> Vec<usize> {
        let has_space = |member: &usize| !self.is_full || *member != SMALL;
        self.running().into_iter().filter(has_space).collect()
    }

    fn serving(&self) -> Vec<usize> {
        let mut healthy = self.healthy();
        healthy.retain(|member| self.members[member].role != Role::Learner);
        healthy
    }

    /// First counts only the certain voters, then also the awaited ones.
    fn are_quorum(&self, members: &[usize]) -> [bool; 2] {
        [&[Role::Voter][..], &[Role::Voter, Role::Awaited]].map(|voting| {
            let voters = self.members.iter().filter(|(_, state)| voting.contains(&state.role));
            let voters: Vec<usize> = voters.map(|(member, _)| *member).collect();
            voters.len() < 2 * voters.iter().filter(|voter| members.contains(voter)).count()
        })
    }

    fn serves(&self) -> bool {
        self.are_quorum(&self.healthy()) == [true, true]
    }

    fn is_whole(&self) -> bool {
        let is_voter = |state: &ServerState| state.role == Role::Voter;
        self.members.values().all(is_voter) && self.healthy().len() == self.members.len()
    }

    async fn rule_holds(&mut self) {
        let since = Instant::now();
        let serves = self.serves();
        let due = self.serving();
        loop {
            if let Some(fault) = self.clients.fault() {
                panic!("{fault}");
            }
            for (member, state) in &self.members {
                let runs = self.cluster.is_running(*member);
                assert_eq!(runs, state.runs, "member {member} runs, and whether it should");
            }
            let waits: Vec<usize> = due
                .iter()
                .copied()
                .filter(|member| !self.clients.has_served(*member, since))
                .collect();
            if !serves || waits.is_empty() {
                break;
            }
            assert!(
                since.elapsed() < PATIENCE,
                "members {waits:?} complete no write, although {due:?} are healthy"
            );
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        let is_awaited = |member: &usize| self.members[member].role == Role::Awaited;
        let caught_up: Vec<usize> = due.into_iter().filter(is_awaited).collect();
        if serves && !caught_up.is_empty() {
            // They complete writes, so the leader will soon let them vote.
            tokio::time::sleep(Duration::from_secs(1)).await;
            for member in caught_up {
                self.members.get_mut(&member).expect("it is a member").role = Role::Voter;
            }
        }
    }

    async fn finish(&mut self) {
        self.tell("start what is down, and compare all members");
        self.free_disk();
        let down: Vec<usize> =
            self.members.keys().copied().filter(|member| !self.members[member].runs).collect();
        down.into_iter().for_each(|member| self.start(member));
        self.rule_holds().await;
        let _quiet = self.clients.quiet().await;
        let mut hashes = BTreeMap::new();
        let members = self.serving();
        let newest = self.newest(members[0]).await;
        for member in members {
            let what = format!("member {member} has all up to revision {newest}");
            let hash = until(async || self.cluster.client(member).hash_kv(newest).await.ok());
            hashes.insert(member, patiently(what, hash).await.hash);
        }
        let first = hashes.values().next();
        assert!(hashes.values().all(|hash| Some(hash) == first), "members differ: {hashes:?}");
        for member in &self.cluster.members {
            let log = std::fs::read_to_string(&member.log).unwrap_or_default();
            assert!(!log.contains("panicked at"), "{} has panicked:\n{log}", member.name);
        }
        self.tell(format_args!("revision {newest}, the same on {} members", hashes.len()));
    }

    async fn newest(&self, member: usize) -> i64 {
        let read = until(async || {
            let request = jangada_etcd::proto::etcdserverpb::RangeRequest {
                key: "writer 0".into(),
                ..Default::default()
            };
            self.cluster.client(member).range(request).await.ok()
        });
        let answer = patiently(format!("member {member} answers a read"), read).await;
        answer.header.expect("every answer has a header").revision
    }
}

async fn patiently<T>(what: impl Display, future: impl Future<Output = T>) -> T {
    let ended = tokio::time::timeout(PATIENCE, future).await;
    ended.unwrap_or_else(|_| panic!("this does not happen within {PATIENCE:?}: {what}"))
}
