//! Accounts in redb, replicated over three members. `ledger.md` explains it.

use std::io::{self, Read, Write};
use std::net::TcpListener;
use std::path::Path;

use jangada::{
    CommandBatch, Config, Durable, DurableStateMachine, DurableView, Node, NodeId, Replicated,
    SnapshotView, StorageError,
};
use redb::{
    Database, Durability, ReadTransaction, ReadableDatabase, ReadableTable, Table, TableDefinition,
};
use serde::{Deserialize, Serialize};

const BALANCES: TableDefinition<&str, u64> = TableDefinition::new("balances");
const RECORDS: TableDefinition<u64, &[u8]> = TableDefinition::new("jangada");

#[derive(Serialize, Deserialize)]
enum Command {
    Deposit { to: String, amount: u64 },
    Transfer { from: String, to: String, amount: u64 },
}

#[derive(Serialize, Deserialize, PartialEq, Debug)]
enum Reply {
    Done,
    InsufficientFunds,
    Overflow,
}

/// Applies one command. A refusal is a reply and changes nothing; an error means that redb failed.
fn execute(balances: &mut Table<'_, &str, u64>, command: Command) -> Result<Reply, StorageError> {
    let (from, to, amount) = match &command {
        Command::Deposit { to, amount } => (None, to.as_str(), *amount),
        Command::Transfer { from, to, amount } => (Some(from.as_str()), to.as_str(), *amount),
    };
    if balance(balances, to)?.checked_add(amount).is_none() {
        return Ok(Reply::Overflow);
    }
    if let Some(from) = from {
        let Some(rest) = balance(balances, from)?.checked_sub(amount) else {
            return Ok(Reply::InsufficientFunds);
        };
        balances.insert(from, rest)?;
    }
    let sum = balance(balances, to)? + amount;
    balances.insert(to, sum)?;
    Ok(Reply::Done)
}

fn balance(table: &impl ReadableTable<&'static str, u64>, name: &str) -> Result<u64, StorageError> {
    Ok(table.get(name)?.map_or(0, |balance| balance.value()))
}

struct Ledger(Database);

impl Ledger {
    fn open(directory: &Path) -> Result<Ledger, StorageError> {
        let database = Database::create(directory.join("ledger.redb"))?;
        let transaction = database.begin_write()?;
        transaction.open_table(BALANCES)?;
        transaction.open_table(RECORDS)?;
        transaction.commit()?;
        Ok(Ledger(database))
    }

    fn balance(&self, name: &str) -> Result<u64, StorageError> {
        balance(&self.0.begin_read()?.open_table(BALANCES)?, name)
    }
}

impl Replicated for Ledger {
    type Command = Command;
    type Reply = Reply;
}

impl DurableStateMachine for Ledger {
    fn apply(&mut self, batch: CommandBatch<'_, Self>) -> Result<(), StorageError> {
        let mut transaction = self.0.begin_write()?;
        // The Raft log has synced the commands already.
        transaction.set_durability(Durability::None)?;
        {
            let mut balances = transaction.open_table(BALANCES)?;
            let mut records = transaction.open_table(RECORDS)?;
            for record in batch.apply(|command, _| execute(&mut balances, command))? {
                match record.value() {
                    Some(value) => records.insert(record.key(), value)?,
                    None => records.remove(record.key())?,
                };
            }
        }
        Ok(transaction.commit()?)
    }

    fn records(&self) -> Result<Vec<(u64, Vec<u8>)>, StorageError> {
        let table = self.0.begin_read()?.open_table(RECORDS)?;
        let rows = table.iter()?.map(|row| row.map(|(k, v)| (k.value(), v.value().to_vec())));
        Ok(rows.collect::<Result<_, _>>()?)
    }

    /// A durable commit makes all earlier ones durable.
    fn sync(&mut self) -> Result<(), StorageError> {
        Ok(self.0.begin_write()?.commit()?)
    }

    fn view(&mut self, _scratch: &Path) -> Result<DurableView, StorageError> {
        let transaction = self.0.begin_read()?;
        Ok(DurableView::Stream(SnapshotView::new(move |output| {
            write_rows(&transaction, output).map_err(io::Error::other)
        })))
    }

    fn load(&mut self, input: &mut dyn Read) -> Result<(), StorageError> {
        let transaction = self.0.begin_write()?;
        {
            let mut balances = transaction.open_table(BALANCES)?;
            let mut records = transaction.open_table(RECORDS)?;
            loop {
                match rmp_serde::from_read(&mut *input)? {
                    Row::Balance(name, amount) => drop(balances.insert(name.as_str(), amount)?),
                    Row::Record(key, value) => drop(records.insert(key, value.as_slice())?),
                    Row::End => break,
                }
            }
        }
        Ok(transaction.commit()?)
    }
}

/// A snapshot is a sequence of these, so it never has to fit into memory.
#[derive(Serialize, Deserialize)]
enum Row {
    Balance(String, u64),
    Record(u64, Vec<u8>),
    End,
}

fn write_rows(transaction: &ReadTransaction, output: &mut dyn Write) -> Result<(), StorageError> {
    let mut write = |row: Row| rmp_serde::encode::write(&mut *output, &row);
    for row in transaction.open_table(BALANCES)?.iter()? {
        let (name, amount) = row?;
        write(Row::Balance(name.value().to_owned(), amount.value()))?;
    }
    for row in transaction.open_table(RECORDS)?.iter()? {
        let (key, value) = row?;
        write(Row::Record(key.value(), value.value().to_vec()))?;
    }
    Ok(write(Row::End)?)
}

/// Starts three members in this process, which are new or restored from a backup.
async fn start(folder: &Path, backup: Option<&Path>) -> Result<Vec<Node<Ledger>>, StorageError> {
    let free = [(); 3].map(|()| TcpListener::bind("127.0.0.1:0"));
    let mut members = Vec::new();
    for (id, listener) in (1..).zip(free) {
        members.push((NodeId(id), listener?.local_addr()?.to_string()));
    }
    let mut nodes = Vec::new();
    for (id, _) in &members {
        let directory = folder.join(id.0.to_string());
        let ledger = Durable::new(directory.join("state"), Ledger::open);
        let config = Config::builder(*id, directory).members(members.clone()).build()?;
        nodes.push(match backup {
            None => Node::start(config, ledger).await?,
            Some(file) => Node::restore(config, std::fs::File::open(file)?, ledger).await?,
        });
    }
    Ok(nodes)
}

#[tokio::main]
async fn main() -> Result<(), StorageError> {
    let folder = tempfile::tempdir()?;
    let nodes = start(&folder.path().join("first"), None).await?;

    // A session applies its commands exactly once and in order, so none waits for another's reply.
    let session = nodes[0].handle().session().await?;
    let pay = |amount| Command::Transfer { from: "ana".into(), to: "bia".into(), amount };
    let deposit = session.propose(Command::Deposit { to: "ana".into(), amount: 100 });
    let (first, second) = (session.propose(pay(70)), session.propose(pay(70)));
    let replies = [deposit.await?, first.await?, second.await?];
    println!("replies: {replies:?}");
    assert_eq!(replies, [Reply::Done, Reply::Done, Reply::InsufficientFunds]);

    let backup = folder.path().join("backup");
    nodes[1].handle().backup(std::fs::File::create(&backup)?).await?;
    for node in nodes {
        node.stop().await?;
    }

    let nodes = start(&folder.path().join("restored"), Some(&backup)).await?;
    let balance = nodes[2].handle().read(|ledger| ledger.balance("bia")).await??;
    println!("in the restored cluster, bia has {balance}");
    assert_eq!(balance, 70);
    Ok(())
}

#[test]
fn transfers_are_applied_in_order_and_restored_from_a_backup() -> Result<(), StorageError> {
    main()
}
