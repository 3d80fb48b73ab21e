//! Finds certificates that serve the source, and that Jangada would refuse for their form.
//!
//! Clients and members keep their certificates in a move. A refusal would otherwise show only after
//! the switch, when the source is frozen.

use jangada_etcd::proto::etcdserverpb as pb;
use jangada_server::config::{Scheme, Url};
use pb::cluster_client::ClusterClient;
use tokio::net::TcpStream;

use super::side::Side;
use crate::client::CONNECT_TIMEOUT;
use crate::failure::Failure;

/// Checks the client certificate for the source, and the certificates of the source's peer ports.
/// The latter do not matter if the target's peers use TLS, since those have checked their own.
pub(super) async fn check(source: &Side, target: &Side) -> Result<(), Failure> {
    let refused = |error| Failure::Failed(format!("nothing was moved: {error}"));
    source.options.tls.check_form().map_err(refused)?;
    if !secured_peers(target).await?.is_empty() {
        return Ok(());
    }

    // A server shows its certificate before it asks for ours. A port that only members reach, or
    // that ends the handshake first, cannot be checked from here.
    let dialer = source.options.tls.without_verification().dialer().map_err(Failure::Failed)?;
    for url in secured_peers(source).await? {
        let handshake =
            async { dialer.connect(url.host(), TcpStream::connect(url.authority()).await?).await };
        let Ok(Ok(stream)) = tokio::time::timeout(CONNECT_TIMEOUT, handshake).await else {
            tell!("cannot check the peer certificate of {url}");
            continue;
        };
        let chain = stream.get_ref().1.peer_certificates().unwrap_or_default();
        let owner = format!("the peer certificate of {url}");
        jangada_tls::check_form(&owner, chain, None).map_err(refused)?;
    }
    Ok(())
}

async fn secured_peers(side: &Side) -> Result<Vec<Url>, Failure> {
    let request = pb::MemberListRequest::default();
    let listed = side.call(async |channel| ClusterClient::new(channel).member_list(request).await);
    let urls = listed.await?.into_inner().members.into_iter().flat_map(|member| member.peer_ur_ls);
    let urls = urls.filter_map(|url| url.parse::<Url>().ok());
    Ok(urls.filter(|url| url.scheme() == Scheme::Https).collect())
}
