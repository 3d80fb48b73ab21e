//! The storage of a [`StateMachine`], whose state lies in memory.
//!
//! A snapshot holds the sessions, followed by the application's stream. Numbers are little-endian:
//!
//! | bytes | field |
//! |---|---|
//! | 2 | version: 1 |
//! | 8 | number of sessions |
//! | | for each session: its key (8 bytes), the length of its row (8 bytes), and the row |
//! | | what the application's [view](crate::Snapshot::view) writes, up to the end |

use std::convert::Infallible;
use std::io::{self, Read};

use crate::machine::Placement;
use crate::machine::snapshot::{SnapshotError, SnapshotSupport, SnapshotView};
use crate::typed::durable::StorageError;
use crate::typed::machine::StateMachine;
use crate::typed::replica::{Commands, IntoReplica, Replica, Results, Storage};
use crate::typed::sessions::SessionTable;

/// The version of the snapshot format above.
const VERSION: u16 = 1;

/// Runs a [`StateMachine`] as the [`Storage`] of a replica.
struct Memory<S>(S);

#[diagnostic::do_not_recommend]
impl<S: StateMachine> IntoReplica for S {
    type Machine = S;

    /// **Unstable.** Opens the state.
    fn into_replica(self) -> Result<Replica<S>, StorageError> {
        Ok(Replica::new(Memory(self), SessionTable::new(S::SESSION_LIMITS)?))
    }
}

impl<S: StateMachine> Storage<S> for Memory<S> {
    fn machine(&self) -> &S {
        &self.0
    }

    fn apply(&mut self, mut commands: Commands<'_, S>, results: &mut Results<S>) {
        let Ok(()) = commands
            .apply(results, |command, context| Ok::<_, Infallible>(self.0.apply(command, context)));
    }

    fn checksum(&self, command_version: u16) -> Option<u64> {
        self.0.checksum(command_version)
    }

    fn snapshots(&self) -> SnapshotSupport {
        SnapshotSupport::Whole
    }

    fn placement(&self) -> Placement {
        S::PLACEMENT
    }

    fn state_digest(&self) -> Option<u64> {
        self.0.state_digest()
    }

    fn view(&self, sessions: &SessionTable) -> SnapshotView {
        let rows = sessions.rows();
        let state = self.0.view();
        SnapshotView::new(move |output| {
            output.write_all(&VERSION.to_le_bytes())?;
            output.write_all(&(rows.len() as u64).to_le_bytes())?;
            for (key, row) in rows {
                output.write_all(&key.to_le_bytes())?;
                output.write_all(&(row.len() as u64).to_le_bytes())?;
                output.write_all(&row)?;
            }
            state.write_to(output)
        })
    }

    /// Loads a snapshot. The application's state is replaced last, so that any error leaves both
    /// the state and the sessions as they were.
    fn load(&mut self, input: &mut dyn Read) -> Result<SessionTable, SnapshotError> {
        let version = u16::from_le_bytes(read_array(input)?);
        if version != VERSION {
            return Err(SnapshotError::Invalid(format!(
                "its format has version {version}, but this build knows only {VERSION}; run the \
                 build that has written it, or a later one"
            )));
        }
        let sessions = SessionTable::from_rows(S::SESSION_LIMITS, read_rows(input)?)
            .map_err(|error| SnapshotError::Invalid(error.to_string()))?;
        self.0.load(input).map_err(|error| {
            SnapshotError::Invalid(format!(
                "cannot load `{}`: {error}; if its type has changed, keep the old names, and give \
                 new fields `#[serde(default)]`",
                std::any::type_name::<S>()
            ))
        })?;
        Ok(sessions)
    }
}

/// Reads the rows of the sessions. A damaged snapshot may claim huge lengths, so the buffers grow
/// with the bytes that arrive instead of being allocated in advance.
fn read_rows(input: &mut dyn Read) -> io::Result<Vec<(u64, Vec<u8>)>> {
    let mut rows = Vec::new();
    for _ in 0..u64::from_le_bytes(read_array(input)?) {
        let key = u64::from_le_bytes(read_array(input)?);
        let length = u64::from_le_bytes(read_array(input)?);
        let mut row = Vec::new();
        if (input.take(length).read_to_end(&mut row)? as u64) < length {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        rows.push((key, row));
    }
    Ok(rows)
}

fn read_array<const N: usize>(input: &mut dyn Read) -> io::Result<[u8; N]> {
    let mut bytes = [0; N];
    input.read_exact(&mut bytes)?;
    Ok(bytes)
}
