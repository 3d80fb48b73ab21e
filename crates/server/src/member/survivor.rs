//! A stopped member that may have to continue alone, for `jangada recover`.
//!
//! Looking at the member opens its files as a start does, and changes nothing that they hold.

use std::collections::BTreeMap;
use std::net::{TcpStream, ToSocketAddrs};
use std::os::unix::fs::MetadataExt;
use std::time::Duration;

use jangada::driver::AppliedState;
use jangada::identity::{Force, force_single_member};
use jangada::raw::NodeError;
use jangada_entry::EntryType;
use jangada_kv::{Command, ReadHandle};
use jangada_net::{Presence, host_port, presence};
use jangada_ops::backup::{Lineage, Moment, Repository, RestorePlan, Survivor};
use jangada_ops::life_cycle::LocalFiles;
use jangada_ops::revisions::RevisionScale;
use jangada_ops::timestamp::unix_ms;
use jangada_raft::{LogId, NodeId};
use jangada_wal::{FileDisk, LastApplied, Overlay, Recovered, Wal};

use super::{RunError, from_backups, machine, open_record};
use crate::config::{ClusterId, Config, ConfigError, Directories};

/// How much of the log is read at a time.
const READ_BYTES: u64 = 4 << 20;

/// How long a probe waits for another member. A running one answers at once.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);

/// A member of the cluster that has lost its quorum.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct FormerMember {
    /// Its ID.
    pub id: u64,
    /// Its name, or its ID in hexadecimal if it has never started.
    pub name: String,
    /// Its peer URLs.
    pub peer_urls: Vec<String>,
    /// Whether it votes.
    pub is_voter: bool,
}

/// A member's data directory, which is locked for as long as this exists.
pub struct StoppedMember {
    config: Config,
    log: OpenLog,
    directories: Directories,
}

impl std::fmt::Debug for StoppedMember {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("StoppedMember").field("data_dir", &self.config.data_dir).finish()
    }
}

/// A log, and what its member will know once it has applied all of it.
pub(super) struct OpenLog {
    wal: Wal<FileDisk>,
    recovered: Recovered,
    applied_state: AppliedState,
    names: BTreeMap<u64, String>,
    pub(super) survivor: Survivor,
}

impl OpenLog {
    /// Opens the log in `disk`, which continues `store` from the encoded `applied_state`.
    pub(super) fn open(
        config: &Config,
        disk: &FileDisk,
        store: &ReadHandle,
        applied_state: Option<&[u8]>,
    ) -> Result<OpenLog, RunError> {
        let applied_state = applied_state.map(AppliedState::decode).transpose();
        let applied_state = applied_state.map_err(NodeError::from)?.unwrap_or_default();
        let AppliedState { applied, mut time_ms, .. } = applied_state;
        let configuration = applied_state.membership.configuration().clone();
        let last_applied = LastApplied { applied, configuration };
        let (mut wal, recovered) =
            Wal::open_with_progress(disk.clone(), Default::default(), &last_applied)
                .map_err(|error| NodeError::Log { directory: config.wal_dir.clone(), error })?;
        wal.record_newest();

        // After a crash, the store lacks the last seconds. The names and the lineage may be there.
        let members = store.read().members();
        let mut names = BTreeMap::from_iter(members.iter().map(|it| (it.id, it.name.clone())));
        let mut lineage = store.read().lineage();
        let mut next = applied.index.max(recovered.range.prev.index).next();
        let last = recovered.range.last;
        // A forced recovery refuses a corrupted log, and says why.
        while next <= last && recovered.faulty.is_empty() {
            for entry in wal.read(next, last, READ_BYTES).map_err(NodeError::Read)? {
                let header = entry.header();
                (next, time_ms) = (header.log_id.index.next(), header.time_ms);
                if header.kind != EntryType::Command {
                    continue;
                }
                match Command::decode(&entry.payload().to_vec().into(), header.version) {
                    Ok(Command::Member(member)) => drop(names.insert(member.id, member.name)),
                    Ok(Command::Lineage { expected, lineage: new }) if expected == lineage => {
                        lineage = new;
                    }
                    _ => {}
                }
            }
        }

        let lineage = Lineage::decode(&lineage).map_err(std::io::Error::from)?;
        let cluster = recovered.identity.cluster;
        let survivor = Survivor { cluster, lineage, last: Some(last.0), time_ms };
        Ok(OpenLog { wal, recovered, applied_state, names, survivor })
    }
}

impl StoppedMember {
    /// Opens the data directory of `config`.
    ///
    /// # Errors
    /// It holds no member, belongs to another user, is in use, or is corrupted.
    pub fn open(config: &Config) -> Result<StoppedMember, RunError> {
        let Ok(store_file) = config.store_file().metadata() else {
            return Err(unusable(config, "it holds no member's data, or you may not read it"));
        };
        if store_file.uid() != rustix::process::geteuid().as_raw() {
            let problem = "it belongs to another user, whose server could not read what this \
                           command writes; run the command as that user";
            return Err(unusable(config, problem));
        }
        if !config.wal_dir.exists() {
            return Err(unusable(config, "it has no log; name the server's --wal-dir"));
        }
        let directories = config.open_directories()?;
        config.check_restored()?;
        // Opening the store would delete the files that the older copy does not use.
        if Overlay::find(&directories.log)?.is_some() {
            let problem = "an older copy was copied over it; start and stop its server once";
            return Err(unusable(config, problem));
        }

        let store = machine::open_store(&config.store_file(), jangada_kv::Options::DEFAULT)?;
        let applied_state = store.recovered();
        let log =
            OpenLog::open(config, &directories.log, &store.reader(), applied_state.as_deref())?;
        Ok(StoppedMember { config: config.clone(), log, directories })
    }

    /// What its backups are compared with.
    #[must_use]
    pub fn survivor(&self) -> &Survivor {
        &self.log.survivor
    }

    /// Its last entry.
    #[must_use]
    pub fn last(&self) -> LogId {
        self.log.recovered.range.last_log_id()
    }

    /// This member, as its own log lists it.
    #[must_use]
    pub fn own(&self) -> FormerMember {
        self.member(NodeId(self.log.recovered.identity.member))
    }

    /// All members that its log lists.
    #[must_use]
    pub fn members(&self) -> Vec<FormerMember> {
        let mut ids = Vec::from_iter(self.log.recovered.configuration.members());
        ids.sort_unstable();
        ids.dedup();
        ids.into_iter().map(|id| self.member(id)).collect()
    }

    fn member(&self, id: NodeId) -> FormerMember {
        let configuration = &self.log.recovered.configuration;
        let name = self.log.names.get(&id.0).filter(|name| !name.is_empty());
        FormerMember {
            id: id.0,
            name: name.cloned().unwrap_or_else(|| id.to_string()),
            peer_urls: configuration.addresses.get(&id).cloned().unwrap_or_default(),
            is_voter: configuration.is_voter(id),
        }
    }

    /// A peer URL of `member` at which a process listens that may be of this cluster. Without the
    /// peers' certificates, nothing more can be told of a port with TLS.
    #[must_use]
    pub fn answering_url<'a>(&self, member: &'a FormerMember) -> Option<&'a String> {
        let cluster = self.survivor().cluster;
        member.peer_urls.iter().find(|url| match presence(url, None, PROBE_TIMEOUT) {
            Presence::Member(other) => other == cluster,
            Presence::Silent => true,
            Presence::Absent => {
                let mut sockets = host_port(url).to_socket_addrs().into_iter().flatten();
                sockets.any(|socket| TcpStream::connect_timeout(&socket, PROBE_TIMEOUT).is_ok())
            }
        })
    }

    /// Makes this member the only one, with all that its log holds. The new history begins above
    /// `revision_max`, whatever the clock says.
    ///
    /// # Errors
    /// The member is corrupted, quarantined or removed, or its disk fails.
    pub fn force(mut self, revision_max: u64) -> Result<(), RunError> {
        let OpenLog { wal, recovered, applied_state, .. } = &mut self.log;
        let config = Config { force_new_cluster: true, ..self.config };
        let record = open_record(&config, &self.directories.log, true)?;
        let own = NodeId(recovered.identity.member);
        let force = Force { own, addresses: &[], clock_ms: unix_ms() };
        let check = |_: &_, _| Ok(RevisionScale::STORE.time_above(revision_max));
        force_single_member(force, wal, recovered, applied_state, check)
            .map_err(NodeError::Force)?;
        wal.record_newest();

        // No peer is left that could hold more than a directory which one has taken for a clone.
        Ok(record.update(|state| state.boots.copy_seen_by = None)?)
    }

    /// Replaces this member by the only member of a cluster that is restored from `repository`. Its
    /// files are set aside once the restore has succeeded.
    ///
    /// # Errors
    /// The restore fails, or the files of an earlier member are in the way.
    pub fn restore(self, repository: &Repository) -> Result<RestorePlan, RunError> {
        if self.config.directory(LocalFiles)?.has_former() {
            let problem = "member.former holds the files of an earlier member; move it away first";
            return Err(unusable(&self.config, problem));
        }
        let FormerMember { name, peer_urls, .. } = self.own();
        let mut config = Config { name, ..self.config.clone() };
        config.advertise_peer_urls = peer_urls.iter().filter_map(|url| url.parse().ok()).collect();
        let mut config = from_backups::alone(&config, &peer_urls)?;
        // The server's flags go on naming all former members, and it refuses such flags for a
        // cluster whose ID follows from one member alone.
        config.initial.id = ClusterId(!config.initial.id.0);

        let staged = from_backups::stage(&config, repository, Moment::Newest, false);
        let staged = staged.map_err(RunError::Restore)?;
        let staged = staged.ok_or_else(|| RunError::Restore("the backups have gone".into()))?;
        staged.directory.set_aside()?;
        staged.install()?;
        Ok(staged.plan)
    }
}

fn unusable(config: &Config, problem: &str) -> RunError {
    let (path, problem) = (config.data_dir.clone(), problem.to_owned());
    ConfigError::Directory { name: "data-dir", path, problem }.into()
}
