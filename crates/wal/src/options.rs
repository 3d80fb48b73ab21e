//! A log's identity and sizes.

/// Keeps offsets from overflowing.
const SEGMENT_BYTES_MAX: u64 = 1 << 40;

/// A log's owner. Every segment contains it, to detect mixed-up directories.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default)]
pub struct Identity {
    /// The cluster ID.
    pub cluster: u64,
    /// The member ID.
    pub member: u64,
    /// Drawn when the log is created, so that peers notice a member that returns with an empty
    /// disk.
    pub incarnation: u64,
    /// The Raft group.
    pub group: u64,
}

/// The log's sizes.
#[derive(Clone, Debug)]
pub struct Options {
    /// The first segment's size, rounded up to sectors.
    pub segment_bytes_min: u64,
    /// Segments double up to this size.
    pub segment_bytes_max: u64,
    /// How many segments are prepared in advance. With two, a full disk is noticed early.
    pub spares: usize,
    /// Seeds salts and incarnations in simulations, and must differ at each opening. `None` uses
    /// the system's random numbers.
    pub seed: Option<u64>,
}

impl Default for Options {
    fn default() -> Options {
        Options {
            // Small enough to create inline.
            segment_bytes_min: 1 << 20,
            // Rolls are rare, yet purging frees space soon.
            segment_bytes_max: 64 << 20,
            spares: 2,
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

#[derive(Debug)]
pub(crate) struct Entropy {
    state: Option<u64>,
}

impl Entropy {
    pub(crate) fn new(seed: Option<u64>) -> Entropy {
        Entropy { state: seed }
    }

    /// Never zero.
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

/// SplitMix64 (Steele et al., OOPSLA 2014).
fn splitmix(state: &mut u64) -> u64 {
    *state = state.wrapping_add(0x9e37_79b9_7f4a_7c15);
    let mut z = *state;
    z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    z ^ (z >> 31)
}
