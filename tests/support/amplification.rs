//! Searches for requests that cost a front more than it can pay (`docs/adr/036-bounded-fronts.md`).
//!
//! A request *amplifies* where two sizes multiply: the parts of a transaction and the keys that
//! each of them reads, or the entries of an ACL and the users that each of them expands to. So the
//! search sends sequences of valid requests in which every size ranges from one to thousands, and
//! the requests themselves fill the state further. It counts the allocations of each request, and
//! the records that the request visits. Neither depends on the machine.
//!
//! A request may cost in proportion to its own size, and to what it deletes. Any further memory
//! must have been granted by the limiter, and even that only within the total for responses, plus
//! enough to show the state once. Any further steps must be paid for by that memory, except for a
//! few passes over the state and over the records that the front has admitted the request for.
//!
//! `AMPLIFICATION_SEEDS=100..200` searches other seeds than the usual ones.

use std::ops::Range;

use jangada_listen::{Limiter, Limits, Resource};

/// The seeds that are searched by default, each with a new state.
const SEEDS: Range<u64> = 0..4;

/// The requests of one seed.
const REQUESTS: usize = 80;

/// The memory for each byte of the state that is shown or deleted.
const BYTES_PER_STATE_BYTE: u64 = 8;

/// What a record of the state counts for besides its name and its data, in bytes.
const RECORD_BYTES: u64 = 128;

/// The steps that a request may take whatever its size. A step is an allocation, or a visit to a
/// record.
const FIXED_STEPS: u64 = 2000;

/// The steps for each byte of a request.
const STEPS_PER_BYTE: u64 = 4;

/// How many bytes of granted or freed memory pay for one step.
const BYTES_PER_STEP: u64 = 8;

/// How often a request may visit each record of the state, without showing or changing it. A
/// transaction of etcd is estimated twice before it runs, and a sort allocates besides.
const PASSES: u64 = 8;

/// A front with its state, and one client.
pub(crate) trait Subject {
    /// A request, in whatever form [`Subject::answer`] needs.
    type Request;

    /// The memory that the front's requests may take.
    const ALLOWANCE: Allowance;

    /// Creates the front with these `limits`, and fills its state.
    fn new(limits: &Limits, draw: &mut Draw) -> Self;

    /// Draws a valid request. Also returns its size in bytes, and some words that describe it.
    fn draw(&mut self, draw: &mut Draw) -> (Self::Request, usize, String);

    /// Answers a request on the calling thread, and drops the response. Returns whether the request
    /// was served, as opposed to refused.
    fn answer(&mut self, request: Self::Request) -> bool;

    /// How many records the front expects `request` to visit, if it estimates that beforehand in
    /// order to limit it.
    fn admitted_visits(&self, _request: &Self::Request) -> u64 {
        0
    }

    /// The limiter of the front's clients.
    fn limiter(&self) -> &Limiter;

    /// The size of the state.
    fn size(&self) -> Size;

    /// How many records the calling thread has visited so far.
    fn visits(&self) -> u64;
}

/// The memory that a request may take.
pub(crate) struct Allowance {
    /// The bytes that it may take whatever its size.
    pub(crate) fixed_bytes: u64,
    /// The bytes for each of its own, as it is parsed, checked and applied.
    pub(crate) per_byte: u64,
    /// The bytes for each that the limiter has granted. That is 2 if a response grows while it is
    /// built, because a buffer exists twice while it moves.
    pub(crate) per_granted_byte: u64,
}

/// The size of a state.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Size {
    pub(crate) records: u64,
    /// The bytes of all names and data.
    pub(crate) bytes: u64,
}

impl Size {
    fn weight(self) -> u64 {
        self.bytes + RECORD_BYTES * self.records
    }
}

/// The random decisions of a search.
pub(crate) struct Draw(fastrand::Rng);

impl Draw {
    /// A power of two up to `most`, which is one too. The extremes are the likeliest.
    pub(crate) fn size(&mut self, most: usize) -> usize {
        match self.below(4) {
            0 => 1,
            1 => most,
            _ => 1 << self.0.u32(0..=most.ilog2()),
        }
    }

    pub(crate) fn below(&mut self, end: usize) -> usize {
        self.0.usize(..end)
    }

    pub(crate) fn pick<T: Copy>(&mut self, items: &[T]) -> T {
        items[self.below(items.len())]
    }
}

/// Fails if any request costs too much.
pub(crate) fn search<S: Subject>() {
    let seeds = std::env::var("AMPLIFICATION_SEEDS").map_or(SEEDS, |text| {
        let (first, end) = text.split_once("..").expect("the seeds are FIRST..END");
        first.parse().expect("a seed is a number")..end.parse().expect("a seed is a number")
    });
    // The total for responses is a quarter of this, which small states can exceed.
    let limits = Limits { memory_bytes: 8 << 20, ..Limits::least() };
    let (mut served, mut sent, mut problems) = (0, 0, Vec::new());
    for seed in seeds {
        let mut draw = Draw(fastrand::Rng::with_seed(seed));
        let mut subject = S::new(&limits, &mut draw);
        for number in 0..REQUESTS {
            let (request, bytes, words) = subject.draw(&mut draw);
            match check(&mut subject, request, bytes as u64) {
                Ok(is_served) => served += usize::from(is_served),
                Err(problem) => {
                    problems.push(format!("{problem}: seed {seed}, request {number}: {words}"))
                }
            }
            sent += 1;
        }
    }
    assert!(problems.is_empty(), "{}", problems.join("\n"));
    assert!(2 * served > sent, "only {served} of {sent} requests were served");
}

/// Sends a request of `bytes` bytes. Returns whether it was served, or how it costs too much.
fn check<S: Subject>(subject: &mut S, request: S::Request, bytes: u64) -> Result<bool, String> {
    let responses = |subject: &S| {
        let mut all = subject.limiter().usage().into_iter();
        all.find(|usage| usage.resource == Resource::Responses).expect("it is listed")
    };
    let (before, earlier, visits) = (subject.size(), responses(subject), subject.visits());
    let (records, mut is_served) = (before.records + subject.admitted_visits(&request), false);
    let allocated = allocation_counter::measure(|| is_served = subject.answer(request));
    let steps = allocated.count_total + subject.visits() - visits;

    let affordable = earlier.total as u64 + BYTES_PER_STATE_BYTE * before.weight();
    let granted = (responses(subject).granted - earlier.granted).min(affordable);
    let freed = BYTES_PER_STATE_BYTE * before.weight().saturating_sub(subject.size().weight());
    let facts = || format!("for {bytes} bytes, with {granted} granted, in a state of {before:?}");
    let Allowance { fixed_bytes, per_byte, per_granted_byte } = S::ALLOWANCE;
    if allocated.bytes_max > fixed_bytes + per_byte * bytes + per_granted_byte * granted + freed {
        return Err(format!("memory out of proportion: {} bytes {}", allocated.bytes_max, facts()));
    }
    let paid = STEPS_PER_BYTE * bytes + (granted + freed) / BYTES_PER_STEP;
    if steps > FIXED_STEPS + paid + PASSES * records {
        return Err(format!("steps out of proportion: {steps} {}", facts()));
    }
    Ok(is_served)
}
