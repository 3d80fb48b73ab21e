//! Compiles and runs the code of `docs/library/groups.md`.

use std::collections::BTreeMap;
use std::error::Error;
use std::fs::File;
use std::path::Path;

use jangada::{
    Config, Context, GroupError, GroupId, Groups, Handle, Node, NodeId, ReadError, StateMachine,
};
use serde::{Deserialize, Serialize};

use crate::applications::machines::{Cluster, Sum, until};

type Directory = Sum<1>;

#[derive(Clone, Default, Serialize, Deserialize)]
struct Range {
    start: String,
    end: Option<String>,
    values: BTreeMap<String, String>,
}

#[derive(Serialize, Deserialize)]
enum Command {
    Put(String, String),
    KeepBelow(String),
    KeepFrom(String),
}

impl Range {
    fn has(&self, key: &String) -> bool {
        *key >= self.start && self.end.as_ref().is_none_or(|end| key < end)
    }
}

impl StateMachine for Range {
    type Command = Command;
    /// Whether the key belongs to this range.
    type Reply = bool;

    fn apply(&mut self, command: Command, _: &Context) -> bool {
        match command {
            Command::Put(key, value) if self.has(&key) => drop(self.values.insert(key, value)),
            Command::Put(..) => return false,
            Command::KeepBelow(key) => {
                self.values.split_off(&key);
                self.end = Some(self.end.take().map_or(key.clone(), |end| end.min(key)));
            }
            Command::KeepFrom(key) => {
                self.values = self.values.split_off(&key);
                self.start = key.max(self.start.clone());
            }
        }
        true
    }
}

async fn start(config: Config) -> Result<(Node<Directory>, Groups<Range>), Box<dyn Error>> {
    let open = |_: GroupId, _: &Path| Range::default();
    Ok(Node::start_with_groups(config, Directory::default(), open).await?)
}

async fn create(groups: &Groups<Range>, others: &[NodeId]) -> Result<GroupId, Box<dyn Error>> {
    let id = groups.create(&[&[groups.host_id()], others].concat()).await?;
    let is_in_range = groups.get(id)?.propose(Command::Put("pear".into(), "green".into())).await?;
    assert!(is_in_range, "a new `Range` has all keys");
    Ok(id)
}

/// The outer `None` means that the key belongs to another group.
async fn get(range: &Handle<Range>, key: String) -> Result<Option<Option<String>>, ReadError> {
    range.read(move |range| range.has(&key).then(|| range.values.get(&key).cloned())).await
}

async fn split(groups: &Groups<Range>, id: GroupId, key: &str) -> Result<GroupId, GroupError> {
    groups.split(id, Command::KeepBelow(key.into()), Command::KeepFrom(key.into())).await
}

async fn replace(groups: &Groups<Range>, old: NodeId) -> Result<(), Box<dyn Error>> {
    for group in groups.list().into_iter().filter(|group| group.hosts.contains(&old)) {
        let mut spares = groups.hosts();
        spares.retain(|host| host.is_up && !host.is_full && !group.hosts.contains(&host.id));
        let new = spares.iter().min_by_key(|host| host.members).ok_or("no host is spare")?;
        let swap = |host: &NodeId| if *host == old { new.id } else { *host };
        groups.set_hosts(group.id, &group.hosts.iter().map(swap).collect::<Vec<_>>()).await?;
    }
    Ok(())
}

async fn copy(groups: &Groups<Range>, id: GroupId, path: &Path) -> Result<GroupId, Box<dyn Error>> {
    groups.get(id)?.backup(File::create(path)?).await?;
    Ok(groups.restore(File::open(path)?, &groups.status(id)?.hosts).await?)
}

#[tokio::test]
async fn the_code_of_the_page_on_groups_runs() -> Result<(), Box<dyn Error>> {
    let (cluster, folder) = (Cluster::of(2), tempfile::tempdir()?);
    let (_first, groups) = start(cluster.config(1)).await?;
    let (_second, others) = start(cluster.config(2)).await?;
    let left = create(&groups, &[]).await?;
    let right = split(&groups, left, "m").await?;
    let copied = copy(&groups, right, &folder.path().join("backup")).await?;
    until("the second host", || groups.hosts().iter().all(|host| host.is_up).then_some(()));
    replace(&groups, NodeId(1)).await?;
    let green = Some(Some("green".to_owned()));
    for (id, expected) in [(left, None), (right, green.clone()), (copied, green)] {
        assert_eq!(get(&others.get(id)?, "pear".into()).await?, expected);
    }
    Ok(())
}

#[test]
fn the_page_on_groups_shows_only_code_that_is_compiled() {
    let page = concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/library/groups.md");
    let page = std::fs::read_to_string(page).expect("the page exists");
    // The formatter may break lines differently, and add commas when it does.
    let bare = |code: &str| code.replace([' ', '\n', ','], "");
    let compiled = bare(include_str!("groups_page.rs"));
    let blocks = page.split("```rust").skip(1).filter_map(|rest| rest.split("```").next());
    let blocks: Vec<_> = blocks.collect();
    assert_eq!(blocks.len(), 6);
    for block in blocks {
        assert!(compiled.contains(&bare(block)), "the page has changed; copy it again:{block}");
    }
}
