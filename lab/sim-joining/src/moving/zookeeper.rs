//! A model of ZooKeeper's servers, after Junqueira, Reed and Serafini, "Zab", DSN 2011, section 4.
//! Each transaction creates one node. Elections and broadcasts end at any point, so the servers
//! differ in their epochs, and have transactions that were never acknowledged.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use bytes::BufMut;
use jangada_sim::runtime::executor::{between, one_in};
use jangada_zookeeper::moving::Trust;
use jangada_zookeeper::wire::{Put, op, put_create};

use crate::folders::{DATA, Folders, LOGS};
use crate::world::Name;

/// The size of the header of a log file.
const LOG_HEADER_BYTES: usize = 16;

/// An ensemble.
pub(super) struct ZooKeeper {
    majority: usize,
    running: BTreeMap<Name, Replica>,
    /// The leader's epoch, and all that it has proposed.
    leader: Replica,
    /// The zxids that a majority has logged under one leader.
    acknowledged: BTreeSet<i64>,
}

/// The data of one server.
#[derive(Clone, Default, Debug)]
pub(super) struct Replica {
    epoch: i64,
    log: Vec<i64>,
}

/// What has happened to a server's files.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Damage {
    Wiped,
    SnapshotsLost,
    /// As if their volume were not mounted.
    LogsLost,
    /// A bit is wrong in the newest log file.
    Flipped,
    /// The log has a gap.
    RecordLost,
}

fn path_of(zxid: &i64) -> String {
    format!("/zookeeper-{zxid:x}")
}

impl ZooKeeper {
    /// Servers that all have the first writes.
    pub(super) fn new(size: u64) -> ZooKeeper {
        let leader = Replica { epoch: 1, log: (1..=3).map(|count| 1 << 32 | count).collect() };
        ZooKeeper {
            majority: size as usize / 2 + 1,
            running: (1..=size).map(|name| (name, leader.clone())).collect(),
            acknowledged: leader.log.iter().copied().collect(),
            leader,
        }
    }

    /// Lets the running servers go on for a while.
    pub(super) fn work(&mut self) {
        for _ in 0..between((0, 3)) {
            if one_in(4) || self.followers().count() < self.majority {
                self.elect();
            }
            if self.followers().count() >= self.majority {
                self.broadcast();
            }
        }
    }

    fn followers(&self) -> impl Iterator<Item = &Replica> {
        self.running.values().filter(|replica| replica.epoch == self.leader.epoch)
    }

    fn elect(&mut self) {
        let voters: Vec<_> = self.running.values_mut().filter(|_| !one_in(5)).collect();
        let best = voters.iter().max_by_key(|voter| (voter.epoch, voter.log.last()));
        if let Some(best) = best.filter(|_| voters.len() >= self.majority) {
            self.leader = Replica { epoch: self.leader.epoch + 1, log: best.log.clone() };
            voters.into_iter().filter(|_| !one_in(6)).for_each(|it| it.clone_from(&self.leader));
        }
    }

    fn broadcast(&mut self) {
        let Replica { epoch, log } = &mut self.leader;
        let last = log.last().map_or(0, |last| *last).max(*epoch << 32);
        log.extend((1..=between((1, 4))).map(|count| last + count.cast_signed()));
        for follower in self.running.values_mut().filter(|replica| replica.epoch == *epoch) {
            let length = between((follower.log.len() as u64, log.len() as u64));
            follower.log = log[..length as usize].to_vec();
        }
        let mut lengths: Vec<_> = self.followers().map(|follower| follower.log.len()).collect();
        lengths.sort_unstable();
        self.acknowledged.extend(&self.leader.log[..lengths[lengths.len() - self.majority]]);
    }

    /// Stops a server for good.
    pub(super) fn stop(&mut self, name: Name) -> Replica {
        self.running.remove(&name).expect("each server is stopped once")
    }

    /// The nodes whose creation was acknowledged: all, or those that one server has.
    pub(super) fn acknowledged(&self, on: Option<&Replica>) -> Vec<String> {
        let has = |zxid: &&i64| on.is_none_or(|replica| replica.log.contains(zxid));
        self.acknowledged.iter().filter(has).map(path_of).collect()
    }
}

impl Replica {
    /// The folders that this server leaves, in one of the layouts that installations have.
    pub(super) fn leave(&self, damage: Option<Damage>) -> Folders {
        let log_dir = if one_in(2) { DATA } else { LOGS };
        // As those of ZooKeeper 3.4 before its first snapshot.
        let needs_no_snapshot = damage.is_none() && one_in(6);
        let mut files = BTreeMap::new();
        let mut put = |folder: &str, name: String, content: Vec<u8>| {
            files.insert(Path::new(folder).join("version-2").join(name), content);
        };
        put(DATA, "currentEpoch".to_owned(), self.epoch.to_string().into());
        // The newest file has three records, so that damage cannot look like a torn end.
        let (older, newer) = self.log.split_at(between((0, self.log.len() as u64 - 3)) as usize);
        if !needs_no_snapshot && damage != Some(Damage::SnapshotsLost) {
            put(DATA, "snapshot.0".to_owned(), snapshot(&[]));
            if let Some(zxid) = older.last() {
                let mut content = snapshot(older);
                content.truncate(content.len() / between((1, 2)) as usize);
                put(DATA, format!("snapshot.{zxid:x}"), content);
            }
        }
        // The new `zoo.cfg` may name a `dataLogDir` that ZooKeeper did not have.
        let logs_in = if one_in(3) { DATA } else { log_dir };
        if let Some(zxid) = older.first() {
            put(logs_in, format!("log.{zxid:x}"), log(older));
        }
        // Nothing shows that the last transactions of an epoch are missing.
        let has_gap = damage == Some(Damage::RecordLost) && newer[0] + 1 == newer[1];
        let mut content = log(&newer[has_gap.into()..]);
        if damage == Some(Damage::Flipped) {
            let at = between((LOG_HEADER_BYTES as u64, log(&newer[..1]).len() as u64 - 1));
            content[at as usize] ^= 1 << between((0, 7));
        }
        content.put_bytes(0, 64);
        put(logs_in, format!("log.{:x}", newer[0]), content);
        match damage {
            Some(Damage::Wiped) => files.clear(),
            Some(Damage::LogsLost) => {
                files.retain(|path, _| path.file_stem() != Some("log".as_ref()))
            }
            _ => {}
        }
        Folders::new(files, log_dir, Trust { needs_no_snapshot, ..Trust::default() })
    }
}

fn checksum(bytes: &[u8]) -> u64 {
    simd_adler32::adler32(&bytes).into()
}

/// A snapshot without sessions, in which each node has the open ACL and a Stat of zeros.
fn snapshot(zxids: &[i64]) -> Vec<u8> {
    let mut out = b"ZKSN\0\0\0\x02".to_vec();
    out.put_i64(-1);
    out.put_bytes(0, 8);
    let built_in = ["", "/zookeeper", "/zookeeper/quota"].map(String::from);
    for path in built_in.into_iter().chain(zxids.iter().map(path_of)) {
        out.put_string(&path);
        out.put_string("");
        out.put_i64(-1);
        out.put_bytes(0, 60);
    }
    out.put_string("/");
    out.put_u64(checksum(&out));
    out.put_string("/");
    out
}

fn log(zxids: &[i64]) -> Vec<u8> {
    let mut out = b"ZKLG\0\0\0\x02".to_vec();
    out.put_i64(0);
    for zxid in zxids {
        // The session and the xid, the zxid, and the time.
        let mut record = vec![0; 12];
        record.put_i64(*zxid);
        record.put_i64(0);
        record.put_i32(op::CREATE);
        // Five zeros follow the ACL: the node is not ephemeral, and its parent's count of children.
        put_create(&mut record, &path_of(zxid), b"", 0);
        record.put_u8(0);
        out.put_u64(checksum(&record));
        out.put_buffer(Some(&record));
        out.put_u8(b'B');
    }
    out
}
