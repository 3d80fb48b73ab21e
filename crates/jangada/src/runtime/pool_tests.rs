use std::sync::mpsc::{self, Receiver, Sender};

use super::*;

/// Only ends a test that hangs.
const HANG: Duration = Duration::from_secs(60);

const HOSTED: GroupId = GroupId(7);

fn started(cores: usize) -> (Pool, Workers) {
    let pool = Pool::with_cores(cores);
    pool.start().expect("a thread");
    let workers = pool.workers();
    (pool, workers)
}

/// A job that has been submitted. It blocks until this is dropped.
struct Blocked {
    began: Receiver<()>,
    _release: Sender<()>,
}

impl Blocked {
    fn submit(workers: &Workers, group: GroupId) -> Blocked {
        let ((report, began), (_release, released)) = (mpsc::channel(), mpsc::channel::<()>());
        workers.run(Job::new(group, "blocked", move || {
            report.send(()).ok();
            released.recv().ok();
        }));
        Blocked { began, _release }
    }

    fn until_it_runs(&self) {
        self.began.recv_timeout(HANG).expect("the job begins");
    }
}

#[test]
fn join_waits_until_every_job_has_run_and_is_dropped() {
    let (pool, workers) = started(2);
    let (done, numbers) = mpsc::channel();
    for number in 0..1000 {
        let done = done.clone();
        workers.run(Job::new(GroupId(number % 4), "count", move || done.send(number).unwrap()));
    }
    drop(done);
    assert!(pool.join().is_ok());
    let mut ran: Vec<u64> = numbers.try_iter().collect();
    ran.sort_unstable();
    assert!(ran.into_iter().eq(0..1000));
    assert_eq!(numbers.try_recv(), Err(mpsc::TryRecvError::Disconnected));
    assert_eq!(workers.count(), 0);
}

#[test]
fn blocked_jobs_hold_up_no_other_and_the_extra_workers_end_when_idle() {
    let (pool, workers) = started(2);
    // Nothing is submitted after these, so the pool itself must notice that they are blocked.
    let jobs: Vec<_> = (0..6).map(|_| Blocked::submit(&workers, HOSTED)).collect();
    jobs.iter().for_each(Blocked::until_it_runs);
    drop(jobs);
    let deadline = Instant::now() + HANG;
    while workers.count() > 1 {
        assert!(Instant::now() < deadline, "idle workers stay");
        std::thread::sleep(Duration::from_millis(10));
    }
    assert_eq!(workers.count(), 1, "the last worker stays");
    Blocked::submit(&workers, HOSTED).until_it_runs();
    assert!(pool.join().is_ok());
}

#[test]
fn a_job_waits_while_all_cores_are_busy_and_one_job_is_not_blocked() {
    let pool = Pool::with_cores(2);
    let mut state = pool.0.lock();
    assert_eq!(state.next_start(), None);
    state.ordinary.push_back(Job::new(HOSTED, "waits", || ()));
    // A job that begins in the future has taken no time, however slowly this test runs.
    let (old, young) = (Instant::now() - BLOCKED_AFTER, Instant::now() + HANG * 60);
    for (running, wait) in [
        (vec![young], Some(Duration::ZERO)),
        (vec![old, young], Some(BLOCKED_AFTER)),
        (vec![old, old, young], Some(BLOCKED_AFTER)),
        (vec![old, old], Some(Duration::ZERO)),
        (vec![young; WORKERS_MAX], Some(STUCK_AFTER)),
        (vec![old; THREADS_MAX], None),
    ] {
        state.running = running;
        assert_eq!(state.next_start(), wait, "{:?}", state.running);
    }
}

#[test]
fn jobs_that_never_end_leave_their_places_to_others() {
    let (pool, workers) = started(WORKERS_MAX);
    let jobs: Vec<_> = (0..WORKERS_MAX + 7).map(|_| Blocked::submit(&workers, HOSTED)).collect();
    jobs.iter().for_each(Blocked::until_it_runs);
    drop(jobs);
    assert!(pool.join().is_ok());
}

#[test]
fn only_jobs_of_the_root_group_exceed_the_limit_of_threads() {
    let (pool, workers) = started(1);
    workers.lock().running = vec![Instant::now(); THREADS_MAX - 1];
    let [last, excess] = [(); 2].map(|()| Blocked::submit(&workers, HOSTED));
    last.until_it_runs();
    for _ in 0..2 {
        Blocked::submit(&workers, GroupId::ROOT).until_it_runs();
    }
    assert!(excess.began.try_recv().is_err(), "the root's worker takes no other job");
    drop(last);
    excess.until_it_runs();
    drop(excess);
    assert!(pool.join().is_ok());
}

#[test]
fn join_returns_the_panic_of_a_job_and_later_jobs_still_run() {
    let (pool, workers) = started(1);
    workers.run(Job::new(GroupId::ROOT, "panics", || panic!("broken")));
    Blocked::submit(&workers, HOSTED).until_it_runs();
    let panic = pool.join().expect_err("a job has panicked");
    assert_eq!(panic.downcast_ref::<&str>(), Some(&"broken"));
}
