//! Turns a panic of the engine into an error.
//!
//! A corrupt page can make redb panic. After any error but a full disk, the writer drops the
//! engine. A snapshot's failed read unwinds on purpose, and leaves the engine usable.

use std::ops::{Deref, DerefMut};
use std::panic::{AssertUnwindSafe, catch_unwind};

use super::EngineError;
use super::page_checksums::{Purpose, reading_for};

/// Runs a call of the engine, and reports a panic as corruption.
pub(crate) fn guarded<T>(act: impl FnOnce() -> Result<T, EngineError>) -> Result<T, EngineError> {
    catch_unwind(AssertUnwindSafe(act)).unwrap_or_else(|panic| {
        if let Some(error) = panic.downcast_ref::<EngineError>() {
            return Err(error.clone());
        }
        let text = panic.downcast_ref::<String>().map(String::as_str);
        let text = text.or_else(|| panic.downcast_ref::<&str>().copied());
        let text = text.unwrap_or("it cannot be understood");
        Err(EngineError::Corrupted(text.to_owned()))
    })
}

/// Like [`guarded`], but also verifies the pages read.
pub(crate) fn verified<T>(act: impl FnOnce() -> Result<T, EngineError>) -> Result<T, EngineError> {
    reading_for(Purpose::Commit, || guarded(act))
}

/// A part of the engine that is safe to drop even if dropping it panics on a corrupt page.
pub(crate) struct Guarded<T> {
    part: Option<T>,
}

impl<T> Guarded<T> {
    pub(crate) fn new(part: T) -> Guarded<T> {
        Guarded { part: Some(part) }
    }

    pub(crate) fn into_inner(mut self) -> T {
        self.part.take().expect("guard: the part exists until it is taken")
    }
}

impl<T> Deref for Guarded<T> {
    type Target = T;

    fn deref(&self) -> &T {
        self.part.as_ref().expect("guard: the part exists until it is taken")
    }
}

impl<T> DerefMut for Guarded<T> {
    fn deref_mut(&mut self) -> &mut T {
        self.part.as_mut().expect("guard: the part exists until it is taken")
    }
}

impl<T> Drop for Guarded<T> {
    fn drop(&mut self) {
        let part = self.part.take();
        let _ = verified(|| {
            drop(part);
            Ok(())
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    struct Bomb;

    impl Drop for Bomb {
        fn drop(&mut self) {
            panic!("dropped");
        }
    }

    #[test]
    fn a_panic_becomes_an_error_and_a_panic_in_drop_is_ignored() {
        let result: Result<(), EngineError> = guarded(|| panic!("page {} is odd", 7));
        assert_eq!(result, Err(EngineError::Corrupted("page 7 is odd".to_owned())));
        assert_eq!(guarded(|| Ok(3)), Ok(3));
        drop(Guarded::new(Bomb));
    }
}
