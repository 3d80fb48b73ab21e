//! Checks every response on arrival against a model that applies the log's commands.
//!
//! 1. The response to a write equals the model's result for its entry. The entry occurs once, was
//!    requested, and follows everything acknowledged before the request.
//! 2. The response to a read equals the model's at an index that the member had applied. A
//!    linearizable read shows everything acknowledged before the request. A serializable one shows
//!    everything that this member has shown or acknowledged, even before a crash.
//! 3. A request never takes effect if it was rejected before it was proposed, or with an error that
//!    guarantees this.
//! 4. A request that is invalid for any store is rejected and has no effect.
//! 5. A logged request runs with its client's permissions. The entry names the user according to
//!    some state that the member may have had. A credential that is invalid at the time of the
//!    request has no effect.
//! 6. The work per response does not grow with the history. State that no pending request can see
//!    is dropped.

mod answers;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use jangada_entry::ProposalId;
use jangada_etcd::errors::ApiError;
use jangada_etcd::proto::etcdserverpb as pb;
use jangada_raft::{Index, NodeId};
use jangada_sim::invariants::{AppliedCommand, Violation};

use super::coverage::{Features, Outcome};
use super::credentials::{Credential, Token};
use super::model::{ApiResponse, Expected, LessorEffects, Model, Moment};
use super::request::{Kind, Request};
use super::rules;
use super::service::{Answered, CLUSTER_ID, CallId, LessorProposal, Refusal};
use super::users::Caller;
use answers::{decode, members_are_right, names_no_member, response_features, without_full_disks};

/// The largest transaction that a member decodes for a client without credentials. A larger one is
/// rejected for the lack of them, even if it is invalid (`docs/reference/limits.md`).
const ANONYMOUS_TXN_BYTES_MAX: usize = 4 << 10;

/// The name of the oracle's invariant in reports and regression files.
const NAME: &str = "every answer is the model's";

/// A call that has no response yet, with what was known when it was sent.
struct Open {
    member: NodeId,
    request: Arc<Request>,
    demands_leader: bool,
    /// The error if the request is invalid for any store.
    rule: Result<(), ApiError>,
    /// The last acknowledged entry at the time of the request.
    acknowledged: Index,
    /// An entry that every member had passed at that time.
    passed: Index,
    /// `None` for a member's own proposals.
    credential: Option<Credential>,
    /// The last entry that the process had shown.
    visible: Index,
    /// The entry of its command and the expected result, once it is applied.
    applied: Option<(Index, Expected)>,
    proposal_id: Option<ProposalId>,
}

/// A proposal of a call that no member has applied yet. It outlives a call that is given up.
struct Proposal {
    call: CallId,
    request: Arc<Request>,
    acknowledged: Index,
    credential: Option<Credential>,
    visible: Index,
    caller: Option<Caller>,
}

/// The information in a response.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Learned {
    /// The outcome of the call.
    pub outcome: Outcome,
    /// The features that the response shows and the request does not.
    pub response_features: Features,
    /// The store's revision, if the response contains it.
    pub revision: Option<i64>,
    /// The issued token.
    pub token: Option<Token>,
}

impl Learned {
    fn of(outcome: Outcome) -> Learned {
        Learned { outcome, response_features: Features::default(), revision: None, token: None }
    }
}

/// The effect of an entry on leases.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum LeaseEffect {
    /// Nothing.
    Nothing,
    /// A client was granted this lease.
    Granted(i64),
    /// A client revoked this lease.
    Revoked(i64),
    /// The effects of a lessor's proposal.
    LessorEffects(LessorEffects),
}

/// Knows the correct response to every request.
#[derive(Default)]
pub struct Oracle {
    /// Requests rejected for lack of space while a single disk was full, and not that of the
    /// member.
    pub refused_for_one_disk: u64,
    model: Model,
    open: BTreeMap<CallId, Open>,
    proposals: BTreeMap<(u64, u64), Proposal>,
    /// The proposals that were rejected, and so must never be applied (invariant 3).
    refused: BTreeSet<(u64, u64)>,
    /// Proposals of lessors that no member has applied yet.
    ordered: BTreeMap<(u64, u64), LessorProposal>,
    /// The highest entry whose effects a linearizable response has shown.
    acknowledged: Index,
    /// An entry that every member has passed.
    passed: Index,
    /// The highest entry whose effects each member has shown or acknowledged, in any of its
    /// processes.
    visible: BTreeMap<u64, Index>,
    /// The same for each process. A new process checks users against its own state.
    visible_by_process: BTreeMap<u64, Index>,
    applied_without_response: u64,
}

impl std::fmt::Debug for Oracle {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Oracle").field("acknowledged", &self.acknowledged).finish_non_exhaustive()
    }
}

/// The member of a process. The simulator puts its ID into the upper half of the boot ID.
fn member_of(boot_id: u64) -> u64 {
    boot_id >> 32
}

fn require(holds: bool, seen: impl FnOnce() -> String) -> Result<(), Violation> {
    if holds { Ok(()) } else { Err(Violation { invariant: NAME, seen: seen() }) }
}

impl Oracle {
    /// An oracle for an empty store.
    #[must_use]
    pub fn new() -> Oracle {
        Oracle::default()
    }

    /// The model of the store.
    #[must_use]
    pub fn model(&self) -> &Model {
        &self.model
    }

    /// How many commands took effect although their client received no response.
    #[must_use]
    pub fn applied_without_response(&self) -> u64 {
        self.applied_without_response
    }

    /// The number of stored versions, moments, calls and proposals.
    #[must_use]
    pub fn kept(&self) -> (usize, usize, usize, usize) {
        let (versions, moments) = self.model.kept();
        (versions, moments, self.open.len(), self.proposals.len())
    }

    /// Records a new call.
    pub fn asked(
        &mut self,
        id: CallId,
        member: NodeId,
        request: Arc<Request>,
        demands_leader: bool,
    ) {
        let acknowledged = self.acknowledged;
        let rule = rules::check(&request);
        let open = Open {
            member,
            request,
            demands_leader,
            rule,
            acknowledged,
            passed: self.passed,
            credential: None,
            visible: Index(0),
            applied: None,
            proposal_id: None,
        };
        self.open.insert(id, open);
    }

    /// Records the client's credential, and the process that receives the call.
    pub fn set_credential(&mut self, id: CallId, credential: Credential, boot_id: Option<u64>) {
        let visible = boot_id.and_then(|boot_id| self.visible_by_process.get(&boot_id));
        let visible = visible.copied().unwrap_or_default();
        if let Some(open) = self.open.get_mut(&id) {
            (open.credential, open.visible) = (Some(credential), visible);
        }
    }

    /// The last entry that the member of a process has shown or acknowledged.
    #[must_use]
    pub fn visible_index(&self, boot_id: u64) -> Index {
        self.visible.get(&member_of(boot_id)).copied().unwrap_or_default()
    }

    /// Checks the user in a proposal.
    ///
    /// # Errors
    /// If no state that the member may have had assigns it to the credential (invariant 5).
    pub fn check_caller(
        &mut self,
        proposal_id: ProposalId,
        caller: Caller,
    ) -> Result<(), Violation> {
        let proposal = self.proposals.get_mut(&(proposal_id.boot_id, proposal_id.sequence));
        let Some(proposal) = proposal else { return Ok(()) };
        let credential = proposal.credential.clone().unwrap_or_default();
        let now = self.model.now();
        let right = match self.model.moments(proposal.visible, now.index) {
            Some(mut moments) => moments.any(|moment| {
                let users = self.model.users_at(moment);
                // While authentication is disabled, every request is anonymous.
                users.identify(&credential).as_ref() == Ok(&caller)
            }),
            // The state that the member may have used is no longer stored. Authentication may have
            // been disabled in it.
            None => caller.name.is_empty() || caller.name == credential.name(),
        };
        require(right, || {
            format!(
                "{caller:?} for {credential:?}, since entry {} and up to {}",
                proposal.visible, now.index
            )
        })?;
        proposal.caller = Some(caller);
        Ok(())
    }

    /// Records the proposal of a call.
    ///
    /// # Errors
    /// If the call must not make one.
    pub fn proposed(&mut self, id: CallId, proposal_id: ProposalId) -> Result<(), Violation> {
        let Some(open) = self.open.get_mut(&id) else { return Ok(()) };
        let may =
            open.request.kind().is_logged() && open.proposal_id.is_none() && open.rule.is_ok();
        require(may, || format!("a proposal of {:?}", open.request))?;
        open.proposal_id = Some(proposal_id);
        let (request, acknowledged) = (Arc::clone(&open.request), open.acknowledged);
        let (credential, visible, caller) = (open.credential.clone(), open.visible, None);
        let proposal = Proposal { call: id, request, acknowledged, credential, visible, caller };
        self.proposals.insert((proposal_id.boot_id, proposal_id.sequence), proposal);
        Ok(())
    }

    /// Records the proposal of a lessor.
    pub fn ordered(&mut self, ordered: LessorProposal) {
        let ProposalId { boot_id: incarnation, sequence } = ordered.proposal_id;
        self.ordered.insert((incarnation, sequence), ordered);
    }

    /// Applies the next command of the log. Returns its effect on leases.
    ///
    /// # Errors
    /// If no request matches it, or if it must not be at this index.
    pub fn applied(&mut self, command: &AppliedCommand) -> Result<LeaseEffect, Violation> {
        let index = command.log_id.index;
        let origin = (command.proposal_id.boot_id, command.proposal_id.sequence);
        require(!self.refused.contains(&origin), || {
            format!("entry {index} is a command of {origin:?}, which was rejected")
        })?;
        if let Some(ordered) = self.ordered.remove(&origin) {
            // The proposal is valid only in the lessor's own term.
            require(ordered.term == command.log_id.term, || {
                format!("{:?} of term {} stands at {index}", ordered.command, ordered.term)
            })?;
            return Ok(LeaseEffect::LessorEffects(
                self.model.apply_lessor_command(index, &ordered.command),
            ));
        }
        let proposal = self.proposals.remove(&origin);
        let Some(proposal) = proposal else {
            return require(false, || format!("entry {index} is a command without a request"))
                .map(|()| LeaseEffect::Nothing);
        };
        let Proposal { call, request, acknowledged, credential, caller, .. } = proposal;
        require(acknowledged < index, || {
            format!("{request:?} stands at {index}, asked after {acknowledged} was acknowledged")
        })?;
        let caller = credential.as_ref().map(|_| caller.unwrap_or_default());
        let void =
            credential.is_some_and(|credential| self.is_invalid_since(acknowledged, &credential));
        let expected = self.model.apply(index, &request, caller.as_ref());
        require(!void || expected.is_err(), || {
            format!("entry {index}, {request:?}, is asked for with a token that was void by then")
        })?;
        let leased = match (&*request, &expected) {
            (_, Err(_)) => LeaseEffect::Nothing,
            (Request::LeaseGrant(grant), _) => LeaseEffect::Granted(grant.id),
            (Request::LeaseRevoke(revoke), _) => LeaseEffect::Revoked(revoke.id),
            _ => LeaseEffect::Nothing,
        };
        match self.open.get_mut(&call) {
            Some(open) => open.applied = Some((index, expected)),
            None => self.applied_without_response += 1,
        }
        Ok(leased)
    }

    /// Whether a credential has been invalid at every moment since an entry.
    fn is_invalid_since(&self, index: Index, credential: &Credential) -> bool {
        let moments = self.model.moments(index, self.model.now().index);
        moments.is_some_and(|mut moments| {
            moments.all(|moment| self.model.users_at(moment).has_revoked(credential))
        })
    }

    /// The highest entry that every new linearizable read must see.
    #[must_use]
    pub fn acknowledged(&self) -> Index {
        self.acknowledged
    }

    /// Records a call that ended without a response. Its outcome is in doubt.
    pub fn gave_up(&mut self, id: CallId) {
        if let Some(open) = self.open.remove(&id) {
            self.applied_without_response += u64::from(open.applied.is_some());
        }
    }

    /// Drops the state before this entry, which no member has any more. A pending read may have
    /// taken an older state before it waited for the disk, so that state stays.
    pub fn forget(&mut self, before: Index) {
        self.passed = before;
        let reads = self.open.values().filter(|open| !open.request.kind().is_logged());
        self.model.forget(reads.map(|open| open.passed).fold(before, Index::min));
    }

    /// Records that a process has shown events up to a revision. Later reads must see them.
    pub fn saw(&mut self, boot_id: u64, revision: i64) {
        if let Some(index) = self.model.index_of(revision) {
            self.acknowledged = self.acknowledged.max(index);
            self.show(boot_id, index);
        }
    }

    /// The revision that a process has shown or acknowledged; 0 if it is unknown.
    #[must_use]
    pub fn visible_revision(&self, boot_id: u64) -> i64 {
        self.model.revision_at(self.visible_index(boot_id)).unwrap_or_default()
    }

    /// Checks the response to a call.
    ///
    /// # Errors
    /// If it is wrong.
    pub fn answered(&mut self, id: CallId, answered: &Answered) -> Result<Learned, Violation> {
        let open = self.open.remove(&id).expect("a call ends once");
        let asked = Arc::clone(&open.request);
        let told = |violation: Violation| Violation {
            seen: format!(
                "{}; asked of {} with {:?}: {}; answered: {}",
                violation.seen,
                open.member,
                open.credential,
                brief(&asked),
                brief(&answered.result)
            ),
            ..violation
        };
        let learned = match &answered.result {
            Err(refusal) => self.refused(&open, refusal, answered),
            Ok(bytes) => self.succeeded(&open, bytes, answered),
        };
        learned.map_err(told)
    }

    fn refused(
        &mut self,
        open: &Open,
        refusal: &Refusal,
        answered: &Answered,
    ) -> Result<Learned, Violation> {
        match &*open.request {
            Request::Unserved(_) if refusal.code == UNIMPLEMENTED => {
                return Ok(Learned::of(Outcome::Unimplemented));
            }
            Request::Garbage(_) if refusal.code == INTERNAL => {
                return Ok(Learned::of(Outcome::Undecodable));
            }
            _ => {}
        }
        let Some(error) = ApiError::of_text(&refusal.text) else {
            return Err(Violation {
                invariant: NAME,
                seen: "an error that is none of the API's".to_owned(),
            });
        };
        require(error.code() as i32 == refusal.code, || "an error with another's code".to_owned())?;
        self.check_error(open, error, answered)?;
        Ok(Learned::of(Outcome::Refused(error)))
    }

    /// Checks that the state of the member or of the cluster justifies an error, and that the
    /// request has no effect if the error promises that.
    fn check_error(
        &mut self,
        open: &Open,
        error: ApiError,
        answered: &Answered,
    ) -> Result<(), Violation> {
        let kind = open.request.kind();
        match error {
            // The request had no effect. A restarted member also needs the leader, for the time,
            // before it issues or checks a token.
            ApiError::NoLeader => {
                let reads_clock = matches!(&*open.request, Request::Login(..))
                    || matches!(open.credential, Some(Credential::Token(_)));
                let needs_leader = open.demands_leader || kind.is_logged() || reads_clock;
                require(needs_leader, || "the call needs no leader".to_owned())?;
                self.require_not_applied(open)?;
            }
            ApiError::NotProposed => {
                require(kind.is_logged(), || "the call proposes nothing".to_owned())?;
                self.require_not_applied(open)?;
            }
            // A member that has crashed rejects reads that it would serve from its local state.
            ApiError::Crashed => {
                require(!kind.is_logged() && !kind.is_linearizable_read(), || {
                    "a leader would have confirmed it".to_owned()
                })?;
            }
            // The member rejected it at once. It may have become a voter since.
            ApiError::NotSupportedForLearner => self.require_not_applied(open)?,
            ApiError::Stopped if answered.removed => self.require_not_applied(open)?,
            // A quarantined member serves no requests until its state was checked, even if that is
            // already correct.
            ApiError::Corrupt | ApiError::Unhealthy if answered.quarantined => {
                self.require_not_applied(open)?
            }
            // The requested version exists only in the corrupted storage engine. A read changes
            // nothing.
            ApiError::Corrupt if answered.corrupted => {
                require(!kind.is_logged(), || "a write is answered as a read".to_owned())?;
            }
            // An active alarm has made the command fail.
            ApiError::NoSpace if open.applied.is_some() => {
                self.check_request_error(open, error, answered)?;
            }
            // Too few members have space for a quorum, a leader with a full disk finds no
            // successor, or this member's own disk is full.
            ApiError::NoSpace | ApiError::DiskFull => {
                require(kind.is_logged(), || "a read is refused for want of space".to_owned())?;
                require(!answered.full.is_empty(), || "every disk has space".to_owned())?;
                let has_space = !answered.full.contains(&open.member);
                self.refused_for_one_disk += u64::from(has_space && answered.full.len() == 1);
                self.require_not_applied(open)?;
            }
            ApiError::TooManyRequests => {
                require(kind.is_logged(), || "a read is refused as too much".to_owned())?;
                self.require_not_applied(open)?;
            }
            // The outcome is in doubt. A read has no effect either way.
            ApiError::Timeout => {}
            // The member knows that it cannot follow for lack of space.
            ApiError::TimeoutWaitingApplied => {
                require(answered.full.contains(&open.member), || "it has space".to_owned())?;
            }
            ApiError::TimeoutLeaderFailed => {
                require(kind.is_logged(), || "a read in doubt".to_owned())?;
            }
            _ => self.check_auth_or_store_error(open, error, answered)?,
        }
        Ok(())
    }

    /// Checks that the users or the keys, at some moment that the member may have seen, justify an
    /// error.
    fn check_auth_or_store_error(
        &mut self,
        open: &Open,
        error: ApiError,
        answered: &Answered,
    ) -> Result<(), Violation> {
        let kind = open.request.kind();
        let is_large_txn = matches!(*open.request, Request::Txn(_))
            && open.request.encoded_bytes() > ANONYMOUS_TXN_BYTES_MAX;
        match error {
            // The member rejected the request early, according to the users that it knew.
            ApiError::UserEmpty | ApiError::UserNotFound | ApiError::PermissionDenied
                if open.proposal_id.is_none() && open.request.needs().is_some() =>
            {
                require(self.could_be(open, answered, Err(error)), || "he may".to_owned())?;
                self.require_not_applied(open)?;
            }
            ApiError::UserEmpty
                if open.proposal_id.is_none() && (kind.is_logged() || is_large_txn) =>
            {
                let credential = open.credential.clone().unwrap_or_default();
                let is_stranger = |moment| {
                    let users = self.model.users_at(moment);
                    let caller = users.identify(&credential);
                    users.enabled && caller.is_ok_and(|caller| caller.is_anonymous())
                };
                let right = self.held_at_some_moment(open.acknowledged, answered, is_stranger);
                require(right, || "it has credentials, or needs none".to_owned())?;
            }
            // Transactions and deletions are authorised before keys are examined for them.
            ApiError::PermissionDenied | ApiError::UserNotFound | ApiError::AuthOldRevision
                if open.proposal_id.is_none() && kind.is_logged() =>
            {
                let credential = open.credential.clone().unwrap_or_default();
                let is_denied =
                    |moment| self.model.may_write(moment, &credential, &open.request) == Err(error);
                let right = self.held_at_some_moment(open.acknowledged, answered, is_denied);
                require(right, || "the user has the permission".to_owned())?;
            }
            // The member must first know everything that was acknowledged.
            ApiError::InvalidAuthToken => {
                let credential = open.credential.clone().unwrap_or_default();
                let is_void = |moment| self.model.users_at(moment).identify(&credential).is_err();
                let right = credential.may_be_expired(answered.time_ms)
                    || self.held_at_some_moment(open.acknowledged, answered, is_void);
                require(right, || "the token is good".to_owned())?;
                self.require_not_applied(open)?;
            }
            // The member reads the user before and after it hashes the password.
            ApiError::AuthFailed | ApiError::AuthNotEnabled => {
                let Request::Login(name, password) = &*open.request else {
                    return require(false, || "it is no login".to_owned()).map(|()| unreachable!());
                };
                let fails =
                    |moment| self.model.users_at(moment).log_in(name, password) == Err(error);
                let right = self.held_at_some_moment(open.acknowledged, answered, fails);
                require(right, || "name and password are right".to_owned())?;
            }
            // The permissions changed during the read.
            ApiError::AuthOldRevision if !kind.is_logged() => {
                let (first, last) = (earliest(open, answered), answered.applied.1);
                let moments = self.model.moments(first, last).into_iter().flatten();
                // Enabling authentication changes them without a new revision.
                let users = moments.map(|moment| self.model.users_at(moment));
                let versions = users.map(|users| (users.enabled, users.revision));
                let changed = versions.collect::<BTreeSet<_>>().len() != 1;
                require(changed, || "permissions did not change".to_owned())?;
            }
            _ => {
                let is_call = !matches!(*open.request, Request::Unserved(_) | Request::Garbage(_));
                require(is_call, || "an error that cannot be".to_owned())?;
                self.check_request_error(open, error, answered)?;
            }
        }
        Ok(())
    }

    /// Whether a condition held at some moment since an entry, up to the member's last applied one.
    fn held_at_some_moment(
        &self,
        since: Index,
        answered: &Answered,
        so: impl Fn(Moment) -> bool,
    ) -> bool {
        let (_, last) = answered.applied;
        self.model.moments(since, last).is_none_or(|mut moments| moments.any(so))
    }

    /// Checks that a rejected request has not been applied, and forbids that later (invariant 3).
    fn require_not_applied(&mut self, open: &Open) -> Result<(), Violation> {
        require(open.applied.is_none(), || "it happened, and is refused".to_owned())?;
        if let Some(ProposalId { boot_id: incarnation, sequence }) = open.proposal_id {
            self.proposals.remove(&(incarnation, sequence));
            self.refused.insert((incarnation, sequence));
        }
        Ok(())
    }

    /// Checks an error that the request or the store causes, and not the state of the cluster.
    fn check_request_error(
        &mut self,
        open: &Open,
        error: ApiError,
        answered: &Answered,
    ) -> Result<(), Violation> {
        if let Err(expected) = open.rule {
            // Invariant 4.
            return require(error == expected && open.proposal_id.is_none(), || {
                format!("it breaks the rule \"{expected}\"")
            });
        }
        if open.request.kind().is_logged() {
            let expected = open.applied.as_ref();
            let right = expected.is_some_and(|(_, expected)| *expected == Err(error));
            require(right, || format!("the model has {}", brief(&expected)))?;
            let (index, _) = open.applied.as_ref().expect("the entry was checked above");
            return self.acknowledge(open, *index, answered);
        }
        self.read(open, answered, &Err(error)).map(drop)
    }

    /// Checks a successful response: its header, and its content against the model.
    fn succeeded(
        &mut self,
        open: &Open,
        bytes: &Bytes,
        answered: &Answered,
    ) -> Result<Learned, Violation> {
        let request = &*open.request;
        require(open.rule.is_ok(), || "it is refused by rule".to_owned())?;
        require(self.could_be(open, answered, Ok(())), || "he may not".to_owned())?;
        let Some(mut answer) = decode(request, bytes)? else {
            // The status of the member itself, which the model does not have.
            return Ok(Learned::of(Outcome::Ok));
        };
        let header = answer.header().take().ok_or_else(|| Violation {
            invariant: NAME,
            seen: "an answer without a header".to_owned(),
        })?;
        // A large response gets its header before another thread encodes it.
        let term_min = answered.offloaded_since.map_or(answered.term, |(_, term)| term);
        let term = header.raft_term.max(term_min).min(answered.term);
        let wanted = (CLUSTER_ID, open.member.0, term);
        require((header.cluster_id, header.member_id, header.raft_term) == wanted, || {
            format!("its header is not {wanted:?}")
        })?;
        let response_features = response_features(&answer);
        let revision = header.revision;
        if request.kind() == Kind::MemberList || request.kind() == Kind::LinearizableMemberList {
            // A server that has just joined does not know the members yet. It may return an empty
            // list to a serializable read.
            let unknown = request.kind() == Kind::MemberList && names_no_member(&answer);
            let right = (unknown || members_are_right(&answer)) && revision == 0;
            require(right, || "another list of members".to_owned())?;
            if request.kind() == Kind::LinearizableMemberList {
                self.is_not_stale(open, answered, answered.applied.0)?;
            }
            return Ok(Learned { response_features, ..Learned::of(Outcome::Ok) });
        }
        if let ApiResponse::Alarm(answer) = &mut answer {
            without_full_disks(answer, &answered.full)?;
        }
        let token = self.take_token(open, &mut answer, answered)?;
        // The model's header contains only the revision.
        *answer.header() = Some(pb::ResponseHeader { revision, ..pb::ResponseHeader::default() });
        if request.kind().is_logged() {
            let Some((index, expected)) = &open.applied else {
                return require(false, || "no member has applied it".to_owned())
                    .map(|()| unreachable!("just refused"));
            };
            require(*expected == Ok(answer), || format!("the model has {}", brief(expected)))?;
            self.acknowledge(open, *index, answered)?;
        } else {
            self.read(open, answered, &Ok(answer))?;
        }
        Ok(Learned {
            response_features,
            revision: Some(revision),
            token,
            ..Learned::of(Outcome::Ok)
        })
    }

    /// The token in the response to a login. It is valid for the member's applied state.
    fn take_token(
        &self,
        open: &Open,
        answer: &mut ApiResponse,
        answered: &Answered,
    ) -> Result<Option<Token>, Violation> {
        let (Request::Login(name, _), ApiResponse::Login(login)) = (&*open.request, answer) else {
            return Ok(None);
        };
        let text = std::mem::take(&mut login.token);
        require(!text.is_empty(), || "a login without a token".to_owned())?;
        let (_, last) = answered.applied;
        let moment = self.model.moments(last, last).and_then(|mut moments| moments.next());
        let Some(users) = moment.map(|moment| self.model.users_at(moment)) else {
            return Ok(None);
        };
        let since = users.users.get(*name).map_or(0, |user| user.since);
        let (name, uses, made_ms) = ((*name).to_owned(), users.uses, answered.time_ms);
        Ok(Some(Token { text, name, since, uses, made_ms }))
    }

    /// Whether any state between the request and the response lets the member judge the client in
    /// this way.
    fn could_be(&self, open: &Open, answered: &Answered, judged: Result<(), ApiError>) -> bool {
        let (Some(needs), Some(credential)) = (open.request.needs(), &open.credential) else {
            return true;
        };
        self.held_at_some_moment(open.visible, answered, |moment| {
            let users = self.model.users_at(moment);
            users.identify(credential).and_then(|caller| users.admit(&caller, needs)) == judged
        })
    }

    /// Records an acknowledged write, which every later linearizable read must see. Checks that the
    /// responding member has applied it.
    fn acknowledge(
        &mut self,
        open: &Open,
        index: Index,
        answered: &Answered,
    ) -> Result<(), Violation> {
        let (_, last) = answered.applied;
        require(index <= last, || {
            format!("{} acknowledges entry {index} and has applied up to {last}", open.member)
        })?;
        self.acknowledged = self.acknowledged.max(index);
        self.show(answered.boot_id, last);
        Ok(())
    }

    fn show(&mut self, boot_id: u64, index: Index) {
        let by_member = self.visible.entry(member_of(boot_id)).or_default();
        let by_process = self.visible_by_process.entry(boot_id).or_default();
        for visible in [by_member, by_process] {
            *visible = index.max(*visible);
        }
    }

    /// The order part of invariant 2, for a response that shows the entry `first`.
    fn is_not_stale(
        &mut self,
        open: &Open,
        answered: &Answered,
        first: Index,
    ) -> Result<(), Violation> {
        let (_, last) = answered.applied;
        if open.request.kind().is_linearizable_read() {
            let bound = open.acknowledged;
            require(bound <= first, || {
                format!("it shows entry {first}, asked after {bound} was acknowledged")
            })?;
            self.acknowledged = self.acknowledged.max(first);
        }
        let bound = self.visible_index(answered.boot_id);
        require(bound <= last, || format!("this member has shown {bound}, and then {last}"))?;
        self.show(answered.boot_id, first);
        Ok(())
    }

    /// Checks the result of a read against the model at the entry that it must show (invariant 2).
    fn read(&mut self, open: &Open, answered: &Answered, seen: &Expected) -> Result<(), Violation> {
        let (first, last) = (self.entry_read(open, answered, seen), answered.applied.1);
        self.is_not_stale(open, answered, first)?;
        let Some(moments) = self.model.moments(first, last) else {
            // A server that has just joined may return, to a serializable read, a state that the
            // model has already dropped.
            if !open.request.kind().is_linearizable_read() {
                return Ok(());
            }
            return require(false, || format!("entry {first} lies before what may be shown"));
        };
        let moments: Vec<Moment> = moments.collect();
        // A response that is built in several slices shows the state of the first one. A compaction
        // during that time ends it with an error.
        let begun = moments[0];
        let credential = open.credential.clone().unwrap_or_default();
        let expected = self.model.read(&open.request, begun, &credential);
        let compacted = |moment: &Moment| begun.compacted < moment.compacted;
        let ended = *seen == Err(ApiError::Compacted) && moments.iter().any(compacted);
        require(*seen == expected || ended, || {
            format!("the model has {} at entry {first}", brief(&expected))
        })
    }

    /// The entry that a read must show. After a wait for the disk, it is the oldest permitted entry
    /// that explains the response.
    fn entry_read(&self, open: &Open, answered: &Answered, seen: &Expected) -> Index {
        let (resumed, last) = answered.applied;
        let mut oldest = earliest(open, answered);
        if open.request.kind().is_linearizable_read() {
            oldest = oldest.max(open.acknowledged);
        }
        // The read may have arrived at a new member before its first snapshot.
        oldest = oldest.max(self.model.oldest());
        if resumed <= oldest {
            return resumed;
        }
        let moments = |last| self.model.moments(oldest, last).into_iter().flatten();
        let compacted = moments(last).last().map_or(-1, |moment| moment.compacted);
        let credential = open.credential.clone().unwrap_or_default();
        let explains = |moment: &Moment| {
            (*seen == Err(ApiError::Compacted) && moment.compacted < compacted)
                || *seen == self.model.read(&open.request, *moment, &credential)
        };
        moments(resumed).find(explains).map_or(resumed, |moment| moment.index.max(oldest))
    }
}

/// The applied index at the earliest moment at which the response may have begun.
fn earliest(open: &Open, answered: &Answered) -> Index {
    let reads_keys = matches!(*open.request, Request::Range(_) | Request::Txn(_))
        && !open.request.kind().is_logged();
    answered.offloaded_since.filter(|_| reads_keys).map_or(answered.applied.0, |(index, _)| index)
}

/// The gRPC code for a method that is not served.
const UNIMPLEMENTED: i32 = 12;
/// The gRPC code for a message that cannot be decoded.
const INTERNAL: i32 = 13;

fn brief(what: &impl std::fmt::Debug) -> String {
    const CHARACTERS_MAX: usize = 3_000;
    let mut text = format!("{what:?}");
    if let Some((at, _)) = text.char_indices().nth(CHARACTERS_MAX) {
        text.truncate(at);
        text.push_str(" ...");
    }
    text
}

#[cfg(test)]
mod tests;
