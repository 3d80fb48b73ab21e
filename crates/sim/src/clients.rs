//! Simulated clients.

pub mod exactly_once;
pub mod pending_requests;
pub mod tally;

use crate::application::Application;
use crate::invariants::Violation;
use crate::world::World;

/// Sends a run's requests and checks the responses.
pub trait Clients<A: Application> {
    /// Called before the first event.
    fn begin(&mut self, world: &mut World<A>);

    /// Called after every event. Drains [`World::happened`].
    ///
    /// # Errors
    /// If a response is wrong.
    fn turn(&mut self, world: &mut World<A>) -> Result<(), Violation>;

    /// Whether to end the run early.
    fn have_enough(&self) -> bool {
        false
    }

    /// Faults have stopped: start no new work.
    fn finish(&mut self);

    /// Whether no request is in flight.
    fn is_idle(&self) -> bool;

    /// What the clients wait for, to report a stuck run.
    fn wait_for(&self) -> String {
        "answers".to_owned()
    }

    /// Checks the final state after all members have settled.
    ///
    /// # Errors
    /// The first violation.
    fn judge(&mut self, world: &mut World<A>) -> Result<(), Violation>;

    /// The number of answered requests.
    fn requests(&self) -> u64;
}
