//! The scenario of ZooKeeper's protocol, on three members. All nodes have one parent.

use std::time::Duration;

use super::meter::{Costs, Meter, Probe};
use super::{Outcome, Run};
use crate::cluster::Workspace;
use crate::runtime::block_on;
use crate::zookeeper::client::{Connection, NodePath, Operation, Request};
use crate::zookeeper::ensemble::Ensemble;
use crate::zookeeper::{Program, Settings};

const PATIENCE: Duration = Duration::from_secs(120);

/// The connections that watch the whole tree.
const WATCHERS: usize = 20;

pub(super) fn measure(run: &Run<'_>, workspace: &Workspace) -> Outcome<Costs> {
    let (window, warm_up) = (Duration::ZERO, Duration::ZERO);
    let settings =
        Settings { nodes: run.size, window, warm_up, patience: PATIENCE, base_port: run.base_port };
    let program = run.peer.map_or(Program::Jangada, Program::ZooKeeper);
    let ensemble = Ensemble::start(program, &settings, &workspace.path)?;
    let address = ensemble.address(block_on(ensemble.leader())?);
    let connect =
        async || -> Outcome<Connection> { Ok(Connection::open(address, PATIENCE).await?) };
    let parent = |operation| Request { operation, path: NodePath::Parent(0) };

    let probe: Probe<'_> = Box::new(|probing| {
        block_on(async {
            let mut connection = connect().await?;
            let write = Request { operation: Operation::SetData, path: NodePath::Parent(1) };
            Ok(probing.repeat(async || drop(connection.call(write).await)).await)
        })
    });
    let mut meter = Meter::new(ensemble.pids(), workspace.path.clone(), probe)?;
    meter.prepare(async {
        let mut connection = connect().await?;
        connection.call(parent(Operation::Create)).await?;
        Ok(connection
            .call(Request { path: NodePath::Parent(1), ..parent(Operation::Create) })
            .await?)
    })?;

    // Each operation has a new session, since this client sends no pings.
    let of_children = async |connection: &mut Connection, operation| -> Outcome {
        let mut requests =
            (0..run.size).map(|child| Request { operation, path: NodePath::Child(child) });
        Ok(connection.pipeline(64, |_| requests.next(), drop).await?)
    };
    let alone = async |operation| of_children(&mut connect().await?, operation).await;
    meter.measure("create", alone(Operation::Create))?;
    meter.measure("getData", alone(Operation::GetData))?;
    meter.measure("setData", alone(Operation::SetData))?;
    meter.measure("getACL", alone(Operation::GetAcl))?;
    meter.measure("sync", alone(Operation::Sync))?;
    let listing = async { Ok(connect().await?.call(parent(Operation::GetChildren)).await?) };
    meter.measure("getChildren", listing)?;
    meter.measure("exists with a watch, setData", async {
        let mut connection = connect().await?;
        of_children(&mut connection, Operation::WatchedExists).await?;
        of_children(&mut connection, Operation::SetData).await
    })?;
    meter.measure("delete", alone(Operation::Delete))?;

    let mut owner = meter.prepare(connect())?;
    meter.measure("create ephemeral", of_children(&mut owner, Operation::CreateEphemeral))?;
    meter.measure("end of their session, 20 watchers", async {
        let mut watchers = Vec::new();
        for _ in 0..WATCHERS {
            let mut watcher = connect().await?;
            watcher.call(parent(Operation::WatchTree)).await?;
            watchers.push(watcher);
        }
        owner.call(parent(Operation::CloseSession)).await?;
        // A reply follows all earlier events.
        let reading = watchers.iter_mut().map(|watcher| watcher.call(parent(Operation::GetData)));
        Ok(futures_util::future::try_join_all(reading).await.map(drop)?)
    })?;
    Ok(meter.costs)
}
