//! The guide's job queue: fencing tokens, IDs, and a worker that polls.

use std::collections::BTreeMap;
use std::io::Cursor;
use std::time::{Duration, SystemTime};

use jangada::{CommandId, Context, FencingToken, StateMachine};
use jangada_shards::{
    Client, Error, LocalShardCluster, QueryContext, Shard, ShardSettings, SingleRange,
};
use serde::{Deserialize, Serialize};

use crate::Failure;

const LEASE: Duration = Duration::from_secs(30);
const POLL_MIN: Duration = Duration::from_millis(10);
const POLL_MAX: Duration = Duration::from_secs(1);

/// For each job, the time from which a worker may take it.
#[derive(Clone, Default, Serialize, Deserialize)]
struct Jobs(BTreeMap<CommandId, SystemTime>);

#[derive(Serialize, Deserialize)]
enum Command {
    Put { delay: Duration },
    Take,
}

impl StateMachine for Jobs {
    type Command = Command;
    type Reply = Option<(CommandId, FencingToken)>;

    fn apply(&mut self, command: Command, context: &Context) -> Self::Reply {
        let Command::Put { delay } = command else {
            let (id, due) = self.0.iter_mut().find(|(_, due)| **due <= context.time)?;
            *due = context.time + LEASE;
            return Some((*id, context.fencing_token()));
        };
        self.0.insert(context.command_id(), context.time + delay.min(LEASE));
        None
    }
}

impl Shard for Jobs {
    type Layout = SingleRange;
    type Query = ();
    /// When the next job is due.
    type Answer = Option<SystemTime>;

    fn query(&self, (): (), _: &QueryContext) -> Option<SystemTime> {
        self.0.values().min().copied()
    }
}

async fn next_job(client: &Client<Jobs>) -> Result<(CommandId, FencingToken), Error> {
    let mut pause = POLL_MIN;
    loop {
        let due = client.query("jobs", ()).await?;
        if due.is_some_and(|due| due <= SystemTime::now())
            && let Some(job) = client.propose("jobs", Command::Take).await?
        {
            return Ok(job);
        }
        tokio::time::sleep(pause).await;
        pause = POLL_MAX.min(2 * pause);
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
        client.propose("jobs", Command::Put { delay: 5 * POLL_MIN }).await?;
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
