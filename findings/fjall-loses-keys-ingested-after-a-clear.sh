#!/usr/bin/env bash
# fjall 3.1.13: keys that are bulk-loaded into a cleared keyspace are gone after a clean restart.
# `clear` is written to the journal, but an ingestion bypasses it. Recovery replays the `clear` on
# top of the ingested tables. Keys that are inserted one by one survive.
#
# Output seen, for 100 keys written after `clear`, and `persist(SyncAll)`:
#   insert: 100 keys before the restart, 100 after it
#   ingestion: 100 keys before the restart, 0 after it
set -euo pipefail
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
cd "$folder"
cargo init --quiet --name finding --vcs none --edition 2024
cargo add --quiet fjall@=3.1.13
cat >src/main.rs <<'END'
use fjall::{Database, Keyspace, KeyspaceCreateOptions, PersistMode, Result};

fn open(path: &str) -> Result<(Database, Keyspace)> {
    let db = Database::builder(path).open()?;
    let keyspace = db.keyspace("state", KeyspaceCreateOptions::default)?;
    Ok((db, keyspace))
}

fn main() -> Result<()> {
    for method in ["insert", "ingestion"] {
        let (db, keyspace) = open(method)?;
        keyspace.insert("old", "value")?;
        keyspace.clear()?;
        let mut keys = (0..100).map(|number| format!("key-{number:03}"));
        if method == "insert" {
            keys.try_for_each(|key| keyspace.insert(key, "value"))?;
        } else {
            let mut ingestion = keyspace.start_ingestion()?;
            keys.try_for_each(|key| ingestion.write(key, "value"))?;
            ingestion.finish()?;
        }
        db.persist(PersistMode::SyncAll)?;
        let before = keyspace.len()?;
        drop((keyspace, db));
        let (_db, keyspace) = open(method)?;
        println!("{method}: {before} keys before the restart, {} after it", keyspace.len()?);
    }
    Ok(())
}
END
seen=$(cargo run --quiet)
echo "$seen"
[ "$seen" = 'insert: 100 keys before the restart, 100 after it
ingestion: 100 keys before the restart, 0 after it' ]
