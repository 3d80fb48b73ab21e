//! The openraft side of `docs/library/from-openraft.md`. It is here so that it is compiled against
//! the pinned version, and takes no part in the measurements.

#![allow(dead_code, reason = "it is only compiled")]

use std::collections::BTreeMap;
use std::error::Error;
use std::{fmt, io};

use futures_util::{Stream, TryStreamExt};
use openraft::network::{NetSnapshot, RaftNetworkFactory};
use openraft::storage::{EntryResponder, RaftLogStorage, RaftSnapshotBuilder, RaftStateMachine};
use openraft::type_config::alias::{LogIdOf, SnapshotMetaOf, SnapshotOf, StoredMembershipOf};
use openraft::{BasicNode, Config, EntryPayload, Raft, ReadPolicy, StoredMembership};

openraft::declare_raft_types!(Types: D = Change, R = Option<Result<u64, OutOfStock>>);

type Counts = BTreeMap<String, u64>;
type LogId = LogIdOf<Types>;
type Membership = StoredMembershipOf<Types>;
type Meta = SnapshotMetaOf<Types>;
type Snapshot = SnapshotOf<Types, Counts>;

#[derive(Clone, Debug)]
struct Change {
    item: String,
    by: i64,
}

impl fmt::Display for Change {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:+} {}", self.by, self.item)
    }
}

#[derive(Debug)]
struct OutOfStock;

#[derive(Default)]
struct Stock {
    counts: Counts,
    /// The last applied entry, and the membership as of it.
    meta: Meta,
    snapshot: Option<Snapshot>,
}

impl Stock {
    fn change(&mut self, change: Change) -> Result<u64, OutOfStock> {
        let count = self.counts.entry(change.item).or_default();
        *count = count.checked_add_signed(change.by).ok_or(OutOfStock)?;
        Ok(*count)
    }
}

impl RaftStateMachine<Types> for Stock {
    type SnapshotData = Counts;
    type SnapshotBuilder = Builder;

    async fn applied_state(&mut self) -> io::Result<(Option<LogId>, Membership)> {
        Ok((self.meta.last_log_id, self.meta.last_membership.clone()))
    }

    async fn apply<S>(&mut self, mut entries: S) -> io::Result<()>
    where
        S: Stream<Item = io::Result<EntryResponder<Types>>> + Unpin + Send,
    {
        while let Some((entry, responder)) = entries.try_next().await? {
            self.meta.last_log_id = Some(entry.log_id);
            let reply = match entry.payload {
                EntryPayload::Normal(change) => Some(self.change(change)),
                EntryPayload::Membership(members) => {
                    self.meta.last_membership = StoredMembership::new(Some(entry.log_id), members);
                    None
                }
                EntryPayload::Blank => None,
            };
            if let Some(responder) = responder {
                responder.send(reply);
            }
        }
        Ok(())
    }

    async fn get_snapshot_builder(&mut self) -> Builder {
        let snapshot = Snapshot { meta: self.meta.clone(), snapshot: self.counts.clone() };
        self.snapshot = Some(snapshot.clone());
        Builder(snapshot)
    }

    async fn install_snapshot(&mut self, meta: &Meta, counts: Counts) -> io::Result<()> {
        self.snapshot = Some(Snapshot { meta: meta.clone(), snapshot: counts.clone() });
        (self.meta, self.counts) = (meta.clone(), counts);
        Ok(())
    }

    async fn get_current_snapshot(&mut self) -> io::Result<Option<Snapshot>> {
        Ok(self.snapshot.clone())
    }
}

struct Builder(Snapshot);

impl RaftSnapshotBuilder<Types> for Builder {
    type SnapshotData = Counts;

    async fn build_snapshot(&mut self) -> io::Result<Snapshot> {
        Ok(self.0.clone())
    }
}

async fn start<N, L>(id: u64, network: N, log: L) -> Result<Raft<Types, Stock>, Box<dyn Error>>
where
    N: RaftNetworkFactory<Types, Network: NetSnapshot<Types, SnapshotData = Counts>>,
    L: RaftLogStorage<Types>,
{
    let config = Config::default().validate()?.into();
    let raft = Raft::new(id, config, network, log, Stock::default()).await?;
    if id == 1 && !raft.is_initialized().await? {
        let member = |id| (id, BasicNode::new(format!("10.0.0.{id}:7000")));
        raft.initialize(BTreeMap::from([1_u64, 2, 3].map(member))).await?;
    }
    Ok(raft)
}

/// Works only on the leader.
async fn add_apples(raft: &Raft<Types, Stock>) -> Result<Option<u64>, Box<dyn Error>> {
    let reply = raft.client_write(Change { item: "apple".into(), by: 3 }).await?.data;
    println!("{reply:?}");
    raft.ensure_linearizable(ReadPolicy::ReadIndex).await?;
    let count = raft.with_state_machine(|stock| {
        let count = stock.counts.get("apple").copied();
        Box::pin(async move { count })
    });
    Ok(count.await?)
}
