//! Streams on threads of their own, while commands are applied and the engine commits.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Barrier, mpsc};
use std::task::{Wake, Waker};
use std::time::Duration;

use jangada_kv::{ReadHandle, WatchOutput, WatchRequest, WatchStep, WatchStream};

use crate::harness::disk::Disk;
use crate::harness::{Subject, watching};

/// Revision `r` writes the key `r % KEYS`.
const KEYS: i64 = 7;
const LAST_REVISION: i64 = 3_000;

/// Only a lost wake-up lasts this long. The limit makes the test fail instead of hang.
const SLEEP_MAX: Duration = Duration::from_secs(120);

fn key(revision: i64) -> String {
    format!("key {}", revision % KEYS)
}

struct Wakeups(mpsc::Sender<()>);

impl Wake for Wakeups {
    fn wake(self: Arc<Wakeups>) {
        // The stream may have ended.
        _ = self.0.send(());
    }
}

/// Follows every `step`th revision with one stream after another, each for `count` events.
fn follow(reader: &ReadHandle, request: &WatchRequest, step: i64, count: usize) {
    loop {
        let known = reader.read().revision();
        let mut stream = WatchStream::new(reader);
        let created = stream.create(request.clone()).expect("the range is valid");
        assert!(known <= created.revision, "a watcher gets no change from before its creation");
        let after = if request.start_revision == 0 { created.revision } else { 1 };
        let expected = (after + 1..=LAST_REVISION).filter(|revision| revision % step == 0);
        let expected: Vec<i64> = expected.take(count).collect();
        receive(reader, &mut stream, &expected, request.prev_kv);
        if expected.len() < count {
            return;
        }
    }
}

/// Checks that the stream delivers these revisions, and that progress reports fit between them.
fn receive(reader: &ReadHandle, stream: &mut WatchStream, expected: &[i64], prev_kv: bool) {
    let (sender, wakeups) = mpsc::channel();
    let waker = Waker::from(Arc::new(Wakeups(sender)));
    let (mut expected, mut promised, mut asked_at) = (expected.iter().peekable(), 0, None);
    while let Some(&&next) = expected.peek() {
        match stream.step().expect("the disk is well") {
            WatchStep::More => {}
            WatchStep::NoRoom(_) => panic!("the stream has no limit"),
            WatchStep::Read(read) => stream.resume(read.run().expect("the disk is well")),
            WatchStep::Idle => {
                stream.arm(&waker);
                if !stream.has_news() {
                    wakeups.recv_timeout(SLEEP_MAX).expect("a change wakes the stream");
                }
            }
            WatchStep::Send(WatchOutput::Events(mut events)) => {
                let response = events.next_response(usize::MAX, usize::MAX).expect("it has one");
                for (event, revision) in
                    watching::decode(&response.slices.concat()).into_iter().zip(expected.by_ref())
                {
                    assert_eq!(event.kv.revision, *revision);
                    let previous = Some(revision - KEYS).filter(|before| prev_kv && *before > 1);
                    assert_eq!(event.previous.map(|kv| kv.revision), previous);
                }
                promised = response.revision;
                if asked_at.is_none() {
                    asked_at = Some(reader.read().revision());
                    stream.ask_progress();
                }
            }
            WatchStep::Send(WatchOutput::Progress { revision, .. }) => {
                let known = asked_at.take().expect("it was requested").max(promised);
                assert!((known..next).contains(&revision), "{revision} is not in {known}..{next}");
            }
            WatchStep::Send(other) => panic!("{other:?}"),
        }
    }
}

#[test]
fn streams_on_other_threads_see_each_event_once_and_in_order() {
    let mut subject = Subject::open(Some(&Disk::default()));
    let reader = subject.machine.reader();
    let mut engine = subject.machine.take_writer().expect("the machine has an engine");
    let all = crate::watch::all;
    let one = WatchRequest { key: key(0).into(), ..WatchRequest::default() };
    let followers = [
        (WatchRequest { prev_kv: true, ..all(2) }, 1, usize::MAX),
        (all(2), 1, usize::MAX),
        (WatchRequest { prev_kv: true, start_revision: 2, ..one.clone() }, KEYS, usize::MAX),
        (WatchRequest { prev_kv: true, ..all(0) }, 1, 3),
        (one, KEYS, 2),
    ];
    let (begin, is_written) = (Barrier::new(followers.len() + 1), AtomicBool::new(false));
    std::thread::scope(|scope| {
        for (request, step, count) in &followers {
            scope.spawn(|| {
                begin.wait();
                follow(&reader, request, *step, *count);
            });
        }
        scope.spawn(|| {
            for now_ms in (0..).take_while(|_| !is_written.load(Ordering::Relaxed)) {
                engine.step(now_ms).expect("the disk is well");
                std::thread::yield_now();
            }
        });
        begin.wait();
        for revision in 2..=LAST_REVISION {
            subject.put(&key(revision), &vec![7; revision as usize % 200]);
            subject.machine.log_durable(subject.index);
            if revision % 5 == 0 {
                std::thread::yield_now();
            }
        }
        is_written.store(true, Ordering::Relaxed);
    });
}
