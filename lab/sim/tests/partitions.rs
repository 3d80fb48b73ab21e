//! Tests the claims of `docs/internals/partitions.md` about which partitions Raft survives. The
//! cluster must recover after each one heals.

use std::collections::{BTreeMap, BTreeSet};

use jangada_raft::{Index, NodeId, RoleKind, Term};
use jangada_sim::application::tally::TallyApplication;
use jangada_sim::world::Happened;
use jangada_sim::{Choices, Topology, World, WorldOptions};

const ELECTION_US: u64 = 1_000_000;

/// The time for old leaders to step down and new ones to be elected.
const ADAPT_US: u64 = 10 * ELECTION_US;

const HOLD_US: u64 = 30 * ELECTION_US;

const PROPOSE_US: u64 = 100_000;

struct Cluster {
    world: World<TallyApplication>,
    proposed: u64,
    acknowledged: BTreeMap<NodeId, u64>,
    leaders: BTreeSet<(NodeId, Term)>,
}

impl Cluster {
    /// A cluster that has elected its first leader, and that leader.
    fn of(members: u64, seed: u64) -> (Cluster, NodeId) {
        let options = WorldOptions { members, ..WorldOptions::default() };
        let world = World::new(TallyApplication, options, Choices::of_seed(seed));
        let (acknowledged, leaders) = (BTreeMap::new(), BTreeSet::new());
        let mut cluster = Cluster { world, proposed: 0, acknowledged, leaders };
        // All processes start within a short time.
        cluster.pass(PROPOSE_US);
        cluster.serve(ADAPT_US);
        let leader = cluster.leader().expect("a cluster without faults has a leader");
        (cluster, leader)
    }

    fn serve(&mut self, for_us: u64) {
        self.acknowledged.clear();
        self.leaders.clear();
        let end_us = self.world.now_us() + for_us;
        let mut next_us = self.world.now_us();
        while next_us < end_us {
            for member in self.world.members() {
                self.proposed += 1;
                let command = self.proposed.to_le_bytes();
                assert!(self.world.propose(member, &command, 1).is_some(), "no process ends here");
            }
            next_us += PROPOSE_US;
            self.pass(next_us);
        }
    }

    fn pass(&mut self, until_us: u64) {
        while self.world.advance(until_us).unwrap_or_else(|violation| panic!("{violation}")) {
            while let Some(happened) = self.world.happened() {
                if let Happened::Replied { proposal_id: origin, .. } = happened {
                    // The upper half of the process ID is the member's ID.
                    *self.acknowledged.entry(NodeId(origin.boot_id >> 32)).or_default() += 1;
                }
            }
        }
        self.leaders.extend(self.leading());
    }

    fn leading(&self) -> Vec<(NodeId, Term)> {
        let soft_state = |member| Some((member, self.world.status(member)?.soft_state));
        let soft_states = self.world.members().into_iter().filter_map(soft_state);
        let leads = soft_states.filter(|(_, soft_state)| soft_state.role == RoleKind::Leader);
        leads.map(|(member, soft_state)| (member, soft_state.term)).collect()
    }

    fn leader(&self) -> Option<NodeId> {
        self.leading().into_iter().max_by_key(|(_, term)| *term).map(|(member, _)| member)
    }

    fn others(&self, leader: NodeId) -> Vec<NodeId> {
        self.world.members().into_iter().filter(|member| *member != leader).collect()
    }

    fn commit(&self) -> Index {
        let commit = |member| self.world.status(member).map(|status| status.commit);
        self.world.members().into_iter().filter_map(commit).max().expect("members live")
    }

    /// After the cluster has adapted, exactly the `serving` members must complete writes, under one
    /// leader in one term.
    fn survives(&mut self, topology: &Topology, serving: &[NodeId]) -> NodeId {
        self.world.shape(topology);
        self.serve(ADAPT_US);
        let leader = self.leader().unwrap_or_else(|| panic!("{topology}: no leader"));
        self.serve(HOLD_US - ADAPT_US);
        let proposals = (HOLD_US - ADAPT_US) / PROPOSE_US;
        for member in self.world.members() {
            let acknowledged = self.acknowledged.get(&member).copied().unwrap_or_default();
            if serving.contains(&member) {
                let most = proposals - 5;
                assert!(most <= acknowledged, "{topology}: {member} acknowledged {acknowledged}");
            } else {
                assert_eq!(acknowledged, 0, "{topology}: {member} serves");
            }
        }
        assert_eq!(self.leaders.len(), 1, "{topology}: {:?} led", self.leaders);
        leader
    }

    /// Heals the network. All members must complete writes within ten election timeouts plus the
    /// time that clients wait for a leader.
    fn recovers(&mut self) {
        self.world.heal();
        self.serve(ADAPT_US);
        assert!(self.leader().is_some(), "no leader\n{}", self.world.describe());
        let end_us = self.world.now_us() + ADAPT_US;
        while !self.world.has_settled() {
            let now_us = self.world.now_us();
            assert!(now_us < end_us, "not settled\n{}", self.world.describe());
            self.pass(now_us + PROPOSE_US);
        }
        let machine = |member| self.world.machine(member).expect("it lives").count();
        let counts: BTreeSet<u64> = self.world.members().into_iter().map(machine).collect();
        assert_eq!(counts.len(), 1, "members have applied the same: {counts:?}");
    }
}

#[test]
fn full_partition_the_majority_continues_without_the_leader() {
    let (mut cluster, leader) = Cluster::of(5, 1);
    let others = cluster.others(leader);
    let topology = Topology::Sides(vec![leader, others[0]]);
    let successor = cluster.survives(&topology, &others[1..]);
    assert!(others[1..].contains(&successor));
    cluster.recovers();
}

#[test]
fn full_partition_the_leader_in_the_majority_stays() {
    let (mut cluster, leader) = Cluster::of(5, 2);
    let others = cluster.others(leader);
    let topology = Topology::Sides(others[..2].to_vec());
    let serving: Vec<NodeId> =
        cluster.world.members().into_iter().filter(|m| !others[..2].contains(m)).collect();
    assert_eq!(cluster.survives(&topology, &serving), leader);
    cluster.recovers();
}

#[test]
fn one_way_partition_an_isolated_follower_does_not_disturb_the_leader() {
    for (seed, hears) in [(3, false), (4, true)] {
        let (mut cluster, leader) = Cluster::of(3, seed);
        let others = cluster.others(leader);
        let topology = match hears {
            true => Topology::OneWay(others[0], leader),
            false => Topology::OneWay(leader, others[0]),
        };
        let stays = cluster.survives(&topology, &[leader, others[1]]);
        assert_eq!(stays, leader);
        cluster.recovers();
    }
}

#[test]
fn bridge_partition_keeps_the_leaders_side_available() {
    let (mut cluster, leader) = Cluster::of(5, 5);
    let others = cluster.others(leader);
    let topology = Topology::Bridge { bridge: others[0], side: vec![leader, others[1]] };
    let stays = cluster.survives(&topology, &[leader, others[0], others[1]]);
    assert_eq!(stays, leader);
    cluster.recovers();
}

/// The chained scenario of the OmniPaxos paper.
#[test]
fn chain_of_three_the_leader_at_its_end_stays() {
    let (mut cluster, leader) = Cluster::of(3, 6);
    let others = cluster.others(leader);
    let before = cluster.leading();
    let topology = Topology::Chain(vec![leader, others[0], others[1]]);
    let stays = cluster.survives(&topology, &[leader, others[0]]);
    assert_eq!((stays, cluster.leading()), (leader, before), "the same leader in the same term");
    cluster.recovers();
}

#[test]
fn chain_of_five_a_member_within_it_leads() {
    let (mut cluster, leader) = Cluster::of(5, 7);
    let others = cluster.others(leader);
    let row = vec![leader, others[0], others[1], others[2], others[3]];
    cluster.world.shape(&Topology::Chain(row.clone()));
    cluster.serve(ADAPT_US);
    let successor = cluster.leader().expect("a member within the chain leads");
    let place = row.iter().position(|member| *member == successor).expect("listed");
    let serving = &row[place - 1..=place + 1];
    assert_eq!(cluster.survives(&Topology::Chain(row.clone()), serving), successor);
    assert!(0 < place && place < 4, "it has two neighbours");
    cluster.recovers();
}

/// The quorum-loss scenario of the OmniPaxos paper: the leader reaches only one member, which
/// reaches all.
#[test]
fn quorum_loss_the_one_member_that_reaches_all_leads() {
    let (mut cluster, leader) = Cluster::of(5, 8);
    let middle = cluster.others(leader)[0];
    let all = cluster.world.members();
    assert_eq!(cluster.survives(&Topology::Star(middle), &all), middle);
    cluster.recovers();
}

/// The constrained-election scenario of the OmniPaxos paper: the one member that reaches a quorum
/// lacks committed entries. Its voters must reject it (§5.4.1), and reach no other member.
#[test]
fn constrained_election_no_member_can_lead_until_the_network_heals() {
    let (mut cluster, leader) = Cluster::of(5, 9);
    let others = cluster.others(leader);
    let middle = others[0];
    // The middle member falls behind.
    cluster.survives(&Topology::Sides(vec![middle]), &[leader, others[1], others[2], others[3]]);
    cluster.world.shape(&Topology::StarWithout { middle, alone: leader });
    cluster.serve(ADAPT_US);
    let commit = cluster.commit();
    cluster.serve(HOLD_US - ADAPT_US);
    assert_eq!(cluster.leaders, BTreeSet::new(), "no leader");
    assert_eq!((cluster.commit(), &cluster.acknowledged), (commit, &BTreeMap::new()));
    cluster.recovers();
}
