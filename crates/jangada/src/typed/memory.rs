//! The storage of a [`StateMachine`], whose state lies in memory.
//!
//! A snapshot holds the sessions, followed by the application's stream. Numbers are little-endian:
//!
//! | bytes | field |
//! |---|---|
//! | 2 | version: 2, or 1 while the cluster version is below 3 |
//! | 2 | only in version 2: the `COMMAND_VERSION` of the build that has saved it |
//! | 8 + n | only in version 2: the length of that build's encoded `DROPPED_FIELDS`, and those |
//! | 8 | number of sessions |
//! | | for each session: its key (8 bytes), the length of its row (8 bytes), and the row |
//! | | what the application's [view](crate::Snapshot::view) writes, up to the end |

use std::convert::Infallible;
use std::io::{self, Read};
use std::time::SystemTime;

use crate::machine::Placement;
use crate::machine::snapshot::{DigestView, SnapshotError, SnapshotSupport, SnapshotView};
use crate::machine::versions::{COMPARISONS_LEVEL, Versions};
use crate::typed::durable::StorageError;
use crate::typed::encoding::{StateRules, decode_value, encode_value};
use crate::typed::machine::StateMachine;
use crate::typed::replica::{Commands, IntoReplica, Replica, Results, Storage};
use crate::typed::sessions::SessionTable;

/// The newest version of the snapshot format above.
const VERSION: u16 = 2;

/// Runs a [`StateMachine`] as the [`Storage`] of a replica.
struct Memory<S> {
    machine: S,
    /// The version of the format that all members can load.
    format: u16,
}

impl<S: StateMachine> Memory<S> {
    const RULES: StateRules = StateRules {
        read_back_bytes_max: S::READ_BACK_BYTES_MAX,
        dropped_fields: Some(S::DROPPED_FIELDS),
    };

    /// Reads which build has saved a state, and returns the rules for loading it.
    fn read_rules(input: &mut dyn Read) -> Result<StateRules, SnapshotError> {
        let command_version = u16::from_le_bytes(read_array(input)?);
        let dropped: Vec<String> = decode_value(&read_prefixed(input)?)?;
        if command_version <= S::COMMAND_VERSION {
            return Ok(Self::RULES);
        }
        if let Some(name) = dropped.iter().find(|name| !S::DROPPED_FIELDS.contains(&&name[..])) {
            return Err(SnapshotError::Invalid(format!(
                "a later build has saved it and has dropped the field {name:?}, which this build \
                 may still use; run the later build, or list the field in `DROPPED_FIELDS` here too"
            )));
        }
        // A later build fills its new fields only once the cluster has risen to its version, and
        // this build then no longer runs. So what they hold here is a default.
        Ok(StateRules { dropped_fields: None, ..Self::RULES })
    }
}

#[diagnostic::do_not_recommend]
impl<S: StateMachine> IntoReplica for S {
    type Machine = S;

    /// **Unstable.** Opens the state.
    fn into_replica(self) -> Result<Replica<S>, StorageError> {
        Ok(Replica::new(Memory { machine: self, format: 1 }, SessionTable::new(S::SESSION_LIMITS)?))
    }
}

impl<S: StateMachine> Storage<S> for Memory<S> {
    fn machine(&self) -> &S {
        &self.machine
    }

    fn apply(&mut self, mut commands: Commands<'_, S>, results: &mut Results<S>) {
        let Ok(()) = commands.apply(results, |command, context| {
            Ok::<_, Infallible>(self.machine.apply(command, context))
        });
    }

    fn checksum(&self, command_version: u16) -> Option<u64> {
        self.machine.checksum(command_version)
    }

    fn next_timer(&self, command_version: u16) -> Option<(SystemTime, S::Command)> {
        self.machine.next_timer(command_version)
    }

    fn digest_view(&self) -> Option<DigestView> {
        S::COMPARES_STATES.then(|| self.machine.state_digest_view())?
    }

    fn versions_changed(&mut self, versions: Versions) {
        self.format = if versions.feature_level < COMPARISONS_LEVEL { 1 } else { VERSION };
    }

    fn snapshots(&self) -> SnapshotSupport {
        SnapshotSupport::Whole
    }

    fn placement(&self) -> Placement {
        S::PLACEMENT
    }

    fn state_digest(&self) -> Option<u64> {
        self.machine.state_digest()
    }

    fn view(&self, sessions: &SessionTable) -> SnapshotView {
        let (rows, format) = (sessions.rows(), self.format);
        let state = Self::RULES.during(|| self.machine.view());
        SnapshotView::new(move |output| {
            output.write_all(&format.to_le_bytes())?;
            if format > 1 {
                output.write_all(&S::COMMAND_VERSION.to_le_bytes())?;
                write_prefixed(&encode_value(&S::DROPPED_FIELDS)?, output)?;
            }
            output.write_all(&(rows.len() as u64).to_le_bytes())?;
            for (key, row) in rows {
                output.write_all(&key.to_le_bytes())?;
                write_prefixed(&row, output)?;
            }
            state.write_to(output)
        })
    }

    /// Loads a snapshot. The application's state is replaced last, so that any error leaves both
    /// the state and the sessions as they were.
    fn load(&mut self, input: &mut dyn Read) -> Result<SessionTable, SnapshotError> {
        let version = u16::from_le_bytes(read_array(input)?);
        if !(1..=VERSION).contains(&version) {
            return Err(SnapshotError::Invalid(format!(
                "its format has version {version}, but this build knows only those up to \
                 {VERSION}; run the build that has written it, or a later one"
            )));
        }
        let rules = if version > 1 { Self::read_rules(input)? } else { Self::RULES };
        let sessions = SessionTable::from_rows(S::SESSION_LIMITS, read_rows(input)?)
            .map_err(|error| SnapshotError::Invalid(error.to_string()))?;
        rules.during(|| self.machine.load(input)).map_err(|error| {
            SnapshotError::Invalid(format!(
                "cannot load `{}`: {error}; if its type has changed, keep the old names, and give \
                 new fields `#[serde(default)]`",
                std::any::type_name::<S>()
            ))
        })?;
        Ok(sessions)
    }
}

/// Reads the rows of the sessions.
fn read_rows(input: &mut dyn Read) -> io::Result<Vec<(u64, Vec<u8>)>> {
    let mut rows = Vec::new();
    for _ in 0..u64::from_le_bytes(read_array(input)?) {
        rows.push((u64::from_le_bytes(read_array(input)?), read_prefixed(input)?));
    }
    Ok(rows)
}

fn write_prefixed(bytes: &[u8], output: &mut dyn io::Write) -> io::Result<()> {
    output.write_all(&(bytes.len() as u64).to_le_bytes())?;
    output.write_all(bytes)
}

/// A damaged snapshot may claim a huge length, so the buffer grows with the bytes that arrive.
fn read_prefixed(input: &mut dyn Read) -> io::Result<Vec<u8>> {
    let (length, mut bytes) = (u64::from_le_bytes(read_array(input)?), Vec::new());
    if (input.take(length).read_to_end(&mut bytes)? as u64) < length {
        return Err(io::ErrorKind::UnexpectedEof.into());
    }
    Ok(bytes)
}

fn read_array<const N: usize>(input: &mut dyn Read) -> io::Result<[u8; N]> {
    let mut bytes = [0; N];
    input.read_exact(&mut bytes)?;
    Ok(bytes)
}
