//! Coverage marks: names for the branches that a test is meant to reach.
//!
//! The scenario scripts print the marks that each command reached, and the randomised tests must
//! reach every mark.
//!
//! Marks exist only with debug assertions.

/// Whether this build records marks.
pub const ARE_RECORDED: bool = cfg!(debug_assertions);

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
