//! The actions of the operator.

use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use jangada_etcd::errors::ApiError;
use jangada_etcd::proto::etcdserverpb::Member;
use tonic::Code;

use super::{Operator, Role, SMALL, ServerState, TOKEN_SECONDS, patiently};
use crate::support::ports::free_port;
use crate::support::until;
use crate::support::users::{disable, enable, login, read_with, users};

const MEMBERS_MAX: usize = 5;

const COPIED: &str = "runs on a clone of its data directory";

const FLAGS: [&str; 4] = [
    "--election-timeout=500",
    "--heartbeat-interval=50",
    "--snapshot-catchup-bytes=100000",
    "--auto-compaction-retention=1h",
];

#[derive(Clone, Copy, Debug)]
enum Action {
    Kill,
    PowerCut,
    Start,
    Restart,
    Move,
    MoveAll,
    FillDisk,
    FreeDisk,
    RollBack,
    Clone,
    Add,
    AddLearner,
    Promote,
    Remove,
    Replace,
    LoseDisk,
    ForceNewCluster,
    Restore,
    RenewTokens,
}

const ACTIONS: [Action; 26] = {
    use Action as A;
    [
        A::Kill,
        A::Kill,
        A::Kill,
        A::PowerCut,
        A::Start,
        A::Start,
        A::Start,
        A::Restart,
        A::Restart,
        A::Move,
        A::MoveAll,
        A::FillDisk,
        A::FreeDisk,
        A::RollBack,
        A::Clone,
        A::Add,
        A::Add,
        A::AddLearner,
        A::Promote,
        A::Remove,
        A::Remove,
        A::Replace,
        A::LoseDisk,
        A::ForceNewCluster,
        A::Restore,
        A::RenewTokens,
    ]
};

impl Operator {
    /// A disk's copy may run only while a quorum knows the member (`docs/operating/recovery.md`).
    fn may(&self, action: Action) -> bool {
        let count = self.members.len();
        let learns = self.members.values().any(|state| state.role == Role::Learner);
        match action {
            Action::Kill | Action::PowerCut => self.members.values().any(|state| state.runs),
            Action::Start => self.members.values().any(|state| !state.runs),
            Action::Restart | Action::Move | Action::MoveAll => true,
            Action::FillDisk => {
                let runs = self.members.get(&SMALL).is_some_and(|state| state.runs);
                self.disk.is_some() && runs && !self.is_full
            }
            Action::FreeDisk => self.is_full,
            Action::RollBack | Action::Clone | Action::Replace | Action::LoseDisk => {
                self.is_whole() && count >= 3
            }
            Action::Add => self.can_grow(),
            Action::AddLearner => self.can_grow() && !learns,
            Action::Promote => self.serves() && learns,
            Action::Remove => self.serves() && count > 2 && self.serving().len() >= 2,
            Action::ForceNewCluster | Action::Restore | Action::RenewTokens => self.serves(),
        }
    }

    /// The server adds a voter only if the serving members remain a quorum.
    fn can_grow(&self) -> bool {
        let voters = self.members.values().filter(|state| state.role != Role::Learner).count();
        self.members.len() < MEMBERS_MAX && voters + 1 < 2 * self.serving().len()
    }

    pub(crate) async fn act(&mut self) {
        tokio::time::sleep(Duration::from_millis(self.rng.u64(..500))).await;
        let action = loop {
            let action = ACTIONS[self.rng.usize(..ACTIONS.len())];
            if self.may(action) {
                break action;
            }
        };
        let member = self.any(|_| true);
        match action {
            Action::Kill => {
                let member = self.any(|state| state.runs);
                self.end(member).await;
            }
            Action::PowerCut => {
                for member in self.all(|state| state.runs) {
                    self.kill(member).await;
                }
            }
            Action::Start => {
                let down = self.all(|state| !state.runs);
                let all = self.rng.bool();
                let count = if all { down.len() } else { 1 };
                down.into_iter().take(count).for_each(|member| self.start(member));
            }
            Action::Restart => self.restart(member).await,
            Action::Move => self.relocate(&[member]).await,
            Action::MoveAll => {
                let all = self.all(|_| true);
                self.relocate(&all).await;
            }
            Action::FillDisk => {
                self.tell(format_args!("the disk of member {SMALL} is full"));
                self.disk.as_ref().expect("it may be filled").fill();
                self.is_full = true;
                // Members check their disks every second, and inform the leader.
                tokio::time::sleep(Duration::from_secs(3)).await;
            }
            Action::FreeDisk => self.free_disk(),
            Action::RollBack => self.roll_back(member).await,
            Action::Clone => self.clone_machine(member).await,
            Action::Add => self.add(Role::Awaited).await,
            Action::AddLearner => self.add(Role::Learner).await,
            Action::Promote => self.promote().await,
            Action::Remove => self.remove().await,
            Action::Replace => {
                self.dismiss(member).await;
                self.empty(member);
                self.join(member, Role::Awaited).await;
            }
            Action::LoseDisk => self.lose_disk(member).await,
            Action::ForceNewCluster => self.force_new_cluster().await,
            Action::Restore => self.restore().await,
            Action::RenewTokens => self.renew_tokens().await,
        }
    }

    fn all(&mut self, is: impl Fn(&ServerState) -> bool) -> Vec<usize> {
        let members = self.members.iter().filter(|(_, state)| is(state));
        let mut members: Vec<usize> = members.map(|(member, _)| *member).collect();
        self.rng.shuffle(&mut members);
        members
    }

    fn any(&mut self, is: impl Fn(&ServerState) -> bool) -> usize {
        self.all(is)[0]
    }

    fn other_than(&mut self, but: usize) -> usize {
        let others: Vec<usize> =
            self.serving().into_iter().filter(|member| *member != but).collect();
        self.rng.choice(others).expect("the cluster serves")
    }

    async fn kill(&mut self, member: usize) {
        self.tell(format_args!("kill -9 member {member}"));
        self.cluster.kill(member).await;
        self.members.get_mut(&member).expect("it is a member").runs = false;
    }

    async fn end(&mut self, member: usize) {
        if !self.members[&member].runs {
            return;
        }
        if self.rng.bool() {
            return self.kill(member).await;
        }
        self.terminate(member).await;
    }

    async fn terminate(&mut self, member: usize) {
        self.tell(format_args!("stop member {member}"));
        let ended = patiently("a stopped member ends", self.cluster.terminate(member)).await;
        // SIGTERM directly ends a process that has just started.
        assert!(matches!(ended.code(), Some(0) | None), "member {member} ends with {ended}");
        self.members.get_mut(&member).expect("it is a member").runs = false;
    }

    pub(crate) fn start(&mut self, member: usize) {
        let everyone = self.everyone();
        self.start_among(member, &everyone);
    }

    fn start_among(&mut self, member: usize, initial: &str) {
        if member == SMALL {
            // A start needs a little space.
            self.free_disk();
        }
        let flags: Vec<&str> = FLAGS.into_iter().filter(|_| self.rng.u8(..4) == 0).collect();
        self.tell(format_args!("start member {member} {}", flags.join(" ")));
        self.cluster.claim(member, initial);
        self.cluster.start_with(member, &flags);
        self.members.get_mut(&member).expect("it is a member").runs = true;
    }

    fn everyone(&self) -> String {
        let member = |member: &usize| {
            let member = &self.cluster.members[*member];
            format!("{}={}", member.name, member.peer_url)
        };
        self.members.keys().map(member).collect::<Vec<_>>().join(",")
    }

    fn empty(&mut self, member: usize) {
        let data = &self.cluster.members[member].data;
        if data.exists() {
            std::fs::remove_dir_all(data).expect("a folder can be removed");
        }
        self.clients.data_replaced(member);
    }

    async fn restart(&mut self, member: usize) {
        self.end(member).await;
        self.start(member);
    }

    async fn relocate(&mut self, members: &[usize]) {
        for member in members {
            self.end(*member).await;
        }
        for member in members {
            let url = || format!("http://127.0.0.1:{}", free_port());
            let place = &mut self.cluster.members[*member];
            (place.client_url, place.peer_url) = (url(), url());
            self.clients.ask(*member, &place.client_url);
        }
        self.tell(format_args!("members {members:?} get new addresses"));
        members.iter().for_each(|member| self.start(*member));
    }

    pub(crate) fn free_disk(&mut self) {
        if std::mem::take(&mut self.is_full) {
            self.tell(format_args!("the disk of member {SMALL} has space again"));
            self.disk.as_ref().expect("it was filled").free();
        }
    }

    async fn roll_back(&mut self, member: usize) {
        self.end(member).await;
        let data = self.cluster.members[member].data.clone();
        let image = self.cluster.home().join("image");
        copy(&data, &image);
        self.start(member);
        self.rule_holds().await;
        self.end(member).await;
        self.tell(format_args!("the disk of member {member} goes back to an older image"));
        self.empty(member);
        copy(&image, &data);
        std::fs::remove_dir_all(&image).expect("a folder can be removed");
        self.start(member);
        self.settle_copied(member).await;
    }

    async fn settle_copied(&mut self, member: usize) {
        let since = Instant::now();
        let settles = until(async || {
            let has_ended = !self.cluster.is_running(member);
            (has_ended || self.clients.has_served(member, since)).then_some(has_ended)
        });
        if !patiently(format!("member {member} serves or ends"), settles).await {
            return;
        }
        let tail = self.cluster.process(member).tail();
        assert!(tail.contains(COPIED), "member {member} ends for another reason:\n{tail}");
        self.tell(format_args!("member {member} has recognised the copy and ended"));
        self.members.get_mut(&member).expect("it is a member").runs = false;
        self.dismiss(member).await;
        self.empty(member);
        self.join(member, Role::Awaited).await;
    }

    async fn clone_machine(&mut self, member: usize) {
        self.end(member).await;
        let clone = self.cluster.lay_out();
        copy(&self.cluster.members[member].data, &self.cluster.members[clone].data);
        self.start(member);
        self.tell(format_args!("member {member} is cloned, and both run"));
        let original = &self.cluster.members[member];
        let name = format!("--name={}", original.name);
        let address = format!("--initial-advertise-peer-urls={}", original.peer_url);
        let everyone = self.everyone();
        self.cluster.claim(clone, &everyone);
        self.cluster.start_with(clone, &[&name, &address]);
        let recognised = until(async || {
            let ended = [member, clone].map(|machine| !self.cluster.is_running(machine));
            ended.contains(&true).then_some(())
        });
        patiently(format!("member {member} or its clone ends"), recognised).await;
        self.cluster.kill(clone).await;
        self.empty(clone);
        self.settle_copied(member).await;
    }

    async fn add(&mut self, role: Role) {
        let member = self.cluster.lay_out();
        if self.rng.bool() {
            self.tell(format_args!("start member {member} before it is added"));
            self.refused_start(member).await;
        }
        self.join(member, role).await;
    }

    async fn refused_start(&mut self, member: usize) {
        let place = &self.cluster.members[member];
        let everyone = format!("{},{}={}", self.everyone(), place.name, place.peer_url);
        self.cluster.claim(member, &everyone);
        self.cluster.start(member);
        let ended = patiently("it is refused", self.cluster.process(member).ended()).await;
        assert_eq!(ended.code(), Some(1), "{}", self.cluster.process(member).tail());
    }

    async fn join(&mut self, member: usize, role: Role) {
        self.tell(format_args!("add member {member}, {role:?}"));
        let asked = self.other_than(member);
        let urls = [self.cluster.members[member].peer_url.clone()];
        let added = until(async || {
            let mut client = self.cluster.client(asked);
            let _ = client.member_add(&urls, role == Role::Learner).await;
            let listed = client.member_list().await.ok()?.members;
            let added = listed.iter().find(|listed| listed.peer_ur_ls == urls)?.id;
            Some((added, listed))
        });
        let (id, listed) = patiently(format!("member {member} is added"), added).await;
        // As `jangada member add` prints it.
        let name = |listed: u64| match listed == id {
            true => self.cluster.members[member].name.clone(),
            false => format!("{listed:x}"),
        };
        let pair = |member: &Member| format!("{}={}", name(member.id), member.peer_ur_ls.join(","));
        let initial = listed.iter().map(pair).collect::<Vec<_>>().join(",");
        self.admit(member, id, role);
        self.start_among(member, &initial);
        // Until it has a log, it can only join through the addresses in the member list.
        let joined = until(async || (self.cluster.id(member).await == id).then_some(()));
        patiently(format!("member {member} joins under its new ID"), joined).await;
    }

    async fn promote(&mut self) {
        let learner = self.any(|state| state.role == Role::Learner);
        self.tell(format_args!("promote member {learner}"));
        if !self.members[&learner].runs {
            self.start(learner);
        }
        let (id, asked) = (self.members[&learner].id, self.other_than(learner));
        let promoted = until(async || match self.cluster.client(asked).member_promote(id).await {
            Ok(()) => Some(()),
            Err(status) => (status.message() == ApiError::MemberNotLearner.text()).then_some(()),
        });
        patiently(format!("member {learner} is promoted"), promoted).await;
        self.members.get_mut(&learner).expect("it is a member").role = Role::Awaited;
    }

    async fn remove(&mut self) {
        let member = self.any(|_| true);
        let asked = self.other_than(member);
        if self.rng.bool() {
            self.restart(asked).await;
        }
        let id = self.members[&member].id;
        self.tell(format_args!("ask member {asked} to remove member {member}"));
        let answer = until(async || {
            let Err(status) = self.cluster.client(asked).member_remove(id).await else {
                return Some(None);
            };
            let refusals = [ApiError::Unhealthy, ApiError::MemberNotEnoughStarted];
            match status.code() {
                Code::NotFound => Some(None),
                _ if refusals.iter().any(|refusal| refusal.text() == status.message()) => {
                    Some(Some(status))
                }
                _ => None,
            }
        });
        let answer = patiently(format!("member {asked} answers the removal"), answer).await;
        if let Some(refusal) = answer {
            return self.tell(format_args!("refused: {}", refusal.message()));
        }
        self.left(member).await;
        assert!(
            self.are_quorum(&self.running()).contains(&true),
            "the removal of member {member} was allowed and leaves no quorum"
        );
    }

    async fn dismiss(&mut self, member: usize) {
        self.tell(format_args!("remove member {member}"));
        let (id, asked) = (self.members[&member].id, self.other_than(member));
        let removed = until(async || match self.cluster.client(asked).member_remove(id).await {
            Ok(()) => Some(()),
            Err(status) => (status.code() == Code::NotFound).then_some(()),
        });
        patiently(format!("member {member} is removed"), removed).await;
        self.left(member).await;
    }

    async fn left(&mut self, member: usize) {
        let state = self.members.remove(&member).expect("it was a member");
        self.clients.forget(member);
        if member == SMALL {
            self.free_disk();
        }
        if state.runs {
            let ended = self.cluster.process(member).ended();
            patiently(format!("member {member} notices that it was removed"), ended).await;
        }
    }

    async fn lose_disk(&mut self, member: usize) {
        self.end(member).await;
        self.tell(format_args!("member {member} loses its disk"));
        self.empty(member);
        self.start(member);
        let ended = patiently("it is refused", self.cluster.process(member).ended()).await;
        assert_eq!(ended.code(), Some(1), "{}", self.cluster.process(member).tail());
        self.members.get_mut(&member).expect("it is a member").runs = false;
        self.dismiss(member).await;
        self.join(member, Role::Awaited).await;
    }

    async fn force_new_cluster(&mut self) {
        let mut voters = self.serving();
        voters.retain(|member| self.members[member].role == Role::Voter);
        let last = self.rng.choice(voters).expect("the cluster serves");
        // The survivor must first receive every write.
        let quiet = self.clients.quiet().await;
        self.newest(last).await;
        self.terminate(last).await;
        let lost = self.all(|_| true);
        let lost: Vec<usize> = lost.into_iter().filter(|member| *member != last).collect();
        self.tell(format_args!("members {lost:?} are lost for good"));
        for member in &lost {
            if self.members[member].runs {
                self.kill(*member).await;
            }
            self.members.remove(member);
            self.clients.forget(*member);
            self.empty(*member);
        }
        self.free_disk();
        self.tell(format_args!("start member {last} --force-new-cluster"));
        self.cluster.start_with(last, &["--force-new-cluster"]);
        patiently("it serves alone", self.cluster.ready(last)).await;
        self.members.get_mut(&last).expect("it is the last one").runs = true;
        self.restart(last).await;
        drop(quiet);
        self.rule_holds().await;
        for _ in 0..2 {
            self.add(Role::Awaited).await;
            self.rule_holds().await;
        }
    }

    async fn restore(&mut self) {
        let quiet = self.clients.quiet().await;
        let saved = self.rng.choice(self.serving()).expect("the cluster serves");
        self.newest(saved).await;
        let file = self.cluster.home().join("snapshot.db");
        let file = file.to_str().expect("temporary folders have plain names");
        self.tell(format_args!("save a snapshot of member {saved}, and restore all from it"));
        jangada(&[
            "snapshot",
            "save",
            file,
            "--endpoints",
            &self.cluster.members[saved].client_url,
        ]);
        for member in self.all(|_| true) {
            self.end(member).await;
        }
        self.free_disk();
        let everyone = self.everyone();
        for member in self.all(|_| true) {
            self.empty(member);
            self.cluster.claim(member, &everyone);
            let started_with = self.cluster.command(member);
            let wanted = [
                "--name=",
                "--data-dir=",
                "--initial-cluster=",
                "--initial-cluster-token=",
                "--initial-advertise-peer-urls=",
            ];
            let flags = started_with.get_args().filter_map(|word| word.to_str());
            let flags = flags.filter(|word| wanted.iter().any(|flag| word.starts_with(flag)));
            jangada(&[&["snapshot", "restore", file][..], &flags.collect::<Vec<_>>()].concat());
            self.start(member);
        }
        for member in self.all(|_| true) {
            let id = patiently(format!("member {member} answers"), self.cluster.id(member)).await;
            let state = self.members.get_mut(&member).expect("it is a member");
            (state.id, state.role) = (id, Role::Voter);
        }
        drop(quiet);
    }

    async fn renew_tokens(&mut self) {
        let _quiet = self.clients.quiet().await;
        let serving = self.serving();
        let restarted = self.rng.choice(serving.clone()).expect("the cluster serves");
        self.tell("enable authentication and write nothing");
        enable(&mut users(&self.cluster, serving[0])).await;
        tokio::time::sleep(Duration::from_secs(2 * TOKEN_SECONDS)).await;
        self.restart(restarted).await;
        self.tell(format_args!("member {restarted} issues tokens"));
        for member in serving {
            let accepted = until(async || {
                let token = login(&self.cluster, restarted).await;
                read_with(&self.cluster, member, &token).await.ok()
            });
            patiently(format!("member {member} accepts a token of {restarted}"), accepted).await;
        }
        let disabled = until(async || {
            let token = login(&self.cluster, restarted).await;
            disable(&self.cluster, restarted, &token).await.ok()
        });
        patiently("authentication is disabled", disabled).await;
    }
}

fn copy(from: &Path, to: &Path) {
    let status = Command::new("cp").arg("-a").arg(from).arg(to).status().expect("cp starts");
    assert!(status.success(), "a folder can be copied");
}

fn jangada(words: &[&str]) {
    let done = Command::new(env!("CARGO_BIN_EXE_jangada-lab")).args(words).output();
    let done = done.expect("the binary under test is there");
    assert!(done.status.success(), "{words:?}: {}", String::from_utf8_lossy(&done.stderr));
}
