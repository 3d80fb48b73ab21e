//! Sends the same random requests to etcd and Jangada. `differential/table.rs` lists the known
//! differences.
//!
//! `JANGADA_SEED` runs another sequence.

mod answers;
mod gateway;
mod generator;
mod hashes;
mod members;
mod space;
mod streams;
mod table;
mod watch;

use std::collections::BTreeMap;
use std::time::Duration;

use crate::support;
use crate::support::client::Client;
use crate::support::cluster::{Cluster, Plan, Program};
use crate::support::http::Http;
use crate::support::third_party::{self, Etcd};
use answers::{ComparableResponse, ask};
use generator::{Generator, Request};
use jangada_etcd::proto::etcdserverpb::RangeRequest;

const REQUESTS: usize = 10_000;

const HASHED_EACH: usize = 500;

const LIMIT: Duration = Duration::from_secs(600);

fn seed() -> u64 {
    let given = std::env::var("JANGADA_SEED").ok().map(|seed| seed.parse().expect("a number"));
    given.unwrap_or(20_261)
}

async fn ours() -> (Cluster, Client) {
    let cluster = Cluster::three().await;
    let client = cluster.client(1);
    (cluster, client)
}

async fn reference(etcd: &Etcd) -> (Cluster, Client) {
    let cluster = Plan::new(Program::Etcd(etcd.clone()), 1).start().await;
    let client = cluster.client(0);
    (cluster, client)
}

async fn compare(seed: u64, etcd: &Etcd, theirs: &mut Client, ours: &mut Client) {
    let mut generator = Generator::new(seed);
    let mut differences: BTreeMap<&str, usize> = BTreeMap::new();
    let mut refused: BTreeMap<String, usize> = BTreeMap::new();
    for position in 0..REQUESTS {
        let request = generator.next();
        let expected = async {
            if table::is_deadly(&etcd.version, &request) {
                None
            } else {
                Some(ask(theirs, &request).await)
            }
        };
        let (expected, found) = tokio::join!(expected, ask(ours, &request));
        let expected = expected.unwrap_or(ComparableResponse::NotAsked);
        if let ComparableResponse::Refused(_, text) = &expected {
            *refused.entry(text.clone()).or_default() += 1;
        }
        if let Some(revision) = expected.revision() {
            generator.revision = generator.revision.max(revision);
            if let Request::Compact(request) = &request {
                generator.compacted = generator.compacted.max(request.revision);
            }
        }
        if position % HASHED_EACH == 0 {
            hashes::compare(generator.compacted, generator.revision, theirs, ours).await;
        }
        if expected == found {
            continue;
        }
        let known = table::DIFFERENCES
            .iter()
            .find(|known| (known.explains)(&etcd.version, &request, &expected, &found));
        match known {
            Some(known) => *differences.entry(known.name).or_default() += 1,
            None => panic!(
                "seed {seed}, request {position}: {}\netcd {} answers: {}\nJangada answers: {}",
                shorten(&request),
                etcd.version,
                shorten(&expected),
                shorten(&found)
            ),
        }
    }
    compare_past(&generator, theirs, ours).await;
    println!("etcd {}: {REQUESTS} requests, refusals: {refused:#?}", etcd.version);
    for known in &table::DIFFERENCES {
        println!(
            "{} times {}: {}",
            differences.get(known.name).unwrap_or(&0),
            known.name,
            known.reason
        );
    }
    assert!(refused.len() >= 10, "bad requests must be among them: {refused:?}");
}

async fn compare_past(generator: &Generator, theirs: &mut Client, ours: &mut Client) {
    for revision in (generator.compacted.max(1)..=generator.revision).step_by(10) {
        let (key, range_end) = (b"\0".as_slice().into(), b"\0".as_slice().into());
        let all = RangeRequest { key, range_end, revision, ..RangeRequest::default() };
        let request = Request::Range(all);
        let (expected, found) = tokio::join!(ask(theirs, &request), ask(ours, &request));
        assert!(expected == found, "at revision {revision}: {expected:?}\n{found:?}");
    }
}

fn shorten(value: &impl std::fmt::Debug) -> String {
    let mut text = format!("{value:#?}");
    if text.len() > 6000 {
        text =
            format!("{} ... ({} bytes)", text.chars().take(6000).collect::<String>(), text.len());
    }
    text
}

#[test]
#[ignore = "long"]
fn the_gateway_answers_as_etcds_does() {
    third_party::compare_with_etcds(LIMIT, async |etcd| {
        let (reference, _) = reference(etcd).await;
        let cluster = Plan::like(etcd, 3).start().await;
        let mut theirs = Http::connect(&reference.members[0].client_url).await;
        let mut ours = Http::connect(&cluster.members[1].client_url).await;
        gateway::compare(seed(), &etcd.version, &mut theirs, &mut ours).await;
    });
}

#[test]
fn members_leaders_and_alarms_are_answered_as_etcd_does() {
    let etcds = third_party::etcds();
    if etcds.is_empty() {
        return third_party::skip("etcd");
    }
    support::run(LIMIT, async {
        let ours = Plan::new(Program::Jangada, 1).start().await;
        let found = members::transcript(&ours).await;
        let ours = Cluster::three().await;
        let found_of_follower = members::ask_a_follower(&ours).await;
        for etcd in &etcds {
            let theirs = Plan::new(Program::Etcd(etcd.clone()), 1).start().await;
            let expected = table::known_of_members(&members::transcript(&theirs).await);
            println!("etcd {}:\n{expected}", etcd.version);
            assert_eq!(found, expected, "etcd {}", etcd.version);
            let theirs = Plan::new(Program::Etcd(etcd.clone()), 3).start().await;
            let expected = members::ask_a_follower(&theirs).await;
            assert_eq!(found_of_follower, expected, "etcd {}", etcd.version);
        }
    });
}

#[test]
fn requests_without_space_are_answered_as_etcd_does() {
    third_party::compare_with_etcds(LIMIT, async |etcd| {
        let ours = Plan::new(Program::Jangada, 1).start().await;
        let theirs = Plan::new(Program::Etcd(etcd.clone()), 1).start().await;
        space::compare_under_alarm(seed(), &etcd.version, &theirs, &ours).await;
        let small = |program| Plan::new(program, 1).flag("quota-backend-bytes", 1);
        let ours = small(Program::Jangada).start().await;
        let theirs = small(Program::Etcd(etcd.clone())).start().await;
        space::compare_without_space(seed(), &etcd.version, &theirs, &ours).await;
    });
}

#[test]
fn watchers_receive_the_same_events_as_from_etcd() {
    third_party::compare_with_etcds(LIMIT, async |etcd| {
        let (reference, _) = reference(etcd).await;
        let (cluster, _) = ours().await;
        let mut theirs = watch::Side::open(&reference, 0).await;
        let mut ours = watch::Side::open(&cluster, 1).await;
        watch::compare(seed(), &etcd.version, &mut theirs, &mut ours).await;
    });
}

#[test]
#[ignore = "long"]
fn large_streams_have_the_shape_of_etcds() {
    third_party::compare_with_etcds(LIMIT, async |etcd| {
        let (theirs, _) = reference(etcd).await;
        let ours = Plan::like(etcd, 1).flag("memory-budget", 64 << 20).start().await;
        streams::compare(&etcd.version, &theirs, &ours).await;
    });
}

mod nightly {
    use super::*;

    #[test]
    #[ignore = "too long for every change"]
    fn jangada_answers_as_etcd_does() {
        third_party::compare_with_etcds(LIMIT, async |etcd| {
            println!("against etcd {}", etcd.version);
            let (_reference, mut theirs) = reference(etcd).await;
            let (_cluster, mut ours) = ours().await;
            compare(seed(), etcd, &mut theirs, &mut ours).await;
        });
    }
}
