//! What a state machine's constants say about writing and loading its state.
//!
//! The rules reach the encoding through the thread, because an application's own
//! [`Snapshot`](crate::Snapshot) may stand in between and pass the calls on to one of its fields.

use std::cell::Cell;

#[derive(Clone, Copy)]
pub(crate) struct StateRules {
    /// See [`READ_BACK_BYTES_MAX`](crate::StateMachine::READ_BACK_BYTES_MAX).
    pub(crate) read_back_bytes_max: u64,
    /// The fields whose stored values may be lost. `None` stands for all that nothing reads.
    pub(crate) dropped_fields: Option<&'static [&'static str]>,
}

thread_local! {
    static RULES: Cell<StateRules> = const { Cell::new(StateRules::DEFAULT) };
}

impl StateRules {
    pub(crate) const DEFAULT: StateRules =
        StateRules { read_back_bytes_max: u64::MAX, dropped_fields: Some(&[]) };

    pub(crate) fn current() -> StateRules {
        RULES.get()
    }

    /// Makes these the current rules during the call.
    pub(crate) fn during<T>(self, call: impl FnOnce() -> T) -> T {
        let before = RULES.replace(self);
        let result = call();
        RULES.set(before);
        result
    }
}
