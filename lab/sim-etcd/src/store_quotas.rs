//! Gives the store's world quotas that writes reach, and tells which writes they must refuse.
//!
//! A quota counts history, so a model of it would repeat the store's code. Instead a *reference*
//! store applies the clients' commands in the order of the log. It lives in memory, and never
//! crashes or installs a snapshot, so a member that counts differently after those is found.

use std::collections::BTreeMap;

use bytes::Bytes;
use jangada_kv::{
    Command, CommittedCommand, KvError, Options, QuotaCommand, QuotaLimits, ReadHandle, WriteHandle,
};
use jangada_sim::invariants::AppliedCommand;

use crate::store::encode;

/// Three nested quotas. The first is only counted. The second has room for most of the clients'
/// keys, and the third for some dozen versions of one.
const QUOTAS: [(&str, QuotaLimits); 3] = [
    ("key-", QuotaLimits { bytes: u64::MAX, keys: u64::MAX }),
    ("key-0", QuotaLimits { bytes: 0, keys: 8 }),
    ("key-03", QuotaLimits { bytes: 4_000, keys: 0 }),
];

/// Returns the command that sets or deletes one of the quotas, which `revision` chooses.
pub(crate) fn toggled_quota(reader: &ReadHandle, revision: i64) -> Command {
    let (prefix, limits) = QUOTAS[revision as usize % QUOTAS.len()];
    let exists = reader.read().quotas().iter().any(|quota| quota.prefix == prefix);
    Command::Quota(match exists {
        true => QuotaCommand::Delete(prefix.into()),
        false => QuotaCommand::Set(prefix.into(), limits),
    })
}

/// The reference store.
pub(crate) struct Reference {
    store: WriteHandle,
    /// The commands that are not applied yet, with their versions, by boot ID and sequence number.
    proposed: BTreeMap<(u64, u64), (Bytes, u16)>,
}

impl Reference {
    pub(crate) fn new() -> Reference {
        let store = WriteHandle::open(None, Options::DEFAULT).expect("it is in memory");
        Reference { store, proposed: BTreeMap::new() }
    }

    pub(crate) fn proposed(&mut self, origin: (u64, u64), command: &Command) {
        self.proposed.insert(origin, (encode(command), command.version()));
    }

    /// Applies the next command of the log, and returns whether a quota has refused it.
    pub(crate) fn refuses(&mut self, applied: &AppliedCommand) -> bool {
        let origin = (applied.proposal_id.boot_id, applied.proposal_id.sequence);
        let Some((payload, version)) = self.proposed.remove(&origin) else { return false };
        let command = CommittedCommand {
            index: applied.log_id.index.0,
            term: applied.log_id.term.0,
            time_ms: applied.time_ms,
            version,
            payload: &payload,
        };
        let applied = self.store.apply_one(command).expect("the clients' commands are known");
        matches!(applied.reply.result, Err(KvError::PrefixFull(_)))
    }
}
