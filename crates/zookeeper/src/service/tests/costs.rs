//! Tests that no request takes more memory than the member counts, or than it can pay.

use allocation_counter::measure;
use jangada_listen::{Resource, ResponseMemory};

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

/// Draws a valid request for the tree of the test below. The sizes range from nothing to thousands,
/// because a request amplifies where two of them multiply.
fn draw_request(random: &mut fastrand::Rng) -> Bytes {
    const PATHS: [&str; 4] = ["/large", "/wide", "/guarded", "/new"];
    let size = |random: &mut fastrand::Rng, bits| 1_usize << random.u32(0..=bits);
    let path = PATHS[random.usize(..PATHS.len())];
    let count = size(random, 7);
    let scheme = if random.bool() { "auth" } else { "world" };
    let (entries, is_varied) = (size(random, 6), random.bool());
    let (first, mode) = (random.usize(..100_000), random.i32(2..4));
    let acl = |at| acl_of(scheme, first + if is_varied { at } else { 0 }, entries);
    let data_bytes = size(random, 10);
    let write = |at| match first % 3 {
        0 => set(path, &"x".repeat(data_bytes)),
        _ => create_with(&format!("{path}/n"), data_bytes, &acl(at), mode),
    };
    match random.u32(..8) {
        0 => multi_read(if random.bool() { op::GET_DATA } else { op::GET_CHILDREN }, path, count),
        1 => with_number(op::GET_CHILDREN, path, -1),
        2 => request(op::GET_ACL, |out| out.put_string(path)),
        3 => request(op::GET_EPHEMERALS, |out| out.put_string(path)),
        4 => write(0),
        _ => multi(&(0..count).map(write).collect::<Vec<_>>()),
    }
}

#[test]
fn no_request_takes_memory_out_of_proportion_to_its_size_and_to_its_grant() {
    // A part of 50 bytes makes a node, its change and its reply on each of two members, and `auth`
    // may expand eightfold.
    const FACTOR: usize = 64;
    for seed in 0..8 {
        let mut random = fastrand::Rng::with_seed(seed);
        let mut cluster = Cluster::new();
        let session = cluster.connect(0, None);
        let logins: Vec<_> = (0..1 << seed).map(login).collect();
        cluster.ask(&session, &logins);
        let open = acl_of("world", 0, 1);
        let children: Vec<_> = (0..1000).map(|_| create("/wide/child-", "", 3)).collect();
        let guarded = create_with("/guarded", 0, &acl_of("auth", 0, 8), 0);
        let tree = [create_with("/large", MIB / 4, &open, 0), create("/wide", "", 0), guarded];
        assert_eq!(cluster.ask(&session, &tree), "ok ok ok");
        cluster.ask(&session, &[multi(&children), create("/new", "", 0)]);

        for number in 0..40 {
            let request = draw_request(&mut random);
            let own_bytes = request.len() + 50 * logins.len();
            let mut granted_bytes = 0;
            let taken = measure(|| {
                let first = cluster.step(&session, &[request]);
                first.proposals.iter().for_each(|(_, command)| cluster.commit(command));
                let second = cluster.step(&session, &[]);
                granted_bytes = cluster.response_bytes();
                assert!(first.output.len() + second.output.len() > 0, "the request is answered");
            });
            let bytes_max = FACTOR * own_bytes + granted_bytes + (32 << 10);
            assert!(
                taken.bytes_max as usize <= bytes_max,
                "seed {seed}: request {number} of {own_bytes} bytes took {}",
                taken.bytes_max
            );
        }
    }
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
fn the_events_of_one_multi_for_many_watchers_stay_within_twice_the_total() {
    let mut cluster = Cluster::new();
    let writer = cluster.connect(0, None);
    let path = format!("/{}", "a".repeat(10_000));
    cluster.ask(&writer, &[create(&path, "", 0)]);
    for _ in 0..100 {
        let watcher = cluster.connect(1, None);
        cluster.ask(&watcher, &[with_number(op::ADD_WATCH, "/", 1)]);
    }
    cluster.ask(&writer, &[multi(&vec![set(&path, ""); 100])]);
    let output = |service: &mut Service| service.connections().map(|own| own.output.len()).sum();
    let queued: usize = cluster.members[1].with(output);
    assert!((16 * MIB..34 * MIB).contains(&queued), "{queued} bytes");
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
