//! Backups of the shards, which their owners later restore.

use std::io::{self, Cursor};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use jangada_shards::Span;
use jangada_shards::driver::{Part, Runtime, Scratch, ScratchFile, read_parts};

use crate::executor::OUTSIDE;
use crate::journal::Subject;
use crate::machine::History;
use crate::model::SHARDS;
use crate::world::{Event, World};

/// The time between two backups.
pub(crate) const BACKUP_US: (u64, u64) = (200_000, 5_000_000);

/// The time that work on a file takes. The state changes meanwhile.
const FILE_WORK: Duration = Duration::from_millis(1);

/// A backup of a shard.
pub(crate) struct Backup {
    pub(crate) bytes: Vec<u8>,
    /// The keys of each range in it, with the history of that range.
    pub(crate) parts: Vec<(Span, History)>,
}

impl Backup {
    fn of(bytes: Vec<u8>) -> io::Result<Backup> {
        let parts = read_parts(&bytes)?.into_iter();
        let parts = parts.map(|(position, Part { span, bytes: length })| {
            let history = History::find(&bytes[position as usize..][..length as usize]);
            history.map(|history| (span, history)).ok_or(io::Error::other("a part has no state"))
        });
        Ok(Backup { parts: parts.collect::<io::Result<_>>()?, bytes })
    }
}

/// Files in memory. Like those without a name, they are lost with their process.
pub(crate) struct MemoryScratch(pub(crate) Arc<dyn Runtime>);

impl Scratch for MemoryScratch {
    fn create(&self) -> io::Result<Box<dyn ScratchFile>> {
        Ok(Box::new(Cursor::new(Vec::new())))
    }

    fn run(&self, work: Box<dyn FnOnce() + Send>) -> BoxFuture<'static, ()> {
        self.0.sleep(FILE_WORK).map(|()| work()).boxed()
    }
}

impl World {
    /// Backs up any shard, has the model check the backup, and keeps it for the next restore.
    pub(crate) fn back_up(&mut self) {
        if self.is_calm {
            return;
        }
        self.schedule(BACKUP_US, Event::BackUp);
        let (shard, client) = (self.load.below(SHARDS.len() as u64) as usize, self.any_client());
        let (name, applied) = (SHARDS[shard], self.model.applied(shard));
        let writing = async move {
            let mut file = Cursor::new(Vec::new());
            client.backup(name, &mut file).await.map(|_| file.into_inner())
        };
        self.spawn(OUTSIDE, writing, move |world, written| {
            let size = written.as_ref().map(Vec::len);
            world.journal.note(Subject::default(), format_args!("a backup of {name}: {size:?}"));
            if let Ok(bytes) = written {
                world.keep_backup(shard, &applied, bytes);
            }
        });
    }

    /// `applied` are the commands that the shard had applied when the backup began.
    pub(crate) fn keep_backup(&mut self, shard: usize, applied: &[History], bytes: Vec<u8>) {
        let backup = match Backup::of(bytes) {
            Ok(backup) => backup,
            Err(error) => {
                self.checker.fail(None, "a backup that succeeds can be read", error.to_string());
                return;
            }
        };
        if let Err(violation) = self.model.check_backup(shard, applied, &backup.parts) {
            self.checker.fail(None, violation.invariant, violation.seen);
        }
        self.journal.count("backups");
        self.backup = Some(Rc::new(backup));
    }
}
