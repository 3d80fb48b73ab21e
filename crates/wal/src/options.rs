//! The identity of a log, and the sizes of its files.

/// The largest setting for the size of a segment: 2 GiB. It is far above any useful size, and
/// offsets within such a file fit into 32 bits.
const SEGMENT_BYTES_MAX: u64 = 1 << 31;

/// The member and cluster to which a log belongs. Every segment contains it, so that a copied,
/// mixed or wrongly mounted directory is detected.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default)]
pub struct Identity {
    /// The cluster ID.
    pub cluster: u64,
    /// The member ID ([`jangada_raft::NodeId`]'s number).
    pub member: u64,
    /// Random number of this data directory, drawn when the log is created. A member that returns
    /// with an empty disk has a new one, which its peers notice.
    pub incarnation: u64,
    /// The Raft group, which every entry contains. For the log as a whole, this is the root group.
    pub group: u64,
}

/// The log's sizes.
#[derive(Clone, Debug)]
pub struct Options {
    /// The size of the first segment in bytes, rounded up to sectors.
    pub segment_bytes_min: u64,
    /// Under heavy writes, segments grow up to this size in bytes.
    pub segment_bytes_max: u64,
    /// The size in bytes above which a log with several groups asks them to persist their state,
    /// and rewrites the entries that keep its oldest segment in use. The log exceeds this by more
    /// than two segments only if its groups need over half of it. A log with one group ignores it.
    pub log_bytes_max: u64,
    /// How many segments are prepared in advance. The next roll uses one. With a second one, a full
    /// disk is noticed before the log needs the space.
    pub spares: usize,
    /// While the entries of recent batches have at least this many bytes on average, spares are
    /// only allocated instead of being written with zeros. That halves the bytes that the log
    /// writes, but makes each sync slower. 0 always allocates, and `u64::MAX` never does.
    pub allocate_from_batch_bytes: u64,
    /// The source of salts and incarnations; `None` uses the operating system's random numbers. A
    /// simulator passes a new seed at each opening, so that equal runs write equal bytes.
    pub seed: Option<u64>,
}

impl Default for Options {
    fn default() -> Options {
        Options {
            // Small enough to be created inline within a few milliseconds.
            segment_bytes_min: 1 << 20,
            // Large enough for rare rolls, small enough for purging whole segments to free space
            // soon.
            segment_bytes_max: 64 << 20,
            // A start reads the whole log, and each group saves its state about once in this many
            // bytes.
            log_bytes_max: 1 << 30,
            spares: 2,
            // From here on, allocation saves at least 30 % of the bytes that reach the disk. At
            // half this size it may save only an eighth (ADR 1).
            allocate_from_batch_bytes: 32 << 10,
            seed: None,
        }
    }
}

impl Options {
    pub(crate) fn check(&self) -> Result<(), String> {
        let sizes = [
            ("segment_bytes_min", self.segment_bytes_min),
            ("segment_bytes_max", self.segment_bytes_max),
        ];
        match sizes.iter().find(|(_, bytes)| *bytes > SEGMENT_BYTES_MAX) {
            Some((name, bytes)) => {
                Err(format!("{name} is {bytes}; make it at most {SEGMENT_BYTES_MAX}"))
            }
            None => Ok(()),
        }
    }
}

/// The source of salts and incarnations: a seeded generator, or else the operating system.
#[derive(Debug)]
pub(crate) struct Entropy {
    state: Option<u64>,
}

impl Entropy {
    pub(crate) fn new(seed: Option<u64>) -> Entropy {
        Entropy { state: seed }
    }

    /// Draws a random number, which is never zero.
    pub(crate) fn draw(&mut self) -> std::io::Result<u64> {
        loop {
            let number = match &mut self.state {
                Some(state) => splitmix(state),
                None => {
                    getrandom::u64().map_err(|error| std::io::Error::other(error.to_string()))?
                }
            };
            if number != 0 {
                return Ok(number);
            }
        }
    }
}

/// The SplitMix64 generator (Steele, Lea, Flood, OOPSLA 2014).
fn splitmix(state: &mut u64) -> u64 {
    *state = state.wrapping_add(0x9e37_79b9_7f4a_7c15);
    let mut z = *state;
    z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    z ^ (z >> 31)
}
