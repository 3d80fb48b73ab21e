//! Compiles and runs our side of `docs/library/from-openraft.md`.

#![allow(dead_code, reason = "`start` needs fixed addresses")]

use std::collections::BTreeMap;
use std::error::Error;

use jangada::{Config, Context, Handle, LocalCluster, Node, NodeId, StateMachine};
use serde::{Deserialize, Serialize};

#[derive(Serialize, Deserialize)]
struct Change {
    item: String,
    by: i64,
}

#[derive(Debug, Serialize, Deserialize)]
struct OutOfStock;

#[derive(Clone, Default, Serialize, Deserialize)]
struct Stock(BTreeMap<String, u64>);

impl StateMachine for Stock {
    type Command = Change;
    type Reply = Result<u64, OutOfStock>;

    fn apply(&mut self, change: Change, _: &Context) -> Result<u64, OutOfStock> {
        let count = self.0.entry(change.item).or_default();
        *count = count.checked_add_signed(change.by).ok_or(OutOfStock)?;
        Ok(*count)
    }
}

async fn start(id: u64) -> Result<Node<Stock>, Box<dyn Error>> {
    let members = [1, 2, 3].map(|id| (NodeId(id), format!("10.0.0.{id}:7000")));
    let config = Config::builder(NodeId(id), "data").members(members).build()?;
    Ok(Node::start(config, Stock::default()).await?)
}

/// Works on any member.
async fn add_apples(handle: &Handle<Stock>) -> Result<Option<u64>, Box<dyn Error>> {
    let reply = handle.propose(Change { item: "apple".into(), by: 3 }).await?;
    println!("{reply:?}");
    Ok(handle.read(|stock| stock.0.get("apple").copied()).await?)
}

#[tokio::test]
async fn the_application_of_from_openraft_runs() {
    let cluster = LocalCluster::start(3, |_| Stock::default()).expect("it starts");
    assert_eq!(add_apples(&cluster.handles()[1]).await.expect("it has a leader"), Some(3));
}

#[test]
fn from_openraft_shows_only_code_that_is_compiled() {
    let read = |path: &str| {
        let path = format!("{}/../../{path}", env!("CARGO_MANIFEST_DIR"));
        std::fs::read_to_string(path).expect("the file exists")
    };
    // The formatter may break lines differently, and add commas when it does.
    let bare = |code: &str| code.replace([' ', '\n', ','], "");
    let compiled =
        bare(&(read("lab/bench/library/src/stock.rs") + include_str!("from_openraft.rs")));
    let page = read("docs/library/from-openraft.md");
    let blocks = page.split("```rust").skip(1).filter_map(|rest| rest.split("```").next());
    let blocks: Vec<_> = blocks.collect();
    assert_eq!(blocks.len(), 4);
    for block in blocks {
        assert!(compiled.contains(&bare(block)), "the page has changed; copy it again:{block}");
    }
}
