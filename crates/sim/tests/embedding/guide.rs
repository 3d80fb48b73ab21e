//! Compiles and runs the code of `docs/library/guide.md`.

#![allow(dead_code, reason = "some functions of the guide need fixed ports and paths")]

// Copied from the guide.

use std::collections::BTreeMap;

use jangada::raw::{ApplyResult, Entry, SnapshotError, SnapshotSupport, StateMachine};

#[derive(Default)]
struct Stock(BTreeMap<String, u64>);

impl Stock {
    /// Returns the new count.
    fn change(&mut self, command: &[u8]) -> Result<u64, String> {
        let text = str::from_utf8(command).map_err(|_| "a command is text")?;
        let (change, item) = text.split_once(' ').ok_or("write a number and an item")?;
        let change: i64 = change.parse().map_err(|_| "the change is no number")?;
        if item.contains('\n') {
            return Err("an item has one line".into());
        }
        let count = self.0.get(item).copied().unwrap_or(0);
        let count = count.checked_add_signed(change).ok_or("out of stock")?;
        self.0.insert(item.to_owned(), count);
        Ok(count)
    }
}

impl StateMachine for Stock {
    type Reply = Result<u64, String>;

    fn apply(&mut self, commands: &[Entry], results: &mut Vec<ApplyResult<Self::Reply>>) {
        for command in commands {
            let reply = self.change(command.payload());
            results.push(ApplyResult { digest: *reply.as_ref().unwrap_or(&u64::MAX), reply });
        }
    }

    fn snapshots(&self) -> SnapshotSupport {
        SnapshotSupport::Whole
    }

    fn save(&self, out: &mut Vec<u8>) {
        for (item, count) in &self.0 {
            out.extend(format!("{count} {item}\n").into_bytes());
        }
    }

    fn load(&mut self, state: &[u8]) -> Result<(), SnapshotError> {
        let row = |line: &str| {
            let (count, item) = line.split_once(' ')?;
            Some((item.to_owned(), count.parse().ok()?))
        };
        let text = str::from_utf8(state).ok();
        let rows = text.and_then(|text| text.split_terminator('\n').map(row).collect());
        self.0 = rows.ok_or(SnapshotError::Invalid("it is no list of items".into()))?;
        Ok(())
    }
}

use jangada::raw::{LocalCluster, Options};

fn try_it() -> Result<(), Box<dyn std::error::Error>> {
    let cluster = LocalCluster::start(3, Options::default(), |_| Stock::default())?;
    let handles = cluster.handles();
    assert_eq!(handles[0].propose(b"+3 apple").wait()?, Ok(3));
    assert_eq!(handles[1].propose(b"-5 apple").wait()?, Err("out of stock".into()));
    assert_eq!(handles[2].read(|stock| stock.0["apple"]).wait()?, 3);
    Ok(())
}

use jangada::raw::{Config, Node};
use jangada::NodeId;

fn config(id: u64) -> Config {
    let members = (1..=3).map(|id| (NodeId(id), format!("127.0.0.1:{}", 7000 + id)));
    Config::new(NodeId(id), members, format!("data/{id}/log"))
}

fn run(id: u64) -> Result<(), Box<dyn std::error::Error>> {
    let node = Node::start(config(id), Stock::default())?;
    let handle = node.handle().clone(); // give a clone to each thread or task of your server
    println!("{:?}", handle.propose(b"+1 apple").wait());
    Ok(node.wait()?) // returns when the member stops; dropping the node stops it
}

use jangada::raw::{Session, Sessions};

fn exactly_once() -> Result<(), Box<dyn std::error::Error>> {
    let machine = |_| Sessions::new(Stock::default()).expect("it starts empty");
    let cluster = LocalCluster::start(3, Options::default(), machine)?;
    let handle = cluster.handles()[0].clone();
    let session = Session::open([handle.clone()]).wait()?;

    let (id, serial) = (session.id(), session.next_serial()); // store both with the command
    assert_eq!(session.propose(b"+1 apple").wait()?, Ok(1));

    // The process ends before it has recorded the reply. The next one asks again:
    let session = Session::resume([handle.clone()], id, serial).wait()?;
    assert_eq!(session.propose(b"+1 apple").wait()?, Ok(1));
    assert_eq!(handle.read(|sessions| sessions.machine().0["apple"]).wait()?, 1);
    Ok(())
}

use std::fs::File;

fn back_up(node: &Node<Stock>) -> Result<(), Box<dyn std::error::Error>> {
    let file = File::create("stock.backup")?;
    let summary = node.handle().backup(file.try_clone()?).wait()?;
    file.sync_all()?;
    println!("{} bytes, as of entry {}", summary.bytes, summary.applied.index);
    Ok(())
}

fn restore(id: u64) -> Result<Node<Stock>, Box<dyn std::error::Error>> {
    let mut config = Config { cluster: 2, ..config(id) };
    jangada::raw::restore(File::open("stock.backup")?, &mut config, Stock::default())?;
    Ok(Node::start(config, Stock::default())?)
}

use jangada_sim::{Choices, Simulation, SweepOptions, explore};

fn survives_faults() {
    let command = |choices: &mut Choices, _number: u64| {
        let item = choices.pick(&["apple", "pear"]);
        format!("{} {item}", choices.below(9) as i64 - 3).into_bytes()
    };
    let simulation = Simulation::new("stock", Stock::default, command)
        .describe(|command| String::from_utf8_lossy(command).into_owned())
        .check("there are two items at most", |stock, _sent| match stock.0.len() {
            0..=2 => Ok(()),
            items => Err(format!("there are {items}")),
        });
    let seeds = SweepOptions { worlds: vec![&simulation], seeds_max: 5, ..Default::default() };
    if let Err(found) = explore(&seeds) {
        panic!("{found}");
    }
}

// End of the copy.

#[test]
fn the_code_of_the_guide_runs() {
    let guide = concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/library/guide.md");
    let guide = std::fs::read_to_string(guide).expect("the guide exists");
    let (_, copy) = include_str!("guide.rs").split_once("from the guide.\n").expect("it begins");
    let (copy, _) = copy.split_once("// End of").expect("it ends");
    for paragraph in copy.split("\n\n").map(str::trim) {
        assert!(guide.contains(paragraph), "the guide has changed; copy it again:\n{paragraph}");
    }
    try_it().expect("the first state machine works");
    exactly_once().expect("sessions work");
    survives_faults();
}
