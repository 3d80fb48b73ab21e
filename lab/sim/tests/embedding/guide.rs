//! Compiles and runs the code of `docs/library/guide.md`.

#![allow(dead_code, reason = "some functions of the guide need fixed ports and paths")]

// Copied from the guide.

use std::collections::BTreeMap;

use jangada::{Context, StateMachine};
use serde::{Deserialize, Serialize};

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
struct Stock(BTreeMap<String, u64>);

#[derive(Clone, Debug, Serialize, Deserialize)]
struct Change {
    item: String,
    by: i64,
}

#[derive(Debug, PartialEq, Serialize, Deserialize)]
struct OutOfStock;

impl StateMachine for Stock {
    type Command = Change;
    type Reply = Result<u64, OutOfStock>;

    fn apply(&mut self, change: Change, _: &Context) -> Result<u64, OutOfStock> {
        let count = self.0.entry(change.item).or_default();
        *count = count.checked_add_signed(change.by).ok_or(OutOfStock)?;
        Ok(*count)
    }
}

use jangada::LocalCluster;

type Error = Box<dyn std::error::Error + Send + Sync>;

fn apples(by: i64) -> Change {
    Change { item: "apple".into(), by }
}

async fn try_it() -> Result<(), Error> {
    let cluster = LocalCluster::start(3, |_id| Stock::default())?;
    let handles = cluster.handles();
    assert_eq!(handles[0].propose(apples(3)).await?, Ok(3));
    assert_eq!(handles[1].propose(apples(-5)).await?, Err(OutOfStock));
    assert_eq!(handles[2].read(|stock| stock.0["apple"]).await?, 3);
    Ok(())
}

use jangada::{Config, ConfigBuilder, Handle, Node, NodeId};

fn member(id: u64) -> ConfigBuilder {
    let members = (1..=3).map(|id| (NodeId(id), format!("127.0.0.1:{}", 7000 + id)));
    Config::builder(NodeId(id), format!("data/{id}")).members(members)
}

async fn run(id: u64) -> Result<(), Error> {
    let node = Node::start(member(id).build()?, Stock::default()).await?;
    let handle = node.handle().clone(); // give a clone to each task of your server
    println!("{:?}", handle.propose(apples(1)).await);
    println!("stopped: {}", node.stopped().await); // to stop it yourself: node.stop().await
    Ok(())
}

async fn exactly_once(handle: &Handle<Stock>) -> Result<(), Error> {
    let session = handle.session().await?;
    let (delivered, sold) = (session.propose(apples(2)), session.propose(apples(-2)));
    assert!(delivered.await?.is_ok() && sold.await?.is_ok());
    Ok(())
}

async fn start_fourth() -> Result<Node<Stock>, Error> {
    let config = Config::builder(NodeId(4), "data/4").address("127.0.0.1:7004");
    Ok(Node::start(config.join("127.0.0.1:7001").build()?, Stock::default()).await?)
}

async fn replace_third(handle: &Handle<Stock>) -> Result<(), Error> {
    handle.add_member(NodeId(4), "127.0.0.1:7004").await?;
    Ok(handle.remove_member(NodeId(3)).await?) // its node then stops
}

use std::{io, sync::Arc};

struct Image(Arc<Vec<u8>>); // `apply` changes it with `Arc::make_mut`

impl jangada::Snapshot for Image {
    fn view(&self) -> jangada::SnapshotView {
        let bytes = Arc::clone(&self.0);
        jangada::SnapshotView::new(move |output| output.write_all(&bytes))
    }

    fn load(&mut self, input: &mut dyn io::Read) -> io::Result<()> {
        let mut bytes = Vec::new();
        input.read_to_end(&mut bytes)?; // after an error, the old state must remain
        self.0 = Arc::new(bytes);
        Ok(())
    }
}

use std::fs::File;

async fn back_up(handle: &Handle<Stock>) -> Result<(), Error> {
    let file = File::create("stock.backup")?;
    handle.backup(file.try_clone()?).await?;
    Ok(file.sync_all()?)
}

async fn restore(id: u64) -> Result<Node<Stock>, Error> {
    let config = member(id).cluster_id(2).build()?;
    Ok(Node::restore(config, File::open("stock.backup")?, Stock::default()).await?)
}

use jangada_sim::{Choices, Simulation};

fn any_change(choices: &mut Choices, _number: u64) -> Change {
    Change { item: choices.pick(&["apple", "pear"]).to_string(), by: choices.below(9) as i64 - 3 }
}

#[test]
fn stock_survives_faults() {
    Simulation::new("stock", Stock::default, any_change)
        .check("there are two items at most", |stock, _sent| match stock.0.len() {
            0..=2 => Ok(()),
            items => Err(format!("there are {items}")),
        })
        .test();
}

// End of the copy.

#[test]
fn the_copy_is_the_code_of_the_guide() {
    let guide = concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/library/guide.md");
    let guide = std::fs::read_to_string(guide).expect("the guide exists");
    let blocks = guide.split("```rust\n").skip(1);
    let code: Vec<_> = blocks.filter_map(|block| block.split("```").next()).collect();
    let (_, copy) = include_str!("guide.rs").split_once("from the guide.\n").expect("it begins");
    let (copy, _) = copy.split_once("// End of").expect("it ends");
    assert_eq!(copy.trim(), code.join("\n").trim(), "the guide has changed; copy it again");
}

#[tokio::test]
async fn the_code_of_the_guide_runs() -> Result<(), Error> {
    try_it().await?;
    let cluster = LocalCluster::start(3, |_| Stock::default())?;
    exactly_once(&cluster.handles()[0]).await
}
