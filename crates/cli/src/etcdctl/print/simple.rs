//! The format `simple`, which is the default.

use std::io::{self, Write};

use jangada_etcd::proto::authpb::Permission;
use jangada_etcd::proto::authpb::permission::Type;
use jangada_etcd::proto::etcdserverpb as pb;
use jangada_etcd::proto::mvccpb::KeyValue;

use super::{Header, Health, Report, lease_text, operations_of, table};
use crate::commands::kv::prefix_end;

pub(super) struct Simple<'a> {
    pub(super) out: &'a mut dyn Write,
    pub(super) is_hex: bool,
}

impl Simple<'_> {
    pub(super) fn report(&mut self, report: &Report<'_>) -> io::Result<()> {
        let cluster = |header: Header| header.unwrap_or_default().cluster_id;
        match *report {
            Report::Get(response) => self.keys(&response.kvs),
            Report::Values(response) => response.kvs.iter().try_for_each(|kv| self.data(&kv.value)),
            Report::Put(response) => {
                self.line("OK")?;
                self.keys(&response.prev_kv)
            }
            Report::Delete(response) => {
                self.line(response.deleted.to_string())?;
                self.keys(&response.prev_kvs)
            }
            Report::Txn(response) => {
                self.line(if response.succeeded { "SUCCESS" } else { "FAILURE" })?;
                operations_of(response).try_for_each(|operation| {
                    self.line("")?;
                    self.report(&operation)
                })
            }
            Report::Watch(response) => response.events.iter().try_for_each(|event| {
                self.line(event.r#type().as_str_name())?;
                self.keys(event.prev_kv.iter().chain(&event.kv))
            }),
            Report::LeaseGrant(pb::LeaseGrantResponse { id, ttl, .. }) => {
                self.line(format!("lease {} granted with TTL({ttl}s)", lease_text(*id)))
            }
            Report::LeaseKeepAlive(pb::LeaseKeepAliveResponse { id, ttl, .. }) => {
                self.line(format!("lease {} keepalived with TTL({ttl})", lease_text(*id)))
            }
            Report::LeaseTimeToLive { response, with_keys } => {
                self.time_to_live(response, with_keys.then_some(&response.keys[..]))
            }
            Report::Leases(response) => {
                self.line(format!("found {} leases", response.leases.len()))?;
                response.leases.iter().try_for_each(|lease| self.line(lease_text(lease.id)))
            }
            Report::MemberAdd(response) => {
                let member = response.member.clone().unwrap_or_default();
                let (id, cluster) = (member.id, cluster(response.header));
                let role = if member.is_learner { " as learner" } else { "" };
                self.line(format!("Member {id:16x} added{role} to cluster {cluster:16x}"))
            }
            Report::MemberChange { response, id, verb } => self
                .line(format!("Member {id:16x} {verb} cluster {:16x}", cluster(response.header))),
            Report::MoveLeader { from, to, .. } => {
                self.line(format!("Leadership transferred from {from:x} to {to:x}"))
            }
            Report::Downgrade { response, action } => self
                .line(format!("Downgrade {action} success, cluster version {}", response.version)),
            Report::Alarms(response) => {
                response.alarms.iter().try_for_each(|alarm| self.alarm(alarm))
            }
            Report::EndpointHealth(all) => all.iter().try_for_each(|health| self.health(health)),
            Report::AuthStatus(response) => {
                self.line(format!("Authentication Status: {}", response.enabled))?;
                self.line(format!("AuthRevision: {}", response.auth_revision))
            }
            Report::Role { response, name } => self.role(name, &response.perm),
            Report::Roles(response) => response.roles.iter().try_for_each(|role| self.line(role)),
            Report::User { response, name } => {
                let roles: String = response.roles.iter().map(|role| format!(" {role}")).collect();
                self.line(format!("User: {name}\nRoles:{roles}"))
            }
            Report::Users(response) => response.users.iter().try_for_each(|user| self.line(user)),
            Report::Done { description, .. } => self.line(description),
            Report::MemberList(_)
            | Report::EndpointStatus(_)
            | Report::EndpointHashKv(_)
            | Report::SnapshotStatus { .. } => {
                let (_, rows) = table::cells(report).expect("these reports are tables");
                rows.iter().try_for_each(|row| self.line(row.join(", ")))
            }
        }
    }

    fn line(&mut self, text: impl AsRef<[u8]>) -> io::Result<()> {
        self.out.write_all(text.as_ref())?;
        self.out.write_all(b"\n")
    }

    /// A key or a value.
    fn data(&mut self, bytes: &[u8]) -> io::Result<()> {
        if !self.is_hex {
            return self.line(bytes);
        }
        bytes.iter().try_for_each(|byte| write!(self.out, "\\x{byte:02x}"))?;
        self.line("")
    }

    fn keys<'a>(&mut self, kvs: impl IntoIterator<Item = &'a KeyValue>) -> io::Result<()> {
        kvs.into_iter().flat_map(|kv| [&kv.key, &kv.value]).try_for_each(|bytes| self.data(bytes))
    }

    fn time_to_live(
        &mut self,
        response: &pb::LeaseTimeToLiveResponse,
        keys: Option<&[bytes::Bytes]>,
    ) -> io::Result<()> {
        let (id, granted, remaining) =
            (lease_text(response.id), response.granted_ttl, response.ttl);
        if granted == 0 && remaining == -1 {
            return self.line(format!("lease {id} already expired"));
        }
        write!(self.out, "lease {id} granted with TTL({granted}s), remaining({remaining}s)")?;
        let Some(keys) = keys else { return self.line("") };
        self.line([&b", attached keys(["[..], &keys.join(&b' '), b"])"].concat())
    }

    /// Protobuf's text format, which omits zeros.
    fn alarm(&mut self, alarm: &pb::AlarmMember) -> io::Result<()> {
        let member = (alarm.member_id != 0).then(|| format!("memberID:{}", alarm.member_id));
        let kind = (alarm.alarm != 0).then(|| format!("alarm:{}", alarm.alarm().as_str_name()));
        self.line(member.into_iter().chain(kind).collect::<Vec<_>>().join(" "))
    }

    fn health(&mut self, health: &Health) -> io::Result<()> {
        let Health { endpoint, error, .. } = health;
        if error.is_empty() {
            let took = health.took_text();
            let verdict = "is healthy: successfully committed proposal";
            return self.line(format!("{endpoint} {verdict}: took = {took}"));
        }
        self.out.flush()?;
        tell!("{endpoint} is unhealthy: failed to commit proposal: {error}");
        Ok(())
    }

    fn role(&mut self, name: &str, permissions: &[Permission]) -> io::Result<()> {
        self.line(format!("Role {name}"))?;
        for (heading, excluded) in [("KV Read:", Type::Write), ("KV Write:", Type::Read)] {
            self.line(heading)?;
            if name == "root" && permissions.is_empty() {
                self.line("\t[, <open ended>")?;
            }
            for permission in
                permissions.iter().filter(|permission| permission.perm_type() != excluded)
            {
                self.out.write_all(b"\t")?;
                self.line(permitted_keys(permission))?;
            }
        }
        Ok(())
    }
}

fn permitted_keys(Permission { key, range_end, .. }: &Permission) -> Vec<u8> {
    if range_end.is_empty() {
        return key.to_vec();
    }
    let mut text = super::range_text(key, range_end);
    if !key.is_empty() && prefix_end(key).unwrap_or(vec![0]) == *range_end {
        text.extend([&b" (prefix "[..], key, b")"].concat());
    }
    text
}
