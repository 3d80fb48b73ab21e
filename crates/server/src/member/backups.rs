//! Scheduled backups of the store, as snapshot files of etcd.

use std::io;

use jangada_ops::backup::{BackupSettings, Content, Key, Location, Repository, run_schedule};
use jangada_store::{KvMember, Store};

use crate::config::{Config, ConfigError};

/// Prepares access to the `location` of the flag `name`, with the key of the configuration.
pub(super) fn open(
    config: &Config,
    name: &'static str,
    location: &Location,
) -> Result<Repository, ConfigError> {
    let key = config.backup_key_file.as_deref().map(Key::read).transpose();
    let key = key.map_err(|error| ConfigError::unusable("backup-key-file", &error))?;
    Repository::open(location, key).map_err(|error| ConfigError::unusable(name, &error))
}

/// Runs the schedule until it is dropped.
pub(super) async fn run(
    api: KvMember,
    settings: BackupSettings,
    repository: Repository,
    incarnation: u64,
) {
    let export = async || {
        let exported = api.export().await.map_err(io::Error::other)?;
        Ok(Content {
            revision: exported.state.revision().unsigned_abs(),
            write: Box::new(move |out| jangada_etcd::etcd_file::write(&exported, out)),
        })
    };
    run_schedule(api.clone(), settings, repository, incarnation, export).await;
}
