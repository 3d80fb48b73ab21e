//! The baseline: no replication.

use tokio::sync::{mpsc, oneshot};

use crate::clients::Cluster;
use crate::store::{Put, Store};

pub struct Baseline {
    puts: mpsc::UnboundedSender<(Put, oneshot::Sender<u64>)>,
}

impl Baseline {
    pub async fn start() -> Baseline {
        let (puts, mut inbox) = mpsc::unbounded_channel::<(Put, oneshot::Sender<u64>)>();
        tokio::spawn(async move {
            let mut store = Store::default();
            while let Some((put, reply)) = inbox.recv().await {
                let _ = reply.send(store.apply(put));
            }
        });
        Baseline { puts }
    }
}

impl Cluster for Baseline {
    async fn put(&self, put: Put) -> u64 {
        let (reply, answer) = oneshot::channel();
        self.puts.send((put, reply)).expect("the task runs");
        answer.await.expect("the task answers")
    }

    async fn stop(&self) {}
}
