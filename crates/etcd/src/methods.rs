//! The table of the API's methods.
//!
//! Dispatch, authorisation, the checks of the member's state, the JSON gateway and the metrics each
//! need to know something about every method. If each kept a list of its own, a new method could be
//! missing from one of them. So a method has one row in `method_table!`, and they all read that.

const KV: &str = "etcdserverpb.KV";
const WATCH: &str = "etcdserverpb.Watch";
const LEASE: &str = "etcdserverpb.Lease";
const CLUSTER: &str = "etcdserverpb.Cluster";
const MAINTENANCE: &str = "etcdserverpb.Maintenance";
const AUTH: &str = "etcdserverpb.Auth";
const LOCK: &str = "v3lockpb.Lock";
const ELECTION: &str = "v3electionpb.Election";
const STANDBY: &str = "jangadapb.Standby";
const QUOTA: &str = "jangadapb.Quota";
const HEALTH: &str = "grpc.health.v1.Health";

/// Passes the table to the macro `$expand`. It is expanded twice: below into [`Method`] and
/// [`METHODS`], and in `grpc/dispatch.rs` into the calls of the handlers. A row has this form:
///
/// ```text
/// Variant: Kind(module::handler),
///     row(SERVICE, "name in the proto file", Needs::...).further_rules();
/// ```
///
/// The kind is a variant of [`Flow`], or `Inline`. It fixes the handler's signature, as
/// `grpc/dispatch.rs` describes. The further rules are the methods of [`Description`].
macro_rules! method_table {
    ($expand:ident) => {
        $expand! {
            Range: Inline(kv::range),
                row(KV, "Range", Needs::Later)
                    .json(&["/v3/kv/range"])
                    .catching_up(CatchingUp::Reads)
                    .quarantined(Quarantined::Corrupt)
                    .on_learners();
            Put: Inline(kv::put),
                row(KV, "Put", Needs::Later).json(&["/v3/kv/put"]);
            DeleteRange: Unary(kv::delete_range),
                row(KV, "DeleteRange", Needs::Later).json(&["/v3/kv/deleterange"]);
            Txn: Unary(kv::txn),
                row(KV, "Txn", Needs::Later)
                    .json(&["/v3/kv/txn"])
                    .catching_up(CatchingUp::Reads)
                    .quarantined(Quarantined::Corrupt);
            Compact: Unary(kv::compact),
                row(KV, "Compact", Needs::Later).json(&["/v3/kv/compaction"]);
            RangeStream: ServerStream(range_stream::range_stream),
                row(KV, "RangeStream", Needs::Later)
                    .catching_up(CatchingUp::Reads)
                    .quarantined(Quarantined::Unhealthy);

            Watch: Bidirectional(watch::watch),
                row(WATCH, "Watch", Needs::PerWatcher)
                    .json(&["/v3/watch"])
                    .catching_up(CatchingUp::AlwaysWaits)
                    .quarantined(Quarantined::Unhealthy);

            LeaseGrant: Unary(lease::grant),
                row(LEASE, "LeaseGrant", Needs::Known)
                    .json(&["/v3/lease/grant"])
                    .read_index(ReadIndex::Always);
            LeaseRevoke: Unary(lease::revoke),
                row(LEASE, "LeaseRevoke", Needs::Known)
                    .json(&["/v3/lease/revoke", "/v3/kv/lease/revoke"])
                    .read_index(ReadIndex::Always);
            LeaseKeepAlive: Bidirectional(lease::keep_alive),
                row(LEASE, "LeaseKeepAlive", Needs::Later)
                    .json(&["/v3/lease/keepalive"])
                    .catching_up(CatchingUp::AlwaysWaits)
                    .quarantined(Quarantined::Unhealthy);
            LeaseTimeToLive: Unary(lease::time_to_live),
                row(LEASE, "LeaseTimeToLive", Needs::Later)
                    .json(&["/v3/lease/timetolive", "/v3/kv/lease/timetolive"]);
            LeaseLeases: Unary(lease::leases),
                row(LEASE, "LeaseLeases", Needs::Later)
                    .json(&["/v3/lease/leases", "/v3/kv/lease/leases"]);

            MemberAdd: Unary(cluster::member_add),
                row(CLUSTER, "MemberAdd", Needs::Root)
                    .json(&["/v3/cluster/member/add"])
                    .read_index(ReadIndex::WithLeader);
            MemberRemove: Unary(cluster::member_remove),
                row(CLUSTER, "MemberRemove", Needs::Root)
                    .json(&["/v3/cluster/member/remove"])
                    .read_index(ReadIndex::WithLeader);
            MemberUpdate: Unary(cluster::member_update),
                row(CLUSTER, "MemberUpdate", Needs::Root)
                    .json(&["/v3/cluster/member/update"])
                    .read_index(ReadIndex::WithLeader);
            MemberList: Unary(cluster::member_list),
                row(CLUSTER, "MemberList", Needs::Known)
                    .json(&["/v3/cluster/member/list"])
                    .catching_up(CatchingUp::ListsMembers);
            MemberPromote: Unary(cluster::member_promote),
                row(CLUSTER, "MemberPromote", Needs::Root)
                    .json(&["/v3/cluster/member/promote"])
                    .read_index(ReadIndex::WithLeader);

            Alarm: Unary(maintenance::alarm),
                row(MAINTENANCE, "Alarm", Needs::Later).json(&["/v3/maintenance/alarm"]);
            Status: Unary(maintenance::status),
                row(MAINTENANCE, "Status", Needs::Known)
                    .json(&["/v3/maintenance/status"])
                    .catching_up(CatchingUp::Inspects)
                    .on_learners();
            Defragment: Unary(maintenance::defragment),
                row(MAINTENANCE, "Defragment", Needs::Root)
                    .json(&["/v3/maintenance/defragment"])
                    .catching_up(CatchingUp::Maintains);
            Hash: Unary(maintenance::hash),
                row(MAINTENANCE, "Hash", Needs::Root)
                    .json(&["/v3/maintenance/hash"])
                    .catching_up(CatchingUp::Inspects);
            HashKv: Unary(maintenance::hash_kv),
                row(MAINTENANCE, "HashKV", Needs::Root)
                    .json(&["/v3/maintenance/hashkv"])
                    .catching_up(CatchingUp::Inspects);
            Snapshot: ServerStream(snapshot::snapshot),
                row(MAINTENANCE, "Snapshot", Needs::Root)
                    .json(&["/v3/maintenance/snapshot"])
                    .catching_up(CatchingUp::Inspects)
                    .quarantined(Quarantined::Unhealthy)
                    .on_learners();
            MoveLeader: Unary(maintenance::move_leader),
                row(MAINTENANCE, "MoveLeader", Needs::Root)
                    .json(&["/v3/maintenance/transfer-leadership"])
                    .read_index(ReadIndex::WithLeader);
            Downgrade: Unary(maintenance::downgrade),
                row(MAINTENANCE, "Downgrade", Needs::Root).json(&["/v3/maintenance/downgrade"]);

            AuthEnable: Unary(auth::enable),
                row(AUTH, "AuthEnable", Needs::Later).json(&["/v3/auth/enable"]);
            AuthDisable: Unary(auth::disable),
                row(AUTH, "AuthDisable", Needs::Later).json(&["/v3/auth/disable"]);
            AuthStatus: Unary(auth::status),
                row(AUTH, "AuthStatus", Needs::Later).json(&["/v3/auth/status"]);
            Authenticate: Unary(auth::authenticate),
                row(AUTH, "Authenticate", Needs::Password).json(&["/v3/auth/authenticate"]);
            UserAdd: Unary(auth::user_add),
                row(AUTH, "UserAdd", Needs::Later).json(&["/v3/auth/user/add"]);
            UserGet: Unary(auth::user_get),
                row(AUTH, "UserGet", Needs::Later).json(&["/v3/auth/user/get"]);
            UserList: Unary(auth::user_list),
                row(AUTH, "UserList", Needs::Later).json(&["/v3/auth/user/list"]);
            UserDelete: Unary(auth::user_delete),
                row(AUTH, "UserDelete", Needs::Later).json(&["/v3/auth/user/delete"]);
            UserChangePassword: Unary(auth::user_change_password),
                row(AUTH, "UserChangePassword", Needs::Later).json(&["/v3/auth/user/changepw"]);
            UserGrantRole: Unary(auth::user_grant_role),
                row(AUTH, "UserGrantRole", Needs::Later).json(&["/v3/auth/user/grant"]);
            UserRevokeRole: Unary(auth::user_revoke_role),
                row(AUTH, "UserRevokeRole", Needs::Later).json(&["/v3/auth/user/revoke"]);
            RoleAdd: Unary(auth::role_add),
                row(AUTH, "RoleAdd", Needs::Later).json(&["/v3/auth/role/add"]);
            RoleGet: Unary(auth::role_get),
                row(AUTH, "RoleGet", Needs::Later).json(&["/v3/auth/role/get"]);
            RoleList: Unary(auth::role_list),
                row(AUTH, "RoleList", Needs::Later).json(&["/v3/auth/role/list"]);
            RoleDelete: Unary(auth::role_delete),
                row(AUTH, "RoleDelete", Needs::Later).json(&["/v3/auth/role/delete"]);
            RoleGrantPermission: Unary(auth::role_grant_permission),
                row(AUTH, "RoleGrantPermission", Needs::Later).json(&["/v3/auth/role/grant"]);
            RoleRevokePermission: Unary(auth::role_revoke_permission),
                row(AUTH, "RoleRevokePermission", Needs::Later).json(&["/v3/auth/role/revoke"]);

            Lock: Unary(lock::lock),
                row(LOCK, "Lock", Needs::Later).json(&["/v3/lock/lock"]).hiding_codes();
            Unlock: Unary(lock::unlock),
                row(LOCK, "Unlock", Needs::Later).json(&["/v3/lock/unlock"]).hiding_codes();

            Campaign: Unary(election::campaign),
                row(ELECTION, "Campaign", Needs::Later)
                    .json(&["/v3/election/campaign"])
                    .hiding_codes();
            Proclaim: Unary(election::proclaim),
                row(ELECTION, "Proclaim", Needs::Later)
                    .json(&["/v3/election/proclaim"])
                    .hiding_codes();
            Leader: Unary(election::leader),
                row(ELECTION, "Leader", Needs::Later)
                    .json(&["/v3/election/leader"])
                    .hiding_codes();
            Observe: ServerStream(election::observe),
                row(ELECTION, "Observe", Needs::Later)
                    .json(&["/v3/election/observe"])
                    .catching_up(CatchingUp::AlwaysWaits)
                    .quarantined(Quarantined::Unhealthy);
            Resign: Unary(election::resign),
                row(ELECTION, "Resign", Needs::Later)
                    .json(&["/v3/election/resign"])
                    .hiding_codes();

            StandbyStep: Unary(standby::step),
                row(STANDBY, "Step", Needs::Root);

            QuotaSet: Unary(quota::set),
                row(QUOTA, "Set", Needs::Root);
            QuotaDelete: Unary(quota::delete),
                row(QUOTA, "Delete", Needs::Root);
            QuotaList: Unary(quota::list),
                row(QUOTA, "List", Needs::Root).read_index(ReadIndex::Always);

            HealthCheck: Unary(health::check),
                row(HEALTH, "Check", Needs::Nothing)
                    .catching_up(CatchingUp::Serves)
                    .on_learners();
            HealthWatch: ServerStream(health::watch),
                row(HEALTH, "Watch", Needs::Nothing)
                    .catching_up(CatchingUp::Serves)
                    .on_learners();
        }
    };
}
pub(crate) use method_table;

/// The [`Flow`] of a kind of handler.
macro_rules! flow {
    (Inline) => {
        Flow::Unary
    };
    ($kind:ident) => {
        Flow::$kind
    };
}

/// Defines [`Method`] and [`METHODS`] from the table, so that both have the same order.
macro_rules! define_methods {
    ($($method:ident: $kind:ident($handler:path), $row:expr;)*) => {
        /// A method of the API. Its value is its index in [`METHODS`], and in the metrics.
        #[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
        #[repr(usize)]
        #[allow(missing_docs, reason = "each is named as the method it is")]
        pub enum Method {
            $($method,)*
        }

        /// All methods, in the order of [`Method`].
        pub const METHODS: &[Description] =
            &[$(Description { method: Method::$method, flow: flow!($kind), ..$row },)*];
    };
}

method_table!(define_methods);

/// A method's row of the table: its names, and the rules that apply before its handler runs.
#[derive(Clone, Copy, Debug)]
pub struct Description {
    /// The method.
    pub method: Method,
    /// The service's full name.
    pub service: &'static str,
    /// The method's name.
    pub name: &'static str,
    pub(crate) flow: Flow,
    /// Its paths in the JSON gateway.
    pub(crate) json_paths: &'static [&'static str],
    pub(crate) needs: Needs,
    pub(crate) read_index: ReadIndex,
    pub(crate) catching_up: CatchingUp,
    pub(crate) quarantined: Quarantined,
    /// Whether a learner serves it.
    pub(crate) is_for_learners: bool,
    /// Whether its errors lose their status codes.
    pub(crate) hides_codes: bool,
}

/// Which sides of a call send more than one message.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Flow {
    Unary,
    ServerStream,
    Bidirectional,
}

/// What a method requires of its caller before its message is examined, as in etcd. It matters only
/// while authentication is enabled.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Needs {
    /// Any client may call it, with a small message.
    Nothing,
    /// The message itself is a login, so the call has no credentials yet.
    Password,
    /// The permission depends on the message or on current state. **The handler must check it**, or
    /// propose a command that carries the user and is authorised when it is applied.
    Later,
    /// The stream opens for any client, and each of its watchers is authorised.
    PerWatcher,
    /// An authenticated user.
    Known,
    /// A user with the role `root`.
    Root,
}

/// Whether [`Needs::Known`] or [`Needs::Root`] is checked after a read index. A lagging member may
/// still know a deleted user, so a method needs that if it causes a change that is not authorised
/// again when it is applied.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum ReadIndex {
    /// Only to confirm a refusal.
    OnRefusal,
    /// Also before the call is allowed.
    Always,
    /// As `Always` while a leader is known. Without one, the change fails at once anyway.
    WithLeader,
}

/// What a call does on a member that has started, but not yet caught up with a leader.
///
/// Such a member's state may be too old to authorise requests. After a crash, it may also be older
/// than what a client has seen, so calls that would show only that state fail.
///
/// | | after a clean stop | while joining | after a crash |
/// |---|---|---|---|
/// | `Waits` | runs | waits | waits |
/// | `AlwaysWaits` | waits | waits | waits |
/// | `Serves` | runs | runs | runs |
/// | `Reads` | runs | waits | runs |
/// | `ListsMembers` | runs | waits, unless the store is empty | runs |
/// | `Inspects` | runs | waits | fails |
/// | `Maintains` | runs | waits | runs |
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum CatchingUp {
    /// The usual case.
    Waits,
    /// A long-lived stream, for which a revoked permission would otherwise last as long as it does.
    AlwaysWaits,
    /// It does not use the store.
    Serves,
    /// A read that may be serializable. Its handler decides after a crash (`kv::before_read`).
    Reads,
    /// The same for the member list, which an empty store takes from the flags.
    ListsMembers,
    /// It shows this member's copy of the store, or its revision.
    Inspects,
    /// It works on this member's files, and shows nothing of them.
    Maintains,
}

/// How a quarantined member, whose state may be wrong, answers a call.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Quarantined {
    /// The handler runs. It fails if it calls the leader.
    Runs,
    /// With etcd's error for a corrupt cluster.
    Corrupt,
    /// With an error whose code makes clients try another member.
    Unhealthy,
}

/// A row with the usual rules. `define_methods!` fills in `method` and `flow`.
const fn row(service: &'static str, name: &'static str, needs: Needs) -> Description {
    Description {
        method: Method::Range,
        service,
        name,
        flow: Flow::Unary,
        json_paths: &[],
        needs,
        read_index: ReadIndex::OnRefusal,
        catching_up: CatchingUp::Waits,
        quarantined: Quarantined::Runs,
        is_for_learners: false,
        hides_codes: false,
    }
}

impl Method {
    /// Finds the method at a gRPC path. The error is a text for the client that names the unknown
    /// part.
    pub(crate) fn of_path(path: &str) -> Result<Method, String> {
        // The most frequent methods are recognised before the search.
        match path {
            "/etcdserverpb.KV/Put" => return Ok(Method::Put),
            "/etcdserverpb.KV/Range" => return Ok(Method::Range),
            _ => {}
        }
        let Some((service, name)) = path.strip_prefix('/').and_then(|path| path.rsplit_once('/'))
        else {
            return Err(format!("malformed method name: {path:?}"));
        };
        let mut known = METHODS.iter().filter(|row| row.service == service).peekable();
        if known.peek().is_none() {
            return Err(format!("unknown service {service}"));
        }
        match known.find(|row| row.name == name) {
            Some(row) => Ok(row.method),
            None => Err(format!("unknown method {name} for service {service}")),
        }
    }

    /// The method's index in [`METHODS`].
    #[must_use]
    pub(crate) fn place(self) -> usize {
        self as usize
    }

    /// The method's description.
    #[must_use]
    pub fn description(self) -> &'static Description {
        &METHODS[self.place()]
    }
}

impl Description {
    /// Offers the method at these paths of the JSON gateway.
    const fn json(self, json_paths: &'static [&'static str]) -> Description {
        Description { json_paths, ..self }
    }

    const fn read_index(self, read_index: ReadIndex) -> Description {
        Description { read_index, ..self }
    }

    const fn catching_up(self, catching_up: CatchingUp) -> Description {
        Description { catching_up, ..self }
    }

    const fn quarantined(self, quarantined: Quarantined) -> Description {
        Description { quarantined, ..self }
    }

    /// Lets a learner serve the method.
    const fn on_learners(self) -> Description {
        Description { is_for_learners: true, ..self }
    }

    /// Turns the status codes of the handler's errors into `Unknown`, except those that make
    /// clients retry. etcd serves locks and elections through an internal client, which drops the
    /// code.
    const fn hiding_codes(self) -> Description {
        Description { hides_codes: true, ..self }
    }

    /// The labels of the method's metrics, as in etcd.
    #[must_use]
    pub(crate) fn labels(&self) -> [(&'static str, &'static str); 3] {
        let kind = match self.flow {
            Flow::Unary => "unary",
            Flow::ServerStream => "server_stream",
            Flow::Bidirectional => "bidi_stream",
        };
        [("grpc_service", self.service), ("grpc_method", self.name), ("grpc_type", kind)]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_method_is_at_its_index_and_is_found_by_its_path() {
        for (place, row) in METHODS.iter().enumerate() {
            assert_eq!(row.method.place(), place, "{}", row.name);
            let path = format!("/{}/{}", row.service, row.name);
            assert_eq!(Method::of_path(&path), Ok(row.method));
        }
    }

    #[test]
    fn errors_name_the_unknown_service_or_method() {
        let error = |path: &str| Method::of_path(path).expect_err("the path is unknown");
        assert_eq!(error("/a.B/C"), "unknown service a.B");
        assert_eq!(error("/etcdserverpb.KV/Fly"), "unknown method Fly for service etcdserverpb.KV");
        assert_eq!(error("Put"), "malformed method name: \"Put\"");
    }
}
