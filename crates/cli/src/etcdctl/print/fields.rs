//! The format `fields`: one line `"Name" : value` for each field.

use std::fmt::Display;
use std::io::{self, Write};

use jangada_etcd::proto::etcdserverpb as pb;
use jangada_etcd::proto::mvccpb::KeyValue;

use super::{Header, Report, Unprinted, lease_text, operations_of};
use crate::go;

pub(super) struct Fields<'a> {
    pub(super) out: &'a mut dyn Write,
    pub(super) is_hex: bool,
}

impl Fields<'_> {
    pub(super) fn report(&mut self, report: &Report<'_>) -> Result<(), Unprinted> {
        match *report {
            Report::Get(response) | Report::Values(response) => {
                self.header(response.header)?;
                self.keys("", &response.kvs)?;
                self.field("More", response.more)?;
                self.field("Count", response.count)?;
            }
            Report::Put(response) => {
                self.header(response.header)?;
                self.keys("Prev", &response.prev_kv)?;
            }
            Report::Delete(response) => {
                self.header(response.header)?;
                self.field("Deleted", response.deleted)?;
                self.keys("Prev", &response.prev_kvs)?;
            }
            Report::Txn(response) => {
                self.header(response.header)?;
                self.field("Succeeded", response.succeeded)?;
                operations_of(response).try_for_each(|operation| self.report(&operation))?;
            }
            Report::Watch(response) => {
                self.header(response.header)?;
                for event in &response.events {
                    self.field("Type", event.r#type().as_str_name())?;
                    self.keys("Prev", &event.prev_kv)?;
                    self.keys("", &event.kv)?;
                }
            }
            Report::LeaseGrant(response) => {
                self.lease(response.header, response.id, response.ttl)?
            }
            Report::LeaseKeepAlive(response) => {
                self.lease(response.header, response.id, response.ttl)?;
            }
            Report::LeaseTimeToLive { response, .. } => {
                self.lease(response.header, response.id, response.ttl)?;
                self.field("GrantedTTL", response.granted_ttl)?;
                response.keys.iter().try_for_each(|key| self.quoted("Key", key))?;
            }
            Report::Leases(response) => {
                self.header(response.header)?;
                response.leases.iter().try_for_each(|lease| self.lease_id("ID", lease.id))?;
            }
            Report::MemberList(response) => {
                self.header(response.header)?;
                response.members.iter().try_for_each(|member| self.member(member))?;
            }
            Report::Alarms(response) => {
                self.header(response.header)?;
                for alarm in &response.alarms {
                    self.id("MemberID", alarm.member_id)?;
                    self.field("AlarmType", alarm.alarm().as_str_name())?;
                    writeln!(self.out)?;
                }
            }
            Report::EndpointHealth(all) => {
                for health in all {
                    self.quoted("Endpoint", &health.endpoint)?;
                    self.field("Health", health.error.is_empty())?;
                    self.field("Took", health.took_text())?;
                    self.field("Error", &health.error)?;
                    writeln!(self.out)?;
                }
            }
            Report::EndpointStatus(all) => {
                all.iter().try_for_each(|(endpoint, status)| self.status(endpoint, status))?;
            }
            Report::EndpointHashKv(all) => {
                for (endpoint, response) in all {
                    self.header(response.header)?;
                    self.quoted("Endpoint", endpoint)?;
                    self.field("Hash", response.hash)?;
                    self.field("HashRevision", response.hash_revision)?;
                    writeln!(self.out)?;
                }
            }
            Report::Role { response, .. } => {
                self.header(response.header)?;
                for permission in &response.perm {
                    // The second space is etcdctl's.
                    self.field("PermType", format!(" {}", permission.perm_type().as_str_name()))?;
                    self.quoted("Key", &permission.key)?;
                    self.quoted("RangeEnd", &permission.range_end)?;
                }
            }
            Report::Roles(response) => {
                self.header(response.header)?;
                let roles =
                    response.roles.iter().map(|role| format!(" {}", go::quote(role.as_bytes())));
                writeln!(self.out, "\"Roles\" :{}", roles.collect::<String>())?;
            }
            Report::Done { header, .. } => self.header(header)?,
            Report::SnapshotStatus { status, keys } => {
                self.field("Hash", status.hash)?;
                self.field("Revision", status.revision)?;
                self.field("Keys", keys)?;
                self.field("Size", status.total_bytes)?;
                self.field("Version", &status.storage_version)?;
            }
            Report::MemberAdd(_)
            | Report::MemberChange { .. }
            | Report::MoveLeader { .. }
            | Report::Downgrade { .. }
            | Report::AuthStatus(_)
            | Report::User { .. }
            | Report::Users(_) => return Err(Unprinted::Unsupported),
        }
        Ok(())
    }

    fn field(&mut self, name: &str, value: impl Display) -> io::Result<()> {
        writeln!(self.out, "\"{name}\" : {value}")
    }

    fn quoted(&mut self, name: &str, value: impl AsRef<[u8]>) -> io::Result<()> {
        self.field(name, go::quote(value.as_ref()))
    }

    /// The ID of a cluster or of a member.
    fn id(&mut self, name: &str, id: u64) -> io::Result<()> {
        if self.is_hex { self.field(name, format!("{id:x}")) } else { self.field(name, id) }
    }

    fn lease_id(&mut self, name: &str, id: i64) -> io::Result<()> {
        if self.is_hex { self.field(name, lease_text(id)) } else { self.field(name, id) }
    }

    fn header(&mut self, header: Header) -> io::Result<()> {
        let header = header.unwrap_or_default();
        self.id("ClusterID", header.cluster_id)?;
        self.id("MemberID", header.member_id)?;
        if header.revision > 0 {
            self.field("Revision", header.revision)?;
        }
        self.field("RaftTerm", header.raft_term)
    }

    fn keys<'a>(
        &mut self,
        prefix: &str,
        kvs: impl IntoIterator<Item = &'a KeyValue>,
    ) -> io::Result<()> {
        for kv in kvs {
            self.quoted(&format!("{prefix}Key"), &kv.key)?;
            self.field(&format!("{prefix}CreateRevision"), kv.create_revision)?;
            self.field(&format!("{prefix}ModRevision"), kv.mod_revision)?;
            self.field(&format!("{prefix}Version"), kv.version)?;
            self.quoted(&format!("{prefix}Value"), &kv.value)?;
            self.lease_id(&format!("{prefix}Lease"), kv.lease)?;
        }
        Ok(())
    }

    fn lease(&mut self, header: Header, id: i64, ttl: i64) -> io::Result<()> {
        self.header(header)?;
        self.lease_id("ID", id)?;
        self.field("TTL", ttl)
    }

    fn member(&mut self, member: &pb::Member) -> io::Result<()> {
        self.id("ID", member.id)?;
        self.quoted("Name", &member.name)?;
        member.peer_ur_ls.iter().try_for_each(|url| self.quoted("PeerURL", url))?;
        member.client_ur_ls.iter().try_for_each(|url| self.quoted("ClientURL", url))?;
        self.field("IsLearner", member.is_learner)?;
        writeln!(self.out)
    }

    fn status(&mut self, endpoint: &str, status: &pb::StatusResponse) -> io::Result<()> {
        let downgrade = status.downgrade_info.clone().unwrap_or_default();
        self.header(status.header)?;
        self.quoted("Version", &status.version)?;
        self.quoted("StorageVersion", &status.storage_version)?;
        self.field("DBSize", status.db_size)?;
        self.field("DBSizeInUse", status.db_size_in_use)?;
        self.field("DBSizeQuota", status.db_size_quota)?;
        self.field("Leader", status.leader)?;
        self.field("IsLearner", status.is_learner)?;
        self.field("RaftIndex", status.raft_index)?;
        self.field("RaftAppliedIndex", status.raft_applied_index)?;
        self.field("Errors", format!("[{}]", status.errors.join(" ")))?;
        self.quoted("Endpoint", endpoint)?;
        self.quoted("DowngradeTargetVersion", &downgrade.target_version)?;
        self.field("DowngradeEnabled", downgrade.enabled)?;
        writeln!(self.out)
    }
}
