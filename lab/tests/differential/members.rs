//! Compares responses about members, leaders and alarms.

use std::fmt::Write as _;

use jangada_etcd::proto::etcdserverpb::alarm_request::AlarmAction;
use jangada_etcd::proto::etcdserverpb::{AlarmRequest, AlarmType, Member};
use tonic::Status;

use crate::support::cluster::Cluster;
use crate::support::until;

const NO_MEMBER: u64 = 4711;

pub(crate) async fn transcript(cluster: &Cluster) -> String {
    let mut recorder = Recorder::of(cluster).await;
    for bad in [&[][..], &["127.0.0.1:1"], &["http://127.0.0.1"], &["x"], &["ftp://a:1"]] {
        recorder.add(bad, false).await;
        recorder.add(bad, true).await;
    }
    recorder.add(&["http://127.0.0.1:1/path"], false).await;
    let own_url = cluster.members[0].peer_url.clone();
    recorder.add(&[&own_url], false).await;
    recorder.add(&["http://127.0.0.1:1", &own_url], true).await;
    recorder.remove("an unknown member", NO_MEMBER).await;
    recorder.remove("itself", recorder.own).await;
    recorder.promote("an unknown member", NO_MEMBER).await;
    recorder.promote("itself", recorder.own).await;
    recorder.update("an unknown member", NO_MEMBER, &["http://127.0.0.1:1"]).await;

    let learner = recorder.add(&["http://127.0.0.1:1"], true).await.expect("a learner may come");
    recorder.list().await;
    recorder.add(&["http://127.0.0.1:2"], true).await;
    // Another URL, because etcd derives the ID from the URLs and the current second.
    recorder.add(&["http://127.0.0.1:8", "http://127.0.0.1:1"], false).await;
    recorder.promote("the learner that does not run", learner).await;
    recorder.move_leader("the learner", learner).await;
    recorder.move_leader("an unknown member", NO_MEMBER).await;
    recorder.move_leader("itself", recorder.own).await;
    recorder.update("the learner", learner, &[&own_url]).await;
    recorder.update("the learner", learner, &["http://127.0.0.1:3", "http://127.0.0.1:2"]).await;
    recorder.list().await;
    recorder.remove("itself, of two", recorder.own).await;
    recorder.remove("the learner", learner).await;
    recorder.remove("the learner again", learner).await;
    recorder.promote("the learner that is gone", learner).await;
    recorder.update("the learner that is gone", learner, &["http://127.0.0.1:9"]).await;
    recorder.list().await;

    use AlarmAction::{Activate, Deactivate, Get};
    use AlarmType::{Corrupt, None as NoKind, Nospace};
    recorder.put().await;
    for (action, member, kind) in [
        (Get, 0, NoKind),
        (Activate, 7, NoKind),
        (Deactivate, 7, Nospace),
        (Deactivate, 7, NoKind),
        (Activate, 7, Nospace),
        (Activate, 7, Nospace),
        (Get, 0, NoKind),
        (Get, 0, Nospace),
        (Get, 0, Corrupt),
        (Activate, 8, Nospace),
        (Deactivate, 7, Corrupt),
        (Deactivate, 7, Nospace),
    ] {
        recorder.alarm(action, member, kind).await;
        recorder.put().await;
    }
    recorder.alarm(Deactivate, 8, Nospace).await;
    recorder.put().await;
    recorder.alarm(Activate, 9, Corrupt).await;
    recorder.put().await;
    recorder.get().await;
    recorder.alarm(Deactivate, 9, Corrupt).await;
    recorder.put().await;
    recorder.transcript
}

pub(crate) async fn ask_a_follower(cluster: &Cluster) -> String {
    let leader = cluster.leader().await;
    let follower = (leader + 1) % cluster.members.len();
    let to = cluster.id(follower).await;
    let answer = |result: Result<(), Status>| refusal_or(result, |()| "done".to_owned());
    let mut transcript = String::new();
    for (name, to) in [("itself", to), ("an unknown member", NO_MEMBER)] {
        let answer = answer(cluster.client(follower).move_leader(to).await);
        writeln!(transcript, "a follower hands over to {name}: {answer}").expect("a string");
    }
    transcript
}

struct Recorder<'c> {
    cluster: &'c Cluster,
    own: u64,
    own_url: String,
    transcript: String,
}

impl<'c> Recorder<'c> {
    async fn of(cluster: &'c Cluster) -> Recorder<'c> {
        let own = cluster.id(0).await;
        until(async || {
            let listed = cluster.client(0).member_list().await.ok()?;
            listed.members.iter().all(|member| !member.name.is_empty()).then_some(())
        })
        .await;
        let own_url = cluster.members[0].peer_url.clone();
        Recorder { cluster, own, own_url, transcript: String::new() }
    }

    /// Adds a put, because etcd drops a membership change that arrives before the previous one is
    /// applied.
    async fn note_change(&mut self, question: &str, answer: &str) {
        self.note(question, answer);
        let put = self.cluster.client(0).put_key("between two changes", "").await;
        put.expect("the cluster serves");
    }

    fn note(&mut self, question: &str, answer: &str) {
        let line = format!("{question}: {answer}").replace(&self.own_url, "OWN");
        writeln!(self.transcript, "{line}").expect("a string");
    }

    async fn add(&mut self, urls: &[&str], is_learner: bool) -> Option<u64> {
        let peer_urls: Vec<String> = urls.iter().map(|url| (*url).to_owned()).collect();
        let answer = self.cluster.client(0).member_add(&peer_urls, is_learner).await;
        let id = answer.as_ref().ok().and_then(|added| Some(added.member.as_ref()?.id));
        let text = refusal_or(answer, |added| {
            let member = added.member.as_ref().expect("the new member is named");
            let revision = added.header.expect("it has a header").revision;
            format!("{} among {}, revision {revision}", describe(member), all(&added.members))
        });
        self.note_change(&format!("add {urls:?}, learner {is_learner}"), &text).await;
        id
    }

    async fn remove(&mut self, name: &str, id: u64) {
        let answer = self.cluster.client(0).member_remove(id).await;
        let text = refusal_or(answer, |()| "done".to_owned());
        self.note_change(&format!("remove {name}"), &text).await;
    }

    async fn promote(&mut self, name: &str, id: u64) {
        let answer = self.cluster.client(0).member_promote(id).await;
        let text = refusal_or(answer, |()| "done".to_owned());
        self.note_change(&format!("promote {name}"), &text).await;
    }

    async fn update(&mut self, name: &str, id: u64, urls: &[&str]) {
        let peer_urls: Vec<String> = urls.iter().map(|url| (*url).to_owned()).collect();
        let answer = self.cluster.client(0).member_update(id, &peer_urls).await;
        let text = refusal_or(answer, |()| "done".to_owned());
        self.note_change(&format!("update {name} to {urls:?}"), &text).await;
    }

    async fn move_leader(&mut self, name: &str, id: u64) {
        let answer = self.cluster.client(0).move_leader(id).await;
        self.note(&format!("transfer to {name}"), &refusal_or(answer, |()| "done".to_owned()));
    }

    async fn list(&mut self) {
        let answer = self.cluster.client(0).member_list().await;
        let text = refusal_or(answer, |list| all(&list.members));
        self.note("list", &text);
    }

    async fn alarm(&mut self, action: AlarmAction, member_id: u64, kind: AlarmType) {
        let request = AlarmRequest { action: action.into(), member_id, alarm: kind.into() };
        let answer = self.cluster.client(0).alarm(request).await;
        let text = refusal_or(answer, |answer| {
            let alarm = |alarm: &jangada_etcd::proto::etcdserverpb::AlarmMember| {
                format!("{} of {}", alarm.alarm().as_str_name(), alarm.member_id)
            };
            let alarms: Vec<String> = answer.alarms.iter().map(alarm).collect();
            format!("[{}]", alarms.join(", "))
        });
        self.note(&format!("alarm {action:?} {member_id} {kind:?}"), &text);
    }

    async fn put(&mut self) {
        let answer = self.cluster.client(0).put_key("k", "v").await;
        self.note("put", &refusal_or(answer, |revision| format!("revision {revision}")));
    }

    async fn get(&mut self) {
        let answer = self.cluster.client(0).get_key("k").await;
        self.note("get", &refusal_or(answer, |value| format!("{value:?}")));
    }
}

fn refusal_or<T>(answer: Result<T, Status>, describe_answer: impl FnOnce(T) -> String) -> String {
    match answer {
        Ok(answer) => describe_answer(answer),
        Err(status) => format!("refused, {:?}: {}", status.code(), status.message()),
    }
}

fn describe(member: &Member) -> String {
    let Member { name, peer_ur_ls, is_learner, .. } = member;
    format!("{name:?} at {peer_ur_ls:?}, learner {is_learner}")
}

fn all(members: &[Member]) -> String {
    let mut members: Vec<String> = members.iter().map(describe).collect();
    members.sort();
    format!("[{}]", members.join("; "))
}
