//! Metrics of gRPC calls, named as by etcd's Go interceptors. All methods are listed from the
//! start, so that an unused one has a rate of zero instead of none.

use std::time::{Duration, Instant};

use jangada_ops::prometheus::{Counter, Exposition, Histogram, Kind};
use tonic::Code;

use crate::methods::{METHODS, Method};

/// The number of gRPC status codes, including `OK`.
const CODES: usize = 17;

/// The codes' names in Go, by number.
const CODE_NAMES: [&str; CODES] = [
    "OK",
    "Canceled",
    "Unknown",
    "InvalidArgument",
    "DeadlineExceeded",
    "NotFound",
    "AlreadyExists",
    "PermissionDenied",
    "ResourceExhausted",
    "FailedPrecondition",
    "Aborted",
    "OutOfRange",
    "Unimplemented",
    "Internal",
    "Unavailable",
    "DataLoss",
    "Unauthenticated",
];

type Count = fn(&CallCounts) -> u64;

/// The metrics of one method.
#[derive(Debug, Default)]
pub(crate) struct CallCounts {
    pub(crate) started: Counter,
    pub(crate) received: Counter,
    pub(crate) sent: Counter,
    /// Completed calls, by status code.
    handled: [Counter; CODES],
    /// The duration of calls, with `--metrics extensive`.
    handling: Option<Histogram>,
}

/// The bucket bounds of Go's library.
const HANDLING_MILLIS: [u64; 11] = [5, 10, 25, 50, 100, 250, 500, 1000, 2500, 5000, 10_000];

/// The metrics of all methods, in the order of [`METHODS`].
#[derive(Debug)]
pub(crate) struct Calls {
    counts: Vec<CallCounts>,
}

impl CallCounts {
    pub(crate) fn handled(&self, code: Code) {
        self.handled[code as usize].increment();
    }

    /// Reads the clock, but only if durations are measured.
    #[must_use]
    pub(crate) fn begin(&self) -> Option<Instant> {
        self.handling.is_some().then(Instant::now)
    }

    /// Records the duration of a call that began at `begin`.
    pub(crate) fn took(&self, begin: Option<Instant>) {
        if let (Some(handling), Some(begin)) = (&self.handling, begin) {
            handling.observe(begin.elapsed());
        }
    }
}

impl Default for Calls {
    fn default() -> Calls {
        Calls { counts: METHODS.iter().map(|_| CallCounts::default()).collect() }
    }
}

impl Calls {
    #[must_use]
    pub(crate) fn timed() -> Calls {
        let bounds = HANDLING_MILLIS.map(Duration::from_millis);
        let handling = || Some(Histogram::up_to(&bounds));
        let counts = || CallCounts { handling: handling(), ..CallCounts::default() };
        Calls { counts: METHODS.iter().map(|_| counts()).collect() }
    }

    #[must_use]
    pub(crate) fn of(&self, method: Method) -> &CallCounts {
        &self.counts[method.place()]
    }

    pub(crate) fn expose(&self, exposition: &mut Exposition) {
        let simple: [(&str, &str, Count); 3] = [
            (
                "grpc_server_started_total",
                "Total number of RPCs started on the server.",
                |counts| counts.started.get(),
            ),
            (
                "grpc_server_msg_received_total",
                "Total number of RPC messages received on the server.",
                |counts| counts.received.get(),
            ),
            (
                "grpc_server_msg_sent_total",
                "Total number of RPC messages sent by the server.",
                |counts| counts.sent.get(),
            ),
        ];
        for (name, help, count) in simple {
            let mut family = exposition.family(name, Kind::Counter, help);
            for (method, counts) in METHODS.iter().zip(&self.counts) {
                let [service, method, kind] = method.labels();
                family.sample(&[method, service, kind], count(counts));
            }
        }
        let mut family = exposition.family(
            "grpc_server_handled_total",
            Kind::Counter,
            "Total number of RPCs completed on the server, regardless of success or failure.",
        );
        for (method, counts) in METHODS.iter().zip(&self.counts) {
            let [service, method, kind] = method.labels();
            for (code, count) in CODE_NAMES.into_iter().zip(&counts.handled) {
                family.sample(&[("grpc_code", code), method, service, kind], count.get());
            }
        }
        if self.counts.iter().all(|counts| counts.handling.is_none()) {
            return;
        }
        let mut family = exposition.family(
            "grpc_server_handling_seconds",
            Kind::Histogram,
            "Histogram of response latency (seconds) of gRPC that had been application-level handled \
             by the server.",
        );
        for (method, counts) in METHODS.iter().zip(&self.counts) {
            let [service, method, kind] = method.labels();
            if let Some(handling) = &counts.handling {
                family.histogram(&[method, service, kind], handling);
            }
        }
    }
}
