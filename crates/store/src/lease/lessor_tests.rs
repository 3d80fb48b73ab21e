use bytes::{Bytes, BytesMut};
use jangada_kv::{COMMAND_VERSION, Command, CommittedCommand, Options, PutRequest, WriteHandle};

use super::*;

const ELECTION_US: u64 = SECOND_US;

struct World {
    machine: WriteHandle,
    index: u64,
    term: u64,
    lessor: Lessor,
    now_us: u64,
    proposals: Vec<LeaseProposal>,
}

impl World {
    fn new() -> World {
        World {
            machine: WriteHandle::open(None, Options::default()).expect("memory opens"),
            index: 0,
            term: 1,
            lessor: Lessor::new(Duration::from_micros(ELECTION_US)),
            now_us: 5,
            proposals: Vec::new(),
        }
    }

    fn apply(&mut self, command: &Command) {
        let mut payload = BytesMut::new();
        command.encode_into(&mut payload);
        self.index += 1;
        let (index, term, version) = (self.index, self.term, COMMAND_VERSION);
        let entry = CommittedCommand { index, term, time_ms: 0, version, payload: &payload };
        self.machine.apply_one(entry).expect("it decodes");
        self.machine.end_batch(index, Bytes::new());
    }

    fn grant(&mut self, id: i64, ttl: i64) {
        self.apply(&Command::Lease(LeaseCommand::Grant { id, ttl }));
    }

    fn step(&mut self) {
        let (lessor, store) = (&mut self.lessor, self.machine.reader());
        lessor.step(self.now_us, Some(self.term), &store, &mut self.proposals);
    }

    fn after(&mut self, seconds: u64) {
        self.now_us += seconds * SECOND_US;
        self.step();
    }

    fn apply_proposals(&mut self) -> Vec<LeaseCommand> {
        let mut done = Vec::new();
        while !self.proposals.is_empty() {
            for LeaseProposal { number, term, command } in std::mem::take(&mut self.proposals) {
                assert_eq!(term, self.term);
                self.apply(&Command::Lease(command.clone()));
                done.push(command);
                self.lessor.done(self.now_us, number, true);
            }
            self.step();
        }
        done
    }

    fn renew(&mut self, id: i64) -> Renewal {
        self.step();
        self.lessor.renew(self.now_us, id)
    }

    fn change_leader(&mut self) {
        self.term += 1;
        self.proposals.clear();
        self.lessor = Lessor::new(Duration::from_micros(ELECTION_US));
        self.step();
    }

    fn leases(&self) -> Vec<i64> {
        self.machine.reader().read().leases().iter().map(|lease| lease.uid.id).collect()
    }

    fn remaining(&self, id: i64) -> Option<i64> {
        self.machine.reader().read().lease(id).map(|lease| lease.remaining)
    }
}

#[test]
fn a_lease_expires_at_its_deadline_and_not_before() {
    let mut world = World::new();
    world.step();
    world.grant(7, 10);
    world.step();
    world.after(9);
    assert_eq!(world.lessor.remaining(world.now_us, 7), Some(1));
    assert!(world.proposals.is_empty());
    assert_eq!(world.renew(7), Renewal::Renewed(10));
    world.after(9);
    assert!(world.proposals.is_empty());
    world.after(1);
    assert_eq!(world.apply_proposals().len(), 1);
    assert!(world.leases().is_empty());
    assert_eq!(world.renew(7), Renewal::Gone);
    assert_eq!(world.lessor.expired(), 1);
}

#[test]
fn a_new_leader_adds_an_election_timeout_to_the_full_ttl() {
    let mut world = World::new();
    world.grant(7, 10);
    world.step();
    world.after(9);
    world.change_leader();
    world.after(10);
    assert!(world.proposals.is_empty(), "the leader before may have renewed it a moment ago");
    assert_eq!(world.lessor.remaining(world.now_us, 7), Some(1));
    world.after(1);
    assert_eq!(world.apply_proposals().len(), 1);
}

#[test]
fn a_follower_expires_no_leases() {
    let mut world = World::new();
    world.grant(7, 2);
    let store = world.machine.reader();
    world.lessor.step(world.now_us, None, &store, &mut world.proposals);
    assert_eq!(world.lessor.renew(world.now_us, 7), Renewal::NotLeading);
    assert_eq!(world.lessor.remaining(world.now_us, 7), None);
    world.lessor.step(world.now_us + 100 * SECOND_US, None, &store, &mut world.proposals);
    assert!(world.proposals.is_empty());
}

#[test]
fn a_lease_is_not_renewed_once_its_expiry_is_proposed() {
    let mut world = World::new();
    world.grant(7, 2);
    world.step();
    world.after(4);
    assert_eq!(world.proposals.len(), 1);
    assert_eq!(world.renew(7), Renewal::Wait);
    let number = world.proposals.pop().expect("it was just seen").number;
    world.lessor.done(world.now_us, number, false);
    assert_eq!(world.renew(7), Renewal::Wait);
    world.after(1);
    assert_eq!(world.apply_proposals().len(), 1, "it is ordered again");
    assert_eq!(world.renew(7), Renewal::Gone);
}

#[test]
fn a_checkpointed_lease_is_renewed_through_the_log() {
    let mut world = World::new();
    world.step();
    world.grant(7, 1000);
    world.grant(8, 300);
    world.step();
    world.after(300);
    assert_eq!(world.proposals.len(), 2, "the short one expires, the long one gets a checkpoint");
    assert_eq!(world.renew(7), Renewal::Wait);
    world.apply_proposals();
    assert_eq!(world.remaining(7), Some(1000), "a waiting renewal causes a new checkpoint");
    assert_eq!(world.renew(7), Renewal::Renewed(1000));
    world.after(301);
    world.apply_proposals();
    assert_eq!(world.remaining(7), Some(699));
    world.change_leader();
    world.after(699);
    assert_eq!(world.leases(), [7]);
    world.after(1);
    world.apply_proposals();
    assert!(world.leases().is_empty());
}

#[test]
fn renewal_overwrites_in_doubt_checkpoint() {
    let mut world = World::new();
    world.grant(7, 1000);
    world.step();
    world.after(300);
    let lost = world.proposals.pop().expect("it is noted");
    world.lessor.done(world.now_us, lost.number, false);
    assert_eq!(world.renew(7), Renewal::Wait);
    world.after(1);
    // The lost proposal is applied after all, before the next one.
    world.apply(&Command::Lease(lost.command));
    assert_eq!(world.apply_proposals().len(), 1);
    assert_eq!(world.remaining(7), Some(1000));
    assert_eq!(world.renew(7), Renewal::Renewed(1000));
}

#[test]
fn a_renewal_waits_for_the_checkpoint_of_the_full_ttl() {
    let mut world = World::new();
    world.grant(7, 1000);
    world.step();
    world.after(300);
    world.apply_proposals();
    assert_eq!(world.renew(7), Renewal::Wait);
    world.step();
    assert_eq!(world.proposals.len(), 1, "its full time is noted");
    assert_eq!(world.renew(7), Renewal::Wait);
    assert_eq!(world.apply_proposals().len(), 1, "once is enough, however many ask");
    assert_eq!(world.renew(7), Renewal::Renewed(1000));
}

#[test]
fn many_leases_expire_in_sequential_batches() {
    let mut world = World::new();
    for id in 1..=2000 {
        world.grant(id, 2);
    }
    let key = |at: i64| Bytes::from(format!("key {at}"));
    for at in 0..3000 {
        let put = PutRequest { key: key(at), lease: 1, ..PutRequest::default() };
        world.apply(&Command::Put(put));
    }
    world.step();
    world.after(5);
    assert_eq!(world.proposals.len(), 1);
    world.step();
    assert_eq!(world.proposals.len(), 1, "the next one waits for this one");
    let batches: Vec<usize> = world
        .apply_proposals()
        .iter()
        .map(|command| match command {
            LeaseCommand::Expire { leases, .. } => leases.len(),
            other => panic!("{other:?}"),
        })
        .collect();
    assert_eq!(batches[0], 1, "a lease with very many keys goes alone");
    assert_eq!(
        batches[1..],
        [EXPIRY_BATCH_LEASES_MAX, EXPIRY_BATCH_LEASES_MAX, EXPIRY_BATCH_LEASES_MAX, 463]
    );
    assert_eq!((world.leases(), world.machine.reader().read().keys()), (vec![], 0));
}

#[test]
fn a_new_lease_with_a_reused_id_gets_its_full_ttl() {
    let mut world = World::new();
    world.grant(7, 10);
    world.step();
    world.after(9);
    world.apply(&Command::Lease(LeaseCommand::Revoke { id: 7 }));
    world.grant(7, 10);
    world.step();
    world.after(9);
    assert!(world.proposals.is_empty());
    assert_eq!(world.leases(), [7]);
}

#[test]
fn leases_expire_eventually_and_never_early() {
    for seed in 1..=60_u64 {
        let mut dice = seed.wrapping_mul(0x9e37_79b9_7f4a_7c15) | 1;
        let mut roll = |sides: u64| {
            dice ^= dice << 13;
            dice ^= dice >> 7;
            dice ^= dice << 17;
            dice % sides
        };
        let mut world = World::new();
        let mut promised: BTreeMap<i64, u64> = BTreeMap::new();
        world.step();
        for id in 1..=400 {
            match roll(10) {
                0..=1 => {
                    let ttl = 2 + roll(900) as i64;
                    world.grant(id, ttl);
                    promised.insert(id, world.now_us + ttl as u64 * SECOND_US);
                    world.step();
                }
                2..=4 => {
                    let some = roll(promised.len().max(1) as u64) as usize;
                    if let Some(id) = promised.keys().nth(some).copied()
                        && let Renewal::Renewed(ttl) = world.renew(id)
                    {
                        promised.insert(id, world.now_us + ttl as u64 * SECOND_US);
                    }
                }
                5..=6 => world.after(roll(100)),
                7 => {
                    world.apply_proposals();
                }
                8 => {
                    if let Some(proposal) = world.proposals.pop() {
                        if roll(2) == 0 {
                            world.apply(&Command::Lease(proposal.command));
                        }
                        world.lessor.done(world.now_us, proposal.number, false);
                    }
                }
                _ => {
                    if roll(2) == 0 {
                        world.change_leader();
                    }
                }
            }
            let there = world.leases();
            for (id, until_us) in &promised {
                assert!(
                    there.contains(id) || *until_us <= world.now_us,
                    "seed {seed}: lease {id} is early"
                );
            }
            promised.retain(|id, _| there.contains(id));
        }
        for _ in 0..30 {
            world.apply_proposals();
            world.after(100);
        }
        world.apply_proposals();
        assert!(world.leases().is_empty(), "seed {seed}");
    }
}

#[test]
fn a_handover_shortens_only_what_the_next_leader_has_not_renewed_or_granted_anew() {
    let mut world = World::new();
    // The first lease is inherited, and its election timeout is not passed on.
    world.grant(1, 10);
    world.step();
    (2..=3).for_each(|id| world.grant(id, 10));
    world.step();
    world.after(6);
    world.lessor.step(0, None, &world.machine.reader(), &mut world.proposals);
    let call = world.lessor.take_handover().unwrap().calls().next().unwrap();

    world.apply(&Command::Lease(LeaseCommand::Revoke { id: 3 }));
    world.grant(3, 10);
    world.change_leader();
    assert_eq!(world.renew(2), Renewal::Renewed(10));
    assert!(world.lessor.take_over(world.now_us, &call));
    let remaining = [1, 2, 3].map(|id| world.lessor.remaining(world.now_us, id).unwrap());
    assert_eq!(remaining, [5, 10, 10]);

    world.change_leader();
    world.step();
    assert!(!world.lessor.take_over(world.now_us, &call), "a leader in between may have renewed");
}
