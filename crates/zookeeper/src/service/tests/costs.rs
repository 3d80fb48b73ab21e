//! Tests that no request takes more memory than the member counts, or than it can pay.

use allocation_counter::measure;
use jangada_listen::{Resource, ResponseMemory};

use super::amplification::{Allowance, Draw, Size, Subject, search};
use super::*;
use crate::wire::{AclEntry, put_acl};

const MIB: usize = 1 << 20;

fn login(user: usize) -> Bytes {
    request(op::AUTH, |out| {
        out.put_i32(0);
        out.put_string("digest");
        out.put_string(&format!("user{user}:secret"));
    })
}

/// An ACL of `count` distinct entries that allow everything. Each `variant` gives another one.
fn acl_of(scheme: &str, variant: usize, count: usize) -> Vec<AclEntry> {
    let entry = |at| AclEntry {
        permissions: ((variant * count + at) << 5) as i32 | 31,
        scheme: scheme.into(),
        id: "anyone".into(),
    };
    (0..count).map(entry).collect()
}

fn create_with(path: &str, data_bytes: usize, acl: &[AclEntry], mode: i32) -> Bytes {
    request(op::CREATE, |out| {
        out.put_string(path);
        out.put_buffer(Some(&vec![b'x'; data_bytes]));
        put_acl(out, acl);
        out.put_i32(mode);
    })
}

fn multi_read(operation: i32, path: &str, count: usize) -> Bytes {
    request(op::MULTI_READ, |out| {
        for _ in 0..count {
            out.put_part(operation, -1);
            out.put_string(path);
            out.put_u8(0);
        }
        out.put_end_of_parts();
    })
}

impl Cluster {
    fn state_bytes(&self) -> usize {
        self.members[0].with(|service| service.state.memory_bytes()) as usize
    }

    fn response_bytes(&self) -> usize {
        let mut usage = self.limiter.usage().into_iter();
        usage.find(|usage| usage.resource == Resource::Responses).expect("it is listed").used
    }

    /// Takes all memory for responses on behalf of another client, until the result is dropped.
    fn use_up_responses(&self) -> ResponseMemory {
        let mut memory = ResponseMemory::new(&self.limiter.share_of(([10, 0, 0, 1], 1).into()));
        memory.settle(memory.total_bytes());
        memory
    }

    /// Works like `ask`, with a leader that has no space and so refuses the first proposal.
    fn ask_without_space(&mut self, session: &Session, write: Bytes) -> String {
        let (receipt, _) = self.step(session, &[write]).proposals.remove(0);
        self.members[0]
            .with(|service| service.settled(session.id, receipt, Some(Refusal::NoSpace)));
        let (_, command) = self.step(session, &[]).proposals.remove(0);
        assert!(Command::decode(&command[HEADER_BYTES..]).is_ok_and(|known| known.is_essential()));
        self.commit(&command);
        self.ask(session, &[])
    }
}

/// A client with a drawn number of users, and another that watches the whole tree.
struct ZooKeeper {
    cluster: Cluster,
    session: Session,
    watcher: Session,
    /// The bytes of the identities that each write carries.
    identity_bytes: usize,
}

/// A node with much data, one with many children, one with a long ACL, and one for new nodes.
const PATHS: [&str; 4] = ["/large", "/wide", "/guarded", "/new"];

/// Draws a multi whose parts are alike, and describes it.
fn draw_multi(draw: &mut Draw) -> (Bytes, String) {
    let (path, count, kind) = (draw.pick(&PATHS), draw.size(128), draw.below(6));
    let (scheme, entries) = (draw.pick(&["auth", "world"]), draw.size(64));
    let (first, step, mode) = (draw.below(100_000), draw.below(2), draw.pick(&[2, 3]));
    let data_bytes = draw.size(1024);
    let usage = format!("/zookeeper/quota{path}/zookeeper_stats");
    let part = |at| match kind {
        0 => set(path, &"x".repeat(data_bytes)),
        1 => with_number(op::CHECK, path, -1),
        2 if at % 2 == 0 => delete(&usage),
        2 => create(&usage, "", 0),
        _ => {
            let acl = acl_of(scheme, first + step * at, entries);
            create_with(&format!("{path}/n"), data_bytes, &acl, mode)
        }
    };
    let parts: Vec<_> = (0..count.next_multiple_of(2)).map(part).collect();
    (multi(&parts), format!("{count} of kind {kind} on {path}, {entries} of {scheme}"))
}

impl Subject for ZooKeeper {
    type Request = Bytes;

    /// A part of 50 bytes makes a node, its change and its reply on each of two members, and `auth`
    /// may expand eightfold.
    const ALLOWANCE: Allowance =
        Allowance { fixed_bytes: 32 << 10, per_byte: 64, per_granted_byte: 1 };

    fn new(limits: &Limits, draw: &mut Draw) -> ZooKeeper {
        let mut cluster = Cluster::within(&Limits { connection_bytes: 32 << 10, ..limits.clone() });
        let (session, watcher) = (cluster.connect(0, None), cluster.connect(1, None));
        let logins: Vec<_> = (0..draw.pick(&[2, 64, 512, 512])).map(login).collect();
        cluster.ask(&session, &logins);
        let large = create_with("/large", MIB / 4, &acl_of("world", 0, 1), 0);
        let guarded = create_with("/guarded", 0, &acl_of("auth", 0, 8), 0);
        let tree = [large, create("/wide", "", 0), guarded, create("/new", "", 0)];
        assert_eq!(cluster.ask(&session, &tree), "ok ok ok ok");
        cluster.ask(&session, &[multi(&vec![create("/wide/child-", "", 3); 2000])]);
        for quota in PATHS.map(|path| format!("/zookeeper/quota{path}")) {
            let limits = create(&format!("{quota}/zookeeper_limits"), "count=-1,bytes=-1", 0);
            let usage = create(&format!("{quota}/zookeeper_stats"), "", 0);
            assert_eq!(cluster.ask(&session, &[create(&quota, "", 0), limits, usage]), "ok ok ok");
        }
        cluster.ask(&watcher, &[with_number(op::ADD_WATCH, "/", 1)]);
        ZooKeeper { cluster, session, watcher, identity_bytes: 50 * logins.len() }
    }

    fn draw(&mut self, draw: &mut Draw) -> (Bytes, usize, String) {
        let (path, count, kind) = (draw.pick(&PATHS), draw.size(1024), draw.below(10));
        let read = match kind {
            0 => multi_read(op::GET_DATA, path, count),
            1 => multi_read(op::GET_CHILDREN, path, count),
            2 => with_number(op::GET_CHILDREN, path, -1),
            3 => request(op::GET_ACL, |out| out.put_string(path)),
            4 => request(op::GET_EPHEMERALS, |out| out.put_string(path)),
            _ => {
                let (write, words) = draw_multi(draw);
                let bytes = write.len() + self.identity_bytes;
                return (write, bytes, words);
            }
        };
        let bytes = read.len() + self.identity_bytes;
        (read, bytes, format!("{count} of read {kind} on {path}"))
    }

    fn answer(&mut self, request: Bytes) -> bool {
        let first = self.cluster.step(&self.session, &[request]);
        first.proposals.iter().for_each(|(_, command)| self.cluster.commit(command));
        let second = self.cluster.step(&self.session, &[]);
        self.cluster.step(&self.watcher, &[]);
        let reply = if first.output.is_empty() { second.output } else { first.output };
        let mut frames = Reader(&reply);
        let last = std::iter::from_fn(|| frames.buffer().ok()?).last();
        // The error follows the xid and the zxid.
        last.expect("the request is answered")[12..16] == [0; 4]
    }

    fn limiter(&self) -> &Limiter {
        &self.cluster.limiter
    }

    fn size(&self) -> Size {
        let totals = self.cluster.members[0].with(|service| service.state.tree().totals());
        Size { records: totals.nodes, bytes: totals.bytes }
    }

    fn visits(&self) -> u64 {
        crate::visits::VISITS.get()
    }
}

#[test]
fn no_request_costs_out_of_proportion() {
    search::<ZooKeeper>();
}

#[test]
fn the_state_counts_what_its_nodes_and_acls_take() {
    type Shape = fn(usize) -> Bytes;
    let shapes: [(&str, Shape); 5] = [
        ("leaves", |at| create(&format!("/{at:05}"), "data", 0)),
        ("ephemeral nodes", |at| create(&format!("/a-long-name-of-an-ephemeral-{at:05}"), "", 1)),
        ("parents", |at| {
            multi(&[create(&format!("/{at}"), "", 0), create(&format!("/{at}/a"), "", 0)])
        }),
        ("short ACLs", |at| create_with(&format!("/{at}"), 0, &acl_of("world", at, 1), 0)),
        ("expanded ACLs", |at| create_with(&format!("/{at}"), 0, &acl_of("auth", at, 4), 0)),
    ];
    for (name, shape) in shapes {
        let mut cluster = Cluster::new();
        let session = cluster.connect(0, None);
        cluster.ask(&session, &[login(1), login(2)]);
        let before = cluster.state_bytes();
        let taken = measure(|| (0..1000).for_each(|at| drop(cluster.ask(&session, &[shape(at)]))));
        let (counted, real) = (cluster.state_bytes() - before, taken.bytes_current as usize / 2);
        assert!((real..2 * real).contains(&counted), "{name}: {real} bytes count as {counted}");
    }
}

#[test]
fn a_watch_counts_for_what_it_takes() {
    let mut cluster = Cluster::new();
    let session = cluster.connect(0, None);
    let watch = |at| with_number(op::EXISTS, &format!("/services/announcement-{at:020}"), -1);
    let taken = measure(|| (0..2000).for_each(|at| drop(cluster.ask(&session, &[watch(at)]))));
    let (counted, real) = (cluster.step(&session, &[]).lasting_bytes, taken.bytes_current as usize);
    assert!((real..real * 5 / 4).contains(&counted), "{real} bytes count as {counted}");
}

#[test]
fn acls_that_expand_out_of_proportion_are_refused_unless_they_are_equal() {
    let mut cluster = Cluster::new();
    let session = cluster.connect(0, None);
    cluster.ask(&session, &(0..500).map(login).collect::<Vec<_>>());
    let nodes = |variant: fn(usize) -> usize| {
        let node = |at| create_with("/n", 0, &acl_of("auth", variant(at), 2), 2);
        multi(&(0..30).map(node).collect::<Vec<_>>())
    };
    assert_eq!(cluster.ask(&session, &[nodes(|at| at), nodes(|_| 0)]), "-114 ok");
}

#[test]
fn without_space_a_write_is_taken_exactly_if_it_frees_memory() {
    let mut cluster = Cluster::new();
    let session = cluster.connect(0, None);
    let text = |bytes| "x".repeat(bytes);
    cluster.ask(&session, &[create("/a", &text(9000), 0), create("/b", &text(9000), 0)]);
    assert_eq!(cluster.ask_without_space(&session, set("/a", &text(9001))), "-125");
    assert_eq!(cluster.ask_without_space(&session, set("/a", &text(5000))), "ok");
    // The member's estimate counts the old data twice.
    let deceptive = multi(&[set("/a", ""), set("/a", ""), create("/c", &text(7000), 0)]);
    let before = cluster.state_bytes();
    assert_eq!(cluster.ask_without_space(&session, deceptive), "-125");
    assert_eq!((cluster.state_bytes(), cluster.data("/a")), (before, Some(text(5000))));
    let exchange = multi(&[delete("/b"), create("/c", &text(7000), 0)]);
    assert_eq!(cluster.ask_without_space(&session, exchange), "ok");
    assert_eq!(cluster.ask_without_space(&session, set("/a", "")), "ok");
    assert_eq!(cluster.ask_without_space(&session, set("/a", "")), "ok");
    assert_eq!(cluster.data("/c"), Some(text(7000)));
}

#[test]
fn a_large_read_waits_for_memory_and_no_write_overtakes_it() {
    let mut cluster = Cluster::new();
    let session = cluster.connect(0, None);
    let large = "x".repeat(100 << 10);
    cluster.ask(&session, &[create("/a", &large, 0), create("/small", "1", 0)]);
    let others = cluster.use_up_responses();
    assert_eq!(cluster.ask(&session, &[get("/small"), set("/small", "2"), get("/a")]), "=1 ok");
    let step = cluster.step(&session, &[set("/a", "later")]);
    assert!(step.wanted_bytes > large.len() && step.proposals.is_empty());
    drop(others);
    assert_eq!(cluster.ask(&session, &[]), format!("={large} ok"));
    assert_eq!(cluster.response_bytes(), 0);
}

#[test]
fn large_reads_between_two_writes_are_answered_at_the_pace_of_the_client() {
    let mut cluster = Cluster::new();
    let session = cluster.connect(0, None);
    let mut requests = vec![create("/a", &"x".repeat(600_000), 0)];
    requests.extend(vec![get("/a"); 300]);
    requests.push(set("/a", ""));
    let mut sizes = Vec::new();
    while sizes.len() < 302 {
        let step = cluster.step(&session, &std::mem::take(&mut requests));
        assert!(!step.is_closed && cluster.response_bytes() < 2 * MIB);
        step.proposals.iter().for_each(|(_, command)| cluster.commit(command));
        let mut frames = Reader(&step.output);
        sizes.extend(std::iter::from_fn(|| frames.buffer().ok()?).map(<[u8]>::len));
    }
    assert!(sizes[1..301].iter().all(|size| *size > 600_000), "no read sees the second write");
}

#[test]
fn a_burst_of_events_is_kept_once_and_reaches_all_its_watchers_in_order() {
    let mut cluster = Cluster::new();
    let writer = cluster.connect(0, None);
    let path = format!("/{}", "a".repeat(10_000));
    cluster.ask(&writer, &[create(&path, "", 0)]);
    let watchers: Vec<_> = (0..100).map(|_| cluster.connect(1, None)).collect();
    for watcher in &watchers {
        cluster.ask(watcher, &[with_number(op::ADD_WATCH, "/", 1)]);
    }
    let burst = multi(&vec![set(&path, ""); 100]);
    let taken = measure(|| drop(cluster.ask(&writer, &[burst])));
    // A copy for each watcher would take 100 MB.
    assert!(taken.bytes_max < 10 * MIB as u64, "{} bytes", taken.bytes_max);

    for watcher in &watchers {
        let (mut requests, mut sizes) = (vec![get("/missing")], Vec::new());
        while sizes.len() < 101 {
            let step = cluster.step(watcher, &std::mem::take(&mut requests));
            assert!(!step.is_closed && !step.output.is_empty(), "after {} frames", sizes.len());
            let mut frames = Reader(&step.output);
            sizes.extend(std::iter::from_fn(|| frames.buffer().ok()?).map(<[u8]>::len));
        }
        assert!(sizes[..100].iter().all(|size| *size > path.len()), "the reply comes last");
    }
    assert_eq!(cluster.response_bytes(), 0);
}

#[test]
fn a_session_ends_with_all_its_nodes_and_takes_no_memory_for_them() {
    const NODES: usize = 20_000;
    let mut cluster = Cluster::new();
    let (owner, watcher) = (cluster.connect(0, None), cluster.connect(1, None));
    cluster.ask(&owner, &[multi(&vec![create("/node-", "", 3); NODES])]);
    cluster.ask(&watcher, &[watch("/node-0000000000"), watch("/node-0000019999")]);
    let closing = request(op::CLOSE_SESSION, |_| {});
    let taken = measure(|| assert_eq!(cluster.ask(&owner, &[closing]), "ok"));
    assert!(taken.bytes_max < MIB as u64, "{} bytes", taken.bytes_max);
    assert_eq!(cluster.ask(&watcher, &[]), "event2/node-0000000000 event2/node-0000019999");
    cluster.members[0].with(|service| assert!(service.state.tree().ephemerals().is_empty()));
}

#[test]
fn the_audit_log_gets_each_node_of_a_session_that_its_client_closes() {
    let mut cluster = Cluster::new();
    cluster.members[0].with(|service| service.settings.is_audited = true);
    let owner = cluster.connect(0, None);
    cluster.ask(&owner, &[multi(&vec![create("/node-", "", 3); 3000])]);
    cluster.ask(&owner, &[request(op::CLOSE_SESSION, |_| {})]);
    assert_eq!(cluster.members[0].with(|service| service.take_audited(owner.id)).len(), 6000);
}

#[test]
fn each_parent_knows_its_subtree_after_any_writes() {
    let mut cluster = Cluster::new();
    let session = cluster.connect(0, None);
    let mut random = fastrand::Rng::with_seed(1);
    for _ in 0..500 {
        let count = random.usize(1..4);
        let part = |_| {
            let depth = random.usize(1..4);
            let path: String = (0..depth).map(|_| ["/a", "/bb"][random.usize(..2)]).collect();
            let data = "x".repeat(random.usize(..9));
            [create(&path, &data, 0), set(&path, &data), delete(&path)][random.usize(..3)].clone()
        };
        cluster.ask(&session, &[multi(&(0..count).map(part).collect::<Vec<_>>())]);
        let image = cluster.members[0].with(|service| service.state.image());
        image.root.walk("", |path, top| {
            let (mut count, mut bytes) = (0, 0);
            top.walk("", |_, node| (count, bytes) = (count + 1, bytes + node.data_bytes() as i64));
            let names = top.children().map(|(name, _)| name.len()).sum();
            let known = (top.usage().count, top.usage().bytes, top.child_name_bytes());
            assert_eq!(known, (count, bytes, names), "{path}");
        });
        let mut snapshot = Vec::new();
        image.write(&mut snapshot).expect("memory takes it");
        let loaded = tree::image::read(&mut &snapshot[..]).expect("it is whole").tree.totals();
        assert_eq!(loaded, cluster.members[0].with(|service| service.state.tree().totals()));
    }
}
