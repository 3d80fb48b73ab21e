//! Computes HashKV while commands are applied.

use super::read_handle::ReadHandle;
use crate::data::api::KvError;
use crate::store::hash::{HashKv, HashPlan, SLICE_KEYS};
use crate::store::range::ReadError;

/// How often a walk begins before it holds the lock until its end. Each compaction restarts it, so
/// frequent ones could otherwise starve it.
const ATTEMPTS_MAX: usize = 8;

impl ReadHandle {
    /// etcd's HashKV at a revision (0 for the newest). Locks the state in short slices.
    ///
    /// # Errors
    /// [`KvError::FutureRevision`], [`KvError::Compacted`], [`KvError::Corrupt`].
    pub fn hash_kv(&self, revision: i64) -> Result<HashKv, KvError> {
        let plan = self.plan_hash(revision, SLICE_KEYS).map_err(|error| match error {
            ReadError::Kv(error) => error,
            ReadError::Engine(error) => self.fail(error),
        })?;
        plan.finish().map_err(|error| self.fail(error))
    }

    /// Walks over the keys, `slice` at a time, to find the rows that count.
    fn plan_hash(&self, revision: i64, slice: usize) -> Result<HashPlan, ReadError> {
        let mut walk = self.read().store().begin_hash(revision)?;
        let mut attempts = 1;
        loop {
            let guard = self.read();
            let store = guard.store();
            if !walk.is_valid_for(store) {
                walk = store.begin_hash(revision)?;
                attempts += 1;
            }
            let slice = if attempts < ATTEMPTS_MAX { slice } else { usize::MAX };
            if walk.visit_keys(store, slice) {
                return store.end_hash(walk).map_err(ReadError::Engine);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use crate::data::api::PutRequest;
    use crate::data::command::{COMMAND_VERSION, Command, CommittedCommand};
    use crate::machine::{Options, WriteHandle};

    #[test]
    fn a_hash_in_slices_equals_a_hash_at_once() {
        let mut machine = WriteHandle::open(None, Options::default()).expect("memory");
        let mut index = 0;
        let mut apply = |machine: &mut WriteHandle, command: Command| {
            index += 1;
            let mut payload = bytes::BytesMut::new();
            command.encode_into(&mut payload);
            let version = COMMAND_VERSION;
            let entry = CommittedCommand { index, term: 1, time_ms: 0, version, payload: &payload };
            machine.apply_one(entry).expect("a command");
            machine.end_batch(index, Bytes::new());
        };
        for round in 0..3 {
            for key in 0..40 {
                let key = format!("{}", key * (round + 1)).into();
                let put = PutRequest { key, ..PutRequest::default() };
                apply(&mut machine, Command::Put(put));
            }
        }
        apply(&mut machine, Command::Compact { revision: 70, physical: false });
        let reader = machine.reader();
        for revision in [70, 71, 90, 121] {
            let hash = |slice| {
                let plan =
                    reader.plan_hash(revision, slice).unwrap_or_else(|_| panic!("it is there"));
                plan.finish().expect("memory can be read")
            };
            let expected = hash(usize::MAX);
            for slice in [1, 7, 39, 40] {
                assert_eq!(hash(slice), expected, "revision {revision}, slices of {slice}");
            }
        }
        let mut walk =
            reader.read().store().begin_hash(0).unwrap_or_else(|_| panic!("it is there"));
        assert!(!walk.visit_keys(reader.read().store(), 5));
        apply(&mut machine, Command::Compact { revision: 100, physical: false });
        assert!(!walk.is_valid_for(reader.read().store()));
    }
}
