//! Work that may block, and that must therefore stay off the event threads.

use crate::member::GroupId;

/// Blocking work for any worker thread. It reports its own completion to the member that waits for
/// it, so a runtime only has to call [`Job::run`].
///
/// Jobs may run in any order and at the same time. Until its host has closed, every job must run.
/// Afterwards a job may be dropped instead, but it may hold a state machine until then.
pub struct Job {
    group: GroupId,
    name: &'static str,
    work: Box<dyn FnOnce() + Send>,
}

impl Job {
    pub(crate) fn new(
        group: GroupId,
        name: &'static str,
        work: impl FnOnce() + Send + 'static,
    ) -> Job {
        Job { group, name, work: Box::new(work) }
    }

    /// The group for which the work is done.
    #[must_use]
    pub fn group(&self) -> GroupId {
        self.group
    }

    /// What the job does, such as `apply` or `open`.
    #[must_use]
    pub fn name(&self) -> &'static str {
        self.name
    }

    /// Does the work, which may take any time.
    ///
    /// # Panics
    /// If the root group's state machine panics after its member has closed. Any other panic of a
    /// state machine is passed to its member.
    pub fn run(self) {
        (self.work)();
    }
}

impl std::fmt::Debug for Job {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Job({} for group {})", self.name, self.group)
    }
}
