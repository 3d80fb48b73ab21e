//! An operator who only declares how many servers there are, and who loses their disks. The shipped
//! [`reconciler`](jangada_ops::joining::reconciler) of each member does the rest.
//!
//! The sockets and files of a server without data are modelled here: it shows a ticket, and becomes
//! the member that it is admitted as. Visits are delayed and lost, in either direction.
//!
//! 1. A member ID is given to one server only.
//! 2. A member is removed only if its server was found without data, or was not declared.
//! 3. No server founds a second cluster.
//! 4. Once faults stop, the voters become exactly the declared servers.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::rc::Rc;

use futures_util::FutureExt;
use jangada::net::MemberList;
use jangada_ops::joining::{Admission, Declaration, Declared, Newcomer, Occupant, Site, may_found};
use jangada_raft::{Configuration, NodeId};
use jangada_sim::choices::Choices;
use jangada_sim::faults::Fault;
use jangada_sim::invariants::Violation;
use jangada_sim::world::World;
use jangada_sim::world::timeline::Who;
use tokio::sync::oneshot;

use crate::store::StoreApplication;
use crate::workload::service::CLUSTER_ID;

/// The two sizes that the operator declares. The cluster begins with the first.
pub(crate) const SIZES: [usize; 2] = [3, 5];

/// A server learns of a new size in one of this many fault periods: after some seconds.
const FOLLOW_ONE_IN: u64 = 20;

/// A visit takes a step in one of this many fault periods, and one step in that many is lost.
const STEP_ONE_IN: u64 = 2;
const LOST_ONE_IN: u64 = 10;

/// For how long a leader may still act on an earlier declaration: while its report counts, and
/// while the leader is paused.
const REMEMBERED_US: u64 = 20_000_000;

type Answer = Result<Occupant, String>;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum State {
    Off,
    Newcomer { ticket: u64 },
    Member(NodeId),
}

#[derive(Debug)]
struct Server {
    state: State,
    /// The number of servers that it declares.
    size: usize,
}

#[derive(Debug)]
struct Visit {
    from: NodeId,
    /// The position of the visited server.
    to: usize,
    admission: Option<Admission>,
    /// The answer, once it is on its way back.
    answer: Option<Answer>,
    visitor: oneshot::Sender<Answer>,
}

#[derive(Debug)]
struct Servers {
    all: Vec<Server>,
    visits: Vec<Visit>,
    /// The size that the operator has declared last.
    size: usize,
    tickets: u64,
    /// When a server last declared the smaller size.
    small_us: u64,
    /// The members at the last check, and those of them that may be removed (rule 2).
    listed: BTreeSet<NodeId>,
    dispensable: BTreeSet<NodeId>,
}

/// The declared servers. Clones share them.
#[derive(Clone, Debug)]
pub(crate) struct Fleet(Rc<RefCell<Servers>>);

/// The first three are those of the simulator's founding members.
fn declared(position: usize) -> Declared {
    let name = format!("member-{}", position + 1);
    Declared { peer_urls: vec![format!("http://{name}:2380")], name }
}

fn declaration(size: usize) -> Declaration {
    Declaration((0..size).map(declared).collect())
}

fn position_of(server: &Declared) -> usize {
    (0..SIZES[1]).find(|position| declared(*position) == *server).expect("it is declared")
}

fn listed_at(configuration: &Configuration, position: usize) -> impl Iterator<Item = NodeId> {
    let urls = declared(position).peer_urls;
    // The simulator does not record the addresses of the founding members.
    let is_there = move |id: &NodeId| match configuration.addresses.get(id) {
        Some(listed) => *listed == urls,
        None => id.0 == position as u64 + 1,
    };
    configuration.members().filter(is_there)
}

fn violation(invariant: &'static str, seen: String) -> Result<(), Violation> {
    Err(Violation { invariant, seen })
}

impl Fleet {
    pub(crate) fn new() -> Fleet {
        let server = |position: usize| {
            let founder = State::Member(NodeId(position as u64 + 1));
            Server { state: if position < SIZES[0] { founder } else { State::Off }, size: SIZES[0] }
        };
        Fleet(Rc::new(RefCell::new(Servers {
            all: (0..SIZES[1]).map(server).collect(),
            visits: Vec::new(),
            size: SIZES[0],
            tickets: 0,
            small_us: 0,
            listed: BTreeSet::new(),
            dispensable: BTreeSet::new(),
        })))
    }

    /// How a member's process sees and reaches the servers.
    pub(crate) fn site_of(&self, member: NodeId) -> impl Site + use<> {
        MemberSite { fleet: self.clone(), member }
    }

    /// Takes the steps of one fault period. `is_calm` if faults have stopped.
    pub(super) fn step(
        &self,
        world: &mut World<StoreApplication>,
        choices: &mut Choices,
        is_calm: bool,
    ) -> Result<(), Violation> {
        let Some(listed) = world.invariants().configuration().cloned() else { return Ok(()) };
        let mut servers = self.0.borrow_mut();
        servers.check_removals(world, &listed)?;
        if world.should_inject(Fault::MembershipRequested) && world.has_room_for_a_server() {
            servers.operate(world, choices, &listed);
        }
        servers.follow_size(world, choices, is_calm);
        servers.check_founding(world)?;
        for mut visit in std::mem::take(&mut servers.visits) {
            if !is_calm && choices.below(STEP_ONE_IN) != 0 {
                servers.visits.push(visit);
            } else if !is_calm && choices.below(LOST_ONE_IN) == 0 {
                let _ = visit.visitor.send(Err("the visit is lost".to_owned()));
            } else if let Some(answer) = visit.answer {
                let _ = visit.visitor.send(answer);
            } else {
                visit.answer = Some(servers.answer(world, &visit, &listed)?);
                servers.visits.push(visit);
            }
        }
        Ok(())
    }

    /// Whether the members are as declared (rule 4).
    pub(super) fn has_settled(&self, world: &World<StoreApplication>) -> bool {
        let (servers, Some(listed)) = (self.0.borrow(), world.invariants().configuration()) else {
            return false;
        };
        listed.members().count() == servers.size
            && servers.all[..servers.size].iter().all(|server| server.votes_in(listed))
    }
}

impl Server {
    fn votes_in(&self, listed: &Configuration) -> bool {
        matches!(self.state, State::Member(id) if listed.voters.contains(&id))
    }
}

impl Servers {
    fn empty(&mut self, position: usize) {
        self.tickets += 1;
        self.all[position].state = State::Newcomer { ticket: self.tickets };
    }

    /// Declares the other size, or takes a server's disk away. A server without data restarts.
    fn operate(
        &mut self,
        world: &mut World<StoreApplication>,
        choices: &mut Choices,
        listed: &Configuration,
    ) {
        world.count(Fault::MembershipRequested);
        if choices.below(3) == 0 {
            self.size = SIZES[usize::from(self.size == SIZES[0])];
            return world.record(Who::World, format_args!("{} servers are declared", self.size));
        }
        let position = choices.below(self.all.len() as u64) as usize;
        match self.all[position].state {
            State::Member(id) if self.survives_loss_of(position, listed) => world.lose_disk(id),
            State::Newcomer { .. } => {}
            _ => return,
        }
        self.empty(position);
    }

    /// Whether a majority keeps its data, whichever of the later servers join or leave meanwhile.
    fn survives_loss_of(&self, position: usize, listed: &Configuration) -> bool {
        let others = || (0..self.all.len()).filter(|other| *other != position);
        let has_data = |other: usize| {
            listed_at(listed, other).all(|id| self.all[other].state == State::Member(id))
        };
        !listed.is_joint()
            && others()
                .filter(|other| *other < SIZES[0])
                .all(|other| self.all[other].votes_in(listed))
            && (position >= SIZES[0] || others().all(has_data))
    }

    /// Lets servers learn the declared size, start and stop with it, and notice their removal.
    fn follow_size(&mut self, world: &World<StoreApplication>, choices: &mut Choices, soon: bool) {
        let running = world.members();
        for position in 0..self.all.len() {
            let server = &mut self.all[position];
            if soon || choices.below(FOLLOW_ONE_IN) == 0 {
                server.size = self.size;
            }
            match server.state {
                State::Member(id) if running.contains(&id) => {}
                _ if position >= server.size => server.state = State::Off,
                State::Newcomer { .. } => {}
                _ => self.empty(position),
            }
        }
    }

    /// What a server shows to a visitor that reaches it.
    fn occupant(&self, world: &World<StoreApplication>, position: usize) -> Answer {
        let Server { state, size } = self.all[position];
        match state {
            State::Newcomer { ticket } => {
                let declaration = declaration(size).digest();
                Ok(Occupant::Newcomer(Newcomer { ticket, declaration, has_old_data: false }))
            }
            State::Member(id) if world.process(id).is_some() => {
                Ok(Occupant::Member(MemberList { cluster: CLUSTER_ID, ..MemberList::default() }))
            }
            _ => Err("nothing listens there".to_owned()),
        }
    }

    /// Lets a visit arrive.
    fn answer(
        &mut self,
        world: &mut World<StoreApplication>,
        &Visit { from, to, ref admission, .. }: &Visit,
        listed: &Configuration,
    ) -> Result<Answer, Violation> {
        let occupant = self.occupant(world, to);
        match (self.all[to].state, admission) {
            (State::Member(id), _) if !world.are_connected(from, id) => {
                return Ok(Err("it does not answer".to_owned()));
            }
            (State::Newcomer { .. }, None) => self.dispensable.extend(listed_at(listed, to)),
            (State::Newcomer { ticket }, Some(admission)) if admission.ticket == ticket => {
                let id = admission.members.member.expect("an admission names its member");
                if world.start_server(id, declared(to).peer_urls.concat()) {
                    self.all[to].state = State::Member(id);
                } else {
                    violation("a member ID is given once", format!("{id} is given again"))?;
                }
            }
            _ => {}
        }
        Ok(occupant)
    }

    fn check_removals(
        &mut self,
        world: &World<StoreApplication>,
        listed: &Configuration,
    ) -> Result<(), Violation> {
        if self.all.iter().any(|server| server.size == SIZES[0]) {
            self.small_us = world.now_us();
        }
        if world.now_us() < self.small_us + REMEMBERED_US {
            let later = (SIZES[0]..SIZES[1]).flat_map(|position| listed_at(listed, position));
            self.dispensable.extend(later);
        }
        let before = std::mem::replace(&mut self.listed, listed.members().collect());
        match before.difference(&self.listed).find(|id| !self.dispensable.contains(id)) {
            Some(id) => violation("absence alone removes no member", format!("{id} is removed")),
            None => Ok(()),
        }
    }

    /// Lets the first server, if it has no data, ask the others as they are now (rule 3).
    fn check_founding(&self, world: &World<StoreApplication>) -> Result<(), Violation> {
        let Ok(Occupant::Newcomer(own)) = self.occupant(world, 0) else { return Ok(()) };
        let census = Census { servers: self, world };
        match may_found(&census, &declared(0).name, own).now_or_never() {
            Some(Ok(())) => violation("no second cluster is founded", format!("{:?}", self.all)),
            _ => Ok(()),
        }
    }
}

struct MemberSite {
    fleet: Fleet,
    member: NodeId,
}

impl Site for MemberSite {
    fn declaration(&self) -> Declaration {
        let servers = self.fleet.0.borrow();
        let own = servers.all.iter().find(|server| server.state == State::Member(self.member));
        declaration(own.map_or(servers.size, |server| server.size))
    }

    async fn visit(&self, server: &Declared, admission: Option<Admission>) -> Answer {
        let (visitor, answer) = oneshot::channel();
        let (from, to) = (self.member, position_of(server));
        self.fleet.0.borrow_mut().visits.push(Visit { from, to, admission, answer: None, visitor });
        answer.await.unwrap_or_else(|_| Err("the run has ended".to_owned()))
    }
}

/// The site of the first server while it has no data.
struct Census<'a> {
    servers: &'a Servers,
    world: &'a World<StoreApplication>,
}

impl Site for Census<'_> {
    fn declaration(&self) -> Declaration {
        declaration(self.servers.all[0].size)
    }

    async fn visit(&self, server: &Declared, _: Option<Admission>) -> Answer {
        self.servers.occupant(self.world, position_of(server))
    }
}
