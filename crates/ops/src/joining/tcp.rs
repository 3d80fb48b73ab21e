//! Visits over TCP.

use std::io::ErrorKind;
use std::sync::Arc;
use std::time::Duration;

use jangada_net::is_secured;
use jangada_net::visit::{Credentials, Visits};

use super::{Declared, Joiner, VisitTransport};

/// How long each step of a visit may take.
const STEP_TIMEOUT: Duration = Duration::from_secs(2);

/// How long the whole of a visit may take, with the lookup of the name.
const VISIT_TIMEOUT: Duration = Duration::from_secs(6);

/// Reaches the declared servers over TCP.
#[derive(Clone)]
pub struct TcpVisitTransport {
    /// How the servers prove to each other who they are.
    pub credentials: Credentials,
    /// Whether only TLS proves that, so that no server is visited without it.
    pub needs_tls: bool,
    /// See [`VisitTransport::admits_only_servers`].
    pub admits_only_servers: bool,
}

impl std::fmt::Debug for TcpVisitTransport {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("TcpVisitTransport")
            .field("needs_tls", &self.needs_tls)
            .finish_non_exhaustive()
    }
}

impl VisitTransport for TcpVisitTransport {
    async fn carry(&self, server: &Declared, request: Vec<u8>) -> Result<Vec<u8>, String> {
        let urls = match &server.visit_url {
            Some(url) => std::slice::from_ref(url),
            None => &server.peer_urls[..],
        };

        // The first URL that responds counts.
        let mut problems = Vec::new();
        for url in urls {
            if self.needs_tls && !is_secured(url) {
                problems.push(format!("{url} is not https, and there is no cluster secret"));
                continue;
            }

            let credentials = self.credentials.clone();
            let address = url.clone();
            let request = request.clone();
            let visit = move || credentials.visit(&address, &request, STEP_TIMEOUT);
            // The results are those of the timeout, the blocking task and the visit.
            match tokio::time::timeout(VISIT_TIMEOUT, tokio::task::spawn_blocking(visit)).await {
                Ok(Ok(Ok(response))) => return Ok(response),
                // A socket reports its own timeout as `WouldBlock`.
                Ok(Ok(Err(error))) if error.kind() != ErrorKind::WouldBlock => {
                    problems.push(format!("{url}: {error}"));
                }
                _ => problems.push(format!("{url} does not answer in time")),
            }
        }
        Err(problems.join("; "))
    }

    fn admits_only_servers(&self) -> bool {
        self.admits_only_servers
    }
}

impl Joiner {
    /// What answers the visits to this server: in its member's transport, or while it has none.
    #[must_use]
    pub fn visits(&self) -> Visits {
        let handler = Arc::clone(&self.handler);
        Visits { credentials: self.transport.credentials.clone(), handler }
    }
}
