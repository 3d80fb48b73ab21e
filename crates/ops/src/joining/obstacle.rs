//! Why a server without data begins no cluster, and what its operator can do about that.

/// Why a newcomer does not bootstrap a cluster. The texts are for the log, and say what to do.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum Obstacle {
    /// This server is not declared.
    #[error("this server is not among the declared members; add it to them, or stop it")]
    Undeclared,
    /// There is a cluster.
    #[error(
        "the cluster {0:x} exists, and its leader has not admitted this server yet; if this lasts, \
         check that a majority of its members runs and declares this server, and read the leader's \
         log"
    )]
    NotAdmitted(u64),
    /// There is a cluster that can never have a leader again.
    #[error(
        "the cluster {cluster:x} has lost its majority: {} of its {voters} voters have no data \
         ({}); nothing is replaced, because acknowledged writes may be lost; bring their data \
         back, or start the member with the newest log once with --force-new-cluster, and the \
         others will join it (see {guide})",
        .lost.len(), .lost.join(", ")
    )]
    MajorityLost {
        /// Its ID.
        cluster: u64,
        /// The number of its voters.
        voters: usize,
        /// The names of those whose servers are newcomers.
        lost: Vec<String>,
        /// [`Policy::guide`](super::Policy::guide).
        guide: &'static str,
    },
    /// A member of a cluster is in contact with a newcomer.
    #[error(
        "{member} is a member of a cluster that declares {visited}, so no other is bootstrapped; \
         its leader admits servers while a majority of its members runs and declares them"
    )]
    Visited {
        /// The member's name.
        member: String,
        /// The newcomer's name.
        visited: String,
    },
    /// A server gives no answer that counts, and all must.
    #[error(
        "{name} may hold data, and has not said otherwise ({problem}); a cluster is bootstrapped \
         only when every declared member answers that it is empty, so start it, or check its flags; \
         if it has never had data, 'jangada init --data-dir DIRECTORY --without {name}' begins \
         without it"
    )]
    Silent {
        /// Its name.
        name: String,
        /// What has happened instead.
        problem: String,
    },
    /// Too many servers give no answer that counts.
    #[error(
        "no majority of the declared servers answers ({problem}); start them with Jangada, and \
         with the same settings for TLS"
    )]
    NoMajority {
        /// What has happened instead at one of them.
        problem: String,
    },
    /// Too few of the servers that answer have files to move.
    #[error(
        "fewer than a majority of the servers have files to move, so {name} may have writes that \
         they lack ({problem}); start it with Jangada, with an empty directory if its data is \
         lost"
    )]
    TooFewWithFiles {
        /// A server that gives no answer.
        name: String,
        /// What has happened instead.
        problem: String,
    },
    /// Two newcomers declare different members.
    #[error("{0} declares other members than this server; give all the same list")]
    Disagreement(String),
    /// A newcomer has set an earlier member's files aside.
    #[error(
        "no declared server is a member, but {0} keeps the files of an earlier member in \
         'member.former'; they may be the last copy of the data, so move them elsewhere if a new \
         cluster is to be bootstrapped"
    )]
    OldData(String),
    /// The cluster would be empty, which its operator has ruled out.
    #[error(
        "too few of the servers that answer have data, and {name} must never begin an empty \
         cluster; bring the data back, or restore a backup with --restore-from; for a first start, \
         create an empty file 'initialize' beside myid on each server"
    )]
    NeverEmpty {
        /// A server that has that setting.
        name: String,
    },
    /// A server's backup location shows that there was a cluster.
    #[error(
        "the backups that {0} sees show that there was a cluster, so no empty one begins; bring the \
         data back, let this server join that cluster if it still runs, or stop it and restore a \
         backup into a new data directory; to begin anew, keep those backups, and name another \
         location"
    )]
    Backups(String),
    /// A server's backup location has not answered.
    #[error(
        "the backup location of {0} has not answered, and may show that there was a cluster; mount \
         or create it, or read that server's log; if it has never had a backup, 'jangada init \
         --data-dir DIRECTORY --without backups' begins without it"
    )]
    BackupsSilent(String),
    /// Only the operator's order is missing.
    #[error(
        "all declared members are empty; if their data is missing, bring it back or restore a \
         backup; if this is their first start, run 'jangada init' once"
    )]
    NeedsInit,
    /// These initial members are not connected.
    #[error(
        "{} may hold data, and a cluster begins only when every initial member answers that it is \
         empty; start the missing members, or check their flags; if they have never had data, \
         'jangada init --data-dir DIRECTORY --without {}' begins without them",
        .0.join(" and "), .0.join(",")
    )]
    Absent(Vec<String>),
    /// A member of a cluster has met another data directory at this server's address.
    #[error(
        "{claim}, so this server has lost its data, and begins no cluster; bring the data back, or \
         replace its member: jangada member replace, and start it with \
         --initial-cluster-state existing; only if that cluster is gone for good, delete {file}, \
         and restart this server"
    )]
    WasMember {
        /// What that member has said.
        claim: String,
        /// The file in which the server has kept that.
        file: String,
    },
    /// A member of a cluster dials this server's address, and has never met a member there.
    #[error(
        "{0}, so this server begins no cluster of its own; to join that cluster, start it with the \
         flags that 'jangada member add' has printed; otherwise correct the member's address there"
    )]
    Expected(String),
    /// Nothing is wrong: a server that names only itself gives a cluster time to dial it.
    #[error("it listens for a moment, in case a cluster dials it")]
    Listening,
    /// All initial members are connected, and have not elected a leader.
    #[error(
        "all initial members run, and each must agree that there is no cluster yet; if this lasts, \
         'jangada status' shows what the others wait for"
    )]
    Election,
    /// Nothing is wrong: the named server has better data, or as good data and an earlier name.
    #[error("no declared server is a member, and {0} is about to bootstrap the cluster")]
    OtherServerBootstraps(String),
}

impl Obstacle {
    /// Whether a witness knows of a cluster, which no order overrides.
    pub(super) fn shows_cluster(&self) -> bool {
        use Obstacle::{Backups, Expected, MajorityLost, NotAdmitted, OldData, Visited, WasMember};
        matches!(
            self,
            NotAdmitted(_)
                | MajorityLost { .. }
                | Visited { .. }
                | OldData(_)
                | Backups(_)
                | WasMember { .. }
                | Expected(_)
        )
    }
}
