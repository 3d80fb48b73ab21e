//! Membership changes in a cluster whose leader reports the connections that the test chooses.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use bytes::BytesMut;
use jangada::raw::{ApplyResult, Entry, Handle, LocalCluster, Options, StateMachine};
use jangada_entry::EntryBuilder;

use crate::application::{Application, Published, Usage};
use crate::cluster::{Cluster, Startup};
use crate::errors::MembershipError;
use crate::member::{LocalMember, LocalMemberOptions};
use crate::membership::{Change, Connectivity, Rules};
use crate::prometheus::Exposition;
use crate::runtime::TokioRuntime;

/// No timeout of this length ends during a test, and a connection of this age is healthy.
const LONG: Duration = Duration::from_secs(60);

/// A state machine without a state, and an application in which members 1 to 3 have started.
struct Empty;

impl StateMachine for Empty {
    type Reply = ();

    fn apply(&mut self, commands: &[Entry], results: &mut Vec<ApplyResult<()>>) {
        results.extend(commands.iter().map(|_| ApplyResult { reply: (), digest: 0 }));
    }
}

impl Application for Empty {
    type Machine = Empty;

    fn published(&self) -> Vec<Published> {
        (1..=3)
            .map(|id| Published { id, name: format!("m{id}"), client_urls: Vec::new() })
            .collect()
    }

    fn unpublish_command(&self, _: u64) -> (BytesMut, u16) {
        (EntryBuilder::buffer(0), 1)
    }

    fn is_short_of_space(&self) -> bool {
        false
    }

    fn check_memory(&self, _: Duration) -> u64 {
        u64::MAX
    }

    fn is_over_quota(&self) -> bool {
        false
    }

    fn lag_bytes(&self) -> u64 {
        0
    }

    fn durable_index(&self) -> u64 {
        0
    }

    fn usage(&self) -> Usage {
        Usage::default()
    }

    fn expose(&self, _: &mut Exposition) {}
}

fn first_member(cluster: &LocalCluster<Empty>) -> LocalMember<Empty> {
    let options = LocalMemberOptions {
        handle: cluster.handles()[0].clone(),
        node_metrics: Arc::default(),
        metrics: Arc::default(),
        startup: Startup::CaughtUp,
        cluster_id: 1,
        member_id: 1,
        election_timeout: LONG,
        request_timeout: LONG,
        retry_bytes_max: 0,
    };
    LocalMember::new(options, Empty, TokioRuntime)
}

/// Whenever this member leads, it reports that member 3 has failed after the first question.
fn report_connections(handle: Handle<Empty>, questions: Arc<AtomicUsize>) {
    let mut calls = handle.leader_calls();
    tokio::spawn(async move {
        while let Some(call) = calls.next().await {
            let last: u64 = if questions.fetch_add(1, Ordering::SeqCst) == 0 { 3 } else { 2 };
            let connectivity: Connectivity = (1..=last).map(|id| (id, LONG)).collect();
            handle.respond(call.from, Some(connectivity.encode()));
        }
    });
}

#[tokio::test]
async fn a_removal_is_refused_if_another_member_fails_during_its_read_barrier() {
    let options = Options { leader_wait_us: LONG.as_micros() as u64, ..Options::default() };
    let cluster = LocalCluster::start(3, options, |_| Empty).expect("three members start");
    let questions = Arc::new(AtomicUsize::new(0));
    for handle in cluster.handles() {
        report_connections(handle.clone(), Arc::clone(&questions));
    }
    let member = first_member(&cluster);
    member.read_barrier().await.expect("a leader is elected");
    let rules = Rules { strict: true, learners_max: 1 };
    let removed = member.change_members(Change::Remove { id: 2 }, rules).await;
    assert_eq!(removed, Err(MembershipError::Unhealthy));
    assert_eq!(questions.load(Ordering::SeqCst), 2, "the check before the barrier passes");
}
