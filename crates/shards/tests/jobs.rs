//! The guide's job queue: fencing tokens, IDs, a timer, and a worker that waits.

use std::collections::BTreeSet;
use std::io::Cursor;
use std::time::{Duration, SystemTime};

use jangada::{CommandId, Context, FencingToken, StateMachine};
use jangada_shards::{
    Client, Error, LocalShardCluster, QueryContext, Shard, ShardSettings, SingleRange,
};
use serde::{Deserialize, Serialize};

use crate::Failure;

const LEASE: Duration = Duration::from_secs(30);

#[derive(Clone, Default, Serialize, Deserialize)]
struct Jobs {
    /// The jobs that a worker may take.
    ready: BTreeSet<CommandId>,
    /// The others, each with the time at which it becomes ready.
    later: BTreeSet<(SystemTime, CommandId)>,
}

#[derive(Serialize, Deserialize)]
enum Command {
    Put {
        delay: Duration,
    },
    Take,
    /// The command of the timer.
    Wake,
}

impl StateMachine for Jobs {
    type Command = Command;
    type Reply = Option<(CommandId, FencingToken)>;

    fn apply(&mut self, command: Command, context: &Context) -> Self::Reply {
        match command {
            Command::Put { delay } => {
                self.later.insert((context.time + delay.min(LEASE), context.command_id()));
            }
            Command::Wake => {
                let due = self.later.extract_if(.., |(time, _)| *time <= context.time);
                self.ready.extend(due.map(|(_, id)| id));
            }
            Command::Take => {
                let id = self.ready.pop_first()?;
                self.later.insert((context.time + LEASE, id));
                return Some((id, context.fencing_token()));
            }
        }
        None
    }

    fn next_timer(&self, _: u16) -> Option<(SystemTime, Command)> {
        self.later.first().map(|(time, _)| (*time, Command::Wake))
    }
}

impl Shard for Jobs {
    type Layout = SingleRange;
    type Query = ();
    /// Whether a job is ready.
    type Answer = bool;

    fn query(&self, (): (), _: &QueryContext) -> bool {
        !self.ready.is_empty()
    }
}

async fn next_job(client: &Client<Jobs>) -> Result<(CommandId, FencingToken), Error> {
    loop {
        client.wait_for("jobs", (), |is_ready| *is_ready).await?;
        if let Some(job) = client.propose("jobs", Command::Take).await? {
            return Ok(job);
        }
    }
}

#[tokio::test]
async fn tokens_rise_and_ids_differ_across_two_restores_of_one_backup() -> Result<(), Failure> {
    let cluster = LocalShardCluster::start(3, ShardSettings::for_tests(), Jobs::default).await?;
    let client = cluster.client().with_timeout(Duration::from_secs(300));
    client.create("jobs").await?;
    let mut backup = Cursor::new(Vec::new());
    client.backup("jobs", &mut backup).await?;

    let mut taken = Vec::new();
    for _ in 0..3 {
        client.propose("jobs", Command::Put { delay: Duration::from_millis(50) }).await?;
        taken.push(next_job(&client).await?);
        client.delete("jobs").await?;
        client.restore("jobs", Cursor::new(backup.get_ref())).await?;
    }

    for pair in taken.windows(2) {
        let [(earlier_id, earlier), (later_id, later)] = pair else { unreachable!() };
        assert_ne!(earlier_id, later_id);
        assert!(earlier < later && earlier.to_string() < later.to_string(), "{earlier} {later}");
    }
    Ok(())
}
