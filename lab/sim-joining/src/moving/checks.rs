//! What must hold during a move, and on the way back.

use bytes::Bytes;
use jangada_ops::Cluster;
use jangada_sim::runtime::executor::Machine;
use jangada_zookeeper::joining::HasEnsemble;
use jangada_zookeeper::moving::Origin;

use crate::folders::Entries;
use crate::seat::TreeMember;
use crate::world::World;

const HANDED_BACK: &str = "a directory that is handed back has every acknowledged write";

/// A member has acknowledged the creation of `path`, which began when `earlier` nodes were kept.
pub(super) fn acknowledged(
    world: &World,
    (machine, member): (Machine, &TreeMember),
    path: String,
    earlier: usize,
) {
    let World { checks, writes, .. } = world;
    checks.count("writes");
    let (own, folders) =
        world.at(machine, |it| (it.seat.acknowledged.clone(), it.seat.folders.clone()));
    for (paths, invariant) in [
        (&writes.kept.borrow()[..earlier], "a move loses no acknowledged write"),
        (&own, "a server with newer data does not join"),
    ] {
        let service = member.application().service();
        let lost = service.with(|service| paths.iter().find(|path| !service.has_node(path)));
        checks.require(lost.is_none(), invariant, || format!("m{machine} serves without {lost:?}"));
    }
    let cluster = member.status().cluster_id;
    for (_, other, tree) in writes.handed_back.borrow().iter().filter(|it| it.0 == cluster) {
        checks.require(tree.has_node(&path), HANDED_BACK, || format!("m{other} lacks {path}"));
    }
    // An ensemble that has begun empty does not know that ZooKeeper was there.
    let is_harmless = folders.seen_by_zookeeper(&folders.entries()).is_none_or(|files| {
        let has_moved = member.application().origin() != Origin::Empty;
        files.is_empty() && !has_moved || writes.handed_back(cluster).contains(&machine)
    });
    checks.require(is_harmless, "ZooKeeper cannot start where Jangada has served", || {
        format!("it can on m{machine}")
    });
    writes.kept.borrow_mut().push(path);
}

/// The server on `machine` has changed ZooKeeper's folders.
pub(super) fn changed(world: &World, machine: Machine, [before, after]: &[Entries; 2]) {
    let World { checks, writes, .. } = world;
    let (member, folders) =
        world.at(machine, |it| (it.seat.member.clone(), it.seat.folders.clone()));
    let seen = || format!("m{machine} had {:?}, and has {:?}", before.keys(), after.keys());
    let member = member.filter(|it| it.application().service().with(|service| service.has_tree()));
    checks.require(member.is_some(), "only a committed move touches ZooKeeper's directories", seen);

    let [old, new] = [before, after].map(|entries| folders.seen_by_zookeeper(entries));
    let mut files = writes.files.borrow_mut();
    files.extend(old.iter().flatten().map(|file| (machine, file.clone())));
    let is_kept = |file: &Bytes| after.values().flatten().any(|kept| kept == file);
    let has_all = files.iter().all(|(at, file)| *at != machine || is_kept(file));
    checks.require(has_all, "none of ZooKeeper's files is destroyed", seen);

    let Some(member) = member.filter(|_| new.is_some() && new != old) else { return };
    let files = folders.with(after.clone()).files();
    let Some(tree) = files.position().ok().flatten().and_then(|end| files.read(end).ok()) else {
        return checks.require(false, "ZooKeeper never starts empty, or on half a file", seen);
    };
    // A successor of the closed cluster may have taken writes by now.
    let cluster = member.status().cluster_id;
    let service = member.application().service();
    let is_lost = |path: &&String| !tree.has_node(path) && service.with(|it| it.has_node(path));
    let is_own = |path: &&String| path.starts_with(&prefix_of(cluster)) && !tree.has_node(path);
    let lost = writes.kept.borrow().iter().find(|path| is_lost(path) || is_own(path)).cloned();
    checks.require(lost.is_none(), HANDED_BACK, || format!("m{machine} lacks {lost:?}"));
    checks.count("directories handed back");
    writes.copy.replace(after.clone());
    writes.handed_back.borrow_mut().push((cluster, machine, tree));
}

/// How the paths begin that the clients of `cluster` create.
pub(super) fn prefix_of(cluster: u64) -> String {
    format!("/{cluster:x}-")
}
