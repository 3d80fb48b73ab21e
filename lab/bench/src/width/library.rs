//! The scenario of the library. Its member runs in this process, so the costs include the caller's.

use std::collections::BTreeMap;

use futures_util::future::try_join_all;
use jangada::{ChangedKeys, Config, Context, Node, NodeId, StateMachine};
use serde::{Deserialize, Serialize};

use super::meter::{Costs, Meter, Probe};
use super::{Outcome, Run, each, key, value};
use crate::cluster::Workspace;
use crate::runtime::block_on;

#[derive(Clone, Default, Serialize, Deserialize)]
struct Texts(BTreeMap<String, String>);

impl StateMachine for Texts {
    type Command = (String, String);
    type Reply = ();

    fn apply(&mut self, (key, text): (String, String), _: &Context) {
        self.0.insert(key, text);
    }

    fn changed_keys((key, _): &(String, String), keys: &mut ChangedKeys) {
        keys.add(key);
    }
}

fn command(number: u64) -> (String, String) {
    (key(number), String::from_utf8_lossy(&value(number)).into_owned())
}

pub(super) fn measure(run: &Run<'_>, workspace: &Workspace) -> Outcome<Costs> {
    let start = async || -> Outcome<Node<Texts>> {
        let members = [(NodeId(1), format!("127.0.0.1:{}", run.base_port))];
        let config = Config::builder(NodeId(1), workspace.path.join("member")).members(members);
        let node = Node::start(config.build()?, Texts::default()).await?;
        node.handle().read(|_| ()).await?;
        Ok(node)
    };
    let node = block_on(start())?;
    let handle = node.handle().clone();
    // The write fails while the member is started again.
    let write = async || _ = handle.propose(Default::default()).await;
    let probe: Probe<'_> = Box::new(|probing| Ok(block_on(probing.repeat(write))));
    let mut meter = Meter::new(vec![std::process::id()], workspace.path.clone(), probe)?;

    let propose = async |number| Ok(handle.propose(command(number)).await?);
    meter.measure("propose", each(run.size, propose))?;
    let read = async |number| {
        let text = handle.read(move |texts| texts.0.get(&key(number)).cloned()).await?;
        text.map(drop).ok_or_else(|| "a key is missing".into())
    };
    meter.measure("read", each(run.size, read))?;
    let in_session = async |number| Ok(handle.session().await?.propose(command(number)).await?);
    meter.measure("sessions with a command each", each(run.one_per(20), in_session))?;

    let waiters = run.one_per(4);
    let waiting = async {
        let wait = |number| {
            let key = key(run.size + number);
            handle.wait_for_key(&key.clone(), move |texts| texts.0.get(&key).map(drop))
        };
        let woken = try_join_all((0..waiters).map(wait));
        each(waiters, |number| propose(run.size + number)).await?;
        Ok(woken.await.map(drop)?)
    };
    meter.measure("waiters woken one by one", waiting)?;
    meter.measure("snapshot", async { Ok(handle.snapshot().await.map(drop)?) })?;

    meter.prepare(async { Ok(node.stop().await?) })?;
    let mut restarted = None;
    meter.measure("start", async { start().await.map(|node| restarted = Some(node)) })?;
    meter.prepare(async { Ok(restarted.expect("it has started").stop().await?) })?;
    Ok(meter.costs)
}
