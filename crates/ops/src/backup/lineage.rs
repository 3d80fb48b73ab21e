//! What a cluster remembers of its backups. A state machine keeps it as bytes that it does not
//! read.

use serde::{Deserialize, Serialize};

use super::name::{Place, Series};

/// The version of the encoding, which is JSON.
const VERSION: u32 = 1;

/// Where a cluster's state comes from, and where its backups go. It is replicated, and each full
/// backup has a copy.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Lineage {
    version: u32,
    /// `None` until a leader has run the schedule.
    pub series: Option<Series>,
    /// When the series began, in Unix milliseconds.
    pub(super) since_ms: u64,
    /// The state from which the cluster was restored.
    pub parent: Option<Place>,
    /// The series that this one succeeds, each with its last state at that time. `None` until a
    /// leader has listed the folder.
    pub(super) ends: Option<Vec<Place>>,
    pub(super) newest: Option<Newest>,
}

/// The newest full backup that a leader has completed within its term.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(super) struct Newest {
    /// The URL of its folder.
    pub(super) folder: String,
    pub(super) index: u64,
    pub(super) taken_ms: u64,
    pub(super) bytes: u64,
}

impl Lineage {
    /// Reads a lineage. Bytes that are empty, or of an unknown version, give one without a series.
    #[must_use]
    pub fn decode(bytes: &[u8]) -> Lineage {
        let lineage = serde_json::from_slice::<Lineage>(bytes).ok();
        lineage.filter(|lineage| lineage.version == VERSION).unwrap_or_default()
    }

    /// The bytes to keep; none if there is nothing to remember.
    #[must_use]
    pub fn encode(&self) -> String {
        if self.series.is_none() && self.parent.is_none() {
            return String::new();
        }
        serde_json::to_string(&Lineage { version: VERSION, ..self.clone() }).expect("it has no map")
    }

    /// The lineage of a cluster that is restored from the state `parent`.
    #[must_use]
    pub fn child_of(parent: Option<Place>) -> Lineage {
        Lineage { parent, ..Lineage::default() }
    }

    /// The lineage of a cluster that is restored from this one's state at `index`.
    #[must_use]
    pub fn restored_at(&self, index: u64) -> Lineage {
        Lineage::child_of(self.place_at(index).or(self.parent))
    }

    /// This cluster's state at `index`, if it has a series.
    #[must_use]
    pub fn place_at(&self, index: u64) -> Option<Place> {
        self.series.map(|series| Place { series, index })
    }

    pub(super) fn begin(series: Series, parent: Option<Place>, since_ms: u64) -> Lineage {
        Lineage { series: Some(series), since_ms, ..Lineage::child_of(parent) }
    }
}
