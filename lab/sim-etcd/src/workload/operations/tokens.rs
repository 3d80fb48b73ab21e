//! Tests tokens that one member issues and another must accept at once.
//!
//! Periods without writes outlast a token's lifetime. A member that derives the time only from the
//! log would then issue expired tokens.

use bytes::Bytes;
use jangada_etcd::errors::ApiError;
use jangada_etcd::methods::Method;
use jangada_etcd::proto::etcdserverpb as pb;
use jangada_raft::NodeId;
use jangada_sim::faults::Fault;
use jangada_sim::invariants::Violation;
use jangada_sim::world::World;
use prost::Message;

use super::super::credentials::{Credential, Token};
use super::{Operations, SentRequest, garbled};
use crate::store::StoreApplication;

/// The lifetime of an unused token.
pub(super) const TTL_MS: u64 = 8_000;

/// The least and the greatest length of a period without writes. Both exceed [`TTL_MS`].
const QUIET_US: (u64, u64) = (9_000_000, 20_000_000);
/// The upper bound for the drawn time between the starts of such periods.
const BUSY_US: u64 = 30_000_000;

/// The longest delay between two logins.
pub(super) const RENEWS_US: u64 = 1_500_000;

const ROOT: &str = "root";
const PASSWORD: &str = "secret";

#[derive(Clone, Debug, Default)]
pub(super) struct Tokens {
    /// The remaining requests that enable authentication, with the next one last.
    steps: Vec<(Method, Bytes)>,
    are_used: bool,
    quiet_from_us: u64,
    pub(super) quiet_until_us: u64,
}

impl Tokens {
    pub(super) fn are_used(&self) -> bool {
        self.are_used
    }

    pub(super) fn begin(&mut self) {
        let (name, password) = (ROOT.to_owned(), PASSWORD.to_owned());
        let user = pb::AuthUserAddRequest { name, password, ..Default::default() };
        let role = pb::AuthRoleAddRequest { name: ROOT.to_owned() };
        let grant = pb::AuthUserGrantRoleRequest { user: ROOT.to_owned(), role: ROOT.to_owned() };
        let enable = pb::AuthEnableRequest {};
        self.are_used = true;
        // The last step runs first.
        self.steps = vec![
            (Method::AuthEnable, enable.encode_to_vec().into()),
            (Method::UserGrantRole, grant.encode_to_vec().into()),
            (Method::RoleAdd, role.encode_to_vec().into()),
            (Method::UserAdd, user.encode_to_vec().into()),
        ];
    }

    pub(super) fn advance(&mut self, method: Method) {
        if self.steps.last().is_some_and(|(next, _)| *next == method) {
            self.steps.pop();
        }
    }
}

impl Operations {
    /// Sends the next request that enables authentication or, once that is done, logs in.
    pub(super) fn tick_tokens(&mut self, world: &mut World<StoreApplication>) {
        if !self.tokens.are_used || self.finished {
            return;
        }
        world.set_timer(self.choices.below(RENEWS_US), super::TOKEN_TOKEN);
        let members = world.members();
        let member = *self.choices.pick(&members);
        if let Some((method, message)) = self.tokens.steps.last().cloned() {
            self.call(world, member, (method, message), SentRequest::Step(method));
            return;
        }
        let now_us = world.now_us();
        if now_us >= self.tokens.quiet_from_us {
            let from_us = now_us.max(self.tokens.quiet_until_us) + self.choices.below(BUSY_US);
            self.tokens.quiet_until_us = now_us + self.choices.between(QUIET_US.0, QUIET_US.1);
            self.tokens.quiet_from_us = from_us.max(self.tokens.quiet_until_us);
            world.writes_pause();
        }
        let (name, password) = (ROOT.to_owned(), PASSWORD.to_owned());
        let request = pb::AuthenticateRequest { name, password };
        let message = (Method::Authenticate, request.encode_to_vec().into());
        self.call(world, member, message, SentRequest::Token);
    }

    /// Uses a token that has just been issued at a random member.
    pub(super) fn use_token(
        &mut self,
        world: &mut World<StoreApplication>,
        answer: &Bytes,
    ) -> Result<(), Violation> {
        let answer = pb::AuthenticateResponse::decode(answer.clone()).map_err(garbled)?;
        let token =
            Token { text: answer.token, name: ROOT.to_owned(), since: 0, uses: 0, made_ms: 0 };
        let members = world.members();
        let member = *self.choices.pick(&members);
        let range = pb::RangeRequest { key: super::key(0, 0), ..pb::RangeRequest::default() };
        let message = (Method::Range, range.encode_to_vec().into());
        let sent_request = SentRequest::WithToken { given_us: world.now_us() };
        self.call_as(world, member, message, sent_request, &Credential::Token(token.into()));
        Ok(())
    }

    /// Checks the error for a request with a new token, which must not count as invalid.
    pub(super) fn check_refused_token(
        &self,
        world: &World<StoreApplication>,
        member: NodeId,
        given_us: u64,
        text: &str,
    ) -> Result<(), Violation> {
        // The cluster time jumps when a majority agrees on a later time than before.
        let causes = [Fault::ClockJumped, Fault::ClockWrong, Fault::Suspended];
        let leaps = causes.into_iter().any(|fault| world.counts().of(fault) > 0);
        let fresh = !leaps && world.now_us() < given_us + TTL_MS * 1_000 / 2;
        let invalid = text == ApiError::InvalidAuthToken.text();
        if !fresh || !invalid || world.ledger().is_marked(member) {
            return Ok(());
        }
        Err(Violation {
            invariant: "a new token is accepted",
            seen: format!("member {member} refuses one of {given_us} us: {text}"),
        })
    }
}
