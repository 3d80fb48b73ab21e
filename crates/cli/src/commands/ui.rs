//! `jangada ui`: serves a member's web page on this machine, with the operator's certificate.
//!
//! Whoever can use this port acts with that certificate. So the page is below a random path, which
//! neither another user of the machine nor a web site can guess. Only the page's own paths are
//! passed on, and not the API.

use std::convert::Infallible;
use std::io::Write;
use std::net::{Ipv4Addr, SocketAddr};
use std::rc::Rc;
use std::time::Duration;

use http::{HeaderValue, Request, Response, StatusCode, header};
use http_body_util::{Either, Full};
use hyper::body::{Bytes, Incoming};
use hyper::client::conn::http1::SendRequest;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use ring::rand::{SecureRandom, SystemRandom};
use serde_json::json;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Mutex;
use tokio::task::{LocalSet, spawn_local};

use crate::arguments::{self, Format, Ui};
use crate::client::Client;
use crate::failure::Failure;
use crate::output;
use crate::signals::Signals;

/// How long a member may take to begin a response. Its own limits are shorter.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);

struct Relay {
    client: Client,
    endpoints: Vec<String>,
    /// The random first part of every path.
    secret: String,
}

/// A connection to a member, with the value of its `Host` header.
type Upstream = (SendRequest<Incoming>, HeaderValue);

pub(crate) fn run(options: &arguments::Client, ui: &Ui) -> Result<(), Failure> {
    let mut random = [0; 16];
    let drawn = SystemRandom::new().fill(&mut random);
    drawn.map_err(|_| Failure::Failed("the system has no random numbers".to_owned()))?;
    let secret = format!("/{:032x}", u128::from_le_bytes(random));
    let relay =
        Rc::new(Relay { client: Client::new(options), endpoints: options.endpoints(), secret });
    Client::block_on(LocalSet::new().run_until(async {
        let mut signals = Signals::open()?;
        relay.check().await?;
        let address = SocketAddr::from((Ipv4Addr::LOCALHOST, ui.port));
        let listener = TcpListener::bind(address).await.map_err(|error| {
            Failure::Failed(format!("cannot listen on {address}: {error}; choose another --port"))
        })?;
        let url = format!("http://{}{}/", listener.local_addr()?, relay.secret);
        match options.output {
            Some(Format::Json) => output::print_json(&json!({"url": url}))?,
            _ => writeln!(output::stdout(), "{url}")?,
        }
        tell!("Open this address in a browser, and keep it to yourself. Ctrl-C ends it.");
        spawn_local(async move {
            while let Ok((browser, _)) = listener.accept().await {
                spawn_local(Rc::clone(&relay).serve(browser));
            }
        });
        while !signals.next().await.is_end() {}
        Ok(())
    }))
}

impl Relay {
    /// Fails unless a member serves its page to this client, so that a wrong certificate shows at
    /// once, and not only in the browser.
    async fn check(&self) -> Result<(), Failure> {
        let mut problems = Vec::new();
        for endpoint in &self.endpoints {
            match self.client.get(endpoint, "/").await {
                Ok(_) => return Ok(()),
                Err(problem) => problems.push(format!("{endpoint}: {problem}")),
            }
        }
        Err(Failure::Failed(format!(
            "no member serves its page ({}); check --endpoints, --cacert, --cert and --key, and \
             that the member runs without --ui=off",
            problems.join("; ")
        )))
    }

    /// Serves one connection of the browser, over one connection to a member.
    async fn serve(self: Rc<Relay>, browser: TcpStream) {
        let upstream = Mutex::new(None);
        let service = service_fn(|request| async {
            let response = match self.pass_on(request, &mut *upstream.lock().await).await {
                Ok(response) => response.map(Either::Left),
                Err((status, text)) => {
                    let mut response = Response::new(Either::Right(Full::<Bytes>::from(text)));
                    *response.status_mut() = status;
                    response
                }
            };
            Ok::<_, Infallible>(response)
        });
        let server = hyper::server::conn::http1::Builder::new();
        // The browser opens another connection.
        let _ = server.serve_connection(TokioIo::new(browser), service).await;
    }

    async fn pass_on(
        &self,
        mut request: Request<Incoming>,
        upstream: &mut Option<Upstream>,
    ) -> Result<Response<Incoming>, (StatusCode, String)> {
        let path = request
            .uri()
            .path_and_query()
            .and_then(|path| path.as_str().strip_prefix(&self.secret));
        let path = path.filter(|path| *path == "/" || path.starts_with("/ui/"));
        *request.uri_mut() = path.and_then(|path| path.parse().ok()).ok_or_else(|| {
            (StatusCode::NOT_FOUND, "open the address that 'jangada ui' has printed".to_owned())
        })?;
        let unreachable = |problem| (StatusCode::BAD_GATEWAY, problem);
        let is_open = match upstream {
            Some((sender, _)) => sender.ready().await.is_ok(),
            None => false,
        };
        let (sender, host) = match upstream {
            Some(upstream) if is_open => upstream,
            _ => upstream.insert(self.connect().await.map_err(unreachable)?),
        };
        request.headers_mut().insert(header::HOST, host.clone());
        // The member would take this port for another site. The secret has shown that it is none.
        request.headers_mut().remove(header::ORIGIN);
        match tokio::time::timeout(RESPONSE_TIMEOUT, sender.send_request(request)).await {
            Ok(response) => response.map_err(|error| unreachable(error.to_string())),
            Err(_) => {
                *upstream = None;
                Err((StatusCode::GATEWAY_TIMEOUT, "the member does not respond".to_owned()))
            }
        }
    }

    /// Connects to the first member that responds. The page shows one member's view, so all
    /// requests should reach the same one.
    async fn connect(&self) -> Result<Upstream, String> {
        let mut problems = Vec::new();
        for endpoint in &self.endpoints {
            // A frozen member accepts connections too.
            let connected = async {
                self.client.get(endpoint, "/livez").await?;
                self.client.connect_http1(endpoint).await
            };
            match connected.await {
                Ok(upstream) => return Ok(upstream),
                Err(problem) => problems.push(format!("{endpoint}: {problem}")),
            }
        }
        Err(problems.join("; "))
    }
}
