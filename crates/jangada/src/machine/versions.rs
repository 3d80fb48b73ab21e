//! The two versions that gate a rolling upgrade: the library's feature level and the application's
//! command version.
//!
//! Both are encoded in one number, which handshakes and the applied state carry.

use crate::machine::StateMachine;

/// This program's feature level. Each new format or command raises it, and is used only once the
/// cluster has reached that level.
pub const FEATURE_LEVEL: u16 = 3;

/// The feature level of the first release, which every program supports.
pub(crate) const FEATURE_LEVEL_MIN: u16 = 2;

/// The cluster version from which members compare their states, record their running hashes, stop
/// serving where no majority agrees, and append entries for timers.
pub(crate) const COMPARISONS_LEVEL: u16 = 3;

/// The cluster version from which a restore or a forced recovery begins a dated
/// [history](jangada_raft::Term::history).
pub const DATED_HISTORIES_LEVEL: u16 = 3;

/// The cluster version from which members send lost commands again, suspect a silent leader early,
/// report a slow one, and pass on what remains of leases.
pub const QUICK_ELECTIONS_LEVEL: u16 = 3;

/// The highest [`StateMachine::COMMAND_VERSION`], since it is encoded in one byte.
pub const COMMAND_VERSION_MAX: u16 = 256;

/// What a program supports, or what all members of a cluster support.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Versions {
    /// This library's feature level, from 2 to 255.
    pub feature_level: u16,
    /// The application's command version, from 1 to [`COMMAND_VERSION_MAX`].
    pub commands: u16,
}

impl Versions {
    /// What this program supports with the state machine `M`.
    #[must_use]
    pub fn of<M: StateMachine>() -> Versions {
        const {
            assert!(
                M::COMMAND_VERSION > 0 && M::COMMAND_VERSION <= COMMAND_VERSION_MAX,
                "COMMAND_VERSION must be from 1 to 256"
            );
        }
        Versions { feature_level: FEATURE_LEVEL, commands: M::COMMAND_VERSION }
    }

    /// The feature level in the low byte, and the command version minus one in the high byte.
    #[must_use]
    pub fn encode(self) -> u16 {
        (self.commands - 1) << 8 | self.feature_level
    }

    /// Decodes what [`Versions::encode`] returns. Every number is valid. A feature level of 0
    /// or 1, which a cluster has until its first leader raises it, reads as 2.
    #[must_use]
    pub fn decode(encoded: u16) -> Versions {
        let feature_level = (encoded & 0xff).max(FEATURE_LEVEL_MIN);
        Versions { feature_level, commands: (encoded >> 8) + 1 }
    }

    /// What both support: the lower of each version.
    pub(crate) fn common(self, other: Versions) -> Versions {
        Versions {
            feature_level: self.feature_level.min(other.feature_level),
            commands: self.commands.min(other.commands),
        }
    }

    /// These versions, or those that a dated history needs if they are higher.
    pub(crate) fn with_dated_histories(self) -> Versions {
        self.raised(Versions { feature_level: DATED_HISTORIES_LEVEL, commands: 1 })
    }

    /// The higher of each version.
    pub(crate) fn raised(self, other: Versions) -> Versions {
        Versions {
            feature_level: self.feature_level.max(other.feature_level),
            commands: self.commands.max(other.commands),
        }
    }
}

/// Whether a program can run in a cluster. Both numbers are encoded [`Versions`].
pub(crate) fn supports(program: u16, cluster: u16) -> bool {
    let cluster = Versions::decode(cluster);
    Versions::decode(program).common(cluster) == cluster
}

/// Says why a program that supports `own` cannot run in a cluster at `cluster`, and what to do.
pub(crate) fn explain_unsupported(cluster: u16, own: u16) -> String {
    let (cluster, own) = (Versions::decode(cluster), Versions::decode(own));
    if own.feature_level < cluster.feature_level {
        return format!(
            "the cluster version is {cluster}, but this program supports only versions up to {own}; \
             start the program that the other members run (a cluster version is never lowered)"
        );
    }
    format!(
        "the cluster has risen to command version {}, but this program's `COMMAND_VERSION` is {}, \
         so it is too late for a rollback; no data is lost, start the program that the other \
         members run",
        cluster.commands, own.commands
    )
}

impl std::fmt::Display for Versions {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self.commands {
            1 => write!(f, "{}", self.feature_level),
            commands => write!(f, "{} with command version {commands}", self.feature_level),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn encoded(feature_level: u16, commands: u16) -> u16 {
        Versions { feature_level, commands }.encode()
    }

    #[test]
    fn command_version_1_is_encoded_as_the_feature_level_alone() {
        assert_eq!([encoded(0, 1), encoded(7, 1), encoded(1, 2)], [0, 7, 257]);
        let mut known = (0..=u16::MAX).filter(|number| number & 0xff >= FEATURE_LEVEL_MIN);
        assert!(known.all(|number| Versions::decode(number).encode() == number));
    }

    #[test]
    fn a_stored_level_of_0_or_1_reads_as_2() {
        assert_eq!([0, 1, 257].map(|stored| Versions::decode(stored).encode()), [2, 2, 258]);
    }

    #[test]
    fn a_program_must_support_both_versions_of_its_cluster() {
        assert!(supports(encoded(2, 2), encoded(2, 1)));
        assert!(supports(encoded(2, 2), encoded(1, 2)));
        assert!(!supports(encoded(2, 3), encoded(3, 1)));
        assert!(!supports(encoded(3, 1), encoded(1, 2)));
    }
}
