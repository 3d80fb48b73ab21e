//! Spares a busy task from polling futures that rarely wake it, since each poll takes a lock.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Wake, Waker};

/// Tracks whether the futures behind it have woken their task.
#[derive(Debug, Default)]
pub struct WakeFilter(Option<(Arc<Woken>, Waker)>);

#[derive(Debug)]
struct Woken {
    is_set: AtomicBool,
    task: Waker,
}

impl Wake for Woken {
    fn wake(self: Arc<Woken>) {
        self.is_set.store(true, Ordering::Release);
        self.task.wake_by_ref();
    }
}

impl WakeFilter {
    /// The context for polling the futures; `None` if they have not woken since the last poll.
    #[inline]
    pub fn context(&mut self, task: &Context<'_>) -> Option<Context<'_>> {
        match &self.0 {
            Some((woken, _)) if woken.task.will_wake(task.waker()) => {
                let is_set = &woken.is_set;
                if !(is_set.load(Ordering::Relaxed) && is_set.swap(false, Ordering::Acquire)) {
                    return None;
                }
            }
            _ => {
                let woken = Arc::new(Woken { is_set: false.into(), task: task.waker().clone() });
                self.0 = Some((Arc::clone(&woken), woken.into()));
            }
        }
        self.0.as_ref().map(|(_, waker)| Context::from_waker(waker))
    }

    pub(crate) fn wake(&self) {
        self.0.iter().for_each(|(_, waker)| waker.wake_by_ref());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn futures_are_polled_at_first_after_they_wake_and_for_another_task() {
        let task = || Arc::new(Woken { is_set: false.into(), task: Waker::noop().clone() });
        let first = task();
        let wakers = [Waker::from(Arc::clone(&first)), Waker::from(task())];
        let [one, other] = wakers.each_ref().map(Context::from_waker);
        let mut filter = WakeFilter::default();
        let waker = filter.context(&one).expect("the first poll").waker().clone();
        assert!(filter.context(&one).is_none());
        waker.wake();
        assert!(first.is_set.load(Ordering::Relaxed), "the task is woken");
        assert!(filter.context(&one).is_some() && filter.context(&one).is_none());
        assert!(filter.context(&other).is_some());
    }
}
