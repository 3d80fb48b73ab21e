//! `init`: lets servers without data begin an empty cluster.
//!
//! A server keeps an order only for a moment, so that none lingers until a later loss of all disks.
//! This command therefore repeats it until the cluster serves.

use std::io::Write;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use http::{Request, StatusCode};
use jangada_net::visit::Credentials;
use jangada_ops::joining::{
    Declared, InitFile, InitOrder, InitProgress, InitRequest, InitStage, TcpVisitTransport,
    VisitTransport,
};
use jangada_server::InitOffer;
use jangada_tls::{KeyPair, PeerSecurity};

use super::status::WAITING_PREFIX;
use crate::arguments::{self, Init, admin_dir};
use crate::client::Client;
use crate::failure::Failure;
use crate::output;

/// The pause before the order is repeated.
const INTERVAL: Duration = Duration::from_millis(100);

/// A reason is shown once it has lasted this long. At an ordinary start, none does.
const REASON_DELAY: Duration = Duration::from_secs(2);

/// The command gives up if no server answers for this long, or for `--timeout` if that is longer.
/// It may be started together with the servers.
const SILENCE_MAX: Duration = Duration::from_secs(60);

pub(crate) fn run(options: &arguments::Client, init: &Init) -> Result<(), Failure> {
    let order = InitOrder { without: init.without.iter().cloned().collect() };
    let silence_max = SILENCE_MAX.max(options.timeout);
    let outcome = match &init.data_dir {
        Some(directory) => Client::block_on(order_on_disk(directory, &order, options.timeout))?,
        None => {
            let (client, proof) = (Client::new(options), Proof::read(options, init)?);
            let mut remote = Remote {
                client,
                proof,
                order,
                has_ordered: false,
                silence_max,
                answered: Instant::now(),
            };
            Client::block_on(follow(async || remote.repeat().await))?
        }
    };

    let mut out = output::stdout();
    match outcome {
        Outcome::Serves => Ok(writeln!(out, "The cluster serves.")?),
        Outcome::Refused(reason) if init.allow_existing => {
            Ok(writeln!(out, "No new cluster begins: {reason}")?)
        }
        Outcome::Refused(reason) => {
            Err(Failure::Failed(format!("no new cluster begins: {reason}")))
        }
    }
}

/// How an order has ended.
enum Outcome {
    Serves,
    /// A witness knows of a cluster, as this text says.
    Refused(String),
}

/// Calls `repeat` until the cluster serves, and tells what it waits for.
async fn follow(
    mut repeat: impl AsyncFnMut() -> Result<InitProgress, Failure>,
) -> Result<Outcome, Failure> {
    let mut has_begun = false;
    // The last reason, and when it is due to be shown.
    let mut last = (String::new(), None);
    loop {
        let InitProgress { stage, reason } = repeat().await?;
        let reason = output::printable(&reason);
        match stage {
            InitStage::Serving => return Ok(Outcome::Serves),
            InitStage::Begun => has_begun = true,
            // A server that has restarted since takes the cluster of this order for an earlier one.
            InitStage::Refused if !has_begun => return Ok(Outcome::Refused(reason)),
            InitStage::Refused | InitStage::Waiting => {}
        }

        if reason != last.0 {
            last = (reason, Some(Instant::now() + REASON_DELAY));
        }
        if last.1.take_if(|due| Instant::now() >= *due).is_some() && !last.0.is_empty() {
            tell!("Waiting: {}", last.0);
        }
        tokio::time::sleep(INTERVAL).await;
    }
}

fn waiting(reason: String) -> InitProgress {
    InitProgress { stage: InitStage::Waiting, reason }
}

/// Gives the order to the server on `directory`, which must answer within `timeout`.
async fn order_on_disk(
    directory: &Path,
    order: &InitOrder,
    timeout: Duration,
) -> Result<Outcome, Failure> {
    let shown = directory.display();
    let file = InitFile::create(directory, order).map_err(|error| {
        let advice = "start the server first, and run this as its user";
        Failure::Failed(format!("cannot write to {shown} ({error}); {advice}"))
    })?;

    let deadline = Instant::now() + timeout;
    let mut last = None;
    let repeat = async || {
        last = file.progress().or(last.take());
        match &last {
            Some(_) if file.silence().is_some_and(|silence| silence > SILENCE_MAX.max(timeout)) => {
                Err(Failure::Unanswered(format!("the server on {shown} has stopped answering")))
            }
            Some(progress) => Ok(progress.clone()),
            None if Instant::now() < deadline => Ok(waiting(String::new())),
            None => Err(Failure::Failed(format!(
                "no server waits on {shown}; either none runs there, or it has a cluster already"
            ))),
        }
    };
    follow(repeat).await
}

/// How this command shows that it may give the order.
enum Proof {
    Secret(Vec<u8>),
    /// A peer certificate, with which it visits the server's peer URL.
    Certificate(TcpVisitTransport),
}

impl Proof {
    fn read(options: &arguments::Client, init: &Init) -> Result<Proof, Failure> {
        let admin_dir = options.admin_dir().filter(|_| init.peer_cert_file.is_none());
        let of_admin = admin_dir.map(|directory| directory.join(admin_dir::SECRET));
        if let Some(path) = init.cluster_secret_file.clone().or(of_admin) {
            return Ok(Proof::Secret(jangada_server::read_secret(&path)?));
        }
        let (Some(certificate), Some(key), Some(trusted)) =
            (&init.peer_cert_file, &init.peer_key_file, &init.peer_trusted_ca_file)
        else {
            let advice = "give --admin-dir, --cluster-secret-file or --peer-cert-file, or on a \
                          server's own machine --data-dir";
            return Err(Failure::Usage(advice.to_owned()));
        };

        let own = KeyPair { certificate: certificate.clone(), key: key.clone() };
        let security = PeerSecurity::mutual(own, trusted);
        let security = security.map_err(|error| Failure::Failed(error.to_string()))?;
        let credentials = Credentials::new(Some(Arc::new(security)), b"");
        Ok(Proof::Certificate(TcpVisitTransport {
            credentials,
            needs_tls: true,
            admits_only_servers: true,
        }))
    }
}

/// An order for the servers at the endpoints.
struct Remote {
    client: Client,
    proof: Proof,
    order: InitOrder,
    /// Whether a server without data has taken the order. A member that answers before that belongs
    /// to an earlier cluster.
    has_ordered: bool,
    silence_max: Duration,
    /// When an endpoint has last answered.
    answered: Instant,
}

impl Remote {
    /// Gives the order to the first endpoint that answers.
    async fn repeat(&mut self) -> Result<InitProgress, Failure> {
        let mut problems = Vec::new();
        for endpoint in self.client.endpoints().to_vec() {
            let response =
                self.client.send(&endpoint, Request::get(InitOffer::PATH), String::new()).await;
            if response.is_ok() {
                self.answered = Instant::now();
            }
            match response {
                Ok((StatusCode::OK, body)) => match serde_json::from_str(&body) {
                    Ok(offer) => return self.order(&endpoint, offer).await,
                    Err(_) => return Err(Failure::Failed(format!("{endpoint} is no Jangada"))),
                },
                Ok(_) => return self.ask_member(&endpoint).await,
                Err(problem) => problems.push(format!("{endpoint} does not answer ({problem})")),
            }
        }
        let problems = problems.join("; ");
        if self.answered.elapsed() > self.silence_max {
            return Err(Failure::Unanswered(format!(
                "{problems}; start the servers, and try again"
            )));
        }
        Ok(waiting(problems))
    }

    /// Gives the order to a server without data.
    async fn order(&mut self, endpoint: &str, offer: InitOffer) -> Result<InitProgress, Failure> {
        let request = InitRequest { init: self.order.clone(), ticket: offer.ticket };
        let request = serde_json::to_string(&request).expect("it has no map");
        let response = match &self.proof {
            Proof::Secret(secret) => {
                let signature = InitRequest::sign(secret, request.as_bytes());
                let post = Request::post(InitOffer::PATH).header(InitOffer::SIGNATURE, signature);
                match self.client.send(endpoint, post, request).await {
                    Ok((StatusCode::FORBIDDEN, problem)) => {
                        let problem = output::printable(&problem);
                        return Err(Failure::Failed(format!("{endpoint}: {problem}")));
                    }
                    sent => sent.map(|(_, body)| body.into_bytes()),
                }
            }
            Proof::Certificate(transport) => {
                let server = Declared { peer_urls: offer.peer_urls, ..Declared::default() };
                transport.carry(&server, request.into_bytes()).await
            }
        };

        // The server may have taken the order and become a member before it could answer.
        self.has_ordered = true;
        Ok(match response {
            Ok(body) => serde_json::from_slice(&body).unwrap_or_else(|_| waiting(String::new())),
            Err(problem) => waiting(problem),
        })
    }

    /// Finds out what a server does that makes no offer.
    async fn ask_member(&self, endpoint: &str) -> Result<InitProgress, Failure> {
        let (status, report) =
            match self.client.send(endpoint, Request::get("/readyz"), String::new()).await {
                Ok(response) => response,
                Err(problem) => return Ok(waiting(format!("{endpoint}: {problem}"))),
            };
        let reason = report.trim().to_owned();
        if self.has_ordered {
            let stage = if status.is_success() { InitStage::Serving } else { InitStage::Waiting };
            return Ok(InitProgress { stage, reason });
        }

        // The server is about to become a newcomer, or its flags list the initial members.
        if reason.starts_with(&format!("{WAITING_PREFIX}has no data")) {
            return Ok(waiting(reason));
        }
        let reason = format!("{endpoint} has the data of a cluster already");
        Ok(InitProgress { stage: InitStage::Refused, reason })
    }
}
