//! **Unstable.** Catches panics of the code under test and records their messages without printing
//! them.

use std::cell::{Cell, RefCell};
use std::panic::{self, AssertUnwindSafe, PanicHookInfo};
use std::sync::Once;

/// A panic that was caught.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Panic {
    /// Its file and line.
    pub location: String,
    /// Its text.
    pub message: String,
}

impl Panic {
    /// The invariant and the reason of a [`Failure`](crate::Failure).
    #[must_use]
    pub fn into_failure(self) -> (String, String) {
        let Panic { location, message } = self;
        (format!("the assertion at {location}"), format!("a part stopped at {location}: {message}"))
    }

    /// Resumes the panic, so that an outer [`caught`] returns it.
    pub(crate) fn resume(self) -> ! {
        CAUGHT.set(Some(self));
        panic::resume_unwind(Box::new(()))
    }
}

thread_local! {
    static CATCHING: Cell<bool> = const { Cell::new(false) };
    static CAUGHT: RefCell<Option<Panic>> = const { RefCell::new(None) };
}

static HOOK: Once = Once::new();

/// Runs `act`, and returns its panic instead of printing it. Panics outside `act`, and those of
/// other threads, are printed as usual.
///
/// # Errors
/// The panic of `act`.
pub fn caught<T>(act: impl FnOnce() -> T) -> Result<T, Panic> {
    HOOK.call_once(|| {
        let usual = panic::take_hook();
        panic::set_hook(Box::new(move |info| {
            if CATCHING.get() {
                CAUGHT.set(Some(panic_of(info)));
            } else {
                usual(info);
            }
        }));
    });
    let outer = CATCHING.replace(true);
    let result = panic::catch_unwind(AssertUnwindSafe(act));
    CATCHING.set(outer);
    result.map_err(|_| {
        let unseen =
            || Panic { location: String::new(), message: "a panic without a word".to_owned() };
        CAUGHT.take().unwrap_or_else(unseen)
    })
}

/// Takes the last panic that the code under test has caught itself, within [`caught`].
pub fn take_last() -> Option<Panic> {
    CAUGHT.take()
}

fn panic_of(info: &PanicHookInfo<'_>) -> Panic {
    let payload = info.payload();
    let text = payload.downcast_ref::<String>().cloned();
    let text = text.or_else(|| payload.downcast_ref::<&str>().map(|text| (*text).to_owned()));
    let location =
        info.location().map(|location| format!("{}:{}", location.file(), location.line()));
    Panic { location: location.unwrap_or_default(), message: text.unwrap_or_default() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn caught_panic_has_message_and_location() {
        let panic = caught(|| panic!("sums hold")).expect_err("it panics");
        assert_eq!(panic.message, "sums hold");
        assert!(panic.location.contains("panics.rs:"), "{}", panic.location);
        assert_eq!(caught(|| 7), Ok(7));
        let outer = caught(|| caught(|| panic!("sums hold")).map_err(|panic| panic.resume()));
        assert_eq!(
            outer.map(|inner: Result<(), ()>| inner).expect_err("it panics").message,
            "sums hold"
        );
    }
}
