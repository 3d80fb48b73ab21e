//! Authentication with real processes.

mod client;
mod sessions;

use std::collections::BTreeMap;
use std::process::Command;
use std::time::Duration;

use crate::support::cluster::{Cluster, Plan, Program};
use crate::support::process::Process;
use crate::support::{run, third_party, until};
use client::{Asker, Request};
use tokio::task::JoinSet;

const LIMIT: Duration = Duration::from_secs(300);

const COST: u32 = 4;

const REQUESTS: usize = 1_200;

const BEGIN: &[&str] = &[
    "user-add root",
    "grant-role root root",
    "role-add r",
    "grant r readwrite a c",
    "user-add u",
    "grant-role u r",
    "enable",
];

#[test]
fn a_token_is_valid_on_every_member_and_after_a_restart() {
    run(LIMIT, async {
        let plan = Plan::new(Program::Jangada, 3).flag("bcrypt-cost", COST);
        let mut cluster = plan.start().await;
        let mut first = Asker::new(&cluster.members[0].client_url);
        for line in BEGIN {
            first
                .ask(&Request::of(line), None)
                .await
                .unwrap_or_else(|status| panic!("{line}: {status}"));
        }
        let token = first.login("u").await.expect("the password is right");
        for round in 0..2 {
            for (member, process) in cluster.members.iter().enumerate() {
                let mut asker = Asker::new(&process.client_url);
                let put = asker.ask(&Request::of("put a"), Some(&token)).await;
                assert!(put.is_ok(), "round {round}, member {member}: {put:?}");
                let get = asker.ask(&Request::of("get a"), Some(&token)).await;
                assert!(get.is_ok(), "round {round}, member {member}: {get:?}");
                for (line, token, text) in [
                    ("put d", Some(&token), "etcdserver: permission denied"),
                    ("put a", Some(&format!("{token}x")), "etcdserver: invalid auth token"),
                    ("put a", None, "etcdserver: user name is empty"),
                    ("get a", None, "etcdserver: user name is empty"),
                ] {
                    let refused = asker.ask(&Request::of(line), token.map(|t| &t[..])).await;
                    let refused = refused.expect_err(line);
                    assert_eq!(refused.message(), text, "round {round}, member {member}: {line}");
                }
            }
            if round == 0 {
                for member in 0..3 {
                    cluster.kill(member).await;
                }
                cluster.start_all().await;
            }
        }
        let root = first.login("root").await.expect("the password is right");
        let taken = first.ask(&Request::of("revoke-role u r"), Some(&root)).await;
        assert!(taken.is_ok(), "{taken:?}");
        for member in &cluster.members {
            let mut asker = Asker::new(&member.client_url);
            let refused = asker.ask(&Request::of("get a"), Some(&token)).await;
            let refused = refused.expect_err("the role is taken");
            assert_eq!(refused.message(), "etcdserver: permission denied");
        }
    });
}

#[test]
fn a_member_that_joins_and_a_member_that_lost_its_store_know_the_users() {
    run(LIMIT, async {
        let plan = Plan::new(Program::Jangada, 1).flag("bcrypt-cost", COST);
        let mut cluster = plan.start().await;
        let mut first = Asker::new(&cluster.members[0].client_url);
        let joined = cluster.lay_out();
        cluster.join(joined, 0, true).await;
        for line in BEGIN {
            first
                .ask(&Request::of(line), None)
                .await
                .unwrap_or_else(|status| panic!("{line}: {status}"));
        }
        let token = first.login("u").await.expect("the password is right");
        first.ask(&Request::of("put a"), Some(&token)).await.expect("u may");
        let mut asker = Asker::new(&cluster.members[joined].client_url);
        let allowed = Request::of("get-stale a");
        until(async || {
            let response = asker.clone().ask(&allowed, Some(&token)).await.ok()?;
            (!response.contains("kvs: []")).then_some(())
        })
        .await;
        let refused = asker.ask(&Request::of("get-stale d"), Some(&token)).await;
        assert_eq!(refused.expect_err("u may not").message(), "etcdserver: permission denied");
    });
}

fn watch(cluster: &Cluster, name: &str, user: Option<&str>) -> Process {
    let mut command = Command::new(env!("CARGO_BIN_EXE_jangada-lab"));
    let member = cluster.members.last().expect("there are members");
    command.arg("watch").arg(format!("--endpoints={}", member.client_url)).args(["a", "--rev=2"]);
    command.args(user.map(|user| format!("--user={user}:{user}")));
    Process::start(name, command, &cluster.home().join(format!("{name}.log")))
}

#[test]
fn watches_on_another_member_end_when_their_user_or_permission_is_removed() {
    run(LIMIT, async {
        let cluster = Plan::new(Program::Jangada, 3).flag("bcrypt-cost", COST).start().await;
        let mut first = Asker::new(&cluster.members[0].client_url);
        first.ask(&Request::of("put a"), None).await.expect("no caller is required");
        let mut unnamed = watch(&cluster, "unnamed", None);
        unnamed.logged("PUT\na\nv\n").await;
        for line in BEGIN {
            first
                .ask(&Request::of(line), None)
                .await
                .unwrap_or_else(|status| panic!("{line}: {status}"));
        }
        assert!(!unnamed.ended().await.success());
        assert!(unnamed.log().contains("user name is empty"), "{}", unnamed.log());

        let root = first.login("root").await.expect("the password is right");
        for (change, reason) in [
            ("revoke-role u r", "permission denied"),
            ("user-delete u", "authentication failed, invalid user ID or password"),
        ] {
            let granted = first.ask(&Request::of("grant-role u r"), Some(&root)).await;
            granted.expect("root may");
            let mut watching =
                watch(&cluster, reason.split(',').next().unwrap_or(reason), Some("u"));
            watching.logged("PUT\na\nv\n").await;
            first.ask(&Request::of(change), Some(&root)).await.expect("root may");
            assert!(!watching.ended().await.success(), "{change}");
            assert!(watching.log().contains(reason), "{change}: {}", watching.log());
        }
    });
}

/// More than a member queues.
const TRIES: usize = 1_500;

#[test]
fn a_client_that_tries_passwords_blocks_no_other_login() {
    run(LIMIT, async {
        let cluster = Plan::new(Program::Jangada, 1).flag("bcrypt-cost", 8).start().await;
        let url = &cluster.members[0].client_url;
        let mut first = Asker::new(url);
        for line in BEGIN {
            first
                .ask(&Request::of(line), None)
                .await
                .unwrap_or_else(|status| panic!("{line}: {status}"));
        }
        let mut tries = JoinSet::new();
        let hostile = Asker::new(url);
        for _ in 0..TRIES {
            let mut hostile = hostile.clone();
            tries.spawn(async move { hostile.try_password("u", "wrong").await });
        }
        loop {
            let tried = tries.join_next().await.expect("more than wait are refused");
            let refused = tried.expect("it does not panic").expect_err("it is wrong");
            if refused.message().contains("too many requests") {
                break;
            }
        }
        Asker::new(url).login("root").await.expect("it has its turn");
        Asker::new(url).login("u").await.expect("so has the user whose password is tried");
    });
}

/// Each password is the user's name.
const USERS: [&str; 5] = ["root", "u1", "u2", "u3", "ghost"];

#[test]
fn random_requests_are_answered_as_etcd_does() {
    third_party::compare_with_etcds(LIMIT, async |etcd| {
        let theirs = Plan::new(Program::Etcd(etcd.clone()), 1).flag("bcrypt-cost", COST);
        let theirs = theirs.start().await;
        let ours = Plan::like(etcd, 1).flag("bcrypt-cost", COST).start().await;
        let seed = std::env::var("JANGADA_SEED").ok().and_then(|seed| seed.parse().ok());
        compare(seed.unwrap_or(5), &etcd.version, &theirs, &ours).await;
    });
}

async fn compare(seed: u64, version: &str, theirs: &Cluster, ours: &Cluster) {
    let mut dice = fastrand::Rng::with_seed(seed);
    let mut theirs = Asker::new(&theirs.members[0].client_url);
    let mut ours = Asker::new(&ours.members[0].client_url);
    let mut tokens: BTreeMap<&str, (String, String)> = BTreeMap::new();
    let (mut refused, mut known) = (BTreeMap::<String, usize>::new(), BTreeMap::new());
    for position in 0..REQUESTS {
        let request = match BEGIN.get(position) {
            Some(first) => Request::of(first),
            None => Request::random(&mut dice),
        };
        let user = USERS.get(dice.usize(..USERS.len() + 2)).copied();
        let user = if dice.usize(..3) == 0 { Some("root") } else { user };
        if let Some(user) = user
            && !tokens.contains_key(user)
        {
            let both = (theirs.login(user).await, ours.login(user).await);
            match both {
                (Ok(expected), Ok(found)) => drop(tokens.insert(user, (expected, found))),
                (Err(expected), Err(found)) => {
                    let texts = (expected.message(), found.message());
                    assert_eq!(texts.1, texts.0, "seed {seed}, {position}: login of {user}");
                }
                both => panic!("seed {seed}, {position}: login of {user}: {both:?}"),
            }
        }
        let of_user = user.and_then(|user| tokens.get(user));
        let expected = theirs.ask(&request, of_user.map(|tokens| &tokens.0[..])).await;
        let found = ours.ask(&request, of_user.map(|tokens| &tokens.1[..])).await;
        let comparable = |answer: &Result<String, tonic::Status>| match answer {
            Ok(text) => text.clone(),
            Err(status) => format!("refused: {:?} {}", status.code(), status.message()),
        };
        let (expected, found) = (comparable(&expected), comparable(&found));
        if let Some(user) = user
            && expected.contains("invalid auth token")
        {
            tokens.remove(user);
        }
        if expected.starts_with("refused") {
            *refused.entry(expected.clone()).or_default() += 1;
        }
        if expected == found {
            continue;
        }
        match client::known(version, &request, &expected, &found) {
            Some(name) => *known.entry(name).or_insert(0) += 1,
            None => panic!(
                "seed {seed}, request {position}, {user:?} asks {request:?}\n\
                 etcd {version}: {expected}\nJangada: {found}"
            ),
        }
    }
    println!("etcd {version}: {REQUESTS} requests, refusals: {refused:#?}, known: {known:#?}");
    assert!(refused.len() >= 6, "requests that are refused must be among them: {refused:?}");
}
