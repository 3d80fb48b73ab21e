//! Steers a run through a snapshot and a restart.
//!
//! A member needs a snapshot only if it stays away until the others have purged their logs, and few
//! seeds arrange that. So each test has one run without random faults, in which the script waits
//! for each condition in turn.

use jangada::raw::Options;
use jangada_raft::{Index, NodeId, RoleKind};

use crate::application::Application;
use crate::world::{Death, World};

/// How many commands are acknowledged before and after each crash.
const COMMANDS_BETWEEN: usize = 16;

/// The longest that the script may take, in simulated microseconds. It is only reached if hardly
/// any command is accepted.
pub(crate) const DURATION_MAX_US: u64 = 120_000_000;

/// What the script waits for. It begins with the default.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) enum Script {
    /// For the first commands. A follower then stops.
    #[default]
    Starting,
    /// Until the others have purged the entries after `last`, which the follower lacks. It then
    /// starts again.
    Lagging {
        follower: NodeId,
        last: Index,
    },
    /// Until the follower has installed a snapshot.
    Installing {
        follower: NodeId,
    },
    /// For so many acknowledged commands. All members then lose power.
    Running {
        acknowledged: usize,
    },
    /// For so many acknowledged commands, with which the script ends.
    Restarting {
        acknowledged: usize,
    },
    Done,
}

impl Script {
    /// The members' limits, under which they purge their logs as soon as they can.
    pub(crate) fn limits() -> Options {
        // A log is purged in whole segments, the first of which has 64 KiB. The first saved state
        // must lie beyond it, because the next one may be far off if the state is large.
        Options { trailing_bytes_max: 0, save_after_bytes: 72 << 10, ..Options::default() }
    }

    pub(crate) fn is_done(&self) -> bool {
        matches!(self, Script::Done)
    }

    /// Takes the next step if it is due. `acknowledged` counts the commands so far.
    pub(crate) fn advance<A: Application>(&mut self, world: &mut World<A>, acknowledged: usize) {
        let later = acknowledged + COMMANDS_BETWEEN;
        *self = match *self {
            Script::Starting if acknowledged >= COMMANDS_BETWEEN => match spare_follower(world) {
                Some((follower, last)) => {
                    world.keep_down(follower, DURATION_MAX_US);
                    Script::Lagging { follower, last }
                }
                None => Script::Running { acknowledged },
            },
            Script::Lagging { follower, last } if is_purged_beyond(world, last) => {
                world.bring_up(follower);
                Script::Installing { follower }
            }
            Script::Installing { follower }
                if world.status(follower).is_some_and(|status| status.snapshots_installed > 0) =>
            {
                Script::Running { acknowledged: later }
            }
            Script::Running { acknowledged: due } if acknowledged >= due => {
                for member in world.members() {
                    world.end(member, Death::PowerLost);
                }
                Script::Restarting { acknowledged: later }
            }
            Script::Restarting { acknowledged: due } if acknowledged >= due => Script::Done,
            waiting => waiting,
        };
    }
}

/// A follower that the cluster can do without, and its last entry.
fn spare_follower<A: Application>(world: &World<A>) -> Option<(NodeId, Index)> {
    let members = world.members();
    let follower = |member: &NodeId| {
        let status = world.status(*member)?;
        (status.soft_state.role != RoleKind::Leader).then_some((*member, status.last))
    };
    members.iter().find_map(follower).filter(|_| members.len() >= 3)
}

/// Whether no running member still has the entry after `last`.
fn is_purged_beyond<A: Application>(world: &World<A>, last: Index) -> bool {
    let mut running = world.members().into_iter().filter_map(|member| world.status(member));
    running.all(|status| status.last_purged.index > last)
}
