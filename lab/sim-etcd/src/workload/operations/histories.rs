//! Checks that a new history begins above all earlier ones (`docs/internals/histories.md`).

use jangada_etcd::proto::etcdserverpb::ResponseHeader;
use jangada_sim::faults::Fault;
use jangada_sim::invariants::Violation;
use jangada_sim::world::World;

use super::CallId;
use crate::store::StoreApplication;

/// The highest revision and the highest term of some acknowledged puts.
#[derive(Clone, Copy, Default, Debug)]
struct Highest {
    revision: i64,
    term: u64,
}

#[derive(Default)]
pub(super) struct Histories {
    of_all: Highest,
    /// The last call before the present history, and what clients had seen by then.
    earlier: Option<(CallId, Highest)>,
}

impl Histories {
    /// Notes that the calls after `last_call` go to a new history.
    pub(super) fn begin(&mut self, last_call: CallId) {
        self.earlier = Some((last_call, self.of_all));
    }

    /// Checks and notes the header of an acknowledged put.
    pub(super) fn check(
        &mut self,
        world: &World<StoreApplication>,
        call: CallId,
        &ResponseHeader { revision, raft_term: term, .. }: &ResponseHeader,
    ) -> Result<(), Violation> {
        self.of_all.revision = self.of_all.revision.max(revision);
        self.of_all.term = self.of_all.term.max(term);

        let wrong_clocks = [Fault::ClockJumped, Fault::ClockWrong].map(|it| world.counts().of(it));
        let earlier = self.earlier.filter(|(last, _)| call > *last && wrong_clocks == [0, 0]);
        match earlier {
            Some((_, earlier)) if revision <= earlier.revision || term <= earlier.term => {
                Err(Violation {
                    invariant: "a new history lies above all earlier ones",
                    seen: format!(
                        "a put has revision {revision} and term {term}, after {earlier:?}"
                    ),
                })
            }
            _ => Ok(()),
        }
    }
}
