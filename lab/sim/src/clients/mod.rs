//! **Unstable.** Simulated clients: the trait that a run calls, and the clients of the example
//! applications.

pub mod exactly_once;
pub mod pending_requests;
pub mod tally;

pub(crate) mod proposers;
pub(crate) mod script;

use crate::application::Application;
use crate::invariants::Violation;
use crate::world::World;

/// The clients of a run: they send requests and check the responses.
pub trait Clients<A: Application> {
    /// Called before the first event.
    fn begin(&mut self, world: &mut World<A>);

    /// Called after every event. Processes [`World::happened`] until it is empty.
    ///
    /// # Errors
    /// If a response is wrong.
    fn turn(&mut self, world: &mut World<A>) -> Result<(), Violation>;

    /// Whether to end the run before its time is up.
    fn have_enough(&self) -> bool {
        false
    }

    /// Called when faults stop. The clients start no new work.
    fn finish(&mut self);

    /// Whether no request is in flight.
    fn is_idle(&self) -> bool;

    /// What the clients wait for, for the report of a run that does not finish.
    fn wait_for(&self) -> String {
        "answers".to_owned()
    }

    /// Called when all members have settled. Checks the final state.
    ///
    /// # Errors
    /// The first violation.
    fn judge(&mut self, world: &mut World<A>) -> Result<(), Violation>;

    /// How many requests received a response.
    fn requests(&self) -> u64;
}
