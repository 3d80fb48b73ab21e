//! Coverage marks: names for the branches that a test is meant to reach.
//!
//! A test whose case never occurs proves nothing. The scenario scripts print the marks that each
//! command reached, and the randomised tests require that every mark was reached.
//!
//! Marks exist only in builds with debug assertions, and are not part of a member's state.

#[cfg(debug_assertions)]
thread_local! {
    static REACHED: std::cell::RefCell<std::collections::BTreeSet<&'static str>> =
        const { std::cell::RefCell::new(std::collections::BTreeSet::new()) };
}

/// The marks that this thread has reached since the last call, sorted by name. Always empty in
/// builds without debug assertions.
#[must_use]
pub fn take() -> Vec<&'static str> {
    #[cfg(debug_assertions)]
    return REACHED
        .with(|reached| std::mem::take(&mut *reached.borrow_mut()).into_iter().collect());
    #[cfg(not(debug_assertions))]
    Vec::new()
}

#[inline]
pub(crate) fn reach(name: &'static str) {
    #[cfg(debug_assertions)]
    REACHED.with(|reached| reached.borrow_mut().insert(name));
    #[cfg(not(debug_assertions))]
    let _ = name;
}

macro_rules! mark {
    ($name:ident) => {
        crate::marks::reach(stringify!($name))
    };
}
