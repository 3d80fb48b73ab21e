//! The operator of the hosts' cluster: enables authentication, rotates the agents' tokens, and
//! restores backups.

use std::collections::BTreeSet;

use bytes::Bytes;
use jangada_kv::auth::{AuthCommand, AuthInfo, PasswordHash, TOKEN_KEY_BYTES, TokenKey};
use jangada_kv::{Command, DeleteRangeRequest, PutRequest, RangeRequest, ReadHandle};
use jangada_ops::backup::Lineage;
use jangada_sim::choices::Choices;
use jangada_sim::faults::Fault;
use jangada_sim::world::World;
use ring::digest::{SHA256, digest};

use super::hosts::{BARE_HOST, State, secret_of};
use crate::store::StoreApplication;
use crate::workload::operations::backups::Backup;

/// The name of the user that all tokens stand for, and of its role.
const ROOT: &str = "root";

/// The user of the programs, which have no token.
const ANONYMOUS: &str = "consul-anonymous";

/// A backup is taken at one in this many looks at the cluster.
const BACKUP_ONE_IN: u64 = 10;

#[derive(Default)]
pub(super) struct Operator {
    pub(super) wants_authentication: bool,
    backup: Option<Backup>,
    restores: u64,
}

impl Operator {
    /// Sometimes takes a backup, and sometimes restores the last one. Returns whether it has.
    pub(super) fn may_restore(
        &mut self,
        world: &mut World<StoreApplication>,
        choices: &mut Choices,
    ) -> bool {
        if world.is_possible(Fault::BackupRestored) && choices.below(BACKUP_ONE_IN) == 0 {
            // A server draws the origin before it takes its first backup.
            let machine = world.machine(*choices.pick(&world.members()));
            let machine = machine.filter(|machine| !machine.reader().read().lineage().is_empty());
            let taken = machine.and_then(Backup::take);
            self.backup = taken.or(self.backup.take());
        }
        let Some(backup) = self.backup.take_if(|_| world.should_inject(Fault::BackupRestored))
        else {
            return false;
        };
        self.restores += 1;
        world.restore_backup(backup.restore(self.restores));
        true
    }

    /// Returns the commands that bring the users and the tokens in `store` closer to what they
    /// should be. So a lost command, a late one and a restore need no care.
    pub(super) fn commands(&self, store: &ReadHandle, state: &State) -> Vec<Command> {
        if store.read().lineage().is_empty() {
            let mut lineage = Lineage::default();
            lineage.origin = Some(1);
            return vec![Command::Lineage {
                expected: Bytes::new(),
                lineage: lineage.encode().into(),
            }];
        }
        if !self.wants_authentication {
            return Vec::new();
        }
        let (mut commands, stored) = (Vec::new(), token_keys(store));
        let key_of_host = |host: usize| token_key(host, state.hosts[host].allowed_token);
        let allowed = BTreeSet::from_iter((0..BARE_HOST).map(key_of_host));
        for key in allowed.difference(&stored).cloned() {
            commands.push(Command::Put(PutRequest {
                key,
                value: ROOT.into(),
                ..Default::default()
            }));
        }
        for key in stored.difference(&allowed).cloned() {
            commands.push(Command::DeleteRange(DeleteRangeRequest { key, ..Default::default() }));
        }

        let guard = store.read();
        if guard.auth().is_enabled() {
            let root = AuthInfo { user: ROOT.to_owned(), revision: guard.auth().revision() };
            let as_root = |command| Command::Authenticated(root.clone(), Box::new(command));
            return commands.into_iter().map(as_root).collect();
        }

        let is_root =
            |name: &&str| guard.auth().users().get(*name).is_some_and(|own| own.is_root());
        let missing = Vec::from_iter([ANONYMOUS, ROOT].into_iter().filter(|name| !is_root(name)));
        if missing.is_empty() {
            commands
                .push(Command::Auth(AuthCommand::Enable { key: TokenKey([1; TOKEN_KEY_BYTES]) }));
        }
        for name in missing {
            let (name, password) = (name.to_owned(), PasswordHash::default());
            let add = AuthCommand::UserAdd { name: name.clone(), password, no_password: true };
            let grant = AuthCommand::UserGrantRole { name, role: ROOT.to_owned() };
            commands.extend([add, grant].map(Command::Auth));
        }
        commands
    }
}

/// Whether `store` accepts the token in a host's file.
pub(super) fn accepts_token(store: &ReadHandle, state: &State, host: usize) -> bool {
    !store.is_auth_enabled()
        || token_keys(store).contains(&token_key(host, state.hosts[host].token))
}

fn token_key(host: usize, token: u64) -> Bytes {
    let hash = digest(&SHA256, secret_of(host, token).as_bytes());
    let digits = String::from_iter(hash.as_ref().iter().map(|byte| format!("{byte:02x}")));
    format!("/consul-tokens/{digits}").into()
}

fn token_keys(store: &ReadHandle) -> BTreeSet<Bytes> {
    let (key, range_end) = ("/consul-tokens/".into(), "/consul-tokens0".into());
    let (_, response) = store.range(&RangeRequest { key, range_end, ..Default::default() });
    response.into_iter().flat_map(|response| response.kvs).map(|kv| kv.key).collect()
}
