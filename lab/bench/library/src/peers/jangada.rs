//! Jangada's in-memory cluster.

use jangada::ProposeError;
use jangada::raw::{
    ApplyResult, Entry, Handle, LocalCluster, LocalMembers, Options, Placement, StateMachine,
};
use tokio::task::JoinHandle;

use crate::MEMBERS;
use crate::clients::Cluster;
use crate::store::{Put, Store};

struct StoreMachine(Store, Placement);

impl StateMachine for StoreMachine {
    type Reply = u64;

    fn placement(&self) -> Placement {
        self.1
    }

    fn apply(&mut self, commands: &[Entry], outcomes: &mut Vec<ApplyResult<u64>>) {
        outcomes.extend(commands.iter().map(|command| {
            let reply = self.0.apply(Put::decode(command.payload()));
            ApplyResult { reply, digest: reply }
        }));
    }
}

enum Keeper {
    Thread { _cluster: LocalCluster<StoreMachine> },
    Task { _task: JoinHandle<()> },
}

pub struct Jangada {
    leader: Handle<StoreMachine>,
    _keeper: Keeper,
}

fn options() -> Options {
    Options { election_timeout_us: 100_000, heartbeat_interval_us: 20_000, ..Options::default() }
}

impl Jangada {
    pub async fn on_thread(placement: Placement) -> Jangada {
        let machine = |_| StoreMachine(Store::default(), placement);
        let cluster =
            LocalCluster::start(MEMBERS, options(), machine).expect("empty members start");
        let leader = leader(cluster.handles()).await;
        Jangada { leader, _keeper: Keeper::Thread { _cluster: cluster } }
    }

    pub async fn as_task(placement: Placement) -> Jangada {
        let machine = |_| StoreMachine(Store::default(), placement);
        let members = LocalMembers::open(MEMBERS, options(), machine).expect("empty members start");
        let handles = members.handles().to_vec();
        let task = tokio::spawn(members.run());
        let leader = leader(&handles).await;
        Jangada { leader, _keeper: Keeper::Task { _task: task } }
    }
}

async fn leader(handles: &[Handle<StoreMachine>]) -> Handle<StoreMachine> {
    let put = Put { key: [0; 16], value: [0; 16] };
    handles[0].propose(&put.encode()).await.expect("there is a leader in time");
    let leads = |handle: &&Handle<StoreMachine>| {
        let standing = handle.status().soft_state;
        standing.leader == Some(jangada::NodeId(1 + place(handles, handle)))
    };
    handles.iter().find(leads).expect("it knows that it leads").clone()
}

fn place(handles: &[Handle<StoreMachine>], handle: &Handle<StoreMachine>) -> u64 {
    let place = handles.iter().position(|other| std::ptr::eq(other, handle));
    place.expect("it is one of them") as u64
}

impl Cluster for Jangada {
    async fn put(&self, put: Put) -> u64 {
        loop {
            match self.leader.propose(&put.encode()).await {
                Ok(revision) => return revision,
                Err(ProposeError::Busy) => tokio::task::yield_now().await,
                Err(error) => panic!("{error}"),
            }
        }
    }

    async fn stop(&self) {
        self.leader.stop();
    }
}
