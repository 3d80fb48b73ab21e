//! openraft, all in memory.

use std::collections::BTreeMap;
use std::fmt::{self, Debug, Display};
use std::io;
use std::ops::{Bound, RangeBounds};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock};

use futures_util::{Stream, TryStreamExt};
use openraft::base::{BoxFuture, BoxStream};
use openraft::errors::{NetworkError, RPCError, ReplicationClosed, StreamingError};
use openraft::network::v2::RaftNetworkV2;
use openraft::network::{RPCOption, RaftNetworkFactory};
use openraft::raft::{
    AppendEntriesRequest, AppendResult, SnapshotResponse, VoteRequest, VoteResponse,
};
use openraft::storage::{EntryResponder, IOFlushed, LogState, RaftLogStorage, RaftStateMachine};
use openraft::type_config::alias::{
    EntryOf, LogIdOf, SnapshotMetaOf, SnapshotOf, StoredMembershipOf, VoteOf,
};
use openraft::{
    BasicNode, Config, EntryPayload, Raft, RaftLogReader, RaftSnapshotBuilder, SnapshotPolicy,
    StoredMembership,
};

use crate::MEMBERS;
use crate::clients::Cluster;
use crate::store::{Put, Store};

openraft::declare_raft_types!(
    Types:
        D = Put,
        R = u64,
);

type Node = Raft<Types, StoreMachine>;
type Entry = EntryOf<Types>;
type LogId = LogIdOf<Types>;
type Vote = VoteOf<Types>;
type Snapshot = SnapshotOf<Types, ()>;
type Remote<T> = Result<T, RPCError<Types>>;

impl Display for Put {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        Debug::fmt(self, formatter)
    }
}

type Nodes = Arc<OnceLock<Vec<Node>>>;

/// A cluster whose first node leads.
pub struct OpenRaft {
    nodes: Nodes,
}

impl OpenRaft {
    pub async fn start() -> OpenRaft {
        let config = Config {
            election_timeout_min: 300,
            election_timeout_max: 600,
            heartbeat_interval: 100,
            snapshot_policy: SnapshotPolicy::Never,
            ..Config::default()
        };
        let config = Arc::new(config.validate().expect("a fine configuration"));
        let nodes = Nodes::default();
        let mut started = Vec::new();
        for id in 1..=MEMBERS {
            let network = Network { nodes: nodes.clone() };
            let node =
                Raft::new(id, config.clone(), network, Log::default(), StoreMachine::default());
            started.push(node.await.expect("an empty node starts"));
        }
        assert!(nodes.set(started).is_ok(), "they start once");
        let cluster = OpenRaft { nodes };
        let members: BTreeMap<u64, BasicNode> =
            (1..=MEMBERS).map(|id| (id, BasicNode::default())).collect();
        cluster.first().initialize(members).await.expect("an empty cluster");
        let wait = cluster.first().wait(None);
        wait.current_leader(1, "the first node leads").await.expect("it was the first to stand");
        cluster
    }

    fn first(&self) -> &Node {
        &self.nodes.get().expect("they have started")[0]
    }
}

impl Cluster for OpenRaft {
    async fn put(&self, put: Put) -> u64 {
        loop {
            match self.first().client_write(put).await {
                Ok(response) => return response.data,
                // A new leader refuses writes until a quorum has acknowledged it.
                Err(error) if error.forward_to_leader().is_some() => tokio::task::yield_now().await,
                Err(error) => panic!("{error}"),
            }
        }
    }

    async fn stop(&self) {
        for node in self.nodes.get().expect("they have started") {
            node.shutdown().await.expect("no node panics");
        }
    }
}

struct Network {
    nodes: Nodes,
}

struct Connection {
    nodes: Nodes,
    place: usize,
}

impl RaftNetworkFactory<Types> for Network {
    type Network = Connection;

    async fn new_client(&mut self, target: u64, _: &BasicNode) -> Connection {
        let place = usize::try_from(target - 1).expect("one of a few nodes");
        Connection { nodes: self.nodes.clone(), place }
    }
}

impl Connection {
    fn target(&self) -> &Node {
        &self.nodes.get().expect("they have started")[self.place]
    }
}

impl RaftNetworkV2<Types> for Connection {
    type SnapshotData = ();

    async fn append_entries(
        &mut self,
        request: AppendEntriesRequest<Types>,
        _: RPCOption,
    ) -> Remote<AppendResult<Types>> {
        self.target().append_entries(request).await.map_err(lost)
    }

    /// Pipelines appends, unlike the default.
    fn stream_append<S>(
        &mut self,
        requests: S,
        _: RPCOption,
    ) -> BoxFuture<'_, Remote<BoxStream<'_, Remote<AppendResult<Types>>>>>
    where
        S: Stream<Item = AppendEntriesRequest<Types>> + Send + Unpin + 'static,
    {
        let responses: BoxStream<_> = Box::pin(self.target().stream_append(requests).map_err(lost));
        Box::pin(async { Ok(responses) })
    }

    async fn vote(
        &mut self,
        request: VoteRequest<Types>,
        _: RPCOption,
    ) -> Remote<VoteResponse<Types>> {
        self.target().vote(request).await.map_err(lost)
    }

    async fn full_snapshot(
        &mut self,
        _: Vote,
        _: Snapshot,
        _: impl Future<Output = ReplicationClosed> + Send + 'static,
        _: RPCOption,
    ) -> Result<SnapshotResponse<Types>, StreamingError<Types>> {
        unreachable!("snapshots are off")
    }
}

fn lost<E: std::error::Error + 'static>(error: E) -> RPCError<Types> {
    RPCError::Network(NetworkError::new(&error))
}

#[derive(Clone, Default)]
struct Log {
    kept: Arc<Mutex<Kept>>,
}

#[derive(Default)]
struct Kept {
    entries: Vec<Entry>,
    vote: Option<Vote>,
}

impl Log {
    fn kept(&self) -> MutexGuard<'_, Kept> {
        self.kept.lock().expect("no task panics under this lock")
    }
}

fn place(index: u64) -> usize {
    usize::try_from(index).expect("held in memory")
}

impl RaftLogReader<Types> for Log {
    async fn read_vote(&mut self) -> io::Result<Option<Vote>> {
        Ok(self.kept().vote)
    }

    async fn try_get_log_entries<R: RangeBounds<u64> + Clone + Debug + Send>(
        &mut self,
        range: R,
    ) -> io::Result<Vec<Entry>> {
        let kept = self.kept();
        let begin = match range.start_bound() {
            Bound::Included(index) => place(*index),
            Bound::Excluded(index) => place(*index) + 1,
            Bound::Unbounded => 0,
        };
        let end = match range.end_bound() {
            Bound::Included(index) => place(*index) + 1,
            Bound::Excluded(index) => place(*index),
            Bound::Unbounded => kept.entries.len(),
        };
        let end = end.min(kept.entries.len());
        Ok(kept.entries[begin.min(end)..end].to_vec())
    }
}

impl RaftLogStorage<Types> for Log {
    type LogReader = Log;

    async fn get_log_state(&mut self) -> io::Result<LogState<Types>> {
        let last_log_id = self.kept().entries.last().map(|entry| entry.log_id);
        Ok(LogState { last_purged_log_id: None, last_log_id })
    }

    async fn get_log_reader(&mut self) -> Log {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote) -> io::Result<()> {
        self.kept().vote = Some(*vote);
        Ok(())
    }

    async fn append<I>(&mut self, entries: I, callback: IOFlushed<Types>) -> io::Result<()>
    where
        I: IntoIterator<Item = Entry> + Send,
        I::IntoIter: Send,
    {
        self.kept().entries.extend(entries);
        callback.io_completed(Ok(()));
        Ok(())
    }

    async fn truncate_after(&mut self, last: Option<LogId>) -> io::Result<()> {
        self.kept().entries.truncate(last.map_or(0, |last| place(last.index) + 1));
        Ok(())
    }

    async fn purge(&mut self, _: LogId) -> io::Result<()> {
        unreachable!("without snapshots nothing is purged")
    }
}

#[derive(Default)]
struct StoreMachine {
    store: Store,
    applied: Option<LogId>,
    membership: StoredMembershipOf<Types>,
}

struct Builder;

impl RaftSnapshotBuilder<Types> for Builder {
    type SnapshotData = ();

    async fn build_snapshot(&mut self) -> io::Result<Snapshot> {
        unreachable!("snapshots are off")
    }
}

impl RaftStateMachine<Types> for StoreMachine {
    type SnapshotData = ();
    type SnapshotBuilder = Builder;

    async fn applied_state(&mut self) -> io::Result<(Option<LogId>, StoredMembershipOf<Types>)> {
        Ok((self.applied, self.membership.clone()))
    }

    async fn apply<S>(&mut self, mut entries: S) -> io::Result<()>
    where
        S: Stream<Item = io::Result<EntryResponder<Types>>> + Unpin + Send,
    {
        while let Some((entry, responder)) = entries.try_next().await? {
            self.applied = Some(entry.log_id);
            let revision = match entry.payload {
                EntryPayload::Blank => 0,
                EntryPayload::Normal(put) => self.store.apply(put),
                EntryPayload::Membership(membership) => {
                    self.membership = StoredMembership::new(Some(entry.log_id), membership);
                    0
                }
            };
            if let Some(responder) = responder {
                responder.send(revision);
            }
        }
        Ok(())
    }

    async fn get_snapshot_builder(&mut self) -> Builder {
        Builder
    }

    async fn install_snapshot(&mut self, _: &SnapshotMetaOf<Types>, _: ()) -> io::Result<()> {
        unreachable!("snapshots are off")
    }

    async fn get_current_snapshot(&mut self) -> io::Result<Option<Snapshot>> {
        Ok(None)
    }
}
