//! Finds the leader among endpoints.

use jangada_etcd::proto::etcdserverpb::StatusRequest;
use jangada_etcd::proto::etcdserverpb::maintenance_client::MaintenanceClient;

use super::Client;

/// Returns the endpoint and the ID of the first member that reports itself as the leader.
pub(crate) async fn leader_among(
    client: &Client,
    endpoints: &[String],
) -> Result<(String, u64), String> {
    let mut problem = "no member is the leader; wait for an election, or name more of them with \
                       --endpoints"
        .to_owned();
    for endpoint in endpoints {
        let status = client.ask(endpoint, async |channel| {
            Ok(MaintenanceClient::new(channel).status(StatusRequest {}).await?.into_inner())
        });
        match status.await {
            Ok(status) => {
                let own = status.header.map_or(0, |header| header.member_id);
                if own != 0 && own == status.leader {
                    return Ok((endpoint.clone(), own));
                }
            }
            Err(error) => problem = format!("{endpoint}: {error}"),
        }
    }
    Err(problem)
}
