//! Compares the search with a naive search over whole clusters.

use std::collections::{BTreeMap, VecDeque};

use jangada_raft::invariants::ClusterInvariant;
use jangada_raft::{Configuration, NodeId, RoleKind, Term};

use super::acts::acts;
use super::bounds::{Cost, Spent};
use super::expand::Expander;
use super::member::{Act, Ending, Numbering, Setup};
use super::message::InFlightMessage;
use super::stage::{Cluster, Original, Transition};
use super::tables::{LocalCache, Tables};
use super::*;

/// A state as text. Sorts messages that have no order.
fn key(cluster: &Cluster, spent: Spent) -> String {
    let mut messages: Vec<String> =
        cluster.links.iter().map(|(link, messages)| sorted(*link, messages)).collect();
    messages.sort();
    let members: Vec<_> = cluster.members.values().map(|member| member.renamed(&|id| id)).collect();
    format!("{members:?} {messages:?} {:?} {spent:?}", cluster.history)
}

fn sorted(link: (NodeId, NodeId), messages: &[InFlightMessage]) -> String {
    let mut words: Vec<String> = messages.iter().map(|message| format!("{message:?}")).collect();
    words.sort();
    format!("{link:?} {words:?}")
}

fn transitions(bounds: &Bounds, cluster: &Cluster, spent: Spent) -> Vec<(Transition, Spent)> {
    let mut list = Vec::new();
    let endings = [(Ending::Flushed, Spent::default()), (Ending::Held, Cost::Held.spent())];
    for (id, member) in &cluster.members {
        for (act, cost) in acts(bounds, member) {
            for (ending, more) in endings {
                let fixed = matches!(act, Act::Crash { .. } | Act::Restart | Act::Flush);
                if !(fixed && ending == Ending::Held) {
                    let (member, act) = (*id, act.clone());
                    let transition = match act {
                        Act::Unreachable(peer) => Transition::Disconnect { member, peer, ending },
                        act => Transition::Take { member, act, ending },
                    };
                    list.push((transition, cost.and(more)));
                }
            }
        }
    }
    for ((from, to), messages) in &cluster.links {
        for message in messages {
            let (from, to, message) = (*from, *to, message.clone());
            list.push((
                Transition::Lose { from, to, message: message.clone() },
                Cost::Loss.spent(),
            ));
            if cluster.members[&to].raft.is_none() {
                continue;
            }
            for (ending, more) in endings {
                let original = Original::Gone;
                let message = message.clone();
                let transition = Transition::Deliver { from, to, message, original, ending };
                list.push((transition.clone(), more));
                if let Transition::Deliver { message, .. } = transition {
                    let original = Original::Stays;
                    let transition = Transition::Deliver { from, to, message, original, ending };
                    list.push((transition, Cost::Duplicate.spent().and(more)));
                }
            }
        }
    }
    let limits = bounds.spendable();
    list.into_iter()
        .filter_map(|(transition, cost)| spent.add(cost, limits).map(|spent| (transition, spent)))
        .collect()
}

fn plain(bounds: &Bounds) -> Vec<(Cluster, Spent)> {
    let setup = Setup::new(bounds, Numbering::Canonical, Refinement::Checked);
    let mut cluster = Cluster::new(bounds, &setup);
    cluster.open(bounds.opening, &setup);
    let mut seen: BTreeMap<String, ()> = BTreeMap::new();
    let mut queue = VecDeque::new();
    let mut found = Vec::new();
    seen.insert(key(&cluster, Spent::default()), ());
    queue.push_back((cluster, Spent::default()));
    while let Some((cluster, spent)) = queue.pop_front() {
        let before = key(&cluster, Spent::default());
        let in_flight = |cluster: &Cluster| cluster.links.values().map(Vec::len).sum::<usize>();
        for (transition, spent) in transitions(bounds, &cluster, spent) {
            let mut next = cluster.clone();
            let turn = next.perform(&transition, &setup);
            assert_eq!(turn.violation, None);
            let sends =
                turn.emitted.iter().any(|emitted| matches!(emitted, member::TurnOutput::Sent(..)));
            let is_pruned = sends && in_flight(&next) > bounds.in_flight_max;
            if is_pruned || (key(&next, Spent::default()) == before && !sends) {
                continue;
            }
            if seen.insert(key(&next, spent), ()).is_none() {
                queue.push_back((next, spent));
            }
        }
        found.push((cluster, spent));
    }
    found
}

fn hashes(bounds: &Bounds, symmetry: Symmetry, states: &[(Cluster, Spent)]) -> BTreeMap<u128, ()> {
    let members = bounds.members();
    let permutations = match symmetry {
        Symmetry::Reduced => permutations::preserving(bounds),
        Symmetry::Ignored => permutations::identity(&members),
    };
    let setup = Setup::new(bounds, Numbering::Canonical, Refinement::Checked);
    let tables = Tables::new(bounds.clone(), setup, permutations);
    let mut expander = Expander::new(LocalCache::new(&tables));
    let hash = |(cluster, spent): &(Cluster, Spent)| {
        let links = cluster.links.iter();
        let packets = links.flat_map(|((from, to), messages)| {
            messages.iter().map(|message| tables.packet(*from, *to, message))
        });
        let mut packets: Vec<u32> = packets.collect();
        packets.sort_unstable();
        let state = State {
            members: cluster.members.values().map(|member| tables.member(member.clone())).collect(),
            past: tables.past(cluster.history.clone()),
            spent: *spent,
            packets,
        };
        (expander.hash(&state), ())
    };
    states.iter().map(hash).collect()
}

fn searched(bounds: &Bounds, symmetry: Symmetry, threads: usize) -> Progress {
    let options = Options { symmetry, threads, ..Options::new(bounds.clone()) };
    let report = check(&options, |_| Next::Go).unwrap_or_else(|broken| panic!("{broken}"));
    assert_eq!(report.coverage, Coverage::Exhausted);
    report.progress
}

/// Bounds for which whole clusters fit into memory as text.
fn tiny() -> Vec<Bounds> {
    let of = Bounds::of_voters;
    let led = |count| Bounds { opening: Opening::Led, elections_max: 0, ..of(count) };
    vec![
        Bounds { proposals_max: 2, crashes_max: 2, faults_max: 2, reads_max: 1, ..of(1) },
        Bounds { in_flight_max: 3, held_max: 1, ..of(2) },
        Bounds { duplicates_max: 1, losses_max: 1, faults_max: 1, in_flight_max: 2, ..of(2) },
        Bounds { crashes_max: 1, faults_max: 1, in_flight_max: 2, ..of(2) },
        Bounds { proposals_max: 1, disconnects_max: 1, faults_max: 1, in_flight_max: 2, ..led(3) },
        Bounds { reads_max: 2, heartbeats_max: 1, in_flight_max: 2, ..led(2) },
        Bounds { peer_downs_max: 1, peer_ups_max: 1, faults_max: 1, quiets_max: 1, ..led(3) },
        Bounds { lies_max: 1, in_flight_max: 2, ..led(3) },
    ]
}

#[test]
fn search_visits_the_same_states_as_a_naive_search() {
    for bounds in tiny() {
        let plain = plain(&bounds);
        let searched = searched(&bounds, Symmetry::Ignored, 1);
        assert_eq!(searched.states, plain.len() as u64, "{bounds}");
        let distinct = hashes(&bounds, Symmetry::Ignored, &plain).len();
        assert_eq!(distinct, plain.len(), "fingerprints tell states apart: {bounds}");
    }
}

#[test]
fn symmetry_reduction_merges_only_renamed_states() {
    for bounds in tiny() {
        let plain = plain(&bounds);
        let orbits = hashes(&bounds, Symmetry::Reduced, &plain).len() as u64;
        let searched = searched(&bounds, Symmetry::Reduced, 1);
        assert_eq!(searched.states, orbits, "{bounds}");
        assert!(searched.states <= plain.len() as u64);
    }
}

#[test]
fn several_threads_find_the_same_number_of_states() {
    let bounds = Bounds { crashes_max: 1, faults_max: 1, in_flight_max: 3, ..Bounds::of_voters(3) };
    let one = searched(&bounds, Symmetry::Reduced, 1);
    let two = searched(&bounds, Symmetry::Reduced, 2);
    assert_eq!((one.states, one.depth), (two.states, two.depth));
    assert!(one.states > 1_000, "there is something to share: {one:?}");
}

#[test]
fn search_covers_learners() {
    let voters = Configuration::of_voters((1..=3).map(NodeId));
    let learner = Configuration { learners: vec![NodeId(4)], ..voters };
    let bounds = Bounds {
        configuration: learner,
        opening: Opening::Led,
        proposals_max: 1,
        elections_max: 0,
        in_flight_max: 4,
        ..Bounds::of_voters(1)
    };
    assert!(searched(&bounds, Symmetry::Reduced, 1).states > 100);
}

#[test]
fn bounds_out_of_range_are_an_error() {
    let of = Bounds::of_voters;
    for bounds in
        [of(0), of(6), Bounds { reads_max: 8, ..of(3) }, Bounds { window_max: 0, ..of(3) }]
    {
        let error = check(&Options::new(bounds), |_| Next::Go).expect_err("it is out of range");
        assert_eq!(error.violation.invariant, "the bounds are in range");
    }
}

/// A deliberately wrong invariant: a leader knows that its first entry is committed.
const NEVER_NEW: &[ClusterInvariant] = &[ClusterInvariant {
    number: 999,
    name: "who leads knows its no-op committed",
    holds: |members| {
        members.iter().all(|member| {
            member.role() != RoleKind::Leader
                || member.term_at(member.commit_index()) == Some(member.term())
                || member.term() < Term(1)
        })
    },
}];

#[test]
fn a_violation_is_reported_with_the_shortest_schedule() {
    let options = Options { also: NEVER_NEW, ..Options::new(Bounds::of_voters(3)) };
    let broken = check(&options, |_| Next::Go).expect_err("the invariant is too strong");
    assert_eq!(broken.violation.invariant, "invariant 999: who leads knows its no-op committed");
    // The shortest path: the election timer, a pre-vote request and its grant, the candidate's
    // write, a vote request, the voter's write and the vote.
    assert_eq!(broken.events, 7, "{broken}");
    assert!(broken.script.ends_with("1 restarts heartbeat, quorum-check\n"), "{broken}");
}

/// A deliberately wrong invariant: a deposed leader keeps its role until it learns of the new term.
const ONE_LEADER_AT_A_TIME: &[ClusterInvariant] = &[ClusterInvariant {
    number: 998,
    name: "at most one member leads at a time",
    holds: |members| members.iter().filter(|member| member.role() == RoleKind::Leader).count() <= 1,
}];

/// Prints a counterexample that the consensus module's script test replays.
fn replays(name: &str, options: &Options) {
    let broken = check(options, |_| Next::Go).expect_err("the invariant is too strong");
    let path = format!("{}/../../crates/raft/tests/scripts/{name}.txt", env!("CARGO_MANIFEST_DIR"));
    if std::env::var_os("REWRITE").is_some() {
        std::fs::write(&path, &broken.script).expect("a script can be written");
    }
    let kept = std::fs::read_to_string(&path).expect("the script is kept");
    let lines = |script: &str| -> Vec<String> {
        let says = |line: &&str| jangada_raft::marks::ARE_RECORDED || !line.starts_with("mark ");
        script.lines().filter(says).map(str::to_owned).collect()
    };
    assert_eq!(lines(&kept), lines(&broken.script), "{name}");
}

#[test]
fn a_counterexample_replays_as_a_script_of_the_module() {
    let led = Bounds {
        opening: Opening::Led,
        terms_max: 2,
        quiets_max: 1,
        in_flight_max: 4,
        ..Bounds::of_voters(3)
    };
    let options = Options { also: ONE_LEADER_AT_A_TIME, ..Options::new(led) };
    replays("deposed_leader_learns_of_it_late", &options);
}

/// The invariants are correct here: a member whose disk was restored has forgotten its vote. A
/// clone that predates the vote does the same while the original is silent.
#[test]
fn a_member_on_an_older_image_votes_twice_in_one_term() {
    let bounds = Bounds {
        elections_max: 2,
        crashes_max: 1,
        unnoticed_rollbacks_max: 1,
        faults_max: 2,
        ..Bounds::of_voters(3)
    };
    let refinement = Refinement::Unchecked;
    let options = Options { refinement, ..Options::new(bounds) };
    replays("member_on_an_older_image_votes_twice", &options);
}

/// Deliberately wrong: a member that has recovered from a rollback has forgotten its vote.
const NEVER_RECOVERS: &[ClusterInvariant] = &[ClusterInvariant {
    number: 996,
    name: "a member that is not recovering has voted",
    holds: |members| {
        members.iter().all(|member| member.recovering().is_some() || member.vote().is_some())
    },
}];

#[test]
fn a_member_that_has_forgotten_its_vote_recovers_within_the_small_bounds() {
    let scopes = Preset::Small.scopes(None);
    let scope =
        scopes.into_iter().find(|scope| scope.name == "an older image").expect("it is there");
    let report = check(&Options::new(scope.bounds.clone()), |_| Next::Go);
    assert_eq!(report.unwrap_or_else(|bad| panic!("{bad}")).coverage, Coverage::Exhausted);
    let options = Options { also: NEVER_RECOVERS, ..Options::new(scope.bounds) };
    let broken = check(&options, |_| Next::Go).expect_err("the invariant is too strong");
    assert!(broken.script.contains(" noticed\n"), "{broken}");
    assert!(broken.script.contains(" has recovered\n"), "{broken}");
}

/// A deliberately wrong invariant: until a reset log is written, the disk holds the previous one.
const NEVER_RESET: &[ClusterInvariant] = &[ClusterInvariant {
    number: 997,
    name: "a log that is kept is on the disk",
    holds: |members| {
        members.iter().all(|member| member.last_purged_log_id().index <= member.durable_index())
    },
}];

#[test]
fn a_peer_that_needs_purged_entries_installs_a_snapshot() {
    let scopes = Preset::Small.scopes(None);
    let scope = scopes.into_iter().find(|scope| scope.name == "a snapshot").expect("it is there");
    let options = Options { also: NEVER_RESET, ..Options::new(scope.bounds) };
    let broken = check(&options, |_| Next::Go).expect_err("the invariant is too strong");
    assert!(broken.script.contains("needs a snapshot of 2 or later for 2"), "{broken}");
    assert!(broken.script.contains("> install 2 "), "{broken}");
}

mod nightly {
    use super::*;

    #[test]
    #[ignore = "too long for every change"]
    fn small_preset_has_no_violation() {
        let mut states = 0;
        for Scope { name, bounds, .. } in Preset::Small.scopes(None) {
            let options = Options { threads: 2, liveness_one_in: 7, ..Options::new(bounds) };
            let report =
                check(&options, |_| Next::Go).unwrap_or_else(|bad| panic!("{name}: {bad}"));
            assert_eq!(report.coverage, Coverage::Exhausted, "{name}");
            assert!(report.progress.liveness_checks > 0, "{name} is checked for liveness");
            states += report.progress.states;
        }
        assert!(states > 100_000, "{states} states are few");
    }
}
