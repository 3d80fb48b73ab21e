//! A host's part in creating, deleting, backing up and restoring shards.

use std::io::{self, BufReader, Read};
use std::time::Duration;

use jangada::{GroupError, GroupId, HostStatus, NodeId};

use super::{Router, decode_command, failed, refused};
use crate::balancer::first_hosts;
use crate::directory::{Change, Descriptor, Directory, Outcome};
use crate::error::Error;
use crate::key::Span;
use crate::machine::Shard;
use crate::protocol::{Blob, Contents, Served, Versioned, checked_key};
use crate::range::{Header, RangeCommand, RangeReply, ShardId};

/// A new group begins with version 1, and takes a few writes to rise to that of the hosts. A first
/// command waits for that, in this many pauses.
const VERSION_PAUSES_MAX: u32 = 100;
const VERSION_PAUSE: Duration = Duration::from_millis(20);

impl<S: Shard> Router<S> {
    pub(super) async fn find(&self, name: String) -> Result<Option<ShardId>, Error> {
        self.read(move |directory| directory.shards.get(&name).map(|shard| shard.id)).await
    }

    /// Bootstraps a range here, fills it, gives it its replicas, and adds it to its creation. After
    /// any failure, the group is garbage as soon as the creation has ended.
    pub(super) async fn found(&self, shard: ShardId, contents: Contents) -> Result<Outcome, Error> {
        let (span, first, backup) = match contents {
            Contents::Empty(first) => (Span::default(), first, None),
            Contents::Backup(Span { start, end }, transfer) => {
                let file: Box<dyn Read + Send> =
                    Box::new(BufReader::new(self.transfers.take(transfer)?));
                let span =
                    Span { start: checked_key(start)?, end: end.map(checked_key).transpose()? };
                (span, None, Some(file))
            }
        };
        first.as_ref().map(decode_command::<S>).transpose()?;
        // Any client may send an empty range, and may guess the ID of an operator's restore.
        let is_restore =
            move |own: &Directory| own.creations.get(&shard).is_some_and(|it| it.is_restore);
        if backup.is_none() && self.read(is_restore).await? {
            return Err(Error::invalid("the shard is being restored"));
        }
        let Outcome::Group(group, name) = self.change(Change::AddGroup(shard)).await? else {
            return Ok(Outcome::Refused);
        };
        let (all, replicas) = (self.groups.hosts(), self.settings.replicas);
        // The directory has given out the group's ID after every epoch of the name's former shards.
        let read = self.read(move |own| (choose(own, group, &all, replicas), own.epoch()));
        let (hosts, epoch) = read.await?;
        let hosts = hosts?;
        let own = self.groups.host_id();
        self.groups.create_as(group, backup, &[own]).await.map_err(|error| match error {
            GroupError::Restore(_) => Error::DamagedBackup(error.to_string()),
            _ => Error::unavailable(error),
        })?;
        let mut header =
            Header { name, shard, span, origin: Some(group), epoch, ..Header::default() };
        let filled = async {
            self.fill(group, &mut header, first).await?;
            self.groups.set_hosts(group, &hosts).await.map_err(Error::unavailable)
        };
        if let Err(error) = filled.await {
            drop(self.groups.force_delete(group));
            return Err(error.without_doubt());
        }
        // Otherwise the host that a client asks would lead all its shards.
        let leader = hosts[0];
        drop(self.groups.transfer_leadership(group, leader).await);
        self.change(Change::Ready(Box::new(Descriptor::new(group, header, hosts, leader)))).await
    }

    /// Applies the claim and the first command of a group whose only replica is here.
    async fn fill(
        &self,
        group: GroupId,
        header: &mut Header,
        first: Option<Versioned>,
    ) -> Result<(), Error> {
        let range = self.groups.get(group).map_err(Error::unavailable)?;

        // A backup from another cluster has a later epoch if one of the two has had a wrong clock.
        let inherited = range.read(|range| range.header().map(|header| header.epoch)).await;
        if let Some(floor) = inherited.map_err(Error::unavailable)?.filter(|it| *it >= header.epoch)
        {
            header.epoch = self.epoch_above(floor).await?;
        }

        let version = first.as_ref().map_or(1, |Versioned(version, _)| *version);
        for _ in 0..VERSION_PAUSES_MAX {
            if version <= range.command_version().max(1) {
                break;
            }
            self.runtime.sleep(VERSION_PAUSE).await;
        }

        let first = first.as_ref().map(decode_command::<S>).transpose()?;
        let claim = RangeCommand::Claim(Box::new(header.clone()), first.map(|(first, _)| first));
        match range.propose(claim).await.map_err(failed)? {
            RangeReply::Header(Some(claimed)) if *claimed == *header => Ok(()),
            _ => Err(Error::DamagedBackup("a range lacks its keys".to_owned())),
        }
    }

    /// Lets a new range serve at once. Its leader's agent would do that only in the next round.
    pub(super) async fn publish(&self, group: GroupId) -> Result<Served, Error> {
        let listed = self.read(move |own| own.ranges.contains_key(&group).then_some(own.epoch()));
        let Some(epoch) = listed.await? else {
            return Err(Error::unavailable("the shard directory does not list the range"));
        };
        let range = self.groups.get(group).map_err(Error::unavailable)?;
        range.propose(RangeCommand::Publish(epoch)).await.map(|_| Served::Done).map_err(failed)
    }

    pub(super) async fn delete(&self, name: String, shard: ShardId) -> Result<Served, Error> {
        match self.change(Change::Delete(name, shard)).await? {
            Outcome::Refused => Ok(Served::Done),
            _ => Err(Error::in_doubt(
                "the deletion goes on, but waits for a range without a leader; see the health",
            )),
        }
    }

    pub(super) async fn export(&self, group: GroupId) -> Result<Served, Error> {
        let range = self.groups.get(group).map_err(Error::unavailable)?;
        self.check_space()?;
        let file = self.transfers.create().await?;
        let view = range.raw().backup_view().await.map_err(Error::unavailable)?;
        let output = file.clone();
        let written = self.transfers.blocking(|| view.write_to(output).map_err(io::Error::other));
        let bytes = written.await?.bytes;
        // The span only shrinks while this handle runs, so the backup has all keys that the range
        // has afterwards.
        match range.read(|range| range.header().cloned()).await.map_err(Error::unavailable)? {
            Some(header) if header.is_open() => {
                let transfer = self.transfers.insert(file, self.runtime.now());
                Ok(Served::Exported(transfer, bytes, header.span))
            }
            header => refused(header.as_ref()),
        }
    }

    fn check_space(&self) -> Result<(), Error> {
        match self.root.status().is_disk_full {
            true => Err(Error::unavailable("the host's disk is too full for a backup")),
            false => Ok(()),
        }
    }

    pub(super) async fn upload(
        &self,
        id: Option<u64>,
        offset: u64,
        chunk: Blob,
    ) -> Result<Served, Error> {
        self.check_space()?;
        let now = self.runtime.now();
        let id = match id {
            Some(id) => id,
            None => self.transfers.insert(self.transfers.create().await?, now),
        };
        self.transfers.write(id, offset, chunk, now).await.map(|()| Served::Uploaded(id))
    }
}

/// Chooses the hosts of a new range. If too few are usable, a majority of the replicas will do, but
/// not while a host may only be starting.
fn choose(
    directory: &Directory,
    group: GroupId,
    all: &[HostStatus],
    replicas: usize,
) -> Result<Vec<NodeId>, Error> {
    let willing = all.iter().filter(|host| !host.is_full && !directory.is_draining(host.id));
    let (usable, missing): (Vec<&HostStatus>, Vec<_>) =
        willing.partition(|host| host.is_up && directory.hosts.contains_key(&host.id));
    let hosts =
        first_hosts(directory, group, usable.iter().map(|host| host.id).collect(), replicas);
    let wanted = replicas.min(all.len());
    let is_final = missing.iter().all(|host| directory.is_silent(host.id));
    if hosts.len() > wanted / 2 && (hosts.len() == wanted || is_final) {
        return Ok(hosts);
    }
    Err(Error::Unavailable(format!(
        "only {} of {wanted} replicas have a host; start more hosts, or free some space",
        hosts.len()
    )))
}
