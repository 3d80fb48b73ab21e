//! The flags of members that join automatically (`--initial-cluster-state auto`), and of backups.

use std::path::PathBuf;
use std::time::Duration;

use jangada_ops::backup::{BackupSettings, Location, Moment, Retention};

use super::Scheme;
use super::error::ConfigError;
use super::settings::Settings;
use super::tls::Tls;

/// The shortest interval between backups. Names have milliseconds, and tests need no less.
const BACKUP_INTERVAL_MIN: Duration = Duration::from_secs(1);

/// How a member finds out automatically whether to bootstrap a cluster, to join it, or to replace
/// its former self.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Joining {
    /// The file that declares the members, in place of `--initial-cluster`.
    pub members_file: Option<PathBuf>,
    /// The file with the secret of all members; `None` if their certificates prove who they are.
    pub secret_file: Option<PathBuf>,
    /// The backup, or the directory of backups, from which a new cluster starts.
    pub restore_from: Option<Location>,
    /// The state in that directory.
    pub restore_to: Moment,
    /// Whether `restore_from` may name a file that was not written with the backups' key.
    pub allows_unauthenticated_backup: bool,
    /// Whether that cluster is a standby for `jangada migrate`.
    pub is_standby: bool,
}

/// Rejects the first of `flags` that is set, because it would have no effect.
fn refuse(
    settings: &Settings,
    flags: &[&'static str],
    reason: &'static str,
) -> Result<(), ConfigError> {
    match flags.iter().find(|name| settings.is_changed(name)) {
        Some(name) => Err(ConfigError::Refused { name, source: settings.source(name), reason }),
        None => Ok(()),
    }
}

fn location(
    settings: &Settings,
    name: &'static str,
    parse: fn(&str) -> Result<Location, jangada_ops::backup::BackupError>,
) -> Result<Option<Location>, ConfigError> {
    let text = Some(settings.text(name)).filter(|text| !text.is_empty());
    text.map(parse).transpose().map_err(|error| ConfigError::unusable(name, &error))
}

impl Joining {
    /// `None` unless the state is `auto`.
    pub(super) fn from_settings(
        settings: &Settings,
        tls: &Tls,
    ) -> Result<Option<Joining>, ConfigError> {
        const STATE: &str = "initial-cluster-state";
        if settings.text(STATE) != "auto" {
            let flags = [
                "initial-cluster-file",
                "cluster-secret-file",
                "restore-from",
                "restore-to",
                "restore-standby",
                "allow-unauthenticated-backup",
            ];
            refuse(settings, &flags, "it needs --initial-cluster-state auto")?;
            return Ok(None);
        }
        let reason = "with --initial-cluster-state auto, name the members in --initial-cluster";
        refuse(settings, &["discovery-srv", "discovery-endpoints"], reason)?;
        // The folder of the cluster's own backups is a folder, with or without its last slash.
        let own_backups = location(settings, "backup-url", Location::of_directory)?;
        let restore_from = match location(settings, "restore-from", Location::of_directory)? {
            folder if folder == own_backups => folder,
            _ => location(settings, "restore-from", Location::parse)?,
        };
        let restore_to = settings.text("restore-to").parse::<Moment>();
        let joining = Joining {
            members_file: settings.path("initial-cluster-file"),
            secret_file: settings.path("cluster-secret-file"),
            restore_from,
            restore_to: restore_to.map_err(|error| ConfigError::unusable("restore-to", &error))?,
            allows_unauthenticated_backup: settings.flag("allow-unauthenticated-backup"),
            is_standby: settings.flag("restore-standby"),
        };
        if joining.members_file.is_some() {
            refuse(settings, &["initial-cluster"], "--initial-cluster-file names the members too")?;
        }
        if joining.restore_from.is_none() {
            refuse(
                settings,
                &["restore-to"],
                "name the directory of the backups in --restore-from",
            )?;
            refuse(settings, &["restore-standby"], "name the source's snapshot in --restore-from")?;
        }
        if joining.restore_from.as_ref().and_then(Location::object).is_none() {
            let reason = "it is for one file that --restore-from names";
            refuse(settings, &["allow-unauthenticated-backup"], reason)?;
        }
        let listens = settings.urls("listen-peer-urls");
        let has_certificates = tls.peer.own.is_some()
            && tls.peer.trusted.is_some()
            && listens.iter().all(|url| url.scheme() == Scheme::Https);
        if joining.secret_file.is_none() && !has_certificates {
            let reason = "a server must prove who it is before it replaces a member; give all \
                          members the same --cluster-secret-file, or https peer URLs with \
                          --peer-cert-file and --peer-trusted-ca-file";
            refuse(settings, &[STATE], reason)?;
        }
        Ok(Some(joining))
    }
}

/// Where another program saves snapshots; `None` if none does.
pub(super) fn external_backups(settings: &Settings) -> Result<Option<Location>, ConfigError> {
    location(settings, "external-backup-url", Location::of_directory)
}

/// The schedule of backups; `None` if there is to be none.
pub(super) fn backup(settings: &Settings) -> Result<Option<BackupSettings>, ConfigError> {
    const INCREMENTAL_INTERVAL: &str = "backup-continuous-interval";
    let Some(location) = location(settings, "backup-url", Location::of_directory)? else {
        // An operator who has set these counts on backups.
        let reason = "there are no backups without --backup-url";
        refuse(settings, &["backup-interval", "backup-keep", "backup-keep-daily"], reason)?;
        refuse(settings, &["backup-continuous", INCREMENTAL_INTERVAL], reason)?;
        if settings.text("restore-from").is_empty() {
            refuse(settings, &["backup-key-file"], reason)?;
        }
        return Ok(None);
    };
    for name in ["backup-interval", INCREMENTAL_INTERVAL] {
        if settings.duration(name) < BACKUP_INTERVAL_MIN {
            refuse(settings, &[name], "it must be at least 1s")?;
        }
    }
    let interval = settings.duration("backup-interval");
    let incremental_interval =
        settings.flag("backup-continuous").then(|| settings.duration(INCREMENTAL_INTERVAL));
    if incremental_interval.is_none() {
        refuse(settings, &[INCREMENTAL_INTERVAL], "it needs --backup-continuous")?;
    }
    let count = |name| usize::try_from(settings.integer(name)).expect("the table bounds it");
    let retention = Retention { last: count("backup-keep"), daily: count("backup-keep-daily") };
    Ok(Some(BackupSettings { location, interval, incremental_interval, retention }))
}
