//! Membership changes, leadership transfers and lost disks, with real processes under load.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use crate::chaos::workload::Workload;
use crate::support::client::Client;
use crate::support::cluster::{Cluster, Plan, Program, get_http};
use crate::support::ports::free_port;
use crate::support::process::Process;
use crate::support::{run, until};
use jangada::identity::{LogStatus, StateRecord};
use jangada_etcd::proto::etcdserverpb::{PutRequest, RangeRequest};
use jangada_wal::FileDisk;
use rustix::process::Signal;
use tokio::net::UnixDatagram;
use tonic::{Code, Status};

const WRITES_BETWEEN: usize = 100;

const LIMIT: Duration = Duration::from_secs(300);

const REMOVED: &str = "the member has been permanently removed from the cluster";

async fn grow(cluster: &mut Cluster, present: &mut Vec<usize>, workload: &Workload) {
    let member = cluster.lay_out();
    cluster.join(member, present[0], false).await;
    cluster.ready(member).await;
    present.push(member);
    workload.ask(cluster, present);
    workload.acknowledged(WRITES_BETWEEN).await;
}

async fn leave(cluster: &mut Cluster, present: &mut Vec<usize>, member: usize, id: u64) {
    present.retain(|other| *other != member);
    remove(cluster, *present.last().expect("others stay"), id).await;
    let status = cluster.process(member).ended().await;
    assert_eq!(status.code(), Some(0), "{}", cluster.process(member).tail());
    assert!(cluster.process(member).log().contains(REMOVED));
}

async fn remove(cluster: &Cluster, asked: usize, id: u64) {
    until(async || match cluster.client(asked).member_remove(id).await {
        Ok(()) => Some(()),
        Err(status) if status.code() == Code::NotFound => Some(()),
        Err(_) => None,
    })
    .await;
}

async fn ids(cluster: &Cluster, members: &[usize]) -> Vec<u64> {
    let mut ids = Vec::new();
    for member in members {
        ids.push(cluster.id(*member).await);
    }
    ids.sort_unstable();
    ids
}

async fn listed(cluster: &Cluster, asked: usize) -> Vec<u64> {
    let list = until(async || cluster.client(asked).member_list().await.ok()).await;
    assert!(list.members.iter().all(|member| !member.is_learner), "{list:?}");
    list.members.iter().map(|member| member.id).collect()
}

#[test]
#[ignore = "long"]
fn every_member_is_replaced_under_load_and_nothing_is_lost() {
    run(LIMIT, async {
        let mut cluster = Cluster::three().await;
        let originals = [cluster.id(0).await, cluster.id(1).await, cluster.id(2).await];
        let workload = Workload::roaming(&cluster, 5);
        let mut present = vec![0, 1, 2];
        grow(&mut cluster, &mut present, &workload).await;
        grow(&mut cluster, &mut present, &workload).await;
        assert_eq!(listed(&cluster, 0).await, ids(&cluster, &present).await, "three became five");
        for (member, id) in originals.into_iter().enumerate() {
            leave(&mut cluster, &mut present, member, id).await;
            workload.ask(&cluster, &present);
            workload.acknowledged(WRITES_BETWEEN).await;
            if member == 0 {
                grow(&mut cluster, &mut present, &workload).await;
            }
        }
        assert_eq!(present, [3, 4, 5], "five became three, all of them new");
        assert_eq!(listed(&cluster, 3).await, ids(&cluster, &present).await);
        for member in [3, 4, 5] {
            cluster.process(member).signal(Signal::KILL);
        }
        for member in [3, 4, 5] {
            cluster.process(member).ended().await;
            cluster.start(member);
        }
        for member in [3, 4, 5] {
            cluster.ready(member).await;
        }
        workload.acknowledged(WRITES_BETWEEN).await;
        assert_eq!(listed(&cluster, 4).await, ids(&cluster, &present).await);
        workload.judge(&cluster).await;
    });
}

#[test]
#[ignore = "long"]
fn a_new_member_catches_up_by_a_snapshot_while_writes_go_on() {
    run(LIMIT, async {
        let plan = Plan::new(Program::Jangada, 3).flag("snapshot-catchup-bytes", 1 << 20);
        let mut cluster = plan.start().await;
        let fillers = fill(&cluster).await;
        let stopped = Arc::new(AtomicBool::new(false));
        let writers: Vec<_> = (0..3)
            .map(|member| {
                let client = cluster.client(member);
                tokio::spawn(put_until(client, format!("writer {member}"), stopped.clone()))
            })
            .collect();
        let member = cluster.lay_out();
        cluster.join(member, 0, false).await;
        cluster.ready(member).await;
        until(async || {
            let installed = metric(&cluster, member, "jangada_snapshots_installed_total ").await?;
            (installed > 0.0).then_some(())
        })
        .await;
        cluster.process(member).logged("applied snapshot").await;
        cluster.client(0).put_key("after", "the snapshot").await.expect("a healthy cluster");
        let mut reader = cluster.client(member);
        let after = reader.get_key("after").await.expect("it serves");
        assert_eq!(after.as_deref(), Some("the snapshot"));
        stopped.store(true, Ordering::SeqCst);
        assert_eq!(count(&mut reader, "filler ").await, fillers);
        for (number, writer) in writers.into_iter().enumerate() {
            let (written, longest, error) = writer.await.expect("a writer does not panic");
            assert!(error.is_none(), "after {written} writes: {error:?}");
            println!("{written} writes meanwhile, the slowest took {longest:?}");
            assert_eq!(count(&mut reader, &format!("writer {number} ")).await, written);
        }
    });
}

async fn fill(cluster: &Cluster) -> u64 {
    const VALUE_BYTES: usize = 32 << 10;
    let mut client = cluster.client(0);
    let mut keys = 0;
    until(async || {
        for _ in 0..50 {
            let value = vec![b'.'; VALUE_BYTES].into();
            let key = format!("filler {keys}").into();
            let put = PutRequest { key, value, ..PutRequest::default() };
            client.put(put).await.expect("a healthy cluster");
            keys += 1;
        }
        let leader = cluster.leader().await;
        let retained = metric(cluster, leader, "jangada_wal_retained_bytes ").await?;
        (retained < keys as f64 * VALUE_BYTES as f64 * 0.7).then_some(())
    })
    .await;
    keys
}

async fn count(client: &mut Client, prefix: &str) -> u64 {
    let mut end = prefix.as_bytes().to_vec();
    *end.last_mut().expect("a prefix is not empty") += 1;
    let request = RangeRequest {
        key: prefix.to_owned().into(),
        range_end: end.into(),
        count_only: true,
        ..RangeRequest::default()
    };
    let answer = client.range(request).await.expect("it serves");
    u64::try_from(answer.count).expect("a count is not negative")
}

/// `name` must end with a blank.
async fn metric(cluster: &Cluster, member: usize, name: &str) -> Option<f64> {
    let address = cluster.members[member].client_url.trim_start_matches("http://");
    let text = get_http(address, "/metrics").await?;
    text.lines().find_map(|line| line.strip_prefix(name))?.trim().parse().ok()
}

const MEETINGS: usize = 5;

#[test]
fn concurrent_member_changes_through_two_members_are_all_applied() {
    run(LIMIT, async {
        let cluster = Cluster::three().await;
        for _ in 0..MEETINGS {
            let (first, second) = tokio::join!(added(&cluster, 0), added(&cluster, 1));
            let listed = cluster.client(2).member_list().await.expect("a healthy cluster").members;
            for id in [first, second] {
                assert!(listed.iter().any(|member| member.id == id), "{id:x} in {listed:?}");
                remove(&cluster, 2, id).await;
            }
            let listed = cluster.client(0).member_list().await.expect("a healthy cluster").members;
            assert_eq!(listed.len(), 3, "{listed:?}");
        }
    });
}

async fn added(cluster: &Cluster, asked: usize) -> u64 {
    let urls = [format!("http://127.0.0.1:{}", free_port())];
    let answer = until(async || cluster.client(asked).member_add(&urls, false).await.ok()).await;
    answer.member.expect("the new member is named").id
}

#[test]
fn a_removed_member_stops_and_does_not_come_back() {
    run(LIMIT, async {
        let mut cluster = Cluster::three().await;
        let mut present = vec![0, 1, 2];
        let id = cluster.id(0).await;
        leave(&mut cluster, &mut present, 0, id).await;
        cluster.client(1).put_key("kept", "yes").await.expect("two are a quorum of two");
        let said = cluster.process(0).log().len();
        cluster.start(0);
        let status = cluster.process(0).ended().await;
        let log = cluster.process(0).log()[said..].to_owned();
        assert_eq!(status.code(), Some(1), "{log}");
        assert!(log.contains("was removed from the cluster"), "{log}");
        assert!(log.contains("jangada member add"), "it says what to do:\n{log}");
        std::fs::remove_dir_all(&cluster.members[0].data).expect("a folder can be removed");
        let again = cluster.join(0, 1, false).await;
        assert_ne!(again, id);
        cluster.ready(0).await;
        let kept = cluster.client(0).get_key("kept").await.expect("it serves");
        assert_eq!(kept.as_deref(), Some("yes"));
    });
}

#[test]
fn a_member_with_a_lost_disk_is_rejected_with_the_remedy() {
    run(LIMIT, async {
        let mut cluster = Cluster::three().await;
        cluster.client(0).put_key("kept", "yes").await.expect("a healthy cluster");
        let id = cluster.id(2).await;
        cluster.kill(2).await;
        std::fs::remove_dir_all(&cluster.members[2].data).expect("a folder can be removed");
        let said = cluster.process(2).log().len();
        cluster.start(2);
        let status = cluster.process(2).ended().await;
        let log = cluster.process(2).log()[said..].to_owned();
        assert_eq!(status.code(), Some(1), "{log}");
        let advice = format!("jangada member replace {id:x}");
        assert!(log.contains("lost its data directory") && log.contains(&advice), "{log}");
        until(async || cluster.client(0).member_remove(id).await.ok()).await;
        cluster.join(2, 0, false).await;
        cluster.ready(2).await;
        let kept = cluster.client(2).get_key("kept").await.expect("it serves");
        assert_eq!(kept.as_deref(), Some("yes"));
    });
}

#[test]
fn a_removal_that_would_cost_the_quorum_is_refused_by_a_member_that_has_just_started() {
    run(LIMIT, async {
        let mut cluster = Cluster::three().await;
        let (healthy, dead) = (cluster.id(1).await, cluster.id(2).await);
        cluster.kill(2).await;
        cluster.terminate(0).await;
        cluster.start(0);
        const UNHEALTHY: &str = "etcdserver: unhealthy cluster";
        let first = until(async || match cluster.client(0).member_remove(healthy).await {
            Err(status) if status.message() != UNHEALTHY => None,
            answer => Some(answer),
        });
        first.await.expect_err("one of two would be left");
        cluster.ready(0).await;
        let refusal = cluster.client(0).member_remove(healthy).await.expect_err("as before");
        assert_eq!(refusal.message(), UNHEALTHY);
        cluster.client(0).put_key("still", "served").await.expect("two of three are a quorum");
        cluster.client(0).member_remove(dead).await.expect("two of two are left");
        cluster.process(1).logged("removed member").await;
        // Start scripts of container images wait for it.
        cluster.process(0).logged("established TCP streaming connection with remote peer").await;
    });
}

#[test]
fn a_removal_that_relies_on_a_member_that_has_just_frozen_is_refused() {
    run(LIMIT, async {
        let plan = Plan::new(Program::Jangada, 3).flag("election-timeout", ELECTION_TIMEOUT_MS);
        let mut cluster = plan.start().await;
        // An addition succeeds once the connections have lasted.
        remove(&cluster, 0, added(&cluster, 0).await).await;
        let leader = cluster.leader().await;
        let (healthy, frozen) = (cluster.id((leader + 1) % 3).await, (leader + 2) % 3);
        let named = format!(r#""unreachable":"{} ("#, cluster.members[frozen].name);
        cluster.process(frozen).signal(Signal::STOP);
        let refusal = cluster.client(leader).member_remove(healthy).await;
        assert_eq!(
            refusal.expect_err("one would be left").message(),
            "etcdserver: unhealthy cluster"
        );
        cluster.client(leader).put_key("still", "served").await.expect("two of three are a quorum");
        let log = cluster.process(leader).log();
        let mut refusals = log.lines().filter(|line| line.contains("refused a membership change"));
        assert!(refusals.any(|line| line.contains(&named)), "{log}");
    });
}

#[test]
fn a_start_with_corrected_flags_succeeds_after_a_failed_first_start() {
    run(LIMIT, async {
        let mut cluster = Plan::new(Program::Jangada, 1).prepare();
        let own = cluster.members[0].peer_url.clone();
        let anonymous = format!("--initial-cluster=m1={own},m2=http://127.0.0.1:{}", free_port());
        cluster.start_with(0, &[&anonymous]);
        cluster.process(0).logged("started the member").await;
        cluster.kill(0).await;
        cluster.start(0);
        cluster.ready(0).await;
        cluster.client(0).put_key("kept", "yes").await.expect("one is a majority of one");
        cluster.terminate(0).await;
        cluster.start_with(0, &[&anonymous]);
        cluster.ready(0).await;
        let kept = cluster.client(0).get_key("kept").await.expect("it serves");
        assert_eq!(kept.as_deref(), Some("yes"));
    });
}

const FORCED: &str = "FORCED A NEW CLUSTER";
const FORCE: &[&str] = &["--force-new-cluster"];

#[test]
fn the_last_of_three_continues_alone_and_accepts_new_members() {
    const KEYS: u64 = 40;
    run(LIMIT, async {
        let mut cluster = Cluster::three().await;
        let lost = [cluster.id(0).await, cluster.id(1).await];
        for key in 0..KEYS {
            cluster.client(0).put_key(&format!("kept {key}"), "yes").await.expect("healthy");
        }
        assert_eq!(count(&mut cluster.client(2), "kept ").await, KEYS, "it holds all");
        lose(&mut cluster, 0).await;
        // Rejected while another member runs, which could form a second cluster.
        cluster.terminate(2).await;
        cluster.start_with(2, FORCE);
        let status = cluster.process(2).ended().await;
        assert_eq!(status.code(), Some(1), "{}", cluster.process(2).tail());
        assert!(cluster.process(2).log().contains("another member answers at"));
        lose(&mut cluster, 1).await;
        cluster.start_with(2, FORCE);
        cluster.ready(2).await;
        assert!(cluster.process(2).log().contains(FORCED), "{}", cluster.process(2).tail());
        assert_eq!(count(&mut cluster.client(2), "kept ").await, KEYS);
        assert_eq!(listed(&cluster, 2).await, ids(&cluster, &[2]).await);
        cluster.client(2).put_key("kept on", "yes").await.expect("one is a majority of one");
        let mut present = vec![2];
        for _ in 0..2 {
            let member = cluster.lay_out();
            cluster.join(member, 2, false).await;
            cluster.ready(member).await;
            present.push(member);
        }
        assert_eq!(listed(&cluster, 4).await, ids(&cluster, &present).await);
        // A flag left in the configuration must not drop the new members.
        cluster.terminate(2).await;
        for member in [3, 4] {
            cluster.kill(member).await;
        }
        cluster.start_with(2, FORCE);
        cluster.process(2).logged("the last start had it, too").await;
        for member in [3, 4] {
            cluster.start(member);
        }
        for member in [2, 3, 4] {
            cluster.ready(member).await;
        }
        assert_eq!(listed(&cluster, 2).await, ids(&cluster, &present).await);
        cluster.start(0);
        let status = cluster.process(0).ended().await;
        assert_eq!(status.code(), Some(0), "{}", cluster.process(0).tail());
        assert!(cluster.process(0).log().contains(REMOVED), "{}", cluster.process(0).tail());
        cluster.kill(2).await;
        for member in [3, 4] {
            let mut client = cluster.client(member);
            let kept = until(async || client.get_key("kept on").await.ok()).await;
            assert_eq!(kept.as_deref(), Some("yes"));
            assert_eq!(count(&mut client, "kept ").await, KEYS + 1);
        }
        let now = listed(&cluster, 3).await;
        assert!(lost.iter().all(|id| !now.contains(id)), "{lost:x?} in {now:x?}");
    });
}

async fn lose(cluster: &mut Cluster, member: usize) {
    cluster.kill(member).await;
    std::fs::remove_dir_all(&cluster.members[member].data).expect("a folder can be removed");
}

#[test]
fn force_new_cluster_is_ignored_with_a_warning_if_there_is_no_data() {
    run(LIMIT, async {
        let mut cluster =
            Plan::new(Program::Jangada, 2).flag("force-new-cluster", true).start().await;
        assert_eq!(listed(&cluster, 0).await.len(), 2);
        cluster.process(0).logged("--force-new-cluster is ignored").await;
    });
}

/// The protocol of `sd_notify(3)`, for units with `Type=notify`.
#[test]
fn a_supervisor_is_notified_when_a_member_is_ready() {
    run(LIMIT, async {
        let cluster = Plan::new(Program::Jangada, 1).prepare();
        let path = cluster.home().join("notify");
        let supervisor = UnixDatagram::bind(&path).expect("the folder can be written");
        let mut command = cluster.command(0);
        command.env("NOTIFY_SOCKET", &path);
        let _member = Process::start("m1", command, &cluster.home().join("notified.log"));
        let mut told = [0; 64];
        let length = supervisor.recv(&mut told).await.expect("it is notified");
        assert_eq!(&told[..length], b"READY=1");
        cluster.client(0).put_key("a", "1").await.expect("it serves");
    });
}

async fn peer_urls(cluster: &Cluster, asked: usize) -> Vec<String> {
    let list = until(async || cluster.client(asked).member_list().await.ok()).await;
    let mut urls: Vec<String> = list.members.into_iter().flat_map(|m| m.peer_ur_ls).collect();
    urls.sort_unstable();
    urls
}

#[test]
fn members_that_all_get_new_peer_urls_find_one_another() {
    run(LIMIT, async {
        let mut cluster = Cluster::three().await;
        let id = cluster.id(0).await;
        cluster.client(0).put_key("kept", "yes").await.expect("a healthy cluster");
        for member in 0..3 {
            cluster.terminate(member).await;
            cluster.members[member].peer_url = format!("http://127.0.0.1:{}", free_port());
        }
        cluster.start_all().await;
        let kept = cluster.client(1).get_key("kept").await.expect("a healthy cluster");
        assert_eq!((kept.as_deref(), cluster.id(0).await), (Some("yes"), id));
        let mut moved: Vec<_> = cluster.members.iter().map(|m| m.peer_url.clone()).collect();
        moved.sort_unstable();
        until(async || (peer_urls(&cluster, 2).await == moved).then_some(())).await;
        let member = cluster.lay_out();
        cluster.join(member, 0, false).await;
        cluster.ready(member).await;
    });
}

/// The cluster has no leader, so the member receives no entry that names its peers.
#[test]
fn a_new_member_that_moves_before_it_has_received_entries_is_found() {
    run(LIMIT, async {
        let mut cluster = Plan::new(Program::Jangada, 2).start().await;
        let new = cluster.lay_out();
        let urls = [cluster.members[new].peer_url.clone()];
        let added = until(async || cluster.client(0).member_add(&urls, true).await.ok()).await;
        let id = added.member.expect("the response names the member").id;
        cluster.kill(1).await;
        cluster.process(0).logged("writes are refused").await;
        cluster.claim(new, &everyone(&cluster));
        cluster.start(new);
        // Only then does the first member know its incarnation, and can recognise it elsewhere.
        cluster.process(0).logged(&format!(r#""peer became active","peer":"{id:x}""#)).await;
        cluster.kill(new).await;

        cluster.members[new].peer_url = format!("http://127.0.0.1:{}", free_port());
        cluster.claim(new, &everyone(&cluster));
        cluster.start(new);
        cluster.start(1);
        let moved = cluster.members[new].peer_url.clone();
        until(async || {
            assert!(cluster.is_running(new), "the new member has ended");
            peer_urls(&cluster, 0).await.contains(&moved).then_some(())
        })
        .await;
        cluster.process(new).logged("ready to serve client requests").await;
        let log = FileDisk::read_only(cluster.members[new].data.join("member/wal")).unwrap();
        until(async || {
            let record = StateRecord::open(log.clone(), LogStatus::Present).ok()?;
            record.state().joined_members.is_empty().then_some(())
        })
        .await;
    });
}

fn everyone(cluster: &Cluster) -> String {
    let members =
        cluster.members.iter().map(|member| format!("{}={}", member.name, member.peer_url));
    members.collect::<Vec<_>>().join(",")
}

/// The second member cannot recognise the loss, since it has never met the third.
#[test]
fn a_voter_with_a_lost_disk_forms_no_quorum_with_a_member_that_lacks_its_writes() {
    run(LIMIT, async {
        let mut cluster = Plan::new(Program::Jangada, 3).prepare();
        for (member, other) in [(1, 0), (2, 0)] {
            cluster.start(other);
            cluster.start(member);
            if member == 1 {
                cluster.begin_without("m3").await;
            }
            let key = format!("with {member}");
            until(async || cluster.client(member).put_key(&key, "yes").await.ok()).await;
            cluster.terminate(member).await;
            cluster.terminate(other).await;
        }
        std::fs::remove_dir_all(&cluster.members[2].data).expect("a folder can be removed");
        cluster.start(1);
        cluster.claim(2, &everyone(&cluster));
        cluster.start(2);
        cluster.process(2).logged("they may hold writes that it has acknowledged").await;
        assert_eq!(cluster.process(2).ended().await.code(), Some(1));
        cluster.start(0);
        let kept = until(async || cluster.client(1).get_key("with 2").await.ok()).await;
        assert_eq!(kept.as_deref(), Some("yes"));
    });
}

#[test]
fn a_running_member_warns_when_the_list_gives_it_another_address() {
    run(LIMIT, async {
        let mut cluster = Plan::new(Program::Jangada, 1).start().await;
        let (id, urls) = (cluster.id(0).await, [format!("http://127.0.0.1:{}", free_port())]);
        until(async || cluster.client(0).member_update(id, &urls).await.ok()).await;
        cluster.process(0).logged("such as those of a clone").await;
    });
}

#[test]
fn a_member_joins_a_cluster_that_was_restored_without_urls() {
    run(LIMIT, async {
        let mut cluster = Plan::new(Program::Jangada, 1).start().await;
        cluster.client(0).put_key("kept", "yes").await.expect("a healthy member");
        let file = cluster.home().join("backup.db");
        let jangada = |words: &[&std::ffi::OsStr]| {
            let done =
                std::process::Command::new(env!("CARGO_BIN_EXE_jangada-lab")).args(words).output();
            let done = done.expect("the binary under test is there");
            assert!(done.status.success(), "{}", String::from_utf8_lossy(&done.stderr));
        };
        let endpoint = format!("--endpoints={}", cluster.members[0].client_url);
        jangada(&["snapshot".as_ref(), "save".as_ref(), file.as_ref(), endpoint.as_ref()]);
        cluster.terminate(0).await;
        let data = &cluster.members[0].data;
        std::fs::remove_dir_all(data).expect("a folder can be removed");
        let restore = ["snapshot".as_ref(), "restore".as_ref(), file.as_ref()];
        jangada(&[&restore[..], &["--data-dir".as_ref(), data.as_ref()]].concat());
        cluster.start(0);
        cluster.ready(0).await;
        assert_eq!(peer_urls(&cluster, 0).await, [cluster.members[0].peer_url.clone()]);
        let member = cluster.lay_out();
        cluster.join(member, 0, false).await;
        cluster.ready(member).await;
        let kept = cluster.client(member).get_key("kept").await.expect("a healthy member");
        assert_eq!(kept.as_deref(), Some("yes"));
    });
}

#[test]
fn a_server_that_was_not_added_does_not_join() {
    run(LIMIT, async {
        let mut cluster = Plan::new(Program::Jangada, 1).start().await;
        let stranger = cluster.lay_out();
        let initial =
            format!("m1={},m2={}", cluster.members[0].peer_url, cluster.members[stranger].peer_url);
        cluster.claim(stranger, &initial);
        cluster.start(stranger);
        let status = cluster.process(stranger).ended().await;
        let log = cluster.process(stranger).log();
        assert_eq!(status.code(), Some(1), "{log}");
        assert!(log.contains("unmatched member while checking PeerURLs"), "{log}");
        assert!(log.contains("jangada member add"), "{log}");
    });
}

/// Longer than any leadership transfer.
const ELECTION_TIMEOUT_MS: u64 = 5000;

/// Returns the number of acknowledged puts, the slowest one's duration, and the first error.
async fn put_until(
    mut client: Client,
    name: String,
    stopped: Arc<AtomicBool>,
) -> (u64, Duration, Option<Status>) {
    let (mut count, mut longest) = (0, Duration::ZERO);
    while !stopped.load(Ordering::SeqCst) {
        let begin = Instant::now();
        if let Err(status) = client.put_key(&format!("{name} {count}"), "x").await {
            return (count, longest, Some(status));
        }
        longest = longest.max(begin.elapsed());
        count += 1;
    }
    (count, longest, None)
}

#[test]
fn a_leader_that_shuts_down_transfers_leadership_and_fails_no_write() {
    run(LIMIT, async {
        let plan = Plan::new(Program::Jangada, 3).flag("election-timeout", ELECTION_TIMEOUT_MS);
        let mut cluster = plan.start().await;
        let leader = cluster.leader().await;
        let stopped = Arc::new(AtomicBool::new(false));
        let others: Vec<usize> = (0..3).filter(|member| *member != leader).collect();
        let writers: Vec<_> = (0..6)
            .map(|number| {
                let client = cluster.client(others[number % 2]);
                tokio::spawn(put_until(client, format!("writer {number}"), stopped.clone()))
            })
            .collect();
        let mut reader = cluster.client(others[0]);
        let written = async |reader: &mut Client, name: &str| {
            until(async || reader.get_key(name).await.ok().flatten()).await;
        };
        written(&mut reader, "writer 0 50").await;
        let status = cluster.terminate(leader).await;
        assert_eq!(status.code(), Some(0), "{}", cluster.process(leader).tail());
        assert!(cluster.process(leader).log().contains("transferred leadership"));
        assert!(others.contains(&cluster.leader().await));
        reader.put_key("after", "the stop").await.expect("the others serve");
        stopped.store(true, Ordering::SeqCst);
        for writer in writers {
            let (count, longest, error) = writer.await.expect("a writer does not panic");
            assert!(error.is_none(), "after {count} writes: {error:?}");
            println!("{count} writes, the slowest took {longest:?}");
            let bound = Duration::from_millis(ELECTION_TIMEOUT_MS);
            assert!(longest < bound, "no client waits for an election");
        }
    });
}

#[test]
fn a_second_termination_signal_stops_at_once_without_data_loss() {
    run(LIMIT, async {
        let mut cluster = Plan::new(Program::Jangada, 1).start().await;
        cluster.client(0).put_key("kept", "yes").await.expect("a healthy member");
        cluster.process(0).signal(Signal::TERM);
        cluster.process(0).signal(Signal::TERM);
        cluster.process(0).ended().await;
        cluster.start(0);
        cluster.ready(0).await;
        let kept = cluster.client(0).get_key("kept").await.expect("a healthy member");
        assert_eq!(kept.as_deref(), Some("yes"));
    });
}

#[test]
fn the_copy_of_a_single_member_does_not_start_as_its_second() {
    run(LIMIT, async {
        let mut cluster = Plan::new(Program::Jangada, 1).start().await;
        cluster.process(0).logged("ready to serve client requests").await;
        cluster.terminate(0).await;
        let copy = cluster.lay_out();
        let folders = cluster.members.iter().map(|member| &member.data);
        let copied = std::process::Command::new("cp").arg("-a").args(folders).status();
        assert!(copied.expect("cp runs").success());
        cluster.start(0);
        cluster.join(copy, 0, false).await;
        cluster.process(copy).logged("it holds the data of member m1, not of m2").await;
        assert!(!cluster.process(copy).ended().await.success());
    });
}

#[test]
fn a_clone_is_reported_in_the_logs_of_all_members() {
    run(LIMIT, async {
        let mut cluster = Cluster::three().await;
        cluster.terminate(2).await;
        let copy = cluster.lay_out();
        cluster.claim(copy, &format!("m4={}", cluster.members[copy].peer_url));
        let folders = [2, copy].map(|member| &cluster.members[member].data);
        let copied = std::process::Command::new("cp").arg("-a").args(folders).status();
        assert!(copied.expect("cp runs").success());
        cluster.start(2);
        cluster.ready(2).await;
        cluster.start(copy);
        assert!(!cluster.process(copy).ended().await.success());
        for member in 0..3 {
            cluster.process(member).logged("met another process of it at 127.0.0.1:").await;
        }
    });
}

#[test]
fn a_first_member_that_lost_its_disk_is_reported_as_a_split_brain() {
    run(LIMIT, async {
        let mut cluster = Plan::new(Program::Jangada, 1).start().await;
        let second = cluster.lay_out();
        cluster.join(second, 0, false).await;
        cluster.ready(second).await;
        lose(&mut cluster, 0).await;
        cluster.start(0);
        cluster.process(0).logged("SPLIT BRAIN").await;
    });
}

#[test]
fn two_members_that_lost_their_disks_are_reported_as_a_split_brain() {
    run(LIMIT, async {
        let mut cluster = Cluster::three().await;
        cluster.client(2).put_key("kept", "yes").await.expect("a healthy cluster");
        cluster.terminate(2).await;
        for member in 0..2 {
            lose(&mut cluster, member).await;
        }
        (0..2).for_each(|member| cluster.start(member));
        // The operator wrongly claims that the third has never had data.
        cluster.begin_without("m3").await;
        cluster.start(2);
        for member in 0..3 {
            cluster.process(member).logged("SPLIT BRAIN").await;
        }
    });
}

#[test]
fn at_most_one_of_the_members_that_are_forced_at_once_forms_a_cluster() {
    run(LIMIT, async {
        let mut cluster = Cluster::three().await;
        for member in 0..3 {
            cluster.kill(member).await;
        }
        // The port of a member that has not got far enough to answer.
        let address = cluster.members[1].peer_url.trim_start_matches("http://").to_owned();
        let starting = std::net::TcpListener::bind(&address).expect("its member has ended");
        cluster.start_with(0, FORCE);
        cluster.process(0).logged(&format!("a process listens at http://{address}")).await;
        assert!(!cluster.process(0).ended().await.success());
        drop(starting);
        (0..3).for_each(|member| cluster.start_with(member, FORCE));
        let mut forced = 0;
        for member in 0..3 {
            let process = &*cluster.process(member);
            let is_forced = || process.log().contains(FORCED);
            until(async || (process.status().is_some() || is_forced()).then_some(())).await;
            forced += usize::from(is_forced());
        }
        assert!(forced <= 1, "{forced} clusters");
    });
}

#[test]
fn a_member_whose_data_is_deleted_refuses_writes_and_still_saves_a_snapshot() {
    run(LIMIT, async {
        let cluster = &mut Plan::new(Program::Jangada, 1).start().await;
        cluster.client(0).put_key("kept", "yes").await.expect("a healthy member");
        // A copy takes its place, as after a move to another file system and back.
        let (data, copy) = (cluster.members[0].data.clone(), cluster.home().join("copy"));
        let copied = std::process::Command::new("cp").arg("-a").args([&data, &copy]).status();
        assert!(copied.expect("cp runs").success());
        std::fs::remove_dir_all(&data).expect("a folder can be removed");
        std::fs::rename(copy, data).expect("a folder can be renamed");
        cluster.process(0).logged("was deleted or moved while it runs").await;
        let refusal = until(async || cluster.client(0).put_key("lost", "").await.err()).await;
        assert_eq!(refusal.code(), Code::ResourceExhausted, "{refusal}");
        assert!(
            !jangada(cluster, 0, "defrag").status.success(),
            "it would replace the copy's store"
        );
        let file = cluster.home().join("saved.db");
        assert!(jangada(cluster, 0, &format!("snapshot save {}", file.display())).status.success());
        let saved = std::fs::read(file).expect("it was saved");
        assert!(saved.windows(4).any(|bytes| bytes == b"kept"));
    });
}

/// Without its folder, the engine cannot start a segment for the last value, and tries to reopen.
#[test]
fn a_member_whose_values_are_deleted_still_saves_a_snapshot() {
    run(LIMIT, async {
        for (is_persisted, deleted) in [(true, "member/snap/values/*"), (false, "*")] {
            let cluster = &mut Plan::new(Program::Jangada, 1).start().await;
            let value = "kept".repeat(1000);
            cluster.client(0).put_key("large", &value).await.expect("a healthy member");
            if is_persisted {
                cluster.client(0).defragment().await.expect("the disk has room");
            }
            let mut remove = std::process::Command::new("sh");
            remove.args(["-c", &format!("rm -r {deleted}")]).current_dir(&cluster.members[0].data);
            assert!(remove.status().expect("sh runs").success());
            cluster.process(0).logged("was deleted or moved while it runs").await;
            for _ in 0..2 {
                assert!(!jangada(cluster, 0, "defrag").status.success());
            }
            let file = cluster.home().join("saved.db");
            let saved = jangada(cluster, 0, &format!("snapshot save {}", file.display()));
            assert!(saved.status.success(), "{saved:?}");
            let saved = std::fs::read(file).expect("it was saved");
            assert!(saved.windows(value.len()).any(|bytes| bytes == value.as_bytes()));
        }
    });
}

#[test]
fn leadership_moves_to_the_member_with_the_highest_leader_priority() {
    run(LIMIT, async {
        let plan = Plan::new(Program::Jangada, 3).flag("heartbeat-interval", 50);
        let mut cluster = plan.flag("election-timeout", 500).start().await;
        let preferred = (cluster.leader().await + 1) % 3;
        cluster.terminate(preferred).await;
        cluster.start_with(preferred, &["--leader-priority=1"]);
        until(async || {
            cluster.client(preferred).put_key("key", "value").await.ok()?;
            (cluster.leader().await == preferred).then_some(())
        })
        .await;
    });
}

#[test]
fn followers_that_cannot_append_to_deleted_logs_still_save_a_snapshot() {
    run(LIMIT, async {
        let mut cluster = Cluster::three().await;
        cluster.client(0).put_key("kept", "yes").await.expect("a healthy cluster");
        assert_eq!(count(&mut cluster.client(1), "kept").await, 1);
        let leader = cluster.id(0).await;
        until(async || {
            jangada(
                &cluster,
                0,
                &format!("move-leader {leader:x} --endpoints {}", cluster.endpoints()),
            )
            .status
            .success()
            .then_some(())
        })
        .await;
        std::fs::remove_dir_all(&cluster.members[1].data).expect("a folder can be removed");
        cluster.process(1).logged("was deleted or moved").await;
        until(async || {
            cluster.client(0).put_key("large", &"x".repeat(512 << 10)).await.ok()?;
            cluster
                .client(1)
                .put_key("small", "")
                .await
                .err()
                .filter(|status| status.message().contains("disk"))
        })
        .await;
        let file = cluster.home().join("saved.db");
        let saved = jangada(&cluster, 1, &format!("snapshot save {}", file.display()));
        assert!(saved.status.success(), "{saved:?}");
    });
}

#[test]
fn leadership_is_not_transferred_to_a_member_whose_disk_counts_as_full() {
    run(LIMIT, async {
        let mut cluster = Cluster::three().await;
        let full = (cluster.leader().await + 1) % 3;
        let id = cluster.id(full).await;
        std::fs::remove_dir_all(&cluster.members[full].data).expect("a folder can be removed");
        cluster.process(full).logged("was deleted or moved").await;
        let label = format!("jangada_disk_full{{server_id=\"{id:x}\"}} 1");
        until(async || {
            let leader = cluster.leader().await;
            let address = cluster.members[leader].client_url.trim_start_matches("http://");
            get_http(address, "/metrics").await.filter(|metrics| metrics.contains(&label))?;
            let refusal = cluster.client(leader).move_leader(id).await.err()?;
            refusal.message().contains("bad leader transferee").then_some(())
        })
        .await;
    });
}

fn jangada(cluster: &Cluster, member: usize, line: &str) -> std::process::Output {
    let mut command = std::process::Command::new(env!("CARGO_BIN_EXE_jangada-lab"));
    command.args(line.split(' ')).arg("--timeout=60s");
    command.args(["--endpoints", &cluster.members[member].client_url]).output().expect("it runs")
}

#[test]
fn status_fails_for_members_that_were_forced_one_after_the_other() {
    run(LIMIT, async {
        let mut cluster = Plan::new(Program::Jangada, 2).start().await;
        for member in 0..2 {
            cluster.kill(member).await;
        }
        for member in 0..2 {
            cluster.start_with(member, FORCE);
            cluster.ready(member).await;
            cluster.terminate(member).await;
        }
        cluster.start_all().await;
        let mut status = std::process::Command::new(env!("CARGO_BIN_EXE_jangada-lab"));
        status.args(["status", "--timeout=60s", "--endpoints", &cluster.endpoints()]);
        let output = status.output().expect("it runs");
        assert!(
            String::from_utf8_lossy(&output.stderr).contains("different clusters"),
            "{output:?}"
        );
    });
}

#[test]
fn a_member_that_is_forced_at_another_address_ignores_its_own_port() {
    run(LIMIT, async {
        let mut cluster = Plan::new(Program::Jangada, 2).start().await;
        for member in 0..2 {
            cluster.kill(member).await;
        }
        let (own, port) = (&cluster.members[0], free_port());
        let mut command = std::process::Command::new(env!("CARGO_BIN_EXE_jangada-lab"));
        command.args(["server", "--force-new-cluster", "--data-dir"]).arg(&own.data);
        command.args([
            "--listen-client-urls",
            &own.client_url,
            "--advertise-client-urls",
            &own.client_url,
        ]);
        command.arg(format!("--listen-peer-urls=http://127.0.0.1:{port}"));
        command.arg(format!("--initial-cluster=default=http://127.0.0.1:{port}"));
        Process::start("forced", command, &cluster.home().join("forced.log")).logged(FORCED).await;
    });
}

#[test]
fn force_new_cluster_acts_again_after_a_start_without_it() {
    run(LIMIT, async {
        let mut cluster = Plan::new(Program::Jangada, 1).start().await;
        let force: &[&str] = &["--force-new-cluster"];
        let mut last = cluster.client(0).put_key("key", "").await.unwrap();
        for (flags, acts) in [(force, true), (force, false), (&[], false), (force, true)] {
            cluster.kill(0).await;
            cluster.start_with(0, flags);
            cluster.ready(0).await;
            let revision = cluster.client(0).put_key("key", "").await.unwrap();
            assert_eq!(revision > last + 1, acts);
            last = revision;
        }
    });
}

#[test]
fn a_forced_cluster_raises_the_revision_once_and_later_members_agree() {
    run(LIMIT, async {
        let mut cluster = Cluster::three().await;
        cluster.client(0).put_key("key", "old").await.expect("a healthy cluster");
        cluster.terminate(0).await;
        let seen = until(async || cluster.client(1).put_key("key", "lost").await.ok()).await;
        for member in 1..3 {
            cluster.kill(member).await;
        }
        let mut revisions = Vec::new();
        // The flag stays in the configuration.
        for _ in 0..2 {
            cluster.start_with(0, &["--force-new-cluster"]);
            cluster.ready(0).await;
            let revision = cluster.client(0).put_key("new", "").await.expect("it serves alone");
            revisions.push(revision);
            cluster.kill(0).await;
        }
        let bumped = revisions[0] - 1;
        assert!(bumped > seen && revisions[1] == bumped + 2, "{revisions:?}");
        cluster.start(0);
        cluster.ready(0).await;
        let joiner = cluster.lay_out();
        cluster.join(joiner, 0, false).await;
        cluster.ready(joiner).await;
        let mut hashes = Vec::new();
        for member in [0, joiner] {
            let mut client = cluster.client(member);
            let value = until(async || client.get_key("key").await.ok()).await;
            assert_eq!(value.as_deref(), Some("old"));
            let past =
                RangeRequest { key: "key".into(), revision: seen, ..RangeRequest::default() };
            let refusal = client.range(past).await.expect_err("its writes are lost");
            assert!(refusal.message().contains("has been compacted"), "{refusal}");
            let hashed = client.hash_kv(bumped + 2).await.expect("it has caught up");
            hashes.push((hashed.hash, hashed.compact_revision));
        }
        assert_eq!(hashes, [(hashes[0].0, bumped); 2]);
    });
}
