//! A proxy that holds back gRPC calls, to stop the command between any two requests.

use std::io;
use std::sync::Arc;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Semaphore;
use tokio::task::JoinSet;

use crate::support::cluster::Cluster;

/// RFC 9113 §3.4, §4.1 and §6.2.
const PREFACE_BYTES: usize = 24;
const FRAME_HEADER_BYTES: usize = 9;
const HEADERS: u8 = 1;

pub(crate) struct Gate {
    shared: Arc<Shared>,
    listeners: JoinSet<()>,
}

struct Shared {
    calls: Semaphore,
    held: Semaphore,
}

impl Gate {
    pub(crate) fn after(calls: usize) -> Gate {
        let shared = Arc::new(Shared { calls: Semaphore::new(calls), held: Semaphore::new(0) });
        Gate { shared, listeners: JoinSet::new() }
    }

    pub(crate) async fn to(&mut self, cluster: &Cluster) -> String {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port is free");
        let endpoint = listener.local_addr().expect("it is bound").to_string();
        let member = cluster.members[0].client_url.replace("http://", "");
        let shared = Arc::clone(&self.shared);
        self.listeners.spawn(async move {
            let mut connections = JoinSet::new();
            while let Ok((client, _)) = listener.accept().await {
                connections.spawn(forward(client, member.clone(), Arc::clone(&shared)));
            }
        });
        endpoint
    }

    pub(crate) async fn holds(&self) {
        self.shared.held.acquire().await.expect("it is never closed").forget();
    }

    pub(crate) fn admit(&self, calls: usize) {
        self.shared.calls.add_permits(calls);
    }
}

async fn forward(mut client: TcpStream, member: String, shared: Arc<Shared>) -> io::Result<()> {
    let mut member = TcpStream::connect(member).await?;
    client.set_nodelay(true)?;
    member.set_nodelay(true)?;
    let ((mut requests, mut to_client), (mut responses, mut to_member)) =
        (client.split(), member.split());
    let counting = async {
        let mut frame = vec![0; PREFACE_BYTES];
        requests.read_exact(&mut frame).await?;
        loop {
            to_member.write_all(&frame).await?;
            requests.read_exact(&mut frame[..FRAME_HEADER_BYTES]).await?;
            let length = u32::from_be_bytes([0, frame[0], frame[1], frame[2]]) as usize;
            frame.resize(FRAME_HEADER_BYTES + length, 0);
            requests.read_exact(&mut frame[FRAME_HEADER_BYTES..]).await?;
            if frame[3] == HEADERS {
                if shared.calls.available_permits() == 0 {
                    shared.held.add_permits(1);
                }
                shared.calls.acquire().await.expect("it is never closed").forget();
            }
        }
    };
    tokio::select! {
        ended = counting => ended,
        ended = tokio::io::copy(&mut responses, &mut to_client) => ended.map(drop),
    }
}
