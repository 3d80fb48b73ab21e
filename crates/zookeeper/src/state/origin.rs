//! Where a cluster's first tree came from, and whether a server's own files have more than that.

use bytes::BufMut;
use serde::{Deserialize, Serialize};

use crate::wire::{Malformed, Reader};

/// The end of a ZooKeeper server's data. Among any majority, the server with the highest position
/// has every committed transaction. ZooKeeper elects its leader by the same rule.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default, Serialize, Deserialize)]
pub struct Position {
    /// The epoch of the last leader that the server followed.
    pub epoch: i64,
    /// The zxid of the server's last transaction, whose high 32 bits are its epoch.
    pub zxid: i64,
}

/// What a cluster begins with.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Origin {
    /// An empty tree.
    #[default]
    Empty,
    /// A backup.
    Backup,
    /// The files of one of ZooKeeper's servers.
    Files {
        /// Where they end.
        position: Position,
        /// Whether a majority of the servers had intact files that were no newer.
        is_complete: bool,
    },
}

/// What a server's files have that a first tree lacks.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Surplus {
    Nothing,
    /// Transactions that no majority has logged, so that no client was told of them. ZooKeeper's
    /// last leader has some after most rolling updates, and ZooKeeper would drop them too.
    Proposals,
    /// Transactions that may have been acknowledged.
    Writes,
}

impl Origin {
    /// Compares files that end at `own` with the first tree.
    pub(crate) fn surplus_of(self, own: Position) -> Surplus {
        let (position, is_complete) = self.end();
        if own <= position || own.zxid <= position.zxid {
            Surplus::Nothing
        // A later epoch shows that a majority has run, of which the first tree knows nothing.
        } else if is_complete && own.zxid >> 32 <= position.epoch {
            Surplus::Proposals
        } else {
            Surplus::Writes
        }
    }

    fn end(self) -> (Position, bool) {
        match self {
            Origin::Files { position, is_complete } => (position, is_complete),
            Origin::Empty | Origin::Backup => (Position::default(), false),
        }
    }

    pub(super) fn encode(self, out: &mut impl BufMut) {
        match self {
            Origin::Empty => out.put_u8(0),
            Origin::Backup => out.put_u8(1),
            Origin::Files { position, is_complete } => {
                out.put_u8(2);
                out.put_i64(position.epoch);
                out.put_i64(position.zxid);
                out.put_u8(is_complete.into());
            }
        }
    }

    pub(super) fn decode(reader: &mut Reader<'_>) -> Result<Origin, Malformed> {
        Ok(match reader.array()? {
            [0] => Origin::Empty,
            [1] => Origin::Backup,
            [2] => {
                let position = Position { epoch: reader.i64()?, zxid: reader.i64()? };
                Origin::Files { position, is_complete: reader.bool()? }
            }
            _ => return Err(Malformed),
        })
    }
}

impl std::fmt::Display for Origin {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Origin::Empty => write!(f, "an empty tree"),
            Origin::Backup => write!(f, "a backup"),
            Origin::Files { position, .. } => {
                write!(f, "ZooKeeper's files up to the zxid {:#x}", position.zxid)
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_what_no_majority_can_have_had_counts_as_proposals() {
        let at = |epoch, of: i64, count: i64| Position { epoch, zxid: of << 32 | count };
        let files = |is_complete| Origin::Files { position: at(3, 2, 5), is_complete };
        for (origin, own, surplus) in [
            (files(true), at(2, 2, 9), Surplus::Nothing),
            (files(true), at(4, 2, 5), Surplus::Nothing),
            (files(true), at(3, 3, 1), Surplus::Proposals),
            (files(true), at(4, 4, 1), Surplus::Writes),
            (files(false), at(3, 3, 1), Surplus::Writes),
            (Origin::Empty, at(1, 0, 0), Surplus::Nothing),
            (Origin::Empty, at(0, 0, 1), Surplus::Writes),
            (Origin::Backup, at(9, 9, 9), Surplus::Writes),
        ] {
            assert_eq!(origin.surplus_of(own), surplus, "{origin:?} and {own:?}");
        }
    }
}
