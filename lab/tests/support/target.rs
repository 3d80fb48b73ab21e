//! A member that hostile clients attack, and another client that it must continue to serve.

use tonic::transport::{Channel, Endpoint};

use super::client::Client;
use super::cluster::{Cluster, Plan, Program};
use super::http::Http;

/// The member's `--client-memory`. The default depends on the machine, and may be gigabytes.
const CLIENT_MEMORY_BYTES: u64 = 128 << 20;

/// By how much the member may grow: the memory for clients, and as much for the allocator and for
/// what the connections have of their own.
pub(crate) const GROWTH_BYTES_MAX: u64 = 2 * CLIENT_MEMORY_BYTES;

pub(crate) struct Target {
    pub(crate) cluster: Cluster,
    /// The address that is attacked, as `host:port`.
    pub(crate) address: String,
    pub(crate) client: Client,
    term: u64,
}

impl Target {
    pub(crate) async fn start() -> Target {
        Target::with_client_memory(CLIENT_MEMORY_BYTES).await
    }

    pub(crate) async fn with_client_memory(bytes: u64) -> Target {
        Target::of(Plan::new(Program::Jangada, 1).flag("client-memory", bytes)).await
    }

    pub(crate) async fn of(plan: Plan) -> Target {
        Target::over(plan.start().await).await
    }

    pub(crate) async fn over(cluster: Cluster) -> Target {
        let address = cluster.members[0].client_url.trim_start_matches("http://").to_owned();
        let mut client = cluster.client(0);
        client.put_key("well", "before").await.expect("it serves");
        let term = client.status().await.expect("it serves").raft_term;
        Target { cluster, address, client, term }
    }

    pub(crate) async fn http(&self) -> Http {
        Http::connect(&self.cluster.members[0].client_url).await
    }

    pub(crate) fn channel(&self) -> Channel {
        let url = format!("http://{}", self.address);
        Endpoint::from_shared(url).expect("a URL that this test made").connect_lazy()
    }

    /// The member's resident memory; `None` if the system does not report it.
    pub(crate) fn resident_bytes(&mut self) -> Option<u64> {
        let pid = self.cluster.process(0).pid().as_raw_nonzero();
        let status = std::fs::read_to_string(format!("/proc/{pid}/status")).ok()?;
        let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:"))?;
        let kilobytes: u64 = line.split_whitespace().next()?.parse().ok()?;
        Some(kilobytes << 10)
    }

    pub(crate) fn assert_small(&mut self, before: Option<u64>, bytes_max: u64, after: &str) {
        if let Some((before, now)) = before.zip(self.resident_bytes()) {
            let grown = now.saturating_sub(before);
            println!("{after}: grown by {} KiB", grown >> 10);
            assert!(grown < bytes_max, "{after}: it has grown by {grown} bytes");
        }
    }

    /// Checks that it runs, serves another client, and has not grown too much.
    pub(crate) async fn assert_well(&mut self, before: Option<u64>, bytes_max: u64, after: &str) {
        self.client.put_key("well", after).await.expect(after);
        assert_eq!(self.client.get_key("well").await.expect(after).as_deref(), Some(after));
        self.assert_small(before, bytes_max, after);
    }

    /// Checks that another client's puts succeed until the attack is over, and that the leader has
    /// stayed.
    pub(crate) async fn serves_during(&mut self, attack: impl Future<Output = ()>) {
        let mut attack = std::pin::pin!(attack);
        let mut puts = 0;
        loop {
            let mut put = std::pin::pin!(self.client.put_key("well", "still"));
            let is_over = tokio::select! {
                put = put.as_mut() => {
                    put.expect("another client is served");
                    false
                }
                () = attack.as_mut() => {
                    put.await.expect("another client is served");
                    true
                }
            };
            puts += 1;
            if is_over {
                break;
            }
        }
        println!("{puts} puts during the attack");
        let status = self.client.status().await.expect("it serves");
        assert_eq!(status.raft_term, self.term, "nothing has cost the leader its role");
    }

    /// As `serves_during`, and checks that the member keeps within its memory for clients.
    pub(crate) async fn keeps_within_memory(
        &mut self,
        what: &str,
        attack: impl Future<Output = ()>,
    ) {
        let before = self.resident_bytes();
        self.serves_during(attack).await;
        self.assert_small(before, GROWTH_BYTES_MAX, what);
    }
}
