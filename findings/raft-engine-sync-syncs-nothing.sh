#!/usr/bin/env bash
# raft-engine 0.4.2: `Engine::sync()` returns `Ok` without syncing any file. It writes an empty
# batch with `sync = true`, and `write` returns at once for an empty batch. Earlier writes with
# `sync = false` are therefore still not durable.
#
# Output seen, counting the syncs that reach the file system:
#   write(batch, false): 0 syncs
#   sync(): 0 syncs
#   write(batch, true): 1 syncs
set -euo pipefail
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
cd "$folder"
cargo init --quiet --name finding --vcs none --edition 2024
cargo add --quiet raft-engine@=0.4.2 --no-default-features
cat >src/main.rs <<'END'
use std::io::Result;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

use raft_engine::env::{DefaultFileSystem as Real, FileSystem, Handle, Permission};
use raft_engine::{Config, Engine, LogBatch};

static SYNCS: AtomicUsize = AtomicUsize::new(0);

struct File(Arc<<Real as FileSystem>::Handle>);

impl Handle for File {
    fn truncate(&self, at: usize) -> Result<()> { Handle::truncate(&*self.0, at) }
    fn file_size(&self) -> Result<usize> { Handle::file_size(&*self.0) }
    fn sync(&self) -> Result<()> {
        SYNCS.fetch_add(1, Relaxed);
        Handle::sync(&*self.0)
    }
}

struct Counting;

impl FileSystem for Counting {
    type Handle = File;
    type Reader = <Real as FileSystem>::Reader;
    type Writer = <Real as FileSystem>::Writer;

    fn create<P: AsRef<Path>>(&self, path: P) -> Result<File> {
        Ok(File(Arc::new(Real.create(path)?)))
    }
    fn open<P: AsRef<Path>>(&self, path: P, permission: Permission) -> Result<File> {
        Ok(File(Arc::new(Real.open(path, permission)?)))
    }
    fn delete<P: AsRef<Path>>(&self, path: P) -> Result<()> { Real.delete(path) }
    fn rename<P: AsRef<Path>>(&self, from: P, to: P) -> Result<()> { Real.rename(from, to) }
    fn new_reader(&self, it: Arc<File>) -> Result<Self::Reader> { Real.new_reader(it.0.clone()) }
    fn new_writer(&self, it: Arc<File>) -> Result<Self::Writer> { Real.new_writer(it.0.clone()) }
}

fn count(name: &str, call: impl FnOnce()) {
    SYNCS.store(0, Relaxed);
    call();
    println!("{name}: {} syncs", SYNCS.load(Relaxed));
}

fn main() {
    let config = Config { dir: "log".to_owned(), ..Config::default() };
    let engine = Engine::open_with_file_system(config, Arc::new(Counting)).unwrap();
    let write = |sync| {
        let mut batch = LogBatch::default();
        batch.put(1, b"key".to_vec(), b"value".to_vec()).unwrap();
        engine.write(&mut batch, sync).unwrap();
    };
    write(true);
    count("write(batch, false)", || write(false));
    count("sync()", || engine.sync().unwrap());
    count("write(batch, true)", || write(true));
}
END
seen=$(cargo run --quiet)
echo "$seen"
[ "$seen" = 'write(batch, false): 0 syncs
sync(): 0 syncs
write(batch, true): 1 syncs' ]
