//! Searches for requests that cost an agent out of proportion.

use std::sync::Arc;

use bytes::Bytes;
use http::Request;
use jangada_listen::{Limiter, Limits};
use serde_json::json;
use tokio::runtime::{Builder, Runtime};

use super::Agent;
use super::fake_io::{Clock, FakeIo, request};
use crate::costs::amplification::{Allowance, Draw, Size, Subject, search};
use crate::costs::{draw_checks, draw_service, text};

const LISTS: [&str; 2] = ["agent/services?", "agent/checks?"];

/// The reads that take no filter.
const READS: [&str; 3] =
    ["agent/service/0?", "agent/health/service/name/web?", "agent/health/service/id/0?"];

/// What a list may add to its path. Each filter suits one of the lists.
const PARAMETERS: [&str; 6] = [
    "",
    "",
    "pretty",
    "filter=x+in+Tags",
    "filter=x+in+ServiceTags",
    "filter=Notes+matches+%22.{900}%22",
];

/// An agent that reaches no member, so that only its own costs count.
struct LoneAgent {
    agent: Arc<Agent<Clock>>,
    limiter: Limiter,
    runtime: Runtime,
}

impl Subject for LoneAgent {
    type Request = Request<Bytes>;

    /// A change copies its whole unit, of up to 256 KiB, a few times. It does so under the agent's
    /// lock, so that memory is never needed twice. The rest is as for a member.
    const ALLOWANCE: Allowance =
        Allowance { fixed_bytes: 2 << 20, per_byte: 96, per_granted_byte: 2 };

    fn new(limits: &Limits, _: &mut Draw) -> LoneAgent {
        let runtime = Builder::new_current_thread().enable_all().build().expect("it starts");
        let agent = runtime.block_on(async { FakeIo::new().open_agent() });
        // Saving is left out. One task does that for all requests, and the registry's size is
        // limited.
        agent.saved.send_modify(|(changes, _)| *changes = u64::MAX);
        LoneAgent { agent, limiter: Limiter::new(limits), runtime }
    }

    fn draw(&mut self, draw: &mut Draw) -> (Request<Bytes>, usize, String) {
        let base = json!({"ID": "0", "Name": "web", "Check": {"TTL": "9s"}}).to_string();
        self.answer(request("", "PUT agent/service/register", base));

        let (line, body) = match draw.below(8) {
            0 | 1 => {
                let mut service = draw_service(draw);
                service["Checks"] = draw_checks(draw, "");
                ("PUT agent/service/register".to_owned(), service.to_string())
            }
            2 => {
                let update = json!({"Status": "passing", "Output": text(draw.size(16_384))});
                ("PUT agent/check/update/service:0".to_owned(), update.to_string())
            }
            3 => (format!("PUT agent/service/deregister/{}", draw.below(40)), String::new()),
            4 | 5 => {
                (format!("GET {}{}", draw.pick(&LISTS), draw.pick(&PARAMETERS)), String::new())
            }
            _ => {
                (format!("GET {}{}", draw.pick(&READS), draw.pick(&["", "pretty"])), String::new())
            }
        };
        let (bytes, words) = (line.len() + body.len(), format!("{line} {body:.200}"));
        (request("", &line, body), bytes, words)
    }

    fn answer(&mut self, request: Request<Bytes>) -> bool {
        let response = self.runtime.block_on(Arc::clone(&self.agent).call(request, &self.limiter));
        response.status().is_success()
    }

    /// A request copies the units that it changes or shows, which allocates for each of their
    /// values. So does the compiler of a pattern for each repetition.
    fn admitted_visits(&self, request: &Request<Bytes>) -> u64 {
        let has_pattern = request.uri().query().is_some_and(|query| query.contains("{900}"));
        self.size().bytes / 16 + if has_pattern { 900 } else { 0 }
    }

    fn limiter(&self) -> &Limiter {
        &self.limiter
    }

    fn size(&self) -> Size {
        let registry = &self.agent.state().registry;
        let bytes = registry.entries().values().map(|entry| entry.bytes() as u64).sum();
        Size { records: (registry.entries().len() + registry.checks().count()) as u64, bytes }
    }

    fn visits(&self) -> u64 {
        0
    }
}

#[test]
fn no_request_costs_out_of_proportion() {
    search::<LoneAgent>();
}
