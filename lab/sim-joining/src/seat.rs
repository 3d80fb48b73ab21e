//! The state of the world `move`.

use std::cell::RefCell;
use std::collections::BTreeSet;

use bytes::Bytes;
use jangada_ops::LocalMember;
use jangada_sim::runtime::SimClock;
use jangada_sim::runtime::executor::Machine;
use jangada_zookeeper::RunError;
use jangada_zookeeper::moving::{FirstTree, Identity, TreeApplication};

use crate::folders::{Entries, Folders};

pub(crate) type TreeMember = LocalMember<TreeApplication, SimClock>;

/// What a [`Server`](crate::world::Server) has in that world besides.
#[derive(Default)]
pub(crate) struct Seat {
    pub(crate) folders: Folders,
    /// The writes that ZooKeeper has acknowledged, and that the folders have in intact files.
    pub(crate) acknowledged: Vec<String>,
    /// It counts only while the volume has data.
    pub(crate) identity: Option<Identity>,
    pub(crate) member: Option<TreeMember>,
    /// Why the process has last exited.
    pub(crate) error: Option<RunError>,
    /// Whether `--hand-back` runs.
    pub(crate) is_asked: bool,
}

/// What the checks remember.
#[derive(Default)]
pub(crate) struct Writes {
    /// The nodes that must last, in the order of their acknowledgements.
    pub(crate) kept: RefCell<Vec<String>>,
    /// The trees that were handed back, each with its cluster and its server.
    pub(crate) handed_back: RefCell<Vec<(u64, Machine, FirstTree)>>,
    /// The folders of the server that was the last to do that.
    pub(crate) copy: RefCell<Entries>,
    /// The files on which ZooKeeper could start at some time.
    pub(crate) files: RefCell<BTreeSet<(Machine, Bytes)>>,
}

impl Writes {
    /// The operator has replaced a server's folders.
    pub(crate) fn forget_files(&self, machine: Machine) {
        self.files.borrow_mut().retain(|(at, _)| *at != machine);
    }

    /// The servers that have handed the tree of `cluster` back.
    pub(crate) fn handed_back(&self, cluster: u64) -> BTreeSet<Machine> {
        self.handed_back.borrow().iter().filter(|it| it.0 == cluster).map(|it| it.1).collect()
    }
}
