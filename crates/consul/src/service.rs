//! The interface through which a server starts Consul's API on one member.

use std::net::SocketAddr;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use jangada_listen::{Front, Limiter};
use jangada_ops::audit::AuditLog;
use jangada_store::MemberApi;

use crate::checks::Prober;
use crate::dns::{self, DnsFront};
use crate::http::{self, HttpFront};
use crate::leader::{self, CallLeader, RepeatedProbes};
use crate::member::{Caller, Member};
use crate::metrics::Metrics;
use crate::settings::Settings;

/// The facilities that the server lends to the front.
pub struct Resources {
    /// Runs a background task. The front spawns one for each distinct blocking query, and short
    /// ones that revoke unused leases.
    pub spawn: Box<dyn Fn(BoxFuture<'static, ()>) + Send + Sync>,
    /// The log that records changes and refusals, or `None` if they are not recorded.
    pub audit_log: Option<AuditLog>,
    /// The counters of the front's work.
    pub metrics: Arc<Metrics>,
}

impl std::fmt::Debug for Resources {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Resources").finish_non_exhaustive()
    }
}

/// Consul's API on one member. Clones share the same state.
#[derive(Clone, Debug)]
pub struct Consul<B> {
    member: Arc<Member<B>>,
    repeated_probes: Arc<RepeatedProbes>,
}

impl<B: MemberApi> Consul<B> {
    /// Creates the front. Besides serving its clients, the caller must run [`Consul::expire`] and
    /// [`Consul::probe`].
    #[must_use]
    pub fn new(api: B, settings: Settings, resources: Resources) -> Consul<B> {
        let Resources { spawn, audit_log, metrics } = resources;
        let member = Arc::new(Member::new(api, settings, spawn, audit_log, metrics));
        Consul { member, repeated_probes: Arc::default() }
    }

    /// Returns the front that serves HTTP connections, within the limits of `limiter`.
    #[must_use]
    pub fn http(&self, limiter: Limiter) -> impl Front + use<B> {
        HttpFront { server: Arc::clone(&self.member), limiter }
    }

    /// Returns the front that serves DNS over TCP, within the limits of `limiter`.
    #[must_use]
    pub fn dns_over_tcp(&self, limiter: Limiter) -> impl Front + use<B> {
        DnsFront { server: Arc::clone(&self.member), limiter }
    }

    /// Serves DNS over UDP, within the limits of `limiter`, until the future is dropped.
    pub fn dns_over_udp(
        self,
        socket: tokio::net::UdpSocket,
        limiter: Limiter,
    ) -> BoxFuture<'static, ()> {
        Box::pin(async move { dns::serve_udp(&self.member, socket, &limiter).await })
    }

    /// Answers one HTTP request from `remote` within the limits of `limiter`, without a connection
    /// or a runtime.
    pub fn answer(
        self,
        request: ::http::Request<Bytes>,
        remote: SocketAddr,
        limiter: &Limiter,
    ) -> BoxFuture<'static, ::http::Response<Bytes>> {
        let (head, body) = request.into_parts();
        Box::pin(http::answer(
            self.member,
            Caller::new(remote, limiter.share_of(remote)),
            head,
            body,
        ))
    }

    /// While this member leads, ends the sessions and fails the checks whose TTL has run out. On
    /// every member, the future also notices a lasting loss of the leader. The future runs until it
    /// is dropped.
    pub fn expire(self) -> BoxFuture<'static, ()> {
        Box::pin(async move { leader::expire(&self.member).await })
    }

    /// While this member leads, runs the HTTP, TCP and gRPC checks, and deregisters the instances
    /// that stay critical. Otherwise it repeats the probes that have failed on the leader, and
    /// exchanges the members' URLs with it. The future runs until it is dropped, and should have a
    /// runtime of its own.
    pub fn probe(self, prober: Arc<dyn Prober>, call_leader: CallLeader) -> BoxFuture<'static, ()> {
        Box::pin(leader::probe(self.member, self.repeated_probes, prober, call_leader))
    }

    /// Answers a leader call that begins with [`REPEATED_PROBES_TAG`](crate::REPEATED_PROBES_TAG):
    /// takes the results of the probes that a follower has repeated, and gives it further ones that
    /// have failed here. Returns `None` if the call is malformed.
    #[must_use]
    pub fn answer_leader_call(&self, call: &[u8]) -> Option<Bytes> {
        self.repeated_probes.answer(&self.member, call)
    }
}
