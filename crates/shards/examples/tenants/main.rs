//! A service with a shard for each tenant. `docs/library/shards.md` explains and runs it.

mod stock;

use jangada::{Config, NodeId};
use jangada_shards::{Client, ShardHostBuilder};
use stock::{Add, Stock};
use tokio::fs::File;

type Failure = Box<dyn std::error::Error>;

const INITIAL_HOSTS: [u64; 3] = [1, 2, 3];

const USAGE: &str = "usage: tenants serve ID ZONE | add-host ID | remove-host ID | health
    | create TENANT | delete TENANT | add TENANT ITEM AMOUNT | get TENANT ITEM
    | backup TENANT FILE | restore TENANT FILE | force LOST_ID..";

fn for_peers(id: u64) -> String {
    format!("127.0.0.1:{}", 7000 + id)
}

fn for_clients(id: u64) -> String {
    format!("127.0.0.1:{}", 8000 + id)
}

async fn serve(id: u64, zone: &str) -> Result<(), Failure> {
    let peers = Config::builder(NodeId(id), format!("data/{id}"));
    let peers = match INITIAL_HOSTS.contains(&id) {
        true => peers.members(INITIAL_HOSTS.map(|id| (NodeId(id), for_peers(id)))),
        false => INITIAL_HOSTS
            .iter()
            .fold(peers.address(for_peers(id)), |peers, host| peers.join(for_peers(*host))),
    };
    let host =
        ShardHostBuilder::new(peers, for_clients(id)).zone(zone).start(Stock::default).await?;
    Err(host.stopped().await.into())
}

async fn run(words: &[&str]) -> Result<(), Failure> {
    let client = Client::<Stock>::new(INITIAL_HOSTS.map(for_clients));
    match *words {
        ["serve", id, zone] => serve(id.parse()?, zone).await?,
        ["create", tenant] => println!("is new: {}", client.create(tenant).await?),
        ["delete", tenant] => println!("was there: {}", client.delete(tenant).await?),
        ["add", tenant, item, amount] => {
            let add = Add { item: item.into(), amount: amount.parse()? };
            println!("{}", client.propose(tenant, add).await?.ok_or("too little in stock")?);
        }
        ["get", tenant, item] => println!("{}", client.query(tenant, item.into()).await?),
        ["backup", tenant, path] => {
            let mut file = File::create_new(path).await?;
            client.backup(tenant, &mut file).await?;
            file.sync_all().await?;
        }
        ["restore", tenant, path] => client.restore(tenant, File::open(path).await?).await?,
        ["health"] => println!("{}", client.health().await?),
        ["add-host", id] => client.add_host(NodeId(id.parse()?), &for_peers(id.parse()?)).await?,
        ["remove-host", id] => client.remove_host(NodeId(id.parse()?)).await?,
        ["force", ref lost @ ..] => {
            let lost = lost.iter().map(|id| id.parse().map(NodeId));
            let lost_keys = client.force_ranges(&lost.collect::<Result<Vec<_>, _>>()?).await?;
            println!("lost keys: {lost_keys:?}");
        }
        _ => return Err(USAGE.into()),
    }
    Ok(())
}

#[tokio::main]
async fn main() {
    let words: Vec<String> = std::env::args().skip(1).collect();
    if let Err(error) = run(&Vec::from_iter(words.iter().map(String::as_str))).await {
        eprintln!("{error}");
        std::process::exit(1);
    }
}
