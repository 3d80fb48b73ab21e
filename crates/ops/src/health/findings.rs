//! Checks the members' health against the production checklist. Sans-I/O.

use std::collections::BTreeSet;

use serde::Serialize;

use super::Health;
use crate::overview::{BackupReport, TestOutcome};

/// The share of the quota from which the store counts as nearly full, as in the alert.
const QUOTA_PERCENT_MAX: u64 = 80;

/// A disk needs three times the quota, and this much for the log (`docs/operating/sizing.md`).
const LOG_BYTES: u64 = 640 << 20;

/// A mean sync of more than this slows every write noticeably. Ordinary disks take a hundredth.
const SYNC_MS_MAX: f64 = 100.0;

/// A certificate must be valid for this many more days, as in the warning of the log.
const CERTIFICATE_DAYS_MIN: i64 = 30;

const DAY_SECONDS: i64 = 24 * 60 * 60;

/// How long a new cluster may take for its first verified backup.
const FIRST_BACKUP_MS: u64 = 10 * 60 * 1000;

/// Something that an operator should mend.
#[derive(Clone, PartialEq, Eq, Debug, Serialize)]
pub struct Finding {
    /// The point of the checklist, such as `disks`.
    pub check: &'static str,
    /// The members that it concerns; none if it concerns the whole cluster.
    pub members: Vec<String>,
    /// What is wrong.
    pub problem: String,
    /// What to do.
    pub remedy: &'static str,
}

/// Returns the findings about the members that have answered. Equal findings of several members
/// stand once.
#[must_use]
pub fn findings(members: &[Health]) -> Vec<Finding> {
    let mut found = Findings::default();
    if let Some(best) = members.iter().max_by_key(|member| member.report.applied) {
        found.of_voters(best);
        found.of_versions(members);
        found.of_store(best, members);
    }
    for member in members {
        found.member = Some(member.name.clone());
        found.of_state(member);
        found.of_disk(member);
        found.of_security(member);
        found.of_backups(member);
    }
    found.all
}

#[derive(Default)]
struct Findings {
    all: Vec<Finding>,
    /// The member that is being checked, if any.
    member: Option<String>,
}

impl Findings {
    fn add(&mut self, check: &'static str, problem: impl Into<String>, remedy: &'static str) {
        let (problem, member) = (problem.into(), self.member.clone());
        match self.all.iter_mut().find(|known| known.problem == problem) {
            Some(known) => known.members.extend(member),
            None => {
                self.all.push(Finding { check, members: Vec::from_iter(member), problem, remedy })
            }
        }
    }

    fn of_voters(&mut self, Health { voters, learners, .. }: &Health) {
        let count = voters.len();
        if count < 3 {
            let problem = format!("with {count} of them, the loss of one voter stops the cluster");
            self.add("voters", problem, "Run three or five voters.");
        } else if count.is_multiple_of(2) {
            let problem = format!("{count} voters outlast no more failures than {}", count - 1);
            self.add("voters", problem, "Add a voter, or remove one.");
        }
        if !learners.is_empty() {
            let problem = format!("these members do not vote: {}", learners.join(", "));
            let remedy =
                "A new member votes once it has caught up. Otherwise promote or remove it.";
            self.add("voters", problem, remedy);
        }
    }

    fn of_versions(&mut self, members: &[Health]) {
        let versions: BTreeSet<&str> = members.iter().map(|one| &*one.report.version).collect();
        if versions.len() > 1 {
            let problem = format!("the members run {}", Vec::from_iter(versions).join(" and "));
            self.add("versions", problem, "Finish the upgrade, or go back. See 'jangada status'.");
        }
        let holders: Vec<&str> =
            members.iter().filter(|one| one.holds_version).map(|one| &*one.name).collect();
        if !holders.is_empty() {
            let problem = format!("the cluster version is held by {}", holders.join(", "));
            let remedy = "During an upgrade, give --hold-cluster-version to every upgraded member. \
                          Afterwards, restart each without it.";
            self.add("versions", problem, remedy);
        }
    }

    /// Checks the replicated state, as the member `best` has it.
    fn of_store(&mut self, best: &Health, members: &[Health]) {
        for alarm in &best.alarms {
            let remedy = "For NOSPACE, find the cause with 'jangada du', delete and compact. For \
                          CORRUPT, read that member's log.";
            self.add("alarms", alarm, remedy);
        }
        let (used, quota) = (best.report.load.store_bytes, best.report.quota_bytes);
        if quota > 0 && used > quota / 100 * QUOTA_PERCENT_MAX {
            let problem =
                format!("the store uses {} % of its quota", used.saturating_mul(100) / quota);
            let remedy =
                "See 'jangada du'. Delete keys and compact, or raise --quota-backend-bytes.";
            self.add("quota", problem, remedy);
        }

        // Only the leader compacts, so each member needs the flag. Kubernetes compacts by itself.
        let compacting = members.iter().filter(|member| member.protections.compacts).count();
        let remedy = "Give every member --auto-compaction-retention, such as 1h.";
        if compacting == 0 && !best.was_compacted {
            self.add("compaction", "nothing compacts the history, so the store only grows", remedy);
        } else if 0 < compacting && compacting < members.len() {
            self.add("compaction", "only some members compact the history when they lead", remedy);
        }
        if !best.has_authentication {
            let problem = "authentication is off, so every client may read and change everything";
            let remedy = "Create users, and run 'jangada auth enable'.";
            self.add("authentication", problem, remedy);
        }
    }

    fn of_state(&mut self, Health { report, can_serve, .. }: &Health) {
        if report.is_quarantined {
            let remedy = "Its peers repair it. If that does not end, read its log.";
            self.add("members", "its state differs from that of the others", remedy);
        } else if !can_serve {
            let remedy = "Start the missing members, and check the network between the peer ports.";
            self.add("members", "it has no leader, or cannot serve with it", remedy);
        }
        if report.is_memory_full {
            let remedy = "See 'jangada du'. Delete keys and compact, or give it more memory.";
            self.add("members", "the index of keys has filled its memory", remedy);
        }
        for notice in report.notices.iter().filter(|notice| notice.needs_an_operator()) {
            let problem = match notice.kind {
                None => format!("the members differ from the declared ones: {}", notice.text),
                Some(_) => notice.text.clone(),
            };
            self.add("members", problem, "See 'jangada events', and the log of the member named.");
        }
        if let Some(offset_ms) = report.stray_clock_ms {
            let problem =
                format!("its clock is {:+.1} s off the majority's", offset_ms as f64 / 1e3);
            self.add("clocks", problem, "Check its time service, such as chrony.");
        }
    }

    fn of_disk(&mut self, Health { report, free_bytes, sync_mean_ms, .. }: &Health) {
        let needed = report.quota_bytes.saturating_mul(3).saturating_add(LOG_BYTES);
        let room = free_bytes.map(|free| free + report.store_file_bytes + report.log_bytes);
        if report.is_disk_full {
            self.add("disks", "its disk is full", "Free some space. It then catches up.");
        } else if room.is_some_and(|room| room < needed) {
            let gigabytes = needed as f64 / 1e9;
            let problem = format!("its disk lacks the {gigabytes:.1} GB that a full store needs");
            self.add("disks", problem, "Give it a larger disk, or lower --quota-backend-bytes.");
        }
        if *sync_mean_ms > SYNC_MS_MAX {
            let problem = format!("a sync of its log takes {sync_mean_ms:.0} ms on average");
            self.add("disks", problem, "Give it a faster disk, or one of its own.");
        }
    }

    fn of_security(&mut self, Health { protections, certificates, .. }: &Health) {
        if !protections.has_client_tls {
            let remedy = "Use https:// in --listen-client-urls, with --cert-file and --key-file.";
            self.add("tls", "it serves other machines without TLS", remedy);
        }
        if !protections.has_peer_certificates {
            let remedy =
                "Use https:// for peers, with --peer-cert-file and --peer-trusted-ca-file.";
            self.add("tls", "it accepts peers without a certificate", remedy);
        }

        let remedy = "Renew it, as with 'jangada setup renew'. Members reload their files.";
        for (flag, found) in certificates {
            // A bundle may keep an expired authority beside its successor.
            let left = found.iter().map(|certificate| certificate.left_s);
            let left_s = if flag.contains("trusted") { left.max() } else { left.min() };
            match left_s.map(|seconds| seconds.div_euclid(DAY_SECONDS)) {
                None => {
                    let remedy = "Restore the file, and check its owner, before a restart.";
                    self.add("certificates", format!("it cannot read its --{flag}"), remedy);
                }
                Some(..0) => self.add("certificates", format!("its --{flag} has expired"), remedy),
                Some(days @ ..CERTIFICATE_DAYS_MIN) => {
                    self.add(
                        "certificates",
                        format!("its --{flag} expires in {days} days"),
                        remedy,
                    );
                }
                Some(_) => {}
            }
        }
    }

    fn of_backups(&mut self, Health { report, protections, .. }: &Health) {
        let Some(backup) = &report.backup else {
            let problem = match protections.has_external_backups {
                true => "it neither makes nor verifies backups, and cannot see those of a timer",
                false => "it makes no backups",
            };
            return self.add("backups", problem, "Give every member --backup-url.");
        };
        let BackupReport { age_ms, interval_ms, bytes, test_outcome, .. } = *backup;
        let age_max_ms = if bytes.is_some() { 2 * interval_ms } else { FIRST_BACKUP_MS };

        let read_logs = "The members' logs say why.";
        let checks = [
            (
                backup.is_failing,
                "it cannot use the location of the backups",
                "Check --backup-url, the credentials and the free space.",
            ),
            (
                backup.has_wrong_key,
                "it has another key than the backups",
                "Give all members the same --backup-key-file.",
            ),
            (
                backup.is_damaged,
                "a backup is missing or damaged",
                "Find out what changes the location. The log names the object.",
            ),
            (age_ms > age_max_ms, "no recent backup has been verified", read_logs),
            (
                test_outcome == Some(TestOutcome::Failed),
                "its test of a restore has failed",
                read_logs,
            ),
            (
                test_outcome == Some(TestOutcome::Skipped),
                "it lacks the room to test a restore",
                "Give it more disk space or memory.",
            ),
            (
                backup.other_timelines > 0,
                "another cluster has backups in the same location",
                "Give each cluster a location of its own.",
            ),
            (
                !protections.encrypts_backups,
                "its backups are not encrypted",
                "Give every member --backup-key-file.",
            ),
        ];
        for (_, problem, remedy) in checks.into_iter().filter(|(is_wrong, ..)| *is_wrong) {
            self.add("backups", problem, remedy);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::{CertificateSummary, Protections};
    use super::*;
    use crate::overview::Report;

    fn healthy(name: &str) -> Health {
        let backup = BackupReport { interval_ms: 3_600_000, bytes: Some(1), ..Default::default() };
        let certificate = CertificateSummary { serial: "1".into(), left_s: 99 * DAY_SECONDS };
        Health {
            name: name.into(),
            report: Report { quota_bytes: 1 << 30, backup: Some(backup), ..Report::default() },
            can_serve: true,
            voters: ["a", "b", "c"].map(String::from).into(),
            has_authentication: true,
            protections: Protections {
                has_client_tls: true,
                has_peer_certificates: true,
                compacts: true,
                encrypts_backups: true,
                has_external_backups: false,
            },
            free_bytes: Some(4 << 30),
            certificates: [("cert-file".to_owned(), vec![certificate])].into(),
            ..Health::default()
        }
    }

    /// Spoils the member `c`, and expects one finding.
    #[track_caller]
    fn check(spoil: impl Fn(&mut Health), check: &str, problem: &str) {
        let mut members = ["a", "b", "c"].map(healthy);
        spoil(&mut members[2]);
        let found = findings(&members);
        assert!(
            matches!(&*found, [one] if one.check == check && one.problem.contains(problem)),
            "{found:?}"
        );
    }

    fn backup(health: &mut Health) -> &mut BackupReport {
        health.report.backup.as_mut().unwrap()
    }

    #[test]
    fn each_fault_gives_one_finding() {
        assert_eq!(findings(&["a", "b", "c"].map(healthy)), []);
        check(|c| c.voters.truncate(1), "voters", "with 1");
        check(|c| c.voters.push("d".into()), "voters", "4 voters");
        check(|c| c.report.version = "9".into(), "versions", "and 9");
        check(|c| c.holds_version = true, "versions", "held by c");
        check(|c| c.report.stray_clock_ms = Some(-2500), "clocks", "-2.5 s");
        check(|c| c.free_bytes = Some(1 << 30), "disks", "3.9 GB");
        check(|c| c.sync_mean_ms = 400.0, "disks", "400 ms");
        check(|c| c.report.load.store_bytes = 900 << 20, "quota", "87 %");
        check(|c| c.protections.compacts = false, "compaction", "only some");
        check(|c| c.has_authentication = false, "authentication", "is off");
        check(|c| c.report.backup = None, "backups", "no backups");
        check(|c| backup(c).age_ms = 9_000_000, "backups", "no recent");
        check(|c| backup(c).test_outcome = Some(TestOutcome::Failed), "backups", "has failed");
        for (left_s, problem) in [(-1, "has expired"), (DAY_SECONDS * 5 / 2, "in 2 days")] {
            let expire = |c: &mut Health| {
                c.certificates.values_mut().flatten().for_each(|one| one.left_s = left_s)
            };
            check(expire, "certificates", problem);
        }
    }

    #[test]
    fn a_finding_of_several_members_stands_once() {
        let members =
            ["a", "b", "c"].map(|name| Health { can_serve: name == "b", ..healthy(name) });
        let found: Vec<_> = findings(&members).into_iter().map(|finding| finding.members).collect();
        assert_eq!(found, [["a", "c"]]);
    }
}
